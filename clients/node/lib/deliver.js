// Runs pending events through a handler in an application's tests.
// Handled events are recorded in litepost_meta, so the records are rolled back with a transaction and deleted by a reset.
"use strict";

const util = require("node:util");
const { run } = require("./drivers.js");
const { LitepostError } = require("./errors.js");
const { checkResult, finishWork, outcomeOf } = require("./handler-result.js");
const { servingHandler } = require("./jobs.js");
const { readEvents } = require("./testing.js");
const { checkOptions, text } = require("./values.js");

/** @typedef {import("../testing.js").StoredEvent} StoredEvent */

// How often the handler's own events are followed. A task that always schedules itself again has no end.
const ROUNDS_MAX = 1000;

/**
 * The positions of the events that are handled or cancelled.
 * @returns {import("./drivers.js").Steps<Set<number>>}
 */
function* done() {
  if ((yield { sql: "SELECT 1 FROM main.litepost_cursor LIMIT 1", args: [] }).length > 0) {
    const hint = "give each test that runs a relay a new database";
    throw new LitepostError("DeliverRefused", "a relay has used this database", hint);
  }
  const handled = "SELECT value AS seq FROM main.litepost_meta WHERE name GLOB 'tested:*'";
  const marks = yield { sql: "SELECT 1 FROM main.sqlite_master WHERE name = 'litepost_relay_cancelled'", args: [] };
  const sql = marks.length > 0 ? `${handled} UNION SELECT seq FROM main.litepost_relay_cancelled` : handled;
  return new Set((yield { sql, args: [] }).map((row) => Number(row.seq)));
}

/**
 * @param {number} seq
 * @returns {import("./drivers.js").Steps<void>}
 */
function* markDone(seq) {
  yield { atomic: [`INSERT INTO main.litepost_meta (name, value) VALUES ('tested:${seq}', '${seq}')`] };
}

/**
 * The events that a relay would deliver by `now`, scheduled ones last.
 * @param {unknown} db
 * @param {RegExp} topics
 * @param {number} now
 * @returns {Promise<StoredEvent[]>}
 */
async function pending(db, topics, now) {
  const [skipped, present] = [await run(db, done()), Date.now()];
  const due = (/** @type {StoredEvent} */ event) => Number(event.deliverAfter ?? 0);
  const hasExpired = (/** @type {StoredEvent} */ event) =>
    Number(event.expiresAt) > 0 && Number(event.expiresAt) <= Math.max(present, due(event));
  return (await readEvents(db))
    .filter((event) => topics.test(event.topic) && !event.topic.startsWith("$litepost."))
    .filter((event) => !skipped.has(event.seq) && due(event) <= now && !hasExpired(event))
    .sort((a, b) => Math.max(present, due(a)) - Math.max(present, due(b)));
}

/**
 * As in a relay's message, a version that a Number cannot hold is a string.
 * @param {Pick<StoredEvent, "version">} stored
 * @returns {any}
 */
function versionOf({ version }) {
  return typeof version === "bigint" ? String(version) : version;
}

/**
 * The argument that a relay would pass.
 * @param {StoredEvent} stored
 * @returns {import("../handler.js").Event}
 */
function handlerEvent({ id, seq, topic, key, type, source, ...stored }) {
  const payload = stored.json === undefined ? stored.payload : structuredClone(stored.json);
  const [headers, version] = [stored.headers ?? {}, versionOf(stored)];
  const event = { id, seq, topic, key, type, payload, headers, version, source, createdAt: Number(stored.createdAt) };
  return Object.defineProperties(event, { attempt: { value: 1 }, signal: { value: new AbortController().signal } });
}

/**
 * @param {unknown} db
 * @param {(event: any) => unknown} handler
 * @param {{ topic?: string, now?: Date | number }} [options]
 * @returns {Promise<StoredEvent[]>}
 */
async function deliver(db, handler, options = {}) {
  checkOptions(options, ["topic", "now"]);
  if (typeof handler !== "function" || util.types.isGeneratorFunction(handler)) {
    throw new TypeError("the handler must be a function, and not a generator");
  }
  if (Number.isNaN(Number(options.now ?? 0))) throw new TypeError("now must be a Date or epoch milliseconds");
  const parts = text(options.topic ?? "*", "topic").split("*");
  const topics = new RegExp(`^${parts.map((part) => part.replace(/[\\^$.+?()[\]{}|]/g, "\\$&")).join(".*")}$`, "s");
  const read = () => pending(db, topics, Math.max(Number(options.now ?? 0), Date.now()));
  const serve = servingHandler(handler);
  const delivered = [];
  let events = await read();
  for (let rounds = events.length + ROUNDS_MAX; events.length > 0; events = await read()) {
    if (rounds-- === 0) throw new RangeError("the handler keeps enqueuing events; pass a topic, or an earlier `now`");
    for (const [at, event] of events.entries()) {
      // An earlier call may have cancelled a scheduled event, or enqueued one that precedes it.
      if (at > 0 && Number(event.deliverAfter ?? 0) > Date.now()) break;
      try {
        checkResult(await finishWork(serve(handlerEvent(event))));
      } catch (error) {
        if (outcomeOf(error) === "permanent") await run(db, markDone(event.seq));
        throw error;
      }
      await run(db, markDone(event.seq));
      delivered.push(event);
    }
  }
  return delivered;
}

module.exports = { deliver };
