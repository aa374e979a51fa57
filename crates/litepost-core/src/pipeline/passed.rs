//! Tracks the lane's events that were settled or blocked without being delivered in order.
//!
//! A watermark passes them, so a ledger records where they are. Invariant: the set may hold other positions too, but never lacks
//! one of those events.

use super::Pipeline;
use crate::{Seq, SeqRanges};

/// Beyond this many ranges, they are merged into one.
const RANGES_MAX: usize = 4_096;

/// The positions that earlier holders of the lease may have settled or blocked without delivering them in order.
pub(super) fn initial_positions(cursor: Seq, ranges_after_cursor: &SeqRanges) -> SeqRanges {
    let mut positions = ranges_after_cursor.clone();
    if cursor > Seq::ZERO {
        positions.insert_range(Seq(1), cursor);
    }
    positions
}

impl Pipeline {
    /// The positions that may have been settled or blocked without being delivered in order. Discards the ranges that
    /// end at or before the destination's `watermark`.
    #[doc(hidden)]
    pub fn passed_after(&mut self, watermark: Seq) -> &SeqRanges {
        self.passed.drop_ranges_upto(watermark);
        &self.passed
    }

    /// Accounts for an event that is settled or blocked without being delivered in order, so that the cursor can pass
    /// it. Also adds it to `passed`, from which a ledger learns the positions that it must not count as applied.
    pub(super) fn mark_passed(&mut self, seq: Seq) {
        self.account(seq);

        let has_ledger = self.config.watermark;
        if !has_ledger {
            return;
        }

        self.passed.insert(seq);
        // The set may hold extra positions but must lack none, so too many ranges can be merged into one.
        if let ranges @ &[(first_seq, _), .., (_, last_seq)] = self.passed.as_slice()
            && ranges.len() > RANGES_MAX
        {
            self.passed.insert_range(first_seq, last_seq);
        }
    }
}
