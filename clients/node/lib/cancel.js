// Builds the INSERT that cancels a scheduled event, and runs it in the caller's transaction.
// Types are checked here; the database decides whether the event can still be cancelled.
"use strict";

const { requireTransaction, run } = require("./drivers.js");
const postgres = require("./postgres.js");
const { statement, target } = require("./statement.js");
const values = require("./values.js");

/** @typedef {import("../index.js").Cancellation} Cancellation */

const INTO = "litepost_relay_cancel (id, topic, dedup_key) VALUES (?, ?, ?)";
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
  const { prefix, rest } = target(event, OPTIONS);
  return statement(`INSERT INTO ${prefix}${INTO}`, columns(/** @type {Cancellation} */ (rest)));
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
