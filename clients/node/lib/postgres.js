// The outbox in PostgreSQL, through the application's own `pg` client. The driver is not imported here.
// The caller's transaction is never committed or rolled back, and a refused event leaves it usable.
"use strict";

const { LitepostError, translate } = require("./errors.js");
const otherSchemas = require("./other-schemas.js");
const statements = require("./statement.js");
const { integer } = require("./values.js");

/** @typedef {{ text: string, values?: unknown[] }} Statement */
/** @typedef {Record<string, string | null>} Row */

const NO_ACTIVE_TRANSACTION = "25P01";

const ENQUEUE = `SELECT event_id, event_version FROM litepost_enqueue($1::text, $2::bytea, $3::boolean, $4::text,
  $5::text, $6::text, $7::bigint, $8::boolean, $9::text, $10::text, $11::bigint, $12::bigint, $13::text)`;

/** @type {Record<string, string>} The columns of the outbox that are not text. */
const CASTS = {
  is_binary: "::boolean",
  next_version: "::boolean",
  version: "::bigint",
  deliver_after: "::bigint",
  expires_at: "::bigint",
};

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
 * Passes each query of `steps`, which has `?` for its values, to `execute`.
 * @template T
 * @param {import("./drivers.js").Steps<T>} steps
 * @param {(statement: Statement) => Promise<Row[]>} execute
 * @returns {Promise<T>}
 */
async function runSteps(steps, execute) {
  let step = steps.next();
  while (!step.done) {
    const { sql, args } = /** @type {{ sql: string, args: unknown[] }} */ (step.value);
    const text = sql.split("?").reduce((head, part, at) => `${head}$${at}${part}`);
    step = await execute({ text, values: args }).then(
      (rows) => steps.next(rows),
      (error) => steps.throw(error),
    );
  }
  return step.value;
}

/**
 * Runs each query of `steps` in the caller's transaction.
 * @template T
 * @param {any} client
 * @param {string} operation
 * @param {import("./drivers.js").Steps<T>} steps
 * @returns {Promise<T>}
 */
function run(client, operation, steps) {
  return runSteps(steps, (statement) => write(client, operation, () => statement));
}

/**
 * Runs each query of `steps` on a client or a pool, with no savepoint and whether or not a transaction is open.
 * @template T
 * @param {any} db
 * @param {import("./drivers.js").Steps<T>} steps
 * @returns {Promise<T>}
 */
function runDirectly(db, steps) {
  return runSteps(steps, async (statement) => {
    try {
      return (await db.query({ ...statement, types: TEXT })).rows;
    } catch (cause) {
      throw translate(cause);
    }
  });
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

module.exports = { NO_ACTIVE_TRANSACTION, TEXT, enqueue, insertStatement, isPool, isPostgres, run, runDirectly };
