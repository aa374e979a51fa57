// What the test helper `deliver` has handled, and which hooks it still has to run.
// The records are rows of litepost_meta, so they are rolled back with a transaction and deleted by a reset.
"use strict";

const { randomUUID } = require("node:crypto");
const { query, tablePrefix } = require("./drivers.js");
const { LitepostError } = require("./errors.js");
const { DEAD_HEADER, DEAD_SUFFIX, DEAD_TOPIC, TRACK_HEADER } = require("./job-tracking.js");

/** @typedef {import("../testing.js").StoredEvent} StoredEvent */
/** @typedef {{ id: string, dead: import("../index.js").DeadJob }} PendingHook */

// Each is followed by the position of an event.
const HANDLED = "tested:";
const PENDING_HOOK = "tested_hook:";

/**
 * Refuses a database that a relay has used.
 * @param {unknown} db
 * @returns {Promise<{ isHandled(event: StoredEvent): boolean, hookEvent(job: StoredEvent): StoredEvent | undefined }>}
 */
async function readRecords(db) {
  const prefix = tablePrefix(db);
  if ((await query(db, `SELECT 1 FROM ${prefix}litepost_cursor LIMIT 1`)).length > 0) {
    const hint = "give each test that runs a relay a new database";
    throw new LitepostError("DeliverRefused", "a relay has used this database", hint);
  }

  const rows = await query(db, `SELECT name, value FROM ${prefix}litepost_meta WHERE name LIKE 'tested%'`);
  const records = new Map(rows.map((row) => [row.name, row.value]));
  return {
    isHandled: (event) => records.has(HANDLED + event.seq),
    hookEvent(job) {
      const record = records.get(PENDING_HOOK + job.seq);
      return record === undefined ? undefined : toHookEvent(job, JSON.parse(record));
    },
  };
}

/**
 * The event that a relay appends with a dead letter, except that it has the job's position.
 * @param {StoredEvent} job
 * @param {PendingHook} hook
 * @returns {StoredEvent}
 */
function toHookEvent(job, { id, dead }) {
  const { [TRACK_HEADER]: _, ...ownHeaders } = job.headers ?? {};
  const headers = { ...ownHeaders, [DEAD_HEADER]: dead };
  const unset = { key: null, version: null, dedupKey: null, deliverAfter: null, expiresAt: null };
  return { ...job, ...unset, id, topic: DEAD_TOPIC, type: job.type + DEAD_SUFFIX, headers };
}

/**
 * @param {unknown} db
 * @param {string} name
 * @param {string} value
 */
async function insertRecord(db, name, value) {
  await query(db, `INSERT INTO ${tablePrefix(db)}litepost_meta (name, value) VALUES (?, ?) RETURNING 1`, name, value);
}

/**
 * @param {unknown} db
 * @param {StoredEvent} event
 */
async function recordHandled(db, { topic, seq }) {
  if (topic !== DEAD_TOPIC) return insertRecord(db, HANDLED + seq, String(seq));
  await query(db, `DELETE FROM ${tablePrefix(db)}litepost_meta WHERE name = ? RETURNING 1`, PENDING_HOOK + seq);
}

/**
 * @param {unknown} db
 * @param {StoredEvent} job
 * @param {Omit<PendingHook["dead"], "id">} death
 */
function recordPendingHook(db, job, death) {
  const hook = { id: randomUUID(), dead: { id: job.id, ...death } };
  return insertRecord(db, PENDING_HOOK + job.seq, JSON.stringify(hook));
}

module.exports = { readRecords, recordHandled, recordPendingHook };
