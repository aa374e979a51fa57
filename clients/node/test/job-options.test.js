// A job's own retries and uniqueness: at its definition, and under the real relay.
"use strict";

const assert = require("node:assert/strict");
const { test } = require("node:test");
const { defineJobs, migrate } = require("litepost");
const { open } = require("./support.js");

const nothing = () => {};
const SHOP = `
const fs = require("node:fs");
const { defineJobs } = require("litepost");
const { Permanent, Retry } = require("litepost/handler");
const note = (word) => fs.appendFileSync("calls", word + " ");

exports.mail = () => note("mail");
exports.jobs = defineJobs(
  {
    many() { throw new RangeError("total"); },
    refused() { throw Object.assign(new Error("refused"), { code: "ECONNREFUSED", syscall: "connect" }); },
    crashes() { process.exit(3); },
    asks() { throw new Retry(0); },
    givesUp() { throw new Permanent("never"); },
    hasBrokenDelay() {},
    index: ({ row }) => note("index" + (row ?? "")),
    mail: exports.mail,
  },
  {
    unique: ["index"],
    retry: {
      many: { maxAttempts: 12, delayMs: (attempt) => 1 - attempt },
      refused: { maxAttempts: 2, delayMs: 0 },
      crashes: { maxAttempts: 2, delayMs: 0 },
      asks: { maxAttempts: 3, delayMs: 3_600_000 },
      givesUp: { maxAttempts: 3, delayMs: 0 },
      hasBrokenDelay: { delayMs: () => "soon" },
    },
  },
);
exports.copy = (event) => exports.jobs({ ...event });
exports.fanOut = async (event) => {
  for (const type of ["index", "mail"]) await exports.jobs({ ...event, type });
};
`;

function shop(t, handler) {
  const app = open(t, "better-sqlite3");
  app.link();
  app.db.pragma("journal_mode = WAL");
  migrate(app.db);
  app.write("shop.js", SHOP);
  app.write(
    "litepost.toml",
    `[app.shop]\ndatabase = "shop.db"\n[app.shop.sink.jobs]\ntype = "handler"\nordering = "keyed"
     connection.node = "./shop.js:${handler}"`,
  );
  return app;
}

function insert(app, types, key = null) {
  const statement = app.db.prepare(
    "INSERT INTO litepost_outbox (topic, type, key, payload) VALUES ('jobs', ?, ?, '{}')",
  );
  for (const type of types) statement.run(type, key);
}

test("wrong options are refused at the definition", () => {
  for (const [settings, problem] of [
    [{ retry: { other: {} } }, /unknown job other; the jobs are work/],
    [{ unique: ["toString"] }, /unknown job toString/],
    [{ unique: true }, /unique must be an array/],
    [{ retry: 3 }, /retry must be an object/],
    [{ retry: { work: { attempts: 3 } } }, /unknown option attempts/],
    [{ retry: { work: { maxAttempts: 0 } } }, /work: maxAttempts must be a positive integer/],
    [{ retry: { work: { delayMs: "60" } } }, /work: delayMs must be between/],
    [{ retry: { work: { delayMs: 86_400_001 } } }, /work: delayMs must be between/],
  ]) {
    assert.throws(() => defineJobs({ work: nothing }, settings), problem);
  }
});

test("a job's time is refused if it would be read as seconds", () => {
  const jobs = defineJobs({ work: nothing });
  for (const time of [0, Date.now(), new Date(2e9)]) jobs.insertStatement("work", {}, { deliverAfter: time });

  for (const options of [{ deliverAfter: 14 * 86_400_000 }, { deliverAfter: 60 }, { expiresAt: 1e11 - 1 }]) {
    assert.throws(() => jobs.insertStatement("work", {}, options), /new Date\(Date.now\(\) \+/);
  }
});

test("own retries apply to every failure and keep its error, also behind a wrapper", async (t) => {
  const app = shop(t, "copy");
  insert(app, ["many", "refused", "crashes", "asks", "hasBrokenDelay"]);

  // A run may end between two attempts.
  const isBlocked = app.db.prepare("SELECT count(*) FROM litepost_blocked").pluck();
  for (let run = 0; run === 0 || (run < 20 && isBlocked.get()); run++) {
    await app.litepost("run", "--until-idle").catch(nothing);
  }

  assert.deepEqual(app.db.prepare("SELECT type, attempts, error_code FROM litepost_dead ORDER BY seq").raw().all(), [
    ["many", 12, "RangeError"],
    ["refused", 2, "connect_failed"],
    ["crashes", 2, "exited"],
    ["asks", 3, "retry_requested"],
  ]);
  assert.equal(app.db.prepare("SELECT delivered FROM litepost_cursor").pluck().get(), 1);
});

test("equal unique jobs run once, whatever the order of their arguments", async (t) => {
  const app = shop(t, "jobs");
  const jobs = defineJobs({ index: nothing, mail: nothing }, { unique: ["index"] });
  await app.transaction((tx) => {
    for (const row of [1, 2, 1, 2]) {
      jobs.enqueue(tx, "index", { row, filters: [{ a: 1, b: 2 }] });
      jobs.enqueue(tx, "index", { filters: [{ b: 2, a: 1 }], row }, { key: "" });
    }
    for (const name of ["index", "mail", "index"]) jobs.enqueue(tx, name, { row: 3 }, { key: 7 });
  });

  await app.litepost("run", "--until-idle");
  assert.equal(app.db.prepare("SELECT delivered FROM litepost_cursor").pluck().get(), 11);
  assert.equal(app.read("calls"), "index1 index2 index3 mail index3 ");
});

test("options do not apply to a handler that runs other jobs", async (t) => {
  const app = shop(t, "fanOut");
  insert(app, ["order", "order"], "7");

  await app.litepost("run", "--until-idle");
  assert.equal(app.read("calls"), "index mail index mail ");
});

test("one job as the handler serves its whole set", async (t) => {
  const app = shop(t, "mail");
  insert(app, ["index", "mail"], "7");

  await app.litepost("run", "--until-idle");
  assert.equal(app.read("calls"), "index mail ");
});
