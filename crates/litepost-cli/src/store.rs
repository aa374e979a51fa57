//! Opens the store of an outbox. This is the only place in the command line that chooses one.

use std::path::Path;

use litepost_core::Millis;
use litepost_store::status::{self, FileStatus};
use litepost_store::{Snapshot, Store, StoreError};

use crate::clock;
use crate::failure::Failure;

/// Connects to nothing yet.
pub(crate) fn open(path: &Path) -> Box<dyn Store> {
    Box::new(litepost::SqliteStore::new(path))
}

/// Runs `read` in one snapshot. A failure names the outbox.
pub(crate) fn read<T>(path: &Path, read: impl FnOnce(&dyn Snapshot) -> Result<T, StoreError>) -> Result<T, Failure> {
    open(path).read(read).map_err(|error| Failure::from(error).about(path))
}

/// The current delivery status.
pub(crate) fn status(path: &Path) -> Result<FileStatus, Failure> {
    read(path, |snapshot| status::read(snapshot, Millis(clock::wall_ms())))
}
