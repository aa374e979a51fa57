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

use super::moved::access_outbox;
use crate::sink::{Batch, SinkContext};
use crate::stores::OutboxLocation;

const MAY_BE_APPLIED_CODE: &str = OperatorDecisions::MAY_BE_APPLIED;

/// No index finds a replay's dead letter, so one scan serves this many positions.
const READ_AHEAD: i64 = 10_000;

const MAY_BE_APPLIED_MESSAGE: &str = "the destination may have applied this event before the outbox was restored, repaired or failed over; check \
    its data, then discard this dead letter if the change is there, or replay it if not";

/// The check for one connection.
pub(super) struct UncertainEvents {
    outbox: OutboxLocation,
    context: SinkContext,
    /// By the position of a replay: that of its dead letter, and whether the letter was in doubt.
    originals_by_replay: HashMap<Seq, (Seq, bool)>,
    /// See [`find_events_with_uncertain_successor`].
    with_uncertain_successor: Option<HashSet<Seq>>,
}

impl UncertainEvents {
    pub(super) fn new(outbox: OutboxLocation, context: SinkContext) -> Self {
        Self { outbox, context, originals_by_replay: HashMap::new(), with_uncertain_successor: None }
    }

    /// The index and the rejection of the first event that may already be applied, and that no operator has replayed
    /// in that knowledge.
    pub(super) async fn find_first_uncertain(
        &mut self,
        batch: &Batch,
    ) -> Result<Option<(usize, Rejection)>, Unavailable> {
        let Some(possibly_applied) = self.context.uncertain() else { return Ok(None) };
        self.load_replay_originals(batch).await?;

        for (index, event) in batch.events.iter().enumerate() {
            let is_replay = event.only_for.is_some();
            let is_uncertain = possibly_applied.contains(event, batch.order)
                || (is_replay
                    && match self.originals_by_replay.get(&event.seq) {
                        Some(&(original_seq, operator_has_decided)) => {
                            !operator_has_decided && possibly_applied.contains_original(event, Some(original_seq))
                        }
                        // The dead letter is gone, so the original's position is unknown.
                        None => possibly_applied.contains_original(event, None),
                    });

            if is_uncertain && !self.was_replayed_in_place(batch, index, MAY_BE_APPLIED_CODE).await? {
                // Unless `on_dead` is `hold`, a delay of 0 tells the pipeline not to hold the key yet. The hold waits for
                // the key's last uncertain event, so that an operator gets all of them at once.
                let retry_after_ms = self.has_uncertain_successor(event.seq, possibly_applied).await?.then_some(0);
                return Ok(Some((
                    index,
                    Rejection { retry_after_ms, ..Rejection::never(MAY_BE_APPLIED_CODE, MAY_BE_APPLIED_MESSAGE) },
                )));
            }
        }
        Ok(None)
    }

    /// Whether the next event with the same key as that at `seq` is uncertain too. The outbox is scanned once.
    async fn has_uncertain_successor(
        &mut self,
        seq: Seq,
        possibly_applied: Arc<dyn PossiblyAppliedEvents>,
    ) -> Result<bool, Unavailable> {
        if self.with_uncertain_successor.is_none() {
            let outbox = self.outbox.clone();
            let context = self.context.clone();
            let scan = move || {
                outbox
                    .store()
                    .read(|snapshot| find_events_with_uncertain_successor(snapshot, &context, &*possibly_applied))
            };
            self.with_uncertain_successor = Some(access_outbox(scan).await?);
        }

        Ok(self.with_uncertain_successor.as_ref().is_some_and(|seqs| seqs.contains(&seq)))
    }

    /// Caches the dead letter that each replay in the batch repeats, unless all of them are cached.
    async fn load_replay_originals(&mut self, batch: &Batch) -> Result<(), Unavailable> {
        // A replay is addressed to a single destination.
        let replay_seqs = || batch.events.iter().filter(|event| event.only_for.is_some()).map(|event| event.seq);
        let Some(first_seq) = replay_seqs().min() else { return Ok(()) };
        let Some(Seq(last_seq)) = replay_seqs().max() else { return Ok(()) };
        if replay_seqs().all(|seq| self.originals_by_replay.contains_key(&seq)) {
            return Ok(());
        }

        let outbox = self.outbox.clone();
        let destination = Arc::clone(&self.context.destination);
        let scan_end = Seq(last_seq + READ_AHEAD);
        let dead_letters = access_outbox(move || {
            outbox.store().read(|snapshot| snapshot.dead_letters_replayed_as(&destination, first_seq, scan_end))
        });

        let to_cache_entry = |letter: &DeadSummary| {
            let was_uncertain = letter.error_code.as_deref() == Some(MAY_BE_APPLIED_CODE);
            Some((letter.replayed_as?, (letter.seq, was_uncertain)))
        };
        self.originals_by_replay = dead_letters.await?.iter().filter_map(to_cache_entry).collect();
        Ok(())
    }

    /// Whether the batch's event at `index` was rejected with `code`, and then replayed at its own position. Such an
    /// event is always delivered out of order.
    pub(super) async fn was_replayed_in_place(
        &self,
        batch: &Batch,
        index: usize,
        code: &str,
    ) -> Result<bool, Unavailable> {
        if batch.order == DeliveryOrder::InOrder {
            return Ok(false);
        }

        let outbox = self.outbox.clone();
        let destination = Arc::clone(&self.context.destination);
        let seq = batch.events[index].seq;
        let dead_letters =
            access_outbox(move || outbox.store().read(|snapshot| snapshot.dead_letters_at(&destination, seq))).await?;
        Ok(dead_letters
            .iter()
            .any(|letter| letter.error_code.as_deref() == Some(code) && letter.replayed_as == Some(seq)))
    }
}

/// Finds the lane's pending events that are uncertain (possibly applied already) and are followed in their ordering
/// group by another uncertain one. Events that are certainly applied are ignored. An event counts as uncertain or
/// applied only if it is so both when delivered in order and out of order.
fn find_events_with_uncertain_successor(
    snapshot: &dyn Snapshot,
    context: &SinkContext,
    possibly_applied: &dyn PossiblyAppliedEvents,
) -> Result<HashSet<Seq>, StoreError> {
    let destination = &*context.destination;
    let both_orders = [DeliveryOrder::InOrder, DeliveryOrder::OutOfOrder];
    let assignment = snapshot.split(destination)?;
    let mut last_uncertain_by_group = HashMap::new();
    let mut with_uncertain_successor = HashSet::new();

    let pending_range = (Seq(context.acked), possibly_applied.last());
    operations::each_pending(snapshot, destination, pending_range, &mut |envelope| {
        let is_in_lane = assignment.lane_of(&envelope) == context.lane.index;
        let Some(event) = is_in_lane.then(|| snapshot.event(envelope.seq)).transpose()?.flatten() else {
            return Ok(());
        };
        if both_orders.iter().all(|order| possibly_applied.is_applied(&event, *order)) {
            return Ok(());
        }

        let group = OrderingGroup::of(&event, assignment.ordering);
        let previous_uncertain = last_uncertain_by_group.remove(&group);
        if both_orders.iter().all(|order| possibly_applied.contains(&event, *order)) {
            // The key is held only once the successor is rejected, so one that may never be sent does not count.
            let will_be_sent =
                event.expires_at.is_none() && event.defect.is_none() && !snapshot.is_skipped(destination, event.seq)?;
            with_uncertain_successor.extend(previous_uncertain.filter(|_| will_be_sent));
            last_uncertain_by_group.insert(group, event.seq);
        }
        Ok(())
    })?;
    Ok(with_uncertain_successor)
}
