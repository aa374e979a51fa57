// Tracked jobs and their hooks without a relay, on every driver of both stores.
"use strict";

const assert = require("node:assert/strict");
const { AsyncLocalStorage } = require("node:async_hooks");
const { test } = require("node:test");
const { setImmediate: nextTurn } = require("node:timers/promises");
const { Client, Pool } = require("pg");
const litepost = require("litepost");
const { Cancelled, Permanent } = require("litepost/handler");
const { deliver, readEvents, reset } = require("litepost/testing");
const { server } = require("./postgres-server.js");
const { DRIVERS, drivers, open } = require("./support.js");

const { cancel, cancelJobStatement, cancelStatement, defineJobs, jobStatus, jobStatusStatement, migrate } = litepost;

const nothing = () => {};
const LATER = { deliverAfter: new Date("2100-01-01") };
const NOT_STARTED = { finished: false, attempt: 0, progress: null, result: null, reason: null, error: null };
const WAITING = { state: "waiting", ...NOT_STARTED, stopping: false };
const CANCELLED = { ...WAITING, state: "cancelled", finished: true };
const DONE = { ...WAITING, state: "done", finished: true, attempt: 1 };
const DROP_JOB_OBJECTS = {
  sqlite: `DROP TRIGGER litepost_relay_job_cancelled; DROP TABLE litepost_relay_job; DROP TABLE litepost_relay_job_cancel;
    DROP INDEX litepost_relay_job_outbox; DROP INDEX litepost_relay_job_aside`,
  pg: `DROP FUNCTION litepost_cancel_job, litepost_cancel_scheduled_job, litepost_update_dead_job CASCADE;
    DROP VIEW litepost_relay_job_cancel, litepost_relay_job_event; DROP TABLE litepost_relay_job;
    DROP INDEX litepost_relay_job_outbox, litepost_relay_job_log, litepost_relay_job_aside`,
};

let schemas = 0;

async function openPostgres(t) {
  const schema = `shop_${++schemas}`;
  const config = { ...server, options: `-c search_path=${schema}` };
  const db = new Client(config);
  t.after(() => db.end());
  t.mock.method(process, "emitWarning", nothing);
  await db.connect();
  await db.query(`CREATE SCHEMA ${schema}`);

  async function transaction(work) {
    await db.query("BEGIN");
    try {
      const result = await work(db);
      assert.equal((await db.query("COMMIT")).command, "COMMIT");
      return result;
    } catch (error) {
      await db.query("ROLLBACK");
      throw error;
    }
  }
  return { db, config, schema, exec: (sql) => db.query(sql), transaction };
}

/** A migrated outbox. `add(jobs, id)` enqueues the job `work`, which gets the id as its argument. */
async function shop(t, store) {
  const app = store === "pg" ? await openPostgres(t) : open(t, store);
  if (store !== "pg") await app.exec("PRAGMA synchronous = OFF");
  await migrate(app.db);
  return {
    ...app,
    add: (jobs, id, options) => app.transaction((tx) => jobs.enqueue(tx, "work", { id }, { id, ...options })),
    cancel: (event) => app.transaction((tx) => cancel(tx, event)),
    async status(id) {
      const { updatedAt, ...status } = await jobStatus(app.db, id);
      assert.ok(updatedAt instanceof Date && Math.abs(Date.now() - updatedAt) < 600_000);
      return status;
    },
  };
}

const tracked = (work, settings) => defineJobs({ work }, { track: ["work"], ...settings });

for (const store of [...drivers, "pg"]) {
  test(`${store}: a tracked job has a status until it starts, and can be cancelled`, async (t) => {
    const app = await shop(t, store);
    const jobs = tracked(assert.fail);
    await app.add(jobs, "due", { headers: { tenant: 7 } });
    await app.add(jobs, "delayed", { ...LATER, dedupKey: "k" });
    await app.add(defineJobs({ work: nothing }, { topic: "other" }), "untracked");

    const headers = (await readEvents(app.db)).map((event) => event.headers);
    assert.deepEqual(headers, [{ tenant: 7, "litepost-track": "1" }, { "litepost-track": "1" }, null]);
    assert.deepEqual(await app.status("due"), WAITING);
    assert.deepEqual(await app.status("delayed"), { ...WAITING, state: "scheduled" });
    for (const id of ["untracked", "unknown", "due\0"]) assert.equal(await jobStatus(app.db, id), null);

    assert.equal(await app.cancel({ id: "untracked", stop: true }), false);
    assert.deepEqual([await app.cancel({ id: "due" }), await app.cancel({ id: "due" })], [true, false]);
    assert.equal(await app.cancel({ topic: "jobs", dedupKey: "work:k" }), true);
    assert.deepEqual(await deliver(app.db, jobs, { topic: "jobs", now: LATER.deliverAfter }), []);
    assert.deepEqual([await app.status("due"), await app.status("delayed")], [CANCELLED, CANCELLED]);
    const marks = (await readEvents(app.db)).map((event) => event.cancelled);
    assert.deepEqual(marks, [true, true, false]);
  });

  test(`${store}: an expired job is dead and calls its hook, unless it was cancelled`, async (t) => {
    const app = await shop(t, store);
    const deaths = [];
    const jobs = tracked(assert.fail, { onDead: { work: (_, dead) => deaths.push(dead) } });
    for (const id of ["late", "unwanted"]) await app.add(jobs, id, { expiresAt: new Date(1) });
    await app.cancel({ id: "unwanted" });

    assert.deepEqual([(await deliver(app.db, jobs)).length, (await deliver(app.db, jobs)).length], [1, 0]);
    assert.deepEqual(deaths, [{ id: "late", reason: "expired", error: null, attempts: 0 }]);
    assert.deepEqual(await app.status("late"), { ...CANCELLED, state: "dead", reason: "expired" });
    assert.deepEqual(await app.status("unwanted"), CANCELLED);
  });

  test(`${store}: deliver stores each outcome, and runs a dead job's hook in its next call`, async (t) => {
    const app = await shop(t, store);
    const hookCalls = [];
    const errors = { bad: new Permanent("line 3 has no date"), flaky: new RangeError("later") };
    const work = ({ id }, event) => {
      event.progress({ percent: 40 });
      if (errors[id]) throw errors[id];
      return { rows: 212 };
    };
    const jobs = tracked(work, { onDead: { work: (...args) => hookCalls.push(args) } });
    for (const id of ["good", "bad"]) await app.add(jobs, id, { key: 1, headers: { tenant: 7 } });

    await assert.rejects(deliver(app.db, jobs), errors.bad);
    const [progress, error] = [{ percent: 40 }, "Permanent: line 3 has no date"];
    assert.deepEqual(await app.status("good"), { ...DONE, progress, result: { rows: 212 } });
    assert.deepEqual(await app.status("bad"), { ...DONE, state: "dead", progress, reason: "permanent", error });
    assert.deepEqual([await deliver(app.db, jobs, { topic: "other" }), await deliver(app.db, () => {})], [[], []]);

    const [hook] = await deliver(app.db, jobs, { topic: "jobs" });
    const dead = { id: "bad", reason: "permanent", error, attempts: 1 };
    assert.deepEqual([hook.topic, hook.type, hook.key], ["$litepost.dead", "work:dead", null]);
    assert.deepEqual(hook.headers, { tenant: 7, "litepost-dead": dead });

    await app.add(jobs, "flaky");
    await assert.rejects(deliver(app.db, jobs), errors.flaky);
    const retrying = { ...WAITING, state: "retrying", attempt: 1, progress, error: "RangeError: later" };
    assert.deepEqual(await app.status("flaky"), retrying);
    assert.deepEqual([await app.cancel({ id: "flaky" }), await app.cancel({ id: "good" })], [true, false]);
    assert.deepEqual(await deliver(app.db, jobs), []);
    assert.deepEqual(hookCalls, [[{ id: "bad" }, dead]]);
  });

  test(`${store}: a stopping job is cancelled if it throws, and done if it returns`, async (t) => {
    const app = await shop(t, store);
    const seen = [];
    const work = async ({ id }, event) => {
      seen.push(await app.cancel({ id }), await app.cancel({ id, stop: true }), await app.status(id));
      for (; id === "obeys"; await nextTurn()) event.progress(40);
      return 1;
    };
    const jobs = tracked(work, { onDead: { work: assert.fail } });
    for (const id of ["obeys", "finishes"]) await app.add(jobs, id);

    assert.equal((await deliver(app.db, jobs)).length, 2);
    const answers = [false, true, { ...WAITING, state: "running", attempt: 1, stopping: true }];
    assert.deepEqual(seen, [...answers, ...answers]);
    assert.deepEqual(await app.status("obeys"), { ...CANCELLED, attempt: 1, progress: 40 });
    assert.deepEqual(await app.status("finishes"), { ...DONE, result: 1 });
  });

  test(`${store}: an outbox without the objects of tracked jobs works, and migrate adds them`, async (t) => {
    const app = await shop(t, store);
    const jobs = tracked(nothing);
    await app.exec(DROP_JOB_OBJECTS[store] ?? DROP_JOB_OBJECTS.sqlite);
    await app.add(jobs, "due");
    await app.add(jobs, "delayed", LATER);

    assert.deepEqual([await app.cancel({ id: "due" }), await app.cancel({ id: "delayed" })], [false, true]);
    await assert.rejects(async () => jobStatus(app.db, "due"), { code: "NotMigrated", hint: /^call migrate/ });

    const { from, to } = await migrate(app.db);
    assert.equal(from, to);
    assert.equal(await app.cancel({ id: "due" }), true);

    await app.exec(`DROP TRIGGER litepost_relay_job_cancelled ${store === "pg" ? "ON litepost_relay_cancelled" : ""}`);
    await migrate(app.db);
    await app.add(jobs, "repaired", LATER);
    await app.cancel({ id: "repaired" });
    assert.deepEqual(await app.status("repaired"), CANCELLED);
  });
}

test("on SQLite, jobStatus and a needless migrate take no write lock, and jobStatus scans no table", async (t) => {
  const app = await shop(t, "better-sqlite3");
  await app.add(tracked(nothing), "a");
  const { db: writer } = DRIVERS["better-sqlite3"](app.file("shop.db"));
  t.after(() => writer.close());
  writer.exec("BEGIN IMMEDIATE");

  assert.deepEqual(migrate(app.db), { from: 3, to: 3 });
  assert.equal(jobStatus(app.db, "a").state, "waiting");

  const { sql, args } = jobStatusStatement("a");
  const plan = app.db.prepare(`EXPLAIN QUERY PLAN ${sql}`).all(...args);
  assert.deepEqual(
    plan.filter((step) => /^(SCAN|SEARCH)/.test(step.detail)).map((step) => /INDEX (\w+) \(id=/.exec(step.detail)?.[1]),
    ["sqlite_autoindex_litepost_relay_job_1", "litepost_relay_job_outbox", "litepost_relay_job_aside"],
  );
});

test("on PostgreSQL, jobStatus and a needless migrate wait for no open transaction", async (t) => {
  const app = await shop(t, "pg");
  const jobs = tracked(nothing);
  const pool = new Pool({ ...app.config, statement_timeout: 5000 });
  t.after(() => pool.end());
  await app.add(jobs, "committed");

  await app.transaction(async (tx) => {
    await jobs.enqueue(tx, "work", {}, { id: "uncommitted" });
    await cancel(tx, { id: "committed" });
    assert.deepEqual(await migrate(pool), { from: 2, to: 2 });
    assert.equal((await jobStatus(pool, "committed")).state, "waiting");
    assert.equal(await jobStatus(pool, "uncommitted"), null);
  });
});

test("on PostgreSQL, a role that may not cancel jobs still cancels scheduled events", async (t) => {
  const app = await shop(t, "pg");
  await app.add(tracked(nothing), "due");
  await app.add(tracked(nothing), "delayed", LATER);
  await app.exec(`CREATE ROLE web; GRANT USAGE ON SCHEMA ${app.schema} TO web;
    GRANT INSERT ON litepost_relay_cancel TO web; SET ROLE web`);
  assert.deepEqual([await app.cancel({ id: "due" }), await app.cancel({ id: "delayed" })], [false, true]);

  await app.exec("RESET ROLE; GRANT INSERT ON litepost_relay_job_cancel TO web; SET ROLE web");
  assert.equal(await app.cancel({ id: "due" }), true);
});

test("on PostgreSQL, deliver throws the error of a job that has aborted the test's transaction", async (t) => {
  const app = await shop(t, "pg");
  const jobs = tracked(() => app.exec("SELECT 1 / 0"));
  await app.add(jobs, "a");

  const failing = app.transaction((tx) => deliver(tx, jobs));
  await assert.rejects(failing, /division by zero/);
  assert.deepEqual(await app.status("a"), WAITING);
});

test("on PostgreSQL, readEvents gives what it gives on SQLite, also once events are in the log", async (t) => {
  const apps = [await shop(t, "pg"), await shop(t, "node:sqlite")];
  for (const app of apps) {
    await app.transaction(async (tx) => {
      await litepost.enqueue(tx, "t", Buffer.from([0, 255]), { id: "a", key: 1, version: 2n ** 60n });
      await litepost.enqueue(tx, "t", "\\x00 é", { id: "b", ...LATER });
      await litepost.enqueue(tx, "other", {});
      await cancel(tx, { id: "b" });
    });
  }
  const read = async ({ db }) => (await readEvents(db, { topic: "t" })).map((event) => ({ ...event, createdAt: 0 }));

  assert.deepEqual(await read(apps[0]), await read(apps[1]));
  await apps[0].exec("SELECT litepost_move(100, 100000)");
  assert.deepEqual(await read(apps[0]), await read(apps[1]));
});

test("a progress or result that cannot be stored leaves the job done, with an error", async (t) => {
  const app = await shop(t, "node:sqlite");
  const cycle = {};
  cycle.self = cycle;
  const [progressRefused, resultRefused] = ["the progress was not stored: ", "the result was not stored: "];
  const cases = [
    ["é".repeat(2047), "x".repeat(65_534), { progress: "é".repeat(2047), result: "x".repeat(65_534) }],
    ["é".repeat(2048), 2, { result: 2, error: `${progressRefused}its JSON has 4098 bytes, and the limit is 4096` }],
    [{ percent: 0 / 0 }, undefined, { error: `${progressRefused}the property percent is NaN or infinite` }],
    [1, "x".repeat(65_535), { error: `${resultRefused}its JSON has 65537 bytes, and the limit is 65536` }],
    [1, cycle, { error: `${resultRefused}Converting circular structure to JSON` }],
    [undefined, [2 ** 70, new Date(0)], { progress: null, result: [2 ** 70, "1970-01-01T00:00:00.000Z"] }],
  ];
  const jobs = tracked(({ id }, event) => {
    event.progress(1);
    event.progress(cases[id][0]);
    return cases[id][1];
  });

  for (const [index, [, , expected]] of cases.entries()) {
    await app.add(jobs, String(index));
    await deliver(app.db, jobs);
    assert.deepEqual(await app.status(String(index)), { ...DONE, progress: 1, ...expected });
  }
});

test("a tracked job does not run behind a wrapper, and progress does nothing in another job", async (t) => {
  const app = await shop(t, "node:sqlite");
  const work = (_, event) => event.progress(1) ?? event.id;
  await app.add(defineJobs({ work }), "untracked");
  await app.add(tracked(work), "tracked");

  const wrapper = (event) => tracked(work)({ ...event });
  await assert.rejects(deliver(app.db, wrapper), { name: "Error", message: /older than 0\.2\.0.*names a wrapper/ });
  assert.deepEqual([jobStatus(app.db, "untracked"), await app.status("tracked")], [null, WAITING]);

  // The header decides, as with plain SQL.
  await deliver(app.db, defineJobs({ work }));
  assert.deepEqual(await app.status("tracked"), { ...DONE, progress: 1, result: "tracked" });
});

test("a hook needs no tracking and never calls itself, and a reset forgets hooks and statuses", async (t) => {
  const app = await shop(t, "node:sqlite");
  const errors = [new Error("the hook is retried"), new Permanent("the hook gives up")];
  const jobs = defineJobs({ work: () => new Permanent() }, { onDead: { work: () => Promise.reject(errors.shift()) } });
  await app.add(jobs, "untracked");
  for (const error of [Permanent, ...errors]) await assert.rejects(deliver(app.db, jobs), error);
  assert.deepEqual(await deliver(app.db, jobs), []);

  await app.add(tracked(nothing), "tracked");
  await assert.rejects(deliver(app.db, jobs), Permanent);
  reset(app.db);
  assert.equal(jobStatus(app.db, "tracked"), null);
  assert.deepEqual(app.db.prepare("SELECT name FROM litepost_meta WHERE name LIKE 'tested%'").all(), []);
});

test("around surrounds jobs and hooks, and cannot hide their outcome", async () => {
  const storage = new AsyncLocalStorage();
  const job = { topic: "jobs", type: "work", payload: {} };
  const hook = { topic: "$litepost.dead", type: "work:dead", payload: {}, headers: { "litepost-dead": { id: "a" } } };
  const context = () => nextTurn().then(() => storage.getStore());
  const around = (event, run) => void storage.run(event.type, run);
  const jobs = defineJobs({ work: context }, { around, onDead: { work: context } });
  assert.deepEqual([await jobs(job), await jobs(hook)], ["work", "work:dead"]);
  await assert.rejects(jobs({ ...hook, type: "other:dead" }), /^Error: unknown hook other:dead; .* for: work$/);

  const failing = (around) => defineJobs({ work: () => new Permanent("never") }, { around })(job);
  await assert.rejects(
    failing((_, run) => run().catch(nothing)),
    Permanent,
  );
  await assert.rejects(
    failing((_, run) => run().catch(() => Promise.reject(new RangeError()))),
    RangeError,
  );
  await assert.rejects(failing(nothing), /returned without calling `run`/);
});

test("wrong settings, ids and cancellations are refused", () => {
  const withId = (jobs, id) => jobs.insertStatement("work", {}, { id });
  for (const [attempt, problem] of [
    [() => tracked(nothing, { track: ["other"] }), /track names the unknown job other; the jobs are work/],
    [() => tracked(nothing, { track: "work" }), /track must be an array/],
    [() => tracked(nothing, { onDead: { toString() {} } }), /onDead names the unknown job toString/],
    [() => tracked(nothing, { onDead: nothing }), /onDead takes an object/],
    [() => tracked(nothing, { onDead: { work: true } }), /the hook of work must be a function/],
    [() => tracked(nothing, { around: {} }), /around must be a function/],
    [() => tracked(nothing).insertStatement("work", {}, { headers: [] }), /headers must be an object/],
    [() => withId(tracked(nothing), `${"é".repeat(100)}x`), /at most 200 bytes, and this one has 201/],
    [() => cancelStatement({ id: "a", stop: true }), /use cancelJobStatement/],
    [() => cancelJobStatement({ id: "a", stop: "yes" }), /stop must be true or false/],
    [
      () => cancel(DRIVERS["node:sqlite"](":memory:").db, { topic: "t", dedupKey: "k", stop: true }),
      /needs the job's id/,
    ],
    [() => jobStatusStatement(7), /id must be a string/],
    [() => jobStatusStatement("a").toStatus({ rows: [] }), /an array of row objects/],
  ]) {
    assert.throws(attempt, problem);
  }

  withId(tracked(nothing), "é".repeat(100));
  withId(defineJobs({ work: nothing }), "x".repeat(201));
});

test("Cancelled is recognised by another copy of the package", (t) => {
  const file = require.resolve("litepost/handler");
  const original = require.cache[file];
  t.after(() => Object.assign(require.cache, { [file]: original }));
  delete require.cache[file];

  assert.ok(new Cancelled() instanceof require(file).Cancelled);
  assert.ok(!(new Permanent() instanceof Cancelled));
});
