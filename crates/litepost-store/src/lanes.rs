//! The types of delivery state: leases, cursors, routing and retention.

use std::sync::Arc;
use std::time::Duration;

use litepost_core::pipeline::DeliveryCounters;
use litepost_core::{Event, HeaderFilter, Lane, LaneAssignment, Millis, Seq, TopicFilter, is_for};

pub use crate::holder::{HolderInfo, describe_holder, holder_is_gone};

/// Where a new destination begins.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Start {
    /// With the oldest event that is still in the log.
    Earliest,
    /// With the next event that is written.
    Now,
    /// With the first event written at or after this time, by its `created_at`.
    At(Millis),
}

/// A split that a ledger may still have to be asked about.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FormerSplit {
    /// Its number.
    pub generation: i64,
    /// How events were assigned.
    pub split: LaneAssignment,
    /// Whether what was applied under it stays applied; false after a rewind.
    pub counts: bool,
    /// What the destination had confirmed of each lane when it ended; empty when an operator has accepted that it is gone.
    pub reached: Vec<Seq>,
}

/// Who asks for a lease.
#[derive(Clone, Debug)]
pub struct LeaseClaim {
    /// Random identity of the process.
    pub owner: String,
    /// Where the process runs: [`HolderInfo::to_json`].
    pub holder_json: String,
    /// How long an observer must have seen no beat before it may take over, milliseconds.
    pub lease_ms: i64,
}

/// The pulse of a lease as an observer sees it: any change means that the holder lives.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Beat {
    /// Fencing token.
    pub token: i64,
    /// Grows with each renewal.
    pub beat: i64,
    /// The holder's lease time, milliseconds.
    pub lease_ms: i64,
    /// The holder's identity.
    pub owner: String,
    /// Where the holder runs, as it says.
    pub holder: Option<String>,
}

impl Beat {
    /// Whether `self` and `other` are the same pulse: nothing has happened in between.
    #[must_use]
    pub fn is_same(&self, other: &Self) -> bool {
        self.token == other.token && self.beat == other.beat
    }
}

/// The answer to [`crate::LaneWrite::acquire`].
#[derive(Clone, Debug)]
pub enum Acquire {
    /// The lane is ours, under a token that is higher than any before.
    Granted(Lease),
    /// Another process has it. Watch it for its `lease_ms` on the monotonic clock and ask again with what was seen.
    HeldBy(Beat),
    /// An operator, or another relay, asks for it. Watch the wish for its `patience_ms` on the monotonic clock; see [`crate::LaneWrite::lapse`].
    WantedBy(Wish),
    /// An operator has paused the destination.
    Paused,
}

/// An operator asks for a lane, or a relay that has fewer than others.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Wish {
    /// The destination.
    pub destination: Arc<str>,
    /// The lane.
    pub lane: u32,
    /// Names this wish: whose it is.
    pub nonce: String,
    /// Where the process runs that asks: JSON.
    pub holder: String,
    /// How long it lasts, milliseconds of an observer's clock.
    pub patience_ms: i64,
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

/// One row of `litepost_cursor` beside what [`litepost_core::pipeline::LaneState`] holds.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CursorRow {
    /// The lane.
    pub lane: Lane,
    /// Which split into lanes this is.
    pub generation: i64,
    /// The splits before it, when the destination keeps a ledger.
    pub former: Arc<[FormerSplit]>,
    /// Up to here no lane of the destination has anything left to do.
    pub settled_by_all: Seq,
    /// Delivery began behind this position.
    pub start_after: Seq,
    /// What became of the events so far.
    pub counters: DeliveryCounters,
    /// The highest position that the destination has confirmed in order.
    pub reached: Seq,
    /// Who has the lane, if anybody.
    pub held_by: Option<Beat>,
    /// `closed`, `open`, `half_open`, `stalled`.
    pub state: String,
    /// Why.
    pub state_error: Option<String>,
    /// Since when.
    pub state_since: Option<Millis>,
    /// When the row was last settled.
    pub updated_at: Millis,
}

/// What became of one item.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Settled {
    /// It is written.
    Committed,
    /// Another process has the lane: nothing of it is written.
    LeaseLost,
    /// It is written, but syncing it failed: whether it survives a power cut is not known. Written again it would be
    /// counted twice; load the lane again instead.
    Unsynced,
}

/// What is kept although every destination has settled it. An event stays while either says so.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Retention {
    /// Events that the last destination settled less than this many milliseconds ago; `None`: none for their age.
    pub retain_ms: Option<i64>,
    /// The newest so many; `None`: none for their number (the very newest stays always).
    pub retain_rows: Option<i64>,
    /// How long receipts are kept, milliseconds; then no event is pruned that is in none, see
    /// [`crate::LaneWrite::write_receipts`]. `None`: receipts are not waited for.
    pub retain_receipts_ms: Option<i64>,
}

/// What one transaction of pruning came to.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Pruned {
    /// Events that are gone; none when there was nothing to do.
    pub rows: u32,
    /// How long the write lock was held.
    pub held: Duration,
}

/// The result of one [`crate::LaneWrite::tend_aside`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Tended {
    /// Unrouted events whose retention ended before any destination took them.
    pub dropped: usize,
    /// Events that were deleted because nothing needs them any more.
    pub deleted: u32,
    /// Whether another call may have more to do.
    pub more: bool,
}

/// What the lanes of some destinations have to do. Paused and stalled lanes have nothing.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Demand {
    /// A lane has work, or a destination is not registered yet. That includes another relay's lane: it may have died.
    pub ready: bool,
    /// A lane has work, but its destination is unavailable.
    pub obstructed: bool,
    /// When the next retry or scheduled event is due, if that is in the future.
    pub due: Option<Millis>,
    /// The lanes' counters added up: it changes when an event is settled.
    pub progress: i64,
}

/// What a destination takes: known from the configuration.
#[derive(Clone, Debug)]
pub struct Routing {
    /// Its full name, `app.name`.
    pub destination: String,
    /// Its topics.
    pub topics: TopicFilter,
    /// And with which headers.
    pub headers: HeaderFilter,
    /// Whether it executes statements, and leaves business events to others.
    pub statements_only: bool,
}

impl Routing {
    /// Whether the destination takes `event`.
    #[must_use]
    pub fn takes(&self, event: &Event) -> bool {
        is_for(event, &self.destination, self.statements_only, &self.headers, || self.topics.matches(&event.topic))
    }
}
