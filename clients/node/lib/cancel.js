// Builds the INSERTs that cancel a scheduled event or a tracked job, and runs them in the caller's transaction.
// Types are checked here; the database decides whether the event can still be cancelled.
"use strict";

const { requireTransaction, run } = require("./drivers.js");
const postgres = require("./postgres.js");
const { statement, target } = require("./statement.js");
const values = require("./values.js");

/** @typedef {import("../index.js").Cancellation} Cancellation */

const TABLE = "litepost_relay_cancel (id, topic, dedup_key)";
const INTO = `${TABLE} VALUES (?, ?, ?)`;
const OPTIONS = ["id", "topic", "dedupKey"];

// One round trip also finds out whether the role may cancel jobs. A refused INSERT would put an error in the server's log.
const IN_POSTGRES = `WITH event AS (INSERT INTO ${INTO} RETURNING 1)
  SELECT EXISTS (SELECT FROM event) AS cancelled,
    has_table_privilege(to_regclass('litepost_relay_job_cancel'), 'INSERT') AS may_cancel_jobs`;

/**
 * The id, the topic and the dedup_key.
 * @param {Cancellation} event
 * @returns {(string | null)[]}
 */
function columns(event) {
  const [id, topic, dedupKey] = OPTIONS.map((name) => {
    const value = Object(event)[name];
    return value === undefined || value === null ? null : values.text(value, name);
  });
  if (id === null ? topic === null || dedupKey === null : topic !== null || dedupKey !== null) {
    throw new TypeError("a cancellation needs either an id, or a topic and a dedupKey");
  }
  return [id, topic, dedupKey];
}

/**
 * @param {{ id?: unknown, stop?: unknown }} job
 * @returns {boolean}
 */
function shouldStop({ id, stop = false }) {
  if (typeof stop !== "boolean") throw new TypeError("stop must be true or false");
  if (stop && typeof id !== "string") throw new TypeError("stop needs the job's id");
  return stop;
}

/**
 * @param {string} prefix
 * @param {boolean} stop
 * @returns {string}
 */
function jobInsert(prefix, stop) {
  return `INSERT INTO ${prefix}litepost_relay_job_cancel (id, stop) VALUES (?, ${stop})`;
}

/**
 * @param {Cancellation & import("../index.js").StatementOptions} event
 * @returns {import("../index.js").InsertStatement}
 */
function cancelStatement(event) {
  if ("stop" in Object(event)) throw new TypeError("cancelStatement has no option stop; use cancelJobStatement");
  const { isPostgres, prefix, rest } = target(event, OPTIONS);
  const args = columns(/** @type {Cancellation} */ (rest));
  if (!isPostgres) return statement(`INSERT INTO ${prefix}${INTO}`, args);

  // Prisma 8 cannot bind a null.
  const expressions = args.map((value) => (value === null ? "NULL" : "?")).join(", ");
  const strings = args.filter((value) => value !== null);
  return statement(`INSERT INTO ${prefix}${TABLE} VALUES (${expressions})`, strings);
}

/**
 * @param {import("../index.js").JobCancellation & import("../index.js").StatementOptions} job
 * @returns {import("../index.js").InsertStatement}
 */
function cancelJobStatement(job) {
  const { prefix } = target(job, ["id", "stop"]);
  const id = values.text(job.id, "id");
  return statement(jobInsert(prefix, shouldStop(job)), [id]);
}

/**
 * @param {Cancellation} event
 * @returns {{ args: (string | null)[], id: string | null, stop: boolean }}
 */
function parseCancellation(event) {
  values.checkOptions(event, [...OPTIONS, "stop"]);
  const args = columns(event);
  return { args, id: args[0], stop: shouldStop(Object(event)) };
}

/**
 * @param {unknown} db
 * @param {Cancellation} event
 * @returns {import("./drivers.js").Steps<boolean>}
 */
function* cancelInSqlite(db, event) {
  const { args, id, stop } = parseCancellation(event);
  requireTransaction(db, "cancel");
  if ((yield { sql: `INSERT INTO main.${INTO} RETURNING 1 AS cancelled`, args, reuse: true }).length > 0) return true;
  if (id === null) return false;

  try {
    return (yield { sql: `${jobInsert("main.", stop)} RETURNING 1 AS cancelled`, args: [id], reuse: true }).length > 0;
  } catch (error) {
    // An outbox without the objects of tracked jobs is sound.
    if (Object(error).code === "NotMigrated") return false;
    throw error;
  }
}

/**
 * @param {Cancellation} event
 * @returns {import("./drivers.js").Steps<boolean>}
 */
function* cancelInPostgres(event) {
  const { args, id, stop } = parseCancellation(event);
  const [answer] = yield { sql: IN_POSTGRES, args };
  if (answer.cancelled === "t") return true;
  if (id === null || answer.may_cancel_jobs !== "t") return false;

  return (yield { sql: `${jobInsert("", stop)} RETURNING 1 AS cancelled`, args: [id] }).length > 0;
}

/**
 * @param {unknown} db
 * @param {Cancellation} event
 * @returns {boolean | Promise<boolean>}
 */
function cancel(db, event) {
  if (postgres.isPostgres(db)) return postgres.run(db, "cancel", cancelInPostgres(event));
  return run(db, cancelInSqlite(db, event));
}

module.exports = { cancel, cancelJobStatement, cancelStatement };
