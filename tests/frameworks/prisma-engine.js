#!/usr/bin/env node
// A stand-in for Prisma's native schema engine, which is not on npm. It serves the same JSON-RPC with the WebAssembly build of
// that engine.

const fs = require("node:fs");
const path = require("node:path");
const readline = require("node:readline");
const { parseArgs } = require("node:util");
const { PrismaBetterSqlite3 } = require("@prisma/adapter-better-sqlite3");
const { PrismaPg } = require("@prisma/adapter-pg");
const { bindMigrationAwareSqlAdapterFactory } = require("@prisma/driver-adapter-utils");

/** Makes a connection behave like the native engine's, which runs whole scripts and accepts a string in double quotes. */
function likeNative(connection) {
  const [execute, query] = [connection.executeRaw.bind(connection), connection.queryRaw.bind(connection)];
  connection.executeRaw = (raw) => (raw.args.length ? execute(raw) : connection.executeScript(raw.sql).then(() => 0));
  connection.queryRaw = (raw) =>
    query({ ...raw, sql: raw.sql.replace(/(sqlite_master .*name ?= ?)"(\w+)"/, "$1'$2'") });
  return connection;
}

/** The types `"char"`, `name` and their arrays, which the adapter cannot read, and the text types that stand in for them. */
const CATALOG_TYPES = { 18: 25, 19: 25, 1002: 1009, 1003: 1009 };

/** The same for PostgreSQL. The adapter would also split a script at every semicolon, even within a statement. */
function likeNativePostgres(connection) {
  const pool = connection.underlyingDriver();
  const query = pool.query.bind(pool);
  pool.query = async (...args) => {
    const result = await query(...args);
    for (const field of result.fields ?? []) field.dataTypeID = CATALOG_TYPES[field.dataTypeID] ?? field.dataTypeID;
    return result;
  };
  connection.executeScript = (script) => query(script).then(() => {});
  // The adapter fails to drop a shadow database, because it is still connected to it.
  connection.dispose = () => pool.end();
  return connection;
}

function adapterFor(url) {
  const { username: user, pathname, searchParams } = new URL(url);
  // With a connection string, the adapter would use the application's database as the shadow database.
  const [factory, adjust] = url.startsWith("file:")
    ? [new PrismaBetterSqlite3({ url }), likeNative]
    : [new PrismaPg({ user, database: pathname.slice(1), host: searchParams.get("host") }), likeNativePostgres];
  for (const method of ["connect", "connectToShadowDb"]) {
    const connect = factory[method].bind(factory);
    factory[method] = () => connect().then(adjust);
  }
  return bindMigrationAwareSqlAdapterFactory(factory);
}

async function start(url, schemas) {
  const bindings = await import("@prisma/schema-engine-wasm/schema_engine_bg");
  const directory = path.dirname(require.resolve("@prisma/schema-engine-wasm"));
  const code = fs.readFileSync(path.join(directory, "schema_engine_bg.wasm"));
  const { instance } = await WebAssembly.instantiate(code, { "./schema_engine_bg.js": bindings });
  bindings.__wbg_set_wasm(instance.exports);
  instance.exports.__wbindgen_start();
  const datamodels = schemas.map((file) => [file, fs.readFileSync(file, "utf8")]);
  return bindings.SchemaEngine.new({ datamodels }, () => {}, adapterFor(url));
}

async function main() {
  const options = { datasource: { type: "string" }, datamodels: { type: "string", multiple: true } };
  const { values, positionals } = parseArgs({ options, strict: false });
  // `cli` checks the connection or creates the database, which the adapter does by itself.
  if (positionals.includes("cli") || !values.datasource) return;
  const engine = await start(JSON.parse(values.datasource).url, values.datamodels ?? []);
  for await (const line of readline.createInterface({ input: process.stdin })) {
    const { id, method, params } = JSON.parse(line);
    const answer = await engine[method](Array.isArray(params) ? params[0] : params).then(
      (result) => ({ result: result ?? null }),
      (error) => ({ error: { code: 4466, message: method, data: { message: error.message } } }),
    );
    console.log(JSON.stringify({ jsonrpc: "2.0", id, ...answer }));
  }
}

main();
