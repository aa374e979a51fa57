//! Chooses the event to try when the head of a slot keeps failing.
//!
//! Called by the planner; `suspect.rs` judges the answers. Invariant: only the first queued event of a line is taken out
//! of turn, so no line is reordered.

use std::collections::HashSet;

use super::admit::not_sent_reason;
use super::types::DeliveryOrder;
use super::{EventRef, Pipeline};
use crate::ClockReading;

/// Failures in a row during which the neighbours of the last delivered event are tried: healthy events come in runs.
const NEIGHBOUR_TRIES: u32 = 3;
/// Multiples of the golden ratio spread samples evenly (Knuth, The Art of Computer Programming 3, 6.4).
pub(super) const GOLDEN: u32 = 0x9E37_79B9;

/// Why a delivery may be sent.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum SendMode {
    /// The breaker is closed.
    Normal,
    /// The breaker's pause is over.
    Probe,
    /// The breaker is pausing, and an untried line may be probed.
    EarlyProbe,
}

impl Pipeline {
    /// Takes one event out of the slot to be sent alone; `None` when the slot goes on in its usual order.
    pub(super) fn take_sample(
        &mut self,
        slot: usize,
        order: DeliveryOrder,
        mode: SendMode,
        now: ClockReading,
    ) -> Option<EventRef> {
        let at = if mode == SendMode::EarlyProbe || self.suspects.is_searching() {
            self.choose(slot, order, mode, now)
        } else {
            None
        };
        let head = self.slots[slot].events(order).front()?;
        // A suspect is sent alone, so that a failure is its own.
        let confirms = mode != SendMode::EarlyProbe
            && !self.suspects.is_empty()
            && self.suspects.contains(self.grouping.hash(head), head.seq);
        let at = at.or(confirms.then_some(0))?;
        self.slots[slot].events_mut(order).remove(at)
    }

    fn choose(&mut self, slot: usize, order: DeliveryOrder, mode: SendMode, now: ClockReading) -> Option<usize> {
        let mut candidates = self.candidates(slot, order, mode, now);
        let (events, suspects) = (self.slots[slot].events(order), &mut self.suspects);
        let last = *candidates.last()?;
        if mode == SendMode::Normal && suspects.streak <= NEIGHBOUR_TRIES {
            return candidates.into_iter().min_by_key(|&at| events[at].seq.0.abs_diff(suspects.last_delivered.0));
        }
        // The newest line first, but not at every regular probe: all new lines may be failing.
        let prefers_newest = mode != SendMode::Probe || suspects.rounds.is_multiple_of(2);
        suspects.rounds = suspects.rounds.wrapping_add(u32::from(mode == SendMode::Probe));
        if prefers_newest && events[last].seq > suspects.newest_tried {
            suspects.newest_tried = events[last].seq;
            return Some(last);
        }
        // The last early probe is kept for a line that arrives during the pause.
        if mode == SendMode::EarlyProbe && suspects.early_probes == 1 {
            return None;
        }
        // Prefer another topic, since a whole topic may be failing. Only every other time, since the cause may be a payload or a key.
        let of_another_topic = |&at: &usize| events[at].topic != events[0].topic;
        if suspects.samples.is_multiple_of(2) && candidates.iter().any(of_another_topic) {
            candidates.retain(of_another_topic);
        }
        suspects.samples = suspects.samples.wrapping_add(1);
        let nth = (u64::from(suspects.samples.wrapping_mul(GOLDEN)) * candidates.len() as u64) >> 32;
        candidates.get(usize::try_from(nth).unwrap_or_default()).copied()
    }

    /// The offset of each line's first queued event, if it may be sent. Regular probes include suspects, because after
    /// an outage every queued line may be one.
    fn candidates(&self, slot: usize, order: DeliveryOrder, mode: SendMode, now: ClockReading) -> Vec<usize> {
        let mut lines = HashSet::new();
        let mut is_candidate = |event: &EventRef| {
            let hash = self.grouping.hash(event);
            lines.insert(hash)
                && (mode == SendMode::Probe
                    || self.suspects.may_try(hash, event.seq, (mode == SendMode::EarlyProbe).then_some(now.mono)))
                && (order == DeliveryOrder::InOrder || !self.was_set_aside(event))
                && not_sent_reason(event, order, &self.decisions, &self.applied, now).is_none()
        };
        let events = self.slots[slot].events(order).with_offsets();
        events.filter_map(|(at, event)| is_candidate(event).then_some(at)).collect()
    }
}
