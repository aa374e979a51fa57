//! Finds events in a SQLite outbox by id, key, topic, type or time. Read-only.

use litepost_core::Seq;
pub use litepost_store::search::{Found, Results, Search};
use rusqlite::Connection;
use rusqlite::types::Value;

use crate::error::StoreError;
use crate::snapshot::SqliteSnapshot;
use crate::value::to_sqlite;

/// An event with its body.
pub type Body = litepost_store::search::Body<Value>;

/// Reads the stored events backwards from `search.before`, or from the newest one.
pub fn search(connection: &Connection, search: &Search) -> Result<Results, StoreError> {
    litepost_store::search::search(&SqliteSnapshot::begin(connection)?, search)
}

/// The event at `seq`; `None` if it is not stored.
pub fn body(connection: &Connection, seq: Seq) -> Result<Option<Body>, StoreError> {
    let found = litepost_store::search::body(&SqliteSnapshot::begin(connection)?, seq, usize::MAX)?;
    Ok(found.map(|body| body.map_payload(to_sqlite)))
}
