//! The reads and writes that the rules of routing need of a store.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::ops::ControlFlow;

use litepost_core::pipeline::{BlockedLine, LaneState};
use litepost_core::{Event, Line, Millis, Seq, SeqRanges, Split};
use serde_json::Value as Json;

use crate::StoreError;
use crate::lanes::{CursorRow, Lease};
use crate::operations::Who;

/// An open transaction of a [`RouteState`], which is rolled back when dropped.
pub trait Transaction {
    /// Commits.
    fn commit(self: Box<Self>) -> Result<(), StoreError>;
}

/// A stored event without its id and payload. A store may decode its columns on request.
pub trait Envelope {
    /// Its position.
    fn seq(&self) -> Seq;

    /// Its topic.
    fn topic(&self) -> Cow<'_, str>;

    /// Its type.
    fn kind(&self) -> Cow<'_, str>;

    /// Everything that routing and ordering depend on, and the creation time.
    fn event(&self) -> Event;
}

/// Receives events until it breaks or fails. It may use the store.
pub type EnvelopeVisitor<'a> = &'a mut dyn FnMut(&dyn Envelope) -> Result<ControlFlow<()>, StoreError>;

/// Where a lane started, and where it is.
#[derive(Clone, Debug)]
pub struct LanePosition {
    /// The destination.
    pub destination: String,
    /// The lane.
    pub lane: u32,
    /// Delivery began after this position.
    pub start_after: Seq,
    /// Its cursor.
    pub acked: Seq,
    /// The destination's lane assignment.
    pub split: Split,
}

/// The distinct topics and types at the start of a range.
#[derive(Clone, Debug)]
pub struct Kinds {
    /// Each topic and type.
    pub kinds: Vec<(String, String)>,
    /// The last position that was considered.
    pub last: Seq,
}

/// One connection. Ranges exclude `after` and include `last`.
pub trait RouteState {
    /// Begins a transaction in which all reads see one state.
    fn begin_read(&self, doing: &'static str) -> Result<Box<dyn Transaction + '_>, StoreError>;

    /// Begins a transaction that excludes all other writers of delivery state.
    fn begin_write(&self, doing: &'static str) -> Result<Box<dyn Transaction + '_>, StoreError>;

    /// Whether the outbox's format can set events aside and record unrouted ones.
    fn can_set_aside(&self) -> Result<bool, StoreError>;

    /// A value of `litepost_meta`.
    fn setting(&self, name: &str) -> Result<Option<String>, StoreError>;

    /// Inserts or replaces a value of `litepost_meta`.
    fn save_setting(&self, name: &str, value: &str) -> Result<(), StoreError>;

    /// Deletes a value of `litepost_meta`.
    fn delete_setting(&self, name: &str) -> Result<(), StoreError>;

    /// The settings whose names start with `routes:`, sorted by name.
    fn route_settings(&self) -> Result<Vec<(String, String)>, StoreError>;

    /// Every lane, sorted by destination and lane.
    fn lane_positions(&self) -> Result<Vec<LanePosition>, StoreError>;

    /// See [`crate::LaneWrite::load`].
    fn load_lane(&self, destination: &str, lane: u32) -> Result<(LaneState, CursorRow), StoreError>;

    /// The destination's lane assignment.
    fn lane_split(&self, destination: &str) -> Result<Split, StoreError>;

    /// Whether the destination is registered with a ledger.
    fn has_ledger(&self, destination: &str) -> Result<bool, StoreError>;

    /// Whether the lane still has the lease's token.
    fn is_held(&self, lease: &Lease) -> Result<bool, StoreError>;

    /// Whether the lane's cursor is before `seq`, or one of its blocked lines starts at `seq` or earlier.
    fn reaches_back_to(&self, destination: &str, lane: u32, seq: Seq) -> Result<bool, StoreError>;

    /// Where the log ended at the destination's last rewind that started a new lane assignment; otherwise 0.
    fn reapplied_upto(&self, destination: &str) -> Result<Seq, StoreError>;

    /// The topics that the destination has delivered, each with the number of its settled events that are not pruned.
    fn unpruned_by_topic(&self, destination: &str) -> Result<BTreeMap<String, i64>, StoreError>;

    /// The oldest position in the log.
    fn oldest_position(&self) -> Result<Option<Seq>, StoreError>;

    /// The newest position in the log; 0 if it is empty.
    fn newest_position(&self) -> Result<Seq, StoreError>;

    /// Visits the events of a range in order, whether they are in the log or set aside.
    fn each_stored(&self, after: Seq, last: Seq, visit: EnvelopeVisitor<'_>) -> Result<(), StoreError>;

    /// Summarises the first stored events of a range, if that is cheaper than visiting them.
    fn kinds_after(&self, _after: Seq, _last: Seq) -> Result<Option<Kinds>, StoreError> {
        Ok(None)
    }

    /// The events of a range of which a registered destination has a dead letter.
    fn dead_positions(&self, after: Seq, last: Seq) -> Result<Vec<Seq>, StoreError>;

    /// Visits the first `limit` recorded unrouted events after `after` in order: position, topic, and whether it is taken.
    fn each_unrouted(&self, after: Seq, limit: i64, visit: &mut dyn FnMut(Seq, &str, bool)) -> Result<(), StoreError>;

    /// Records events as unrouted or taken. The retention of one that is not taken starts `now` at the earliest.
    fn record_unrouted(&self, events: &[(Seq, String, bool)], now: Millis) -> Result<(), StoreError>;

    /// Records events as taken unless they are recorded, with a retention that starts at the given time at the earliest.
    fn retain_events(&self, events: &[(Seq, &str, Millis)]) -> Result<(), StoreError>;

    /// Marks recorded events as taken. Returns those that are not recorded, in order.
    fn mark_taken(&self, events: &[Seq]) -> Result<Vec<Seq>, StoreError>;

    /// Lets the retention of every recorded event start `now` at the earliest.
    fn restart_retention(&self, now: Millis) -> Result<(), StoreError>;

    /// Whether the retention of a recorded event started at `cutoff` or earlier.
    fn has_unrouted_since(&self, cutoff: Millis) -> Result<bool, StoreError>;

    /// Deletes the oldest 500 such records. Returns the topic of each, and whether it was taken.
    fn delete_unrouted_since(&self, cutoff: Millis) -> Result<Vec<(String, bool)>, StoreError>;

    /// The events of a destination that are settled although a blocked line may start before them, in order.
    fn settled_in_lines(&self, destination: &str) -> Result<Vec<Seq>, StoreError>;

    /// Adds to [`RouteState::settled_in_lines`].
    fn mark_settled(&self, destination: &str, events: &[Seq]) -> Result<(), StoreError>;

    /// Removes from [`RouteState::settled_in_lines`].
    fn unmark_settled(&self, destination: &str, events: &[Seq]) -> Result<(), StoreError>;

    /// Inserts or replaces blocked lines.
    fn save_lines(&self, destination: &str, lane: u32, lines: &[(Line, BlockedLine)]) -> Result<(), StoreError>;

    /// Takes `events` off the lane's count of events for others. What that count lacks is added to `adjusted`.
    fn add_waiting(&self, destination: &str, lane: u32, events: i64) -> Result<(), StoreError>;

    /// Sets the cursor, and counts `events` as for others. False if the lane has another token.
    fn pass_over(&self, lease: &Lease, acked: Seq, above: &SeqRanges, events: i64) -> Result<bool, StoreError>;

    /// Asks the lane's holder to give it back and take it again, if its cursor has reached `at`.
    fn request_handover(&self, destination: &str, lane: u32, at: Seq) -> Result<(), StoreError>;

    /// Adds an entry without a destination to the audit trail.
    fn write_audit(&self, who: &Who, action: &str, detail: &Json) -> Result<(), StoreError>;
}
