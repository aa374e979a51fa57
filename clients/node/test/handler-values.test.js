// What a handler gets and returns, under the real relay.
"use strict";

const assert = require("node:assert/strict");
const { test } = require("node:test");
const { defineJobs, enqueue, migrate } = require("litepost");
const { deliver } = require("litepost/testing");
const { parseJson } = require("../lib/json-numbers.js");
const { open } = require("./support.js");

const HANDLERS = `
const fs = require("node:fs");
const { setTimeout: sleep } = require("node:timers/promises");
const note = (word) => fs.appendFileSync("calls", word + "\\n");

async function step({ type, key }) {
  await sleep(20);
  if (key === "fails") throw new RangeError(type);
  note(type);
}

const forms = {
  array: (event) => [1, step(event)],
  nested: (event) => Promise.resolve([[step(event)]]),
  thenable: (event) => [{ then: (resolve, reject) => step(event).then(resolve, reject) }],
  *generator(event) { yield step(event); },
  async *asyncGenerator(event) { yield; await step(event); },
};
exports.work = (event) => forms[event.type](event);
exports.show = ({ payload }) => note(JSON.stringify(payload));
`;
const FORMS = ["array", "nested", "thenable", "generator", "asyncGenerator"];

function shop(t, handler) {
  const app = open(t, "better-sqlite3");
  app.link();
  app.db.pragma("journal_mode = WAL");
  migrate(app.db);
  app.write("shop.js", HANDLERS);
  app.write(
    "litepost.toml",
    `[app.shop]\ndatabase = "shop.db"\n[app.shop.sink.s]\ntype = "handler"\nordering = "strict"\nmax_attempts = 1
     connection.node = "./shop.js:${handler}"`,
  );
  return app;
}

test("returned work ends before the event counts as delivered, and its error fails the event", async (t) => {
  const app = shop(t, "work");
  await app.transaction((tx) => {
    for (const type of FORMS) for (const key of ["succeeds", "fails"]) enqueue(tx, "t", {}, { type, key });
  });

  await app.litepost("run", "--until-idle");
  assert.deepEqual(app.read("calls").trim().split("\n"), FORMS);
  assert.deepEqual(
    app.db.prepare("SELECT type, key, error_code FROM litepost_dead ORDER BY seq").raw().all(),
    FORMS.map((type) => [type, "fails", "RangeError"]),
  );
});

test("no integer is rounded, and a job's Number stays a number", async (t) => {
  const app = shop(t, "show");
  const written =
    '[1234567890123456789, -9007199254740993, 9007199254740991, 0.12345678901234568, "1234567890123456789"]';
  const numbers = { sizes: [2 ** 53, -1.7e18, 1e300] };
  const expected = [
    ["1234567890123456789", "-9007199254740993", 9007199254740991, 0.12345678901234568, "1234567890123456789"],
    { sizes: ["9007199254740992", "-1700000000000000000", 1e300] },
    numbers,
  ];
  const write = () =>
    app.transaction((tx) => {
      enqueue(tx, "jobs", written);
      enqueue(tx, "jobs", numbers);
      defineJobs({ work() {} }).enqueue(tx, "work", numbers);
    });

  await write();
  const seen = [];
  await deliver(app.db, ({ payload }) => void seen.push(payload));
  assert.deepEqual(seen, expected);

  await write();
  await app.litepost("run", "--until-idle");
  const lines = app.read("calls").trim().split("\n");
  assert.deepEqual(JSON.parse(`[${lines.slice(-3)}]`), expected);
});

test("only integers get quotes, at any depth", () => {
  const long = "12345678901234567890";
  for (const unchanged of [
    `"\\" ${long}"`,
    `{"${long}": "-${long}"}`,
    `[${long}.5, ${long}e0, 0.${long}, 1e-${long}]`,
  ]) {
    assert.deepEqual(parseJson(unchanged), JSON.parse(unchanged), unchanged);
  }
  assert.deepEqual(parseJson(`{"\\\\":${long},"a":[-${long} ]}`), { "\\": long, a: [`-${long}`] });
  for (const invalid of [`0${long}`, `{${long} : 1}`, `"${long}`, `[\\n,${long}]`]) {
    assert.throws(() => parseJson(invalid), SyntaxError);
  }
  assert.equal(parseJson(`"${"1".repeat(1e7)}"`).length, 1e7);

  const depth = 20_000;
  let value = parseJson(`${"[".repeat(depth)}${long}${"]".repeat(depth)}`);
  while (Array.isArray(value)) [value] = value;
  assert.equal(value, long);
});
