// Tracked calls in the handler's process: its exact messages, and then their effect under the real relay.
"use strict";

const assert = require("node:assert/strict");
const { spawn } = require("node:child_process");
const { once } = require("node:events");
const readline = require("node:readline");
const { test } = require("node:test");
const { setTimeout: sleep } = require("node:timers/promises");
const { cancel, jobStatus, migrate } = require("litepost");
const { Cancelled } = require("litepost/handler");
const { TrackedCall } = require("../lib/handler-tracking.js");
const { open, project } = require("./support.js");

const SHOP = `
const fs = require("node:fs");
const { setTimeout: sleep } = require("node:timers/promises");
const functions = {
  quick(_, event) { event.progress(1); return { rows: 212 }; },
  async endless(_, event) { for (;; await sleep(10)) event.progress(40); },
  crashes() { process.exit(3); },
  unstorable(_, event) { event.progress(1); event.progress(NaN); },
  nested: () => Array(200).fill().reduce((inner) => [inner], "\\0"),
};
exports.jobs = require("litepost").defineJobs(functions, {
  track: Object.keys(functions),
  retry: { crashes: { maxAttempts: 1 } },
  onDead: { crashes: (...args) => fs.appendFileSync("died", JSON.stringify(args)) },
});
exports.wrapper = (event) => exports.jobs(event);
`;

/** A call whose clock the test moves. `sent()` returns the messages since its last call. */
function timedCall(t) {
  t.mock.timers.enable({ apis: ["setTimeout", "Date"] });
  t.mock.method(performance, "now", () => Date.now());
  const lines = [];
  const call = new TrackedCall(7, (line) => lines.push(line.trimEnd()));
  return { call, clock: t.mock.timers, sent: () => lines.splice(0) };
}

test("progress is sent at once, and then the newest every 200 ms, even if it is unchanged", (t) => {
  const { call, clock, sent } = timedCall(t);
  const value = { percent: 3 };
  for (const each of [1, 2, value]) call.progress(each);
  value.percent = 4;
  clock.tick(199);
  assert.deepEqual(sent(), ['{"progress":7,"value":1}']);

  clock.tick(1);
  call.progress({ percent: 3 });
  clock.tick(5000);
  assert.deepEqual(sent(), Array(2).fill('{"progress":7,"value":{"percent":3}}'));
});

test("a loop that never yields still sends its progress", (t) => {
  const { call, clock, sent } = timedCall(t);
  for (let now = 0; now < 500; now++) {
    clock.setTime(now);
    call.progress(now);
  }
  assert.deepEqual(
    sent(),
    [0, 200, 400].map((value) => `{"progress":7,"value":${value}}`),
  );
});

test("the outcome follows a progress's error, has the last progress, and ends the messages", (t) => {
  const { call, clock, sent } = timedCall(t);
  for (const value of [1, 2, Number.NaN]) call.progress(value);
  call.stop();
  assert.throws(() => call.progress(2 ** 70), Cancelled);
  call.end({ ok: true }, new Map());
  call.progress(4);
  clock.tick(5000);

  const error = "the result was not stored: a value is of type Map, which JSON cannot represent";
  assert.deepEqual(sent(), [
    '{"progress":7,"value":1}',
    '{"progress":7,"error":"the progress was not stored: a value is NaN or infinite"}',
    `{"batch":7,"outcomes":[{"ok":true,"error":"${error}","progress":1.1805916207174113e+21}]}`,
  ]);
});

/** Starts the handler's process, with the test as its relay. */
function startHost(t, handler) {
  const app = project(t);
  app.link();
  app.write("shop.js", SHOP);
  const host = spawn(process.execPath, ["-e", 'require("litepost/handler").serve()'], { cwd: app.dir, env: app.env });
  t.after(() => host.kill("SIGKILL"));
  const lines = readline.createInterface(host.stdout)[Symbol.asyncIterator]();
  const send = (message) => host.stdin.write(`${JSON.stringify(message)}\n`);
  send({ hello: { options: { job_options: true, handler: `./shop.js:${handler}` } } });
  return { app, send, receive: async () => JSON.parse((await lines.next()).value) };
}

test("only a tracked call gets the new messages and fields", async (t) => {
  const { app, send, receive } = startHost(t, "jobs");
  const call = (batch, event, extra) =>
    send({ batch, attempt: 1, ...extra, events: [{ id: "a", topic: "jobs", payload: {}, ...event }] });
  const { ready } = await receive();
  assert.deepEqual([ready.jobs, ready.on_dead], [true, ["crashes"]]);

  call(1, { type: "quick" });
  assert.deepEqual(await receive(), { batch: 1, outcomes: [{ ok: true }] });
  call(2, { type: "quick" }, { tracked: true });
  assert.deepEqual(await receive(), { progress: 2, value: 1 });
  assert.deepEqual(await receive(), { batch: 2, outcomes: [{ ok: true, result: { rows: 212 } }] });

  send({ stop: 2 });
  call(3, { type: "quick", headers: { "litepost-track": "1" } });
  const [refusal] = (await receive()).outcomes;
  assert.deepEqual([refusal.code, refusal.permanent], ["Error", false]);

  const dead = { id: "b", reason: "expired", error: null, attempts: 0 };
  call(4, { topic: "$litepost.dead", type: "crashes:dead", headers: { "litepost-dead": { ...dead, newer: 1 } } });
  assert.deepEqual(await receive(), { batch: 4, outcomes: [{ ok: true }] });
  assert.deepEqual(JSON.parse(app.read("died")), [{}, dead]);

  call(5, { type: "endless" }, { tracked: true });
  let message = await receive();
  send({ stop: 5 });
  while (message.progress === 5) message = await receive();
  const [stopped] = message.outcomes;
  assert.deepEqual([stopped.rejected, stopped.permanent], ["Cancelled: the job was asked to stop", false]);
});

test("a wrapper reports neither jobs nor hooks", async (t) => {
  const { ready } = await startHost(t, "wrapper").receive();
  assert.deepEqual([ready.jobs, ready.on_dead], [undefined, undefined]);
});

test("the relay stores progress and results, stops a job, and calls the hook after a crash", async (t) => {
  const app = open(t, "better-sqlite3");
  app.link();
  app.db.pragma("journal_mode = WAL");
  migrate(app.db);
  app.write("shop.js", SHOP);
  const sink = 'type = "handler"\nordering = "strict"\nconnection.node = "./shop.js:jobs"';
  app.write("litepost.toml", `[app.shop]\ndatabase = "shop.db"\n[app.shop.sink.jobs]\n${sink}\n`);
  const { jobs } = require(app.file("shop.js"));
  const names = ["quick", "crashes", "unstorable", "nested", "endless"];
  await app.transaction((tx) => {
    for (const name of names) jobs.enqueue(tx, name, {}, { id: name });
    jobs.enqueue(tx, "crashes", {}, { id: "unwanted" });
    cancel(tx, { id: "unwanted" });
  });

  const relay = spawn("litepost", ["run"], { cwd: app.dir, env: app.env, stdio: "ignore" });
  const exited = once(relay, "exit");
  const until = async (isReached) => {
    for (const deadline = Date.now() + 60_000; !isReached(); await sleep(20)) assert.ok(Date.now() < deadline);
  };
  app.write("died", "");
  try {
    await until(() => jobStatus(app.db, "endless").progress === 40);
    assert.equal(await app.transaction((tx) => cancel(tx, { id: "endless", stop: true })), true);
    await until(() => jobStatus(app.db, "endless").finished && app.read("died") !== "");
  } finally {
    relay.kill("SIGTERM");
    await exited;
  }

  const statuses = [...names, "unwanted"].map((id) => jobStatus(app.db, id));
  assert.deepEqual(
    statuses.map(({ state, attempt, progress, result }) => [state, attempt, progress, JSON.stringify(result)]),
    [
      ["done", 1, 1, '{"rows":212}'],
      ["dead", 1, null, "null"],
      ["done", 1, 1, "null"],
      ["done", 1, null, `${"[".repeat(200)}"\\u0000"${"]".repeat(200)}`],
      ["cancelled", 1, 40, "null"],
      ["cancelled", 0, null, "null"],
    ],
  );
  assert.equal(statuses[2].error, "the progress was not stored: a value is NaN or infinite");
  const { reason, error } = statuses[1];
  assert.deepEqual(JSON.parse(app.read("died")), [{}, { id: "crashes", reason, error, attempts: 1 }]);
});
