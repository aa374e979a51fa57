//! Finds out whether `max_pending` or `max_pending_bytes` is reached.
//!
//! Invariant: it counts as their triggers do, and reads no events.

use litepost_store::health::ReachedLimit;
use litepost_store::meta;
use rusqlite::Connection;

use super::pending::{self, SETTLED_UPTO_SQL};
use crate::cached::CachedStatements as _;
use crate::error::StoreError;
use crate::{log, schema};

const DOING: &str = "checking whether the outbox is full";

/// The limit that would refuse the next event.
pub(crate) fn reached_limit(connection: &Connection) -> Result<Option<ReachedLimit>, StoreError> {
    // Most files have no limit, and finding a trigger scans the schema. So first look for the setting of `max_pending`,
    // or for the running totals (`bytes:…`) of `max_pending_bytes`.
    let sql = "SELECT 1 FROM main.litepost_meta WHERE name = ?1 OR (name > 'bytes:' AND name < 'bytes;')";
    if !connection.exists(DOING, sql, [meta::MAX_PENDING])? {
        return Ok(None);
    }

    if let Some(limit) = schema::max_pending(connection)? {
        // Count blocked events only if the limit's trigger does.
        let sql = "SELECT 1 FROM main.sqlite_schema WHERE name = ?1 AND instr(sql, 'litepost_blocked')";
        let counts_blocked = connection.exists(DOING, sql, [schema::MAX_PENDING_TRIGGER])?;
        let (pending_events, slowest_destinations) = largest_backlog(connection, counts_blocked)?;
        if pending_events >= limit {
            return Ok(Some(ReachedLimit::new(meta::MAX_PENDING, limit, slowest_destinations)));
        }
    }

    if pending::free_bytes(connection)?.is_none_or(|free_bytes| free_bytes > 0) {
        return Ok(None);
    }
    let counts_blocked = false;
    let (_, slowest_destinations) = largest_backlog(connection, counts_blocked)?;
    Ok(pending::read_limit(connection)?
        .map(|limit| ReachedLimit::new(meta::MAX_PENDING_BYTES, limit, slowest_destinations)))
}

/// The number of events in the largest backlog, and the destinations that have it. With `counts_blocked`, a backlog
/// includes the blocked events that the cursor has already passed.
fn largest_backlog(connection: &Connection, counts_blocked: bool) -> Result<(i64, Vec<String>), StoreError> {
    // Read first: outside a transaction, progress between the reads must not look like a backlog.
    let head = log::newest(connection)?.0;

    let sql = "SELECT destination, min(acked) - iif(?1, (SELECT coalesce(sum(waiting), 0) FROM main.litepost_blocked \
               WHERE destination = c.destination AND state <> 'scheduled'), 0) \
               FROM main.litepost_cursor AS c GROUP BY destination";
    let positions: Vec<(String, i64)> = connection.rows(DOING, sql, [counts_blocked], |row| row.try_into())?;
    let settled_upto = match positions.iter().map(|(_, position)| *position).min() {
        Some(position) => position,
        // No destination is registered, so the whole log is pending.
        None => connection.value(DOING, &format!("SELECT {SETTLED_UPTO_SQL}"), [])?,
    };

    let slowest_destinations =
        positions.into_iter().filter(|(_, position)| *position == settled_upto).map(|(name, _)| name);
    Ok((head - settled_upto, slowest_destinations.collect()))
}
