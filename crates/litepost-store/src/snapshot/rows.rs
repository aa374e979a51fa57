//! The rows that a snapshot returns.

use litepost_core::pipeline::DeliveryCounters;
use litepost_core::{Millis, Seq, SeqRanges};

use crate::LaneError;
use crate::stored_error::DeliveryStop;

/// The order of a scan.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ScanDirection {
    /// Oldest first.
    Ascending,
    /// Newest first.
    Descending,
}

/// Identifies an outbox to the ledgers of its destinations.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct OutboxIdentity {
    /// The random id of the outbox.
    pub origin: String,
    /// Grows when a copy is adopted.
    pub epoch: i64,
}

/// The cursor, counters, lease and health of one lane.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Cursor {
    /// The destination's full name.
    pub destination: String,
    /// The lane.
    pub lane: u32,
    /// The destination's number of lanes.
    pub lanes: u32,
    /// The number of the lane assignment.
    pub generation: i64,
    /// Delivery began after this position.
    pub start_after: Seq,
    /// Every event up to here is settled or blocked.
    pub acked: Seq,
    /// The settled ranges after `acked`; `None` if the stored value is unreadable.
    pub acked_above: Option<SeqRanges>,
    /// The highest position that the destination has confirmed in order.
    pub reached: Seq,
    /// Whether the destination keeps a ledger.
    pub ledger: bool,
    /// The outcomes so far.
    pub counters: DeliveryCounters,
    /// What rewinds and lane changes have added to the number of events passed.
    pub adjusted: i64,
    /// Dead letters that were purged.
    pub purged: i64,
    /// The identity of the lease's holder.
    pub owner: Option<String>,
    /// Where the holder runs, see [`crate::lanes::HolderInfo`].
    pub holder: Option<String>,
    /// The fencing token.
    pub token: i64,
    /// Grows with each renewal of the lease.
    pub beat: i64,
    /// The lease time in milliseconds.
    pub lease_ms: i64,
    /// When the lease was last renewed, by its holder's clock.
    pub renewed_at: Option<Millis>,
    /// When the lane was last settled.
    pub updated_at: Millis,
    /// `closed`, `open`, `half_open` or `stalled`.
    pub state: String,
    /// The reason for `state`.
    pub state_error: Option<String>,
    /// When `state` began.
    pub state_since: Option<Millis>,
}

impl Cursor {
    /// Why the lane has stopped, if it has.
    #[must_use]
    pub fn stop(&self) -> Option<DeliveryStop> {
        self.error()?.stop
    }

    /// Why the lane does not deliver.
    #[must_use]
    pub fn error(&self) -> Option<LaneError> {
        self.state_error.as_deref().map(LaneError::decode)
    }

    /// The highest position that the lane has settled or blocked: its cursor, or the end of the last range after it.
    pub fn furthest(&self) -> Seq {
        let last_range = self.acked_above.as_ref().and_then(|ranges| ranges.as_slice().last());
        last_range.map_or(self.acked, |&(_, range_end)| range_end.max(self.acked))
    }
}

/// A key, topic or single event that waits in one lane.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BlockedKey {
    /// The destination's full name.
    pub destination: String,
    /// The lane.
    pub lane: u32,
    /// `key`, `topic` or `event`.
    pub kind: String,
    /// The key, the topic or the event's position.
    pub name: String,
    /// The first waiting event.
    pub first: Seq,
    /// The number of waiting events.
    pub events: i64,
    /// `backoff`, `releasing`, `held` or `scheduled`.
    pub state: String,
    /// Failed attempts of the first event.
    pub attempts: i64,
    /// The destination's error code; `paused` if an operator paused the key.
    pub error_code: Option<String>,
    /// The destination's message.
    pub error: Option<String>,
    /// When it began to wait.
    pub blocked_at: Millis,
    /// When the first event is sent next.
    pub next_attempt: Millis,
}

/// Sums over the blocked keys of one destination.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct BlockedTotals {
    /// Waiting events, in any state.
    pub events: i64,
    /// Keys whose state is not `scheduled`.
    pub keys: i64,
    /// The lowest `first` of those keys.
    pub first: Option<Seq>,
    /// The earliest `blocked_at` of those keys.
    pub since: Option<Millis>,
    /// Keys in state `held` whose error code is not `paused`.
    pub held: i64,
    /// Keys in state `backoff` that have an error.
    pub retrying: i64,
    /// Whether those have different errors.
    pub errors_differ: bool,
    /// Keys in state `releasing`, or in `backoff` without an error.
    pub catching_up: i64,
    /// Keys in state `scheduled`.
    pub scheduled: i64,
    /// The earliest `next_attempt` of the scheduled keys.
    pub due: Option<Millis>,
}

/// The error of a dead letter. Text is borrowed as bytes, because many rows are compared and few are kept.
#[derive(Clone, Copy, Debug)]
pub struct DeadError<'a> {
    /// The dead letter's id.
    pub dead_id: i64,
    /// The destination's full name.
    pub destination: &'a [u8],
    /// See [`litepost_core::DeadReason`].
    pub reason: &'a [u8],
    /// The destination's error code.
    pub error_code: Option<&'a [u8]>,
    /// The first 500 characters of the destination's message.
    pub error: Option<&'a [u8]>,
    /// The event's type.
    pub kind: &'a [u8],
    /// When the event was dead-lettered.
    pub dead_at: Millis,
}

/// A number of events of one topic.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TopicCount {
    /// The topic.
    pub topic: String,
    /// The number of events.
    pub events: i64,
    /// The earliest time among them, if it is known.
    pub since: Option<Millis>,
}

/// An event that is recorded as unrouted.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct UnroutedEvent {
    /// Its position.
    pub seq: Seq,
    /// Its topic.
    pub topic: String,
    /// When it was recorded.
    pub since: Millis,
}
