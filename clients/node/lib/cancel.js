// Builds the INSERT that cancels a scheduled event, and runs it in the caller's transaction.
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

/**
 * The id, the topic and the dedup_key.
 * @param {Cancellation} event
 * @returns {(string | null)[]}
 */
function columns(event) {
  values.checkOptions(event, OPTIONS);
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
 * @param {Cancellation & import("../index.js").StatementOptions} event
 * @returns {import("../index.js").InsertStatement}
 */
function cancelStatement(event) {
  const { isPostgres, prefix, rest } = target(event, OPTIONS);
  const args = columns(/** @type {Cancellation} */ (rest));
  if (!isPostgres) return statement(`INSERT INTO ${prefix}${INTO}`, args);

  // Prisma 8 cannot bind a null.
  const expressions = args.map((value) => (value === null ? "NULL" : "?")).join(", ");
  const strings = args.filter((value) => value !== null);
  return statement(`INSERT INTO ${prefix}${TABLE} VALUES (${expressions})`, strings);
}

/**
 * @param {unknown} db
 * @param {Cancellation} event
 * @returns {boolean | Promise<boolean>}
 */
function cancel(db, event) {
  if (postgres.isPostgres(db)) return postgres.cancel(db, () => columns(event));
  /** @returns {import("./drivers.js").Steps<boolean>} */
  function* steps() {
    const args = columns(event);
    requireTransaction(db, "cancel");
    return (yield { sql: `INSERT INTO main.${INTO} RETURNING 1 AS cancelled`, args, reuse: true }).length > 0;
  }
  return run(db, steps());
}

module.exports = { cancel, cancelStatement };
