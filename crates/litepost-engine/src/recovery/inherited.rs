//! What the ledgers of earlier epochs show about an event: that it was applied, or that it may have been.
//!
//! Invariant: an event that is neither was not applied.

use litepost_core::pipeline::DeliveryOrder;
use litepost_core::{Event, FormerLaneWatermarks, LaneAssignment, Millis, Seq, SeqRanges};

use super::gaps::span;
use super::hashes::AppliedHashes;
use crate::sink::PossiblyAppliedEvents;

/// A lane assignment, and the index of a lane in it.
pub(super) type AssignedLane = (LaneAssignment, usize);

/// The events of one lane at some positions.
#[derive(Debug)]
pub(super) struct LaneSpan {
    /// `None` stands for any lane.
    pub(super) lane: Option<AssignedLane>,
    pub(super) positions: SeqRanges,
}

impl LaneSpan {
    fn contains(&self, event: &Event, seq: Seq) -> bool {
        self.positions.contains(seq)
            && self.lane.as_ref().is_none_or(|(assignment, index)| assignment.lane_of(event) as usize == *index)
    }
}

/// The events that one ledger row may have applied.
#[derive(Debug)]
pub(super) struct UnprovenEvents {
    pub(super) span: LaneSpan,
    /// Limits it to the events that are delivered in this order. It then says nothing about dead letters.
    pub(super) order: Option<DeliveryOrder>,
    pub(super) epoch_ended_at: Millis,
    /// Limits it to the events that were created by then.
    pub(super) created_until: Option<Millis>,
    /// Whether it has applied events that the log lacks. Those may have been replays.
    pub(super) is_ahead_of_log: bool,
}

impl UnprovenEvents {
    pub(super) fn new(span: LaneSpan, epoch_ended_at: Millis) -> Self {
        Self { span, order: None, epoch_ended_at, created_until: None, is_ahead_of_log: false }
    }

    /// Whether the ledger row may have applied `event`, taken to be at the position `seq`.
    fn contains(&self, event: &Event, seq: Seq) -> bool {
        let was_due = event.deliver_after.is_none_or(|due_at| due_at <= self.epoch_ended_at);
        let is_old_enough = self.created_until.is_none_or(|cutoff| event.created_at <= cutoff);
        was_due && is_old_enough && self.span.contains(event, seq)
    }
}

/// The events that were applied before the outbox was adopted or failed over.
#[derive(Debug, Default)]
pub(super) struct InheritedEvents {
    /// The watermarks, which cover the events that are delivered in order.
    pub(super) watermarks: Vec<FormerLaneWatermarks>,
    /// Applied in order, even if the outbox has them in a blocked key.
    pub(super) applied_in_order: Vec<LaneSpan>,
    /// Applied out of order, at the positions that they have in the log.
    pub(super) applied_out_of_order: Vec<Seq>,
    pub(super) hashes: AppliedHashes,
    /// Whether any of these events is after the lane's settled position, at which its own row starts.
    pub(super) has_unrecorded_work: bool,
    /// Where the log ended. Only a replay can repeat an event after it.
    pub(super) head: Seq,
    unproven_sets: Vec<UnprovenEvents>,
}

impl InheritedEvents {
    /// Notes events that may have been applied.
    pub(super) fn add_unproven(&mut self, events: UnprovenEvents) {
        // A ledger row that is ahead of the log matters even without positions, because it may have applied replays.
        if events.is_ahead_of_log || !events.span.positions.is_empty() {
            self.unproven_sets.push(events);
        }
    }

    pub(super) fn has_unproven(&self) -> bool {
        !self.unproven_sets.is_empty()
    }

    /// Notes that a copy of the outbox has the events up to `last_seq` too, and may have replayed their dead letters.
    pub(super) fn add_shared_with_copy(&mut self, last_seq: i64, now: Millis) {
        if last_seq > 0 {
            let shared_events = UnprovenEvents::new(LaneSpan { lane: None, positions: span(1, last_seq) }, now);
            self.unproven_sets.push(UnprovenEvents { is_ahead_of_log: true, ..shared_events });
        }
    }

    /// Whether its position or its hash proves that `event` was applied. `order` is how it would be delivered now.
    pub(super) fn has_applied(&self, event: &Event, order: DeliveryOrder) -> bool {
        let is_proven_by_position = match order {
            DeliveryOrder::InOrder => self.watermarks.iter().any(|watermarks| watermarks.covers(event)),
            DeliveryOrder::OutOfOrder => {
                // A restored outbox may show an event as blocked although it was applied in order. A scheduled event
                // waits for its time, so its position proves nothing.
                let is_scheduled = event.deliver_after.is_some();
                !is_scheduled && self.applied_in_order.iter().any(|span| span.contains(event, event.seq))
            }
        };
        is_proven_by_position || self.has_hash_of(event)
    }

    /// Whether its hash proves that `event` was applied. After the end of the inherited log, only a replay can repeat
    /// an event.
    fn has_hash_of(&self, event: &Event) -> bool {
        let is_inherited = event.seq <= self.head;
        let is_replay = event.only_for.is_some();
        (is_inherited || is_replay) && self.hashes.match_event(event)
    }
}

impl PossiblyAppliedEvents for InheritedEvents {
    /// The highest position of an event that may have been applied.
    fn last(&self) -> Seq {
        let last_ranges = self.unproven_sets.iter().filter_map(|set| set.span.positions.as_slice().last());
        last_ranges.map(|&(_, range_end)| range_end).max().unwrap_or_default()
    }

    fn is_applied(&self, event: &Event, order: DeliveryOrder) -> bool {
        self.has_applied(event, order)
    }

    /// Whether `event` may have been applied, although the ledger does not prove it.
    fn contains(&self, event: &Event, order: DeliveryOrder) -> bool {
        let contains_event = |set: &UnprovenEvents| {
            set.order.is_none_or(|required_order| required_order == order) && set.contains(event, event.seq)
        };
        self.unproven_sets.iter().any(contains_event) && !self.has_applied(event, order)
    }

    /// Whether the dead letter that `replay` repeats may have been applied, although no hash proves it. `original_seq`
    /// is its position, if it still exists.
    fn contains_original(&self, replay: &Event, original_seq: Option<Seq>) -> bool {
        let may_have_applied = |set: &UnprovenEvents| match original_seq {
            Some(seq) => set.contains(replay, seq),
            // The ledger has applied events that the log lacks, which may include a replay of any event of that time.
            None => set.is_ahead_of_log && replay.created_at <= set.epoch_ended_at,
        };

        // A set that is limited to one delivery order does not apply to dead letters.
        self.unproven_sets.iter().filter(|set| set.order.is_none()).any(may_have_applied) && !self.has_hash_of(replay)
    }
}
