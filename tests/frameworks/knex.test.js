const assert = require("node:assert/strict");
const { test } = require("node:test");
const { application, block, checkJobObjects, checkTransactions, deliveredKeys, snippet } = require("./recipes.js");

function migration(change) {
  return `exports.up = (knex) => knex.schema.${change}; exports.down = async () => {};`;
}

async function lifeCycle(t) {
  const app = application(t);
  const config = { client: "better-sqlite3", connection: { filename: app.file("shop.db") }, useNullAsDefault: true };
  app.write("knexfile.js", `module.exports = ${JSON.stringify(config)};`);
  app.write(
    "migrations/1_orders.cjs",
    migration('createTable("orders", (t) => { t.increments(); t.integer("total"); })'),
  );
  await app.shell(block("node", "knex"));

  const knex = require("knex")(config);
  t.after(() => knex.destroy());
  await checkTransactions(
    app,
    (work) => knex.transaction((trx) => work(({ sql, args }) => trx.raw(sql, args))),
    ({ sql, args }) => knex.raw(sql, args),
  );
  await snippet("knex.js", { knex, total: 4999 });

  // Knex rebuilds the table for this change, while an event is pending.
  app.write(
    "migrations/3_total.cjs",
    migration('alterTable("orders", (t) => t.integer("total").notNullable().alter())'),
  );
  await app.run("knex", "migrate:latest");
  checkJobObjects(app.file("shop.db"));
  await assert.rejects(snippet("knex.js", { knex, total: null }), /NOT NULL/);
  await snippet("knex.js", { knex, total: 1 });
  assert.deepEqual(await deliveredKeys(app), ["1", "2"]);

  await knex.transaction(async (trx) => {
    await trx.raw("UPDATE orders SET id = id WHERE 0");
    await assert.rejects(app.run("sqlite3", "shop.db", "BEGIN IMMEDIATE"), /database is locked/);
  });
}

test("Knex: migrate, enqueue, change a table and deliver", lifeCycle);
