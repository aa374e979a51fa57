//! Records the positions that a watermark has passed without applying the lane's events there.
//!
//! The outbox knows those events as dead, blocked or scheduled, but a copy of it may not. Invariants: a gap commits with the
//! watermark that passes it; the newest one is never deleted, and names the term in which the watermark last moved.
//!
//! Each position up to the watermark is applied, passed or unknown. It is unknown if version 0.1.1, which records no gaps, moved the
//! watermark there, or if the gaps around it were deleted.

use litepost_core::{EventRef, Seq, SeqRanges};

use super::ledger::LedgerMark;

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
    stored: Vec<LedgerGap>,
    /// The newest gap was followed only by applied events up to here, when it was read.
    recorded: i64,
    newest: LedgerGap,
    /// Whether the ledger has gaps beyond the watermark.
    has_leftovers: bool,
    /// For the gap that begins the record; see [`LaneGaps::accept`].
    accepted_from: i64,
}

impl LaneGaps {
    /// The gaps of the row with this `mark`.
    pub(super) fn new(mut stored: Vec<LedgerGap>, mark: &LedgerMark) -> Self {
        let watermark = mark.watermark();
        let has_leftovers = stored.iter().any(|gap| gap.next > watermark);
        stored.retain(|gap| gap.next <= watermark);
        stored.sort_unstable_by_key(|gap| gap.next);
        let newest = stored.last().copied().unwrap_or_default();
        let recorded = if newest.next > 0 && !mark.is_moved_by_0_1_1() { watermark } else { newest.next };
        Self { stored, recorded, newest, has_leftovers, accepted_from: 0 }
    }

    /// If any gap may be deleted: the last position, up to `settled`, at which one may end.
    pub(super) fn deletable(&self, settled: i64) -> Option<i64> {
        let last = settled.min(self.newest.next - 1).max(0);
        (self.has_leftovers || self.stored.first().is_some_and(|gap| gap.next <= last)).then_some(last)
    }

    /// The term in which the watermark last moved.
    pub(super) fn term(&self) -> i64 {
        self.newest.term
    }

    /// Where the record ends. Only version 0.1.1 can have moved the watermark further.
    pub(super) fn recorded(&self) -> i64 {
        self.recorded
    }

    /// The positions in `after + 1..=last` whose events were certainly applied in order.
    pub(super) fn applied(&self, after: i64, last: i64) -> SeqRanges {
        let mut ranges = SeqRanges::default();
        let mut add = |first: i64, end: i64| insert_span(&mut ranges, first.max(after + 1), end.min(last));
        for gap in &self.stored {
            if gap.previous > 0 {
                add(gap.previous, gap.first - 1);
            }
            add(gap.next, gap.next);
        }
        add(self.stored.last().map_or(1, |newest| newest.next), self.recorded);
        ranges
    }

    /// The positions in `after + 1..=last` whose events were applied in order or are unknown.
    pub(super) fn not_passed(&self, after: i64, last: i64) -> SeqRanges {
        complement(&positions(self.stored.iter()), after, last)
    }

    /// The positions in `after + 1..=last` whose events may have been applied in order, or passed.
    pub(super) fn unknown(&self, after: i64, last: i64) -> SeqRanges {
        let mut known = self.applied(after, last);
        self.stored.iter().for_each(|gap| insert_span(&mut known, gap.first, gap.next - 1));
        complement(&known, after, last)
    }

    /// Notes that an outbox with this `cursor` has accepted the unknown events as applied. The next write records that, because
    /// the relay may be killed before it saves a later cursor.
    pub(super) fn accept(&mut self, cursor: Seq) {
        self.accepted_from = cursor.0 + 1;
    }

    /// The position up to which an outbox with this `cursor` has accepted the unknown events.
    pub(super) fn accepted(&self, cursor: Seq) -> i64 {
        self.stored.iter().rfind(|gap| (1..=cursor.0 + 1).contains(&gap.accepted_from)).map_or(0, |gap| gap.next)
    }

    /// The last position at which version 0.1.1 may have applied an event out of order, in the row with this `mark`.
    pub(super) fn end_of_0_1_1(&self, mark: &LedgerMark) -> i64 {
        if (self.stored.is_empty() && !mark.is_new()) || self.recorded < mark.watermark() {
            return i64::MAX;
        }
        self.stored.iter().rfind(|gap| gap.previous == 0).map_or(0, |gap| gap.next - 1)
    }

    /// The passed positions whose events the outbox may have lost its record of. What it has confirmed proves nothing, because
    /// a relay saves the watermark as soon as it connects.
    pub(super) fn passed(&self, settled: i64) -> SeqRanges {
        positions(self.stored.iter().filter(|gap| gap.next > settled + 1))
    }

    /// The gaps that result from applying `events` in order, starting at `mark`.
    pub(super) fn before(
        &self,
        events: &[&EventRef],
        mark: &LedgerMark,
        passed: &SeqRanges,
        term: i64,
    ) -> Vec<LedgerGap> {
        let mut newest = self.newest;
        // A new row starts at the cursor, and has applied nothing before it.
        let mut first = mark.watermark() + 1;
        let begins_record = mark.watermark() == 0 || mark.is_moved_by_0_1_1() || newest.next == 0;
        if begins_record {
            newest.next = i64::from(mark.watermark() == 0);
        }
        let mut gaps = Vec::new();
        for next in events.iter().map(|event| event.seq.0) {
            let has_passed = first <= mark.seq || passed.overlaps(Seq(first), Seq(next - 1));
            let is_first = begins_record && gaps.is_empty();
            if has_passed || newest.term != term || is_first {
                let accepted_from = if is_first { self.accepted_from } else { 0 };
                newest = LedgerGap {
                    first: if has_passed { first } else { next },
                    next,
                    previous: newest.next,
                    term,
                    accepted_from,
                };
                gaps.push(newest);
            }
            first = next + 1;
        }
        gaps
    }

    /// The result of [`LaneGaps::before`] is committed.
    pub(super) fn committed(&mut self, gaps: &[LedgerGap]) {
        if let Some(newest) = gaps.last() {
            self.newest = *newest;
        }
    }
}

fn positions<'a>(gaps: impl Iterator<Item = &'a LedgerGap>) -> SeqRanges {
    let mut ranges = SeqRanges::default();
    gaps.for_each(|gap| insert_span(&mut ranges, gap.first, gap.next - 1));
    ranges
}

/// The positions in `after + 1..=last` that `ranges` lacks.
#[must_use]
pub fn complement(ranges: &SeqRanges, after: i64, last: i64) -> SeqRanges {
    let (mut others, mut first) = (SeqRanges::default(), after + 1);
    for (from, to) in ranges.as_slice() {
        insert_span(&mut others, first, last.min(from.0 - 1));
        first = first.max(to.0 + 1);
    }
    insert_span(&mut others, first, last);
    others
}

/// The positions `first..=last`, of which there may be none.
pub(super) fn span(first: i64, last: i64) -> SeqRanges {
    let mut ranges = SeqRanges::default();
    insert_span(&mut ranges, first, last);
    ranges
}

/// Adds `first..=last`, which may be empty.
pub(super) fn insert_span(ranges: &mut SeqRanges, first: i64, last: i64) {
    if first <= last {
        ranges.insert_range(Seq(first), Seq(last));
    }
}
