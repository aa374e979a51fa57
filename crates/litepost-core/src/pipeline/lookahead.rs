//! Searches for a healthy group beyond a full window of failing events.
//!
//! While the breaker is open, the scan reads ahead in the log without queueing, and some probes go to groups found
//! there. An answer lets `suspect.rs` set the failing groups aside, which empties the window. Invariants: only the
//! first unsettled event of a group is sent, and the lane reads nothing meanwhile; a probe that is not delivered is
//! forgotten until the lane reaches it; at most one chunk and [`SEEN_GROUPS_MAX`] hashes are kept.

use std::collections::HashSet;
use std::sync::Arc;

use super::search::GOLDEN_RATIO_FRACTION;
use super::slots::ConnectionSlot;
use super::types::{DeliveryId, DeliveryOrder, LaneHealth, PipelineAction};
use super::{EventRef, Pipeline};
use crate::{ClockReading, LogChunk, Outcome, Seq};

/// The scan reads no further once it has passed this many groups.
const SEEN_GROUPS_MAX: usize = 100_000;

/// The search beyond the window.
#[derive(Debug, Default)]
pub(super) struct LookaheadScan {
    /// The last position read. The search starts again when this is not ahead of the lane.
    position: Seq,
    /// Hashes of the groups that had an unsettled event up to `position`.
    seen_groups: HashSet<u64>,
    /// Events that may be sent, from the last chunk that had any.
    candidates: Vec<EventRef>,
    /// Probes taken from `candidates`.
    probe_count: u32,
    /// Whether it waits for a chunk.
    is_reading: bool,
    /// The position of the scan's read that the lane's own read has replaced.
    abandoned_read_position: Option<Seq>,
    /// Whether the log has a gap after `position`.
    has_reached_gap: bool,
    /// Whether the last probe was the scan's.
    pub(super) sent_last_probe: bool,
    /// The probe in flight.
    pub(super) probe_in_flight: Option<DeliveryId>,
}

impl LookaheadScan {
    /// Abandons the scan's pending read, if there is one.
    pub(super) fn stop_reading(&mut self) {
        if std::mem::take(&mut self.is_reading) {
            self.abandoned_read_position = Some(self.position);
        }
    }
}

impl Pipeline {
    /// Whether reading has stopped because the window of buffered events is full, which may hide healthy groups.
    pub(super) fn is_window_full(&self) -> bool {
        let has_log_gap = self.hole.is_some();
        self.window >= self.config.window_bytes && !self.reading && !has_log_gap
    }

    /// Whether the log beyond the full buffer may be searched for a probe: an event of another group, which tests
    /// whether the whole destination is failing or only the buffered groups.
    fn may_look_ahead(&self) -> bool {
        let lookahead = &self.scout;
        let has_probes_left_in_pause = self.suspects.early_probes > 0;
        let may_probe_after_throttling = self.throttle.has_granted_probes && has_probes_left_in_pause;
        let should_try_other_groups = self.suspects.is_searching() || may_probe_after_throttling;
        // A delivered probe may add a range of settled positions after the cursor, and their number is limited.
        let settled_ranges = self.acked_above.as_slice();

        self.is_window_full()
            && should_try_other_groups
            && *self.breaker.health() != LaneHealth::Closed
            && lookahead.probe_in_flight.is_none()
            && settled_ranges.len() <= self.config.ranges_max
    }

    /// Requests the lookahead scan's next chunk, if it has no candidate for a probe or the probe of one has failed.
    pub(super) fn next_lookahead_read(&mut self) -> Option<PipelineAction> {
        if self.scout.is_reading || !self.may_look_ahead() {
            return None;
        }

        let lookahead = &mut self.scout;
        let has_lane_caught_up = lookahead.position <= self.scanned;
        if has_lane_caught_up {
            // Restart after the buffered events. Their groups count as seen, so that no probe overtakes one of them.
            let unsettled_events = self.slots.iter().flat_map(ConnectionSlot::unsettled);
            let seen_groups = unsettled_events.map(|event| self.grouping.hash(event)).collect();
            *lookahead = LookaheadScan {
                position: self.scanned,
                seen_groups,
                abandoned_read_position: lookahead.abandoned_read_position,
                ..LookaheadScan::default()
            };
        }

        let can_read_further = !lookahead.has_reached_gap && lookahead.seen_groups.len() < SEEN_GROUPS_MAX;
        let needs_candidates = lookahead.candidates.is_empty() || lookahead.probe_count > 0;
        lookahead.is_reading = can_read_further && needs_candidates;
        lookahead.is_reading.then_some(PipelineAction::Read { after: lookahead.position })
    }

    /// Collects candidates for probes from a chunk that the lookahead scan (`scout`) has read beyond the buffered
    /// events. Returns false if the scan has not requested the chunk.
    pub(super) fn take_lookahead_chunk(&mut self, chunk: &Arc<LogChunk>) -> bool {
        let chunk_starts_after = chunk.events().first().map(|event| event.seq.prev());
        let was_reading = std::mem::take(&mut self.scout.is_reading);
        if !was_reading {
            // The answer to an abandoned read is discarded, because the lane would mistake it for a gap in the log.
            let matches_chunk = |position: &mut Seq| *position > self.scanned && Some(*position) == chunk_starts_after;
            return self.scout.abandoned_read_position.take_if(matches_chunk).is_some();
        }

        let mut candidates = Vec::new();
        for (index, event) in chunk.events().iter().enumerate() {
            if event.seq > self.scout.position.next() {
                self.scout.has_reached_gap = true;
                break;
            }
            if event.seq <= self.scout.position {
                continue;
            }
            self.scout.position = event.seq;

            let is_settled_or_blocked = self.accounted(event.seq);
            let is_pending_in_lane = !is_settled_or_blocked && self.is_ours(event);
            // A later event of a group would overtake the first.
            let is_first_of_group = is_pending_in_lane && self.scout.seen_groups.insert(self.grouping.hash(event));
            if is_first_of_group && event.deliver_after.is_none() {
                candidates.extend(EventRef::new(chunk, index));
            }
        }

        if !candidates.is_empty() {
            self.scout.candidates = candidates;
            self.scout.probe_count = 0;
        }
        true
    }

    /// Takes a candidate from the lookahead scan (`scout`) as a probe, and returns it with the index of its connection
    /// slot. The newest candidate comes first, and later choices are spread evenly.
    pub(super) fn take_lookahead_probe(&mut self, now: ClockReading) -> Option<(usize, EventRef)> {
        if self.scout.candidates.is_empty() || !self.may_look_ahead() {
            return None;
        }

        let mut candidates = std::mem::take(&mut self.scout.candidates);
        candidates.retain(|event| {
            let is_ahead_of_lane = event.seq > self.scanned;
            is_ahead_of_lane
                && self.possibly_blocked_group(event).is_none()
                && self.reason_not_to_send(event, DeliveryOrder::InOrder, now).is_none()
        });
        self.scout.candidates = candidates;

        let last_index = self.scout.candidates.len().checked_sub(1)?;
        // The fractional parts of multiples of the golden ratio, here in 32 bits, are spread evenly over 0..1.
        let fixed_point_fraction = self.scout.probe_count.wrapping_mul(GOLDEN_RATIO_FRACTION);
        let distance_from_end = (u64::from(fixed_point_fraction) * last_index as u64) >> 32;
        let candidate_index = last_index - usize::try_from(distance_from_end).unwrap_or_default();

        let slot_index = self.slot_of(&self.scout.candidates[candidate_index]);
        if self.slots[slot_index].is_full() {
            return None;
        }

        self.scout.probe_count = self.scout.probe_count.wrapping_add(1);
        let event = self.scout.candidates.remove(candidate_index);
        Some((slot_index, event))
    }

    /// Settles the event of a lookahead probe if it was delivered, so that the lane skips it when it reads that far.
    pub(super) fn record_lookahead_outcome(&mut self, event: &EventRef, outcome: &Outcome, now: ClockReading) {
        if *outcome != Outcome::Delivered {
            return;
        }

        self.account(event.seq);
        self.count_delivered(event, now);

        let lookahead = &mut self.scout;
        lookahead.probe_count = 0;
        if lookahead.candidates.is_empty() {
            // Restart, because the scan may have skipped the next event of this healthy group.
            lookahead.stop_reading();
            *lookahead = LookaheadScan {
                abandoned_read_position: lookahead.abandoned_read_position,
                ..LookaheadScan::default()
            };
        }
    }
}
