//! What PostgreSQL's errors mean for delivery: by SQLSTATE, and by the reporting routine where a code has several causes.

use litepost_connect::one_line;
use litepost_core::{Rejection, Unavailable, UnavailableKind};
use tokio_postgres::error::{DbError, Severity};

use crate::SqlFault;

/// Sorts an error of the driver.
pub fn sort(error: &tokio_postgres::Error) -> SqlFault {
    let message = one_line(error);
    match error.as_db_error() {
        Some(db) => {
            let message = match (db.constraint(), db.detail()) {
                (Some(constraint), _) => format!("{} (constraint {constraint})", db.message()),
                _ => db.message().to_owned(),
            };
            by_cause(db, message)
        }
        // The words of rustls; its error is deep in those of others.
        None if message.contains("invalid peer certificate") => {
            let ways = "name the host as its certificate does, and give its authority with sslrootcert in the URL";
            SqlFault::Unavailable(Unavailable::new(UnavailableKind::Denied, format!("{message}; {ways}")))
        }
        None => SqlFault::Unavailable(Unavailable::new(UnavailableKind::Connect, message)),
    }
}

/// An error while connecting, for which no event is at fault.
pub fn refused(error: &tokio_postgres::Error) -> Unavailable {
    let said = one_line(error);
    // PgBouncer reports a failed login as a protocol violation, and the driver reports a missing password without a code.
    let failed = ["authentication failed", "no such user", "password missing"].iter().any(|words| said.contains(words));
    match sort(error) {
        SqlFault::Unavailable(u) if failed && u.kind != UnavailableKind::Denied => {
            Unavailable::new(UnavailableKind::Denied, format!("{}: the login was refused (28000)", u.message))
        }
        SqlFault::Unavailable(u) => u,
        SqlFault::Rejected(r) => Unavailable::new(UnavailableKind::Denied, format!("{} ({})", r.message, r.code)),
    }
}

/// Routine names, unlike messages, are not translated.
fn by_cause(error: &DbError, message: String) -> SqlFault {
    let state = error.code().code();
    let server = |message: &str| {
        SqlFault::Unavailable(Unavailable::new(UnavailableKind::Server, format!("{message} ({state})")))
    };
    match (state, error.routine().unwrap_or_default()) {
        // No partition takes the row yet.
        ("23514", "ExecFindPartition") => SqlFault::Rejected(Rejection::hold(state, message)),
        // Wraparound protection, or a table at its size limit.
        ("54000", "GetNewTransactionId" | "GetNewMultiXactId" | "mdextend" | "mdzeroextend") => server(&message),
        // The event relies on the session of an earlier one.
        ("55000", "lastval" | "currval_oid") => SqlFault::Rejected(Rejection::new(state, message)),
        _ => match by_state(state, message) {
            // The server or a pooler has ended the connection.
            SqlFault::Rejected(r)
                if error.parsed_severity() != Some(Severity::Error) && error.severity() != "ERROR" =>
            {
                server(&r.message)
            }
            fault => fault,
        },
    }
}

fn by_state(state: &str, message: String) -> SqlFault {
    use UnavailableKind::{Busy, Connect, Denied, Server, Timeout};
    let unavailable = |kind| SqlFault::Unavailable(Unavailable::new(kind, format!("{message} ({state})")));
    match state {
        // The one member of class 40 that a retry cannot cure.
        "40002" => SqlFault::Rejected(Rejection::new(state, message)),
        // A pooler has lost a statement or handed over a failed transaction; lock not available, too many connections, old snapshot.
        "26000" | "25P02" | "55P03" | "53300" | "72000" => unavailable(Busy),
        "57014" | "25P03" | "25P04" | "57P05" => unavailable(Timeout),
        "25006" => unavailable(Server),
        "3D000" | "0P000" => unavailable(Denied),
        // Missing: table, column, schema, function, type, the index of ON CONFLICT; and the right to use one.
        "42P01" | "42703" | "3F000" | "42883" | "42704" | "42501" | "42P10" => {
            SqlFault::Rejected(Rejection::hold(state, message))
        }
        // An internal error in this statement (an extension's, as a rule); the others of its class are about the server's data.
        // Also an exhausted sequence, and names that another client of a pool has left behind.
        "XX000" | "2200H" | "42P05" | "42P03" => SqlFault::Rejected(Rejection::hold(state, message)),
        // A syntax error; a statement that cannot run in a transaction.
        "42601" | "25001" => SqlFault::Rejected(Rejection::never(state, message)),
        _ => match state.get(..2) {
            Some("08") => unavailable(Connect),
            Some("40") => unavailable(Busy),
            Some("28") => unavailable(Denied),
            Some("53" | "57" | "58" | "XX" | "F0") => unavailable(Server),
            // An object is in use or not ready (no replica identity, an uncommitted enum value); a foreign server fails.
            Some("55" | "HV") => SqlFault::Rejected(Rejection::hold(state, message)),
            _ => SqlFault::Rejected(Rejection::new(state, message)),
        },
    }
}

#[cfg(test)]
mod tests {
    use litepost_core::RetryHint;

    use super::*;

    #[test]
    fn only_what_is_wrong_with_the_event_is_rejected() {
        for (state, kind) in [
            ("08006", UnavailableKind::Connect),
            ("40001", UnavailableKind::Busy),
            ("40P01", UnavailableKind::Busy),
            ("55P03", UnavailableKind::Busy),
            ("53300", UnavailableKind::Busy),
            ("57P01", UnavailableKind::Server),
            ("57P03", UnavailableKind::Server),
            ("53100", UnavailableKind::Server),
            ("25006", UnavailableKind::Server),
            ("XX001", UnavailableKind::Server),
            ("57014", UnavailableKind::Timeout),
            ("72000", UnavailableKind::Busy),
            ("28P01", UnavailableKind::Denied),
        ] {
            assert!(matches!(by_state(state, "m".into()), SqlFault::Unavailable(u) if u.kind == kind), "{state}");
        }
        for (state, retry) in [
            ("23505", RetryHint::Policy),
            ("22P02", RetryHint::Policy),
            ("42601", RetryHint::Never),
            ("42P01", RetryHint::Hold),
            ("42703", RetryHint::Hold),
            ("XX000", RetryHint::Hold),
            ("2200H", RetryHint::Hold),
            ("55000", RetryHint::Hold),
            ("HV00N", RetryHint::Hold),
            ("25001", RetryHint::Never),
        ] {
            assert!(matches!(by_state(state, "m".into()), SqlFault::Rejected(r) if r.retry == retry), "{state}");
        }
    }
}
