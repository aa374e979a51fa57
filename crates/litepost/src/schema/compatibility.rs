//! The rule by which a producer accepts a schema from a newer litepost, in SQLite and in PostgreSQL.
//!
//! Migration N writes the row `min_producer_version_N` to `litepost_meta`. Its value is the oldest schema version whose
//! producers still work. The name includes N, so a migration that omits the row admits no older producer.

/// The objects that a producer requires in a newer schema. The others may have been replaced.
pub const PRODUCER_OBJECTS: [&str; 2] = ["litepost_outbox", "litepost_outbox_insert"];

/// Whether the value of a `min_producer_version_N` row admits a producer of schema version `producer_version`.
pub fn admits_producer(value: Option<&str>, producer_version: u32) -> bool {
    value.and_then(|value| value.parse::<u32>().ok()).is_some_and(|min_version| min_version <= producer_version)
}
