// Runs one implementation on synchronous and asynchronous drivers: an operation is a generator that yields requests.
// No driver is imported here, and the caller's transaction is never committed or rolled back.
"use strict";

const { LitepostError, translate } = require("./errors.js");
const { isPostgres, runDirectly } = require("./postgres.js");

/** @typedef {Record<string, any>} Row */
/** @typedef {{ sql: string, args: unknown[], reuse?: boolean }} Query With `reuse`, its statement stays prepared. */
/** @typedef {Query | { atomic: string[] }} Request One query, or statements for all or none. */
/**
 * @template T
 * @typedef {Generator<Request, T, Row[]>} Steps
 */

/**
 * The prepared statements of each synchronous connection, by their text. Each holds its compiled triggers, and a driver
 * frees an unused one only after the current task.
 * @type {WeakMap<object, Map<string, any>>}
 */
const prepared = new WeakMap();

/**
 * Returns the result of `steps`, or a promise of it for libSQL.
 * @template T
 * @param {any} db
 * @param {Steps<T>} steps
 * @returns {T | Promise<T>}
 */
function run(db, steps) {
  if (isPostgres(db)) throw new TypeError("this function supports only SQLite");
  if (isLibsql(db)) return runAsync(db, steps);
  if (typeof db?.prepare !== "function" || typeof (db.inTransaction ?? db.isTransaction) !== "boolean") {
    throw new TypeError(
      "expected a connection of better-sqlite3, @libsql/client or node:sqlite, or a pg client; " +
        "with an ORM, pass its driver connection or use insertStatement",
    );
  }
  return runSync(db, steps);
}

/**
 * As `run`, but also for a client or pool of pg. The steps need no transaction, and yield only queries.
 * @template T
 * @param {unknown} db
 * @param {Steps<T>} steps
 * @returns {T | Promise<T>}
 */
function runOnEitherStore(db, steps) {
  return isPostgres(db) ? runDirectly(db, steps) : run(db, steps);
}

/**
 * Runs one statement on either store. better-sqlite3 requires that it returns rows.
 * @param {unknown} db
 * @param {string} sql
 * @param {unknown[]} args
 * @returns {Row[] | Promise<Row[]>}
 */
function query(db, sql, ...args) {
  /** @returns {Steps<Row[]>} */
  function* steps() {
    return yield { sql, args, reuse: true };
  }
  return runOnEitherStore(db, steps());
}

/**
 * What precedes a table's name. On SQLite, a temporary table could shadow an unqualified one.
 * @param {unknown} db
 * @returns {string}
 */
function tablePrefix(db) {
  return isPostgres(db) ? "" : "main.";
}

/**
 * @param {any} db
 * @returns {boolean}
 */
function isLibsql(db) {
  return typeof db?.executeMultiple === "function";
}

/**
 * @param {any} db
 * @returns {boolean}
 */
function inTransaction(db) {
  return isLibsql(db) ? typeof db.commit === "function" && !db.closed : (db.inTransaction ?? db.isTransaction);
}

/**
 * @param {unknown} db
 * @param {string} operation
 * @returns {void}
 */
function requireTransaction(db, operation) {
  if (inTransaction(db)) return;
  const hint = isLibsql(db)
    ? 'pass the result of client.transaction("write"), before you commit it'
    : "call it inside db.transaction(...).immediate(), or after BEGIN IMMEDIATE, with no await in between";
  throw new LitepostError("NoTransaction", `${operation} needs an open transaction`, hint);
}

/**
 * @template T
 * @param {any} db
 * @param {Steps<T>} steps
 * @returns {T}
 */
function runSync(db, steps) {
  let step = steps.next();
  while (!step.done) {
    const request = step.value;
    let rows;
    try {
      rows = "atomic" in request ? atomicSync(db, request.atomic) : querySync(db, request);
    } catch (error) {
      step = steps.throw(translate(error));
      continue;
    }
    step = steps.next(rows);
  }
  return step.value;
}

/**
 * @template T
 * @param {any} db
 * @param {Steps<T>} steps
 * @returns {Promise<T>}
 */
async function runAsync(db, steps) {
  let step = steps.next();
  while (!step.done) {
    const request = step.value;
    let rows;
    try {
      rows = "atomic" in request ? await atomicAsync(db, request.atomic) : (await db.execute(request)).rows;
    } catch (error) {
      step = steps.throw(translate(error));
      continue;
    }
    step = steps.next(rows);
  }
  return step.value;
}

/**
 * @param {any} db
 * @param {Query} query
 * @returns {Row[]}
 */
function querySync(db, { sql, args, reuse }) {
  if (!reuse) return db.prepare(sql).all(...args);
  const statements = prepared.get(db) ?? new Map();
  prepared.set(db, statements);
  try {
    if (statements.has(sql)) return statements.get(sql).all(...args);
  } catch (error) {
    // node:sqlite finalises its statements in close(), and the same object can open() again.
    if (Object(error).code !== "ERR_INVALID_STATE") throw error;
  }
  statements.set(sql, db.prepare(sql));
  return statements.get(sql).all(...args);
}

/**
 * @param {any} db
 * @param {string[]} statements
 * @returns {Row[]}
 */
function atomicSync(db, statements) {
  const nested = inTransaction(db);
  db.exec(nested ? "SAVEPOINT litepost" : "BEGIN IMMEDIATE");
  try {
    for (const statement of statements) db.exec(statement);
    db.exec(nested ? "RELEASE litepost" : "COMMIT");
    return [];
  } catch (error) {
    // After a full disk, SQLite may have rolled back already.
    if (inTransaction(db)) db.exec(nested ? "ROLLBACK TO litepost; RELEASE litepost" : "ROLLBACK");
    throw error;
  }
}

/**
 * @param {any} db
 * @param {string[]} statements
 * @returns {Promise<void>}
 */
async function atomicAsync(db, statements) {
  if (!inTransaction(db)) {
    await db.batch(statements, "write");
    return;
  }
  await db.execute("SAVEPOINT litepost");
  try {
    for (const statement of statements) await db.execute(statement);
    await db.execute("RELEASE litepost");
  } catch (error) {
    if (inTransaction(db)) {
      await db.execute("ROLLBACK TO litepost");
      await db.execute("RELEASE litepost");
    }
    throw error;
  }
}

module.exports = { query, requireTransaction, run, runOnEitherStore, tablePrefix };
