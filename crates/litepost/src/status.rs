//! The delivery status of a SQLite outbox. Read-only.
//!
//! These structs are exhaustive and stable, so they leave out fields that those of `litepost-store` have gained.

use std::path::Path;

use litepost_core::{Millis, Seq};
use litepost_store::operations::PauseRecord;
use litepost_store::status;
pub use litepost_store::status::{LaneStatus, OutboxSize};
use rusqlite::Connection;
use serde::Serialize;

use crate::connection::{self, AccessMode};
use crate::error::StoreError;
use crate::snapshot::SqliteSnapshot;

// Names from earlier releases.
#[doc(no_inline)]
pub use self::OutboxSize as Growth;

/// The status of one outbox.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct FileStatus {
    /// The random id of the outbox.
    pub origin: String,
    /// Grows when a copy is adopted.
    pub epoch: i64,
    /// Whether it is a copy of the outbox that was delivered from. Delivery is then stopped until an operator decides.
    pub copied: bool,
    /// The newest position; 0 when the log is empty.
    pub head: Seq,
    /// The oldest position that is not pruned.
    pub tail: Option<Seq>,
    /// Its size.
    pub growth: OutboxSize,
    /// The limit on pending events, if one is set.
    pub max_pending: Option<i64>,
    /// What an operator has paused.
    pub pauses: Vec<PauseRecord>,
    /// The destinations, by name.
    pub destinations: Vec<DestinationStatus>,
}

impl FileStatus {
    fn of(found: status::FileStatus) -> Self {
        Self {
            origin: found.origin,
            epoch: found.epoch,
            copied: found.copied,
            head: found.head,
            tail: found.tail,
            growth: found.growth,
            max_pending: found.max_pending,
            pauses: found.pauses,
            destinations: found.destinations.into_iter().map(DestinationStatus::of).collect(),
        }
    }
}

/// The state of one destination, its lanes together.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct DestinationStatus {
    /// Full name, `app.name`.
    pub destination: String,
    /// Events that are unread or blocked. With several lanes the unread part is an estimate, which is 0 only if all are read.
    pub pending: i64,
    /// How long the oldest pending event has waited. A scheduled event, and those after it, wait from its `deliver_after`.
    pub oldest_age_ms: Option<i64>,
    /// How long the oldest blocked key has waited.
    pub blocked_age_ms: Option<i64>,
    /// Dead letters that were neither replayed nor discarded.
    pub dead: i64,
    /// Keys that are blocked, other than by a schedule.
    pub blocked_keys: i64,
    /// The error of the event that has waited longest for a retry.
    pub blocked_error: Option<String>,
    /// Keys that wait for an operator after a dead letter (`on_dead = "hold"`).
    pub held_keys: i64,
    /// Events whose `deliver_after` is in the future.
    pub scheduled: i64,
    /// The worst of the lanes: `stalled`, `open`, `half_open`, `closed`.
    pub state: String,
    /// The reason for `state`.
    pub error: Option<String>,
    /// When `state` began, in milliseconds since the Unix epoch.
    pub state_since: Option<Millis>,
    /// Events confirmed by the destination so far.
    pub delivered: i64,
    /// Events that became dead letters so far, expired ones left out.
    pub dead_total: i64,
    /// Events that expired so far.
    pub expired: i64,
    /// Events that an operator skipped so far.
    pub skipped: i64,
    /// The lanes.
    pub lanes: Vec<LaneStatus>,
}

impl DestinationStatus {
    fn of(found: status::DestinationStatus) -> Self {
        Self {
            destination: found.destination,
            pending: found.pending,
            oldest_age_ms: found.oldest_age_ms,
            blocked_age_ms: found.blocked_age_ms,
            dead: found.dead,
            blocked_keys: found.blocked_keys,
            blocked_error: found.blocked_error,
            held_keys: found.held_keys,
            scheduled: found.scheduled,
            state: found.state,
            error: found.error,
            state_since: found.state_since,
            delivered: found.delivered,
            dead_total: found.dead_total,
            expired: found.expired,
            skipped: found.skipped,
            lanes: found.lanes,
        }
    }
}

/// Reads the status of the outbox in `path`.
pub fn read(path: impl AsRef<Path>, now_wall: Millis) -> Result<FileStatus, StoreError> {
    read_from(&connection::open(path, AccessMode::ReadOnly)?, now_wall)
}

/// As [`read`], through an open connection.
pub fn read_from(connection: &Connection, now_wall: Millis) -> Result<FileStatus, StoreError> {
    status::read(&SqliteSnapshot::begin_checked(connection)?, now_wall).map(FileStatus::of)
}
