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

/// Up to this size, a delivery is transformed in less time than it takes to hand it to another thread.
const INLINE_BYTES_MAX: usize = 16 << 10;
/// The rest of a delivery is deferred after this time.
const TRANSFORM_TIME_MAX: Duration = Duration::from_secs(1);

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
    head_at_lease_start: Seq,
    /// `None` if no earlier holder has left an event out.
    pub(crate) inherited_verdicts: Option<Arc<InheritedVerdicts>>,
}

/// The events of a delivery that an earlier holder of the lane has dealt with, perhaps under other expressions.
#[derive(Default)]
pub(crate) struct RepeatedEvents {
    /// The destination would skip these, so they are not rejected.
    pub(crate) already_delivered: BTreeSet<Seq>,
    /// These stay left out, because the destination may have later ones.
    pub(crate) left_out: BTreeSet<Seq>,
}

/// An event that was taken out of a delivery. [`Outcome::Delivered`] means that it is left out, unless
/// `is_at_destination` is set.
struct WithheldEvent {
    index: usize,
    seq: Seq,
    group: u64,
    outcome: Outcome,
    is_at_destination: bool,
}

/// The events that were taken out of a delivery, in its order.
#[derive(Default)]
pub(crate) struct WithheldEvents(Vec<WithheldEvent>);

impl LaneTransform {
    pub(crate) fn new(
        transform: Option<Arc<dyn EventTransform>>,
        config: &PipelineConfig,
        head_at_lease_start: Seq,
        inherited_verdicts: Option<InheritedVerdicts>,
    ) -> Self {
        let PipelineConfig { ordering, watermark: has_watermark, batch_bytes, .. } = *config;
        Self {
            transform,
            ordering,
            has_watermark,
            batch_bytes,
            head_at_lease_start,
            inherited_verdicts: inherited_verdicts.map(Arc::new),
        }
    }

    /// Identifies the events that must stay in order with this one. With a watermark, the whole lane is one group.
    pub(crate) fn ordering_group(&self, event: &EventRef) -> u64 {
        if self.has_watermark { 0 } else { line_hash(event, self.ordering) }
    }

    /// Whether an earlier holder of the lane may have handled one of the delivery's events.
    pub(crate) fn may_have_repeats(&self, delivery: &Delivery) -> bool {
        delivery.events.iter().any(|event| event.seq <= self.head_at_lease_start)
    }

    pub(crate) fn affects(&self, delivery: &Delivery) -> bool {
        self.transform.is_some() || self.may_have_repeats(delivery)
    }

    /// Replaces the delivery's events with those to send, which may be none. Returns the others.
    pub(crate) async fn apply(&self, delivery: &mut Delivery, repeats: RepeatedEvents) -> WithheldEvents {
        let delivery_bytes: usize = delivery.events.iter().map(|event| event.weight()).sum();
        let can_run_inline = delivery_bytes <= INLINE_BYTES_MAX
            && !self.transform.as_ref().is_some_and(|transform| transform.may_block());

        let (events_to_send, withheld_events) = if can_run_inline {
            self.partition_events(&delivery.events, &repeats)
        } else {
            let lane_transform = self.clone();
            let events = delivery.events.clone();
            let task = tokio::task::spawn_blocking(move || lane_transform.partition_events(&events, &repeats));
            task.await.unwrap_or_else(|_| {
                let outage = Unavailable::new(UnavailableKind::Server, "evaluating `where` or `body` was aborted");
                (Vec::new(), WithheldEvents::withhold_all(&delivery.events, &Outcome::Unavailable(outage.unsent())))
            })
        };

        delivery.events = events_to_send;
        withheld_events
    }

    /// Returns the event to send; `None` if it is left out, now or by an earlier holder of the lane.
    fn transform_event(&self, event: &EventRef, repeats: &RepeatedEvents) -> Result<Option<EventRef>, Rejection> {
        match &self.transform {
            _ if repeats.left_out.contains(&event.seq) => Ok(None),
            Some(transform) => transform.apply(event),
            None => Ok(Some(event.clone())),
        }
    }

    /// Transforms `events`, and separates those to send from those that are left out, rejected or deferred.
    fn partition_events(&self, events: &[EventRef], repeats: &RepeatedEvents) -> (Vec<EventRef>, WithheldEvents) {
        let mut events_to_send = Vec::with_capacity(events.len());
        let mut withheld_events = Vec::new();
        let mut rejected_groups = HashSet::new();
        let deadline = clock::instant() + TRANSFORM_TIME_MAX;
        let mut bytes_to_send = 0;

        for (index, event) in events.iter().enumerate() {
            let group = self.ordering_group(event);
            // The first event is never deferred, so that every delivery makes progress.
            let is_deferred = index > 0
                && (bytes_to_send >= self.batch_bytes
                    || clock::instant() >= deadline
                    || rejected_groups.contains(&group));
            let result = (!is_deferred).then(|| self.transform_event(event, repeats));

            // An event that the destination already has is not rejected. As a dead letter, it could be replayed and
            // duplicated.
            let is_at_destination = matches!(result, Some(Err(_))) && repeats.already_delivered.contains(&event.seq);
            let mut outcome = match result {
                None => Outcome::Deferred,
                // Left out by `where`.
                Some(Ok(None)) => Outcome::Delivered,
                Some(Ok(Some(event))) => {
                    bytes_to_send += event.weight();
                    events_to_send.push(event);
                    continue;
                }
                Some(Err(_)) if is_at_destination => Outcome::Delivered,
                Some(Err(rejection)) => {
                    rejected_groups.insert(group);
                    Outcome::Rejected(rejection)
                }
            };

            // An error message is stored and logged, so its length is limited.
            outcome.shorten();
            withheld_events.push(WithheldEvent { index, seq: event.seq, group, outcome, is_at_destination });
        }

        (events_to_send, WithheldEvents(withheld_events))
    }
}

impl WithheldEvents {
    /// Withholds all `events` from the destination, with the same failed `outcome`.
    fn withhold_all(events: &[EventRef], outcome: &Outcome) -> Self {
        let withhold = |(index, event): (usize, &EventRef)| WithheldEvent {
            index,
            seq: event.seq,
            // The group is read only for events that `where` has left out.
            group: 0,
            outcome: outcome.clone(),
            is_at_destination: false,
        };
        Self(events.iter().enumerate().map(withhold).collect())
    }

    /// The position and the group of each left-out event.
    pub(crate) fn left_out(&self) -> impl Iterator<Item = (Seq, u64)> {
        // A withheld event that counts as delivered is either left out or already at the destination.
        let left_out = self.0.iter().filter(|event| event.outcome == Outcome::Delivered && !event.is_at_destination);
        left_out.map(|event| (event.seq, event.group))
    }

    /// Given one item per event of the whole delivery, keeps the items of the events that were sent.
    pub(crate) fn keep_sent<T>(&self, items: &mut Vec<T>) {
        let mut withheld_events = self.0.iter().peekable();
        let mut indexes = 0..;
        let mut is_withheld = |index| withheld_events.next_if(|event| event.index == index).is_some();

        items.retain(|_| indexes.next().is_some_and(|index| !is_withheld(index)));
    }

    /// Interleaves the outcomes of the sent and the withheld events, in the delivery's order. Also returns the
    /// positions of the withheld events, except those that the destination already has.
    pub(crate) fn merge_outcomes(self, sent_outcomes: Vec<Outcome>) -> (Vec<Outcome>, Vec<Seq>) {
        if self.0.is_empty() {
            return (sent_outcomes, Vec::new());
        }

        let mut outcomes = Vec::new();
        let mut unsent_seqs = Vec::new();
        let mut sent_outcomes = sent_outcomes.into_iter();
        for WithheldEvent { index, seq, outcome, is_at_destination, .. } in self.0 {
            let sent_since_last_withheld = index - outcomes.len();
            outcomes.extend(sent_outcomes.by_ref().take(sent_since_last_withheld));
            outcomes.push(outcome);
            if !is_at_destination {
                unsent_seqs.push(seq);
            }
        }
        outcomes.extend(sent_outcomes);

        (outcomes, unsent_seqs)
    }
}
