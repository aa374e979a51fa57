const assert = require("node:assert/strict");
const fs = require("node:fs");
const path = require("node:path");
const { test } = require("node:test");
const { sql } = require("drizzle-orm");
const { drizzle } = require("drizzle-orm/libsql");
const { integer, sqliteTable } = require("drizzle-orm/sqlite-core");
const { migrate } = require("litepost");
const {
  ROOT,
  application,
  block,
  checkJobObjects,
  checkTransactions,
  deliveredKeys,
  snippet,
} = require("./recipes.js");

async function lifeCycle(t) {
  const app = application(t);
  for (const name of ["README.md", "drizzle.config.ts", "litepost.toml", "package.json", "src", "test"]) {
    fs.cpSync(path.join(ROOT, "examples/drizzle", name), app.file(name), { recursive: true });
  }
  const commands = /```sh\n(.*?)```/s.exec(app.read("README.md"))[1];
  assert.ok(commands.includes(block("node", "drizzle")));
  assert.match(await app.shell(commands), /pass 2/);
  await app.run("tsx", "src/main.ts");

  // Each change makes drizzle-kit rebuild the table, while an event is pending.
  const model = app.read("src/schema.ts");
  app.write("src/schema.ts", model.replace(".notNull()", ""));
  await app.shell("drizzle-kit generate && drizzle-kit migrate");
  assert.match(await app.run("sqlite3", "shop.db", ".schema orders"), /`total` integer\n/);
  assert.match(await app.run("npm", "test"), /pass 2/);
  app.write("src/schema.ts", model.replace(".notNull()", ".default(7)"));
  await app.run("drizzle-kit", "push", "--force");
  assert.match(await app.run("sqlite3", "shop.db", ".schema orders"), /DEFAULT 7/);
  checkJobObjects(app.file("shop.db"));

  assert.equal(await app.run("tsx", "src/main.ts"), "placed order 3\n");
  assert.deepEqual(await deliveredKeys(app), ["1", "2", "3"]);
}

async function withLibsql(t) {
  const app = application(t);
  const db = drizzle(`file:${app.file("shop.db")}`);
  t.after(() => db.$client.close());
  await migrate(db.$client);
  await db.run("CREATE TABLE orders (id INTEGER PRIMARY KEY, total INTEGER)");
  await checkTransactions(
    app,
    (work) => db.transaction((tx) => work(({ strings, args }) => tx.run(sql(strings, ...args)))),
    ({ strings, args }) => db.all(sql(strings, ...args)),
  );
  const orders = sqliteTable("orders", { id: integer().primaryKey(), total: integer() });
  await snippet("drizzle-libsql.js", { db, orders, sql, total: 4999 });
  await snippet("drizzle-status.js", { db, sql, jobId: "unknown" });
  assert.deepEqual(await deliveredKeys(app), ["1"]);
}

test("Drizzle: the example is created, migrated, changed, tested and delivered", lifeCycle);
test("Drizzle: events join a libSQL transaction", withLibsql);
