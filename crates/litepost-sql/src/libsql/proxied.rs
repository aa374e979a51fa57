//! Recovers the error code that an sqld replica drops.
//!
//! Called by `errors`. A replica reports every failed statement of its primary as `PROXY_ERROR`, with the primary's
//! message only. Invariant: a message that is not recognised gets no code, and so costs no attempt.

/// The code of every error that a replica passes on.
pub const CODE: &str = "PROXY_ERROR";

/// What the replica writes before the primary's message.
const REPLICA_PREFIX: &str = "error executing a request on the primary: ";

/// How the messages of sqld and SQLite begin, and the code that the primary itself would have answered.
const CODES_BY_MESSAGE_START: &[(&str, &str)] = &[
    ("Operation was blocked", "BLOCKED"),
    ("Not authorized", "BLOCKED"),
    ("Authorization forbidden", "BLOCKED"),
    ("Transaction timed", "TRANSACTION_TIMEOUT"),
    ("Server can't handle", "TRANSACTION_BUSY"),
    ("Too many concurrent requests", "TRANSACTION_BUSY"),
    ("Internal Error", "SQLITE_INTERNAL"),
    ("Failed to execute quer", "SQLITE_INTERNAL"),
    ("Failed to connect", "SQLITE_CANTOPEN"),
    ("Connection with primary", "SQLITE_CANTOPEN"),
    ("Timed out", "SQLITE_CANTOPEN"),
    ("unable to open database file", "SQLITE_CANTOPEN"),
    ("database is locked", "SQLITE_BUSY"),
    ("database table is locked", "SQLITE_LOCKED"),
    ("locking protocol", "SQLITE_PROTOCOL"),
    ("database schema has changed", "SQLITE_SCHEMA"),
    ("database or disk is full", "SQLITE_FULL"),
    ("disk I/O error", "SQLITE_IOERR"),
    ("out of memory", "SQLITE_NOMEM"),
    ("interrupted", "SQLITE_INTERRUPT"),
    ("attempt to write a readonly database", "SQLITE_READONLY"),
    ("database disk image is malformed", "SQLITE_CORRUPT"),
    ("file is not a database", "SQLITE_NOTADB"),
    ("UNIQUE constraint failed", "SQLITE_CONSTRAINT"),
    ("CHECK constraint failed", "SQLITE_CONSTRAINT"),
    ("NOT NULL constraint failed", "SQLITE_CONSTRAINT"),
    ("FOREIGN KEY constraint failed", "SQLITE_CONSTRAINT"),
    ("constraint failed", "SQLITE_CONSTRAINT"),
    ("cannot store ", "SQLITE_CONSTRAINT"),
    ("datatype mismatch", "SQLITE_MISMATCH"),
    ("string or blob too big", "SQLITE_TOOBIG"),
    ("LibSQL failed to bind", "ARGS_INVALID"),
    ("integer overflow", "SQLITE_UNKNOWN"),
    ("malformed JSON", "SQLITE_UNKNOWN"),
    ("bad JSON path", "SQLITE_UNKNOWN"),
    ("JSON ", "SQLITE_UNKNOWN"),
    ("LIKE or GLOB pattern too complex", "SQLITE_UNKNOWN"),
    ("ESCAPE expression must be", "SQLITE_UNKNOWN"),
    ("too many levels of trigger recursion", "SQLITE_UNKNOWN"),
    ("vector", "SQLITE_UNKNOWN"),
];

/// The primary's own message.
pub fn message(replica_message: &str) -> &str {
    replica_message.strip_prefix(REPLICA_PREFIX).unwrap_or(replica_message)
}

/// The primary's code, if its message is a known one.
pub(super) fn primary_code(replica_message: &str) -> Option<&'static str> {
    let primary_message = message(replica_message);
    CODES_BY_MESSAGE_START.iter().find(|(start, _)| primary_message.starts_with(start)).map(|(_, code)| *code)
}
