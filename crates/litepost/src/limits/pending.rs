//! `max_pending_bytes`: a trigger that exists only while the limit is set.
//!
//! The trigger keeps a running total of bytes for each position, in the rows `bytes:SEQ` of `litepost_meta`. The pending
//! bytes are the newest total minus the total at the slowest cursor: two lookups, whatever the backlog. Each INSERT also
//! deletes a few totals that the cursors have passed.

use std::time::Duration;

use rusqlite::{Connection, OptionalExtension as _, TransactionBehavior};

use super::{BYTES_MIN, DOING};
use crate::error::{ErrorContext as _, StoreError};
use crate::log::newest;

const TRIGGER: &str = "litepost_outbox_max_pending_bytes";

/// The position after which events are pending.
pub(super) const SETTLED: &str =
    "coalesce((SELECT min(acked) FROM litepost_cursor), (SELECT min(seq) - 1 FROM litepost_outbox), 0)";

/// A backlog that precedes the limit gets about this many totals, so that storing them holds the lock briefly.
const INITIAL_TOTALS: i64 = 1_000;

/// Longer than SQLite's busy polling after one short transaction.
const PAUSE: Duration = Duration::from_millis(10);

pub(super) fn set(connection: &mut Connection, limit: Option<i64>) -> Result<(), StoreError> {
    let wanted = limit.map(trigger);
    let found = existing(connection)?;
    if found == wanted.as_ref().map(|trigger| format!("CREATE TRIGGER {trigger}")) {
        return Ok(());
    }
    let Some(wanted) = wanted else {
        connection.execute_batch(&format!("DROP TRIGGER IF EXISTS main.{TRIGGER}")).doing(DOING)?;
        return delete_totals(connection);
    };
    let mut totals = Vec::new();
    if found.is_none() {
        delete_totals(connection)?;
        totals.push((connection.query_row(&format!("SELECT {SETTLED}"), [], |row| row.get(0)).doing(DOING)?, 0));
        extend_totals(connection, &mut totals)?;
    }
    let tx = connection.transaction_with_behavior(TransactionBehavior::Immediate).doing(DOING)?;
    extend_totals(&tx, &mut totals)?;
    for total in totals {
        tx.prepare_cached(
            "INSERT OR REPLACE INTO main.litepost_meta VALUES (printf('bytes:%020d', ?1), CAST(?2 AS TEXT))",
        )
        .and_then(|mut s| s.execute(total))
        .doing(DOING)?;
    }
    crate::schema::change_own(&tx, &format!("DROP TRIGGER IF EXISTS main.{TRIGGER}; CREATE TRIGGER main.{wanted}"))
        .doing(DOING)?;
    tx.commit().doing(DOING)
}

fn existing(connection: &Connection) -> Result<Option<String>, StoreError> {
    connection
        .prepare_cached("SELECT sql FROM main.sqlite_schema WHERE type = 'trigger' AND name = ?1")
        .and_then(|mut s| s.query_row([TRIGGER], |row| row.get(0)).optional())
        .doing(DOING)
}

/// Continues `totals`, which are positions and running totals, to the end of the log.
fn extend_totals(connection: &Connection, totals: &mut Vec<(i64, i64)>) -> Result<(), StoreError> {
    let Some(&(mut seq, mut total)) = totals.last() else { return Ok(()) };
    let head = newest(connection)?.0;
    let step = 1 + (head - seq) / INITIAL_TOTALS;
    let sql = "SELECT coalesce(sum(octet_length(payload) + coalesce(octet_length(headers), 0)), 0) \
               FROM main.litepost_outbox WHERE seq > ?1 AND seq <= ?2";
    let mut statement = connection.prepare(sql).doing(DOING)?;
    while seq < head {
        let next = head.min(seq + step);
        total += statement.query_row([seq, next], |row| row.get::<_, i64>(0)).doing(DOING)?;
        seq = next;
        totals.push((seq, total));
    }
    Ok(())
}

fn delete_totals(connection: &Connection) -> Result<(), StoreError> {
    let sql = "DELETE FROM main.litepost_meta WHERE name IN \
               (SELECT name FROM main.litepost_meta WHERE name > 'bytes:' AND name < 'bytes;' LIMIT 2000)";
    while connection.execute(sql, []).doing(DOING)? > 0 {
        std::thread::sleep(PAUSE);
    }
    Ok(())
}

/// The limit minus the pending bytes, as the trigger computes them; `None` without a limit.
pub(crate) fn free_bytes(connection: &Connection) -> Result<Option<i64>, StoreError> {
    let Some(limit) = limit(connection)? else { return Ok(None) };
    let sql = format!("SELECT ?2 - ({})", pending_up_to("?1"));
    connection.query_row(&sql, [newest(connection)?.0, limit], |row| row.get(0)).doing("reading a size limit")
}

/// The events and bytes that can be added before half of `max_pending` or `max_pending_bytes` is used.
pub fn room_below_half(connection: &Connection) -> Result<(i64, i64), StoreError> {
    let settled: i64 = connection.query_row(&format!("SELECT {SETTLED}"), [], |row| row.get(0)).doing(DOING)?;
    let pending = newest(connection)?.0 - settled;
    let events = crate::schema::max_pending(connection)?.map(|limit| limit - limit / 2 - pending);
    let bytes = free_bytes(connection)?.zip(limit(connection)?).map(|(free, limit)| free - limit / 2);
    Ok((events.unwrap_or(i64::MAX), bytes.unwrap_or(i64::MAX)))
}

/// An SQL condition for triggers that must not fail: the outbox has moved, or may be full after `before` more small events.
///
/// It reads the limits from their triggers, so it follows later changes.
#[must_use]
pub fn refuses_next_event(before: &str) -> String {
    let newest = "coalesce((SELECT max(seq) FROM litepost_outbox), 0)";
    let blocked = "CASE WHEN instr(sql, 'litepost_blocked') \
        THEN (SELECT coalesce(sum(waiting), 0) FROM litepost_blocked WHERE state <> 'scheduled') ELSE 0 END";
    let limit = |name: &str| format!("CAST(substr(sql, instr(sql, '{name} is ') + length('{name} is ')) AS INTEGER)");
    format!(
        "EXISTS (SELECT 1 FROM sqlite_master WHERE CASE name WHEN 'litepost_moved_events' THEN 1 \
         WHEN 'litepost_outbox_max_pending' THEN {newest} - {SETTLED} + {blocked} + {before} >= {} \
         WHEN '{TRIGGER}' THEN {} + {before} * {BYTES_MIN} >= {} END)",
        limit("max_pending"),
        pending_up_to(newest),
        limit("max_pending_bytes")
    )
}

pub(super) fn limit(connection: &Connection) -> Result<Option<i64>, StoreError> {
    let parse = |sql: String| sql.split_once("max_pending_bytes is ")?.1.split_once(',')?.0.parse().ok();
    Ok(existing(connection)?.and_then(parse))
}

/// SQL for a column of the last total at or before `seq`.
fn last_up_to(column: &str, seq: &str) -> String {
    format!(
        "(SELECT {column} FROM litepost_meta WHERE name > 'bytes:' AND name <= printf('bytes:%020d', {seq}) \
         ORDER BY name DESC LIMIT 1)"
    )
}

/// SQL for the pending bytes up to `seq`.
fn pending_up_to(seq: &str) -> String {
    // After a rewind, the total at the cursor may be gone.
    let oldest = "(SELECT value FROM litepost_meta WHERE name > 'bytes:' AND name < 'bytes;' ORDER BY name LIMIT 1)";
    format!("coalesce({}, 0) - coalesce({}, {oldest}, 0)", last_up_to("value", seq), last_up_to("value", SETTLED))
}

/// The trigger from its name to its END. It runs after the INSERT, so that a duplicate is neither counted nor refused.
fn trigger(limit: i64) -> String {
    let newest = format!("coalesce({}, 0)", last_up_to("value", "NEW.seq - 1"));
    let (pending, settled_name) = (pending_up_to("NEW.seq - 1"), last_up_to("name", SETTLED));
    format!(
        "{TRIGGER} AFTER INSERT ON litepost_outbox BEGIN \
         SELECT RAISE(ABORT, 'litepost: outbox is full: max_pending_bytes is {limit}, \
         and at least that many bytes wait for delivery') WHERE {pending} >= {limit} AND NEW.topic NOT GLOB '$litepost.*'; \
         INSERT INTO litepost_meta (name, value) VALUES (printf('bytes:%020d', NEW.seq), \
         CAST({newest} + length(CAST(NEW.payload AS BLOB)) + coalesce(length(CAST(NEW.headers AS BLOB)), 0) AS TEXT)) \
         ON CONFLICT (name) DO UPDATE SET value = excluded.value; \
         DELETE FROM litepost_meta WHERE name IN \
         (SELECT name FROM litepost_meta WHERE name > 'bytes:' AND name < {settled_name} ORDER BY name LIMIT 4); END"
    )
}
