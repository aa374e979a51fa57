//! Looks at the dead letters. Read-only.

use litepost_core::{Millis, Seq};
pub use litepost_store::dead::{DeadCount, DeadFilter, DeadSummary};
use rusqlite::types::{Value, ValueRef};
use rusqlite::{Connection, OptionalExtension as _, Row, params};

use crate::error::{Doing as _, StoreError};

const DOING: &str = "reading the dead letters";

/// A dead letter with its body.
pub type DeadEvent = litepost_store::dead::DeadEvent<Value>;

/// The columns of a summary, as [`summary`] reads them.
macro_rules! select_summaries {
    ($rest:literal) => {
        concat!(
            "SELECT dead_id, destination, reason, attempts, error_code, error, dead_at, replayed_at, replayed_as, \
             discarded_at, seq, id, topic, key, type",
            $rest
        )
    };
}

macro_rules! list_ordered_by {
    ($order:literal) => {
        concat!(
            select_summaries!(
                " FROM main.litepost_dead WHERE dead_id > ?1 AND (?2 IS NULL OR destination = ?2) \
                 AND (?3 IS NULL OR topic = ?3) AND (?4 IS NULL OR key = ?4) AND (?5 IS NULL OR type = ?5) \
                 AND (?6 IS NULL OR reason = ?6) AND (?7 IS NULL OR error_code = ?7) \
                 AND (?8 IS NULL OR dead_at >= ?8) AND (?9 IS NULL OR dead_at < ?9) \
                 AND (?10 IS NULL OR (replayed_at IS NOT NULL OR discarded_at IS NOT NULL) = ?10) \
                 AND (?11 = '[]' OR dead_id IN (SELECT value FROM json_each(?11))) ORDER BY "
            ),
            $order,
            " LIMIT ?12"
        )
    };
}

/// The dead letters that `filter` names.
pub fn list(connection: &Connection, filter: &DeadFilter) -> Result<Vec<DeadSummary>, StoreError> {
    let ids = serde_json::Value::from(filter.ids.clone()).to_string();
    let sql = if filter.in_log_order { list_ordered_by!("seq, dead_id") } else { list_ordered_by!("dead_id") };
    let mut statement = connection.prepare_cached(sql).doing(DOING)?;
    let values = params![
        filter.after,
        filter.destination,
        filter.topic,
        filter.key,
        filter.kind,
        filter.reason,
        filter.error_code,
        filter.dead_since.map(|at| at.0),
        filter.dead_until.map(|at| at.0),
        filter.done,
        ids,
        filter.limit,
    ];
    statement.query_map(values, summary).and_then(Iterator::collect).doing(DOING)
}

/// How many dead letters of a destination nobody has dealt with.
pub(crate) fn open(connection: &Connection, destination: &str) -> Result<i64, StoreError> {
    connection
        .prepare_cached(
            "SELECT count(*) FROM main.litepost_dead WHERE destination = ?1 AND replayed_at IS NULL AND discarded_at IS NULL",
        )
        .and_then(|mut s| s.query_row([destination], |row| row.get(0)))
        .doing(DOING)
}

/// Counts the dead letters that were not replayed, by destination and reason.
pub fn by_reason(connection: &Connection) -> Result<Vec<DeadCount>, StoreError> {
    let mut statement = connection
        .prepare_cached(
            "SELECT destination, reason, count(*) FROM main.litepost_dead WHERE replayed_at IS NULL \
             GROUP BY destination, reason ORDER BY destination, reason",
        )
        .doing(DOING)?;
    statement
        .query_map([], |row| Ok(DeadCount { destination: row.get(0)?, reason: row.get(1)?, count: row.get(2)? }))
        .and_then(Iterator::collect)
        .doing(DOING)
}

/// One dead letter without its body.
pub(crate) fn summary_of(connection: &Connection, dead_id: i64) -> Result<Option<DeadSummary>, StoreError> {
    connection
        .prepare_cached(select_summaries!(" FROM main.litepost_dead WHERE dead_id = ?1"))
        .and_then(|mut statement| statement.query_row([dead_id], summary).optional())
        .doing(DOING)
}

/// One dead letter, whole; `None` when there is no such.
pub fn show(connection: &Connection, dead_id: i64) -> Result<Option<DeadEvent>, StoreError> {
    Ok(show_start(connection, dead_id, usize::MAX)?.map(|(letter, _)| letter))
}

/// Like [`show`], with at most the first `bytes_max` bytes of the payload. Also returns the payload's full size.
pub fn show_start(
    connection: &Connection,
    dead_id: i64,
    bytes_max: usize,
) -> Result<Option<(DeadEvent, usize)>, StoreError> {
    connection
        .prepare_cached(select_summaries!(
            ", payload, headers, version, source, created_at, dedup_key, deliver_after, expires_at \
             FROM main.litepost_dead WHERE dead_id = ?1"
        ))
        .and_then(|mut statement| {
            statement
                .query_row([dead_id], |row| {
                    let letter = DeadEvent {
                        summary: summary(row)?,
                        payload: payload_start(row, 15, bytes_max)?,
                        headers: text(row, 16)?,
                        version: row.get(17)?,
                        source: text(row, 18)?,
                        created_at: crate::contract::millis(row.get(19)?),
                        dedup_key: text(row, 20)?,
                        deliver_after: crate::stored::optional_time(row.get(21)?),
                        expires_at: crate::stored::optional_time(row.get(22)?),
                    };
                    Ok((letter, row.get_ref(15)?.as_bytes().map_or(0, <[u8]>::len)))
                })
                .optional()
        })
        .doing(DOING)
}

/// One dead letter without its body, and the size of its payload in bytes.
pub(crate) fn summary_and_size(
    connection: &Connection,
    dead_id: i64,
) -> Result<Option<(DeadSummary, i64)>, StoreError> {
    connection
        .prepare_cached(select_summaries!(", octet_length(payload) FROM main.litepost_dead WHERE dead_id = ?1"))
        .and_then(|mut s| s.query_row([dead_id], |row| Ok((summary(row)?, row.get(15)?))).optional())
        .doing(DOING)
}

/// Text that is no UTF-8 is what many an event is dead for: it is shown as near as Unicode can say it.
fn text(row: &Row<'_>, at: usize) -> rusqlite::Result<Option<String>> {
    Ok(row.get_ref(at)?.as_bytes_or_null()?.map(|bytes| String::from_utf8_lossy(bytes).into_owned()))
}

/// At most the first `bytes_max` bytes of a payload. Text ends at a character boundary; invalid text becomes a blob.
pub(crate) fn payload_start(row: &Row<'_>, at: usize, bytes_max: usize) -> rusqlite::Result<Value> {
    let value = row.get_ref(at)?;
    let (ValueRef::Text(all) | ValueRef::Blob(all)) = value else { return row.get(at) };
    let start = &all[..all.len().min(bytes_max)];
    Ok(match (value, std::str::from_utf8(start)) {
        (ValueRef::Text(_), Ok(text)) => Value::Text(text.to_owned()),
        (ValueRef::Text(_), Err(error)) if error.error_len().is_none() && start.len() < all.len() => {
            Value::Text(String::from_utf8_lossy(&start[..error.valid_up_to()]).into_owned())
        }
        _ => Value::Blob(start.to_vec()),
    })
}

fn summary(row: &Row<'_>) -> rusqlite::Result<DeadSummary> {
    Ok(DeadSummary {
        dead_id: row.get(0)?,
        destination: row.get(1)?,
        reason: row.get(2)?,
        attempts: row.get(3)?,
        error_code: row.get(4)?,
        error: row.get(5)?,
        dead_at: Millis(row.get(6)?),
        replayed_at: row.get::<_, Option<i64>>(7)?.map(Millis),
        replayed_as: row.get::<_, Option<i64>>(8)?.map(Seq),
        discarded_at: row.get::<_, Option<i64>>(9)?.map(Millis),
        seq: Seq(row.get(10)?),
        id: text(row, 11)?.unwrap_or_default(),
        topic: text(row, 12)?.unwrap_or_default(),
        key: text(row, 13)?,
        kind: text(row, 14)?.unwrap_or_default(),
    })
}
