//! Keeps sqloutbox's next number above every `outbox_seq` that litepost has written to a destination.
//!
//! After going back, sqloutbox's daemon drops a row whose number is taken. A destination numbers an event with its base plus
//! the event's position, so the highest base plus the end of the log bounds them all. Invariant: the sequence only grows, and
//! not while rows are queued, because sqloutbox would then link its next batch wrongly.

use rusqlite::{Connection, params};

use super::layout::SqloutboxTables;
use crate::cached::CachedStatements as _;
use crate::error::{ErrorContext as _, StoreError};

const DOING: &str = "advancing sqloutbox's sequence";

const BOUNDS: &str = "SELECT substr(name, length('outbox_seq_base:') + 1), \
    CAST(value AS INTEGER) + (SELECT coalesce(max(seq), 0) FROM main.litepost_outbox) \
    FROM main.litepost_meta WHERE name > 'outbox_seq_base:' AND name < 'outbox_seq_base;'";
const IS_BEHIND: &str = "SELECT coalesce((SELECT seq FROM main.sqlite_sequence WHERE name = 'outbox_queue'), 0) < ?1 \
    AND NOT EXISTS (SELECT 1 FROM main.outbox_queue WHERE synced = 0)";

/// Records that a destination numbers the events of `table` from `base`.
pub(crate) fn record_base(connection: &Connection, table: &str, base: i64) -> Result<(), StoreError> {
    let sql = "INSERT INTO main.litepost_meta (name, value) VALUES ('outbox_seq_base:' || ?1, ?2) ON CONFLICT (name) \
               DO UPDATE SET value = excluded.value WHERE CAST(value AS INTEGER) < CAST(excluded.value AS INTEGER)";
    connection.execute(sql, params![table, base.to_string()]).map(drop).doing(DOING)
}

/// Advances the queue's sequence. A file of a `db_dir` that has no queue gets the table from which sqloutbox seeds a new one.
pub(crate) fn advance(connection: &mut Connection, in_db_dir: bool) -> Result<(), StoreError> {
    let bounds: Vec<(String, i64)> = connection.rows(DOING, BOUNDS, [], |row| Ok((row.get(0)?, row.get(1)?)))?;
    for (table, bound) in bounds {
        if SqloutboxTables::read(connection)?.is_some() {
            advance_queue(connection, bound).doing(DOING)?;
        } else if in_db_dir {
            advance_seed(connection, &table, bound).doing(DOING)?;
        }
    }
    Ok(())
}

fn advance_queue(connection: &mut Connection, bound: i64) -> rusqlite::Result<()> {
    let is_behind = |connection: &Connection| connection.query_row(IS_BEHIND, [bound], |row| row.get::<_, bool>(0));
    if !is_behind(connection)? {
        return Ok(());
    }
    let tx = crate::write_lock::begin(connection)?;
    if is_behind(&tx)? {
        tx.execute("DELETE FROM main.sqlite_sequence WHERE name = 'outbox_queue'", [])?;
        tx.execute("INSERT INTO main.sqlite_sequence (name, seq) VALUES ('outbox_queue', ?1)", [bound])?;
    }
    tx.commit()
}

fn advance_seed(connection: &Connection, table: &str, bound: i64) -> rusqlite::Result<()> {
    connection.execute_batch(
        "CREATE TABLE IF NOT EXISTS main.outbox_hwm (namespace TEXT NOT NULL PRIMARY KEY, hwm INTEGER NOT NULL)",
    )?;
    let is_behind = "SELECT coalesce(max(hwm), 0) < ?2 FROM main.outbox_hwm WHERE namespace = ?1";
    if connection.query_row(is_behind, params![table, bound], |row| row.get(0))? {
        let seed = "INSERT OR REPLACE INTO main.outbox_hwm (namespace, hwm) VALUES (?1, ?2)";
        connection.execute(seed, params![table, bound])?;
    }
    Ok(())
}
