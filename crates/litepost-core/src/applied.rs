//! The events that a destination with a ledger has already applied, as it reports them when it is opened.
//!
//! Invariant: an event never counts as applied because of the watermark of a lane that it did not belong to.

use std::collections::BTreeSet;

use crate::{Event, LaneAssignment, Seq, SeqRanges};

/// What a destination's ledger records for one lane, and for the lanes of earlier lane assignments.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct AppliedEvents {
    /// The watermark: every event of the lane that was sent in order, up to this position, was applied.
    pub in_order: Seq,
    /// Events that were applied out of order.
    pub one_by_one: BTreeSet<Seq>,
    /// The watermarks of earlier lane assignments.
    pub former: Vec<FormerLaneWatermarks>,
}

/// The destination's watermarks for the lanes of an earlier lane assignment.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FormerLaneWatermarks {
    split: LaneAssignment,
    in_order: Vec<Seq>,
    /// For each lane, the positions that its watermark has passed without applying them.
    gaps: Vec<SeqRanges>,
    newest: Seq,
}

impl FormerLaneWatermarks {
    /// `in_order` holds each lane's watermark: the events sent in order were applied up to that position.
    #[must_use]
    pub fn new(split: LaneAssignment, in_order: Vec<Seq>) -> Self {
        let newest = in_order.iter().copied().max().unwrap_or_default();
        Self { split, in_order, gaps: Vec::new(), newest }
    }

    /// Excludes these positions of each lane.
    #[doc(hidden)]
    #[must_use]
    pub fn with_gaps(self, gaps: Vec<SeqRanges>) -> Self {
        Self { gaps, ..self }
    }

    /// Whether the watermark of the lane that `event` belonged to covers it.
    #[must_use]
    pub fn covers(&self, event: &Event) -> bool {
        if event.seq > self.newest {
            return false;
        }
        let lane = self.split.lane_of(event) as usize;
        self.in_order.get(lane).is_some_and(|&mark| event.seq <= mark)
            && !self.gaps.get(lane).is_some_and(|gaps| gaps.contains(event.seq))
    }
}

impl AppliedEvents {
    /// The highest position that the ledger records.
    #[must_use]
    pub fn newest(&self) -> Seq {
        let one_by_one = self.one_by_one.last().copied().unwrap_or_default();
        self.former.iter().map(|lanes| lanes.newest).fold(self.in_order.max(one_by_one), Seq::max)
    }

    /// Whether an event that is sent in order was applied. A watermark can pass a blocked event without applying it, so
    /// use [`AppliedEvents::alone`] for those.
    #[must_use]
    pub fn covers(&self, event: &Event) -> bool {
        event.seq <= self.in_order || self.alone(event.seq) || self.former.iter().any(|lanes| lanes.covers(event))
    }

    /// Whether the event at `seq` was applied out of order.
    #[must_use]
    pub fn alone(&self, seq: Seq) -> bool {
        self.one_by_one.contains(&seq)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_mark_speaks_of_its_own_lane_only() {
        let mut event = Event::new(Seq(7), "id", "orders", "{}");
        event.key = Some("501".into());
        let own = usize::try_from(LaneAssignment::from(3).lane_of(&event)).unwrap();
        let mut marks = vec![Seq(9); 3];
        marks[own] = Seq(6);
        let applied = |marks: &[Seq]| AppliedEvents {
            in_order: Seq(2),
            former: vec![FormerLaneWatermarks::new(3.into(), marks.to_vec())],
            ..AppliedEvents::default()
        };
        assert!(!applied(&marks).covers(&event), "its own lane was not that far");
        assert_eq!(applied(&marks).newest(), Seq(9));
        marks[own] = Seq(7);
        assert!(applied(&marks).covers(&event));
        let one = AppliedEvents { one_by_one: [Seq(7)].into(), ..AppliedEvents::default() };
        assert!(one.covers(&event) && one.alone(Seq(7)) && !one.alone(Seq(6)));
        assert!(!applied(&[]).covers(&event));
        assert!(applied(&[Seq(7); 3]).covers(&event), "it is the newest of all");
    }
}
