//! Tracks the lane's events that were settled or blocked without being delivered in order.
//!
//! A watermark passes them, so a ledger records where they are. Invariant: the set may hold other positions too, but never lacks
//! one of those events.

use super::Pipeline;
use crate::{Seq, SeqRanges};

/// Beyond this many ranges, they are merged into one.
const RANGES_MAX: usize = 4_096;

/// The positions that earlier holders of the lease may have passed.
pub(super) fn at_start(acked: Seq, acked_above: &SeqRanges) -> SeqRanges {
    let mut passed = acked_above.clone();
    if acked > Seq::ZERO {
        passed.insert_range(Seq(1), acked);
    }
    passed
}

impl Pipeline {
    /// The passed events, without the ranges that end at or before the destination's `watermark`.
    #[doc(hidden)]
    pub fn passed_after(&mut self, watermark: Seq) -> &SeqRanges {
        self.passed.drop_ranges_upto(watermark);
        &self.passed
    }

    /// Accounts for an event of this lane that is not delivered in order.
    pub(super) fn pass(&mut self, seq: Seq) {
        self.account(seq);
        if !self.config.watermark {
            return;
        }
        self.passed.insert(seq);
        if let ranges @ &[(first, _), .., (_, last)] = self.passed.as_slice()
            && ranges.len() > RANGES_MAX
        {
            self.passed.insert_range(first, last);
        }
    }
}
