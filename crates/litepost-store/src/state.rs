//! The reads and writes that the shared rules need of a store: those of routing, recovery and retention.

use std::borrow::Cow;
use std::ops::ControlFlow;

use litepost_core::pipeline::{BlockedGroup, LaneState, StoredDeadKeys};
use litepost_core::{Event, LaneAssignment, Millis, OrderingGroup, Seq, SeqRanges};
use serde_json::Value as Json;

use crate::StoreError;
use crate::health::ReachedLimit;
use crate::jobs::JobTable;
use crate::lanes::{CursorRow, Lease, holder_is_gone};
use crate::operations::AuditAttribution;
use crate::snapshot::DeadRead;

/// Selects records of unrouted events by the start of their retention.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct UnroutedExpiry {
    /// Only those that started later.
    pub after: Millis,
    /// Only those that started at this time or earlier.
    pub through: Millis,
    /// Only those that a destination has taken.
    pub only_taken: bool,
}

/// A deleted record of an unrouted event.
#[derive(Clone, Debug)]
pub struct ExpiredRecord {
    /// The event's topic.
    pub topic: String,
    /// Whether a destination had taken the event.
    pub is_taken: bool,
    /// The start of its retention.
    pub since: Millis,
}

/// An open transaction of a [`StoredState`], which is rolled back when dropped.
pub trait StateTransaction {
    /// Commits.
    fn commit(self: Box<Self>) -> Result<(), StoreError>;
}

/// A stored event without its id and payload. A store may decode its columns on request.
pub trait EventEnvelope {
    /// Its position.
    fn seq(&self) -> Seq;

    /// Its topic.
    fn topic(&self) -> Cow<'_, str>;

    /// Its type.
    fn kind(&self) -> Cow<'_, str>;

    /// Everything that routing and ordering depend on, and the times.
    fn event(&self) -> Event;
}

/// Receives events until it breaks or fails. It may use the store.
pub type EnvelopeVisitor<'a> = &'a mut dyn FnMut(&dyn EventEnvelope) -> Result<ControlFlow<()>, StoreError>;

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
    pub split: LaneAssignment,
    /// Its fencing token.
    pub token: i64,
    /// Grows with each renewal of its lease.
    pub beat: i64,
    /// The last holder's lease time in milliseconds.
    pub lease_ms: i64,
    /// Where its holder runs, if it is held.
    pub holder: Option<String>,
    /// Whether the destination keeps a ledger.
    pub has_ledger: bool,
    /// The name of the pause, if the whole destination is paused.
    pub pause: Option<String>,
    /// The number of events that it has passed without taking them.
    pub passed_over: i64,
    /// Whether it is stopped because the destination has lost data.
    pub has_lost_data: bool,
}

impl LanePosition {
    /// Whether it has a holder that is not known to have exited.
    #[must_use]
    pub fn is_held(&self) -> bool {
        self.holder.as_deref().is_some_and(|holder| !holder_is_gone(holder))
    }

    /// Whether this is the lane of `lease`, and still has the lease's fencing token.
    pub(crate) fn matches_lease(&self, lease: &Lease) -> bool {
        *self.destination == *lease.destination && self.lane == lease.lane && self.token == lease.token
    }

    /// The lane's number, fencing token and heartbeat. The result changes whenever it is taken, renewed or released.
    #[must_use]
    pub fn heartbeat(&self) -> (u32, i64, i64) {
        (self.lane, self.token, self.beat)
    }

    /// Whether a change of the destination's lanes has begun and not finished.
    #[must_use]
    pub fn is_changing_lanes(&self) -> bool {
        self.pause.as_deref() == Some(crate::operations::LANES_PAUSE)
    }
}

/// The distinct topics and types at the start of a range.
#[derive(Clone, Debug)]
pub struct DistinctEventKinds {
    /// Each topic and type.
    pub kinds: Vec<(String, String)>,
    /// The last position that was considered.
    pub last: Seq,
}

/// One connection. Ranges exclude `after` and include `last`.
pub trait StoredState: JobTable {
    /// Begins a transaction in which all reads see one state.
    fn begin_read(&self, doing: &'static str) -> Result<Box<dyn StateTransaction + '_>, StoreError>;

    /// Begins a transaction that excludes all other writers of delivery state.
    fn begin_write(&self, doing: &'static str) -> Result<Box<dyn StateTransaction + '_>, StoreError>;

    /// The limit on the backlog that would refuse a producer's next event.
    fn reached_limit(&self) -> Result<Option<ReachedLimit>, StoreError> {
        Ok(None)
    }

    /// A value of `litepost_meta`.
    fn setting(&self, name: &str) -> Result<Option<String>, StoreError>;

    /// Inserts or replaces a value of `litepost_meta`.
    fn save_setting(&self, name: &str, value: &str) -> Result<(), StoreError>;

    /// Deletes a value of `litepost_meta`.
    fn delete_setting(&self, name: &str) -> Result<(), StoreError>;

    /// Whether a setting's name is `from` or later, and before `to`.
    fn has_settings(&self, from: &str, to: &str) -> Result<bool, StoreError>;

    /// Deletes the first 500 of the settings that [`StoredState::has_settings`] finds.
    fn delete_settings(&self, from: &str, to: &str) -> Result<(), StoreError>;

    /// The last position that every cursor has passed. Where events cannot be set aside, it is before all blocked ones.
    fn passed_by_all(&self) -> Result<Seq, StoreError>;

    /// The settings whose names begin with `prefix`, which ends with a colon: the rest of each name, and its value. Sorted by name.
    fn settings_under(&self, prefix: &str) -> Result<Vec<(String, String)>, StoreError>;

    /// Every lane, sorted by destination and lane.
    fn lane_positions(&self) -> Result<Vec<LanePosition>, StoreError>;

    /// See [`crate::LaneWrite::load`].
    fn load_lane(&self, destination: &str, lane: u32) -> Result<(LaneState, CursorRow), StoreError>;

    /// Whether the lane's cursor is before `seq`, or one of its blocked groups starts at `seq` or earlier.
    fn reaches_back_to(&self, destination: &str, lane: u32, seq: Seq) -> Result<bool, StoreError>;

    /// Where the log ended at the destination's last rewind that started a new lane assignment; otherwise 0.
    fn reapplied_upto(&self, destination: &str) -> Result<Seq, StoreError>;

    /// See [`crate::admin::StateRead::delivered_topics`].
    fn delivered_topics(&self, destination: &str) -> Result<Vec<String>, StoreError>;

    /// The oldest position in the log.
    fn oldest_position(&self) -> Result<Option<Seq>, StoreError>;

    /// The newest position in the log; 0 if it is empty.
    fn newest_position(&self) -> Result<Seq, StoreError>;

    /// Visits the events of a range in order, whether they are in the log or set aside.
    fn each_stored(&self, after: Seq, last: Seq, visit: EnvelopeVisitor<'_>) -> Result<(), StoreError>;

    /// Summarises the first stored events of a range, if that is cheaper than visiting them.
    fn kinds_after(&self, _after: Seq, _last: Seq) -> Result<Option<DistinctEventKinds>, StoreError> {
        Ok(None)
    }

    /// The events of a range of which this destination, or any that is registered, has a dead letter. One that was put
    /// back at its own position does not count, because its event is pending again.
    fn dead_positions(&self, destination: Option<&str>, after: Seq, last: Seq) -> Result<Vec<Seq>, StoreError>;

    /// The destination's dead letters with a key that are open, or were replayed after the position `replays_after`.
    fn dead_keys(&self, destination: &str, replays_after: Seq) -> Result<StoredDeadKeys, StoreError>;

    /// Reads dead letters in the current transaction, so that a hint can name one.
    fn dead_reader(&self) -> Option<Box<dyn DeadRead + '_>> {
        None
    }

    /// Visits the first `limit` recorded unrouted events after `after` in order: position, topic, and whether it is taken.
    fn each_unrouted(&self, after: Seq, limit: i64, visit: &mut dyn FnMut(Seq, &str, bool)) -> Result<(), StoreError>;

    /// Records events as unrouted or taken. The retention of one that is not taken starts `now` at the earliest.
    fn record_unrouted(&self, events: &[(Seq, String, bool)], now: Millis) -> Result<(), StoreError>;

    /// Lets the retention of every recorded event start `now` at the earliest.
    fn restart_retention(&self, now: Millis) -> Result<(), StoreError>;

    /// Whether the retention of a recorded event started after `after`, and at `through` or earlier.
    fn has_unrouted_between(&self, after: Millis, through: Millis) -> Result<bool, StoreError>;

    /// Deletes the oldest 500 of the records that `expiry` selects.
    fn delete_unrouted(&self, expiry: UnroutedExpiry) -> Result<Vec<ExpiredRecord>, StoreError>;

    /// The events of a destination that are settled although a blocked group may start before them, in order.
    fn settled_in_lines(&self, destination: &str) -> Result<Vec<Seq>, StoreError>;

    /// Adds to [`StoredState::settled_in_lines`], or removes from it.
    fn mark_settled(&self, destination: &str, events: &[Seq], is_settled: bool) -> Result<(), StoreError>;

    /// See [`crate::admin::DecisionAdmin::mark_skipped`].
    fn mark_skipped(&self, destination: &str, seq: Seq) -> Result<bool, StoreError>;

    /// Saves some blocked keys and deletes others, so that the keys contain `added` more events. Those are taken off the lane's
    /// count of events for others, and what that count lacks is added to `adjusted`.
    fn save_lines(
        &self,
        destination: &str,
        lane: u32,
        keys: (&[(OrderingGroup, BlockedGroup)], &[OrderingGroup]),
        added: i64,
    ) -> Result<(), StoreError>;

    /// Sets a lane's cursor, and counts `events` as for others.
    fn pass_over(
        &self,
        lane: &LanePosition,
        acked: Seq,
        acked_above: &SeqRanges,
        events: i64,
    ) -> Result<(), StoreError>;

    /// Adds an entry without a destination to the audit trail.
    fn write_audit(&self, attribution: &AuditAttribution, action: &str, detail: &Json) -> Result<(), StoreError>;
}
