//! What the errors of a Hrana server mean for delivery: by HTTP status and by code; behind a replica, by message.
//!
//! Called by the client and the session. Invariant: a fault of the server, of a lock or of the network costs no event
//! an attempt. `SQLITE_ERROR` alone says neither; the session then asks the server whether the statement compiles.

use litepost_core::{Rejection, Unavailable, UnavailableKind};

use super::proxied;
use super::wire::HranaError;
use crate::SqlFault;

/// The error's code; for a replica's error, the primary's if it can be recovered.
fn code_of(error: &HranaError) -> &str {
    match error.code.as_deref().unwrap_or("") {
        proxied::CODE => proxied::primary_code(&error.message).unwrap_or(proxied::CODE),
        code => code,
    }
}

/// The rejection of a batch of `events` that exceeds one of the server's limits, so that a smaller one is tried. A
/// response is the batch's fault only if it `returns_rows`: the server also limits the total size of all responses.
pub fn too_much(error: &HranaError, events: usize, returns_rows: bool) -> Option<Rejection> {
    match (code_of(error), events) {
        (code @ "TRANSACTION_TIMEOUT", 2..) => Some(Rejection::hold(code, &*error.message)),
        (code @ "RESPONSE_TOO_LARGE", 1..) if returns_rows => Some(Rejection::new(code, &*error.message)),
        _ => None,
    }
}

/// Sorts the error of a statement. One with an unspecific code is a rejection.
pub fn sort(error: &HranaError) -> SqlFault {
    by_code(error).unwrap_or_else(|| SqlFault::Rejected(rejection(error)))
}

/// The rejection for `error`, if the statement is at fault.
pub fn rejection(error: &HranaError) -> Rejection {
    Rejection::new(code_of(error), error.message.replace(['\n', '\r'], " "))
}

/// Sorts the error of a statement; `None` if its code does not say whose fault it is.
pub fn by_code(error: &HranaError) -> Option<SqlFault> {
    use UnavailableKind::{Busy, Connect, Denied, Server, Timeout};
    let code = code_of(error);
    let message = error.message.replace(['\n', '\r'], " ");
    let never = || Some(SqlFault::Rejected(Rejection::never(code, message.clone())));
    let unavailable = |kind| Some(SqlFault::Unavailable(Unavailable::new(kind, format!("{message} ({code})"))));
    match code {
        "SQL_PARSE_ERROR"
        | "SQL_NO_STATEMENT"
        | "SQL_MANY_STATEMENTS"
        | "ARGS_INVALID"
        | "ARGS_BOTH_POSITIONAL_AND_NAMED" => return never(),
        "TRANSACTION_TIMEOUT" => return unavailable(Timeout),
        "TRANSACTION_BUSY" => return unavailable(Busy),
        "BLOCKED" => return unavailable(Denied),
        "RESPONSE_TOO_LARGE" | "SCHEMA_MIGRATION_ERROR" | "INTERNAL" | "INTERNAL_ERROR" | "SERVER_ERROR" => {
            return unavailable(Server);
        }
        _ if code.starts_with("AUTH_") => return unavailable(Denied),
        _ if code.starts_with("STREAM_") || code.starts_with("SQL_STORE_") => return unavailable(Server),
        _ => {}
    }
    // Extended codes begin with their primary one: SQLITE_CONSTRAINT_UNIQUE, SQLITE_BUSY_SNAPSHOT.
    match code.strip_prefix("SQLITE_").map(|rest| rest.split('_').next().unwrap_or(rest)) {
        Some("CONSTRAINT" | "MISMATCH") => Some(SqlFault::Rejected(rejection(error))),
        Some("TOOBIG" | "RANGE" | "AUTH") => never(),
        Some("BUSY" | "LOCKED" | "PROTOCOL" | "SCHEMA" | "ABORT") => unavailable(Busy),
        Some("INTERRUPT") => unavailable(Timeout),
        Some("CANTOPEN" | "NOTFOUND") => unavailable(Connect),
        Some("PERM" | "READONLY") => unavailable(Denied),
        Some("FULL" | "IOERR" | "CORRUPT" | "NOTADB" | "NOMEM" | "INTERNAL" | "NOLFS" | "MISUSE" | "FORMAT") => {
            unavailable(Server)
        }
        _ => None,
    }
}

/// An error outside of any event's statement (BEGIN, COMMIT, the ledger): whatever it is, no event is at fault.
pub fn unavailable(error: &HranaError) -> Unavailable {
    match sort(error) {
        SqlFault::Unavailable(u) => u,
        SqlFault::Rejected(r) => Unavailable::new(UnavailableKind::Server, format!("{} ({})", r.message, r.code)),
    }
}

/// The kind of trouble that an HTTP status stands for.
pub fn by_status(status: u16) -> UnavailableKind {
    match status {
        401 | 403 | 407 | 300..=399 => UnavailableKind::Denied,
        408 => UnavailableKind::Timeout,
        429 => UnavailableKind::Throttled,
        425 => UnavailableKind::Busy,
        _ => UnavailableKind::Server,
    }
}

#[cfg(test)]
mod tests {
    use litepost_core::RetryHint;

    use super::*;

    fn class(code: &str) -> String {
        // The message would mislead whoever read it.
        match by_code(&HranaError { message: "no such table: database is locked".into(), code: Some(code.into()) }) {
            Some(SqlFault::Rejected(r)) if r.retry == RetryHint::Never => "never".into(),
            Some(SqlFault::Rejected(_)) => "rejected".into(),
            Some(SqlFault::Unavailable(u)) => format!("{:?}", u.kind),
            None => "unclear".into(),
        }
    }

    #[test]
    fn every_code_has_its_class() {
        for (code, expected) in [
            ("SQLITE_CONSTRAINT", "rejected"),
            ("SQLITE_CONSTRAINT_PRIMARYKEY", "rejected"),
            ("SQLITE_MISMATCH", "rejected"),
            ("SQLITE_TOOBIG", "never"),
            ("SQLITE_BUSY", "Busy"),
            ("SQLITE_BUSY_SNAPSHOT", "Busy"),
            ("SQLITE_LOCKED_SHAREDCACHE", "Busy"),
            ("SQLITE_IOERR_WRITE", "Server"),
            ("SQLITE_FULL", "Server"),
            ("SQLITE_READONLY", "Denied"),
            ("SQLITE_ERROR", "unclear"),
            ("SQLITE_UNKNOWN", "unclear"),
            ("SQL_INPUT_ERROR", "unclear"),
            ("BATCH_STEP_ERROR", "unclear"),
            ("", "unclear"),
            ("SQL_PARSE_ERROR", "never"),
            ("SQL_MANY_STATEMENTS", "never"),
            ("TRANSACTION_TIMEOUT", "Timeout"),
            ("TRANSACTION_BUSY", "Busy"),
            ("BLOCKED", "Denied"),
            ("SCHEMA_MIGRATION_ERROR", "Server"),
            ("STREAM_EXPIRED", "Server"),
            ("PROXY_ERROR", "unclear"),
        ] {
            assert_eq!(class(code), expected, "{code}");
        }
    }

    #[test]
    fn no_status_costs_an_event_an_attempt() {
        use UnavailableKind::{Denied, Server, Throttled, Timeout};
        for (status, kind) in [
            (302, Denied),
            (401, Denied),
            (403, Denied),
            (408, Timeout),
            (429, Throttled),
            (500, Server),
            (503, Server),
        ] {
            assert_eq!(by_status(status), kind, "{status}");
        }
    }
}
