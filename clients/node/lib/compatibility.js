// The rule by which a producer accepts a schema from a newer litepost, in SQLite and in PostgreSQL.
// Migration N writes the row `min_producer_version_N` to litepost_meta. Its value is the oldest schema version whose
// producers still work. Without that row, no older producer is admitted.
"use strict";

const { LitepostError } = require("./errors.js");

// The other objects belong to the relay, and a newer schema may have replaced them.
const PRODUCER_OBJECTS = ["litepost_outbox", "litepost_outbox_insert"];

/**
 * The query for that row in schema version `found`.
 * @param {string} table
 * @param {number} found
 * @returns {string}
 */
function minProducerQuery(table, found) {
  return `SELECT value FROM ${table} WHERE name = 'min_producer_version_${found}'`;
}

/**
 * Throws unless the `rows` of that query admit a producer of version `known`.
 * @param {number} found
 * @param {number} known
 * @param {Record<string, unknown>[]} rows
 * @returns {void}
 */
function requireContract(found, known, rows) {
  if (rows.some(({ value }) => /^\d+$/.test(String(value)) && Number(value) <= known)) return;
  const message = `the litepost tables have schema version ${found}, but this package supports up to ${known}`;
  throw new LitepostError("SchemaNewer", message, "upgrade the litepost package");
}

module.exports = { PRODUCER_OBJECTS, minProducerQuery, requireContract };
