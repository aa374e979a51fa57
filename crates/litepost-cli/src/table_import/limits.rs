//! Compares the pending rows with the outbox's limits, so that an import that cannot finish does not start.

use litepost::limits::{DEFAULT_MAX_HEADER_BYTES, DEFAULT_MAX_PAYLOAD_BYTES};
use litepost::schema;
use litepost_store::meta;
use rusqlite::{Connection, OptionalExtension as _};

use super::REPEAT;
use crate::failure::CommandError;

/// The settings that limit the payload and the headers of one event, with their defaults.
const OF_EVENT: [(&str, i64); 2] =
    [(meta::MAX_PAYLOAD_BYTES, DEFAULT_MAX_PAYLOAD_BYTES), (meta::MAX_HEADER_BYTES, DEFAULT_MAX_HEADER_BYTES)];

/// An SQL condition: a payload and its headers are within their limits.
pub(crate) fn event_fits([payload, headers]: [&str; 2]) -> String {
    let fits = |(value, (name, default)): (&str, (&str, i64))| {
        format!(
            "coalesce(length(CAST({value} AS BLOB)), 0) <= \
             coalesce((SELECT CAST(value AS INTEGER) FROM litepost_meta WHERE name = '{name}'), {default})"
        )
    };
    [payload, headers].into_iter().zip(OF_EVENT).map(fits).collect::<Vec<_>>().join(" AND ")
}

/// The limits of one event, with their values.
pub(crate) fn of_event(outbox: Option<&Connection>) -> rusqlite::Result<[(&'static str, i64); 2]> {
    let mut limits = OF_EVENT;
    let Some(outbox) = outbox else { return Ok(limits) };
    for (name, limit) in &mut limits {
        let sql = "SELECT CAST(value AS INTEGER) FROM main.litepost_meta WHERE name = ?1";
        *limit = outbox.query_row(sql, [*name], |row| row.get(0)).optional()?.unwrap_or(*limit);
    }
    Ok(limits)
}

/// Refuses a backlog that does not fit. Exempting it would fill the outbox, and enqueueing would fail.
pub(crate) fn require_room(outbox: &Connection, pending: u64, pending_bytes: i64) -> Result<(), CommandError> {
    if pending == 0 {
        return Ok(());
    }
    let size = "length(CAST(payload AS BLOB)) + coalesce(length(CAST(headers AS BLOB)), 0)";
    for (name, limit, per_event, added) in [
        ("max_pending", schema::max_pending(outbox)?, "1", i64::try_from(pending).unwrap_or(i64::MAX)),
        ("max_pending_bytes", max_pending_bytes(outbox)?, size, pending_bytes),
    ] {
        let Some(limit) = limit else { continue };
        let sql = format!(
            "SELECT coalesce(sum({per_event}), 0) FROM main.litepost_outbox \
             WHERE seq > coalesce((SELECT min(acked) FROM main.litepost_cursor), 0)"
        );
        let needed = added.saturating_add(outbox.query_row(&sql, [], |row| row.get(0))?);
        if needed > limit {
            return Err(CommandError::user(
                format!(
                    "the pending rows do not fit into the outbox: {name} is {limit}, and the import needs {needed}"
                ),
                format!("raise {name}, with room for new events, and run `litepost migrate`; {REPEAT}"),
            ));
        }
    }
    Ok(())
}

/// The limit is stored only in its trigger's message.
fn max_pending_bytes(outbox: &Connection) -> rusqlite::Result<Option<i64>> {
    let sql = "SELECT CAST(substr(sql, instr(sql, ?1) + length(?1)) AS INTEGER) FROM main.sqlite_schema \
        WHERE name = 'litepost_outbox_max_pending_bytes'";
    outbox.query_row(sql, ["max_pending_bytes is "], |row| row.get(0)).optional()
}
