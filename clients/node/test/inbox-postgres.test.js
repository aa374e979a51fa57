"use strict";

const assert = require("node:assert/strict");
const { createHash } = require("node:crypto");
const { test } = require("node:test");
const { Client, Pool } = require("pg");
const { claim, inboxSchema } = require("litepost");
const { server } = require("./postgres-server.js");
const { project } = require("./support.js");

const INBOX = inboxSchema({ dialect: "postgres" });
const SKIP = "CREATE FUNCTION skip() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN RETURN NULL; END'";
const COLUMNS = "scope text, message_id text";
const KEY = "PRIMARY KEY (scope, message_id)";

let schemas = 0;

/** Two clients and a pool for a new schema, in which `sql` has run. */
async function open(t, sql = INBOX) {
  const schema = `consumer_${++schemas}`;
  const types = { getTypeParser: () => () => "misparsed" };
  const config = { ...server, options: `-c search_path=${schema}`, types };
  const [ours, theirs, pool] = [new Client(config), new Client(config), new Pool(config)];
  t.after(() => Promise.all([ours.end(), theirs.end(), pool.end()]));
  await Promise.all([ours.connect(), theirs.connect()]);
  await ours.query(`CREATE SCHEMA ${schema}; GRANT USAGE ON SCHEMA ${schema} TO PUBLIC; ${sql}`);
  return { ours, theirs, pool };
}

test("the table is the one that the program prints", async (t) => {
  const printed = (...args) => project(t).litepost("inbox", "schema", "--dialect", "postgres", ...args);
  assert.equal(INBOX.trim(), (await printed()).trim());
  const options = { table: 'app.my "inbox"', digests: true, dialect: "postgres" };
  assert.equal(inboxSchema(options).trim(), (await printed("--table", options.table, "--digests")).trim());
  assert.throws(() => inboxSchema({ dialect: "mysql" }), TypeError);
});

test("a claim needs a transaction and a valid key", async (t) => {
  const { ours, pool } = await open(t);
  for (const db of [ours, pool]) await assert.rejects(claim(db, "s", "1"), { code: "NoTransaction" });
  await ours.query("BEGIN");
  await assert.rejects(claim(ours, "s", "a\0"), { code: "KeyRefused" });
  await assert.rejects(claim(ours, "s", 1), TypeError);
  const keys = ["1", "a", "A", "a ", "$1 ? \\ '", "\u{10348}".repeat(255)];
  for (const first of [true, false]) {
    for (const key of keys) assert.equal(await claim(ours, "s", key), first, key);
  }
});

test("a claim follows the transaction that holds the marker", async (t) => {
  const { ours, theirs } = await open(t);
  for (const end of ["ROLLBACK", "COMMIT"]) {
    await Promise.all([ours.query("BEGIN"), theirs.query("BEGIN")]);
    assert.equal(await claim(theirs, "s", end), true);
    const [first] = await Promise.all([claim(ours, "s", end), theirs.query(end)]);
    assert.equal(first, end === "ROLLBACK");
    await ours.query("COMMIT");
  }
});

test("a marker newer than the snapshot is the driver's serialization failure", async (t) => {
  const { ours, theirs } = await open(t);
  await ours.query("BEGIN ISOLATION LEVEL REPEATABLE READ; SELECT 1");
  await theirs.query("INSERT INTO inbox VALUES ('s', '1')");
  await assert.rejects(claim(ours, "s", "1"), { code: "40001" });
});

test("a reused id with another digest is an error", async (t) => {
  const table = `public.my "inbox" $1`;
  const { ours } = await open(t, inboxSchema({ table, digests: true, dialect: "postgres" }));
  const take = (id, body) => claim(ours, "s", id, { table, digest: createHash("sha256").update(body).digest() });
  await ours.query("BEGIN");
  assert.deepEqual([await take("1", "a"), await take("1", "a")], [true, false]);
  assert.deepEqual([await claim(ours, "s", "2", { table }), await take("2", "a")], [true, false]);
  await assert.rejects(take("1", "b"), { code: "PayloadMismatch" });
});

test("a table that could lose or confuse markers is refused", async (t) => {
  const partition = `CREATE TABLE inbox (${COLUMNS}, ${KEY}) PARTITION BY HASH (scope);
    CREATE TABLE part PARTITION OF inbox FOR VALUES WITH (MODULUS 1, REMAINDER 0)`;
  const collation = "CREATE COLLATION ci (provider = icu, locale = 'und-u-ks-level2', deterministic = false)";
  const policy = `ALTER TABLE inbox ADD tenant text DEFAULT 'a', ENABLE ROW LEVEL SECURITY; CREATE ROLE tenant;
    GRANT ALL ON inbox TO tenant; CREATE POLICY own ON inbox USING (tenant = 'a'); SET ROLE tenant`;
  for (const [sql, message] of [
    ["SELECT 1", /does not exist/],
    [`CREATE TABLE inbox (${COLUMNS})`, /no unique key/],
    [`CREATE TABLE inbox (${COLUMNS}, ${KEY} DEFERRABLE)`, /no unique key/],
    [`CREATE UNLOGGED TABLE inbox (${COLUMNS}, ${KEY})`, /UNLOGGED/],
    [`CREATE TABLE inbox (scope text, message_id char(255), ${KEY})`, /its column message_id/],
    [`${INBOX} ${collation}; CREATE UNIQUE INDEX i ON inbox (scope, message_id COLLATE ci)`, /its index i/],
    [`${partition}; ${SKIP}; CREATE TRIGGER t BEFORE INSERT ON part FOR EACH ROW EXECUTE FUNCTION skip()`, /trigger t/],
    [`${INBOX} CREATE RULE r AS ON INSERT TO inbox DO INSTEAD NOTHING`, /its rule r/],
    [`${INBOX} ${policy}`, /its policy own/],
  ]) {
    const { ours } = await open(t, sql);
    await ours.query("BEGIN");
    for (const id of ["1", "2"]) await assert.rejects(claim(ours, "s", id), { code: "TableRefused", message }, sql);
  }
  const audit = "CREATE TRIGGER t AFTER INSERT ON inbox FOR EACH ROW EXECUTE FUNCTION skip()";
  const { ours } = await open(t, `${partition}; ${SKIP}; ${audit}; BEGIN`);
  assert.equal(await claim(ours, "s", "1"), true);
});
