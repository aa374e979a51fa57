// Installs and upgrades the outbox in PostgreSQL from postgres.sql, all or nothing.
"use strict";

const fs = require("node:fs");
const path = require("node:path");
const { PRODUCER_OBJECTS, minProducerQuery, requireContract } = require("./compatibility.js");
const { LitepostError } = require("./errors.js");
const otherSchemas = require("./other-schemas.js");
const { NO_ACTIVE_TRANSACTION, TEXT, isPool } = require("./postgres.js");

/** @typedef {import("./postgres.js").Row} Row */

const VERSION = 2;
// Where the script's last part starts. It belongs to no version, and can be run again.
const JOBS_PART = /^(?=-- Tracked jobs:)/m;

const SCHEMA = "(SELECT oid FROM pg_namespace WHERE nspname = current_schema())";
const OBJECTS = `SELECT relname AS name FROM pg_class WHERE relnamespace = ${SCHEMA} AND starts_with(relname, 'litepost_')
  UNION SELECT proname FROM pg_proc WHERE pronamespace = ${SCHEMA} AND starts_with(proname, 'litepost_')
  UNION SELECT tgname FROM pg_trigger WHERE tgrelid = to_regclass('litepost_outbox') AND tgenabled <> 'D'`;
const TRIGGERS = `SELECT tgname FROM pg_trigger JOIN pg_class c ON c.oid = tgrelid
  WHERE relnamespace = ${SCHEMA} AND tgenabled <> 'D'`;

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
 * Whether everything that `jobsScript` creates exists.
 * @param {any} client
 * @param {string} jobsScript
 * @returns {Promise<boolean>}
 */
async function hasJobObjects(client, jobsScript) {
  const objects = jobsScript.matchAll(/^CREATE (?:OR REPLACE \w+|\w+ IF NOT EXISTS) (\w+)/gm);
  // The script creates its triggers from a list of (name, table, event).
  const triggers = jobsScript.matchAll(/\('(\w+)', '\w+', '(?:BEFORE|AFTER|INSTEAD OF) /g);

  const present = (await select(client, `${OBJECTS} UNION ${TRIGGERS}`)).map((row) => row.name);
  return [...objects, ...triggers].every(([, name]) => present.includes(name));
}

/**
 * The installed version, and the SQL that brings it up to date. That is empty if nothing is missing.
 * @param {any} client
 * @param {string} fullScript
 * @returns {Promise<{ from: number | null, sql: string }>}
 */
async function planMigration(client, fullScript) {
  const [script, jobsScript] = fullScript.split(JOBS_PART);
  const from = await installedVersion(client, script);
  if (from === null || from < VERSION) return { from, sql: script.slice(upgradeStart(script, from ?? 0)) + jobsScript };

  // That part locks tables, and a newer schema may have replaced its objects.
  const isComplete = from > VERSION || (await hasJobObjects(client, jobsScript));
  return { from, sql: isComplete ? "" : jobsScript };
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
    let plan = await planMigration(db, script);
    if (plan.sql !== "") {
      // The litepost program takes the same lock.
      await db.query("SELECT pg_advisory_xact_lock(1819308916, 0)");
      plan = await planMigration(db, script);
    }

    const { from, sql } = plan;
    if (sql !== "") await db.query(sql);
    if (from === null) otherSchemas.warnOfSecondOutbox(await select(db, otherSchemas.OUTBOXES));
    await db.query(commit);
    return { from, to: Math.max(from ?? 0, VERSION) };
  } catch (error) {
    await db.query(undo).catch(() => {});
    throw error;
  }
}

module.exports = { migrate };
