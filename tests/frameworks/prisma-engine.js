#!/usr/bin/env node
// A stand-in for Prisma's native schema engine, which is not on npm. It serves the same JSON-RPC with the WebAssembly build of
// that engine, for SQLite.

const fs = require("node:fs");
const path = require("node:path");
const readline = require("node:readline");
const { parseArgs } = require("node:util");
const { PrismaBetterSqlite3 } = require("@prisma/adapter-better-sqlite3");
const { bindMigrationAwareSqlAdapterFactory } = require("@prisma/driver-adapter-utils");

/** Makes a connection behave like the native engine's, which runs whole scripts and accepts a string in double quotes. */
function likeNative(connection) {
  const [execute, query] = [connection.executeRaw.bind(connection), connection.queryRaw.bind(connection)];
  connection.executeRaw = (raw) => (raw.args.length ? execute(raw) : connection.executeScript(raw.sql).then(() => 0));
  connection.queryRaw = (raw) =>
    query({ ...raw, sql: raw.sql.replace(/(sqlite_master .*name ?= ?)"(\w+)"/, "$1'$2'") });
  return connection;
}

class Adapter extends PrismaBetterSqlite3 {
  connect() {
    return super.connect().then(likeNative);
  }

  connectToShadowDb() {
    return super.connectToShadowDb().then(likeNative);
  }
}

async function start(url, schemas) {
  const bindings = await import("@prisma/schema-engine-wasm/schema_engine_bg");
  const directory = path.dirname(require.resolve("@prisma/schema-engine-wasm"));
  const code = fs.readFileSync(path.join(directory, "schema_engine_bg.wasm"));
  const { instance } = await WebAssembly.instantiate(code, { "./schema_engine_bg.js": bindings });
  bindings.__wbg_set_wasm(instance.exports);
  instance.exports.__wbindgen_start();
  const datamodels = schemas.map((file) => [file, fs.readFileSync(file, "utf8")]);
  const adapter = bindMigrationAwareSqlAdapterFactory(new Adapter({ url }));
  return bindings.SchemaEngine.new({ datamodels }, () => {}, adapter);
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
