//! Finds events in a SQLite outbox by id, key, topic, type or time. Read-only.

use litepost_core::{Millis, Seq};
pub use litepost_store::search::{SearchHit, SearchQuery, SearchResults};
use rusqlite::Connection;
use rusqlite::types::Value;

use crate::error::StoreError;
use crate::snapshot::SqliteSnapshot;
use crate::value::to_sqlite;

// Names from earlier releases.
#[doc(no_inline)]
pub use self::{EventWithBody as Body, SearchHit as Found, SearchQuery as Search, SearchResults as Results};

/// An event with its body.
#[derive(Clone, Debug, PartialEq)]
pub struct EventWithBody {
    /// Everything but the body.
    pub event: SearchHit,
    /// The payload as it is stored.
    pub payload: Value,
    /// A JSON object as text.
    pub headers: Option<String>,
    /// The aggregate's version.
    pub version: Option<i64>,
    /// The program that wrote the event.
    pub source: Option<String>,
    /// The earliest time of delivery.
    pub deliver_after: Option<Millis>,
    /// The time from which the event is no longer delivered.
    pub expires_at: Option<Millis>,
}

impl EventWithBody {
    fn of(stored: litepost_store::search::EventWithBody) -> Self {
        let litepost_store::search::EventWithBody {
            event,
            payload,
            headers,
            version,
            source,
            deliver_after,
            expires_at,
        } = stored;
        Self { event, payload: to_sqlite(payload), headers, version, source, deliver_after, expires_at }
    }
}

/// Reads the stored events backwards from `search.before`, or from the newest one.
pub fn search(connection: &Connection, search: &SearchQuery) -> Result<SearchResults, StoreError> {
    litepost_store::search::search(&SqliteSnapshot::begin(connection)?, search)
}

/// The event at `seq`; `None` if it is not stored.
pub fn body(connection: &Connection, seq: Seq) -> Result<Option<EventWithBody>, StoreError> {
    let found = litepost_store::search::body(&SqliteSnapshot::begin(connection)?, seq, usize::MAX)?;
    Ok(found.map(EventWithBody::of))
}
