//! The notice about an outbox in storage format 1, whose insert trigger can drop events.

use litepost::connection::{self, AccessMode};
use litepost::schema::{self, SchemaState};
use litepost_relay::stores::OutboxLocation;

pub(crate) const RISK: &str =
    "in storage format 1, a plain SQL INSERT with an empty dedup_key counts as a duplicate, so its event is dropped";
pub(crate) const FIX: &str = "upgrade every relay and client, then run `litepost migrate` to fix this";

/// Whether the outbox is a SQLite file in storage format 1. False if it cannot be read, which other checks report.
pub(crate) fn is_format_1(location: &OutboxLocation) -> bool {
    let Some(path) = location.file() else { return false };
    let state = connection::open(path, AccessMode::ReadOnly).and_then(|connection| schema::version(&connection));
    matches!(state, Ok(SchemaState::Older(1)))
}
