//! The reads that only verification needs. Those that take a `limit` return the first rows in ascending order.

use std::ops::RangeInclusive;

use litepost_core::Seq;

use super::{BlockedKey, Snapshot, TopicCount};
use crate::StoreError;
use crate::digest::RangeDigest;
use crate::verify::VerifyProblem;

/// A snapshot that can be verified.
pub trait VerifiableSnapshot: Snapshot {
    /// The name of a missing part of the schema. Fails if the schema is absent or unsupported.
    fn missing_object(&self) -> Result<Option<String>, StoreError>;

    /// Adds what the database's own checks find: damage, and triggers that differ from litepost's.
    fn check_storage(&self, problems: &mut Vec<VerifyProblem>) -> Result<(), StoreError>;

    /// Checks the receipts that were imported from another outbox program. Returns their number.
    fn check_imported_receipts(&self, _problems: &mut Vec<VerifyProblem>) -> Result<usize, StoreError> {
        Ok(0)
    }

    /// Counts the events in the log.
    fn count_log(&self) -> Result<i64, StoreError>;

    /// The first and last positions of the gaps in the log that no operator has accepted.
    fn unaccepted_gaps(&self, limit: i64) -> Result<Vec<(Seq, Seq)>, StoreError>;

    /// Visits every blocked key.
    fn each_blocked(&self, visit: &mut dyn FnMut(BlockedKey)) -> Result<(), StoreError>;

    /// The counters by destination and topic.
    fn tallies(&self) -> Result<Vec<TopicCounters>, StoreError>;

    /// Counts the pruned events by topic.
    fn pruned_topics(&self) -> Result<Vec<TopicCount>, StoreError>;

    /// Counts the stored dead letters by destination and topic.
    fn dead_topics(&self) -> Result<Vec<(String, TopicCount)>, StoreError>;

    /// The positions that are recorded as unrouted but have no stored event.
    fn missing_unrouted(&self, limit: i64) -> Result<Vec<Seq>, StoreError>;

    /// The ids and positions of dead letters whose position in the log holds an event with another id.
    fn stray_dead_letters(&self, limit: i64) -> Result<Vec<(i64, Seq)>, StoreError>;

    /// The log's events whose version is not above the previous one of their topic and key. Replays are ignored.
    fn repeated_versions(&self, limit: i64) -> Result<Vec<VersionedEvent>, StoreError>;

    /// The log's events whose version is above the one recorded for their topic and key. Replays are ignored.
    fn unrecorded_versions(&self, limit: i64) -> Result<Vec<VersionedEvent>, StoreError>;

    /// The receipts that end at or after `from`, sorted by destination, lane and position. Leaves out those that lost events
    /// to an accepted gap.
    fn receipts_from(&self, from: Seq) -> Result<Vec<StoredReceipt>, StoreError>;

    /// Visits the log's events in `range` in order, with the hashes that the store adds up in receipts.
    fn each_hash(&self, range: RangeInclusive<Seq>, visit: &mut dyn FnMut(Seq, u128)) -> Result<(), StoreError>;
}

/// The counters of one destination and topic.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TopicCounters {
    /// The destination's full name.
    pub destination: String,
    /// The topic; empty for events that an operator marked as delivered in bulk.
    pub topic: String,
    /// Delivered events.
    pub delivered: i64,
    /// Dead letters, including expired and skipped events.
    pub dead: i64,
    /// Dead letters that were purged.
    pub purged: i64,
    /// Events that were read again after a rewind.
    pub rewound: i64,
}

/// An event that has a version.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct VersionedEvent {
    /// Its topic.
    pub topic: String,
    /// Its key.
    pub key: String,
    /// Its version.
    pub version: i64,
    /// Its position.
    pub seq: Seq,
}

/// A receipt with its digest.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StoredReceipt {
    /// The destination's full name.
    pub destination: String,
    /// The lane.
    pub lane: u32,
    /// The first position.
    pub first: Seq,
    /// The last position.
    pub last: Seq,
    /// What the log held in the range; `None` if the stored value is unreadable.
    pub digest: Option<RangeDigest>,
}
