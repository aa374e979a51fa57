"use strict";

const assert = require("node:assert/strict");
const { test } = require("node:test");
const { Permanent, Retry, Unavailable } = require("../handler.js");
const { cancel, enqueue, migrate } = require("../index.js");
const { deliver, reset } = require("../testing.js");
const { drivers, open } = require("./support.js");

const HOUR = 3_600_000;

async function shop(t, driver) {
  const app = open(t, driver);
  await migrate(app.db);
  const add = (...args) => app.transaction((tx) => enqueue(tx, ...args));
  const run = async (options, handler = () => {}) =>
    (await deliver(app.db, handler, options)).map((event) => event.payload);
  return { ...app, add, run };
}

for (const driver of drivers) {
  test(`${driver}: deliver passes the events that a relay passes`, async (t) => {
    const app = await shop(t, driver);
    for (const payload of [{ a: [1] }, "text", "42", "null", '"quoted"', "{torn", "", Buffer.from([0, 255])]) {
      await app.add("orders", payload);
    }
    await app.add("orders", {}, { key: 7, type: "T", headers: { h: 1 }, version: 3, source: "s" });
    await app.add("orders", "expired", { expiresAt: new Date(1) });
    await app.add("orders", "later", { deliverAfter: Date.now() + HOUR });
    const show = (event) => require("node:util").inspect([event, event.attempt, event.signal.aborted], { depth: 9 });
    let seen = "";
    await deliver(app.db, (event) => {
      seen += show(event);
    });
    app.link();
    app.write("h.cjs", `exports.h = (event) => require("node:fs").appendFileSync("seen", (${show})(event));`);
    const sink = 'type = "handler"\nordering = "strict"\nconnection.node = "./h.cjs:h"';
    app.write("litepost.toml", `[app.shop]\ndatabase = "shop.db"\n[app.shop.sink.h]\n${sink}\n`);
    await app.litepost("run", "--until-idle");
    assert.equal(seen, app.read("seen"));
    await assert.rejects(app.run(), { code: "DeliverRefused" });
  });

  test(`${driver}: deliver runs each due event once, with those that the handler enqueues`, async (t) => {
    const app = await shop(t, driver);
    await app.add("mail.late", "second", { deliverAfter: Date.now() + 2 * HOUR });
    await app.add("mail.late", "first", { deliverAfter: Date.now() + HOUR });
    const { id } = await app.add("mail.late", "cancelled", { deliverAfter: Date.now() + 3 * HOUR });
    await app.add("mailx", "other");
    await app.add("mail.now", "parent");
    const handler = async ({ payload }) => {
      if (payload === "parent") await app.add("mail.now", "child");
      if (payload === "second") await app.transaction((tx) => cancel(tx, { id }));
    };
    assert.deepEqual(await app.run({ topic: "mail.*" }, handler), ["parent", "child"]);
    const now = new Date(Date.now() + 4 * HOUR);
    assert.deepEqual(await app.run({ now }, handler), ["other", "first", "second"]);
    assert.deepEqual(await app.run({ now }), []);
    await reset(app.db);
    await app.add("mail.now", "again");
    assert.deepEqual(await app.run(), ["again"]);
  });

  test(`${driver}: deliver reads a number in the unit that the relay infers`, async (t) => {
    const app = await shop(t, driver);
    for (const perSecond of [1, 1e6]) {
      const inAnHour = (Math.floor(Date.now() / 1000) + 3600) * perSecond;
      await app.add("t", "scheduled", { deliverAfter: inAnHour });
      await app.add("t", "expiring", { expiresAt: inAnHour });
      await app.add("t", "expired", { expiresAt: inAnHour - 7200 * perSecond });
      await app.add("t", "lasting", { expiresAt: 0 });
      assert.deepEqual(await app.run(), ["expiring", "lasting"]);
      assert.deepEqual(await app.run({ now: new Date(Date.now() + 2 * HOUR) }), ["scheduled"]);
    }
  });

  test(`${driver}: deliver throws the handler's error, and only Permanent ends the event`, async (t) => {
    const app = await shop(t, driver);
    await app.add("t", "a");
    await app.add("t", "b");
    for (const error of [new Error("down"), new Permanent("never")]) {
      await assert.rejects(
        app.run({}, () => Promise.reject(error)),
        error,
      );
    }
    assert.deepEqual(await app.run(), ["b"]);
    await assert.rejects(app.run({ topics: "t" }), TypeError);
  });
}

test("deliver throws a returned error of ours, and ignores other results", async (t) => {
  const app = await shop(t, drivers[0]);
  await app.add("t", "a");
  for (const error of [new Retry(0), new Unavailable("down"), new Permanent("never")]) {
    await assert.rejects(
      app.run({}, async () => error),
      error,
    );
  }

  for (const result of [new Error("ignored"), [new Permanent("ignored")], false, null]) {
    await app.add("t", "b");
    assert.deepEqual(await app.run({}, () => result), ["b"]);
  }
});

test("deliver reads the events twice, however many are delayed", async (t) => {
  const app = await shop(t, drivers[0]);
  for (let number = 0; number < 20; number += 1) await app.add("t", "a", { deliverAfter: Date.now() + HOUR + number });
  const statements = t.mock.method(Object.getPrototypeOf(app.db.prepare("SELECT 1")), "all");

  assert.equal((await app.run({ now: new Date(Date.now() + 2 * HOUR) })).length, 20);
  assert.equal(statements.mock.calls.filter((call) => call.result[0]?.payload !== undefined).length, 2);
});
