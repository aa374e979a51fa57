// Installs and upgrades the tables from schema.json, all or nothing. Only `litepost migrate` repairs a damaged schema.
"use strict";

const { PRODUCER_OBJECTS, minProducerQuery, requireContract } = require("./compatibility.js");
const { run } = require("./drivers.js");
const { LitepostError } = require("./errors.js");
const { isPostgres } = require("./postgres.js");
const postgres = require("./postgres-migrate.js");
const { warnOnce } = require("./values.js");

/** @type {{ version: number, install: string[], upgrade: Record<string, string[]>, jobs: string[] }} */
const schema = require("../schema.json");

/** @typedef {import("../index.js").Migrated} Migrated */

/**
 * The names of the objects that `statements` create.
 * @param {string[]} statements
 * @returns {string[]}
 */
function created(statements) {
  return statements.flatMap((statement) => /^CREATE \w+ (?:IF NOT EXISTS )?(\w+)/.exec(statement)?.[1] ?? []);
}

// The objects of tracked jobs belong to no version, so a schema without them is sound.
const JOB_OBJECTS = created(schema.jobs);
const NAMES = { sql: "SELECT lower(name) AS name FROM main.sqlite_master", args: [] };

/**
 * The statements that bring `version` up to date.
 * @param {number | null} version
 * @returns {string[]}
 */
function pending(version) {
  if (version === null) return schema.install;
  return [...(schema.upgrade[version] ?? []), ...schema.jobs];
}

/**
 * @param {string} problem
 * @returns {Error}
 */
function damaged(problem) {
  const hint = "run `litepost migrate --database FILE` to repair it";
  return new LitepostError("SchemaDamaged", `the litepost schema is incomplete: ${problem}`, hint);
}

/**
 * Returns the version of a complete schema, or null if there is none.
 * @returns {import("./drivers.js").Steps<number | null>}
 */
function* installedVersion() {
  const all = created(schema.install);
  const found = (yield NAMES).map((row) => row.name).filter((name) => all.includes(name));
  if (found.length === 0) return null;
  if (!found.includes("litepost_schema")) {
    const hint = "run `litepost migrate --database FILE` to repair litepost's tables, or rename an object of your own";
    throw new LitepostError("ForeignObject", `the database has ${found[0]} but no litepost_schema table`, hint);
  }
  const columns = yield {
    sql: "SELECT lower(name) AS name FROM pragma_table_info('litepost_schema', 'main')",
    args: [],
  };
  if (columns.map((row) => row.name).join() !== "version,applied_at,applied_by") {
    const hint = "rename that object, or use a separate database file for litepost";
    throw new LitepostError("ForeignObject", "litepost did not create the object named litepost_schema", hint);
  }
  const [latest] = yield { sql: "SELECT max(version) AS version FROM main.litepost_schema", args: [] };
  const version = Number(latest.version);
  if (!(version >= 1)) throw damaged("litepost_schema is empty");
  if (version > schema.version) {
    const query = { sql: minProducerQuery("main.litepost_meta", version), args: [] };
    requireContract(version, schema.version, found.includes("litepost_meta") ? yield query : []);
    const missing = PRODUCER_OBJECTS.find((name) => !found.includes(name));
    if (missing !== undefined) throw damaged(`${missing} is missing`);
    return version;
  }
  // Listed again, because another process may have upgraded the schema before the version was read.
  const present = [...(yield NAMES).map((row) => row.name), ...created(pending(version))];
  const missing = all.find((name) => !present.includes(name));
  if (missing !== undefined) throw damaged(`${missing} is missing`);
  const settings = (yield { sql: "SELECT name FROM main.litepost_meta", args: [] }).map((row) => row.name);
  const lost = ["origin", "epoch", "incarnation", "dedup_window_ms"].find((name) => !settings.includes(name));
  if (lost !== undefined) throw damaged(`the setting ${lost} is missing`);
  return version;
}

/** @returns {import("./drivers.js").Steps<Migrated>} */
function* upgrade() {
  const to = schema.version;
  const from = yield* installedVersion();
  // An up-to-date database needs no write lock.
  if (from !== null && from >= to) return { from, to: from };
  try {
    yield { atomic: pending(from) };
  } catch (error) {
    // The statements fail if another process ran them first.
    const now = yield* installedVersion();
    if (now !== null && now >= to) return { from: now, to: now };
    if (/^(\w+: )*no such (trigger|view)/.test(Object(error).message)) throw damaged(Object(error).message);
    throw error;
  }
  return { from, to };
}

/** @returns {import("./drivers.js").Steps<Migrated>} */
function* steps() {
  const migrated = yield* upgrade();
  // A newer schema may have replaced the objects of tracked jobs.
  if (migrated.to > schema.version) return migrated;

  const present = (yield NAMES).map((row) => row.name);
  if (!JOB_OBJECTS.every((name) => present.includes(name))) yield { atomic: schema.jobs };
  return migrated;
}

/**
 * @param {unknown} db
 * @param {unknown} [options] there are none, but other functions take a `schema`
 * @returns {Migrated | Promise<Migrated>}
 */
function migrate(db, options = undefined) {
  // `databases.map(migrate)` passes a number.
  const names = typeof options === "object" ? Object.keys(options ?? {}).join(", ") : "";
  if (names) {
    const advice = "in PostgreSQL, the tables go into the first schema of the connection's search_path";
    warnOnce(`migrate ${names}`, `migrate takes no options, and ignores ${names}; ${advice}`);
  }

  return isPostgres(db) ? postgres.migrate(db) : run(db, steps());
}

const tables = created(schema.install.filter((statement) => statement.startsWith("CREATE TABLE ")));

module.exports = { migrate, tables };
