//! What a destination is to the relay: a [`Sink`] does one thing, `deliver(batch) -> outcome per event`.
//!
//! Called by the lane loop, one delivery at a time per instance. Retries, breakers, deadlines, metrics and order
//! belong to the relay; a sink knows none of them. Invariant: the answer has exactly one outcome per event, and an
//! event is [`Outcome::Delivered`] only after the destination itself has confirmed that it holds it.

mod peek;

use std::sync::{Arc, PoisonError};
use std::time::{Duration, Instant};

use futures_util::future::BoxFuture;
use litepost_core::pipeline::DeliveryOrder;
use litepost_core::{Applied, Event, EventRef, Lane, Ordering, Outcome, Rejection, Seq, SeqRanges, Unavailable};
use litepost_store::lanes::FormerSplit;
use litepost_store::lineage::Lineage;

pub(crate) use self::peek::ExtraContext;
pub use self::peek::LogPeek;
pub(crate) use self::peek::Passed;
#[doc(hidden)]
pub use self::peek::Sharing;
use crate::clock;
use crate::extra::ExtraSettings;
use crate::inspect::Finding;
use crate::recovery::Ledger;

/// Events to deliver, and what a destination may need to know about them.
#[derive(Debug)]
pub struct Batch {
    /// Next of the lane (ascending; a watermark may follow them), or from blocked lines.
    pub order: DeliveryOrder,
    /// The events; ascending by `seq` within each line, never empty.
    pub events: Vec<EventRef>,
    /// The events that probably come next, if the destination asks for them ([`SinkFactory::reads_ahead`]); otherwise empty.
    /// Only a hint: the next batch may differ, or never come.
    pub upcoming: Arc<[EventRef]>,
    /// Behind this time nothing more should be begun: what has no answer when the delivery's time is up takes the answers that are
    /// there with it. What was not begun is [`Outcome::Deferred`].
    pub begin_until: Option<Instant>,
}

impl Batch {
    /// Whether nothing more should be begun.
    #[must_use]
    pub fn is_late(&self) -> bool {
        self.begin_until.is_some_and(|until| clock::instant() >= until)
    }
}

/// A destination's connection.
///
/// `deliver` may be dropped in the middle (deadline, shutdown). The relay then drops the whole sink and makes a new
/// one, so a sink need not be usable after that, but it must not have lied: nothing is delivered that it has not
/// returned as such.
pub trait Sink: Send {
    /// Delivers the batch; exactly one outcome per event, in order.
    ///
    /// When an event fails, later events of its line must not be attempted: answer [`Outcome::Deferred`] for them.
    fn deliver<'a>(&'a mut self, batch: &'a Batch) -> BoxFuture<'a, Vec<Outcome>>;

    /// What the destination remembers, when it does. Asked once after [`SinkFactory::connect`], which must have made the
    /// destination refuse older fencing tokens already (otherwise a relay that lost its lease could apply more behind our
    /// back), and must have compared it with the log ([`SinkContext::log`]).
    fn applied(&self) -> Option<Applied> {
        None
    }

    /// The highest position that the destination itself remembers to have taken in order in this lane. Asked after each
    /// [`Sink::deliver`]; a later connection is told ([`SinkContext::confirmed`]), so that it can notice that the
    /// destination has forgotten. `None`: it does not remember, or cannot forget alone.
    fn confirmed(&self) -> Option<Seq> {
        None
    }

    /// The positions of the `events` that a delivery would acknowledge without writing them.
    #[doc(hidden)]
    fn skips<'a>(&'a mut self, events: &'a [EventRef], order: DeliveryOrder) -> BoxFuture<'a, Vec<Seq>> {
        let applied = self.applied().unwrap_or_default();
        let skipped = events.iter().filter(|event| match order {
            DeliveryOrder::InOrder => applied.covers(event),
            DeliveryOrder::OutOfOrder => applied.alone(event.seq),
        });
        Box::pin(std::future::ready(skipped.map(|event| event.seq).collect()))
    }

    /// The positions of the `events` that the destination can no longer take in order, because it has later ones.
    #[doc(hidden)]
    fn has_passed<'a>(&'a mut self, events: &'a [EventRef], order: DeliveryOrder) -> BoxFuture<'a, Vec<Seq>> {
        self.skips(events, order)
    }

    /// Whether the connection has ended without an outage. Asked before each delivery; the relay then connects again.
    fn is_closed(&mut self) -> bool {
        false
    }

    /// Called before each delivery to a [`PerEvent`] destination, with the number of the event's attempt, from 1. It may wait for
    /// the destination's own limits, outside the deadline. If no delivery follows, the sink is dropped.
    #[doc(hidden)]
    fn prepare_call(&mut self, _attempt: u32) -> BoxFuture<'_, ()> {
        Box::pin(async {})
    }

    /// Called before each delivery to a handler that takes batches, with the attempt numbers of the events that have failed before.
    #[doc(hidden)]
    fn note_retries(&mut self, _attempts: &[(Seq, u32)]) {}

    /// Called before the sink is dropped on a graceful stop: flush, say good-bye. The default does nothing.
    fn close(&mut self) -> BoxFuture<'_, ()> {
        Box::pin(async {})
    }
}

/// A destination that answers each event separately. It gets one event per delivery, on any connection that is free, and may
/// defer it.
#[doc(hidden)]
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PerEvent {
    /// Connections per unit of `concurrency`.
    pub parallel: usize,
    /// Whether the sink ends a call that exceeds the deadline. The relay then sets none.
    pub limits_time: bool,
}

/// A request or a message, for people to read.
#[doc(hidden)]
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Preview {
    /// Where it goes, if that can depend on the event: a method and a URL, or a broker's topic.
    pub target: Option<String>,
    /// Names and values.
    pub headers: Vec<(String, String)>,
    /// Before compression.
    pub body: Vec<u8>,
}

/// Makes sinks: one per lane and slot, again after each that failed. Holds the destination's settings and whatever
/// its sinks share.
pub trait SinkFactory: Send + Sync {
    /// Connects. An error here opens the breaker; no event is at fault.
    fn connect<'a>(&'a self, context: &'a SinkContext) -> BoxFuture<'a, Result<Box<dyn Sink>, Unavailable>>;

    /// The factory that this one wraps. The defaults of the other methods forward to it.
    #[doc(hidden)]
    fn wrapped_factory(&self) -> Option<Arc<dyn SinkFactory>> {
        None
    }

    /// Looks at the destination and changes nothing there: what a relay would create or change, what is missing, what is
    /// weaker than the promise. An error when it cannot be reached. The default connects and says good-bye, which is
    /// right for destinations where connecting leaves nothing behind.
    fn inspect<'a>(&'a self, context: &'a SinkContext) -> BoxFuture<'a, Result<Vec<Finding>, Unavailable>> {
        Box::pin(async move {
            if let Some(inner) = self.wrapped_factory() {
                return inner.inspect(context).await;
            }
            self.connect(context).await?.close().await;
            Ok(Vec::new())
        })
    }

    /// Gracefully ends what its sinks have shared, after the last of them was closed. See [`Sharing`].
    #[doc(hidden)]
    fn close_shared(&self) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            if let Some(inner) = self.wrapped_factory() {
                inner.close_shared().await;
            }
        })
    }

    /// Whether the destination keeps a watermark per lane and so needs its batches one after the other
    /// (`concurrency = 1`; lanes are its parallelism).
    fn needs_watermark(&self) -> bool {
        self.wrapped_factory().is_some_and(|inner| inner.needs_watermark())
    }

    /// Whether the destination remembers what it was given, and so passes over what it has: a ledger in a database,
    /// positions beside a stream.
    fn remembers(&self) -> bool {
        self.wrapped_factory().is_some_and(|inner| inner.remembers())
    }

    /// Whether it makes the next batch ready while it waits for the answer to one, from [`Batch::upcoming`].
    fn reads_ahead(&self) -> bool {
        self.wrapped_factory().is_some_and(|inner| inner.reads_ahead())
    }

    /// Set by the configuration and by built-in types; see [`ExtraSettings::attach`].
    #[doc(hidden)]
    fn extra_settings(&self) -> ExtraSettings {
        self.wrapped_factory().map(|inner| inner.extra_settings()).unwrap_or_default()
    }

    /// Whether the event's payload is sent at all.
    #[doc(hidden)]
    fn sends_payload(&self, event: &Event) -> bool {
        self.wrapped_factory().is_none_or(|inner| inner.sends_payload(event))
    }

    /// What the destination would get for an event of the outbox `origin`. Connects nowhere and writes nothing.
    #[doc(hidden)]
    fn preview(&self, event: &EventRef, origin: &Arc<str>) -> Result<Preview, Rejection> {
        let payload = || Ok(Preview { body: event.payload.bytes().to_vec(), ..Preview::default() });
        self.wrapped_factory().map_or_else(payload, |inner| inner.preview(event, origin))
    }

    /// Whether a single process can have the destination. Another one is told so with [`UnavailableKind::Fenced`], and leaves its
    /// lanes to the one that has it.
    ///
    /// [`UnavailableKind::Fenced`]: litepost_core::UnavailableKind::Fenced
    fn is_exclusive(&self) -> bool {
        self.wrapped_factory().is_some_and(|inner| inner.is_exclusive())
    }

    /// Asks a destination without a [`SinkFactory::ledger`] whether it has lost events, and returns the error that says so. That
    /// makes an idle lane connect again, and `drain` fail if it is a stop. `Err`: the destination cannot be asked.
    #[doc(hidden)]
    fn recheck<'a>(&'a self, context: &'a SinkContext) -> BoxFuture<'a, Result<Option<Unavailable>, Unavailable>> {
        Box::pin(async move {
            let Some(inner) = self.wrapped_factory() else { return Ok(None) };
            inner.recheck(context).await
        })
    }

    /// Whether a delivery may take any length of time and can be abandoned at any moment, like the copy of a table. The sink
    /// then limits its own waits: the relay sets no deadline, and waits only briefly for it when it stops.
    #[doc(hidden)]
    fn is_long_running(&self) -> bool {
        self.wrapped_factory().is_some_and(|inner| inner.is_long_running())
    }

    /// Whether a lane may have to wait for other lanes of the destination. The sink then pauses and defers the whole delivery,
    /// which is no outage.
    #[doc(hidden)]
    fn orders_lanes(&self) -> bool {
        self.wrapped_factory().is_some_and(|inner| inner.orders_lanes())
    }

    /// Set if events are dispatched one by one.
    #[doc(hidden)]
    fn per_event(&self) -> Option<PerEvent> {
        self.wrapped_factory().and_then(|inner| inner.per_event())
    }

    /// Whether a sink is used again after it has reported an outage, until it [is closed](Sink::is_closed).
    #[doc(hidden)]
    fn survives_outages(&self) -> bool {
        self.wrapped_factory().is_some_and(|inner| inner.survives_outages())
    }

    /// How many batches the destination can be given in one delivery, because it need not wait for the answer to one to send
    /// the next.
    fn batches_at_once(&self) -> usize {
        self.wrapped_factory().map_or(1, |inner| inner.batches_at_once())
    }

    /// The pending events with an `expires_at` that the destination has from another one, whose table moved to it. They must
    /// not become dead letters, because a replay would apply them again.
    #[doc(hidden)]
    fn inherited<'a>(&'a self, context: &'a SinkContext) -> BoxFuture<'a, Result<Vec<Seq>, Unavailable>> {
        Box::pin(async move {
            let Some(inner) = self.wrapped_factory() else { return Ok(Vec::new()) };
            inner.inherited(context).await
        })
    }

    /// What the destination's ledger remembers of an outbox file, without changing anything: one row per lane, none
    /// when it remembers nothing. `Ok(None)`: it keeps no ledger.
    fn ledger<'a>(&'a self, who: &'a LedgerOf) -> BoxFuture<'a, Result<Option<Vec<LedgerRow>>, Unavailable>> {
        Box::pin(async move {
            let Some(inner) = self.wrapped_factory() else { return Ok(None) };
            inner.ledger(who).await
        })
    }

    /// The ledger of a built-in SQL destination in all epochs; otherwise `Ok(None)`. Changes nothing. With `with_events`, it includes what
    /// `who`'s epoch has passed, or applied out of log order.
    #[doc(hidden)]
    fn whole_ledger<'a>(
        &'a self,
        who: &'a LedgerOf,
        with_events: bool,
    ) -> BoxFuture<'a, Result<Option<Ledger>, Unavailable>> {
        Box::pin(async move {
            let Some(inner) = self.wrapped_factory() else { return Ok(None) };
            inner.whole_ledger(who, with_events).await
        })
    }

    /// Moves the ledger rows of `from`, in all epochs, to the destination name `to`, in one transaction. Does nothing
    /// if there are none. A destination that answers [`SinkFactory::ledger`] must implement it.
    fn rename_ledger<'a>(&'a self, from: &'a LedgerOf, to: &'a str) -> BoxFuture<'a, Result<(), Unavailable>> {
        Box::pin(async move {
            let Some(inner) = self.wrapped_factory() else { return Ok(()) };
            inner.rename_ledger(from, to).await
        })
    }
}

/// The events that a destination may have applied before the outbox was adopted, although its ledger cannot prove it.
#[doc(hidden)]
pub trait Uncertain: Send + Sync {
    /// The highest position that one of them can have.
    fn last(&self) -> Seq;

    /// Whether the ledger proves that `event` was applied before the adoption.
    fn is_applied(&self, event: &Event, order: DeliveryOrder) -> bool;

    /// Whether `event` is one of them.
    fn contains(&self, event: &Event, order: DeliveryOrder) -> bool;

    /// Whether the event that `replay` repeats is. That was at `original`, if its dead letter still exists.
    fn contains_original(&self, replay: &Event, original: Option<Seq>) -> bool;
}

/// Whose rows of a ledger are asked for.
#[derive(Clone, Debug)]
pub struct LedgerOf {
    /// Random id of the outbox file.
    pub origin: String,
    /// Incarnation of the outbox file.
    pub epoch: i64,
    /// The destination's full name, `app.name`.
    pub destination: String,
}

/// What a ledger remembers of one lane.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct LedgerRow {
    /// Which split into lanes it belongs to.
    pub generation: i64,
    /// The lane.
    pub lane: u32,
    /// Everything of the lane that left in order was applied up to here.
    pub seq: i64,
    /// The newest fencing token that was shown.
    pub token: i64,
    /// What the event at `seq` is recognised by; empty when nothing was applied yet.
    pub hash: String,
    /// Applied out of order and not forgotten yet: position and hash.
    pub events: Vec<(i64, String)>,
}

/// Who is delivering, and where the events come from: what a ledger row or a fencing check is made of.
#[derive(Clone, Debug)]
pub struct SinkContext {
    /// The destination's full name, `app.name`.
    pub destination: Arc<str>,
    /// Random id of the outbox file.
    pub origin: Arc<str>,
    /// Incarnation of the outbox file.
    pub epoch: i64,
    /// The lane.
    pub lane: Lane,
    /// Which split of the destination into lanes this is.
    pub generation: i64,
    /// The splits before it, whose lanes may have got further than the outbox file knows.
    pub former: Arc<[FormerSplit]>,
    /// As `acked`, of all lanes of the destination.
    pub settled_by_all: i64,
    /// The connection within the lane.
    pub slot: usize,
    /// What order the destination keeps.
    pub ordering: Ordering,
    /// Fencing token of the lease under which the lane is driven. Grows with each takeover.
    pub token: i64,
    /// How long a delivery may take before it is dropped.
    pub deadline: Duration,
    /// Most events that belong together in a transaction, or whatever the destination has instead. A delivery has no more,
    /// but for destinations that take several such batches at once ([`SinkFactory::batches_at_once`]).
    pub batch_events: usize,
    /// The topics that the destination names one by one: what a look may ask for. Nobody else needs them.
    pub topics: Vec<String>,
    /// Every event up to here is settled in the outbox file, durably, and none of them waits in a blocked line: what a
    /// destination remembers one by one at or below this position it may forget.
    pub acked: i64,
    /// The highest of [`Sink::confirmed`], as far as the outbox file knows; the destination may have confirmed more. One
    /// that keeps positions itself and remembers less has lost data.
    pub confirmed: i64,
    /// Looks at single events of the log. A destination that remembers a position above `acked` must find the very
    /// event there that it has applied; otherwise the file was restored or copied, and nothing may be skipped.
    pub log: LogPeek,
}

impl SinkContext {
    /// Names the lane's destination and epoch in a ledger.
    #[doc(hidden)]
    #[must_use]
    pub fn ledger_of(&self) -> LedgerOf {
        LedgerOf { origin: self.origin.to_string(), epoch: self.epoch, destination: self.destination.to_string() }
    }

    /// The name for state that the destination keeps: [`SinkContext::destination`] as it was before any rename.
    #[must_use]
    pub fn state_name(&self) -> &Arc<str> {
        self.log.context.state_name.as_ref().unwrap_or(&self.destination)
    }

    /// The name of the outbox file, if a `database` pattern has matched it.
    #[doc(hidden)]
    #[must_use]
    pub fn tenant(&self) -> Option<&Arc<str>> {
        self.log.context.tenant.as_ref()
    }

    /// Set if the outbox is a file of a pattern, or takes turns with others.
    #[doc(hidden)]
    #[must_use]
    pub fn sharing(&self) -> Option<Sharing> {
        self.log.context.sharing
    }

    /// Changes when the destination is rewound or forgotten, and so is meant to get events again.
    #[doc(hidden)]
    #[must_use]
    pub fn restarts(&self) -> i64 {
        self.log.context.restarts
    }

    /// The outbox's adoptions and failovers.
    #[doc(hidden)]
    #[must_use]
    pub fn lineage(&self) -> &Lineage {
        &self.log.context.lineage
    }

    /// For a command that asks a destination outside a relay.
    #[doc(hidden)]
    pub fn set_lineage(&mut self, lineage: Lineage) {
        self.log.context.lineage = lineage.into();
    }

    /// Includes the lane's events that a watermark passes without applying them: dead letters, and blocked or scheduled events.
    #[doc(hidden)]
    #[must_use]
    pub fn passed(&self) -> Arc<SeqRanges> {
        Arc::clone(&self.log.context.passed.lock().unwrap_or_else(PoisonError::into_inner))
    }

    /// What a connection has last given to [`SinkContext::set_uncertain`].
    #[doc(hidden)]
    #[must_use]
    pub fn uncertain(&self) -> Option<Arc<dyn Uncertain>> {
        self.log.context.uncertain.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// Reports the result of comparing a ledger's earlier epochs with the log.
    #[doc(hidden)]
    pub fn set_uncertain(&self, uncertain: Option<Arc<dyn Uncertain>>) {
        *self.log.context.uncertain.lock().unwrap_or_else(PoisonError::into_inner) = uncertain;
    }

    /// Sets [`SinkContext::state_name`] to what `litepost::operate::state_name` returned.
    #[must_use]
    pub fn with_state_name(mut self, name: Arc<str>) -> Self {
        self.log.context.state_name = Some(name);
        self
    }
}
