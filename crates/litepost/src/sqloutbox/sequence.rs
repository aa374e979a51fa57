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

const HIGHEST_NUMBERS_SQL: &str = "SELECT substr(name, length('outbox_seq_base:') + 1), \
    CAST(value AS INTEGER) + (SELECT coalesce(max(seq), 0) FROM main.litepost_outbox) \
    FROM main.litepost_meta WHERE name > 'outbox_seq_base:' AND name < 'outbox_seq_base;'";
const IS_BEHIND_AND_DRAINED_SQL: &str = "SELECT coalesce((SELECT seq FROM main.sqlite_sequence WHERE name = 'outbox_queue'), 0) < ?1 \
    AND NOT EXISTS (SELECT 1 FROM main.outbox_queue WHERE synced = 0)";

/// Records that a destination numbers the events of `table` from `base`.
pub(crate) fn record_base(connection: &Connection, table: &str, base: i64) -> Result<(), StoreError> {
    let sql = "INSERT INTO main.litepost_meta (name, value) VALUES ('outbox_seq_base:' || ?1, ?2) ON CONFLICT (name) \
               DO UPDATE SET value = excluded.value WHERE CAST(value AS INTEGER) < CAST(excluded.value AS INTEGER)";
    connection.execute(sql, params![table, base.to_string()]).map(drop).doing(DOING)
}

/// Keeps sqloutbox's next row number above all that litepost has used in destinations. After a switch back to
/// sqloutbox, its daemon would drop a row whose number is taken. A file of a `db_dir` that has no queue gets the table
/// from which sqloutbox seeds a new one.
pub(crate) fn advance(connection: &mut Connection, in_db_dir: bool) -> Result<(), StoreError> {
    let highest_by_table: Vec<(String, i64)> =
        connection.rows(DOING, HIGHEST_NUMBERS_SQL, [], |row| Ok((row.get(0)?, row.get(1)?)))?;
    for (table, highest_number) in highest_by_table {
        let has_queue = SqloutboxTables::read(connection)?.is_some();
        if has_queue {
            advance_queue(connection, highest_number).doing(DOING)?;
        } else if in_db_dir {
            advance_seed(connection, &table, highest_number).doing(DOING)?;
        }
    }
    Ok(())
}

/// Raises the AUTOINCREMENT counter of sqloutbox's queue to `highest_number`. Does nothing while rows are queued,
/// because sqloutbox would then link its next batch wrongly.
fn advance_queue(connection: &mut Connection, highest_number: i64) -> rusqlite::Result<()> {
    let needs_advance = |connection: &Connection| {
        connection.query_row(IS_BEHIND_AND_DRAINED_SQL, [highest_number], |row| row.get::<_, bool>(0))
    };
    if !needs_advance(connection)? {
        return Ok(());
    }

    // The first check had no lock, so it is repeated.
    let tx = crate::write_lock::begin(connection)?;
    if needs_advance(&tx)? {
        tx.execute("DELETE FROM main.sqlite_sequence WHERE name = 'outbox_queue'", [])?;
        tx.execute("INSERT INTO main.sqlite_sequence (name, seq) VALUES ('outbox_queue', ?1)", [highest_number])?;
    }
    tx.commit()
}

/// Raises the high-water mark from which sqloutbox would number a new queue for `table`.
fn advance_seed(connection: &Connection, table: &str, highest_number: i64) -> rusqlite::Result<()> {
    connection.execute_batch(
        "CREATE TABLE IF NOT EXISTS main.outbox_hwm (namespace TEXT NOT NULL PRIMARY KEY, hwm INTEGER NOT NULL)",
    )?;

    let needs_advance_sql = "SELECT coalesce(max(hwm), 0) < ?2 FROM main.outbox_hwm WHERE namespace = ?1";
    if connection.query_row(needs_advance_sql, params![table, highest_number], |row| row.get(0))? {
        let seed_sql = "INSERT OR REPLACE INTO main.outbox_hwm (namespace, hwm) VALUES (?1, ?2)";
        connection.execute(seed_sql, params![table, highest_number])?;
    }
    Ok(())
}
