//! Applies a sink's `where` and `body` to a delivery, before it takes a connection or counts against a rate limit.
//!
//! The pipeline keeps the original events. Invariant: no event is sent that must follow a rejected one.

use std::collections::{BTreeSet, HashSet};
use std::fmt::Debug;
use std::sync::Arc;
use std::time::Duration;

use litepost_core::pipeline::Delivery;
use litepost_core::{
    EventRef, Ordering, Outcome, PipelineConfig, Rejection, Seq, Unavailable, UnavailableKind, line_hash,
};

use crate::clock;
use crate::verdicts::InheritedVerdicts;

// Names from earlier releases.
#[doc(no_inline)]
pub use self::EventTransform as Transform;

/// Up to this size, a delivery is screened in less time than it takes to hand it to another thread.
const INLINE_BYTES_MAX: usize = 16 << 10;
/// The rest of a delivery is deferred after this time.
const SCREEN_WITHIN: Duration = Duration::from_secs(1);

/// Decides what a destination gets for an event.
pub trait EventTransform: Debug + Send + Sync {
    /// The event to send; `None` if it is left out.
    fn apply(&self, event: &EventRef) -> Result<Option<EventRef>, Rejection>;

    /// Whether even a small event can take long.
    fn may_block(&self) -> bool;
}

/// A transform, with the settings of its lane.
#[derive(Clone)]
pub(crate) struct LaneTransform {
    /// `None` if the expressions were removed, and only [`RepeatedEvents`] remain to be applied.
    transform: Option<Arc<dyn EventTransform>>,
    ordering: Ordering,
    /// A watermark must not pass an event before its rejection is saved, whatever its key.
    pub(crate) has_watermark: bool,
    batch_bytes: usize,
    /// Up to here, an earlier holder of the lane may have sent events under other expressions.
    inherited_head: Seq,
    /// `None` if no earlier holder has left an event out.
    pub(crate) inherited: Option<Arc<InheritedVerdicts>>,
}

/// The events of a delivery that an earlier holder of the lane has dealt with, perhaps under other expressions.
#[derive(Default)]
pub(crate) struct RepeatedEvents {
    /// The destination would skip these, so they are not rejected.
    pub(crate) skipped: BTreeSet<Seq>,
    /// These stay left out, because the destination may have later ones.
    pub(crate) left_out: BTreeSet<Seq>,
}

/// An event that was taken out of a delivery. [`Outcome::Delivered`] means that it is left out, unless `has_arrived` is set.
struct WithheldEvent {
    index: usize,
    seq: Seq,
    group: u64,
    outcome: Outcome,
    has_arrived: bool,
}

/// The events that were taken out of a delivery, in its order.
#[derive(Default)]
pub(crate) struct WithheldEvents(Vec<WithheldEvent>);

impl LaneTransform {
    pub(crate) fn new(
        transform: Option<Arc<dyn EventTransform>>,
        config: &PipelineConfig,
        inherited_head: Seq,
        inherited: Option<InheritedVerdicts>,
    ) -> Self {
        let PipelineConfig { ordering, watermark: has_watermark, batch_bytes, .. } = *config;
        Self { transform, ordering, has_watermark, batch_bytes, inherited_head, inherited: inherited.map(Arc::new) }
    }

    /// Identifies the events that must stay in order with this one.
    pub(crate) fn group(&self, event: &EventRef) -> u64 {
        if self.has_watermark { 0 } else { line_hash(event, self.ordering) }
    }

    pub(crate) fn may_have_repeats(&self, delivery: &Delivery) -> bool {
        delivery.events.iter().any(|event| event.seq <= self.inherited_head)
    }

    pub(crate) fn affects(&self, delivery: &Delivery) -> bool {
        self.transform.is_some() || self.may_have_repeats(delivery)
    }

    /// Replaces the delivery's events with those to send, which may be none.
    pub(crate) async fn apply(&self, delivery: &mut Delivery, repeats: RepeatedEvents) -> WithheldEvents {
        let is_small = delivery.events.iter().map(|event| event.weight()).sum::<usize>() <= INLINE_BYTES_MAX;
        let (sent, screened) = if is_small && !self.transform.as_ref().is_some_and(|transform| transform.may_block()) {
            self.split(&delivery.events, &repeats)
        } else {
            let (screen, events) = (self.clone(), delivery.events.clone());
            tokio::task::spawn_blocking(move || screen.split(&events, &repeats)).await.unwrap_or_else(|_| {
                let trouble = Unavailable::new(UnavailableKind::Server, "evaluating `where` or `body` was aborted");
                (Vec::new(), WithheldEvents::all(&delivery.events, &Outcome::Unavailable(trouble.unsent())))
            })
        };
        (delivery.events, delivery.upcoming) = (sent, Arc::default());
        screened
    }

    fn evaluate(&self, event: &EventRef, repeats: &RepeatedEvents) -> Result<Option<EventRef>, Rejection> {
        match &self.transform {
            _ if repeats.left_out.contains(&event.seq) => Ok(None),
            Some(transform) => transform.apply(event),
            None => Ok(Some(event.clone())),
        }
    }

    fn split(&self, events: &[EventRef], repeats: &RepeatedEvents) -> (Vec<EventRef>, WithheldEvents) {
        let (mut sent, mut withheld, mut stopped) = (Vec::with_capacity(events.len()), Vec::new(), HashSet::new());
        let (until, mut bytes) = (clock::instant() + SCREEN_WITHIN, 0);
        for (index, event) in events.iter().enumerate() {
            let group = self.group(event);
            let waits =
                index > 0 && (bytes >= self.batch_bytes || clock::instant() >= until || stopped.contains(&group));
            let result = (!waits).then(|| self.evaluate(event, repeats));
            // The destination already has this event. As a dead letter, it could be replayed and duplicated.
            let has_arrived = matches!(result, Some(Err(_))) && repeats.skipped.contains(&event.seq);
            let mut outcome = match result {
                None => Outcome::Deferred,
                Some(Ok(None)) => Outcome::Delivered,
                Some(Ok(Some(event))) => {
                    bytes += event.weight();
                    sent.push(event);
                    continue;
                }
                Some(Err(_)) if has_arrived => Outcome::Delivered,
                Some(Err(rejection)) => {
                    stopped.insert(group);
                    Outcome::Rejected(rejection)
                }
            };
            outcome.shorten();
            withheld.push(WithheldEvent { index, seq: event.seq, group, outcome, has_arrived });
        }
        (sent, WithheldEvents(withheld))
    }
}

impl WithheldEvents {
    fn all(events: &[EventRef], outcome: &Outcome) -> Self {
        let withhold = |(index, event): (usize, &EventRef)| WithheldEvent {
            index,
            seq: event.seq,
            group: 0,
            outcome: outcome.clone(),
            has_arrived: false,
        };
        Self(events.iter().enumerate().map(withhold).collect())
    }

    /// The position and the group of each left-out event.
    pub(crate) fn left_out(&self) -> impl Iterator<Item = (Seq, u64)> {
        let left_out = self.0.iter().filter(|event| event.outcome == Outcome::Delivered && !event.has_arrived);
        left_out.map(|event| (event.seq, event.group))
    }

    /// Given one item per event of the whole delivery, keeps the items of the events that were sent.
    pub(crate) fn keep_sent<T>(&self, items: &mut Vec<T>) {
        let (mut withheld, mut indexes) = (self.0.iter().peekable(), 0..);
        items.retain(|_| indexes.next().is_some_and(|index| withheld.next_if(|event| event.index == index).is_none()));
    }

    /// The outcomes of the whole delivery, and the positions of the events that were not sent.
    pub(crate) fn merge(self, of_sent: Vec<Outcome>) -> (Vec<Outcome>, Vec<Seq>) {
        if self.0.is_empty() {
            return (of_sent, Vec::new());
        }
        let (mut all, mut unsent, mut of_sent) = (Vec::new(), Vec::new(), of_sent.into_iter());
        for WithheldEvent { index, seq, outcome, has_arrived, .. } in self.0 {
            all.extend(of_sent.by_ref().take(index - all.len()));
            all.push(outcome);
            unsent.extend((!has_arrived).then_some(seq));
        }
        all.extend(of_sent);
        (all, unsent)
    }
}
