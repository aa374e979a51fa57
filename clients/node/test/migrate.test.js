"use strict";

const assert = require("node:assert/strict");
const fs = require("node:fs");
const path = require("node:path");
const { test } = require("node:test");
const { enqueue, migrate } = require("litepost");
const { readEvents } = require("litepost/testing");
const { version } = require("../schema.json");
const { ROOT, drivers, open, project } = require("./support.js");

function released(t) {
  const app = project(t);
  fs.cpSync(path.join(ROOT, "tests/release/format-1"), app.dir, { recursive: true });
  return app;
}

for (const driver of drivers) {
  test(`${driver}: migrate installs once, also in memory`, async (t) => {
    const { db } = open(t, driver, ":memory:");
    assert.deepEqual(await migrate(db), { from: null, to: version });
    assert.deepEqual(await migrate(db), { from: version, to: version });
    assert.deepEqual(await readEvents(db), []);
  });

  test(`${driver}: migrate joins an open transaction`, async (t) => {
    const app = open(t, driver);
    const failing = app.transaction(async (tx) => {
      await migrate(tx);
      throw new Error("a later step failed");
    });
    await assert.rejects(failing, /later step/);
    assert.equal((await app.transaction(migrate)).from, null);
  });

  test(`${driver}: a released database takes events before and after its upgrade`, async (t) => {
    const old = released(t);
    const app = open(t, driver, old.file("shop.db"));
    const add = () => app.transaction((tx) => enqueue(tx, "new", "x", { key: 1, version: "next" }));
    assert.equal((await add()).version, 1);
    const before = await readEvents(app.db);
    assert.deepEqual(await migrate(app.db), { from: 1, to: version });
    assert.deepEqual(await readEvents(app.db), before);
    assert.equal((await add()).version, 2);
  });

  test(`${driver}: a failed upgrade changes nothing`, async (t) => {
    const app = open(t, driver, released(t).file("shop.db"));
    await app.exec("DROP VIEW litepost_take_version");
    await assert.rejects(async () => migrate(app.db), { code: "SchemaDamaged" });
    await app.transaction((tx) => assert.rejects(async () => migrate(tx), { code: "SchemaDamaged" }));
    await assert.rejects(app.exec("SELECT * FROM litepost_aside"), /no such table/);
  });

  for (const [sql, code, message] of [
    ["DROP TRIGGER litepost_outbox_insert", "SchemaDamaged", /litepost migrate/],
    ["DELETE FROM litepost_schema", "SchemaDamaged", /litepost migrate/],
    ["DELETE FROM litepost_meta", "SchemaDamaged", /litepost migrate/],
    ["DROP TABLE litepost_schema", "ForeignObject", /litepost migrate/],
    ["DROP TABLE litepost_schema; CREATE TABLE litepost_schema (a)", "ForeignObject", /rename/],
    ["INSERT INTO litepost_schema VALUES (99, 0, 'later')", "SchemaNewer", /99/],
  ]) {
    test(`${driver}: migrate reports ${code} after ${sql}`, async (t) => {
      const app = open(t, driver);
      await migrate(app.db);
      await app.exec(sql);
      await assert.rejects(async () => migrate(app.db), { code, message });
    });
  }

  test(`${driver}: a newer schema is refused only if the producer's contract has changed`, async (t) => {
    const app = open(t, driver);
    const newer = version + 1;
    await migrate(app.db);
    await app.exec(`DROP INDEX litepost_blocked_by_first; INSERT INTO litepost_schema VALUES (${newer}, 0, 'later');
      INSERT INTO litepost_meta VALUES ('min_producer_version_${newer}', '${version}')`);
    assert.deepEqual(await migrate(app.db), { from: newer, to: newer });
    await assert.rejects(app.exec("DROP INDEX litepost_blocked_by_first"), /no such index/);
    assert.equal((await app.transaction((tx) => enqueue(tx, "t", "x"))).seq, 1);
    await app.exec("DROP TRIGGER litepost_outbox_insert");
    await assert.rejects(async () => migrate(app.db), { code: "SchemaDamaged" });
    await app.exec(`UPDATE litepost_meta SET value = '${newer}' WHERE name GLOB 'min_producer*'`);
    await assert.rejects(async () => migrate(app.db), { code: "SchemaNewer" });
  });

  test(`${driver}: migrate accepts that another connection installed the tables first`, async (t) => {
    const app = open(t, driver);
    const other = open(t, driver, app.file("shop.db"));
    // The other connection migrates just before this one takes the write lock.
    const method = driver === "libsql" ? "batch" : "exec";
    const original = app.db[method].bind(app.db);
    app.db[method] = (...args) => {
      app.db[method] = original;
      const first = migrate(other.db);
      return first instanceof Promise ? first.then(() => original(...args)) : original(...args);
    };
    assert.deepEqual(await migrate(app.db), { from: version, to: version });
  });
}

test("options are ignored with a warning", async (t) => {
  const warnings = t.mock.method(process, "emitWarning", () => {}).mock;
  const { db } = open(t, drivers[0]);
  const ours = () => warnings.calls.filter((call) => call.arguments[1] === "LitepostWarning");

  await Promise.all([db].map(migrate));
  assert.equal(ours().length, 0);

  assert.deepEqual(await migrate(db, { schema: "shop" }), { from: version, to: version });
  assert.match(ours()[0].arguments[0], /ignores schema; .* search_path/);
});
