// The inbox on SQLite and PostgreSQL, with the table and the rules of the Rust and Python inboxes.
// A claim returns true only if the caller's transaction inserted the marker.
"use strict";

const { types } = require("node:util");
const { requireTransaction, run } = require("./drivers.js");
const { LitepostError } = require("./errors.js");
const postgresInbox = require("./inbox-postgres.js");
const postgres = require("./postgres.js");
const { target } = require("./statement.js");
const { checkOptions, text } = require("./values.js");

const KEY_CHARS_MAX = 255;
const NAME_BYTES_MAX = 50;
const DIGEST_BYTES = 32;
const KEY_COLUMNS = ["scope", "message_id"];
const CHECK_EVERY_MS = 10_000;
// PostgreSQL's codes for a missing table, a missing or deferrable unique key, and a table with rules.
const UNUSABLE_TABLE = ["42P01", "42P10", "55000", "0A000"];

/** @typedef {{ schema: string, name: string, prefix: string, quoted: string, index: string }} Table */

/** @type {WeakMap<object, Map<string, number>>} When each pg client last found each table valid. */
const checked = new WeakMap();

/**
 * @param {string} name
 * @returns {string}
 */
function quote(name) {
  return `"${name.replaceAll('"', '""')}"`;
}

/**
 * @param {string} table
 * @returns {Table}
 */
function parseTable(table) {
  const parts = text(table, "table").split(".");
  if (
    parts.length > 2 ||
    parts.some((part) => !/^[^\p{Cc}?]+$/u.test(part) || Buffer.byteLength(part) > NAME_BYTES_MAX)
  ) {
    throw new TypeError(`table must be NAME or SCHEMA.NAME, each 1 to ${NAME_BYTES_MAX} bytes without "?"`);
  }
  const [schema, name] = parts.length === 2 ? parts : ["main", table];
  const prefix = parts.length === 2 ? `${quote(schema)}.` : "";
  return { schema, name, prefix, quoted: parts.map(quote).join("."), index: quote(`${name}_processed_at`) };
}

/**
 * @param {import("../index.js").InboxSchemaOptions} [options]
 * @returns {string}
 */
function inboxSchema(options = {}) {
  checkOptions(options, ["table", "digests", "dialect"]);
  const table = parseTable(options.table ?? "inbox");
  if (target({ dialect: options.dialect }, []).isPostgres) return postgresInbox.schema(table, Boolean(options.digests));
  const { name, prefix, quoted, index } = table;
  const digest = options.digests ? "\n    digest BLOB," : "";
  return `CREATE TABLE IF NOT EXISTS ${quoted} (
    scope TEXT NOT NULL CHECK (length(scope) BETWEEN 1 AND 255),
    message_id TEXT NOT NULL CHECK (length(message_id) BETWEEN 1 AND 255),
    processed_at INTEGER NOT NULL DEFAULT (CAST(round((julianday('now') - 2440587.5) * 86400000.0) AS INTEGER)),${digest}
    PRIMARY KEY (scope, message_id)
) WITHOUT ROWID;
CREATE INDEX IF NOT EXISTS ${prefix}${index} ON ${quote(name)} (processed_at);
`;
}

/**
 * @param {string} value
 * @param {string} what
 * @returns {string}
 */
function checkKey(value, what) {
  if (typeof value !== "string") throw new TypeError(`the ${what} must be a string, not ${typeof value}`);
  if (value === "" || value.includes("\0") || !value.isWellFormed() || [...value].length > KEY_CHARS_MAX) {
    const message = `the ${what} must be 1 to ${KEY_CHARS_MAX} valid Unicode characters without NUL`;
    throw new LitepostError("KeyRefused", message, "use a stable identifier, or a hash of a long one");
  }
  return value;
}

/**
 * Returns the reason why the table could confuse two messages or lose a marker, if there is one.
 * @param {Table} table
 * @returns {import("./drivers.js").Steps<string | undefined>}
 */
function* flaw({ schema, name }) {
  const columns = yield { sql: "SELECT lower(name) AS name, type FROM pragma_table_info(?, ?)", args: [name, schema] };
  if (columns.length === 0) return "it does not exist, or is temporary";
  const keys = yield {
    sql: `SELECT CAST(max(c.coll <> 'BINARY') AS TEXT) AS inexact
      FROM pragma_index_list(?, ?) AS l, pragma_index_xinfo(l.name, ?) AS c WHERE l."unique" AND NOT l.partial AND c.key
      GROUP BY l.name HAVING count(*) = 2 AND sum(lower(c.name) = 'scope') AND sum(lower(c.name) = 'message_id')`,
    args: [name, schema, schema],
  };
  if (keys.length === 0) return "it has no unique key on exactly (scope, message_id)";
  if (keys.some((key) => key.inexact === "1")) return "its key has another collation than BINARY";
  const numeric = columns.find(
    ({ name, type }) => KEY_COLUMNS.includes(name) && (/INT/i.test(type) || !/^$|CHAR|CLOB|TEXT|BLOB/i.test(type)),
  );
  if (numeric) return `its column ${numeric.name} is ${numeric.type}, which can treat different keys as equal`;
  const triggers = yield {
    sql: `SELECT name, sql FROM (SELECT * FROM ${quote(schema)}.sqlite_master UNION ALL SELECT * FROM sqlite_temp_master)
      WHERE type = 'trigger' AND tbl_name = ? COLLATE NOCASE`,
    args: [name],
  };
  const harmless = /^CREATE\s+TRIGGER\s+(\w+|"\w+"|`\w+`)\s+(AFTER\s+INSERT|((BEFORE|AFTER)\s+)?(DELETE|UPDATE))\s/i;
  const trigger = triggers.find(({ sql }) => !harmless.test(sql));
  return trigger && `its trigger ${trigger.name} can drop or change a marker on insert`;
}

/**
 * @param {unknown} db
 * @param {Table} table
 * @returns {import("./drivers.js").Steps<void>}
 */
function* checkTable(db, table) {
  const problem = yield* postgres.isPostgres(db) ? postgresInbox.flaw(table) : flaw(table);
  if (problem === undefined) return;
  const message = `the table ${table.quoted} is not a valid inbox: ${problem}`;
  throw new LitepostError("TableRefused", message, "roll back and create it from inboxSchema()");
}

/**
 * On PostgreSQL the check costs several times as much as the claim, so its result is kept for a while.
 * @param {any} db
 * @param {Table} table
 * @returns {import("./drivers.js").Steps<void>}
 */
function* checkTableIfDue(db, table) {
  if (!postgres.isPostgres(db)) return yield* checkTable(db, table);
  const times = checked.get(db) ?? new Map();
  if (performance.now() - (times.get(table.quoted) ?? -Infinity) < CHECK_EVERY_MS) return;
  yield* checkTable(db, table);
  checked.set(db, times.set(table.quoted, performance.now()));
}

/**
 * @param {unknown} db
 * @param {string} scope
 * @param {string} messageId
 * @param {import("../index.js").ClaimOptions} options
 * @returns {import("./drivers.js").Steps<boolean>}
 */
function* steps(db, scope, messageId, options) {
  checkOptions(options, ["table", "digest"]);
  const table = parseTable(options.table ?? "inbox");
  const key = [checkKey(scope, "scope"), checkKey(messageId, "message id")];
  const { digest } = options;
  if (digest !== undefined && !(types.isUint8Array(digest) && digest.length === DIGEST_BYTES)) {
    throw new TypeError(`digest must be the ${DIGEST_BYTES} bytes of a SHA-256 hash`);
  }
  // PostgreSQL itself refuses a statement of ours outside a transaction.
  if (!postgres.isPostgres(db)) requireTransaction(db, "claim");
  const row = digest ? "(scope, message_id, digest) VALUES (?, ?, ?)" : "(scope, message_id) VALUES (?, ?)";
  const sql = `INSERT INTO ${table.quoted} ${row} ON CONFLICT (scope, message_id) DO NOTHING RETURNING 1`;
  let inserted;
  try {
    inserted = yield { sql, args: digest ? [...key, Buffer.from(digest)] : key };
  } catch (error) {
    const { code, message } = Object(error);
    if (/no such table|ON CONFLICT clause/.test(message) || UNUSABLE_TABLE.includes(code)) yield* checkTable(db, table);
    throw error;
  }
  // After the INSERT: a deferred transaction that reads first cannot wait for the write lock.
  yield* checkTableIfDue(db, table);
  if (inserted.length > 0 || digest === undefined) return inserted.length > 0;
  const differs = `SELECT 1 FROM ${table.quoted} WHERE scope = ? AND message_id = ? AND digest <> ?`;
  if ((yield { sql: differs, args: [...key, Buffer.from(digest)] }).length === 0) return false;
  const message = `message ${JSON.stringify(messageId)} was already claimed with a different payload`;
  throw new LitepostError("PayloadMismatch", message, "find the producer that reuses message ids");
}

/**
 * @param {unknown} db
 * @param {string} scope
 * @param {string} messageId
 * @param {import("../index.js").ClaimOptions} [options]
 * @returns {boolean | Promise<boolean>}
 */
function claim(db, scope, messageId, options = {}) {
  const claiming = steps(db, scope, messageId, options);
  return postgres.isPostgres(db) ? postgres.run(db, "claim", claiming) : run(db, claiming);
}

module.exports = { claim, inboxSchema };
