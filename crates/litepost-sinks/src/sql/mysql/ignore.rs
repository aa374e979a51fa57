//! Finds the values that `INSERT IGNORE` and `UPDATE IGNORE` have changed.
//!
//! Called by the session. IGNORE turns the errors of strict mode into warnings and stores a cut or clamped value.
//! Invariant: rows that IGNORE skips (duplicates) are accepted; a changed value is the event's error.

use litepost_core::Rejection;
use litepost_sql::SqlFault;
use litepost_sql::mysql::errors::sort as classify_error;
use mysql_async::Conn;
use mysql_async::prelude::Queryable as _;

/// NULL in a NOT NULL column, out of range, truncated, incorrect value (three kinds), too long.
const CHANGED_VALUE_CODES: [u16; 7] = [1048, 1264, 1265, 1292, 1366, 1367, 1406];

/// Whether a statement may have the modifier IGNORE.
pub(super) fn may_have_ignore(sql: &str) -> bool {
    sql.split(|c: char| !c.is_ascii_alphanumeric() && c != '_').any(|word| word.eq_ignore_ascii_case("IGNORE"))
}

/// Reads the warnings of the statement that was just executed, and rejects it if IGNORE has changed a value.
pub(super) async fn reject_changed_values(conn: &mut Conn, has_several_events: bool) -> Result<(), SqlFault> {
    let warning_count = usize::from(conn.get_warnings());
    let warnings: Vec<(String, u16, Vec<u8>)> =
        conn.query("SHOW WARNINGS").await.map_err(|error| classify_error(&error))?;

    let changed_value_warning =
        warnings.iter().find(|(level, code, _)| level != "Note" && CHANGED_VALUE_CODES.contains(code));
    if let Some((_, code, message)) = changed_value_warning {
        let message = format!("{}; IGNORE would store a changed value", String::from_utf8_lossy(message));
        return Err(SqlFault::Rejected(Rejection::new(code.to_string(), message)));
    }

    // The server lists only `max_error_count` of them. The caller sends the events again, one by one.
    if has_several_events && warnings.len() < warning_count {
        return Err(SqlFault::Rejected(Rejection::hold("warnings", "the server did not list all warnings")));
    }
    Ok(())
}
