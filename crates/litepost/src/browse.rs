//! The lists of [`litepost_store::browse`], through a SQLite connection.

use litepost_core::Seq;
use litepost_store::browse;
pub use litepost_store::browse::{DeadGroup, DeadGroups, Page, Position, Unrouted, Wait, Waiting};
use rusqlite::Connection;

use crate::dead::{DeadFilter, DeadSummary};
use crate::error::StoreError;
use crate::snapshot::SqliteSnapshot;

/// See [`browse::waiting`].
pub fn waiting(
    connection: &Connection,
    wait: Wait,
    destination: Option<&str>,
    after: &Position,
    limit: u32,
) -> Result<Page<Waiting, Position>, StoreError> {
    browse::waiting(&SqliteSnapshot::begin(connection)?, wait, destination, after, limit)
}

/// See [`browse::unrouted`].
pub fn unrouted(
    connection: &Connection,
    topic: Option<&str>,
    after: Seq,
    limit: u32,
) -> Result<Page<Unrouted, Seq>, StoreError> {
    browse::unrouted(&SqliteSnapshot::begin(connection)?, topic, after, limit)
}

/// See [`browse::DeadSelection`].
#[derive(Clone, Debug)]
pub struct DeadSelection {
    /// The conditions.
    pub filter: DeadFilter,
    /// The dead letter whose error they must have.
    pub same_error_as: Option<i64>,
}

impl DeadSelection {
    /// Groups the selected dead letters by error.
    pub fn groups(&self, connection: &Connection) -> Result<DeadGroups, StoreError> {
        self.selection().groups(&SqliteSnapshot::begin(connection)?)
    }

    /// The selected dead letters whose ids are below `before`, newest first.
    pub fn newest(&self, connection: &Connection, before: i64) -> Result<Vec<DeadSummary>, StoreError> {
        self.selection().newest(&SqliteSnapshot::begin(connection)?, before)
    }

    /// The ids of the oldest selected dead letters, ascending.
    pub fn oldest_ids(&self, connection: &Connection) -> Result<Vec<i64>, StoreError> {
        self.selection().oldest_ids(&SqliteSnapshot::begin(connection)?)
    }

    fn selection(&self) -> browse::DeadSelection {
        browse::DeadSelection { filter: self.filter.clone(), same_error_as: self.same_error_as }
    }
}
