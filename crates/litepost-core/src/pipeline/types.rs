//! What goes into the pipeline and what comes out of it: plain data, no behaviour.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use crate::{
    BreakerPolicy, DeadReason, Event, EventError, EventRef, HeaderFilter, InlineStr, Lane, Millis, Ordering,
    OrderingGroup, RetryPolicy, Seq, SeqRanges, TopicFilter, Unavailable,
};

/// A destination's delivery settings.
#[derive(Clone, Debug, PartialEq)]
pub struct PipelineConfig {
    /// The destination's full name: what an event's `only_for` is compared with.
    pub destination: Arc<str>,
    /// What order is kept.
    pub ordering: Ordering,
    /// Which lane this pipeline drives.
    pub lane: Lane,
    /// Topics whose events have the last lane for themselves; see [`crate::LaneAssignment`].
    pub priority: TopicFilter,
    /// Which topics the destination takes.
    pub topics: TopicFilter,
    /// Which headers an event must have for the destination to take it.
    pub headers: HeaderFilter,
    /// Whether the destination executes statements, and so takes no business events of its topics. It does take an
    /// event without a type, so that a statement whose type was forgotten is not silently skipped.
    pub statements_only: bool,
    /// How rejected events are tried again.
    pub retry: RetryPolicy,
    /// How an unavailable destination is probed.
    pub breaker: BreakerPolicy,
    /// Whether the later events of an ordering group continue after a dead letter.
    pub on_dead: OnDead,
    /// Deliveries in flight at once; an ordering group is never split across them. At least 1.
    pub concurrency: usize,
    /// Most events in one delivery. At least 1.
    pub batch_events: usize,
    /// Most bytes in one delivery; a single larger event is sent alone.
    pub batch_bytes: usize,
    /// Most bytes read from the log and not yet settled.
    pub window_bytes: usize,
    /// Reading pauses while more ranges than this are settled after the cursor and events are queued or in flight,
    /// because every range is saved as text.
    pub ranges_max: usize,
    /// Whether the destination keeps a watermark (a ledger): the pipeline then asks for it before anything else,
    /// and `concurrency` must be 1.
    pub watermark: bool,
    /// The cursor is saved at most this many milliseconds late.
    pub save_after_ms: i64,
    /// An idle lane saves its cursor this many milliseconds after the last outcome. Without that delay, a thousand
    /// events a second would each find the lane idle and cause a write, which would slow producers.
    pub save_idle_ms: i64,
    /// The cursor is saved at most this many events late, subject to `save_pause_ms`.
    pub save_after_events: i64,
    /// The least time between saves that `save_after_events` triggers, milliseconds. Without it, a destination that
    /// takes a million events a second would keep the relay busy saving its cursor.
    pub save_pause_ms: i64,
}

impl Default for PipelineConfig {
    fn default() -> Self {
        Self {
            destination: "".into(),
            ordering: Ordering::Key,
            lane: Lane::ONLY,
            priority: TopicFilter::default(),
            topics: TopicFilter::all(),
            headers: HeaderFilter::default(),
            statements_only: false,
            retry: RetryPolicy::default(),
            breaker: BreakerPolicy::default(),
            on_dead: OnDead::Continue,
            concurrency: 1,
            batch_events: 500,
            batch_bytes: 4 << 20,
            window_bytes: 16 << 20,
            ranges_max: 512,
            watermark: false,
            save_after_ms: 200,
            save_idle_ms: 25,
            save_after_events: 500,
            save_pause_ms: 0,
        }
    }
}

/// What happens to an ordering group when one of its events is dead-lettered.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum OnDead {
    /// Its later events are delivered.
    #[default]
    Continue,
    /// Its later events are held until an operator releases them.
    Hold,
    /// If the event has a key, its later events are held until its dead letter is replayed or given up.
    HoldKeyed,
}

/// The durable state of one lane, as loaded from `litepost_cursor` and `litepost_blocked`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct LaneState {
    /// The cursor: every event up to this position is settled or blocked.
    pub acked: Seq,
    /// The settled or blocked positions after `acked`.
    pub acked_above: SeqRanges,
    /// The blocked ordering groups.
    pub blocked: BTreeMap<OrderingGroup, BlockedGroup>,
    /// What an operator has decided.
    pub decisions: OperatorDecisions,
    /// A relay that exited without saving its progress may have delivered events up to this position. Set by the driver; not stored.
    pub doubt_until: Seq,
}

/// A kind of event that a destination does not take.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ExcludedEventKind {
    /// Their topic.
    pub topic: Arc<str>,
    /// Whether they are statements: some destinations take nothing else.
    pub statement: bool,
}

/// An operator's decisions about a destination. Each lane applies those that concern it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct OperatorDecisions {
    /// Events to skip when they are next in their ordering group.
    pub skips: BTreeSet<Seq>,
    /// Settled events, such as dead letters that were not requeued, which must not rejoin a blocked group when the log is read again.
    pub buried: BTreeSet<Seq>,
    /// The paused topics.
    pub paused_topics: BTreeSet<Box<str>>,
    /// The paused keys.
    pub paused_keys: BTreeSet<Box<str>>,
    /// Dead letters that were replayed. A later event replaces each, so they are ignored when the log is read again.
    pub replayed: BTreeSet<Seq>,
    /// Positions whose loss is accepted.
    pub holes: SeqRanges,
}

impl OperatorDecisions {
    /// The `error_code` of an ordering group that is paused.
    pub const PAUSED: &'static str = "paused";

    /// The `error_code` of an event that later ones of its key have overtaken, so that holding the key would keep no order.
    #[doc(hidden)]
    pub const SUPERSEDED: &'static str = "superseded";

    /// The error code of an event that a destination may have applied before the outbox was restored. Its dead letter holds the key,
    /// whatever `on_dead` says, unless the rejection asks for no pause: that means that the key's next event is in doubt too.
    #[doc(hidden)]
    pub const MAY_BE_APPLIED: &'static str = "may_be_applied";

    /// The `error_code` of a table whose next statement names another table, and waits for an earlier statement of that.
    pub const WAITING_FOR_TABLE: &'static str = "waiting_for_table";
    /// The error code of a statement that waits until the configuration says whether foreign keys cascade.
    pub const UNDECIDED_CASCADE: &'static str = "foreign_keys";

    /// Whether `event` waits until an operator resumes its topic or key.
    #[must_use]
    pub fn pauses(&self, event: &Event) -> bool {
        (!self.paused_topics.is_empty() && self.paused_topics.contains(&*event.topic))
            || (!self.paused_keys.is_empty() && event.key.as_deref().is_some_and(|key| self.paused_keys.contains(key)))
    }

    /// Whether any topic or key is paused.
    #[must_use]
    pub fn pauses_any(&self) -> bool {
        !self.paused_topics.is_empty() || !self.paused_keys.is_empty()
    }

    /// Whether the loss of everything from `first` to `last` is accepted.
    #[must_use]
    pub fn accepts(&self, first: Seq, last: Seq) -> bool {
        self.holes.as_slice().iter().any(|&(from, to)| from <= first && last <= to)
    }
}

/// One row of `litepost_blocked`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BlockedGroup {
    /// The event that is tried next. From this position on, every event of the ordering group is unsettled.
    pub first: Seq,
    /// The number of blocked events, including `first`.
    pub waiting: i64,
    /// Why they are blocked.
    pub state: BlockedState,
    /// Failed attempts of `first`.
    pub attempts: u32,
    /// The destination's code for the last failure.
    pub error_code: Option<String>,
    /// The destination's message for the last failure.
    pub error: Option<EventError>,
    /// When `first` was rejected first, wall time.
    pub blocked_at: Millis,
    /// When it is tried next, wall time.
    pub next_attempt: Millis,
}

/// Why an ordering group is blocked.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum BlockedState {
    /// Its first event was rejected and is tried again at `next_attempt`.
    Backoff,
    /// Its first event is settled, and the later ones are being sent in order.
    Releasing,
    /// The event's `deliver_after` is in the future.
    Scheduled,
    /// It waits for an operator.
    Held,
}

impl BlockedState {
    /// The word stored in the database.
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Backoff => "backoff",
            Self::Releasing => "releasing",
            Self::Scheduled => "scheduled",
            Self::Held => "held",
        }
    }

    /// Reads the word stored in the database.
    #[must_use]
    pub fn parse(word: &str) -> Option<Self> {
        match word {
            "backoff" => Some(Self::Backoff),
            "releasing" => Some(Self::Releasing),
            "scheduled" => Some(Self::Scheduled),
            "held" => Some(Self::Held),
            _ => None,
        }
    }
}

/// The number of events, by how they were settled.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct DeliveryCounters {
    /// Confirmed by the destination.
    pub delivered: i64,
    /// Moved to the dead letters (other reasons than the next two).
    pub dead: i64,
    /// Moved to the dead letters because `expires_at` had passed.
    pub expired: i64,
    /// Skipped by an operator.
    pub skipped: i64,
    /// Not for this destination, not for this lane, left out by `where`, or cancelled.
    pub unrouted: i64,
}

impl DeliveryCounters {
    /// All of them together.
    #[must_use]
    pub const fn total(&self) -> i64 {
        self.delivered + self.dead + self.expired + self.skipped + self.unrouted
    }
}

/// Identifies one delivery in flight.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct DeliveryId(pub u64);

/// Identifies one settlement.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct SettlementId(pub u64);

/// Events to hand to the sink. The answer is one outcome per event, in order.
#[derive(Clone, Debug)]
pub struct Delivery {
    /// The driver passes it back with the outcomes.
    pub id: DeliveryId,
    /// Which of the destination's connections carries it: `0..concurrency`, or one of the workers. One delivery per slot at a time.
    pub slot: usize,
    /// Whether these are the lane's next events, or come from blocked ordering groups.
    pub order: DeliveryOrder,
    /// The events, ascending by `seq` within each ordering group.
    pub events: Vec<EventRef>,
}

/// Where a delivery's events come from.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DeliveryOrder {
    /// From the lane itself, ascending by `seq`. With `concurrency = 1` every later delivery in this order has
    /// higher positions, so a destination may remember the last one as a watermark.
    InOrder,
    /// From blocked ordering groups. The watermark may have passed them, so a ledger records each event separately.
    OutOfOrder,
}

/// What one transaction writes to the outbox file.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Settlement {
    /// The driver passes it back once the settlement is committed.
    pub id: Option<SettlementId>,
    /// The new cursor.
    pub acked: Seq,
    /// The settled or blocked positions after the cursor.
    pub acked_above: SeqRanges,
    /// What is added to the lane's counters.
    pub added: DeliveryCounters,
    /// How far the lane's start position moves. See [`super::Pipeline::start_at`].
    pub before_start: i64,
    /// The number of delivered events by topic; each topic appears once.
    pub delivered: Vec<(Arc<str>, i64)>,
    /// Blocked ordering groups to write.
    pub blocked: Vec<(OrderingGroup, BlockedGroup)>,
    /// Blocked ordering groups to remove.
    pub released: Vec<OrderingGroup>,
    /// Events to copy to the dead letters.
    pub dead: Vec<DeadLetter>,
    /// The highest position that the destination has confirmed in order. Set by the driver, since the pipeline does not know it.
    pub reached: Seq,
    /// One delivered event of this settlement, to detect a restore. Set by the driver.
    pub witness: Option<WitnessEvent>,
    /// Set by the driver if the dead letters are those of a sink that runs jobs: the names of the jobs that have a hook.
    pub job_hooks: Option<Arc<[String]>>,
    /// Whether it must be synced before the pipeline continues, because it records an exception, such as a blocked
    /// event or a dead letter, that a destination's watermark is about to pass.
    pub durable: bool,
}

/// An event that must still be in the log when its settlement is written. If its position holds another event or none,
/// the file was overwritten with an older copy after the read, and the settlement does not apply to it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct WitnessEvent {
    /// Its position.
    pub seq: Seq,
    /// Its id.
    pub id: InlineStr,
}

/// One event that goes to `litepost_dead`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DeadLetter {
    /// Which event.
    pub seq: Seq,
    /// Why.
    pub reason: DeadReason,
    /// Failed attempts.
    pub attempts: u32,
    /// The destination's code.
    pub error_code: Option<String>,
    /// The destination's message.
    pub error: Option<EventError>,
}

/// What the driver must do next.
#[derive(Clone, Debug)]
#[expect(clippy::large_enum_variant, reason = "an action is consumed at once, and never stored")]
pub enum PipelineAction {
    /// Connect to the destination, make it refuse older fencing tokens, read its watermark, and answer with
    /// [`super::Pipeline::opened`]. Only for destinations that keep a watermark; it precedes the first delivery, and may be repeated.
    Open,
    /// Read the log after `after`, and answer with [`super::Pipeline::chunk`] once there are events. It is not repeated
    /// until it is answered, except that a read far ahead of the lane may be replaced by one from the lane's own position.
    Read {
        /// The last position the pipeline has seen.
        after: Seq,
    },
    /// Read these rows (ascending) and answer with [`super::Pipeline::fetched`].
    Fetch {
        /// Which rows.
        seqs: Vec<Seq>,
    },
    /// Hand these events to the sink and answer with [`super::Pipeline::outcomes`].
    Deliver(Delivery),
    /// Commit this and answer with [`super::Pipeline::settled`].
    Settle(Settlement),
    /// Nothing to do until an answer arrives or this time (monotonic) comes.
    Wait {
        /// When to call again at the latest; `None`: only when an answer arrives.
        until: Option<Millis>,
    },
    /// The pipeline has ended. After a shutdown, nothing is in flight and nothing is unsaved.
    Finished(FinishReason),
}

/// Why a pipeline ended.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum FinishReason {
    /// It was asked to stop.
    Shutdown,
    /// Another relay has the lease: nothing more may be written.
    LeaseLost,
}

/// The destination's health as this lane sees it, and as `status` shows it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum LaneHealth {
    /// Delivering.
    Closed,
    /// Unavailable; the next probe comes at `until` (monotonic).
    Open {
        /// When the next probe comes.
        until: Millis,
        /// The last failure.
        error: Unavailable,
    },
    /// A probe is in flight.
    HalfOpen {
        /// The failure that opened the breaker.
        error: Unavailable,
    },
    /// The log has a gap: events were lost. An operator decides.
    Stalled {
        /// The position that is missing.
        expected: Seq,
        /// The position found instead.
        found: Seq,
    },
}
