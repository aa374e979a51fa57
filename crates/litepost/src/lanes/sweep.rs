//! The connection that deletes events: without triggers, since a delete guard asked once per row keeps producers waiting
//! three times as long as the deleting itself.
//!
//! Used by pruning, and to save receipts. Invariants: it deletes a range only in the transaction that has found the range allowed, and
//! counts the rows; where somebody else has a trigger on the log, that trigger fires, and with it the guard.

use rusqlite::Connection;
use rusqlite::config::DbConfig;

use super::LaneStore;
use super::prune::Pruner;
use crate::cached::CachedStatements as _;
use crate::connection::{self, AccessMode};
use crate::error::{ErrorContext as _, StoreError};

const DOING: &str = "pruning the log";

/// What it keeps of the file in memory, KiB, at most: pruning comes past each page once.
const PAGES_KIB_MAX: usize = 512;

/// Two ways to delete from one file.
#[derive(Debug)]
pub(super) struct LogDeleter {
    /// Has no triggers.
    bare: Connection,
    /// The schema's version, and whether the log had only triggers of ours then.
    seen: Option<(i64, bool)>,
}

impl LogDeleter {
    fn open(store: &LaneStore) -> Result<Self, StoreError> {
        let path = store.connection.path().unwrap_or_default();
        let bare = connection::ConnectionOptions::new(AccessMode::ReadWrite)
            .use_reserve()
            .busy_timeout_ms(store.busy_timeout_ms)
            .open(path)?;
        connection::plan_once(&bare)?;
        bare.set_prepared_statement_cache_capacity(super::STATEMENTS_MAX);
        let synchronous: i64 = store.connection.query_row("PRAGMA synchronous", [], |row| row.get(0)).doing(DOING)?;
        bare.pragma_update(None, "synchronous", synchronous).doing(DOING)?;
        bare.set_db_config(DbConfig::SQLITE_DBCONFIG_ENABLE_TRIGGER, false).doing(DOING)?;
        connection::keep_pages(&bare, store.pages_kib.min(PAGES_KIB_MAX))?;
        if store.moves_wal {
            leave_wal(&bare)?;
        }
        Ok(Self { bare, seen: None })
    }

    pub(super) fn connection(&self) -> &Connection {
        &self.bare
    }

    /// The schema's version, and whether the log has only the triggers that litepost gave it.
    fn inspect_triggers(&mut self) -> Result<(i64, bool), StoreError> {
        let version = schema_version(&self.bare)?;
        if let Some(seen) = self.seen
            && seen.0 == version
        {
            return Ok(seen);
        }
        let sql = "SELECT 1 FROM main.sqlite_schema WHERE type = 'trigger' AND lower(tbl_name) = 'litepost_outbox' \
             AND lower(name) NOT IN ('litepost_outbox_insert', 'litepost_outbox_update', 'litepost_outbox_delete', \
               'litepost_outbox_max_pending', 'litepost_outbox_max_pending_bytes') LIMIT 1";
        let foreign: Option<i64> = self.bare.row(DOING, sql, [], |row| row.get(0))?;
        Ok(*self.seen.insert((version, foreign.is_none())))
    }
}

/// Changes with every trigger that is made or dropped.
pub(super) fn schema_version(connection: &Connection) -> Result<i64, StoreError> {
    connection.value(DOING, "PRAGMA main.schema_version", [])
}

impl LaneStore {
    /// The connection to delete with, as a rule the one without triggers, and the version of the schema that this holds for.
    pub(super) fn sweeper(&mut self) -> Result<(&mut Connection, i64), StoreError> {
        self.pruner().map(|(pruner, _)| (pruner.connection, pruner.version))
    }

    /// As [`LaneStore::sweeper`], with the store's other connection.
    pub(super) fn pruner(&mut self) -> Result<(Pruner<'_>, &mut Connection), StoreError> {
        let mut sweeper = match self.sweeper.take() {
            Some(sweeper) => sweeper,
            None => LogDeleter::open(self)?,
        };
        let (version, ours) = sweeper.inspect_triggers()?;
        let (bare, main) = (&mut self.sweeper.insert(sweeper).bare, &mut *self.connection);
        let (connection, other) = if ours { (bare, main) } else { (main, bare) };
        Ok((Pruner { connection, version, pace: &mut self.pace }, other))
    }

    /// The connection without triggers, whatever triggers the log has.
    pub(super) fn without_triggers(&mut self) -> Result<&mut Connection, StoreError> {
        let sweeper = match self.sweeper.take() {
            Some(sweeper) => sweeper,
            None => LogDeleter::open(self)?,
        };
        Ok(&mut self.sweeper.insert(sweeper).bare)
    }
}

/// From now on no commit of this connection moves the WAL by the way, and takes as long as that.
pub(super) fn leave_wal(connection: &Connection) -> Result<(), StoreError> {
    connection.pragma_update(None, "wal_autocheckpoint", 0).doing("checkpointing")
}
