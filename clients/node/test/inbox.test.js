"use strict";

const assert = require("node:assert/strict");
const { createHash } = require("node:crypto");
const { test } = require("node:test");
const { claim, inboxSchema } = require("litepost");
const { drivers, open, project } = require("./support.js");

const KEY = "PRIMARY KEY (scope, message_id)";
const INVALID_TABLES = [
  "SELECT 1",
  "CREATE TABLE inbox (scope TEXT, message_id TEXT)",
  `CREATE TABLE inbox (scope TEXT, message_id TEXT COLLATE NOCASE, ${KEY})`,
  `CREATE TABLE inbox (scope TEXT, message_id NUMERIC, ${KEY})`,
  `${inboxSchema()} CREATE TRIGGER t BEFORE INSERT ON inbox BEGIN SELECT RAISE(IGNORE); END`,
  `${inboxSchema()} CREATE TRIGGER "t DELETE ON " INSERT ON inbox BEGIN SELECT RAISE(IGNORE); END`,
];

async function inbox(t, driver, sql = inboxSchema()) {
  const app = open(t, driver);
  await app.exec(sql);
  return { ...app, claim: (...args) => app.transaction((tx) => claim(tx, ...args)) };
}

test("the table is the one that the program prints", async (t) => {
  const printed = (...args) => project(t).litepost("inbox", "schema", "--dialect", "sqlite", ...args);
  assert.equal(inboxSchema().trim(), (await printed()).trim());
  const options = { table: 'main.my "inbox"', digests: true };
  assert.equal(inboxSchema(options).trim(), (await printed("--table", options.table, "--digests")).trim());
});

for (const driver of drivers) {
  test(`${driver}: markers are shared with the program`, async (t) => {
    const app = await inbox(t, driver);
    const handle = (id) =>
      app.litepost("inbox", "claim", "--url", "sqlite:shop.db", "--scope", "s", "--id", id, "--", "echo", "handled");
    assert.match(await handle("first"), /^handled$/m);
    assert.equal(await app.claim("s", "first"), false);
    assert.equal(await app.claim("s", "second"), true);
    assert.doesNotMatch(await handle("second").catch((error) => error.stdout), /^handled$/m);
    assert.deepEqual([await app.claim("s", "FIRST"), await app.claim("other", "first")], [true, true]);
  });

  test(`${driver}: a claim needs a transaction and ends with its rollback`, async (t) => {
    const app = await inbox(t, driver);
    await assert.rejects(async () => claim(app.db, "s", "1"), { code: "NoTransaction" });
    const failing = app.transaction(async (tx) => {
      await claim(tx, "s", "1");
      throw new Error("the handler failed");
    });
    await assert.rejects(failing, /handler/);
    assert.deepEqual([await app.claim("s", "1"), await app.claim("s", "1")], [true, false]);
  });

  test(`${driver}: invalid keys are refused`, async (t) => {
    const app = await inbox(t, driver);
    for (const key of ["", "a\0b", "\ud800", "x".repeat(256)]) {
      await assert.rejects(app.claim("s", key), { code: "KeyRefused" });
      await assert.rejects(app.claim(key, "1"), { code: "KeyRefused" });
    }
    await assert.rejects(app.claim("s", 501), TypeError);
    await assert.rejects(app.claim("s", "1", { table: "a.b.c" }), TypeError);
    assert.equal(await app.claim("s", "\u{10348}".repeat(255)), true);
  });

  test(`${driver}: a reused id with another digest is an error`, async (t) => {
    const table = 'my "inbox"';
    const app = await inbox(t, driver, inboxSchema({ table, digests: true }));
    const take = (id, body) => app.claim("s", id, { table, digest: createHash("sha256").update(body).digest() });
    assert.deepEqual([await take("1", "a"), await take("1", "a")], [true, false]);
    await assert.rejects(take("1", "b"), { code: "PayloadMismatch" });
    assert.deepEqual([await app.claim("s", "2", { table }), await take("2", "a")], [true, false]);
  });

  test(`${driver}: a table that could lose or confuse markers is refused`, async (t) => {
    for (const sql of INVALID_TABLES) {
      await assert.rejects((await inbox(t, driver, sql)).claim("s", "1"), { code: "TableRefused" }, sql);
    }
    const audited = await inbox(
      t,
      driver,
      `${inboxSchema()} CREATE TRIGGER t AFTER INSERT ON inbox BEGIN SELECT 1; END`,
    );
    assert.equal(await audited.claim("s", "1"), true);
  });
}
