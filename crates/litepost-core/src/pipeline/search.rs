//! Chooses the event to try when the head of a slot keeps failing.
//!
//! Called by the planner; `suspect.rs` judges the answers. Invariant: only the first queued event of a group is taken
//! out of turn, so no group is reordered.

use std::collections::HashSet;

use super::types::DeliveryOrder;
use super::{EventRef, Pipeline};
use crate::ClockReading;

/// Failures in a row during which the neighbours of the last delivered event are tried: healthy events come in runs.
const NEIGHBOUR_TRIES: u32 = 3;
/// Multiples of the golden ratio spread samples evenly (Knuth, The Art of Computer Programming 3, 6.4).
pub(super) const GOLDEN_RATIO_FRACTION: u32 = 0x9E37_79B9;

/// Why a delivery may be sent.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum SendMode {
    /// The breaker is closed.
    Normal,
    /// The breaker's pause is over.
    Probe,
    /// The breaker is pausing, and an untried group may be probed.
    EarlyProbe,
}

impl Pipeline {
    /// Takes one queued event to be sent alone, which shows whether an event or the destination causes the failures.
    /// Returns `None` if the slot should continue in its usual order.
    pub(super) fn take_sample(
        &mut self,
        slot_index: usize,
        order: DeliveryOrder,
        mode: SendMode,
        now: ClockReading,
    ) -> Option<EventRef> {
        // The head is bypassed during the breaker's pause (an early probe), and after single events have failed.
        let sample_offset = if mode == SendMode::EarlyProbe || self.suspects.is_searching() {
            self.choose_sample_offset(slot_index, order, mode, now)
        } else {
            None
        };

        // A head that is suspected of causing the failures is sent alone, so that another one can be attributed to it.
        let head_event = self.slots[slot_index].events(order).front()?;
        let must_isolate_head = mode != SendMode::EarlyProbe
            && !self.suspects.is_empty()
            && self.suspects.contains(self.grouping.hash(head_event), head_event.seq);

        let offset = sample_offset.or(must_isolate_head.then_some(0))?;
        self.slots[slot_index].events_mut(order).remove(offset)
    }

    /// Chooses an event to try out of turn while the head of the queue keeps failing. Returns its offset in the queue.
    fn choose_sample_offset(
        &mut self,
        slot_index: usize,
        order: DeliveryOrder,
        mode: SendMode,
        now: ClockReading,
    ) -> Option<usize> {
        let mut offsets = self.candidate_offsets(slot_index, order, mode, now);
        let queue = self.slots[slot_index].events(order);
        let suspects = &mut self.suspects;
        let newest_offset = *offsets.last()?;

        // Healthy events come in runs, so begin near the last one that was delivered.
        let consecutive_failures = suspects.streak;
        if mode == SendMode::Normal && consecutive_failures <= NEIGHBOUR_TRIES {
            return offsets.into_iter().min_by_key(|&offset| queue[offset].seq.0.abs_diff(suspects.last_delivered.0));
        }

        // The newest group first, but only at every other regular probe: all new groups may be failing.
        let regular_probe_count = suspects.rounds;
        let prefers_newest = mode != SendMode::Probe || regular_probe_count.is_multiple_of(2);
        suspects.rounds = regular_probe_count.wrapping_add(u32::from(mode == SendMode::Probe));
        if prefers_newest && queue[newest_offset].seq > suspects.newest_tried {
            suspects.newest_tried = queue[newest_offset].seq;
            return Some(newest_offset);
        }

        // Each pause of the breaker allows a few early probes. The last is kept for a group that arrives meanwhile.
        let early_probes_left = suspects.early_probes;
        if mode == SendMode::EarlyProbe && early_probes_left == 1 {
            return None;
        }

        // Prefer another topic, since a whole topic may be failing. Only every other time, since the cause may be a
        // payload or a key.
        let has_other_topic = |&offset: &usize| queue[offset].topic != queue[0].topic;
        if suspects.samples.is_multiple_of(2) && offsets.iter().any(has_other_topic) {
            offsets.retain(has_other_topic);
        }

        // Multiples of the golden ratio spread successive samples evenly.
        suspects.samples = suspects.samples.wrapping_add(1);
        let fixed_point_fraction = suspects.samples.wrapping_mul(GOLDEN_RATIO_FRACTION);
        let index = (u64::from(fixed_point_fraction) * offsets.len() as u64) >> 32;
        offsets.get(usize::try_from(index).unwrap_or_default()).copied()
    }

    /// The offset of each group's first queued event, if it may be sent. A suspect is an event that has failed when
    /// sent alone. Regular probes include suspects, because after an outage every queued group may begin with one.
    fn candidate_offsets(
        &self,
        slot_index: usize,
        order: DeliveryOrder,
        mode: SendMode,
        now: ClockReading,
    ) -> Vec<usize> {
        // An early probe, which is sent during the breaker's pause, may repeat a suspect whose own backoff is over.
        let suspects_due_by = (mode == SendMode::EarlyProbe).then_some(now.mono);
        let mut seen_groups = HashSet::new();
        let mut is_candidate = |event: &EventRef| {
            let group_hash = self.grouping.hash(event);
            let is_first_of_group = seen_groups.insert(group_hash);
            let is_blocked_as_suspect = || order != DeliveryOrder::InOrder && self.was_set_aside(event);

            is_first_of_group
                && (mode == SendMode::Probe || self.suspects.may_try(group_hash, event.seq, suspects_due_by))
                && !is_blocked_as_suspect()
                && self.reason_not_to_send(event, order, now).is_none()
        };

        let queued_events = self.slots[slot_index].events(order).with_offsets();
        queued_events.filter_map(|(offset, event)| is_candidate(event).then_some(offset)).collect()
    }
}
