//! The SQLite implementation of [`Store`].

use std::path::{Path, PathBuf};

use litepost_store::StoredState;
use litepost_store::admin::AdminConnection;
use litepost_store::{LaneWrite, LogRead, Snapshot, Store, StoreError, StoreReader};

use crate::admin::SqliteAdmin;
use crate::aside::SqliteState;
use crate::connection::{self, AccessMode};
use crate::lanes::LaneStore;
use crate::log::LogReader;
use crate::snapshot::{SqliteReader, SqliteSnapshot};

/// The outbox in a SQLite database.
#[derive(Clone, Debug)]
pub struct SqliteStore {
    path: PathBuf,
}

impl SqliteStore {
    /// Names the database; nothing is opened yet.
    pub fn new(path: impl Into<PathBuf>) -> Self {
        Self { path: path.into() }
    }

    /// Runs `read` in one snapshot of a connection that is open already.
    #[doc(hidden)]
    pub fn read_through<T>(
        connection: &rusqlite::Connection,
        read: impl FnOnce(&dyn Snapshot) -> Result<T, StoreError>,
    ) -> Result<T, StoreError> {
        read(&SqliteSnapshot::begin_checked(connection)?)
    }

    /// The database file.
    #[must_use]
    pub fn path(&self) -> &Path {
        &self.path
    }
}

impl Store for SqliteStore {
    fn id(&self) -> String {
        self.path.display().to_string()
    }

    fn reader(&self) -> Result<Box<dyn StoreReader>, StoreError> {
        Ok(Box::new(SqliteReader::open(&self.path)?))
    }

    fn admin(&self) -> Result<Box<dyn AdminConnection>, StoreError> {
        Ok(Box::new(SqliteAdmin::open(&self.path)?))
    }

    fn log(&self) -> Result<Box<dyn LogRead>, StoreError> {
        Ok(Box::new(LogReader::open(&self.path)?))
    }

    fn lanes(&self) -> Result<Box<dyn LaneWrite>, StoreError> {
        Ok(Box::new(LaneStore::open(&self.path)?))
    }

    fn stored_state(&self) -> Result<Box<dyn StoredState>, StoreError> {
        Ok(Box::new(SqliteState(connection::open(&self.path, AccessMode::ReadOnly)?)))
    }

    fn writable_stored_state(&self) -> Result<Box<dyn StoredState>, StoreError> {
        Ok(Box::new(SqliteState(connection::open(&self.path, AccessMode::ReadWrite)?)))
    }
}
