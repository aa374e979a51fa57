// Reads and deletes events in an application's tests. A reset leaves every trigger in place.
"use strict";

const { run } = require("./drivers.js");
const { LitepostError } = require("./errors.js");
const { parseJson } = require("./json-numbers.js");
const { checkOptions, integer, text } = require("./values.js");

/** @typedef {import("../testing.js").StoredEvent} StoredEvent */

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
 * As in the SQL contract, a number's size gives its unit.
 * @param {number} stored
 * @returns {Date}
 */
function storedTime(stored) {
  if (stored >= 1e9 && stored < 1e11) return new Date(stored * 1000);
  if (stored >= 1.2e15 && stored < 4e15) return new Date(stored / 1e3);
  if (stored >= 1.2e18 && stored < 4e18) return new Date(stored / 1e6);
  return new Date(stored);
}

/**
 * @param {import("./drivers.js").Row} row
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

/**
 * @param {unknown} db
 * @param {{ topic?: string }} [filter]
 * @returns {StoredEvent[] | Promise<StoredEvent[]>}
 */
function readEvents(db, filter = {}) {
  /** @returns {import("./drivers.js").Steps<StoredEvent[]>} */
  function* steps() {
    checkOptions(filter, ["topic"]);
    const marks = yield { sql: "SELECT 1 FROM main.sqlite_master WHERE name = 'litepost_relay_cancelled'", args: [] };
    const cancelled = marks.length > 0 ? "seq IN (SELECT seq FROM main.litepost_relay_cancelled)" : "0";
    const rows = yield {
      sql: `SELECT seq, id, topic, key, type, payload, headers, CAST(version AS TEXT) AS version, dedup_key, source,
        created_at, deliver_after, expires_at, ${cancelled} AS cancelled
        FROM main.litepost_outbox WHERE topic = coalesce(?, topic) ORDER BY seq`,
      args: [filter.topic === undefined ? null : text(filter.topic, "topic")],
    };
    return rows.map(storedEvent);
  }
  return run(db, steps());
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
    const marks = yield { sql: "SELECT 1 FROM main.sqlite_master WHERE name = 'litepost_relay_cancelled'", args: [] };
    yield {
      atomic: [
        "DROP TRIGGER IF EXISTS main.litepost_outbox_delete",
        "DELETE FROM main.litepost_outbox",
        "DELETE FROM main.litepost_version",
        "DELETE FROM main.litepost_meta WHERE name GLOB 'tested:*'",
        ...marks.map(() => "DELETE FROM main.litepost_relay_cancelled"),
        ...guards.map((guard) => guard.sql),
      ],
    };
  }
  return run(db, steps());
}

module.exports = { readEvents, reset };
