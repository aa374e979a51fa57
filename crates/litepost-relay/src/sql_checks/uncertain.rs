//! Finds the events that a destination may have applied before the outbox was restored, repaired or failed over.
//!
//! They become dead letters, and the last one of each key holds that key. Invariant: such an event is delivered only after an operator has replayed that dead letter.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;

use litepost_core::pipeline::{DeliveryOrder, OperatorDecisions};
use litepost_core::{OrderingGroup, Rejection, Seq, Unavailable};
use litepost_engine::sink::PossiblyAppliedEvents;
use litepost_store::dead::DeadSummary;
use litepost_store::{Snapshot, StoreError, operations};

use super::moved::in_outbox;
use crate::sink::{Batch, SinkContext};
use crate::stores::OutboxLocation;

const CODE: &str = OperatorDecisions::MAY_BE_APPLIED;

/// No index finds a replay's dead letter, so one scan serves this many positions.
const READ_AHEAD: i64 = 10_000;

const MESSAGE: &str = "the destination may have applied this event before the outbox was restored, repaired or failed over; check \
    its data, then discard this dead letter if the change is there, or replay it if not";

/// The check for one connection.
pub(super) struct UncertainEvents {
    outbox: OutboxLocation,
    context: SinkContext,
    /// By the position of a replay: that of its dead letter, and whether the letter was in doubt.
    replays: HashMap<Seq, (Seq, bool)>,
    /// See [`followed`].
    followed: Option<HashSet<Seq>>,
}

impl UncertainEvents {
    pub(super) fn new(outbox: OutboxLocation, context: SinkContext) -> Self {
        Self { outbox, context, replays: HashMap::new(), followed: None }
    }

    /// The index of the first event that must be rejected, and its rejection.
    pub(super) async fn first(&mut self, batch: &Batch) -> Result<Option<(usize, Rejection)>, Unavailable> {
        let Some(uncertain) = self.context.uncertain() else { return Ok(None) };
        self.read_replays(batch).await?;
        for (at, event) in batch.events.iter().enumerate() {
            let is_suspect = uncertain.contains(event, batch.order)
                || (event.only_for.is_some()
                    && match self.replays.get(&event.seq) {
                        Some(&(original, is_checked)) => {
                            !is_checked && uncertain.contains_original(event, Some(original))
                        }
                        None => uncertain.contains_original(event, None),
                    });
            if is_suspect && !self.was_put_back(batch, at, CODE).await? {
                // The hold waits for the key's last event in doubt, so that an operator gets all of them at once.
                let retry_after_ms = self.is_followed(event.seq, uncertain).await?.then_some(0);
                return Ok(Some((at, Rejection { retry_after_ms, ..Rejection::never(CODE, MESSAGE) })));
            }
        }
        Ok(None)
    }

    async fn is_followed(&mut self, seq: Seq, uncertain: Arc<dyn PossiblyAppliedEvents>) -> Result<bool, Unavailable> {
        if self.followed.is_none() {
            let (outbox, context) = (self.outbox.clone(), self.context.clone());
            self.followed =
                Some(in_outbox(move || outbox.store().read(|state| followed(state, &context, &*uncertain))).await?);
        }
        Ok(self.followed.as_ref().is_some_and(|followed| followed.contains(&seq)))
    }

    async fn read_replays(&mut self, batch: &Batch) -> Result<(), Unavailable> {
        let replays = || batch.events.iter().filter(|event| event.only_for.is_some()).map(|event| event.seq);
        let (Some(first), Some(last)) = (replays().min(), replays().max()) else { return Ok(()) };
        if replays().all(|seq| self.replays.contains_key(&seq)) {
            return Ok(());
        }
        let (outbox, name, last) =
            (self.outbox.clone(), Arc::clone(&self.context.destination), Seq(last.0 + READ_AHEAD));
        let letters =
            in_outbox(move || outbox.store().read(|state| state.dead_letters_replayed_as(&name, first, last)));
        let entry = |letter: &DeadSummary| {
            Some((letter.replayed_as?, (letter.seq, letter.error_code.as_deref() == Some(CODE))))
        };
        self.replays = letters.await?.iter().filter_map(entry).collect();
        Ok(())
    }

    /// Whether the batch's event at the index `at` was rejected with `code`, and then replayed at its own position.
    pub(super) async fn was_put_back(&self, batch: &Batch, at: usize, code: &str) -> Result<bool, Unavailable> {
        if batch.order == DeliveryOrder::InOrder {
            return Ok(false);
        }
        let (outbox, name, seq) = (self.outbox.clone(), Arc::clone(&self.context.destination), batch.events[at].seq);
        let letters = in_outbox(move || outbox.store().read(|state| state.dead_letters_at(&name, seq))).await?;
        Ok(letters.iter().any(|letter| letter.error_code.as_deref() == Some(code) && letter.replayed_as == Some(seq)))
    }
}

/// The lane's events in doubt whose key's next event, apart from those that are applied, is certain to be in doubt too.
fn followed(
    state: &dyn Snapshot,
    context: &SinkContext,
    uncertain: &dyn PossiblyAppliedEvents,
) -> Result<HashSet<Seq>, StoreError> {
    let (destination, orders) = (&*context.destination, [DeliveryOrder::InOrder, DeliveryOrder::OutOfOrder]);
    let (split, mut last_in_doubt, mut followed) = (state.split(destination)?, HashMap::new(), HashSet::new());
    operations::each_pending(state, destination, (Seq(context.acked), uncertain.last()), &mut |envelope| {
        let is_own = split.lane_of(&envelope) == context.lane.index;
        let Some(event) = is_own.then(|| state.event(envelope.seq)).transpose()?.flatten() else { return Ok(()) };
        if orders.iter().all(|order| uncertain.is_applied(&event, *order)) {
            return Ok(());
        }
        let line = OrderingGroup::of(&event, split.ordering);
        let previous = last_in_doubt.remove(&line);
        if orders.iter().all(|order| uncertain.contains(&event, *order)) {
            // An event that the relay never sends would hold nothing.
            let is_sent =
                event.expires_at.is_none() && event.defect.is_none() && !state.is_skipped(destination, event.seq)?;
            followed.extend(previous.filter(|_| is_sent));
            last_in_doubt.insert(line, event.seq);
        }
        Ok(())
    })?;
    Ok(followed)
}
