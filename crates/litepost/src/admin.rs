//! Implements the admin traits of `litepost-store` for SQLite. Only SQL is here; the rules are in that crate.
//!
//! Invariant: `BEGIN IMMEDIATE` excludes every other writer.

pub(crate) mod audit;
mod cursors;
mod dead;
mod decisions;
mod identity;
mod selection;

use std::path::Path;

use litepost_store::Snapshot;
use litepost_store::admin::{AdminConnection, AdminTx, CommitOrder, LeaseAdmin, SelectedDeadLetters};
use litepost_store::dead::DeadFilter;
use litepost_store::operations::AuditAttribution;
use rusqlite::{Connection, Params, Transaction, TransactionBehavior, params};
use serde_json::Value as Json;

use crate::aside::SqliteState;
use crate::connection::{self, AccessMode};
use crate::durable::WalSyncer;
use crate::error::{ErrorContext as _, StoreError};
use crate::schema;
use crate::snapshot::SqliteSnapshot;

const ACQUIRING_LANES: &str = "acquiring a destination's lanes";

/// An operator's connection.
#[derive(Debug)]
pub(crate) struct SqliteAdmin(pub(crate) Connection);

impl SqliteAdmin {
    pub(crate) fn open(path: &Path) -> Result<Self, StoreError> {
        let connection = connection::ConnectionOptions::new(AccessMode::ReadWrite).use_reserve().open(path)?;
        schema::require_known(&connection)?;
        connection.set_prepared_statement_cache_capacity(64);
        Ok(Self(connection))
    }
}

impl AdminConnection for SqliteAdmin {
    fn snapshot(&self) -> Result<Box<dyn Snapshot + '_>, StoreError> {
        Ok(Box::new(SqliteSnapshot::begin(&self.0)?))
    }

    fn begin(&self, doing: &'static str, commit_order: CommitOrder) -> Result<Box<dyn AdminTx + '_>, StoreError> {
        let Self(connection) = self;

        // With `VisibleFirst`, the commit does not sync, and the WAL is synced after it. A rollback journal without
        // full syncs could damage the file.
        let syncs_after_commit =
            commit_order == CommitOrder::VisibleFirst && connection::journal_mode(connection)? == "wal";
        let synchronous = if syncs_after_commit { "NORMAL" } else { "FULL" };
        connection.pragma_update(None, "synchronous", synchronous).doing(doing)?;

        let transaction = Transaction::new_unchecked(connection, TransactionBehavior::Immediate).doing(doing)?;
        let transaction = WriteTransaction { transaction, doing, syncs_after_commit };
        Ok(Box::new(SqliteTx { connection, stored: SqliteState(connection), transaction }))
    }

    fn select_dead(&self, filter: &DeadFilter) -> Result<(SelectedDeadLetters, i64), StoreError> {
        selection::select_dead_letters(&self.0, filter)
    }

    fn disputed_epoch(&self) -> Result<i64, StoreError> {
        litepost_store::lineage::disputed_epoch(&SqliteState(&self.0))
    }

    fn random_id(&self) -> String {
        crate::ids::random_identity()
    }
}

pub(crate) struct WriteTransaction<'a> {
    transaction: Transaction<'a>,
    doing: &'static str,
    syncs_after_commit: bool,
}

/// A snapshot that can write.
type SqliteTx<'a> = SqliteSnapshot<'a, WriteTransaction<'a>>;

impl SqliteTx<'_> {
    /// Returns the number of rows changed.
    fn execute(&self, doing: &'static str, sql: &str, params: impl Params) -> Result<usize, StoreError> {
        let result = self.connection.prepare_cached(sql).and_then(|mut statement| statement.execute(params));

        // The triggers of an outbox that has moved to PostgreSQL refuse some writes. Report the move in that case.
        if let Err(rusqlite::Error::SqliteFailure(error, _)) = &result
            && error.extended_code == rusqlite::ffi::SQLITE_CONSTRAINT_TRIGGER
        {
            crate::export::require_open(self.connection)?;
        }
        result.doing(doing)
    }

    fn run(&self, doing: &'static str, sql: &str, params: impl Params) -> Result<(), StoreError> {
        self.execute(doing, sql, params).map(drop)
    }
}

impl AdminTx for SqliteTx<'_> {
    fn audit(
        &self,
        attribution: &AuditAttribution,
        action: &str,
        destination: Option<&str>,
        detail: &Json,
    ) -> Result<(), StoreError> {
        audit::write_entry(self.connection, attribution, action, destination, detail)
    }

    fn commit(self: Box<Self>) -> Result<(), StoreError> {
        let WriteTransaction { transaction, doing, syncs_after_commit } = self.transaction;
        transaction.commit().doing(doing)?;
        if syncs_after_commit { WalSyncer::default().sync(self.connection) } else { Ok(()) }
    }
}

impl LeaseAdmin for SqliteTx<'_> {
    /// Asks the holders of a destination's lanes, or of all lanes, to hand them over. `nonce` identifies the requester.
    fn request_lanes(
        &self,
        destination: Option<&str>,
        nonce: &str,
        holder: &str,
        timeout_ms: i64,
    ) -> Result<(), StoreError> {
        let sql = "INSERT OR IGNORE INTO main.litepost_wanted (destination, lane, nonce, holder, patience_ms) \
            SELECT destination, lane, ?2, ?3, ?4 FROM main.litepost_cursor WHERE ?1 IS NULL OR destination = ?1";
        self.run(ACQUIRING_LANES, sql, params![destination, nonce, holder, timeout_ms])
    }

    fn withdraw_requests(&self, destination: Option<&str>, nonce: &str) -> Result<(), StoreError> {
        let sql = "DELETE FROM main.litepost_wanted WHERE (?1 IS NULL OR destination = ?1) AND nonce = ?2";
        self.run(ACQUIRING_LANES, sql, params![destination, nonce])
    }

    /// Ends the leases of a destination, or of all, and raises each lane's fencing token and heartbeat.
    fn fence(&self, destination: Option<&str>) -> Result<(), StoreError> {
        // After an upgrade, record when the earlier version's leases ended before changing them.
        crate::lanes::record_idle(self.connection)?;

        // A free lane keeps the note of the relay that watches its closed file.
        let sql = "UPDATE main.litepost_cursor SET owner = NULL, holder = iif(owner IS NULL, holder, NULL), token = token + 1, \
            beat = beat + 1 WHERE ?1 IS NULL OR destination = ?1";
        self.run(ACQUIRING_LANES, sql, [destination])
    }
}
