"use strict";

const assert = require("node:assert/strict");
const { test } = require("node:test");
const { LitepostError, enqueue, insertStatement, migrate } = require("litepost");
const { readEvents, reset } = require("litepost/testing");
const { drivers, open } = require("./support.js");

async function migrated(t, driver) {
  const app = open(t, driver);
  await migrate(app.db);
  return { ...app, add: (...event) => app.transaction((tx) => enqueue(tx, ...event)) };
}

const circular = {};
circular.self = circular;

const INVALID = [
  ...[1.5, 2 ** 53, Number.NaN, true, {}, "\ud800"].map((key) => ["t", "x", { key }]),
  ...[undefined, null, 1, 1n, new Map(), new Date(), new ArrayBuffer(1), "\ud800", circular].map((p) => ["t", p]),
  ...[[undefined], 2n ** 53n, Number.NaN, Infinity, () => {}, Symbol("s"), new Set([1]), new Error("e"), "\ud800"]
    .concat([new Date(Number.NaN), Promise.resolve(), new Uint8Array(1), new Array(1), { toJSON() {} }])
    .flatMap((value) => [
      ["t", { nested: [{ value }] }],
      ["t", "x", { headers: { value } }],
    ]),
  ...[new Date(Number.NaN), "2030-01-01", 1.5].map((deliverAfter) => ["t", "x", { deliverAfter }]),
  ["t", "x", { key: 1, version: 1.5 }],
  ["t", "x", { headers: [] }],
  ["t", "x", { dedup_key: "misspelled" }],
  ["t", "x", { dedupKey: 501 }],
  ["t", "x", "key"],
  [1, "x"],
];

for (const driver of drivers) {
  test(`${driver}: only committed events are delivered, and 501 is the key "501"`, async (t) => {
    const app = await migrated(t, driver);
    for (const key of [501, 501n, "501", 2n ** 63n]) await app.add("orders", { id: 501n }, { key });
    const failing = app.transaction(async (tx) => {
      await enqueue(tx, "orders", "rolled back");
      throw new Error("the card was refused");
    });
    await assert.rejects(failing, /card/);
    const keys = (await app.deliver()).map((event) => event.key);
    assert.deepEqual(keys.sort(), ["501", "501", "501", "9223372036854775808"]);
    assert.equal((await readEvents(app.db))[0].payload, '{"id":501}');
  });

  test(`${driver}: enqueue needs a transaction and the tables`, async (t) => {
    const app = open(t, driver);
    await assert.rejects(
      app.transaction((tx) => enqueue(tx, "t", "x")),
      { code: "NotMigrated" },
    );
    await migrate(app.db);
    await assert.rejects(async () => enqueue(app.db, "t", "x"), { code: "NoTransaction" });
    const ended = await app.transaction((tx) => tx);
    await assert.rejects(async () => enqueue(ended, "t", "x"), LitepostError);
    assert.throws(() => enqueue({}, "t", "x"), /insertStatement/);
    assert.deepEqual(await readEvents(app.db), []);
  });

  test(`${driver}: every field is stored as given`, async (t) => {
    const app = await migrated(t, driver);
    const deliverAfter = new Date("2099-01-02T03:04:05.678Z");
    const fields = { id: "e1", key: "k", type: "T", headers: { a: "b" }, version: 3, dedupKey: "d", source: "s" };
    const result = await app.add("t", { at: deliverAfter }, { ...fields, deliverAfter, expiresAt: 5e12 });
    assert.deepEqual(result, { duplicate: false, seq: 1, id: "e1", version: 3 });
    const [{ createdAt, payload, ...event }] = await readEvents(app.db);
    const json = { at: "2099-01-02T03:04:05.678Z" };
    const times = { deliverAfter, expiresAt: new Date(5e12) };
    assert.deepEqual(event, { ...fields, ...times, seq: 1, topic: "t", json, cancelled: false });
    const payloads = ["", "it's ? \u00e9\u{10348}", Buffer.alloc(0), new Uint8Array([9, 0, 255]).subarray(1)];
    for (const value of payloads) await app.add("raw", value);
    const stored = (await readEvents(app.db, { topic: "raw" })).map((e) => e.payload);
    assert.deepEqual(stored, [...payloads.slice(0, 3), Buffer.from([0, 255])]);
  });

  test(`${driver}: text after a NUL character is delivered, and a scheduled event waits`, async (t) => {
    const app = await migrated(t, driver);
    await app.add("t", "later", { key: "other", deliverAfter: new Date("2099-01-01") });
    await app.add("t", "a\0b", { key: "c\0d" });
    await app.litepost("run", "--until-idle");
    assert.equal(JSON.parse(app.read("events.jsonl")).key, "c\0d");
    assert.match(app.read("events.jsonl"), /a\\u0000b/);
  });

  test(`${driver}: a value that cannot be stored exactly is refused`, async (t) => {
    const app = await migrated(t, driver);
    await app.transaction(async (tx) => {
      for (const [at, event] of INVALID.entries()) {
        await assert.rejects(async () => enqueue(tx, ...event), TypeError, `case ${at}`);
      }
    });
    await assert.rejects(app.add("t", { total: Number.NaN }), /payload: the property total is NaN/);
    assert.deepEqual(await readEvents(app.db), []);
  });

  test(`${driver}: undefined properties are omitted`, async (t) => {
    const app = await migrated(t, driver);
    const payload = { id: 1, note: undefined, lines: [{ sku: undefined, gift: null }] };
    await app.add("t", payload, { headers: { a: "b", trace: undefined } });
    const [event] = await readEvents(app.db);
    assert.equal(event.payload, '{"id":1,"lines":[{"gift":null}]}');
    assert.deepEqual(event.headers, { a: "b" });
  });

  test(`${driver}: versions and deduplication`, async (t) => {
    const app = await migrated(t, driver);
    const versioned = async (key, version) => (await app.add("t", "x", { key, version })).version;
    assert.deepEqual([await versioned(7, "next"), await versioned("7", 5), await versioned(7n, "next")], [1, 5, 6]);
    assert.equal(await versioned(8, 2n ** 60n + 1n), 2n ** 60n + 1n);
    await assert.rejects(versioned(7, 6), { code: "DuplicateVersion" });
    for (const [key, version] of [
      [null, "next"],
      [null, 1],
      [9, 0],
      [9, 2n ** 70n],
    ]) {
      await assert.rejects(versioned(key, version), { code: "EventRefused" });
    }
    await assert.rejects(app.add("", "x"), { code: "EventRefused" });
    await assert.rejects(app.add("$litepost.mine", "x"), { code: "EventRefused", message: /are reserved/ });
    assert.equal((await app.add("t", "x", { dedupKey: "d" })).seq, 5);
    const again = await app.add("t", "x", { dedupKey: "d" });
    assert.deepEqual(again, { duplicate: true, seq: null, id: null, version: null });
  });

  test(`${driver}: a full outbox is reported and leaves the transaction usable`, async (t) => {
    const app = await migrated(t, driver);
    app.write("litepost.toml", app.read("litepost.toml").replace('"shop.db"', '"shop.db"\nmax_pending = 1'));
    await app.litepost("migrate");
    await app.litepost("run", "--until-idle");
    await app.transaction(async (tx) => {
      await enqueue(tx, "t", "x");
      await assert.rejects(async () => enqueue(tx, "t", "x"), { code: "OutboxFull" });
    });
    assert.equal((await readEvents(app.db)).length, 1);
  });

  test(`${driver}: reset forgets events, versions and dedup keys, until a relay has run`, async (t) => {
    const app = await migrated(t, driver);
    const event = ["t", "x", { key: 1, version: 1, dedupKey: "d" }];
    await app.add(...event);
    await reset(app.db);
    assert.equal((await app.add(...event)).seq, 1);
    await app.transaction(reset);
    await app.add(...event);
    await assert.rejects(app.exec("DELETE FROM litepost_outbox"), /not delivered yet/);
    assert.equal((await app.deliver()).length, 1);
    await assert.rejects(async () => reset(app.db), { code: "ResetRefused" });
    assert.equal((await readEvents(app.db)).length, 1);
  });
}

test("an empty dedupKey is absent", () => {
  assert.deepEqual(insertStatement("t", "x", { dedupKey: "" }), insertStatement("t", "x"));
});

test("a number before the year 2000 is refused", () => {
  const year2000 = Date.UTC(2000, 0);
  for (const option of ["deliverAfter", "expiresAt"]) {
    // From 1e9 on, the SQL contract reads Unix seconds.
    for (const time of [-1, 0, 1e9, 1e11 - 1, year2000, 1.8e15, new Date(1)]) {
      insertStatement("t", "x", { [option]: time });
    }

    for (const time of [1, 3_600_000, 1e11, year2000 - 1]) {
      assert.throws(() => insertStatement("t", "x", { [option]: time }), new RegExp(`write ${option}: new Date`));
    }
  }
});
