//! What MySQL's and MariaDB's errors mean for delivery: by error number, never by message text.

use litepost_connect::one_line;
use litepost_core::{Rejection, Unavailable, UnavailableKind};
use mysql_async::{DriverError, Error};

use crate::SqlFault;

/// Sorts an error of the driver.
pub fn sort(error: &Error) -> SqlFault {
    match error {
        Error::Server(e) => by_number(e.code, &e.state, &e.message),
        // The driver reads the text once more for parameters, and what it finds is no fault of the connection's.
        Error::Driver(DriverError::Params(_) | DriverError::MixedParams | DriverError::StmtParamsMismatch { .. }) => {
            SqlFault::Rejected(Rejection::never("bind", one_line(error)))
        }
        _ => SqlFault::Unavailable(Unavailable::new(UnavailableKind::Connect, one_line(error))),
    }
}

/// Sorts the error of an event's statement. A database that only this statement names holds its key, not the lane.
pub fn of_statement(error: &Error) -> SqlFault {
    match error {
        Error::Server(e) if matches!(e.code, 1044 | 1049) => {
            SqlFault::Rejected(Rejection::hold(e.code.to_string(), &*e.message))
        }
        other => sort(other),
    }
}

/// DDL under a running statement (three kinds); too many threads, prepared statements or transactions; TiDB's schema changes and
/// write conflicts.
const PASSING: &[u16] = &[1412, 1615, 1243, 1135, 1461, 1637, 8022, 8027, 8028];
/// The binary log cannot be written, or not in its format; the AUTO_INCREMENT counter cannot be read; a damaged index.
const BROKEN: &[u16] = &[1598, 1665, 1666, 1467, 1712, 1817];
/// Missing: a partition (four kinds), an index, a tablespace, a view's table or definer, a function, an engine, a time zone, a
/// privilege.
const MISSING_TOO: &[u16] =
    &[1526, 1591, 1735, 1748, 1176, 1191, 1812, 1814, 1932, 1356, 1449, 1630, 1286, 1298, 1227, 1109];
/// A limit of one transaction or statement: the binary log's caches, the lock table, the thread's stack, memory, temporary space.
/// The events before it commit, and it is tried again in a smaller transaction.
const EXHAUSTED: &[u16] = &[1197, 1705, 1206, 1436, 3170, 3675, 4081, 4082];
/// Lock wait, deadlock, too many connections (of the server, of the user), record changed since read; a group of MySQLs whose
/// members wait for each other.
const BUSY: &[u16] = &[1205, 1213, 1040, 1203, 1226, 1020, 3572, 3781, 3797, 3798];
/// Shutting down, connection killed, gone away, lost, aborted, idle for too long, packets out of order.
const GONE: &[u16] = &[1053, 1927, 2006, 2013, 1152, 1158, 1159, 1160, 1161, 1184, 3168, 3169, 4031, 1043];
/// Statement time exceeded, query interrupted.
const LATE: &[u16] = &[1969, 3024, 1317];
/// Read-only (failover; the server, InnoDB, the database), offline, disk full, out of memory or resources, table full, internal
/// errors of InnoDB; a member that its group lets write nothing; the server's own files: not made, not found, not read, not
/// written, locked, damaged.
const UNABLE: &[u16] = &[
    1290, 1792, 1836, 1874, 3989, 3032, 1021, 1037, 1038, 1041, 3015, 1114, 1030, 1180, 1181, 3782, 3783, 3796, 3799,
    1004, 1016, 1017, 1018, 1023, 1024, 1026, 1034, 1035, 1194, 1195, 1877,
];
/// Access denied to the server or the database, unknown database, host blocked, account locked, password expired, TLS wanted.
const DENIED: &[u16] = &[1044, 1045, 1049, 1129, 1130, 1698, 1820, 1862, 3118, 3159, 3955];
/// Missing: table, column, routine; and the right to use one. A table without the primary key that a group wants; a commit that a
/// group refuses, be it that the member is not ready or that the transaction is too large for it: whose fault that is, the parts of
/// the batch show. And the error that has no number of its own, which a function's argument can bring about as well.
const MISSING: &[u16] = &[1146, 1054, 1305, 1142, 1143, 1370, 3098, 3100, 1105];
/// Syntax; not preparable; too many parameters.
const WRONG: &[u16] = &[1064, 1149, 1295, 1390];

fn by_number(code: u16, state: &str, message: &str) -> SqlFault {
    use UnavailableKind::{Busy, Connect, Denied, Server, Timeout};
    let unavailable = |kind| SqlFault::Unavailable(Unavailable::new(kind, format!("{message} ({code})")));
    let name = code.to_string();
    // A trigger's SIGNAL may carry any number.
    if state.starts_with("45") {
        return SqlFault::Rejected(Rejection::new(name, message));
    }
    let kinds = [(BUSY, Busy), (GONE, Connect), (LATE, Timeout), (UNABLE, Server), (DENIED, Denied)];
    for (codes, kind) in kinds.into_iter().chain([(PASSING, Busy), (BROKEN, Server)]) {
        if codes.contains(&code) {
            return unavailable(kind);
        }
    }
    match code {
        // Those of the operating system, as they come from temporary files (28: no space).
        1..=999 => unavailable(Server),
        // A client library's errors, passed on by a proxy; ProxySQL's own, and those of TiDB's storage.
        2000..=2999 | 9000..=9099 => unavailable(Connect),
        _ if [MISSING, MISSING_TOO, EXHAUSTED].iter().any(|codes| codes.contains(&code)) => {
            SqlFault::Rejected(Rejection::hold(name, message))
        }
        _ if WRONG.contains(&code) => SqlFault::Rejected(Rejection::never(name, message)),
        _ if state.starts_with("08") => unavailable(Connect),
        _ if state.starts_with("40") => unavailable(Busy),
        _ => SqlFault::Rejected(Rejection::new(name, message)),
    }
}

#[cfg(test)]
mod tests {
    use litepost_core::RetryHint;

    use super::*;

    #[test]
    fn only_what_is_wrong_with_the_event_is_rejected() {
        for (code, kind) in [
            (1205, UnavailableKind::Busy),
            (1213, UnavailableKind::Busy),
            (1040, UnavailableKind::Busy),
            (1290, UnavailableKind::Server),
            (2006, UnavailableKind::Connect),
            (1053, UnavailableKind::Connect),
            (2, UnavailableKind::Server),
            (28, UnavailableKind::Server),
            (1017, UnavailableKind::Server),
            (1026, UnavailableKind::Server),
            (1045, UnavailableKind::Denied),
            (3783, UnavailableKind::Server),
            (4031, UnavailableKind::Connect),
            (1461, UnavailableKind::Busy),
            (1615, UnavailableKind::Busy),
            (2003, UnavailableKind::Connect),
            (9001, UnavailableKind::Connect),
        ] {
            assert!(matches!(by_number(code, "HY000", "m"), SqlFault::Unavailable(u) if u.kind == kind), "{code}");
        }
        for (code, retry) in [
            (1062, RetryHint::Policy),
            (1366, RetryHint::Policy),
            (3819, RetryHint::Policy),
            (4025, RetryHint::Policy),
            // MariaDB: an expression that cannot be evaluated. MySQL has other errors with this number.
            (4027, RetryHint::Policy),
            (1064, RetryHint::Never),
            (1146, RetryHint::Hold),
            (1054, RetryHint::Hold),
            (3100, RetryHint::Hold),
            (1105, RetryHint::Hold),
            (1526, RetryHint::Hold),
            (1197, RetryHint::Hold),
            (1390, RetryHint::Never),
        ] {
            assert!(matches!(by_number(code, "42000", "m"), SqlFault::Rejected(r) if r.retry == retry), "{code}");
        }
        // What the driver finds in the text of one statement ends no connection.
        let found = Error::Driver(DriverError::MixedParams);
        assert!(matches!(sort(&found), SqlFault::Rejected(r) if r.retry == RetryHint::Never));
    }
}
