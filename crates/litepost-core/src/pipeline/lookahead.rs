//! Searches for a healthy line beyond a full window of failing events.
//!
//! While the breaker is open, the scout reads ahead in the log without queueing, and some probes go to lines found
//! there. An answer lets `suspect.rs` set the failing lines aside, which empties the window. Invariants: only the first
//! unsettled event of a line is sent, and the lane reads nothing meanwhile; a probe that is not delivered is forgotten
//! until the lane reaches it; at most one chunk and [`LINES_MAX`] hashes are kept.

use std::collections::HashSet;
use std::sync::Arc;

use super::admit::not_sent_reason;
use super::search::GOLDEN;
use super::slots::ConnectionSlot;
use super::types::{DeliveryId, DeliveryOrder, LaneHealth, PipelineAction};
use super::{EventRef, Pipeline};
use crate::{ClockReading, LogChunk, Outcome, Seq};

/// The scout reads no further once it has passed this many lines.
const LINES_MAX: usize = 100_000;

/// The search beyond the window.
#[derive(Debug, Default)]
pub(super) struct LookaheadScan {
    /// The last position read. The search starts again when this is not ahead of the lane.
    position: Seq,
    /// Hashes of the lines that had an unsettled event up to `position`.
    lines: HashSet<u64>,
    /// Events that may be sent, from the last chunk that had any.
    found: Vec<EventRef>,
    /// Probes taken from `found`.
    tried: u32,
    /// Whether it waits for a chunk.
    reading: bool,
    /// The position of a scout's read that the lane's own read has replaced.
    abandoned: Option<Seq>,
    /// Whether the log has a gap after `position`.
    ended: bool,
    /// Whether the last probe was the scout's.
    pub(super) had_turn: bool,
    /// The probe in flight.
    pub(super) sent: Option<DeliveryId>,
}

impl LookaheadScan {
    /// Abandons the scout's pending read, if there is one.
    pub(super) fn stop_reading(&mut self) {
        if std::mem::take(&mut self.reading) {
            self.abandoned = Some(self.position);
        }
    }
}

impl Pipeline {
    /// Whether the window is full, and may hide healthy lines.
    pub(super) fn is_window_full(&self) -> bool {
        self.window >= self.config.window_bytes && !self.reading && self.hole.is_none()
    }

    fn may_scout(&self) -> bool {
        self.is_window_full()
            && (self.suspects.is_searching() || (self.throttle.has_probed && self.suspects.early_probes > 0))
            && *self.breaker.health() != LaneHealth::Closed
            && self.scout.sent.is_none()
            && self.acked_above.as_slice().len() <= self.config.ranges_max
    }

    /// Reads further when no event was found, or a probe of a found event has failed.
    pub(super) fn next_scout_read(&mut self) -> Option<PipelineAction> {
        if self.scout.reading || !self.may_scout() {
            return None;
        }
        if self.scout.position <= self.scanned {
            let queued = self.slots.iter().flat_map(ConnectionSlot::unsettled);
            let lines = queued.map(|event| self.grouping.hash(event)).collect();
            self.scout = LookaheadScan {
                position: self.scanned,
                lines,
                abandoned: self.scout.abandoned,
                ..LookaheadScan::default()
            };
        }
        let scout = &mut self.scout;
        scout.reading = !scout.ended && scout.lines.len() < LINES_MAX && (scout.found.is_empty() || scout.tried > 0);
        scout.reading.then_some(PipelineAction::Read { after: scout.position })
    }

    /// Takes the chunk if the lookahead scan requested it.
    pub(super) fn take_lookahead_chunk(&mut self, chunk: &Arc<LogChunk>) -> bool {
        let after = chunk.events().first().map(|event| event.seq.prev());
        if !std::mem::take(&mut self.scout.reading) {
            return self
                .scout
                .abandoned
                .take_if(|position| *position > self.scanned && Some(*position) == after)
                .is_some();
        }
        let mut found = Vec::new();
        for (index, event) in chunk.events().iter().enumerate() {
            if event.seq > self.scout.position.next() {
                self.scout.ended = true;
                break;
            }
            if event.seq <= self.scout.position {
                continue;
            }
            self.scout.position = event.seq;
            if !self.accounted(event.seq)
                && self.is_ours(event)
                && self.scout.lines.insert(self.grouping.hash(event))
                && event.deliver_after.is_none()
            {
                found.extend(EventRef::new(chunk, index));
            }
        }
        if !found.is_empty() {
            (self.scout.found, self.scout.tried) = (found, 0);
        }
        true
    }

    /// A probe and its slot: the newest event found, then an even spread.
    pub(super) fn take_scouted(&mut self, now: ClockReading) -> Option<(usize, EventRef)> {
        if self.scout.found.is_empty() || !self.may_scout() {
            return None;
        }
        let mut found = std::mem::take(&mut self.scout.found);
        found.retain(|event| {
            event.seq > self.scanned
                && self.possibly_blocked_group(event).is_none()
                && not_sent_reason(event, DeliveryOrder::InOrder, &self.decisions, &self.applied, now).is_none()
        });
        self.scout.found = found;
        let last = self.scout.found.len().checked_sub(1)?;
        let back = (u64::from(self.scout.tried.wrapping_mul(GOLDEN)) * last as u64) >> 32;
        let at = last - usize::try_from(back).unwrap_or_default();
        let slot = self.slot_of(&self.scout.found[at]);
        if self.slots[slot].is_full() {
            return None;
        }
        self.scout.tried = self.scout.tried.wrapping_add(1);
        Some((slot, self.scout.found.remove(at)))
    }

    /// Records the outcome of the scout's probe. The lane skips a delivered event when it reaches it.
    pub(super) fn scout_answered(&mut self, event: &EventRef, outcome: &Outcome, now: ClockReading) {
        if *outcome != Outcome::Delivered {
            return;
        }
        self.account(event.seq);
        self.count_delivered(event, now);
        self.scout.tried = 0;
        if self.scout.found.is_empty() {
            // The next event of this line may be among those that were passed.
            self.scout.stop_reading();
            self.scout = LookaheadScan { abandoned: self.scout.abandoned, ..LookaheadScan::default() };
        }
    }
}
