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
const FORGET_AFTER_MS: i64 = 86_400_000;

/// The lanes before a change. There is at least one.
pub(super) struct OldLanes {
    pub(super) lanes: Vec<Cursor>,
    pub(super) split: LaneAssignment,
}

impl OldLanes {
    pub(super) fn read(snapshot: &dyn Snapshot, destination: &str) -> Result<Self, StoreError> {
        let lanes = cursors::read_valid_lanes(snapshot, Some(destination))?;
        let split =
            LaneAssignment { lanes: u32::try_from(lanes.len()).unwrap_or(u32::MAX), ..snapshot.split(destination)? };
        Ok(Self { lanes, split })
    }

    pub(super) fn has_ledger(&self) -> bool {
        self.lanes.iter().any(|lane| lane.ledger)
    }

    pub(super) fn generation(&self) -> i64 {
        self.lanes.iter().map(|lane| lane.generation).fold(0, i64::max)
    }

    pub(super) fn as_former(&self) -> FormerAssignment {
        let reached = self.lanes.iter().map(|lane| lane.reached).collect();
        FormerAssignment { generation: self.generation(), split: self.split.clone(), counts: true, reached }
    }

    /// Keeps this assignment for the ledger, and deletes old ones that ended within `settled`.
    pub(super) fn remember(&self, tx: &dyn AdminTx, destination: &str, settled: Seq) -> Result<(), StoreError> {
        // A destination that has confirmed anything since then still had what it had confirmed before.
        if self.lanes.iter().any(|lane| lane.reached > Seq::ZERO) {
            let before = Millis(clock::wall().0 - FORGET_AFTER_MS);
            tx.delete_splits(destination, before, settled)?;
        }
        tx.save_split(destination, &self.as_former())
    }

    /// The cursor of each new lane. Between the slowest and the fastest old lane, an event is passed if its old lane passed it.
    /// The events of other lanes count as passed.
    pub(super) fn positions(
        &self,
        snapshot: &dyn Snapshot,
        to: &LaneAssignment,
        between: &mut i64,
    ) -> Result<Vec<(Seq, SeqRanges)>, StoreError> {
        let slowest = self.lanes.iter().map(|lane| lane.acked).min().unwrap_or(Seq::ZERO);
        let top = self.lanes.iter().map(Cursor::furthest).max().unwrap_or(Seq::ZERO);
        let mut open = vec![Vec::new(); to.lanes as usize];
        cursors::each_logged_event(snapshot, slowest, top, &mut |event| {
            *between += 1;
            let old = self.lanes.get(self.split.lane_of(&event) as usize);
            if !old.is_some_and(|old| cursors::has_passed(old, event.seq)) {
                open[to.lane_of(&event) as usize].push(event.seq);
            }
        })?;
        Ok(open.iter().map(|open| position_before(open, slowest, top)).collect())
    }

    /// The new lanes. The first one takes over the counters of all old ones. `waiting` has the blocked events of each.
    pub(super) fn successors(&self, positions: Vec<(Seq, SeqRanges)>, waiting: &[i64]) -> Vec<Cursor> {
        let sum = |of: fn(&Cursor) -> i64| self.lanes.iter().map(of).sum();
        let first = Cursor {
            lanes: u32::try_from(positions.len()).unwrap_or(u32::MAX),
            generation: self.generation() + 1,
            ledger: self.has_ledger(),
            start_after: self.lanes.iter().map(|lane| lane.start_after).min().unwrap_or_default(),
            token: self.lanes.iter().map(|lane| lane.token).fold(0, i64::max),
            counters: DeliveryCounters {
                delivered: sum(|lane| lane.counters.delivered),
                dead: sum(|lane| lane.counters.dead),
                expired: sum(|lane| lane.counters.expired),
                skipped: sum(|lane| lane.counters.skipped),
                unrouted: sum(|lane| lane.counters.unrouted),
            },
            purged: sum(|lane| lane.purged),
            reached: Seq::ZERO,
            updated_at: clock::wall(),
            state: BreakerState::Closed.name().into(),
            state_error: None,
            ..self.lanes[0].clone()
        };
        let successor = |((acked, above), lane)| {
            let mut new = Cursor { lane, acked, acked_above: Some(above), ..first.clone() };
            if lane > 0 {
                (new.counters, new.purged) = (DeliveryCounters::default(), 0);
            }
            new.adjusted =
                new.counters.total() + waiting[lane as usize] - (cursors::count_passed(&new) - new.start_after.0);
            new
        };
        positions.into_iter().zip(0..).map(successor).collect()
    }
}

/// The cursor that leaves exactly `open` (ascending) pending, up to `top`.
fn position_before(open: &[Seq], slowest: Seq, top: Seq) -> (Seq, SeqRanges) {
    let mut above = SeqRanges::default();
    for (at, &seq) in open.iter().enumerate() {
        let until = open.get(at + 1).map_or(top, |next| next.prev());
        if seq < until {
            above.insert_range(seq.next(), until);
        }
    }
    (open.first().map_or(top, |first| first.prev().max(slowest)), above)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn exactly_the_open_events_stay_pending() {
        let position = |open: &[Seq]| {
            let (acked, above) = position_before(open, Seq(2), Seq(12));
            (acked.0, above.to_text(9))
        };
        assert_eq!(position(&[Seq(4), Seq(5), Seq(9)]), (3, "6-8,10-12".into()));
        assert_eq!(position(&[]), (12, String::new()));
        assert_eq!(position(&[Seq(12)]), (11, String::new()));
    }
}
