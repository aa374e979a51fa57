// Names the outboxes in other PostgreSQL schemas, so that nobody creates a second one by mistake.
// Only the catalog is read, so no privilege on those schemas is needed.
"use strict";

const { LitepostError } = require("./errors.js");

/** @typedef {Record<string, string | null>} Outbox A row of `OUTBOXES`. */

const NAMES_MAX = 3;

// The search_path ends with the schema, and so leaves the application's tables where they are.
const SELECT = `SELECT nspname AS name, quote_ident(nspname) AS identifier,
    (SELECT string_agg(quote_ident(entry), ', ') FROM unnest(current_schemas(false) || nspname) entry) AS search_path
  FROM pg_class c JOIN pg_namespace n ON n.oid = relnamespace
  WHERE relname = 'litepost_outbox' AND relkind = 'r' AND nspname IS DISTINCT FROM current_schema()`;
const ORDER = "ORDER BY pg_table_is_visible(c.oid) DESC, nspname <> 'litepost', nspname";

/** The outboxes outside the first schema of search_path. */
const OUTBOXES = `${SELECT} ${ORDER}`;

/** The same, but none if search_path leads to an outbox. */
const MISSED_OUTBOXES = `${SELECT} AND to_regclass('litepost_outbox') IS NULL ${ORDER}`;

/**
 * @param {Outbox[]} outboxes
 * @returns {string}
 */
function list(outboxes) {
  const names = outboxes.slice(0, NAMES_MAX).map((outbox) => outbox.identifier);
  const rest = outboxes.length > NAMES_MAX ? ` and ${outboxes.length - NAMES_MAX} more` : "";
  return `but there is one in ${outboxes.length > 1 ? "each of " : ""}${names.join(", ")}${rest}`;
}

/**
 * The error for a producer whose search_path has no outbox.
 * @param {Outbox[]} outboxes At least one.
 * @param {unknown} cause
 * @returns {Error}
 */
function producerError(outboxes, cause) {
  const [{ identifier, search_path: searchPath }] = outboxes;
  const hint = `to use ${identifier}, add it to each connection's search_path, as in \`SET search_path = ${searchPath}\``;
  return new LitepostError("NotMigrated", `no schema in search_path has an outbox, ${list(outboxes)}`, hint, { cause });
}

/**
 * The error for `migrate`, if an outbox comes later in search_path.
 * @param {Outbox[]} outboxes At least one.
 * @returns {Error}
 */
function migrationError(outboxes) {
  const message = `the first schema in search_path has no outbox, ${list(outboxes)}`;
  return new LitepostError("NotMigrated", message, howToSelect(outboxes[0]));
}

/**
 * @param {Outbox} outbox
 * @returns {string}
 */
function howToSelect({ identifier }) {
  const option = `?options=-csearch_path%3D${encodeURIComponent(String(identifier).replace(/[\\\s]/g, "\\$&"))}`;
  return `to use ${identifier}, pass a client whose search_path starts with it, as with \`${option}\` in its URL`;
}

/**
 * Reports the other outboxes, if there are any, after one has been created.
 * @param {Outbox[]} outboxes
 * @returns {void}
 */
function warnOfSecondOutbox(outboxes) {
  if (outboxes.length === 0) return;

  const parts = [
    `litepost created a new outbox in the first schema of search_path, ${list(outboxes)}`,
    howToSelect(outboxes[0]),
    `the relay's URL then needs ?schema=${encodeURIComponent(String(outboxes[0].name))}`,
  ];
  process.emitWarning(parts.join("; "), "LitepostWarning");
}

module.exports = { MISSED_OUTBOXES, OUTBOXES, migrationError, producerError, warnOfSecondOutbox };
