// Runs the code blocks of the manual's recipes, so that the tests cannot drift from the pages.

const assert = require("node:assert/strict");
const fs = require("node:fs");
const path = require("node:path");
const { cancelJobStatement, defineJobs, insertStatement, jobStatusStatement } = require("litepost");
const { readEvents, reset } = require("litepost/testing");
const schema = require("../../clients/node/schema.json");
const { DRIVERS, ROOT, project } = require("../../clients/node/test/support.js");

/** The named blocks of a page in write-events, in its order. */
function blocks(page) {
  const markdown = fs.readFileSync(path.join(ROOT, `docs/write-events/${page}.md`), "utf8");
  const matches = [...markdown.matchAll(/^```(\w+) (\S+)\n(.*?)^```$/gms)];
  return matches.map(([, language, name, text]) => ({ language, name, text }));
}

/** The block of a page in write-events whose fence names `name`. */
function block(page, name) {
  const found = blocks(page).find((each) => each.name === name);
  assert.ok(found, `${page}.md has no block named ${name}`);
  return found.text;
}

/** Runs a JavaScript block of the Node.js page with the given variables. */
function snippet(name, variables) {
  const AsyncFunction = (async () => {}).constructor;
  const scope = { insertStatement, jobStatusStatement, ...variables };
  return new AsyncFunction(...Object.keys(scope), block("node", name))(...Object.values(scope));
}

/** A project that can use the workspace's packages and run shell blocks. */
function application(t) {
  const app = project(t);
  app.link();
  app.env.npm_config_offline = "true";
  return { ...app, shell: (commands) => app.run("bash", "-euo", "pipefail", "-c", commands) };
}

/** Enqueues, reads and cancels a delayed tracked job. `target` has the statements' dialect and schema. */
async function checkTracking(transaction, select, target = {}) {
  // An ORM may take such a string for a date.
  const id = "2030-01-02T03:04:05.000Z";
  const statement = jobStatusStatement(id, target);
  const readStatus = async () => statement.toStatus(await select(statement));
  assert.equal(await readStatus(), null);

  const jobs = defineJobs({ work() {} }, { track: ["work"] });
  const options = { id, deliverAfter: new Date("2100-01-01"), ...target };
  await transaction((run) => run(jobs.insertStatement("work", {}, options)));
  assert.equal((await readStatus()).state, "scheduled");

  await transaction((run) => run(cancelJobStatement({ id, stop: true, ...target })));
  const { updatedAt, ...status } = await readStatus();
  const unset = { progress: null, result: null, reason: null, error: null };
  assert.deepEqual(status, { state: "cancelled", finished: true, attempt: 0, stopping: false, ...unset });
  assert.ok(Math.abs(Date.now() - updatedAt) < 600_000);
}

/** Checks that a tool has left the objects of tracked jobs as litepost defines them, with the indexes' conditions. */
function checkJobObjects(file) {
  const { db } = DRIVERS["better-sqlite3"](file);
  const stored = db.prepare("SELECT sql FROM sqlite_master WHERE name GLOB 'litepost_relay_job*'").pluck().all();
  db.close();

  const normalize = (sql) => sql.replace(" IF NOT EXISTS", "").replaceAll(/\s+/g, " ").trim();
  assert.deepEqual(stored.map(normalize).sort(), schema.jobs.map(normalize).sort());
}

/**
 * Checks an ORM's transactions on the migrated, unused shop.db.
 * `transaction(work)` calls `work` with a function that runs an `insertStatement` in the ORM's transaction.
 * `select(statement)` resolves to a query's rows.
 */
async function checkTransactions(app, transaction, select) {
  const { db } = DRIVERS["better-sqlite3"](app.file("shop.db"));
  const add = (...event) => transaction((run) => run(insertStatement(...event)));
  const failing = transaction(async (run) => {
    await run(insertStatement("t", "rolled back"));
    throw new Error("the card was refused");
  });
  await assert.rejects(failing, /card/);
  const text = "2030-01-02T03:04:05.000Z";
  const deliverAfter = new Date(text);
  await add("t", text, { key: 501, version: "next", dedupKey: "d", deliverAfter });
  await add("t", "duplicate", { dedupKey: "d" });
  await add("t", Buffer.from([0, 255]), { key: 501n, version: 2n ** 60n + 1n });
  await assert.rejects(add("t", "x", { key: "501", version: 1 }));
  assert.deepEqual(
    readEvents(db).map((event) => [event.key, event.payload, event.version, event.deliverAfter]),
    [
      ["501", text, 1, deliverAfter],
      ["501", Buffer.from([0, 255]), 2n ** 60n + 1n, null],
    ],
  );
  await checkTracking(transaction, select);
  reset(db);
  db.close();
}

/** Delivers, and returns the keys of all delivered events in ascending order. */
async function deliveredKeys(app) {
  return (await app.deliver()).map((event) => event.key).sort();
}

module.exports = {
  DRIVERS,
  ROOT,
  application,
  block,
  blocks,
  checkJobObjects,
  checkTracking,
  checkTransactions,
  deliveredKeys,
  snippet,
};
