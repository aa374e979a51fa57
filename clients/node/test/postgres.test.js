"use strict";

const assert = require("node:assert/strict");
const fs = require("node:fs");
const path = require("node:path");
const { test } = require("node:test");
const { Client, Pool, types } = require("pg");
const { cancel, cancelStatement, enqueue, migrate } = require("litepost");
const { reset } = require("litepost/testing");
const { server } = require("./postgres-server.js");

let schemas = 0;

/** A client and a pool for a new schema with a business table. */
async function open(t, options = {}) {
  const schema = `shop_${++schemas}`;
  const config = { ...server, options: `-c search_path=${schema}`, ...options };
  const [client, pool] = [new Client(config), new Pool(config)];
  t.after(() => Promise.all([client.end(), pool.end()]));
  await client.connect();
  await client.query(`CREATE SCHEMA ${schema} CREATE TABLE orders (id int)`);
  const rows = async (text) => (await pool.query({ text, rowMode: "array", types })).rows;
  const payloads = async () => (await rows("SELECT payload FROM litepost_outbox ORDER BY arrival")).flat();
  return { client, pool, rows, payloads };
}

test("values reach the log unchanged", async (t) => {
  const { client, rows } = await open(t, { types: { getTypeParser: () => () => "misparsed" } });
  await migrate(client);
  const texts = ["", "\\x00", "\\x", "a\\b\\\\ 'c' $1 ? é\u{10348}"];
  const binaries = [Buffer.alloc(0), Buffer.from("\\x00"), Uint8Array.from({ length: 256 }, (_, byte) => byte)];
  const [odd, version] = ["$1 \\ ' é", 2n ** 63n - 2n];
  await client.query("BEGIN");
  for (const payload of [...texts, ...binaries]) await enqueue(client, "t", payload);
  const options = { key: odd, type: odd, dedupKey: odd, source: odd, id: odd, headers: { h: 1 }, version };
  const times = { deliverAfter: new Date(1_893_456_000_000), expiresAt: 1_893_456_000_001 };
  const written = await enqueue(client, odd, { a: 1 }, { ...options, ...times });
  assert.deepEqual(written, { duplicate: false, seq: null, id: odd, version });
  await client.query("COMMIT");
  await rows("SELECT litepost_move(100, 100000)");
  assert.deepEqual(await rows("SELECT payload, is_binary FROM litepost_log ORDER BY seq"), [
    ...texts.map((text) => [Buffer.from(text), false]),
    ...binaries.map((bytes) => [Buffer.from(bytes), true]),
    [Buffer.from('{"a":1}'), false],
  ]);
  const columns = "topic, key, type, dedup_key, source, id, headers, version, deliver_after, expires_at";
  assert.deepEqual(await rows(`SELECT ${columns} FROM litepost_log WHERE seq = 8`), [
    [...Array(6).fill(odd), '{"h":1}', String(version), "1893456000000", "1893456000001"],
  ]);
});

for (const pipeline of [false, true]) {
  test(`a refusal is typed and keeps the transaction (pipeline: ${pipeline})`, async (t) => {
    const { pool, rows, payloads } = await open(t, { pipeline });
    const client = await pool.connect();
    try {
      await client.query("BEGIN; INSERT INTO orders VALUES (1)");
      await assert.rejects(enqueue(client, "t", "x"), { code: "NotMigrated" });
      await migrate(client);
      await client.query("INSERT INTO litepost_meta VALUES ('max_pending', '2')");
      const next = { key: 7, version: "next", dedupKey: "d" };
      assert.equal((await enqueue(client, "t", "1", next)).version, 1);
      assert.deepEqual(await enqueue(client, "t", "x", next), { duplicate: true, seq: null, id: null, version: null });
      await assert.rejects(enqueue(client, "t", "x", { key: 7, version: 1 }), { code: "DuplicateVersion" });
      await assert.rejects(enqueue(client, "", "x"), { code: "EventRefused", message: /^topic must be/ });
      await assert.rejects(enqueue(client, "t", "a\0b"), { code: "EventRefused", message: /NUL.*Buffer/ });
      await assert.rejects(enqueue(client, "t", "\ud800"), TypeError);
      assert.equal((await enqueue(client, "t", "2", { key: 7, version: "next" })).version, 2);
      await assert.rejects(enqueue(client, "t", "x"), { code: "OutboxFull" });
      await client.query("COMMIT");
    } finally {
      client.release();
    }
    assert.deepEqual(await payloads(), ["1", "2"]);
    assert.deepEqual(await rows("SELECT id FROM orders"), [[1]]);
  });
}

test("an event is never written outside the caller's transaction", async (t) => {
  const { client, pool, payloads } = await open(t);
  await migrate(pool);
  await assert.rejects(enqueue(pool, "t", "x"), { code: "NoTransaction", message: /a pool has no transaction/ });
  await assert.rejects(enqueue(client, "t", "x"), { code: "NoTransaction" });
  await client.query("BEGIN");
  await Promise.all([enqueue(client, "t", "before"), client.query("ROLLBACK")]);
  await client.query("BEGIN");
  const rollback = client.query("ROLLBACK");
  await assert.rejects(enqueue(client, "t", "after"), { code: "NoTransaction" });
  await rollback;
  assert.deepEqual(await payloads(), []);
});

test("concurrent calls on one client store exactly the events that they report", async (t) => {
  const { client, payloads } = await open(t);
  await migrate(client);
  await client.query("BEGIN");
  await Promise.all(["a", "b"].map((payload) => enqueue(client, "t", payload)));
  const results = await Promise.allSettled(["t", "", "t"].map((topic, at) => enqueue(client, topic, String(at))));
  await client.query("COMMIT");
  assert.deepEqual(
    results.map((result) => result.reason?.code),
    [undefined, "EventRefused", "25P02"],
  );
  assert.deepEqual(await payloads(), ["a", "b", "0"]);
});

test("one of several processes migrates, and an unusable schema is reported", async (t) => {
  const { client, pool } = await open(t);
  await client.query("BEGIN");
  await migrate(client);
  await client.query("ROLLBACK; CREATE TABLE litepost_outbox (mine int)");
  await assert.rejects(migrate(pool), { code: "ForeignObject" });
  await client.query("DROP TABLE litepost_outbox");
  const results = await Promise.all([1, 2, 3].map(() => migrate(pool)));
  assert.deepEqual(results.map(({ from, to }) => `${from} ${to}`).sort(), ["2 2", "2 2", "null 2"]);
  await client.query("DROP TABLE litepost_skip");
  await assert.rejects(migrate(pool), { code: "SchemaDamaged", message: /litepost_skip/ });
  await client.query("UPDATE litepost_schema SET version = 9 WHERE version = 2");
  await assert.rejects(migrate(pool), { code: "SchemaNewer" });
  assert.throws(() => reset(client), /only SQLite/);
});

test("a newer schema is refused only if the producer's contract has changed", async (t) => {
  const { client, pool, rows, payloads } = await open(t);
  const { to: version } = await migrate(pool);
  const newer = version + 1;
  await client.query(`DROP TABLE litepost_skip; INSERT INTO litepost_schema VALUES (${newer}, 0, 'later');
    INSERT INTO litepost_meta VALUES ('min_producer_version_${newer}', '${version}')`);
  assert.deepEqual(await migrate(pool), { from: newer, to: newer });
  assert.deepEqual(await rows("SELECT to_regclass('litepost_skip')"), [[null]]);
  await client.query("BEGIN");
  await enqueue(client, "t", "x");
  await client.query("COMMIT");
  assert.deepEqual(await payloads(), ["x"]);
  await client.query(`UPDATE litepost_meta SET value = '${newer}' WHERE name ^@ 'min_producer'`);
  await assert.rejects(migrate(pool), { code: "SchemaNewer" });
});

test("a scheduled event is cancelled once format 1 is upgraded", async (t) => {
  const { client } = await open(t);
  await client.query(fs.readFileSync(path.join(__dirname, "../postgres.sql"), "utf8").split("-- Migration 2:")[0]);
  await client.query("BEGIN");
  await enqueue(client, "t", "x", { id: "a", dedupKey: "k", deliverAfter: new Date("2100-01-01") });
  await assert.rejects(cancel(client, { id: "a" }), { code: "NotMigrated", message: /nothing was cancelled/ });
  assert.deepEqual(await migrate(client), { from: 1, to: 2 });
  assert.equal(await cancel(client, { topic: "t", dedupKey: "k" }), true);
  assert.equal(await cancel(client, { id: "a" }), false);
  await client.query("COMMIT");
  await assert.rejects(cancel(client, { id: "a" }), { code: "NoTransaction" });
});

test("errors and migrate name an outbox in another schema", async (t) => {
  const { client: admin } = await open(t);
  await admin.query("CREATE DATABASE two_schemas");
  const connect = async (query = "") => {
    const client = new Client(`postgres://test@${encodeURIComponent(server.host)}/two_schemas${query}`);
    await client.connect();
    t.after(() => client.end());
    return client;
  };
  const warnings = t.mock.method(process, "emitWarning", () => {}).mock;
  const quoted = (message) => /`(.*?)`/.exec(message)[1];

  const client = await connect();
  await client.query("BEGIN");
  await assert.rejects(enqueue(client, "t", "x"), { code: "NotMigrated", hint: /^call migrate/ });
  await client.query(`CREATE SCHEMA "Odd one"; SET LOCAL search_path = "Odd one"`);
  await migrate(client);
  await client.query("COMMIT; BEGIN");
  assert.equal(warnings.callCount(), 0);

  const errors = [await enqueue(client, "t", "x").catch(Object), await cancel(client, { id: "a" }).catch(Object)];
  for (const error of errors) {
    assert.equal(error.code, "NotMigrated");
    assert.match(error.message, /but there is one in "Odd one"/);
  }
  await client.query(quoted(errors[0].hint));
  await enqueue(client, "t", "found");
  await assert.rejects(migrate(client), { code: "NotMigrated", message: /but there is one in "Odd one"/ });
  await client.query("COMMIT; RESET search_path");

  assert.deepEqual(await migrate(client), { from: null, to: 2 });
  await migrate(client);
  assert.equal(warnings.callCount(), 1);
  const [message] = warnings.calls[0].arguments;
  assert.match(message, /but there is one in "Odd one".*\?schema=Odd%20one/);
  const other = await connect(quoted(message));
  assert.deepEqual((await other.query("SELECT payload FROM litepost_outbox")).rows, [{ payload: "found" }]);
});

test("cancelStatement binds only strings, because Prisma 8 refuses a null", async (t) => {
  const { client } = await open(t);
  await migrate(client);
  for (const event of [{ id: "a" }, { topic: "t", dedupKey: "k" }]) {
    await client.query("BEGIN");
    await enqueue(client, "t", "x", { id: "a", dedupKey: "k", deliverAfter: new Date("2100-01-01") });
    const { strings, args } = cancelStatement({ ...event, dialect: "postgres" });
    assert.deepEqual(args, Object.values(event));
    const text = strings.reduce((head, part, index) => `${head}$${index}${part}`);
    assert.equal((await client.query(text, args)).rowCount, 1);
    await client.query("ROLLBACK");
  }
});
