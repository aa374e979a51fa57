// Builds the INSERT of an event and runs it in the caller's transaction.
// Types and reserved topics are checked here; every other rule is enforced by the triggers in the database.
"use strict";

const { requireTransaction, run } = require("./drivers.js");
const { LitepostError } = require("./errors.js");
const { TRACK_TEXT } = require("./job-tracking.js");
const postgres = require("./postgres.js");
const { statement, target } = require("./statement.js");
const values = require("./values.js");

/** @typedef {import("../index.js").EventOptions} EventOptions */
/** @typedef {import("../index.js").Enqueued} Enqueued */
/** @typedef {Record<string, string | number | Uint8Array>} EventRow The columns that are set. */

/** @type {Record<string, [column: string, convert: (value: unknown, what: string) => string | number]>} */
const OPTIONS = {
  key: ["key", (value, what) => (typeof value === "string" ? values.text : values.digits)(value, what)],
  type: ["type", values.text],
  headers: ["headers", values.headers],
  version: ["version", (value, what) => (value === "next" ? value : values.digits(value, what))],
  dedupKey: ["dedup_key", values.text],
  source: ["source", values.text],
  deliverAfter: ["deliver_after", values.time],
  expiresAt: ["expires_at", values.time],
  id: ["id", values.text],
};

// PostgreSQL's indexes of tracked jobs omit a longer id, and an outbox can move there from SQLite.
const TRACKED_ID_BYTES_MAX = 200;

const NEXT_VERSION = "(SELECT coalesce(max(version), 0) + 1 FROM main.litepost_version WHERE topic = ? AND key = ?)";

// As text, so that the result does not depend on the connection's integer mode.
const RETURNING = " RETURNING CAST(seq AS TEXT) AS seq, id, CAST(version AS TEXT) AS version";

/**
 * @param {string} topic
 * @param {import("../index.js").Payload} payload
 * @param {EventOptions} [options]
 * @returns {EventRow}
 */
function eventRow(topic, payload, options = {}) {
  values.checkOptions(options, Object.keys(OPTIONS));
  /** @type {EventRow} */
  const row = { topic: values.text(topic, "topic"), payload: values.payload(payload) };
  if (topic.startsWith("$litepost.")) {
    throw new LitepostError("EventRefused", "topics that start with $litepost. are reserved", "choose another topic");
  }
  for (const [name, [column, convert]] of Object.entries(OPTIONS)) {
    const value = options[/** @type {keyof EventOptions} */ (name)];
    if (value !== undefined && value !== null) row[column] = convert(value, name);
  }
  // A format 1 file would drop the second event with an empty key as a duplicate.
  if (row.dedup_key === "") delete row.dedup_key;
  if (row.id !== undefined) checkTrackedId(row);
  return row;
}

/** @param {EventRow} row */
function checkTrackedId({ id, headers = "" }) {
  const bytes = Buffer.byteLength(String(id));
  if (bytes <= TRACKED_ID_BYTES_MAX || !String(headers).includes(TRACK_TEXT)) return;

  const message = `a tracked job's id may have at most ${TRACKED_ID_BYTES_MAX} bytes, and this one has ${bytes}`;
  throw new LitepostError("EventRefused", message, "pass a shorter id, or none");
}

/**
 * @param {string} topic
 * @param {import("../index.js").Payload} payload
 * @param {EventOptions & import("../index.js").StatementOptions} [options]
 * @returns {import("../index.js").InsertStatement}
 */
function insertStatement(topic, payload, options = {}) {
  const { isPostgres, prefix, rest } = target(options, Object.keys(OPTIONS));
  const row = eventRow(topic, payload, rest);
  return isPostgres ? postgres.insertStatement(prefix, row) : sqliteStatement(row);
}

/**
 * @param {EventRow} row
 * @returns {import("../index.js").InsertStatement}
 */
function sqliteStatement(row) {
  /** @type {import("../index.js").InsertStatement["args"]} */
  const args = [];
  const expressions = Object.entries(row).map(([column, value]) => {
    if (column === "version" && value === "next") {
      args.push(row.topic, row.key ?? null);
      return NEXT_VERSION;
    }
    args.push(value);
    // node:sqlite binds an empty buffer as NULL.
    if (value instanceof Uint8Array) return "coalesce(?, x'')";
    return column === "version" ? "CAST(? AS INTEGER)" : "?";
  });
  // Without `main.`, a temporary table could shadow the log.
  const sql = `INSERT INTO main.litepost_outbox (${Object.keys(row).join(", ")}) VALUES (${expressions.join(", ")})`;
  return statement(sql, args);
}

/**
 * @param {unknown} db
 * @param {string} topic
 * @param {import("../index.js").Payload} payload
 * @param {EventOptions} [options]
 * @returns {Enqueued | Promise<Enqueued | import("../index.js").PgEnqueued>}
 */
function enqueue(db, topic, payload, options) {
  return enqueueLazily(db, () => [topic, payload, options]);
}

/**
 * With an asynchronous driver, an error in `makeEvent` rejects the promise and is not thrown.
 * @param {unknown} db
 * @param {() => Parameters<typeof eventRow>} makeEvent
 * @returns {Enqueued | Promise<Enqueued | import("../index.js").PgEnqueued>}
 */
function enqueueLazily(db, makeEvent) {
  if (postgres.isPostgres(db)) return postgres.enqueue(db, () => eventRow(...makeEvent()));
  /** @returns {import("./drivers.js").Steps<Enqueued>} */
  function* steps() {
    const { sql, args } = sqliteStatement(eventRow(...makeEvent()));
    requireTransaction(db, "enqueue");
    const [row] = yield { sql: sql + RETURNING, args, reuse: true };
    if (row === undefined) return { duplicate: true, seq: null, id: null, version: null };
    return { duplicate: false, seq: Number(row.seq), id: row.id, version: values.integer(row.version) };
  }
  return run(db, steps());
}

module.exports = { enqueue, enqueueLazily, insertStatement };
