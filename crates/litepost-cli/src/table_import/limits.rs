//! Compares the pending rows with the outbox's limits, so that an import that cannot finish does not start.

use litepost::limits::{DEFAULT_MAX_HEADER_BYTES, DEFAULT_MAX_PAYLOAD_BYTES};
use litepost::schema;
use litepost_core::hint;
use litepost_store::meta;
use rusqlite::{Connection, OptionalExtension as _};

use super::REPEAT_HINT;
use crate::failure::CommandError;

/// The settings that limit the payload and the headers of one event, with their defaults.
const DEFAULT_EVENT_LIMITS: [(&str, i64); 2] =
    [(meta::MAX_PAYLOAD_BYTES, DEFAULT_MAX_PAYLOAD_BYTES), (meta::MAX_HEADER_BYTES, DEFAULT_MAX_HEADER_BYTES)];

/// An SQL condition: a payload and its headers are within their limits.
pub(crate) fn event_fits_sql([payload, headers]: [&str; 2]) -> String {
    let fits_limit = |(value, (setting, default)): (&str, (&str, i64))| {
        format!(
            "coalesce(length(CAST({value} AS BLOB)), 0) <= \
             coalesce((SELECT CAST(value AS INTEGER) FROM litepost_meta WHERE name = '{setting}'), {default})"
        )
    };
    [payload, headers].into_iter().zip(DEFAULT_EVENT_LIMITS).map(fits_limit).collect::<Vec<_>>().join(" AND ")
}

/// The setting's name and the limit in bytes, for an event's payload and for its headers. The default applies unless
/// the outbox stores another value.
pub(crate) fn read_event_limits(outbox: Option<&Connection>) -> rusqlite::Result<[(&'static str, i64); 2]> {
    let mut limits = DEFAULT_EVENT_LIMITS;
    let Some(outbox) = outbox else { return Ok(limits) };

    for (setting, limit) in &mut limits {
        let sql = "SELECT CAST(value AS INTEGER) FROM main.litepost_meta WHERE name = ?1";
        *limit = outbox.query_row(sql, [*setting], |row| row.get(0)).optional()?.unwrap_or(*limit);
    }
    Ok(limits)
}

/// Fails if the rows to import would exceed the outbox's limit on pending events or bytes. Importing them anyway would
/// fill the outbox, and the application could no longer enqueue.
pub(crate) fn require_room(outbox: &Connection, pending_rows: u64, pending_bytes: i64) -> Result<(), CommandError> {
    if pending_rows == 0 {
        return Ok(());
    }

    let event_bytes_sql = "length(CAST(payload AS BLOB)) + coalesce(length(CAST(headers AS BLOB)), 0)";
    for (setting, limit, usage_per_event_sql, imported_usage) in [
        ("max_pending", schema::max_pending(outbox)?, "1", i64::try_from(pending_rows).unwrap_or(i64::MAX)),
        ("max_pending_bytes", read_max_pending_bytes(outbox)?, event_bytes_sql, pending_bytes),
    ] {
        let Some(limit) = limit else { continue };

        // The events after the lowest cursor count towards the limit already.
        let sql = format!(
            "SELECT coalesce(sum({usage_per_event_sql}), 0) FROM main.litepost_outbox \
             WHERE seq > coalesce((SELECT min(acked) FROM main.litepost_cursor), 0)"
        );
        let current_usage = outbox.query_row(&sql, [], |row| row.get(0))?;
        let total_usage = imported_usage.saturating_add(current_usage);
        if total_usage > limit {
            return Err(CommandError::user(
                format!(
                    "the pending rows do not fit into the outbox: {setting} is {limit}, and the import needs {total_usage}"
                ),
                hint!("raise {setting}, with room for new events, and run `litepost migrate`; {REPEAT_HINT}"),
            ));
        }
    }
    Ok(())
}

/// The limit is stored only in its trigger's message.
fn read_max_pending_bytes(outbox: &Connection) -> rusqlite::Result<Option<i64>> {
    let sql = "SELECT CAST(substr(sql, instr(sql, ?1) + length(?1)) AS INTEGER) FROM main.sqlite_schema \
        WHERE name = 'litepost_outbox_max_pending_bytes'";
    outbox.query_row(sql, ["max_pending_bytes is "], |row| row.get(0)).optional()
}
