//! Operations on sets of positions.

use litepost_core::{Seq, SeqRanges};

/// The positions from 1 to `last_seq`.
pub(super) fn up_to(last_seq: Seq) -> SeqRanges {
    seqs_between(Seq::ZERO, last_seq)
}

/// The positions after `after_seq`, up to `last_seq`.
pub(crate) fn seqs_between(after_seq: Seq, last_seq: Seq) -> SeqRanges {
    let mut ranges = SeqRanges::default();
    if last_seq > after_seq {
        ranges.insert_range(after_seq.next(), last_seq);
    }
    ranges
}

/// The positions up to `cursor` or in `acked_above`, without `blocked_seqs`, which are ascending.
pub(super) fn settled_ranges(cursor: Seq, acked_above: &SeqRanges, blocked_seqs: &[Seq]) -> SeqRanges {
    let mut passed_seqs = up_to(cursor);
    for &(first, last) in acked_above.as_slice() {
        passed_seqs.insert_range(first, last);
    }
    subtract(&passed_seqs, blocked_seqs)
}

/// The positions that a lane has passed, without its blocked events. The set means nothing for the events of other
/// lanes, so their blocked events are left out too if that gives fewer ranges.
pub(crate) fn settled_in_lane(
    cursor: Seq,
    acked_above: &SeqRanges,
    blocked_in_lane: &[Seq],
    blocked_in_all_lanes: &[Seq],
) -> SeqRanges {
    std::cmp::min_by_key(
        settled_ranges(cursor, acked_above, blocked_in_lane),
        settled_ranges(cursor, acked_above, blocked_in_all_lanes),
        |ranges| ranges.as_slice().len(),
    )
}

/// The highest position in the set; 0 if it is empty.
pub(crate) fn highest_seq(ranges: &SeqRanges) -> Seq {
    ranges.as_slice().last().map_or(Seq::ZERO, |&(_, last)| last)
}

/// The position up to which the set has no gap.
pub(super) fn gapless_end(ranges: &SeqRanges) -> Seq {
    ranges.as_slice().first().filter(|(first, _)| *first <= Seq(1)).map_or(Seq::ZERO, |&(_, last)| last)
}

/// `ranges` without the positions in `gaps`, which are ascending.
pub(super) fn subtract(ranges: &SeqRanges, gaps: &[Seq]) -> SeqRanges {
    let mut gaps = gaps.iter().copied().peekable();
    let mut remainder = SeqRanges::default();

    for &(mut first, last) in ranges.as_slice() {
        while let Some(gap) = gaps.next_if(|gap| *gap <= last) {
            if first < gap {
                remainder.insert_range(first, gap.prev());
            }
            first = first.max(gap.next());
        }

        if first <= last {
            remainder.insert_range(first, last);
        }
    }
    remainder
}

/// The positions that are in both sets.
pub(crate) fn intersection(ranges: &SeqRanges, other_ranges: &SeqRanges) -> SeqRanges {
    let other_ranges = other_ranges.as_slice();
    let mut shared_ranges = SeqRanges::default();

    for &(first, last) in ranges.as_slice() {
        let start_index = other_ranges.partition_point(|&(_, other_last)| other_last < first);
        let overlapping_ranges = other_ranges[start_index..].iter().take_while(|(other_first, _)| *other_first <= last);
        for &(other_first, other_last) in overlapping_ranges {
            shared_ranges.insert_range(first.max(other_first), last.min(other_last));
        }
    }
    shared_ranges
}
