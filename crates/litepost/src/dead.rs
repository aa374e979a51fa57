//! Reads the dead letters of a SQLite outbox.

use litepost_core::Millis;
pub use litepost_store::dead::{DeadCount, DeadFilter, DeadSummary};
use litepost_store::snapshot::DeadRead as _;
use rusqlite::Connection;
use rusqlite::types::Value;

use crate::error::StoreError;
use crate::snapshot::SqliteSnapshot;
use crate::value::to_sqlite;

/// A dead letter with its body.
#[derive(Clone, Debug, PartialEq)]
pub struct DeadEvent {
    /// Everything but the body.
    pub summary: DeadSummary,
    /// The payload as it was stored in the log.
    pub payload: Value,
    /// A JSON object as text.
    pub headers: Option<String>,
    /// The aggregate's version.
    pub version: Option<i64>,
    /// The program that wrote the event.
    pub source: Option<String>,
    /// When the event was written.
    pub created_at: Millis,
    /// The deduplication key.
    pub dedup_key: Option<String>,
    /// The earliest time of delivery.
    pub deliver_after: Option<Millis>,
    /// The time from which the event is no longer delivered.
    pub expires_at: Option<Millis>,
}

impl DeadEvent {
    fn of(stored: litepost_store::dead::DeadEvent) -> Self {
        Self {
            summary: stored.summary,
            payload: to_sqlite(stored.payload),
            headers: stored.headers,
            version: stored.version,
            source: stored.source,
            created_at: stored.created_at,
            dedup_key: stored.dedup_key,
            deliver_after: stored.deliver_after,
            expires_at: stored.expires_at,
        }
    }
}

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
    Ok(found.map(DeadEvent::of))
}
