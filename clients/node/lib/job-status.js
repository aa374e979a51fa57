// Reads a tracked job's status with one SELECT, which needs no transaction and uses an index for every table.
"use strict";

const { runOnEitherStore } = require("./drivers.js");
const { TRACK_TEXT } = require("./job-tracking.js");
const { parseJson } = require("./json-numbers.js");
const postgres = require("./postgres.js");
const { statement, target } = require("./statement.js");
const { storedTime, text } = require("./values.js");

/** @typedef {import("../index.js").JobStatus} JobStatus */

const FINAL_STATES = ["done", "dead", "cancelled"];

// Every value is text, which no driver or ORM converts.
const ROW_COLUMNS = `state, CAST(attempt AS text) AS attempt, progress, result, reason, error,
  CAST(stopping AS text) AS stopping, CAST(updated_at AS text) AS updated_at, CAST(NULL AS text) AS deliver_after,
  'a' AS precedence`;
// A job without a row has not started.
const EVENT_COLUMNS = `'waiting', '0', NULL, NULL, NULL, NULL, '0', CAST(created_at AS text),
  CAST(deliver_after AS text), 'b'`;

/**
 * @param {Record<string, any>[]} rows
 * @returns {JobStatus | null}
 */
function toStatus(rows) {
  if (!Array.isArray(rows) || Array.isArray(rows[0])) throw new TypeError("toStatus takes an array of row objects");
  const [row] = rows;
  if (row === undefined) return null;

  const isScheduled = row.deliver_after !== null && Number(storedTime(Number(row.deliver_after))) > Date.now();
  return {
    state: isScheduled ? "scheduled" : row.state,
    finished: FINAL_STATES.includes(row.state),
    attempt: Number(row.attempt),
    progress: parseJson(row.progress ?? "null"),
    result: parseJson(row.result ?? "null"),
    reason: row.reason,
    error: row.error,
    stopping: row.stopping === "1",
    updatedAt: storedTime(Number(row.updated_at)),
  };
}

/**
 * @param {string} id
 * @param {import("../index.js").StatementOptions} [options]
 * @returns {import("../index.js").JobStatusStatement}
 */
function jobStatusStatement(id, options = {}) {
  const { isPostgres, prefix } = target(options, []);
  // SQLite uses a partial index only if the query repeats its condition.
  const events = isPostgres
    ? ["litepost_relay_job_event WHERE id = ?"]
    : ["litepost_outbox", "litepost_aside"].map((table) => `${table} WHERE id = ? AND instr(headers, '${TRACK_TEXT}')`);
  const selects = [
    `SELECT ${ROW_COLUMNS} FROM ${prefix}litepost_relay_job WHERE id = ?`,
    ...events.map((source) => `SELECT ${EVENT_COLUMNS} FROM ${prefix}${source}`),
  ];

  // An id may come from a URL. PostgreSQL refuses a NUL character, and no job has an empty id.
  const boundId = text(id, "id").includes("\0") && isPostgres ? "" : id;
  const args = selects.map(() => boundId);
  return { ...statement(`${selects.join(" UNION ALL ")} ORDER BY precedence LIMIT 1`, args), args, toStatus };
}

/**
 * @param {unknown} db
 * @param {string} id
 * @returns {JobStatus | null | Promise<JobStatus | null>}
 */
function jobStatus(db, id) {
  /** @returns {import("./drivers.js").Steps<JobStatus | null>} */
  function* steps() {
    const { sql, args } = jobStatusStatement(id, { dialect: postgres.isPostgres(db) ? "postgres" : "sqlite" });
    return toStatus(yield { sql, args, reuse: true });
  }
  return runOnEitherStore(db, steps());
}

module.exports = { jobStatus, jobStatusStatement };
