//! Takes the write lock of a replicated database without failing the application's transactions.
//!
//! A transaction that reads and then writes cannot wait for the write lock: SQLite fails it at once. Producers of events are
//! told to use `BEGIN IMMEDIATE`, but a replicated application may never have heard of litepost. With a rollback journal its
//! read lock is visible, so we can stay out of its way. In WAL mode it is not, and only writing less often helps.

use std::time::Duration;

use rusqlite::{Connection, ErrorCode, Transaction, TransactionBehavior};

use crate::{busy, clock};

/// How long to look for a moment without readers. A round of pruning may wait so long for each of its transactions, and must
/// not outlast a lease.
const PATIENCE: Duration = Duration::from_millis(250);
const PAUSE: Duration = Duration::from_micros(500);

/// Begins a write transaction: [`begin_between_readers`] if the database has a replica, otherwise `BEGIN IMMEDIATE`.
pub fn begin(connection: &Connection) -> rusqlite::Result<Transaction<'_>> {
    if !is_wal(connection)? && has_replica(connection)? {
        return begin_between_readers(connection);
    }
    Transaction::new_unchecked(connection, TransactionBehavior::Immediate)
}

/// Begins a write transaction at a moment when nobody reads, and holds no lock while it waits. If no such moment comes, it
/// waits like any writer. `connection` must come from [`crate::connection`].
pub fn begin_between_readers(connection: &Connection) -> rusqlite::Result<Transaction<'_>> {
    let mut deadline = None;
    while !is_wal(connection)? {
        // SQLite's own waiting would keep the write lock until the readers have gone.
        match busy::without_waiting(|| Transaction::new_unchecked(connection, TransactionBehavior::Exclusive)) {
            Err(error) if error.sqlite_error_code() == Some(ErrorCode::DatabaseBusy) => {}
            begun => return begun,
        }
        let now = clock::mono();
        if now >= *deadline.get_or_insert(now + PATIENCE) {
            break;
        }
        std::thread::sleep(PAUSE);
    }
    Transaction::new_unchecked(connection, TransactionBehavior::Immediate)
}

/// Whether `litepost-replicate` has recorded a replica in the database.
pub(crate) fn has_replica(connection: &Connection) -> rusqlite::Result<bool> {
    let sql = "SELECT 1 FROM main.litepost_meta WHERE name >= 'replica:' AND name < 'replica;' LIMIT 1";
    connection.prepare_cached(sql)?.exists([])
}

fn is_wal(connection: &Connection) -> rusqlite::Result<bool> {
    connection.pragma_query_value(Some("main"), "journal_mode", |row| Ok(row.get::<_, String>(0)? == "wal"))
}
