//! The delivery state that a relay writes to the file: cursors, leases, blocked ordering groups and dead letters.
//!
//! Called by the relay's store thread, which owns the process's only writing connection to the file. Invariant: every
//! write names the fencing token it was granted and checks the rows it changed; a relay whose lease is gone changes
//! nothing.

mod ahead;
mod aside;
mod batch_size;
pub(crate) mod blocked;
mod delivery;
mod demand;
mod lease;
mod prune;
pub(crate) mod receipts;
mod register;
mod reuse;
mod settle;
mod space;
mod statistics;
mod sweep;
pub(crate) mod tally;
mod vacuum;

use std::collections::{BTreeSet, HashMap};
use std::path::Path;
use std::time::Instant;

pub(crate) use self::prune::has_replica;
use litepost_core::LaneAssignment;
use rusqlite::Connection;

use crate::aside::SqliteState;
use crate::connection::{self, AccessMode};
use crate::durable::WalSyncer;
use crate::error::{ErrorContext as _, StoreError};
use crate::schema;
use crate::sqloutbox::{BridgeStepReport, SqloutboxBridge};

pub(crate) use lease::{record_idle, wishes};
pub use prune::{CheckpointMode, CheckpointResult};
pub(crate) use register::{decisions, former, load, load_until, split, split_of};
pub(crate) use settle::{block, forget_line};
pub use vacuum::VacuumReport;

/// What SQLite keeps of a file in memory unless told otherwise, KiB.
const PAGES_KIB: usize = 2_000;

/// Prepared statements that a connection keeps: all of a settlement and a round of housekeeping, so that none is compiled
/// under the write lock.
const STATEMENTS_MAX: usize = 80;

/// The relay's one writer to a file.
#[derive(Debug)]
pub struct LaneStore {
    connection: SqliteState<Connection>,
    durable: WalSyncer,
    busy_timeout_ms: u32,
    /// How each destination is split, as far as this process knows.
    registered: HashMap<Box<str>, LaneAssignment>,
    /// The pulses of the lanes that were granted here.
    shown: lease::WrittenHeartbeats,
    pace: batch_size::PruneBatchSize,
    /// Made when something is pruned for the first time.
    sweeper: Option<sweep::LogDeleter>,
    pages_kib: usize,
    /// Whether the WAL is moved by [`LaneStore::checkpoint`] alone.
    moves_wal: bool,
    /// Tables that some connection may take for tiny, see [`LaneStore::drop_stale_statistics`].
    analyzed_small: BTreeSet<&'static str>,
    /// Where [`LaneStore::tend_aside`] resumes among the events that are set aside.
    inspected_upto: i64,
    /// When [`LaneStore::keep_reserve`] tries again to truncate the WAL.
    truncate_at: Option<Instant>,
    /// See [`LaneStore::release_to_watcher`].
    watcher: Option<String>,
    /// The rows that renewals of leases have changed.
    renewed_rows: u64,
}

impl LaneStore {
    /// Opens the store of `path`, which must be migrated.
    pub fn open(path: impl AsRef<Path>) -> Result<Self, StoreError> {
        Self::open_with(path, connection::DEFAULT_BUSY_TIMEOUT_MS)
    }

    /// Sets this connection's page cache size, in KiB. SQLite's default is 2,000.
    pub fn keep_pages(&mut self, kib: usize) -> Result<(), StoreError> {
        self.pages_kib = kib;
        connection::keep_pages(&self.connection, kib)
    }

    /// As [`LaneStore::open`], waiting for a lock for `busy_timeout_ms`.
    pub fn open_with(path: impl AsRef<Path>, busy_timeout_ms: u32) -> Result<Self, StoreError> {
        let connection = connection::ConnectionOptions::new(AccessMode::ReadWrite)
            .use_reserve()
            .busy_timeout_ms(busy_timeout_ms)
            .open(path)?;
        connection::plan_once(&connection)?;
        connection.set_prepared_statement_cache_capacity(STATEMENTS_MAX);
        schema::require_known(&connection)?;
        prune::require_continuous(&connection)?;
        // Under WAL a cursor that is lost in a power cut costs a redelivery, and what must not be lost is synced by
        // `settle`. A rollback journal without full syncs could damage the file.
        let wal = connection::journal_mode(&connection)? == "wal";
        connection
            .pragma_update(None, "synchronous", if wal { "NORMAL" } else { "FULL" })
            .doing("opening the database")?;
        Ok(Self {
            connection: SqliteState(connection),
            durable: WalSyncer::default(),
            busy_timeout_ms,
            registered: HashMap::new(),
            shown: lease::WrittenHeartbeats::default(),
            pace: batch_size::PruneBatchSize::default(),
            sweeper: None,
            pages_kib: PAGES_KIB,
            moves_wal: false,
            analyzed_small: BTreeSet::new(),
            inspected_upto: 0,
            truncate_at: None,
            watcher: None,
            renewed_rows: 0,
        })
    }

    /// Records the `outbox_seq` from which destinations number each table in `bases`, and keeps sqloutbox's sequence
    /// above all numbers so far. One of sqloutbox's tables is created for that only if `in_db_dir` is set.
    pub fn reserve_outbox_seq(&mut self, bases: &[(String, i64)], in_db_dir: bool) -> Result<(), StoreError> {
        for (table, base) in bases {
            crate::sqloutbox::sequence::record_base(&self.connection, table, *base)?;
        }
        crate::sqloutbox::sequence::advance(&mut self.connection, in_db_dir)
    }

    /// Whether the file has a queue of sqloutbox.
    pub fn has_sqloutbox(&self) -> Result<bool, StoreError> {
        crate::sqloutbox::is_present(&self.connection)
    }

    /// One step of the bridge from sqloutbox, see [`SqloutboxBridge::step`].
    pub fn bridge(&mut self, bridge: &mut SqloutboxBridge, limit: u32) -> Result<BridgeStepReport, StoreError> {
        bridge.step(&mut self.connection, limit)
    }

    /// Starts watching for a process that uses the file with a different -wal and -shm.
    #[doc(hidden)]
    #[must_use]
    pub fn watch_wal_sharing(&self, path: &Path) -> crate::wal_sharing::WalConflictWatch {
        crate::wal_sharing::WalConflictWatch::new(&self.connection, path)
    }

    /// Marks the file as the one that is delivered from; an error when it is a copy, see [`crate::incarnation`].
    pub fn claim_file(&mut self, path: impl AsRef<Path>) -> Result<(), StoreError> {
        crate::incarnation::claim(&mut self.connection, path)
    }

    /// As [`LaneStore::claim_file`], for a file that may be a copy of a template: the first claim derives its own origin from
    /// the template's and `tenant`.
    pub fn claim_tenant_file(&mut self, path: &Path, tenant: &str) -> Result<(), StoreError> {
        crate::incarnation::claim_as(&mut self.connection, path, Some(tenant))
    }

    /// Whether the file at `path`, which this store has open, holds another file's outbox.
    #[doc(hidden)]
    pub fn is_copy(&self, path: &Path) -> Result<bool, StoreError> {
        Ok(crate::incarnation::marked(&self.connection, path)? == crate::incarnation::CopyStatus::Copy)
    }

    /// Limits the number of pending events, see [`schema::set_max_pending`].
    pub fn set_max_pending(&mut self, limit: Option<i64>) -> Result<(), StoreError> {
        schema::set_max_pending(&mut self.connection, limit)
    }

    /// Makes `max_pending` count blocked events too, as it must in a table's own file.
    #[doc(hidden)]
    pub fn count_blocked_as_pending(&mut self) -> Result<(), StoreError> {
        schema::count_blocked_as_pending(&mut self.connection)
    }

    /// Sets a size limit of the file, see [`crate::limits::set`].
    pub fn set_byte_limit(&mut self, limit: crate::limits::ByteLimit, bytes: Option<i64>) -> Result<(), StoreError> {
        crate::limits::set(&mut self.connection, limit, bytes)
    }

    /// A write transaction. It waits for the lock at its beginning and cannot fail for it later.
    fn write(&mut self, doing: &'static str) -> Result<rusqlite::Transaction<'_>, StoreError> {
        crate::write_lock::begin(&self.connection).doing(doing)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_journal_without_wal_is_synced_in_full_and_who_moves_the_wal_does_it_alone() {
        for (mode, synchronous) in [("WAL", 1), ("DELETE", 2)] {
            let folder = tempfile::tempdir().unwrap();
            let path = folder.path().join("shop.db");
            let mut app = Connection::open(&path).unwrap();
            app.pragma_update(None, "journal_mode", mode).unwrap();
            schema::migrate(&mut app).unwrap();
            let mut store = LaneStore::open(&path).unwrap();
            let asked = |store: &LaneStore, name| -> i64 {
                store.connection.pragma_query_value(None, name, |row| row.get(0)).unwrap()
            };
            assert_eq!(asked(&store, "synchronous"), synchronous, "{mode}");
            store.keep_pages(300).unwrap();
            assert_eq!(asked(&store, "cache_size"), -300);
            assert_ne!(asked(&store, "wal_autocheckpoint"), 0);
            store.checkpoint(CheckpointMode::Passive).unwrap();
            assert_eq!(asked(&store, "wal_autocheckpoint"), 0);
        }
    }
}
