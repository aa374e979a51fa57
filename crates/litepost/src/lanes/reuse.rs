//! Lets a relay use one connection for several turns of a file, and for its other checks of that file.
//!
//! Invariant: a reused store remembers nothing that a command or another relay may have changed.

use rusqlite::Connection;

use super::{LaneStore, lease, prune};
use crate::cached::CachedStatements as _;
use crate::durable::WalSyncer;
use crate::error::{ErrorContext as _, StoreError};

const DOING: &str = "reusing the connection";

impl LaneStore {
    /// The store's connection, which must be left outside a transaction.
    #[doc(hidden)]
    pub fn connection(&mut self) -> &mut Connection {
        &mut self.connection
    }

    /// The number that each change of the schema raises.
    #[doc(hidden)]
    pub fn schema_version(&self) -> Result<i64, StoreError> {
        super::sweep::schema_version(&self.connection)
    }

    /// `schema_version`, and a checksum of where the tables are stored. A file that was overwritten with another database can have the
    /// same version.
    #[doc(hidden)]
    pub fn schema_mark(&self) -> Result<(i64, i64), StoreError> {
        let sql = "SELECT coalesce(sum((rowid % 65521) * (rootpage % 65521)), 0) FROM main.sqlite_schema";
        Ok((self.schema_version()?, self.connection.value(DOING, sql, [])?))
    }

    /// Repeats the check of [`LaneStore::open`] that does not depend on the schema.
    #[doc(hidden)]
    pub fn require_continuous(&self) -> Result<(), StoreError> {
        prune::require_continuous(&self.connection)
    }

    /// Forgets its leases and registrations, closes the connection for pruning, and frees the cached pages.
    #[doc(hidden)]
    pub fn reset(&mut self) -> Result<(), StoreError> {
        self.registered.clear();
        self.shown = lease::WrittenHeartbeats::default();
        self.durable = WalSyncer::default();
        // Dropping the sweeper closes the connection for pruning.
        self.sweeper = None;
        self.watcher = None;
        self.inspected_upto = 0;

        self.connection.execute_batch("PRAGMA shrink_memory").doing(DOING)
    }
}
