// The outbox in PostgreSQL, through the application's own `pg` client. The driver is not imported here.
// The caller's transaction is never committed or rolled back, and a refused event leaves it usable.
"use strict";

const fs = require("node:fs");
const path = require("node:path");
const { PRODUCER_OBJECTS, minProducerQuery, requireContract } = require("./compatibility.js");
const { LitepostError, translate } = require("./errors.js");
const otherSchemas = require("./other-schemas.js");
const statements = require("./statement.js");
const { integer } = require("./values.js");

/** @typedef {{ text: string, values?: unknown[] }} Statement */
/** @typedef {Record<string, string | null>} Row */

const VERSION = 2;
const NO_ACTIVE_TRANSACTION = "25P01";

const ENQUEUE = `SELECT event_id, event_version FROM litepost_enqueue($1::text, $2::bytea, $3::boolean, $4::text,
  $5::text, $6::text, $7::bigint, $8::boolean, $9::text, $10::text, $11::bigint, $12::bigint, $13::text)`;
const CANCEL = "INSERT INTO litepost_relay_cancel (id, topic, dedup_key) VALUES ($1, $2, $3) RETURNING 1 AS cancelled";

/** @type {Record<string, string>} The columns of the outbox that are not text. */
const CASTS = {
  is_binary: "::boolean",
  next_version: "::boolean",
  version: "::bigint",
  deliver_after: "::bigint",
  expires_at: "::bigint",
};

const SCHEMA = "(SELECT oid FROM pg_namespace WHERE nspname = current_schema())";
const OBJECTS = `SELECT relname AS name FROM pg_class WHERE relnamespace = ${SCHEMA} AND starts_with(relname, 'litepost_')
  UNION SELECT proname FROM pg_proc WHERE pronamespace = ${SCHEMA} AND starts_with(proname, 'litepost_')
  UNION SELECT tgname FROM pg_trigger WHERE tgrelid = to_regclass('litepost_outbox') AND tgenabled <> 'D'`;

// Every value arrives as text, whatever type parsers the application has set.
const TEXT = { getTypeParser: () => String };

/**
 * Whether this is a Client, PoolClient or Pool of `pg`.
 * @param {any} db
 * @returns {boolean}
 */
function isPostgres(db) {
  return typeof db?.query === "function" && (typeof db.escapeLiteral === "function" || isPool(db));
}

/**
 * @param {any} db
 * @returns {boolean}
 */
function isPool(db) {
  return typeof db.idleCount === "number";
}

/**
 * Runs one statement in a savepoint, in one round trip.
 *
 * The server skips the rest of a batch after an error, so outside a transaction the refused SAVEPOINT keeps the
 * statement from committing by itself. As separate queries, the caller's ROLLBACK could be queued between them.
 * @param {any} client
 * @param {Statement} statement
 * @returns {Promise<Row[]>}
 */
function inSavepoint(client, statement) {
  if (client.native) throw new TypeError("pg-native is not supported; use the JavaScript client of pg");
  const batch = [{ text: "SAVEPOINT litepost" }, statement, { text: "RELEASE SAVEPOINT litepost" }];
  return new Promise((resolve, reject) => {
    let saved = false;
    /** @type {(error: Error | null, results: { rows: Row[] }[]) => void} */
    const done = (error, results) => {
      if (!error) return resolve(results[1].rows);
      if (!saved) return reject(error);
      // If the connection is lost, the first error is the one to report.
      client.query("ROLLBACK TO SAVEPOINT litepost; RELEASE SAVEPOINT litepost", () => reject(error));
    };
    const query = new client.constructor.Query({ text: statement.text, types: TEXT }, done);
    const completed = query.handleCommandComplete.bind(query);
    query.handleCommandComplete = (/** @type {unknown[]} */ ...args) => {
      saved = true;
      completed(...args);
    };
    query.submit = (/** @type {any} */ connection) => {
      connection.stream.cork?.();
      for (const { text, values } of /** @type {Statement[]} */ (batch)) {
        connection.parse({ text });
        connection.bind({ values });
        connection.describe({ type: "P" });
        connection.execute({});
      }
      connection.sync();
      connection.stream.uncork?.();
    };
    client.query(query);
  });
}

/**
 * @param {import("./enqueue.js").EventRow} row
 * @returns {void}
 */
function refuseNul(row) {
  for (const [column, value] of Object.entries(row)) {
    if (typeof value === "string" && value.includes("\0")) {
      const hint = column === "payload" ? "pass the payload as a Buffer" : "remove or escape the character";
      const message = `${column} has a NUL character, which PostgreSQL cannot store in text`;
      throw new LitepostError("EventRefused", message, hint);
    }
  }
}

/**
 * The INSERT for an ORM. Every value is bound as text, which no ORM converts.
 * @param {string} prefix The schema and a dot, or nothing.
 * @param {import("./enqueue.js").EventRow} row
 * @returns {import("../index.js").InsertStatement}
 */
function insertStatement(prefix, row) {
  refuseNul(row);
  const { payload, version, ...rest } = row;
  const columns = Object.entries({
    ...rest,
    payload: payload instanceof Uint8Array ? `\\x${Buffer.from(payload).toString("hex")}` : payload,
    is_binary: payload instanceof Uint8Array,
    ...(version === "next" ? { next_version: true } : { version }),
  }).filter(([, value]) => value !== undefined);
  const expressions = columns.map(([name]) => `CAST(? AS text)${CASTS[name] ?? ""}`).join(", ");
  const sql = `INSERT INTO ${prefix}litepost_outbox (${columns.map(([name]) => name).join(", ")}) VALUES (${expressions})`;
  const args = columns.map(([, value]) => String(value));
  return statements.statement(sql, args);
}

/**
 * The values of `ENQUEUE`, as strings and buffers.
 * @param {import("./enqueue.js").EventRow} row
 * @returns {unknown[]}
 */
function bindValues(row) {
  refuseNul(row);
  const binary = typeof row.payload !== "string";
  const next = row.version === "next";
  const payload = binary ? row.payload : Buffer.from(String(row.payload));
  const content = [row.topic, payload, binary, row.key, row.type, row.headers, next ? null : row.version, next];
  return [...content, row.dedup_key, row.source, row.deliver_after, row.expires_at, row.id].map((value) =>
    value === undefined || value === null || Buffer.isBuffer(value) ? value : String(value),
  );
}

/**
 * @param {any} client
 * @param {() => import("./enqueue.js").EventRow} event Called here, so that an invalid event rejects the promise.
 * @returns {Promise<import("../index.js").PgEnqueued>}
 */
async function enqueue(client, event) {
  const [row] = await write(client, "enqueue", () => ({ text: ENQUEUE, values: bindValues(event()) }));
  if (row.event_id === null) return { duplicate: true, seq: null, id: null, version: null };
  return { duplicate: false, seq: null, id: row.event_id, version: integer(row.event_version) };
}

/**
 * @param {any} client
 * @param {() => (string | null)[]} columns Called here, so that invalid arguments reject the promise.
 * @returns {Promise<boolean>}
 */
async function cancel(client, columns) {
  return (await write(client, "cancel", () => ({ text: CANCEL, values: columns() }))).length > 0;
}

/**
 * Runs each query of `steps`, which has `?` for its values, in the caller's transaction.
 * @template T
 * @param {any} client
 * @param {string} operation
 * @param {import("./drivers.js").Steps<T>} steps
 * @returns {Promise<T>}
 */
async function run(client, operation, steps) {
  let step = steps.next();
  while (!step.done) {
    const { sql, args } = /** @type {{ sql: string, args: unknown[] }} */ (step.value);
    const text = sql.split("?").reduce((head, part, at) => `${head}$${at}${part}`);
    step = await write(client, operation, () => ({ text, values: args })).then(
      (rows) => steps.next(rows),
      (error) => steps.throw(error),
    );
  }
  return step.value;
}

/**
 * Runs a statement in the caller's transaction, and translates its errors.
 * @param {any} client
 * @param {string} operation
 * @param {() => Statement} statement
 * @returns {Promise<Row[]>}
 */
async function write(client, operation, statement) {
  const hint = "call it on the client on which you ran BEGIN, such as the result of pool.connect()";
  if (isPool(client)) throw new LitepostError("NoTransaction", "a pool has no transaction", hint);
  const built = statement();
  try {
    return await inSavepoint(client, built);
  } catch (cause) {
    const { code, message } = Object(cause);
    if (code === NO_ACTIVE_TRANSACTION) {
      throw new LitepostError("NoTransaction", `${operation} needs an open transaction`, hint, { cause });
    }
    const lacksObject = ["42883", "42P01"].includes(code) && message.includes("litepost_");
    if (lacksObject && ["enqueue", "cancel"].includes(operation)) {
      // If the search fails, the first error is the one to report.
      const outboxes = await inSavepoint(client, { text: otherSchemas.MISSED_OUTBOXES }).catch(() => []);
      if (outboxes.length > 0) throw otherSchemas.producerError(outboxes, cause);
    }
    if (lacksObject && operation === "enqueue") {
      const install = "call migrate(db), or run `litepost migrate --database URL`";
      throw new LitepostError("NotMigrated", "no schema in search_path has litepost's tables", install, { cause });
    }
    throw translate(cause);
  }
}

/**
 * @param {any} client
 * @param {string} text
 * @returns {Promise<Row[]>}
 */
async function select(client, text) {
  return (await client.query({ text, types: TEXT })).rows;
}

/**
 * The names of the objects that `sql` creates, as far as a producer can check them.
 * @param {string} sql
 * @returns {string[]}
 */
function created(sql) {
  const matches = sql.matchAll(/^CREATE (?:OR REPLACE )?(?:TABLE|VIEW|SEQUENCE|FUNCTION) (\w+)/gm);
  return [...Array.from(matches, (match) => match[1]), "litepost_outbox_insert"];
}

/**
 * The offset in `script` of the migrations that follow `version`.
 * @param {string} script
 * @param {number} version
 * @returns {number}
 */
function upgradeStart(script, version) {
  return version < VERSION ? script.indexOf(`-- Migration ${version + 1}:`) : script.length;
}

/**
 * Returns the version of a complete schema, or null if there is none.
 * @param {any} client
 * @param {string} script
 * @returns {Promise<number | null>}
 */
async function installedVersion(client, script) {
  let present = (await select(client, OBJECTS)).map((row) => row.name);
  const found = created(script).find((name) => present.includes(name));
  if (found === undefined) return null;
  if (found === "litepost_outbox_insert") {
    // The trigger belongs to an outbox later in search_path. A new one would take over its producers.
    const outboxes = await select(client, otherSchemas.OUTBOXES);
    if (outboxes.length > 0) throw otherSchemas.migrationError(outboxes);
  }
  const hint = "run `litepost migrate --database URL` to repair litepost's tables, or rename an object of your own";
  if (!present.includes("litepost_schema")) {
    throw new LitepostError("ForeignObject", `the database has ${found} but no litepost_schema table`, hint);
  }
  const [latest] = await select(client, "SELECT max(version) AS version FROM litepost_schema");
  const version = Number(latest.version);
  if (version > VERSION) {
    const query = minProducerQuery("litepost_meta", version);
    requireContract(version, VERSION, present.includes("litepost_meta") ? await select(client, query) : []);
  }
  const required = version > VERSION ? PRODUCER_OBJECTS : created(script.slice(0, upgradeStart(script, version)));
  // Another process may have upgraded the schema before the version was read.
  if (required.some((name) => !present.includes(name))) {
    present = (await select(client, OBJECTS)).map((row) => row.name);
  }
  const missing = version >= 1 ? required.find((name) => !present.includes(name)) : "the version in litepost_schema";
  if (missing === undefined) return version;
  throw new LitepostError("SchemaDamaged", `the litepost schema is incomplete: ${missing} is missing`, hint);
}

/**
 * Opens a savepoint, or a transaction if the client has none. Returns the statements that commit and undo it.
 * @param {any} client
 * @returns {Promise<[string, string]>}
 */
async function begin(client) {
  // Older versions of pg do not report the status; there, the server refuses the savepoint.
  if (client.getTransactionStatus?.() !== "I") {
    try {
      await client.query("SAVEPOINT litepost");
      return ["RELEASE SAVEPOINT litepost", "ROLLBACK TO SAVEPOINT litepost; RELEASE SAVEPOINT litepost"];
    } catch (error) {
      if (Object(error).code !== NO_ACTIVE_TRANSACTION) throw error;
    }
  }
  // The check that follows the lock must see what the previous holder has committed.
  await client.query("BEGIN ISOLATION LEVEL READ COMMITTED");
  return ["COMMIT", "ROLLBACK"];
}

/**
 * @param {any} db
 * @returns {Promise<import("../index.js").Migrated>}
 */
async function migrate(db) {
  if (isPool(db)) {
    const client = await db.connect();
    return migrate(client).finally(() => client.release());
  }
  const script = fs.readFileSync(path.join(__dirname, "../postgres.sql"), "utf8");
  const [commit, undo] = await begin(db);
  try {
    let from = await installedVersion(db, script);
    if ((from ?? 0) < VERSION) {
      // The litepost program takes the same lock.
      await db.query("SELECT pg_advisory_xact_lock(1819308916, 0)");
      from = await installedVersion(db, script);
    }
    if ((from ?? 0) < VERSION) await db.query(script.slice(upgradeStart(script, from ?? 0)));
    if (from === null) otherSchemas.warnOfSecondOutbox(await select(db, otherSchemas.OUTBOXES));
    await db.query(commit);
    return { from, to: Math.max(from ?? 0, VERSION) };
  } catch (error) {
    await db.query(undo).catch(() => {});
    throw error;
  }
}

module.exports = { cancel, enqueue, insertStatement, isPostgres, migrate, run };
