// The package's error class, and its mapping from what the triggers raise. No message contains a payload value.
"use strict";

const MISSING_TABLE = /no such table: (?:main\.)?(\w+)$|relation "(\w+)" does not exist/;

class LitepostError extends Error {
  /**
   * @param {import("../index.js").ErrorCode} code
   * @param {string} message
   * @param {string} hint
   * @param {{ cause?: unknown }} [options]
   */
  constructor(code, message, hint, options) {
    super(`${message} (hint: ${hint})`, options);
    this.name = "LitepostError";
    this.code = code;
    this.hint = hint;
  }
}

/**
 * Returns the LitepostError for a driver's error, or that error itself if litepost did not cause it.
 * @param {unknown} cause
 * @returns {unknown}
 */
function translate(cause) {
  // Not `instanceof Error`: under Jest, a driver's errors come from another realm.
  const message = String(Object(cause).message);
  const [, inSqlite, inPostgres] = MISSING_TABLE.exec(message) ?? [];
  const missingTable = inSqlite ?? inPostgres ?? "";
  if (/^litepost_(outbox|version|cursor|log)$/.test(missingTable)) {
    const hint = `call migrate(db), or run \`litepost migrate --database ${inSqlite ? "FILE" : "URL"}\``;
    return new LitepostError("NotMigrated", "the database lacks litepost's tables", hint, { cause });
  }
  if (missingTable.startsWith("litepost_relay_job") || missingTable === "litepost_aside") {
    const hint = "call migrate(db), or run `litepost migrate`";
    return new LitepostError("NotMigrated", "the database lacks the tables of tracked jobs", hint, { cause });
  }
  if (missingTable === "litepost_relay_cancel") {
    const hint = "upgrade every relay, then call migrate(db) or run `litepost migrate`";
    const problem = "the database has no litepost_relay_cancel table; nothing was cancelled";
    return new LitepostError("NotMigrated", problem, hint, { cause });
  }
  const reason = /(?:^|: )litepost: (.*)/.exec(message)?.[1];
  if (reason === undefined) return cause;
  if (reason.startsWith("outbox is full")) {
    const hint = "slow down or shed load; check `litepost status` for a destination that is down";
    return new LitepostError("OutboxFull", reason, hint, { cause });
  }
  if (reason.startsWith("this key has this version already")) {
    const hint = 'reload the aggregate and retry the transaction with the next version, or use version: "next"';
    return new LitepostError("DuplicateVersion", "this key has this version already, or a later one", hint, { cause });
  }
  return new LitepostError("EventRefused", reason, "correct the event; it was not stored", { cause });
}

module.exports = { LitepostError, translate };
