//! Finds an event in a SQLite outbox by its id, and reports its state at each destination. Read-only.

pub use litepost_store::lanes::Routing;
pub use litepost_store::locate::{Fate, Found, Life, Receipt, State};
use rusqlite::Connection;

use crate::error::StoreError;
use crate::snapshot::SqliteSnapshot;

/// Finds the event `id`. During a scan, `progress` receives the number of rows read and their total.
pub fn locate(
    connection: &Connection,
    id: &str,
    routing: &[Routing],
    progress: impl FnMut(i64, i64),
) -> Result<Life, StoreError> {
    litepost_store::locate::locate(&SqliteSnapshot::begin_checked(connection)?, id, routing, progress)
}
