//! Derives a destination's new cursors from its old ones.
//!
//! A destination with a ledger may have applied more than the outbox knows. Its watermarks belong to the old lanes, so the old
//! assignment is kept, and the new lanes look up each event in the ledger by its old lane.

use litepost_core::pipeline::DeliveryCounters;
use litepost_core::{LaneAssignment, Millis, Seq, SeqRanges};

use crate::admin::AdminTx;
use crate::breaker::BreakerState;
use crate::lanes::FormerAssignment;
use crate::operations::cursors;
use crate::snapshot::{Cursor, Snapshot};
use crate::{StoreError, clock};

/// After this time, every relay that delivered under a former lane assignment has noticed that its lease is gone.
const FORMER_ASSIGNMENT_RETENTION_MS: i64 = 86_400_000;

/// The lanes before a change. There is at least one.
pub(super) struct OldLanes {
    pub(super) lanes: Vec<Cursor>,
    pub(super) assignment: LaneAssignment,
}

impl OldLanes {
    pub(super) fn read(snapshot: &dyn Snapshot, destination: &str) -> Result<Self, StoreError> {
        let lanes = cursors::read_valid_lanes(snapshot, Some(destination))?;
        let lane_count = u32::try_from(lanes.len()).unwrap_or(u32::MAX);
        let assignment = LaneAssignment { lanes: lane_count, ..snapshot.split(destination)? };
        Ok(Self { lanes, assignment })
    }

    pub(super) fn has_ledger(&self) -> bool {
        self.lanes.iter().any(|lane| lane.ledger)
    }

    pub(super) fn generation(&self) -> i64 {
        self.lanes.iter().map(|lane| lane.generation).fold(0, i64::max)
    }

    /// Describes these lanes as an ended assignment whose ledger rows still count as applied.
    pub(super) fn to_former_assignment(&self) -> FormerAssignment {
        let events_stay_applied = true;
        let confirmed_seqs = self.lanes.iter().map(|lane| lane.reached).collect();
        FormerAssignment {
            generation: self.generation(),
            split: self.assignment.clone(),
            counts: events_stay_applied,
            reached: confirmed_seqs,
        }
    }

    /// Saves this lane assignment as a former one, because the ledger's rows refer to it. Deletes the expired former
    /// assignments ("splits") whose events are all settled: those that ended with no event after `settled_up_to`.
    pub(super) fn save_as_former(
        &self,
        tx: &dyn AdminTx,
        destination: &str,
        settled_up_to: Seq,
    ) -> Result<(), StoreError> {
        // Former assignments also serve to detect that the destination has lost their events. A confirmation under
        // this assignment shows that it had lost none.
        let has_confirmed_events = self.lanes.iter().any(|lane| lane.reached > Seq::ZERO);
        if has_confirmed_events {
            let cutoff = Millis(clock::wall().0 - FORMER_ASSIGNMENT_RETENTION_MS);
            tx.delete_splits(destination, cutoff, settled_up_to)?;
        }

        tx.save_split(destination, &self.to_former_assignment())
    }

    /// Computes each new lane's cursor and the passed ranges after it. Between the slowest and the fastest old lane, an
    /// event is passed if its old lane passed it. The events of other lanes count as passed.
    pub(super) fn derive_new_positions(
        &self,
        snapshot: &dyn Snapshot,
        new_assignment: &LaneAssignment,
        scanned_count: &mut i64,
    ) -> Result<Vec<(Seq, SeqRanges)>, StoreError> {
        let slowest_seq = self.lanes.iter().map(|lane| lane.acked).min().unwrap_or(Seq::ZERO);
        let furthest_seq = self.lanes.iter().map(Cursor::furthest).max().unwrap_or(Seq::ZERO);

        let mut pending_by_new_lane = vec![Vec::new(); new_assignment.lanes as usize];
        cursors::each_logged_event(snapshot, slowest_seq, furthest_seq, &mut |event| {
            *scanned_count += 1;
            let old_lane = self.lanes.get(self.assignment.lane_of(&event) as usize);
            if !old_lane.is_some_and(|lane| cursors::has_passed(lane, event.seq)) {
                pending_by_new_lane[new_assignment.lane_of(&event) as usize].push(event.seq);
            }
        })?;

        Ok(pending_by_new_lane.iter().map(|seqs| cursor_leaving_pending(seqs, slowest_seq, furthest_seq)).collect())
    }

    /// Builds the new lanes from the position and the number of blocked events of each. The first one takes over the
    /// counters of all old lanes.
    pub(super) fn build_new_lanes(&self, positions: Vec<(Seq, SeqRanges)>, blocked_counts: &[i64]) -> Vec<Cursor> {
        let sum_lanes = |counter: fn(&Cursor) -> i64| self.lanes.iter().map(counter).sum();
        let template = Cursor {
            lanes: u32::try_from(positions.len()).unwrap_or(u32::MAX),
            generation: self.generation() + 1,
            ledger: self.has_ledger(),
            start_after: self.lanes.iter().map(|lane| lane.start_after).min().unwrap_or_default(),
            // A fencing token must never decrease.
            token: self.lanes.iter().map(|lane| lane.token).fold(0, i64::max),
            counters: DeliveryCounters {
                delivered: sum_lanes(|lane| lane.counters.delivered),
                dead: sum_lanes(|lane| lane.counters.dead),
                expired: sum_lanes(|lane| lane.counters.expired),
                skipped: sum_lanes(|lane| lane.counters.skipped),
                unrouted: sum_lanes(|lane| lane.counters.unrouted),
            },
            purged: sum_lanes(|lane| lane.purged),
            // The destination has confirmed nothing under the new assignment.
            reached: Seq::ZERO,
            updated_at: clock::wall(),
            state: BreakerState::Closed.name().into(),
            state_error: None,
            ..self.lanes[0].clone()
        };

        let build_lane = |((acked, acked_above), lane)| {
            let mut cursor = Cursor { lane, acked, acked_above: Some(acked_above), ..template.clone() };
            if lane > 0 {
                cursor.counters = DeliveryCounters::default();
                cursor.purged = 0;
            }

            // `adjusted` is the correction that balances the counters: passed + adjusted = settled + blocked.
            let passed_count = cursors::count_passed(&cursor) - cursor.start_after.0;
            cursor.adjusted = cursor.counters.total() + blocked_counts[lane as usize] - passed_count;
            cursor
        };
        positions.into_iter().zip(0..).map(build_lane).collect()
    }
}

/// Returns the cursor, and the passed ranges after it, that leave exactly `pending_seqs` (ascending) pending up to
/// `furthest_seq`.
fn cursor_leaving_pending(pending_seqs: &[Seq], slowest_seq: Seq, furthest_seq: Seq) -> (Seq, SeqRanges) {
    let mut passed_ranges = SeqRanges::default();
    for (index, &seq) in pending_seqs.iter().enumerate() {
        let range_end = pending_seqs.get(index + 1).map_or(furthest_seq, |next_seq| next_seq.prev());
        if seq < range_end {
            passed_ranges.insert_range(seq.next(), range_end);
        }
    }

    let cursor = pending_seqs.first().map_or(furthest_seq, |first_seq| first_seq.prev().max(slowest_seq));
    (cursor, passed_ranges)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn exactly_the_open_events_stay_pending() {
        let position = |open: &[Seq]| {
            let (acked, above) = cursor_leaving_pending(open, Seq(2), Seq(12));
            (acked.0, above.to_text(9))
        };
        assert_eq!(position(&[Seq(4), Seq(5), Seq(9)]), (3, "6-8,10-12".into()));
        assert_eq!(position(&[]), (12, String::new()));
        assert_eq!(position(&[Seq(12)]), (11, String::new()));
    }
}
