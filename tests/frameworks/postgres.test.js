const assert = require("node:assert/strict");
const { test } = require("node:test");
const { PrismaPg } = require("@prisma/adapter-pg");
const { sql } = require("drizzle-orm");
const { drizzle } = require("drizzle-orm/node-postgres");
const { integer, pgTable, serial } = require("drizzle-orm/pg-core");
const { cancelStatement, insertStatement } = require("litepost");
const { Client } = require("pg");
const { server } = require("../../clients/node/test/postgres-server.js");
const { application, block, checkTracking, snippet } = require("./recipes.js");

const OUTBOX = { dialect: "postgres", schema: "litepost" };
const SCHEMA = "litepost schema --postgres --schema litepost --format";
const OBJECTS = `SELECT relname FROM pg_class WHERE relname LIKE 'litepost%'
  UNION SELECT proname FROM pg_proc WHERE proname LIKE 'litepost%' ORDER BY 1`;

/** An application with a database of its own, and a relay configuration for the schema `litepost` in it. */
async function open(t, database) {
  const admin = new Client(server);
  await admin.connect();
  await admin.query(`CREATE DATABASE ${database}`).finally(() => admin.end());
  const [app, connection] = [application(t), { ...server, database }];
  const url = `postgres://test@${encodeURIComponent(server.host)}/${database}?options=-csearch_path%3Dlitepost`;
  app.write("litepost.toml", app.read("litepost.toml").replace("shop.db", url));
  app.write("package.json", '{ "private": true }');
  const client = new Client(connection);
  await client.connect();
  t.after(() => client.end());
  return { app, client, connection };
}

/**
 * `transaction(work)` calls `work` with a function that runs a statement in the ORM's transaction.
 * `select(statement)` resolves to a query's rows.
 */
async function checkTransactions(client, transaction, select) {
  const add = (payload, options) => transaction((run) => run(insertStatement("t", payload, { ...options, ...OUTBOX })));
  const failing = transaction(async (run) => {
    await run(insertStatement("t", "rolled back", OUTBOX));
    throw new Error("the card was refused");
  });
  await assert.rejects(failing, /card/);
  const time = "2030-01-02T03:04:05.000Z";
  await add(time, { key: 501, version: "next", dedupKey: "d", expiresAt: new Date(time) });
  await add("duplicate", { dedupKey: "d" });
  await add(Buffer.from([0, 255]), { key: 501n, version: 2n ** 60n + 1n });
  await add("\\x00ff", { key: "?", headers: { a: "$1" } });
  await assert.rejects(add("x", { key: "501", version: 1 }));
  const columns = "key, payload, is_binary, version, expires_at, headers";
  const text = `SELECT ${columns} FROM litepost.litepost_outbox ORDER BY arrival`;
  assert.deepEqual((await client.query({ text, rowMode: "array" })).rows, [
    ["501", time, false, "1", String(Date.parse(time)), null],
    ["501", "\\x00ff", true, String(2n ** 60n + 1n), null, null],
    ["?", "\\x00ff", false, null, null, '{"a":"$1"}'],
  ]);
  await add("later", { id: "reminder", deliverAfter: new Date(time) });
  await transaction((run) => run(cancelStatement({ id: "reminder", ...OUTBOX })));
  assert.equal((await client.query("SELECT FROM litepost.litepost_relay_cancelled")).rowCount, 1);
  await checkTracking(transaction, select, OUTBOX);
}

async function deliveredKeys(app) {
  return (await app.deliver()).map((event) => event.key);
}

async function drizzleKit(t) {
  const { app, client, connection } = await open(t, "with_drizzle");
  const config = { dialect: "postgresql", schema: "./schema.js", dbCredentials: { ...connection, ssl: false } };
  const model = (total) => `const { integer, pgTable, serial } = require("drizzle-orm/pg-core");
    exports.orders = pgTable("orders", { id: serial().primaryKey(), total: ${total} });`;
  app.write("drizzle.config.json", JSON.stringify(config));
  app.write("schema.js", model("integer()"));
  await app.shell(`drizzle-kit generate\n${block("node", "drizzle-postgres")}`);

  const db = drizzle(client);
  await checkTransactions(
    client,
    (work) => db.transaction((tx) => work(({ strings, args }) => tx.execute(sql(strings, ...args)))),
    async ({ strings, args }) => (await db.execute(sql(strings, ...args))).rows,
  );
  const before = (await client.query(OBJECTS)).rows;
  app.write("schema.js", model("integer().default(7)"));
  await app.run("drizzle-kit", "push", "--force");
  assert.deepEqual((await client.query("INSERT INTO orders DEFAULT VALUES RETURNING total")).rows, [{ total: 7 }]);
  assert.deepEqual((await client.query(OBJECTS)).rows, before);

  const orders = pgTable("orders", { id: serial().primaryKey(), total: integer() });
  await snippet("drizzle-postgres.js", { db, orders, sql, total: 4999 });
  assert.deepEqual(await deliveredKeys(app), ["501", "501", "?", "2"]);
}

async function knexMigrations(t) {
  const { app, client, connection } = await open(t, "with_knex");
  await app.shell(`mkdir migrations && ${SCHEMA} knex > migrations/1_litepost.cjs`);
  const knex = require("knex")({ client: "pg", connection, migrations: { directory: app.file("migrations") } });
  t.after(() => knex.destroy());
  await knex.migrate.latest();
  await checkTransactions(
    client,
    (work) => knex.transaction((trx) => work(({ sql, args }) => trx.raw(sql, args))),
    async ({ sql, args }) => (await knex.raw(sql, args)).rows,
  );
  assert.deepEqual(await deliveredKeys(app), ["501", "501", "?"]);
  await knex.migrate.rollback();
  assert.deepEqual((await client.query(OBJECTS)).rows, []);
}

async function prismaMigrate(t) {
  const { app, client, connection } = await open(t, "with_prisma");
  // No update check and no engine download.
  app.env.CHECKPOINT_DISABLE = "1";
  app.env.PRISMA_SCHEMA_ENGINE_BINARY = require.resolve("./prisma-engine.js");
  const url = `postgres://test@localhost/with_prisma?host=${server.host}`;
  const model = (fields) => `generator client {\n provider = "prisma-client-js"\n output = "../client"\n}
    datasource db {\n provider = "postgresql"\n}\nmodel Order {\n id Int @id\n${fields}\n}\n`;
  app.write("prisma.config.js", `module.exports = ${JSON.stringify({ datasource: { url } })};`);
  app.write("prisma/schema.prisma", model(""));
  await app.shell(block("node", "prisma").replace("litepost schema --format", SCHEMA));
  await app.run("prisma", "migrate", "dev", "--name", "orders");
  await app.run("prisma", "generate");

  const prisma = new (require(app.file("client")).PrismaClient)({ adapter: new PrismaPg(connection) });
  t.after(() => prisma.$disconnect());
  await checkTransactions(
    client,
    (work) => prisma.$transaction((tx) => work(({ strings, args }) => tx.$executeRaw(strings, ...args))),
    ({ strings, args }) => prisma.$queryRaw(strings, ...args),
  );
  const before = (await client.query(OBJECTS)).rows;
  app.write("prisma/schema.prisma", model("total Int @default(7)"));
  await app.run("prisma", "migrate", "dev", "--name", "total");
  assert.deepEqual((await client.query('INSERT INTO "Order" VALUES (1) RETURNING total')).rows, [{ total: 7 }]);
  assert.deepEqual((await client.query(OBJECTS)).rows, before);
  assert.deepEqual(await deliveredKeys(app), ["501", "501", "?"]);
}

test("Drizzle on PostgreSQL: migrate, enqueue, push and deliver", drizzleKit);
test("Knex on PostgreSQL: migrate, enqueue, deliver and roll back", knexMigrations);
test("Prisma on PostgreSQL: migrate, enqueue and deliver", prismaMigrate);
