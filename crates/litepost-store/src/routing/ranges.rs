//! Operations on sets of positions.

use litepost_core::{Seq, SeqRanges};

/// The positions from 1 to `last`.
pub(super) fn up_to(last: Seq) -> SeqRanges {
    span(Seq::ZERO, last)
}

/// The positions after `after`, up to `last`.
pub(crate) fn span(after: Seq, last: Seq) -> SeqRanges {
    let mut ranges = SeqRanges::default();
    if last > after {
        ranges.insert_range(after.next(), last);
    }
    ranges
}

/// What a cursor has passed, without `blocked`, which is ascending.
pub(super) fn settled(acked: Seq, above: &SeqRanges, blocked: &[Seq]) -> SeqRanges {
    let mut passed = up_to(acked);
    for &(first, last) in above.as_slice() {
        passed.insert_range(first, last);
    }
    without(&passed, blocked)
}

/// As [`settled`] for a lane that has `own` of `all` blocked events. Its set means nothing for the events of other lanes, so
/// those are left out too if that gives fewer ranges.
pub(crate) fn settled_in_lane(acked: Seq, above: &SeqRanges, own: &[Seq], all: &[Seq]) -> SeqRanges {
    std::cmp::min_by_key(settled(acked, above, own), settled(acked, above, all), |set| set.as_slice().len())
}

/// The highest position in the set.
pub(crate) fn top(ranges: &SeqRanges) -> Seq {
    ranges.as_slice().last().map_or(Seq::ZERO, |range| range.1)
}

/// The position up to which the set has no gap.
pub(super) fn gapless_end(ranges: &SeqRanges) -> Seq {
    ranges.as_slice().first().filter(|range| range.0 <= Seq(1)).map_or(Seq::ZERO, |range| range.1)
}

/// `ranges` without `gaps`, which are ascending.
pub(super) fn without(ranges: &SeqRanges, gaps: &[Seq]) -> SeqRanges {
    let mut gaps = gaps.iter().copied().peekable();
    let mut rest = SeqRanges::default();
    for &(mut first, last) in ranges.as_slice() {
        while let Some(gap) = gaps.next_if(|gap| *gap <= last) {
            if first < gap {
                rest.insert_range(first, gap.prev());
            }
            first = first.max(gap.next());
        }
        if first <= last {
            rest.insert_range(first, last);
        }
    }
    rest
}

/// The positions that are in both sets.
pub(crate) fn common(ours: &SeqRanges, theirs: &SeqRanges) -> SeqRanges {
    let mut both = SeqRanges::default();
    for &(first, last) in ours.as_slice() {
        let later = &theirs.as_slice()[theirs.as_slice().partition_point(|range| range.1 < first)..];
        for range in later.iter().take_while(|range| range.0 <= last) {
            both.insert_range(first.max(range.0), last.min(range.1));
        }
    }
    both
}
