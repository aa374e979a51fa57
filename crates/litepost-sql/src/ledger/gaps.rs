//! Records the positions that a watermark has passed without applying the lane's events there.
//!
//! The outbox knows those events as dead, blocked or scheduled, but a copy of it may not. A gap is a row of
//! `litepost_ledger_event` whose `seq` is negative. Invariants: a gap commits with the watermark that passes it; the newest one is
//! never deleted, and names the term in which the watermark last moved.

use litepost_core::{EventRef, Seq, SeqRanges, Value};
use litepost_engine::sink::SinkContext;
use litepost_store::lineage::term_of;

use super::{Guard, Ledger, Mark, REMEMBER_MS};

/// The positions from `first` to just before `next`, the next event that was applied. It is empty if it only names a new term.
#[derive(Clone, Copy, Debug, Default)]
pub struct Gap {
    first: i64,
    next: i64,
    /// The `next` of the gap before it, or 0. It shows whether older gaps were deleted.
    previous: i64,
    term: i64,
}

/// The gaps of one lane.
#[derive(Clone, Debug, Default)]
pub(super) struct Gaps {
    /// Those that were in the ledger when it was read, ascending.
    stored: Vec<Gap>,
    newest: Gap,
    has_written: bool,
}

impl Gaps {
    /// Finds the gaps among the `seq` and `hash` of a lane's rows.
    pub(super) fn read(rows: &[(i64, String)], watermark: i64) -> Self {
        let gap = |(seq, text): &(i64, String)| {
            let mut numbers = text.split(' ').map(|number| number.parse().unwrap_or(0));
            let [first, previous, term] = [(); 3].map(|()| numbers.next().unwrap_or(0));
            Gap { first, next: -seq, previous, term }
        };
        let mut stored: Vec<Gap> = rows.iter().filter(|(seq, _)| (-watermark..0).contains(seq)).map(gap).collect();
        stored.sort_unstable_by_key(|gap| gap.next);
        Self { newest: stored.last().copied().unwrap_or_default(), stored, has_written: false }
    }

    /// The term in which the watermark last moved.
    pub(super) fn term(&self) -> i64 {
        self.newest.term
    }

    /// The positions that the watermark does not prove to be applied. Deleted gaps could have been anywhere before the others.
    pub(super) fn unproven(&self) -> SeqRanges {
        let deleted = self.stored.first().map(|oldest| Gap { first: 1, next: oldest.previous, ..*oldest });
        positions(deleted.iter().chain(&self.stored))
    }

    /// The positions in `after + 1..=last` whose events were certainly applied in order, in a term before `term`. Only what
    /// follows a gap counts, because a ledger of version 0.1.1 records none.
    pub(super) fn applied(&self, after: i64, last: i64, term: i64) -> SeqRanges {
        let mut ranges = SeqRanges::default();
        for (at, gap) in self.stored.iter().enumerate().filter(|(_, gap)| gap.term < term) {
            let end = match self.stored.get(at + 1) {
                Some(later) if later.previous == gap.next => later.first - 1,
                Some(_) => gap.next,
                None => last,
            };
            insert_span(&mut ranges, gap.next.max(after + 1), end.min(last));
        }
        ranges
    }

    /// The positions in `after + 1..=last` before the first gap that was ever written. Version 0.1.1 may have passed events there.
    pub(super) fn unrecorded(&self, after: i64, last: i64) -> SeqRanges {
        let end = self.stored.first().map_or(last, |oldest| if oldest.previous == 0 { oldest.first - 1 } else { 0 });
        let mut ranges = SeqRanges::default();
        insert_span(&mut ranges, after + 1, end.min(last));
        ranges
    }

    /// The positions in `after + 1..=last` that are in no stored gap.
    pub(super) fn outside(&self, after: i64, last: i64) -> SeqRanges {
        let (mut ranges, mut first) = (SeqRanges::default(), after + 1);
        for gap in &self.stored {
            insert_span(&mut ranges, first, last.min(gap.first - 1));
            first = first.max(gap.next);
        }
        insert_span(&mut ranges, first, last);
        ranges
    }

    /// The positions that were passed before a failover, which may have lost the outbox's record of their events.
    pub(super) fn before_failover(&self, who: &SinkContext) -> SeqRanges {
        let has_failed_over = who.lineage().failed_over_in(who.epoch);
        positions(
            self.stored
                .iter()
                .filter(|gap| has_failed_over && gap.term < term_of(who.token) && gap.next > who.acked + 1),
        )
    }

    /// The gaps that applying `events` in order leaves behind `mark`.
    pub(super) fn before(&self, events: &[&EventRef], mark: &Mark, who: &SinkContext) -> Vec<Gap> {
        let (passed, term, mut newest) = (who.passed(), term_of(who.token), self.newest);
        // A new row starts at the cursor, and has applied nothing before it.
        let mut first = if mark.last_hash.is_empty() { 1 } else { mark.seq + 1 };
        let mut gaps = Vec::new();
        for next in events.iter().map(|event| event.seq.0) {
            let has_passed = first <= mark.seq || passed.overlaps(Seq(first), Seq(next - 1));
            if has_passed || newest.term != term {
                newest = Gap { first: if has_passed { first } else { next }, next, previous: newest.next, term };
                gaps.push(newest);
            }
            first = next + 1;
        }
        gaps
    }

    /// The writes that store `gaps` at the time `at`. A connection's first ones also delete the old gaps.
    pub(super) fn writes(&self, gaps: &[Gap], ledger: &Ledger, mark: &Mark, at: i64) -> Vec<Guard> {
        let delete = (!self.has_written && !gaps.is_empty()).then(|| {
            let values = ledger.with([at.saturating_sub(REMEMBER_MS), -mark.seq].map(Value::Integer));
            ledger.forget_gaps.guard(&values, None)
        });
        let insert =
            |gap: &Gap| ledger.remember(-gap.next, &format!("{} {} {}", gap.first, gap.previous, gap.term), at);
        delete.into_iter().chain(gaps.iter().map(insert)).collect()
    }

    /// The writes that end with `newest` are committed.
    pub(super) fn committed(&mut self, newest: Gap) {
        (self.newest, self.has_written) = (newest, true);
    }
}

fn positions<'a>(gaps: impl Iterator<Item = &'a Gap>) -> SeqRanges {
    let mut ranges = SeqRanges::default();
    gaps.for_each(|gap| insert_span(&mut ranges, gap.first, gap.next - 1));
    ranges
}

/// Adds `first..=last`, which may be empty.
pub(super) fn insert_span(ranges: &mut SeqRanges, first: i64, last: i64) {
    if first <= last {
        ranges.insert_range(Seq(first), Seq(last));
    }
}
