//! The types of delivery state: leases, cursors, routing and retention.

use std::sync::Arc;
use std::time::Duration;

use litepost_core::pipeline::DeliveryCounters;
use litepost_core::{Event, HeaderFilter, Lane, LaneAssignment, Millis, Seq, TopicFilter, is_for};

pub use crate::holder::{HolderInfo, describe_holder, holder_is_gone};

/// Where a new destination begins.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StartPosition {
    /// With the oldest event that is still in the log.
    Earliest,
    /// With the next event that is written.
    Now,
    /// With the first event written at or after this time, by its `created_at`.
    At(Millis),
}

/// An earlier lane assignment, whose ledger rows may still be needed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FormerAssignment {
    /// Its number.
    pub generation: i64,
    /// How events were assigned.
    pub split: LaneAssignment,
    /// Whether the events that were applied under it stay applied; false after a rewind.
    pub counts: bool,
    /// For each lane, the position that the destination had confirmed when the assignment ended; empty once an operator
    /// has accepted the loss of those events.
    pub reached: Vec<Seq>,
}

/// The process that requests a lease.
#[derive(Clone, Debug)]
pub struct LeaseClaim {
    /// Random identity of the process.
    pub owner: String,
    /// Where the process runs: [`HolderInfo::to_json`].
    pub holder_json: String,
    /// How long an observer must have seen no heartbeat before it may take over, in milliseconds.
    pub lease_ms: i64,
}

/// A lease's heartbeat as an observer reads it. Any change means that the holder is alive.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LeaseHeartbeat {
    /// Fencing token.
    pub token: i64,
    /// Grows with each renewal.
    pub beat: i64,
    /// The holder's lease time, milliseconds.
    pub lease_ms: i64,
    /// The holder's identity.
    pub owner: String,
    /// Where the holder reports that it runs.
    pub holder: Option<String>,
}

impl LeaseHeartbeat {
    /// Whether `self` and `other` are the same heartbeat: the lease was neither renewed nor granted in between.
    #[must_use]
    pub fn is_same(&self, other: &Self) -> bool {
        self.token == other.token && self.beat == other.beat
    }
}

/// The result of [`crate::LaneWrite::acquire`].
#[derive(Clone, Debug)]
pub enum LeaseResponse {
    /// The lane is ours, under a token that is higher than any before.
    Granted(Lease),
    /// Another process holds the lane. Watch this heartbeat for its `lease_ms` on the monotonic clock, then request the
    /// lane again with it as `observed`.
    HeldBy(LeaseHeartbeat),
    /// An operator or another relay has requested the lane. Watch the request for its `patience_ms` on the monotonic
    /// clock; see [`crate::LaneWrite::lapse`].
    WantedBy(HandoverRequest),
    /// An operator has paused the destination.
    Paused,
}

/// A request for a lane, from an operator or from a relay that has fewer lanes than others.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct HandoverRequest {
    /// The destination.
    pub destination: Arc<str>,
    /// The lane.
    pub lane: u32,
    /// Identifies the requester.
    pub nonce: String,
    /// Where the requesting process runs, as JSON.
    pub holder: String,
    /// How long it lasts, milliseconds of an observer's clock.
    pub patience_ms: i64,
}

impl HandoverRequest {
    /// The `patience_ms` of a notice.
    pub(crate) const NOTICE_PATIENCE_MS: i64 = 0;

    /// Whether nobody waits for the lane, and its holder is only told to read the destination's pauses again.
    #[must_use]
    pub const fn is_notice(&self) -> bool {
        self.patience_ms == Self::NOTICE_PATIENCE_MS
    }
}

/// A lane that was granted.
#[derive(Clone, Debug)]
pub struct Lease {
    /// The destination.
    pub destination: Arc<str>,
    /// The lane.
    pub lane: u32,
    /// Fencing token.
    pub token: i64,
    /// Identity it was granted to.
    pub owner: Arc<str>,
    /// Lease time, milliseconds: renew three times as often.
    pub lease_ms: i64,
    /// Whether it was taken from a holder that had not given it back, and may have delivered what it could not settle.
    pub taken_over: bool,
}

/// The parts of a `litepost_cursor` row that are not in [`litepost_core::pipeline::LaneState`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CursorRow {
    /// The lane.
    pub lane: Lane,
    /// The number of the current lane assignment.
    pub generation: i64,
    /// The earlier lane assignments, if the destination keeps a ledger.
    pub former: Arc<[FormerAssignment]>,
    /// The position up to which all lanes of the destination have settled every event.
    pub settled_by_all: Seq,
    /// Delivery began after this position.
    pub start_after: Seq,
    /// The lane's delivery counters.
    pub counters: DeliveryCounters,
    /// The highest position that the destination has confirmed in order.
    pub reached: Seq,
    /// The holder's heartbeat, if the lane is held.
    pub held_by: Option<LeaseHeartbeat>,
    /// The circuit breaker's state: `closed`, `open`, `half_open` or `stalled`.
    pub state: String,
    /// The error that caused that state.
    pub state_error: Option<String>,
    /// When that state began.
    pub state_since: Option<Millis>,
    /// When the row was last settled.
    pub updated_at: Millis,
}

/// The result of writing one settlement.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SettlementOutcome {
    /// It is written.
    Committed,
    /// Another process has the lane: nothing of it is written.
    LeaseLost,
    /// It is written, but syncing it failed: whether it survives a power cut is not known. Written again it would be
    /// counted twice; load the lane again instead.
    Unsynced,
}

/// Which events are kept after every destination has settled them. An event stays while either limit keeps it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct RetentionPolicy {
    /// Keeps the events that the last destination settled less than this many milliseconds ago; `None` keeps none by
    /// age.
    pub retain_ms: Option<i64>,
    /// Keeps this many of the newest events; `None` keeps none by count. The newest event always stays.
    pub retain_rows: Option<i64>,
    /// How long receipts are kept, in milliseconds. If this is set, an event is pruned only once a receipt covers it,
    /// see [`crate::LaneWrite::write_receipts`]. With `None`, pruning does not wait for receipts.
    pub retain_receipts_ms: Option<i64>,
    /// How long a tracked job's status is kept after its last change, in milliseconds; `None` keeps it for ever.
    pub retain_jobs_ms: Option<i64>,
}

/// The result of one pruning transaction.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct PruneReport {
    /// The number of deleted events; 0 if there was nothing to do.
    pub rows: u32,
    /// How long the write lock was held.
    pub held: Duration,
}

/// The result of one [`crate::LaneWrite::tend_aside`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct AsideCleanupReport {
    /// Unrouted events whose retention ended before any destination took them.
    pub dropped: usize,
    /// Events that were deleted because nothing needs them any more.
    pub deleted: u32,
    /// Whether another call may have more to do.
    pub more: bool,
}

/// The pending work of some destinations' lanes. Paused and stalled lanes have none.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct LaneDemand {
    /// A lane has work, or a destination is not registered yet. That includes another relay's lane: it may have died.
    pub ready: bool,
    /// A lane has work, but its destination is unavailable.
    pub obstructed: bool,
    /// When the next retry or scheduled event is due, if that is in the future.
    pub due: Option<Millis>,
    /// The lanes' counters added up: it changes when an event is settled.
    pub progress: i64,
}

/// The events that a destination is configured to take.
#[derive(Clone, Debug)]
pub struct DestinationFilter {
    /// Its full name, `app.name`.
    pub destination: String,
    /// Its topics.
    pub topics: TopicFilter,
    /// The headers that an event must match.
    pub headers: HeaderFilter,
    /// Whether it executes statements, and leaves business events to others.
    pub statements_only: bool,
}

impl DestinationFilter {
    /// Whether `event` is routed to the destination.
    #[must_use]
    pub fn takes(&self, event: &Event) -> bool {
        let matches_topic = || self.topics.matches(&event.topic);
        is_for(event, &self.destination, self.statements_only, &self.headers, matches_topic)
    }
}
