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
    pub(super) place: Option<AssignedLane>,
    pub(super) positions: SeqRanges,
}

impl LaneSpan {
    fn contains(&self, event: &Event, seq: Seq) -> bool {
        self.positions.contains(seq)
            && self.place.as_ref().is_none_or(|(split, lane)| split.lane_of(event) as usize == *lane)
    }
}

/// The events that one ledger row may have applied.
#[derive(Debug)]
pub(super) struct UnprovenEvents {
    pub(super) span: LaneSpan,
    /// Limits it to the events that are delivered in this order. It then says nothing about dead letters.
    pub(super) order: Option<DeliveryOrder>,
    /// When its epoch ended.
    pub(super) until: Millis,
    /// Limits it to the events that were created by then.
    pub(super) created_until: Option<Millis>,
    /// Whether it has applied events that the log lacks. Those may have been replays.
    pub(super) is_ahead: bool,
}

impl UnprovenEvents {
    pub(super) fn new(span: LaneSpan, until: Millis) -> Self {
        Self { span, order: None, until, created_until: None, is_ahead: false }
    }

    fn contains(&self, event: &Event, seq: Seq) -> bool {
        event.deliver_after.is_none_or(|due| due <= self.until)
            && self.created_until.is_none_or(|until| event.created_at <= until)
            && self.span.contains(event, seq)
    }
}

/// What was applied before the outbox was adopted or failed over.
#[derive(Debug, Default)]
pub(super) struct InheritedEvents {
    /// The watermarks, which cover the events that are delivered in order.
    pub(super) lanes: Vec<FormerLaneWatermarks>,
    /// Applied in order, even if the outbox has them in a blocked key.
    pub(super) in_order: Vec<LaneSpan>,
    /// Applied out of order, at the positions that they have in the log.
    pub(super) events: Vec<Seq>,
    pub(super) hashes: AppliedHashes,
    /// Whether any of these events is after the lane's settled position, at which its own row starts.
    pub(super) is_unrecorded: bool,
    /// Where the log ended. Only a replay can repeat an event after it.
    pub(super) head: Seq,
    unproven: Vec<UnprovenEvents>,
}

impl InheritedEvents {
    /// Notes events that may have been applied.
    pub(super) fn doubt(&mut self, events: UnprovenEvents) {
        if events.is_ahead || !events.span.positions.is_empty() {
            self.unproven.push(events);
        }
    }

    pub(super) fn has_unproven(&self) -> bool {
        !self.unproven.is_empty()
    }

    /// Notes that a copy of the outbox has the events up to `last` too, and may have replayed their dead letters.
    pub(super) fn share_with_copy(&mut self, last: i64, now: Millis) {
        if last > 0 {
            let unproven = UnprovenEvents::new(LaneSpan { place: None, positions: span(1, last) }, now);
            self.unproven.push(UnprovenEvents { is_ahead: true, ..unproven });
        }
    }

    pub(super) fn has_applied(&self, event: &Event, order: DeliveryOrder) -> bool {
        let is_covered = match order {
            DeliveryOrder::InOrder => self.lanes.iter().any(|lanes| lanes.covers(event)),
            DeliveryOrder::OutOfOrder => {
                event.deliver_after.is_none() && self.in_order.iter().any(|span| span.contains(event, event.seq))
            }
        };
        is_covered || self.has_hash_of(event)
    }

    fn has_hash_of(&self, event: &Event) -> bool {
        let may_repeat = event.seq <= self.head || event.only_for.is_some();
        may_repeat && self.hashes.settles(event)
    }
}

impl PossiblyAppliedEvents for InheritedEvents {
    fn last(&self) -> Seq {
        self.unproven
            .iter()
            .filter_map(|row| row.span.positions.as_slice().last())
            .map(|range| range.1)
            .max()
            .unwrap_or_default()
    }

    fn is_applied(&self, event: &Event, order: DeliveryOrder) -> bool {
        self.has_applied(event, order)
    }

    fn contains(&self, event: &Event, order: DeliveryOrder) -> bool {
        let contains =
            |row: &UnprovenEvents| row.order.is_none_or(|only| only == order) && row.contains(event, event.seq);
        self.unproven.iter().any(contains) && !self.has_applied(event, order)
    }

    fn contains_original(&self, replay: &Event, original: Option<Seq>) -> bool {
        let contains = |row: &UnprovenEvents| match original {
            Some(seq) => row.contains(replay, seq),
            None => row.is_ahead && replay.created_at <= row.until,
        };
        self.unproven.iter().filter(|row| row.order.is_none()).any(contains) && !self.has_hash_of(replay)
    }
}
