//! Records the positions that a watermark has passed without applying the lane's events there.
//!
//! The outbox knows those events as dead, blocked or scheduled, but a copy of it may not. Invariants: a gap commits with the
//! watermark that passes it; the newest one is never deleted, and names the term in which the watermark last moved.
//!
//! Each position up to the watermark is applied, passed or unknown. It is unknown if version 0.1.1, which records no gaps, moved the
//! watermark there, or if the gaps around it were deleted.

use litepost_core::{EventRef, Seq, SeqRanges};

use super::ledger::LedgerMark;

/// The `previous` of a gap if the ledger does not show which events before it were applied.
const EARLIER_EVENTS_UNKNOWN: i64 = 0;
/// The `accepted_from` of a gap that records no acceptance of unknown events.
const NOTHING_ACCEPTED: i64 = 0;

/// The positions from `first` to just before `next`, the next event that was applied. It is empty if it only names a new term, or
/// begins the record.
#[derive(Clone, Copy, Debug, Default)]
pub struct LedgerGap {
    pub(super) first: i64,
    pub(super) next: i64,
    /// The lane's events from here to just before `first` were applied: the `next` of the gap before it, or 1. It is 0 if they
    /// are unknown.
    pub(super) previous: i64,
    pub(super) term: i64,
    /// If it begins the record: the position after the outbox's cursor when the unknown events before it were accepted, or 0.
    pub(super) accepted_from: i64,
}

#[derive(Clone, Debug, Default)]
pub(super) struct LaneGaps {
    /// Those that were in the ledger when it was read, ascending.
    stored_gaps: Vec<LedgerGap>,
    /// The newest gap was followed only by applied events up to here, when it was read.
    recorded_up_to: i64,
    newest_gap: LedgerGap,
    has_gaps_after_watermark: bool,
    /// For the gap that begins the record; see [`LaneGaps::accept_unknown_events`].
    accepted_from: i64,
}

impl LaneGaps {
    /// Sorts the gaps of the ledger row with this `mark`, and ignores those after its watermark, the last position
    /// applied in order. A gap is a run of positions that were passed unapplied; `next` is the applied event after it.
    pub(super) fn new(mut stored_gaps: Vec<LedgerGap>, mark: &LedgerMark) -> Self {
        let watermark = mark.watermark();
        let has_gaps_after_watermark = stored_gaps.iter().any(|gap| gap.next > watermark);
        stored_gaps.retain(|gap| gap.next <= watermark);
        stored_gaps.sort_unstable_by_key(|gap| gap.next);

        // Version 0.1.1 moves the watermark without recording gaps.
        let newest_gap = stored_gaps.last().copied().unwrap_or_default();
        let has_gaps = newest_gap.next > 0;
        let is_fully_recorded = has_gaps && !mark.is_moved_by_0_1_1();
        let recorded_up_to = if is_fully_recorded { watermark } else { newest_gap.next };

        Self { stored_gaps, recorded_up_to, newest_gap, has_gaps_after_watermark, accepted_from: NOTHING_ACCEPTED }
    }

    /// The last position, at most `settled_seq`, at which a gap may end to be deleted; `None` if there is no gap to
    /// delete. Gaps after the watermark are left over from a deleted row, and are deleted too.
    pub(super) fn deletable_up_to(&self, settled_seq: i64) -> Option<i64> {
        // The newest gap is always kept.
        let last_deletable = settled_seq.min(self.newest_gap.next - 1).max(0);
        let has_settled_gap = self.stored_gaps.first().is_some_and(|gap| gap.next <= last_deletable);
        (self.has_gaps_after_watermark || has_settled_gap).then_some(last_deletable)
    }

    /// The term in which the watermark last moved.
    pub(super) fn term(&self) -> i64 {
        self.newest_gap.term
    }

    /// The position up to which gaps were recorded. Only version 0.1.1 can have moved the watermark further.
    pub(super) fn recorded_up_to(&self) -> i64 {
        self.recorded_up_to
    }

    /// The positions in `after + 1..=last` whose events were certainly applied in order.
    pub(super) fn applied_positions(&self, after: i64, last: i64) -> SeqRanges {
        let mut applied_ranges = SeqRanges::default();
        let mut add_clamped_range = |start: i64, end: i64| {
            insert_if_nonempty(&mut applied_ranges, start.max(after + 1), end.min(last));
        };

        // A gap covers `first..next`. The event at `next` was applied. So were those in `previous..first`, unless
        // `previous` is 0, which means that they are unknown.
        for gap in &self.stored_gaps {
            if gap.previous > 0 {
                add_clamped_range(gap.previous, gap.first - 1);
            }
            add_clamped_range(gap.next, gap.next);
        }

        let first_after_gaps = self.stored_gaps.last().map_or(1, |gap| gap.next);
        add_clamped_range(first_after_gaps, self.recorded_up_to);
        applied_ranges
    }

    /// The positions in `after + 1..=last` whose events were applied in order or are unknown.
    pub(super) fn applied_or_unknown_positions(&self, after: i64, last: i64) -> SeqRanges {
        complement(&positions_in_gaps(self.stored_gaps.iter()), after, last)
    }

    /// The positions in `after + 1..=last` that are neither known to be applied in order nor in a gap.
    pub(super) fn unknown_positions(&self, after: i64, last: i64) -> SeqRanges {
        let mut known_positions = self.applied_positions(after, last);
        self.stored_gaps.iter().for_each(|gap| insert_if_nonempty(&mut known_positions, gap.first, gap.next - 1));
        complement(&known_positions, after, last)
    }

    /// Notes that an outbox with this `cursor` has accepted the unknown events as applied. The next write records that, because
    /// the relay may be killed before it saves a later cursor.
    pub(super) fn accept_unknown_events(&mut self, cursor: Seq) {
        self.accepted_from = cursor.0 + 1;
    }

    /// The position up to which an outbox with this `cursor` has accepted the unknown events as applied, or 0.
    pub(super) fn accepted_up_to(&self, cursor: Seq) -> i64 {
        // `accepted_from` is the position after the cursor of the outbox that accepted them, or 0 if none did.
        let is_accepted = |gap: &&LedgerGap| (1..=cursor.0 + 1).contains(&gap.accepted_from);
        self.stored_gaps.iter().rfind(is_accepted).map_or(0, |gap| gap.next)
    }

    /// The last position at which version 0.1.1 may have applied an event out of order, in the row with this `mark`.
    pub(super) fn last_possible_retry_by_0_1_1(&self, mark: &LedgerMark) -> i64 {
        // Version 0.1.1 records no gaps, so there is no limit unless they are recorded up to the watermark.
        let has_never_recorded_gaps = self.stored_gaps.is_empty() && !mark.is_new();
        if has_never_recorded_gaps || self.recorded_up_to < mark.watermark() {
            return i64::MAX;
        }

        // The first gap that is recorded after version 0.1.1 has written declares the earlier events unknown.
        let gap_after_unknown_events = self.stored_gaps.iter().rfind(|gap| gap.previous == EARLIER_EVENTS_UNKNOWN);
        gap_after_unknown_events.map_or(0, |gap| gap.next - 1)
    }

    /// The positions in the gaps that extend beyond `settled_seq`. The outbox may have lost its record of those events.
    /// Its confirmed watermark proves nothing, because a relay saves that as soon as it connects.
    pub(super) fn passed_positions(&self, settled_seq: i64) -> SeqRanges {
        positions_in_gaps(self.stored_gaps.iter().filter(|gap| gap.next > settled_seq + 1))
    }

    /// The gaps to store when `events` are applied in order, starting at `mark`. A gap covers the positions
    /// `first..next` between two applied events, if the lane has passed an event there without applying it. An empty
    /// gap marks the start of the recording, or a new `term`: a period that the outbox spends on one running server.
    pub(super) fn plan_gaps(
        &self,
        events: &[&EventRef],
        mark: &LedgerMark,
        passed_positions: &SeqRanges,
        term: i64,
    ) -> Vec<LedgerGap> {
        // A new row starts at the cursor (`mark.seq`), and has applied nothing before it: its watermark is 0.
        let mut gap_start = mark.watermark() + 1;
        let mut newest_gap = self.newest_gap;
        let has_no_gaps = newest_gap.next == 0;
        // Version 0.1.1 records no gaps, so the recording starts again after it has written.
        let starts_recording = mark.watermark() == 0 || mark.is_moved_by_0_1_1() || has_no_gaps;
        if starts_recording {
            // This becomes the first gap's `previous`: 1 in a new row, and 0 if the earlier events are unknown.
            newest_gap.next = i64::from(mark.watermark() == 0);
        }

        let mut gaps = Vec::new();
        for seq in events.iter().map(|event| event.seq.0) {
            let passes_events = gap_start <= mark.seq || passed_positions.overlaps(Seq(gap_start), Seq(seq - 1));
            let is_first_gap = starts_recording && gaps.is_empty();
            if passes_events || newest_gap.term != term || is_first_gap {
                // Only the first gap records that the outbox has accepted the unknown events before it as applied.
                let accepted_from = if is_first_gap { self.accepted_from } else { NOTHING_ACCEPTED };
                newest_gap = LedgerGap {
                    first: if passes_events { gap_start } else { seq },
                    next: seq,
                    previous: newest_gap.next,
                    term,
                    accepted_from,
                };
                gaps.push(newest_gap);
            }
            gap_start = seq + 1;
        }
        gaps
    }

    /// Notes that the result of [`LaneGaps::plan_gaps`] was committed.
    pub(super) fn record_commit(&mut self, gaps: &[LedgerGap]) {
        if let Some(newest_gap) = gaps.last() {
            self.newest_gap = *newest_gap;
        }
    }
}

fn positions_in_gaps<'a>(gaps: impl Iterator<Item = &'a LedgerGap>) -> SeqRanges {
    let mut ranges = SeqRanges::default();
    gaps.for_each(|gap| insert_if_nonempty(&mut ranges, gap.first, gap.next - 1));
    ranges
}

/// The positions in `after + 1..=last` that `ranges` lacks.
#[must_use]
pub fn complement(ranges: &SeqRanges, after: i64, last: i64) -> SeqRanges {
    let mut missing_ranges = SeqRanges::default();
    let mut first_missing = after + 1;
    for (range_start, range_end) in ranges.as_slice() {
        insert_if_nonempty(&mut missing_ranges, first_missing, last.min(range_start.0 - 1));
        first_missing = first_missing.max(range_end.0 + 1);
    }

    insert_if_nonempty(&mut missing_ranges, first_missing, last);
    missing_ranges
}

/// The positions `first..=last`, of which there may be none.
pub(super) fn span(first: i64, last: i64) -> SeqRanges {
    let mut ranges = SeqRanges::default();
    insert_if_nonempty(&mut ranges, first, last);
    ranges
}

/// Adds `first..=last`, which may be empty.
pub(super) fn insert_if_nonempty(ranges: &mut SeqRanges, first: i64, last: i64) {
    if first <= last {
        ranges.insert_range(Seq(first), Seq(last));
    }
}
