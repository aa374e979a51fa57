"use strict";

const assert = require("node:assert/strict");
const fs = require("node:fs");
const path = require("node:path");
const { test } = require("node:test");
const { cancel, cancelStatement, enqueue, migrate } = require("litepost");
const { readEvents, reset } = require("litepost/testing");
const { ROOT, drivers, open, project } = require("./support.js");

const scheduled = { id: "a", dedupKey: "k", deliverAfter: new Date("2100-01-01") };

for (const driver of drivers) {
  test(`${driver}: a cancelled event is not delivered, and its dedupKey is free`, async (t) => {
    const app = open(t, driver);
    await migrate(app.db);
    await assert.rejects(async () => cancel(app.db, { id: "a" }), { code: "NoTransaction" });
    await app.transaction(async (tx) => {
      await enqueue(tx, "t", "1", scheduled);
      assert.equal(await cancel(tx, { id: "a" }), true);
      assert.equal(await cancel(tx, { id: "a" }), false);
      await enqueue(tx, "t", "2", scheduled);
      assert.equal(await cancel(tx, { topic: "t", dedupKey: "k" }), true);
      await enqueue(tx, "t", "3", { dedupKey: "k" });
    });
    const marks = (await readEvents(app.db)).map((event) => event.cancelled);
    assert.deepEqual(marks, [true, true, false]);
    const payloads = (await app.deliver()).map((event) => event.payload);
    assert.deepEqual(payloads, [3]);
  });

  test(`${driver}: statements are reused, also after an error, a schema change and reopening`, async (t) => {
    const app = open(t, driver);
    await migrate(app.db);
    const prepare = app.db.prepare && t.mock.method(app.db, "prepare");
    const round = (id) =>
      app.transaction(async (tx) => {
        const options = { ...scheduled, id, key: id, version: 1 };
        await enqueue(tx, "t", "{}", options);
        await assert.rejects(async () => enqueue(tx, "t", "{}", { ...options, id: "x", dedupKey: "x" }), /version/);
        assert.equal(await cancel(tx, { id }), true);
      });
    await round("a");
    await reset(app.db);
    await round("b");
    const texts = prepare?.mock?.calls.map((call) => call.arguments[0]).filter((sql) => sql.startsWith("INSERT"));
    assert.equal(texts?.length, prepare && 2);
    if (typeof app.db.open === "function") {
      app.db.close();
      app.db.open();
      await round("c");
    }
  });

  test(`${driver}: a reset forgets cancellations`, async (t) => {
    const app = open(t, driver);
    await migrate(app.db);
    for (let round = 0; round < 2; round++) {
      await app.transaction((tx) => enqueue(tx, "t", "1", scheduled));
      assert.equal(await app.transaction((tx) => cancel(tx, { id: "a" })), true);
      await reset(app.db);
    }
  });

  test(`${driver}: a released database refuses a cancellation until it is migrated`, async (t) => {
    const old = project(t);
    fs.cpSync(path.join(ROOT, "tests/release/0.1.1/sqlite-outbox"), old.dir, { recursive: true });
    const app = open(t, driver, old.file("shop.db"));
    const attempt = () => app.transaction((tx) => cancel(tx, { id: "future" }));
    await assert.rejects(attempt, { code: "NotMigrated", message: /nothing was cancelled/ });
    assert.deepEqual(await migrate(app.db), { from: 2, to: 3 });
    assert.equal(await attempt(), true);
  });
}

test("cancelStatement takes an id, or a topic and a dedupKey", () => {
  assert.deepEqual(cancelStatement({ topic: "t", dedupKey: "k" }).args, [null, "t", "k"]);
  for (const event of ["a", {}, { topic: "t" }, { id: "a", topic: "t" }, { id: 1 }, { key: "k" }]) {
    assert.throws(() => cancelStatement(event), TypeError);
  }
});
