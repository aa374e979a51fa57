//! The entry point of a store.

use std::fmt::Debug;

use crate::admin::AdminConnection;
use crate::{LaneWrite, LogRead, Snapshot, StoreError, StoreReader};

/// One outbox. It holds no connection; each handle that it opens has its own.
pub trait Store: Debug + Send + Sync {
    /// Names the outbox in messages. Never contains a secret.
    fn id(&self) -> String;

    /// Opens a read-only connection for status, searches and verification.
    fn reader(&self) -> Result<Box<dyn StoreReader>, StoreError>;

    /// Opens a connection for [`crate::operations::Operator`]. Fails unless the schema is complete and supported.
    fn admin(&self) -> Result<Box<dyn AdminConnection>, StoreError>;

    /// Opens the log for reading.
    fn log(&self) -> Result<Box<dyn LogRead>, StoreError>;

    /// Opens the delivery state for writing.
    fn lanes(&self) -> Result<Box<dyn LaneWrite>, StoreError>;

    /// Connects for the checks in [`crate::routing`] that write nothing.
    fn stored_state(&self) -> Result<Box<dyn crate::StoredState>, StoreError>;

    /// As [`Store::stored_state`], for writing too.
    fn writable_stored_state(&self) -> Result<Box<dyn crate::StoredState>, StoreError> {
        self.stored_state()
    }
}

impl dyn Store + '_ {
    /// Connects, and runs `read` in one snapshot.
    pub fn read<T>(&self, read: impl FnOnce(&dyn Snapshot) -> Result<T, StoreError>) -> Result<T, StoreError> {
        read(&*self.reader()?.snapshot()?)
    }
}
