// The relay's part in a tracked job, for the test helper `deliver`: it writes the job's row.
// The progress is stored when the call ends, because until then the job may hold SQLite's write lock.
"use strict";

const { Cancelled } = require("../handler.js");
const { query, tablePrefix } = require("./drivers.js");
const { describe, outcomeOf } = require("./handler-result.js");
const { encodeProgress, encodeResult } = require("./job-tracking.js");

/** One attempt of a tracked job. */
class TrackedAttempt {
  #db;
  #id;
  #table;
  /** @type {import("./job-tracking.js").Encoded} The newest value that can be stored, and the newest error. */
  #progress = {};
  /** @type {Promise<unknown> | undefined} */
  #stopCheck;
  #isStopping = false;
  #hasEnded = false;

  /**
   * @param {unknown} db
   * @param {string} id
   */
  constructor(db, id) {
    this.#db = db;
    this.#id = id;
    this.#table = `${tablePrefix(db)}litepost_relay_job`;
  }

  /** False if the job is done or cancelled, and so must not run. */
  async claim() {
    const cancelStopping = `UPDATE ${this.#table} SET state = 'cancelled', stopping = 0, updated_at = ?
      WHERE id = ? AND stopping = 1 RETURNING 1`;
    await query(this.#db, cancelStopping, Date.now(), this.#id);

    const start = `INSERT INTO ${this.#table} AS job (id, state, attempt, updated_at) VALUES (?, 'running', 1, ?)
      ON CONFLICT (id) DO UPDATE SET state = 'running', progress = NULL, reason = NULL, updated_at = excluded.updated_at
      WHERE job.state NOT IN ('done', 'cancelled') RETURNING 1`;
    return (await query(this.#db, start, this.#id, Date.now())).length > 0;
  }

  /** @param {unknown} value */
  progress = (value) => {
    if (this.#hasEnded) return;
    Object.assign(this.#progress, encodeProgress(value));

    if (!this.#stopCheck) this.#checkForStop();
    if (this.#isStopping) throw new Cancelled();
  };

  /** @param {unknown} result */
  async succeed(result) {
    await this.#endProgress();
    const { text, error = this.#progress.error } = encodeResult(result);
    await this.#store({ state: "done", result: text, error });
  }

  /**
   * @param {unknown} error
   * @returns {Promise<string>} the job's new state
   */
  async fail(error) {
    await this.#endProgress();
    if ((await this.#readStop()).length > 0) {
      await this.#store({ state: "cancelled" });
      return "cancelled";
    }

    const end = outcomeOf(error) === "permanent" ? { state: "dead", reason: "permanent" } : { state: "retrying" };
    await this.#store({ ...end, error: describe(error) });
    return end.state;
  }

  /** With an asynchronous driver, only a later `progress` sees the answer. */
  #checkForStop() {
    const rows = this.#readStop();
    if (Array.isArray(rows)) {
      this.#isStopping = rows.length > 0;
      return;
    }
    // The read may fail in the job's own aborted transaction, which says nothing about a stop.
    this.#stopCheck = rows
      .catch(() => [])
      .then((found) => {
        this.#isStopping ||= found.length > 0;
        this.#stopCheck = undefined;
      });
  }

  #readStop() {
    return query(this.#db, `SELECT 1 FROM ${this.#table} WHERE id = ? AND stopping = 1`, this.#id);
  }

  async #endProgress() {
    this.#hasEnded = true;
    await this.#stopCheck;
  }

  /** @param {{ state: string, result?: string, reason?: string, error?: string }} end */
  async #store({ state, result, reason, error }) {
    const sql = `UPDATE ${this.#table} SET state = ?, progress = ?, result = ?, reason = ?, error = ?, stopping = 0,
      updated_at = ? WHERE id = ? RETURNING 1`;
    // PostgreSQL cannot store a NUL character.
    const values = [state, this.#progress.text, result, reason, error?.replaceAll("\0", "\ufffd")];
    await query(this.#db, sql, ...values.map((value) => value ?? null), Date.now(), this.#id);
  }
}

/**
 * Marks an expired job as dead. False if it is done or cancelled.
 * @param {unknown} db
 * @param {string} id
 */
async function markExpired(db, id) {
  const sql = `INSERT INTO ${tablePrefix(db)}litepost_relay_job AS job (id, state, reason, updated_at)
    VALUES (?, 'dead', 'expired', ?)
    ON CONFLICT (id) DO UPDATE SET state = 'dead', reason = 'expired', updated_at = excluded.updated_at
    WHERE job.state NOT IN ('done', 'cancelled') RETURNING 1`;
  return (await query(db, sql, id, Date.now())).length > 0;
}

module.exports = { TrackedAttempt, markExpired };
