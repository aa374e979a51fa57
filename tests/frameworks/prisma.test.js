const assert = require("node:assert/strict");
const { test } = require("node:test");
const { PrismaBetterSqlite3 } = require("@prisma/adapter-better-sqlite3");
const { application, block, checkJobObjects, checkTransactions, deliveredKeys, snippet } = require("./recipes.js");

function schema(total) {
  return `generator client {
  provider = "prisma-client-js"
  output   = "../client"
}
datasource db {
  provider = "sqlite"
}
model Order {
  id    Int @id @default(autoincrement())
  total ${total}
}
`;
}

async function lifeCycle(t) {
  const app = application(t);
  // No update check and no engine download.
  app.env.CHECKPOINT_DISABLE = "1";
  app.env.PRISMA_SCHEMA_ENGINE_BINARY = require.resolve("./prisma-engine.js");
  app.write("package.json", '{ "private": true }');
  app.write("prisma.config.ts", block("node", "prisma.config.ts"));
  app.write("prisma/schema.prisma", schema("Int"));
  await app.shell(block("node", "prisma"));
  await app.run("prisma", "migrate", "dev", "--name", "orders");
  await app.run("prisma", "generate");

  const { PrismaClient } = require(app.file("client"));
  const prisma = new PrismaClient({ adapter: new PrismaBetterSqlite3({ url: app.file("shop.db") }) });
  t.after(() => prisma.$disconnect());
  await checkTransactions(
    app,
    (work) => prisma.$transaction((tx) => work(({ strings, args }) => tx.$executeRaw(strings, ...args))),
    ({ strings, args }) => prisma.$queryRaw(strings, ...args),
  );
  await snippet("prisma.js", { prisma, total: 4999 });

  // This change makes Prisma rebuild the table, while an event is pending.
  app.write("prisma/schema.prisma", schema("Int? @default(7)"));
  await app.run("prisma", "db", "push");
  assert.match(await app.run("sqlite3", "shop.db", ".schema Order"), /DEFAULT 7/);
  checkJobObjects(app.file("shop.db"));
  await snippet("prisma.js", { prisma, total: 1 });
  assert.deepEqual(await deliveredKeys(app), ["1", "2"]);
}

test("Prisma: migrate, enqueue, change a model and deliver", lifeCycle);
