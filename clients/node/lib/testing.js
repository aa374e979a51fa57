// Reads and deletes events in an application's tests. A reset leaves every trigger in place.
"use strict";

const { run, runOnEitherStore, tablePrefix } = require("./drivers.js");
const { LitepostError } = require("./errors.js");
const { hasTrackHeader } = require("./job-tracking.js");
const { parseJson } = require("./json-numbers.js");
const { isPostgres } = require("./postgres.js");
const { checkOptions, integer, storedTime, text } = require("./values.js");

/** @typedef {import("../testing.js").StoredEvent} StoredEvent */
/** @typedef {import("./drivers.js").Row} Row */

const PLAIN_COLUMNS =
  "id, topic, key, type, headers, version, dedup_key, source, created_at, deliver_after, expires_at";
const LOG_COLUMNS = `seq, encode(payload, 'hex') AS payload, is_binary, ${PLAIN_COLUMNS},
  seq IN (SELECT seq FROM litepost_relay_scheduled JOIN litepost_relay_cancelled USING (arrival)) AS cancelled`;
// An event in the intake has no position yet. It gets the one that a relay would assign now.
const POSTGRES_EVENTS = `SELECT * FROM (SELECT ${LOG_COLUMNS} FROM litepost_log
    UNION ALL SELECT (SELECT seq FROM litepost_head) + row_number() OVER (ORDER BY arrival),
      encode(CASE WHEN is_binary THEN payload::bytea ELSE convert_to(payload, 'UTF8') END, 'hex'), is_binary,
      ${PLAIN_COLUMNS}, arrival IN (SELECT arrival FROM litepost_relay_cancelled) FROM litepost_outbox) events
  WHERE topic = coalesce(?, topic) ORDER BY seq`;

/**
 * @param {unknown} payload
 * @returns {unknown}
 */
function parsed(payload) {
  try {
    return typeof payload === "string" ? parseJson(payload) : undefined;
  } catch {
    return undefined;
  }
}

/**
 * @param {Row} row
 * @returns {StoredEvent}
 */
function storedEvent(row) {
  return {
    seq: Number(row.seq),
    id: row.id,
    topic: row.topic,
    key: row.key,
    type: row.type,
    payload: typeof row.payload === "string" ? row.payload : Buffer.from(row.payload),
    json: parsed(row.payload),
    headers: row.headers === null ? null : parseJson(row.headers),
    version: integer(row.version),
    dedupKey: row.dedup_key,
    source: row.source,
    createdAt: new Date(Number(row.created_at)),
    deliverAfter: row.deliver_after === null ? null : storedTime(Number(row.deliver_after)),
    expiresAt: row.expires_at === null ? null : storedTime(Number(row.expires_at)),
    cancelled: Number(row.cancelled) === 1,
  };
}

/** @returns {import("./drivers.js").Steps<boolean>} */
function* hasCancelledTable() {
  const sql = "SELECT 1 FROM main.sqlite_master WHERE name = 'litepost_relay_cancelled'";
  return (yield { sql, args: [] }).length > 0;
}

/**
 * @param {string | null} topic
 * @returns {import("./drivers.js").Steps<Row[]>}
 */
function* sqliteRows(topic) {
  const cancelled = (yield* hasCancelledTable()) ? "seq IN (SELECT seq FROM main.litepost_relay_cancelled)" : "0";
  return yield {
    sql: `SELECT seq, id, topic, key, type, payload, headers, CAST(version AS TEXT) AS version, dedup_key, source,
      created_at, deliver_after, expires_at, ${cancelled} AS cancelled
      FROM main.litepost_outbox WHERE topic = coalesce(?, topic) ORDER BY seq`,
    args: [topic],
  };
}

/**
 * The rows in the form that SQLite gives them.
 * @param {string | null} topic
 * @returns {import("./drivers.js").Steps<Row[]>}
 */
function* postgresRows(topic) {
  return (yield { sql: POSTGRES_EVENTS, args: [topic] }).map((row) => {
    const bytes = Buffer.from(row.payload, "hex");
    return { ...row, payload: row.is_binary === "t" ? bytes : bytes.toString(), cancelled: row.cancelled === "t" };
  });
}

/**
 * @param {unknown} db
 * @param {string | null} topic
 * @returns {import("./drivers.js").Steps<StoredEvent[]>}
 */
function* storedEvents(db, topic) {
  const rows = yield* isPostgres(db) ? postgresRows(topic) : sqliteRows(topic);
  return rows.map(storedEvent);
}

/**
 * @param {unknown} db
 * @returns {import("./drivers.js").Steps<string[]>}
 */
function* cancelledJobIds(db) {
  const findTable = isPostgres(db)
    ? "SELECT 1 WHERE to_regclass('litepost_relay_job') IS NOT NULL"
    : "SELECT 1 FROM main.sqlite_master WHERE name = 'litepost_relay_job'";
  if ((yield { sql: findTable, args: [] }).length === 0) return [];

  const sql = `SELECT id FROM ${tablePrefix(db)}litepost_relay_job WHERE state = 'cancelled'`;
  return (yield { sql, args: [] }).map((row) => row.id);
}

/**
 * All events. A job that was cancelled once it was due is not marked, because other sinks still get its event.
 * @param {unknown} db
 * @returns {StoredEvent[] | Promise<StoredEvent[]>}
 */
function readStoredEvents(db) {
  return runOnEitherStore(db, storedEvents(db, null));
}

/**
 * A value that changes when an event is enqueued, or a scheduled one is cancelled.
 * @param {unknown} db
 * @returns {string | Promise<string>}
 */
function readChangeMark(db) {
  /** @returns {import("./drivers.js").Steps<string>} */
  function* steps() {
    const [prefix, position] = [tablePrefix(db), isPostgres(db) ? "arrival" : "seq"];
    const canCancel = isPostgres(db) || (yield* hasCancelledTable());
    const cancelled = canCancel ? `(SELECT count(*) FROM ${prefix}litepost_relay_cancelled)` : "0";
    const [row] = yield {
      sql: `SELECT max(${position}) AS newest, ${cancelled} AS cancelled FROM ${prefix}litepost_outbox`,
      args: [],
    };
    return `${row.newest} ${row.cancelled}`;
  }
  return runOnEitherStore(db, steps());
}

/**
 * @param {unknown} db
 * @param {{ topic?: string }} [filter]
 * @returns {StoredEvent[] | Promise<StoredEvent[]>}
 */
function readEvents(db, filter = {}) {
  /** @returns {import("./drivers.js").Steps<StoredEvent[]>} */
  function* steps() {
    checkOptions(filter, ["topic"]);
    const events = yield* storedEvents(db, filter.topic === undefined ? null : text(filter.topic, "topic"));

    const cancelledJobs = new Set(yield* cancelledJobIds(db));
    for (const event of events) event.cancelled ||= cancelledJobs.has(event.id) && hasTrackHeader(event);
    return events;
  }
  return runOnEitherStore(db, steps());
}

/**
 * @param {unknown} db
 * @returns {void | Promise<void>}
 */
function reset(db) {
  /** @returns {import("./drivers.js").Steps<void>} */
  function* steps() {
    // Positions restart at 1, so a destination that remembers the old ones would skip new events.
    if ((yield { sql: "SELECT 1 FROM main.litepost_cursor LIMIT 1", args: [] }).length > 0) {
      const hint = "reset only test databases; give each test that runs a relay a new database";
      throw new LitepostError("ResetRefused", "a relay has used this database", hint);
    }
    const guards = yield { sql: "SELECT sql FROM main.sqlite_master WHERE name = 'litepost_outbox_delete'", args: [] };
    const optionalTables = yield {
      sql: "SELECT name FROM main.sqlite_master WHERE name IN ('litepost_relay_cancelled', 'litepost_relay_job')",
      args: [],
    };
    yield {
      atomic: [
        "DROP TRIGGER IF EXISTS main.litepost_outbox_delete",
        "DELETE FROM main.litepost_outbox",
        "DELETE FROM main.litepost_version",
        "DELETE FROM main.litepost_meta WHERE name GLOB 'tested:*' OR name GLOB 'tested_hook:*'",
        ...optionalTables.map((table) => `DELETE FROM main.${table.name}`),
        ...guards.map((guard) => guard.sql),
      ],
    };
  }
  return run(db, steps());
}

module.exports = { readChangeMark, readEvents, readStoredEvents, reset };
