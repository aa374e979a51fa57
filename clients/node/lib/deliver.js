// Runs pending events through a handler in an application's tests.
"use strict";

const util = require("node:util");
const { TrackedAttempt, markExpired } = require("./deliver-jobs.js");
const { readRecords, recordHandled, recordPendingHook } = require("./deliver-records.js");
const { checkResult, describe, finishWork, outcomeOf } = require("./handler-result.js");
const { DEAD_TOPIC, hasTrackHeader, withCall } = require("./job-tracking.js");
const { IS_JOBS, hookedJobs, servingHandler } = require("./jobs.js");
const { readChangeMark, readStoredEvents } = require("./testing.js");
const { checkOptions, text } = require("./values.js");

/** @typedef {import("../testing.js").StoredEvent} StoredEvent */
/** @typedef {(event: any) => unknown} Handler */

// How often the handler's own events are followed. A task that always schedules itself again has no end.
const ROUNDS_MAX = 1000;

/**
 * @param {Handler} handler
 * @param {StoredEvent} event
 */
function hasHook(handler, event) {
  return event.topic !== DEAD_TOPIC && hookedJobs(handler).includes(event.type);
}

/**
 * @param {Handler} handler
 * @param {StoredEvent} event
 */
function isTracked(handler, event) {
  return IS_JOBS in handler && hasTrackHeader(event);
}

/**
 * Ends an expired job that has a status or a hook. Other events are left as they are.
 * @param {unknown} db
 * @param {Handler} handler
 * @param {StoredEvent} event
 */
async function expire(db, handler, event) {
  const isDead = isTracked(handler, event) ? await markExpired(db, event.id) : hasHook(handler, event);
  if (!isDead) return;

  await recordHandled(db, event);
  if (hasHook(handler, event)) await recordPendingHook(db, event, { reason: "expired", error: null, attempts: 0 });
}

/**
 * The events that a relay would deliver by `now`: those of hooks first, and scheduled ones last.
 * @param {unknown} db
 * @param {Handler} handler
 * @param {RegExp} topics
 * @param {number} now
 * @returns {Promise<StoredEvent[]>}
 */
async function pending(db, handler, topics, now) {
  const records = await readRecords(db);
  const present = Date.now();
  const due = (/** @type {StoredEvent} */ event) => Number(event.deliverAfter ?? 0);
  const hasExpired = (/** @type {StoredEvent} */ event) =>
    Number(event.expiresAt) > 0 && Number(event.expiresAt) <= Math.max(present, due(event));

  const stored = await readStoredEvents(db);
  const events = stored.filter(({ topic }) => topics.test(topic) && !topic.startsWith("$litepost."));
  const dueEvents = events.filter((event) => !records.isHandled(event) && !event.cancelled && due(event) <= now);
  for (const event of dueEvents.filter(hasExpired)) await expire(db, handler, event);

  // Read again, for the hooks of the jobs that have just expired.
  const { hookEvent } = await readRecords(db);
  const hookEvents = events.filter((job) => hasHook(handler, job)).flatMap((job) => hookEvent(job) ?? []);
  return [...hookEvents, ...dueEvents.filter((event) => !hasExpired(event))].sort(
    (a, b) => Math.max(present, due(a)) - Math.max(present, due(b)),
  );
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
 * @param {(value: unknown) => void} [progress] only for a tracked job
 * @returns {import("../handler.js").Event}
 */
function handlerEvent({ id, seq, topic, key, type, source, ...stored }, progress) {
  const payload = stored.json === undefined ? stored.payload : structuredClone(stored.json);
  const [headers, version] = [stored.headers ?? {}, versionOf(stored)];
  const event = { id, seq, topic, key, type, payload, headers, version, source, createdAt: Number(stored.createdAt) };
  const { signal } = new AbortController();
  return withCall(event, 1, () => signal, progress);
}

/**
 * Calls the handler and records the outcome. False if the event is a tracked job that must not run.
 * @param {unknown} db
 * @param {Handler} handler
 * @param {StoredEvent} event
 * @returns {Promise<boolean>}
 */
async function deliverEvent(db, handler, event) {
  const attempt = isTracked(handler, event) ? new TrackedAttempt(db, event.id) : undefined;
  if (attempt && !(await attempt.claim())) {
    await recordHandled(db, event);
    return false;
  }

  let result;
  try {
    result = await finishWork(handler(handlerEvent(event, attempt?.progress)));
    checkResult(result);
  } catch (error) {
    // The job may have left the transaction unusable, and its own error is the one to report.
    const state = await attempt?.fail(error).catch(() => undefined);
    if (state === "cancelled") {
      await recordHandled(db, event);
      return true;
    }

    if (outcomeOf(error) === "permanent") {
      await recordHandled(db, event);
      const death = { reason: "permanent", error: describe(error), attempts: 1 };
      if (hasHook(handler, event)) await recordPendingHook(db, event, death);
    }
    throw error;
  }

  await attempt?.succeed(result);
  await recordHandled(db, event);
  return true;
}

/**
 * @param {unknown} db
 * @param {Handler} handler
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
  const serve = servingHandler(handler);
  const read = () => pending(db, serve, topics, Math.max(Number(options.now ?? 0), Date.now()));

  const delivered = [];
  let events = await read();
  for (let rounds = events.length + ROUNDS_MAX; events.length > 0; events = await read()) {
    if (rounds-- === 0) throw new RangeError("the handler keeps enqueuing events; pass a topic, or an earlier `now`");
    const mark = await readChangeMark(db);
    for (const event of events) {
      // An earlier call may have cancelled a scheduled event, or enqueued one that precedes it.
      if (Number(event.deliverAfter ?? 0) > Date.now() && (await readChangeMark(db)) !== mark) break;
      if (await deliverEvent(db, serve, event)) delivered.push(event);
    }
  }
  return delivered;
}

module.exports = { deliver };
