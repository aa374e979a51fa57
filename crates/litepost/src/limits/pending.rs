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

const TRIGGER_NAME: &str = "litepost_outbox_max_pending_bytes";

/// The position after which events are pending.
pub(super) const SETTLED_UPTO_SQL: &str =
    "coalesce((SELECT min(acked) FROM litepost_cursor), (SELECT min(seq) - 1 FROM litepost_outbox), 0)";

/// A backlog that precedes the limit gets about this many totals, so that storing them holds the lock briefly.
const INITIAL_TOTALS: i64 = 1_000;

/// Longer than SQLite's busy polling after one short transaction.
const PAUSE_BETWEEN_DELETES: Duration = Duration::from_millis(10);

/// Creates, replaces or drops the trigger that enforces `max_pending_bytes`.
pub(super) fn set_limit(connection: &mut Connection, limit_bytes: Option<i64>) -> Result<(), StoreError> {
    let new_trigger = limit_bytes.map(trigger_definition);
    let stored_trigger = read_trigger_sql(connection)?;
    if stored_trigger == new_trigger.as_ref().map(|trigger| format!("CREATE TRIGGER {trigger}")) {
        return Ok(());
    }

    let Some(new_trigger) = new_trigger else {
        connection.execute_batch(&format!("DROP TRIGGER IF EXISTS main.{TRIGGER_NAME}")).doing(DOING)?;
        return delete_totals(connection);
    };

    // A first trigger needs running totals of bytes for the backlog. Compute most of them without the write lock.
    let mut running_totals = Vec::new();
    if stored_trigger.is_none() {
        delete_totals(connection)?;
        let settled_upto =
            connection.query_row(&format!("SELECT {SETTLED_UPTO_SQL}"), [], |row| row.get(0)).doing(DOING)?;
        running_totals.push((settled_upto, 0));
        extend_totals(connection, &mut running_totals)?;
    }

    // Under the lock, add the events that were enqueued meanwhile.
    let tx = connection.transaction_with_behavior(TransactionBehavior::Immediate).doing(DOING)?;
    extend_totals(&tx, &mut running_totals)?;
    for seq_and_total in running_totals {
        tx.prepare_cached(
            "INSERT OR REPLACE INTO main.litepost_meta VALUES (printf('bytes:%020d', ?1), CAST(?2 AS TEXT))",
        )
        .and_then(|mut statement| statement.execute(seq_and_total))
        .doing(DOING)?;
    }

    // `change_own` runs the SQL so that change capture does not take it for a migration by the application.
    crate::schema::change_own(
        &tx,
        &format!("DROP TRIGGER IF EXISTS main.{TRIGGER_NAME}; CREATE TRIGGER main.{new_trigger}"),
    )
    .doing(DOING)?;
    tx.commit().doing(DOING)
}

fn read_trigger_sql(connection: &Connection) -> Result<Option<String>, StoreError> {
    connection
        .prepare_cached("SELECT sql FROM main.sqlite_schema WHERE type = 'trigger' AND name = ?1")
        .and_then(|mut statement| statement.query_row([TRIGGER_NAME], |row| row.get(0)).optional())
        .doing(DOING)
}

/// Continues `totals`, which are positions and running totals, to the end of the log.
fn extend_totals(connection: &Connection, totals: &mut Vec<(i64, i64)>) -> Result<(), StoreError> {
    let Some(&(mut seq, mut total_bytes)) = totals.last() else { return Ok(()) };
    let head = newest(connection)?.0;
    // A long backlog gets about `INITIAL_TOTALS` totals instead of one per event.
    let events_per_total = 1 + (head - seq) / INITIAL_TOTALS;

    let sql = "SELECT coalesce(sum(octet_length(payload) + coalesce(octet_length(headers), 0)), 0) \
               FROM main.litepost_outbox WHERE seq > ?1 AND seq <= ?2";
    let mut statement = connection.prepare(sql).doing(DOING)?;
    while seq < head {
        let next_seq = head.min(seq + events_per_total);
        total_bytes += statement.query_row([seq, next_seq], |row| row.get::<_, i64>(0)).doing(DOING)?;
        seq = next_seq;
        totals.push((seq, total_bytes));
    }
    Ok(())
}

/// Deletes the running totals in small transactions, with pauses in which other writers can take the lock.
fn delete_totals(connection: &Connection) -> Result<(), StoreError> {
    let sql = "DELETE FROM main.litepost_meta WHERE name IN \
               (SELECT name FROM main.litepost_meta WHERE name > 'bytes:' AND name < 'bytes;' LIMIT 2000)";
    while connection.execute(sql, []).doing(DOING)? > 0 {
        std::thread::sleep(PAUSE_BETWEEN_DELETES);
    }
    Ok(())
}

/// The limit minus the pending bytes, as the trigger computes them; `None` without a limit.
pub(crate) fn free_bytes(connection: &Connection) -> Result<Option<i64>, StoreError> {
    let Some(limit) = read_limit(connection)? else { return Ok(None) };
    let sql = format!("SELECT ?2 - ({})", pending_bytes_sql("?1"));
    let head = newest(connection)?;
    connection.query_row(&sql, [head.0, limit], |row| row.get(0)).doing("reading a size limit")
}

/// The events and bytes that can be added before half of `max_pending` or `max_pending_bytes` is used.
pub fn room_below_half(connection: &Connection) -> Result<(i64, i64), StoreError> {
    let settled_upto: i64 =
        connection.query_row(&format!("SELECT {SETTLED_UPTO_SQL}"), [], |row| row.get(0)).doing(DOING)?;
    let pending_events = newest(connection)?.0 - settled_upto;

    let event_room = crate::schema::max_pending(connection)?.map(|limit| limit - limit / 2 - pending_events);
    let byte_room =
        free_bytes(connection)?.zip(read_limit(connection)?).map(|(free_bytes, limit)| free_bytes - limit / 2);
    Ok((event_room.unwrap_or(i64::MAX), byte_room.unwrap_or(i64::MAX)))
}

/// An SQL condition that holds if an enqueue may be refused: the outbox has moved to another store, or may be full
/// after `preceding_events` (an SQL expression) more small events. It is for triggers that must not fail.
///
/// Each refusal comes from a trigger. The condition reads their text in `sqlite_master`, so it follows later changes.
#[must_use]
pub fn refuses_next_event(preceding_events: &str) -> String {
    let head_sql = "coalesce((SELECT max(seq) FROM litepost_outbox), 0)";
    // Blocked events count toward `max_pending` only if its trigger's text counts them.
    let blocked_events_sql = "CASE WHEN instr(sql, 'litepost_blocked') \
        THEN (SELECT coalesce(sum(waiting), 0) FROM litepost_blocked WHERE state <> 'scheduled') ELSE 0 END";
    let small_event_bytes = BYTES_MIN;
    // Extracts the number from the error message in the trigger's text.
    let limit_sql =
        |name: &str| format!("CAST(substr(sql, instr(sql, '{name} is ') + length('{name} is ')) AS INTEGER)");

    format!(
        "EXISTS (SELECT 1 FROM sqlite_master WHERE CASE name WHEN 'litepost_moved_events' THEN 1 \
         WHEN 'litepost_outbox_max_pending' THEN {head_sql} - {SETTLED_UPTO_SQL} + {blocked_events_sql} + {preceding_events} >= {} \
         WHEN '{TRIGGER_NAME}' THEN {} + {preceding_events} * {small_event_bytes} >= {} END)",
        limit_sql("max_pending"),
        pending_bytes_sql(head_sql),
        limit_sql("max_pending_bytes")
    )
}

/// The value of `max_pending_bytes`, taken from the error message in its trigger.
pub(super) fn read_limit(connection: &Connection) -> Result<Option<i64>, StoreError> {
    let parse_limit = |sql: String| {
        let (_, rest) = sql.split_once("max_pending_bytes is ")?;
        let (number, _) = rest.split_once(',')?;
        number.parse().ok()
    };
    Ok(read_trigger_sql(connection)?.and_then(parse_limit))
}

/// SQL for a column of the last total at or before `seq`.
fn running_total_at_sql(column: &str, seq: &str) -> String {
    format!(
        "(SELECT {column} FROM litepost_meta WHERE name > 'bytes:' AND name <= printf('bytes:%020d', {seq}) \
         ORDER BY name DESC LIMIT 1)"
    )
}

/// SQL for the pending bytes up to `seq`.
fn pending_bytes_sql(seq: &str) -> String {
    // After a rewind, the total at the cursor may be gone.
    let oldest_total =
        "(SELECT value FROM litepost_meta WHERE name > 'bytes:' AND name < 'bytes;' ORDER BY name LIMIT 1)";
    format!(
        "coalesce({}, 0) - coalesce({}, {oldest_total}, 0)",
        running_total_at_sql("value", seq),
        running_total_at_sql("value", SETTLED_UPTO_SQL)
    )
}

/// The text after `CREATE TRIGGER` of the trigger that enforces `max_pending_bytes`. It runs after the INSERT, so that
/// a duplicate is neither counted nor refused. litepost's internal topics are never refused.
fn trigger_definition(limit: i64) -> String {
    let previous_total = format!("coalesce({}, 0)", running_total_at_sql("value", "NEW.seq - 1"));
    let pending_bytes = pending_bytes_sql("NEW.seq - 1");
    let settled_total_name = running_total_at_sql("name", SETTLED_UPTO_SQL);

    // The trigger refuses the event if the outbox is full, stores the new running total of bytes as `bytes:SEQ`, and
    // deletes a few totals that every cursor has passed.
    format!(
        "{TRIGGER_NAME} AFTER INSERT ON litepost_outbox BEGIN \
         SELECT RAISE(ABORT, 'litepost: outbox is full: max_pending_bytes is {limit}, \
         and at least that many bytes wait for delivery') WHERE {pending_bytes} >= {limit} AND NEW.topic NOT GLOB '$litepost.*'; \
         INSERT INTO litepost_meta (name, value) VALUES (printf('bytes:%020d', NEW.seq), \
         CAST({previous_total} + length(CAST(NEW.payload AS BLOB)) + coalesce(length(CAST(NEW.headers AS BLOB)), 0) AS TEXT)) \
         ON CONFLICT (name) DO UPDATE SET value = excluded.value; \
         DELETE FROM litepost_meta WHERE name IN \
         (SELECT name FROM litepost_meta WHERE name > 'bytes:' AND name < {settled_total_name} ORDER BY name LIMIT 4); END"
    )
}
