// Jobs: their events, their arguments, and running them with the test helper and under the real relay.
"use strict";

const assert = require("node:assert/strict");
const fs = require("node:fs");
const { test } = require("node:test");
const { inspect } = require("node:util");
const v8 = require("node:v8");
const vm = require("node:vm");
const { Client } = require("pg");
const { cancel, defineJobs, migrate } = require("litepost");
const { Permanent } = require("litepost/handler");
const { deliver, readEvents } = require("litepost/testing");
const { server } = require("./postgres-server.js");
const { drivers, open } = require("./support.js");

const nothing = () => {};

for (const driver of drivers) {
  test(`${driver}: a committed job runs with its arguments and its event`, async (t) => {
    const app = open(t, driver);
    await migrate(app.db);
    const calls = [];
    const jobs = defineJobs({
      sendReceipt: ({ orderId }, event) => calls.push([orderId, event.key]),
      async resend(args, event) {
        return this.sendReceipt(args, event);
      },
      giveUp: async () => new Permanent("never"),
    });

    await app.transaction(async (tx) => {
      await jobs.enqueue(tx, "sendReceipt", { orderId: 1 }, { key: 1 });
      await jobs.enqueue(tx, "resend", { orderId: 2 });
      await jobs.enqueue(tx, "giveUp");
    });
    const failing = app.transaction(async (tx) => {
      await jobs.enqueue(tx, "sendReceipt", { orderId: 3 });
      await jobs.enqueue(tx, "sendRecipe", { orderId: 3 });
    });
    await assert.rejects(failing, /TypeError: unknown job sendRecipe; this handler has: giveUp, resend, sendReceipt/);

    await assert.rejects(deliver(app.db, jobs), Permanent);
    assert.deepEqual(calls, [
      [1, "1"],
      [2, null],
    ]);
    assert.deepEqual(await deliver(app.db, jobs), []);
  });
}

test("options reach the event, and a dedupKey belongs to one job", (t) => {
  const { db } = open(t, "better-sqlite3");
  migrate(db);
  const jobs = defineJobs({ remind: nothing, survey: nothing }, { topic: "slow" });
  const times = { deliverAfter: new Date("2100-01-01"), expiresAt: new Date("2100-01-02") };
  const isDuplicate = (name, dedupKey) => jobs.enqueue(db, name, {}, { dedupKey, ...times }).duplicate;
  db.exec("BEGIN");

  jobs.enqueue(db, "remind", { orderId: 7 }, { key: 7, dedupKey: "7", headers: { h: 1 }, id: "first", ...times });
  const [event] = readEvents(db);
  const expected = { topic: "slow", type: "remind", key: "7", dedupKey: "remind:7", headers: { h: 1 }, id: "first" };
  assert.deepEqual(event, { ...event, ...expected, ...times, payload: '{"orderId":7}' });

  assert.deepEqual([isDuplicate("survey", "7"), isDuplicate("remind", "7")], [false, true]);
  assert.deepEqual([isDuplicate("survey", ""), isDuplicate("survey", "")], [false, false]);
  assert.equal(cancel(db, { topic: "slow", dedupKey: "remind:7" }), true);
  assert.throws(() => isDuplicate("remind", 7), /dedupKey must be a string/);
  assert.throws(() => jobs.enqueue(db, "remind", {}, { type: "survey" }), /unknown option type/);
});

test("on PostgreSQL, a job is written by enqueue or by its statement", async (t) => {
  const client = new Client(server);
  t.after(() => client.end());
  await client.connect();
  await migrate(client);
  const jobs = defineJobs({ remind: nothing });

  await client.query("BEGIN");
  await assert.rejects(() => jobs.enqueue(client, "remind", { at: new Date() }), TypeError);
  await jobs.enqueue(client, "remind", { orderId: 1 }, { dedupKey: "1" });
  const { strings, args } = jobs.insertStatement("remind", { orderId: 2 }, { dedupKey: "2", dialect: "postgres" });
  await client.query(
    strings.reduce((sql, part, index) => `${sql}$${index}${part}`),
    args,
  );
  await client.query("COMMIT");

  const text = "SELECT topic, type, dedup_key, payload FROM litepost_outbox ORDER BY arrival";
  assert.deepEqual((await client.query({ text, rowMode: "array" })).rows, [
    ["jobs", "remind", "remind:1", '{"orderId":1}'],
    ["jobs", "remind", "remind:2", '{"orderId":2}'],
  ]);
});

class Order {
  id = 1;
}
const loop = [];
loop.push(loop);
const JSON_LEAVES = [
  null,
  true,
  0,
  -0,
  0.1,
  1e21,
  2 ** 53 + 2,
  5e-324,
  "",
  'é"\0\u2028\u{10348}',
  "2030-01-01T00:00:00Z",
];
const OTHER_LEAVES = [
  ...[new Date(0), new Order(), new Map(), new Set(), new URL("https://shop.example"), /a/, Buffer.from("a")],
  ...[1n, Number.NaN, -Infinity, Symbol("a"), nothing, "\ud800", Object("a"), new Error("a"), loop],
  ...[[undefined], new Array(1), "a".match(/a/), new (class extends Array {})()],
  ...[
    { toJSON: () => 1 },
    { [Symbol("a")]: 1 },
    { "\ud800": 1 },
    Object.create(Object.assign(Object.create(null), { a: 1 })),
  ],
];

/** A generator with a fixed seed, so that a failure repeats. */
function randomIndexes() {
  let state = 1;
  return (count) => {
    state = (state * 48_271) % 2_147_483_647;
    return state % count;
  };
}

test("arguments arrive equal, and are refused exactly if a part is not a JSON value", () => {
  const jobs = defineJobs({ work: nothing });
  const randomIndex = randomIndexes();
  let refusals = 0;

  for (let round = 0; round < 2000; round++) {
    let isJson = true;
    const draw = (depth) => {
      const kind = randomIndex(depth < 3 ? 10 : 6);
      if (kind < 6) {
        isJson &&= kind > 0;
        const leaves = kind > 0 ? JSON_LEAVES : OTHER_LEAVES;
        return leaves[randomIndex(leaves.length)];
      }
      const items = Array.from({ length: randomIndex(4) }, () => draw(depth + 1));
      return kind < 8 ? items : Object.fromEntries(items.map((item, index) => [["a", "__proto__", "1"][index], item]));
    };
    const args = { item: draw(0) };

    const roundTrip = () => JSON.parse(jobs.insertStatement("work", args).args[1]);
    if (isJson) assert.deepEqual(roundTrip(), args);
    else assert.throws(roundTrip, /^TypeError: work: the argument "item" would not arrive equal/, inspect(args));
    refusals += Number(!isJson);
  }
  assert.ok(refusals > 300 && refusals < 1700, `${refusals} refusals`);
});

test("the arguments are a plain object, from any realm, whose undefined properties are omitted", () => {
  const jobs = defineJobs({ work: nothing });
  const payload = (args) => jobs.insertStatement("work", args).args[1];

  assert.equal(payload(vm.runInNewContext("({ items: [{ a: 1 }], note: undefined })")), '{"items":[{"a":1}]}');
  assert.equal(payload(Object.assign(Object.create(null), { a: 1 })), '{"a":1}');
  for (const args of [7, null, [], "{}", new Order()]) assert.throws(() => payload(args), /must be a plain object/);
  assert.throws(() => payload({ order: new Order() }), /"order" .* an instance of Order; .* the id of a row/);
  assert.throws(() => payload({ at: new Date() }), /"at" .* an instance of Date; pass toISOString/);
});

test("what cannot be a job is refused at its definition", () => {
  assert.throws(() => defineJobs({ *work() {} }), /work must be a function, and not a generator/);
  assert.throws(() => defineJobs({ work: undefined }), /work must be a function/);
  assert.throws(() => defineJobs([nothing]), /takes an object/);
  assert.throws(() => defineJobs({}, { queue: "slow" }), /unknown option queue/);
});

test("the relay runs jobs, retries those of another release, and names the ordering that they need", async (t) => {
  const app = open(t, "better-sqlite3");
  app.link();
  app.db.pragma("journal_mode = WAL");
  migrate(app.db);
  const sink =
    '[app.shop]\ndatabase = "shop.db"\n[app.shop.sink.jobs]\ntype = "handler"\nconnection.node = "./shop.js:jobs"';
  app.write("litepost.toml", sink);
  app.write(
    "shop.js",
    `exports.jobs = require("litepost").defineJobs({
      async record(args, event) {
        require("node:fs").appendFileSync("calls", require("node:v8").serialize([args, event.attempt]));
      },
    });`,
  );
  assert.match(await app.litepost("check", "--connect"), /ordering = "keyed"/);

  app.write("litepost.toml", `${sink}\nordering = "keyed"`);
  const newer = defineJobs({ record: nothing, toString: nothing });
  await app.transaction((tx) => {
    newer.enqueue(tx, "toString");
    tx.exec("INSERT INTO litepost_outbox (topic, type, payload) VALUES ('jobs', 'record', '[1]')");
    newer.enqueue(tx, "record", { items: JSON_LEAVES });
  });
  await assert.rejects(app.litepost("run", "--until-idle"), /1 delivered, 0 dead/);

  assert.deepEqual(v8.deserialize(fs.readFileSync(app.file("calls"))), [{ items: JSON_LEAVES }, 1]);
  const [unknown, misfit] = app.db.prepare("SELECT error FROM litepost_blocked ORDER BY first_seq").pluck().all();
  assert.match(unknown, /unknown job toString in the topic jobs; this handler has: record/);
  assert.match(misfit, /record: the payload must be a JSON object/);
});
