//! Reads the dead letters of a SQLite outbox.

pub use litepost_store::dead::{DeadCount, DeadFilter, DeadSummary};
use litepost_store::snapshot::DeadRead as _;
use rusqlite::Connection;
use rusqlite::types::Value;

use crate::error::StoreError;
use crate::snapshot::SqliteSnapshot;
use crate::value::to_sqlite;

/// A dead letter with its body.
pub type DeadEvent = litepost_store::dead::DeadEvent<Value>;

/// The dead letters that `filter` selects.
pub fn list(connection: &Connection, filter: &DeadFilter) -> Result<Vec<DeadSummary>, StoreError> {
    SqliteSnapshot::begin(connection)?.dead_letters(filter)
}

/// Counts the dead letters that were not replayed, by destination and reason.
pub fn by_reason(connection: &Connection) -> Result<Vec<DeadCount>, StoreError> {
    SqliteSnapshot::begin(connection)?.dead_by_reason()
}

/// One dead letter with its body; `None` if there is none with this id.
pub fn show(connection: &Connection, dead_id: i64) -> Result<Option<DeadEvent>, StoreError> {
    let found = litepost_store::dead::show(&SqliteSnapshot::begin(connection)?, dead_id)?;
    Ok(found.map(|letter| letter.map_payload(to_sqlite)))
}
