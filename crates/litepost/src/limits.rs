//! Size limits that are stored in an outbox file and enforced by its triggers, for every producer.
//!
//! Invariants: a limit applies to new events only; setting the value that a file already has writes nothing.

mod full;
mod pending;

use litepost_store::meta;
use rusqlite::Connection;

pub(crate) use self::full::reached_limit;
pub(crate) use self::pending::free_bytes;
#[doc(hidden)]
pub use self::pending::{refuses_next_event, room_below_half};
use crate::cached::CachedStatements as _;
use crate::error::{ErrorContext as _, StoreError};

const DOING: &str = "setting a size limit";

/// The payload limit of a file that sets none. The insert trigger has the same number.
pub const DEFAULT_MAX_PAYLOAD_BYTES: i64 = 64 << 20;

/// The header limit of a file that sets none. The insert trigger has the same number.
pub const DEFAULT_MAX_HEADER_BYTES: i64 = 1 << 20;

/// The lowest limit. The insert trigger does not look up the limit for smaller payloads.
pub const BYTES_MIN: i64 = 1024;

/// A limit in bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum ByteLimit {
    /// `max_payload_bytes`: the payload of one event. Needs format 2.
    Payload,
    /// `max_header_bytes`: the headers of one event. Needs format 2.
    Headers,
    /// `max_pending_bytes`: the payloads and headers of all pending events.
    Pending,
}

/// Sets a limit of the file; `None` removes it.
pub fn set(connection: &mut Connection, limit: ByteLimit, bytes: Option<i64>) -> Result<(), StoreError> {
    if bytes.is_some_and(|bytes| bytes < BYTES_MIN) {
        return Err(StoreError::BadSetting { setting: "a size limit", rule: "at least 1024 bytes" });
    }

    let setting_name = match limit {
        ByteLimit::Payload => meta::MAX_PAYLOAD_BYTES,
        ByteLimit::Headers => meta::MAX_HEADER_BYTES,
        ByteLimit::Pending => return pending::set_limit(connection, bytes),
    };

    let bytes = bytes.unwrap_or(i64::MAX);
    if read_stored_limit(connection, setting_name)? != Some(bytes) {
        let sql = "INSERT OR REPLACE INTO main.litepost_meta (value, name) VALUES (?1, ?2)";
        connection.execute(sql, (bytes.to_string(), setting_name)).doing(DOING)?;
    }
    Ok(())
}

/// The size of the largest payload that the file accepts.
pub fn max_payload_bytes(connection: &Connection) -> Result<i64, StoreError> {
    Ok(read_stored_limit(connection, meta::MAX_PAYLOAD_BYTES)?.unwrap_or(DEFAULT_MAX_PAYLOAD_BYTES))
}

/// The size of the largest headers that the file accepts.
pub fn max_header_bytes(connection: &Connection) -> Result<i64, StoreError> {
    Ok(read_stored_limit(connection, meta::MAX_HEADER_BYTES)?.unwrap_or(DEFAULT_MAX_HEADER_BYTES))
}

fn read_stored_limit(connection: &Connection, setting_name: &str) -> Result<Option<i64>, StoreError> {
    let sql = "SELECT CAST(value AS INTEGER) AS bytes FROM main.litepost_meta WHERE name = ?1";
    connection.row("reading a size limit", sql, [setting_name], |row| row.get(0))
}
