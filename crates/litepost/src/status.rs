//! The delivery status of a SQLite outbox. Read-only.

use std::path::Path;

use litepost_core::Millis;
use litepost_store::status;
pub use litepost_store::status::{Condition, DestinationStatus, FileStatus, Growth, LaneStatus};
use rusqlite::Connection;

use crate::connection::{self, Access};
use crate::error::StoreError;
use crate::snapshot::SqliteSnapshot;

/// Reads the status of the outbox in `path`.
pub fn read(path: impl AsRef<Path>, now_wall: Millis) -> Result<FileStatus, StoreError> {
    read_from(&connection::open(path, Access::ReadOnly)?, now_wall)
}

/// As [`read`], through an open connection.
pub fn read_from(connection: &Connection, now_wall: Millis) -> Result<FileStatus, StoreError> {
    status::read(&SqliteSnapshot::begin_checked(connection)?, now_wall)
}
