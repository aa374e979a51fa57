//! Finds the event that makes a batch fail, for a destination that has one result for the whole batch.
//!
//! Such a destination defers a batch that fails, and rejects only a single event. Invariant: each failure at least halves the next batch.

use crate::Outcome;

/// A batch that has timed out is split into this many parts, because each further failure takes as long.
const PARTS_AFTER_TIMEOUT: usize = 32;

/// The batch size of one connection.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct BatchBisection {
    max_events: Option<usize>,
    /// How many of the next events belong to a batch that has failed.
    suspect_count: usize,
    /// The size of the parts into which that batch was split.
    part_size: usize,
}

impl BatchBisection {
    /// The most events in the next batch.
    pub(super) fn max_events(self) -> usize {
        self.max_events.unwrap_or(usize::MAX)
    }

    /// Adjusts the next batch's size after a batch of `event_count` events: batches shrink until the event that fails
    /// them is found, and then grow again. `outcome` is that of the first event sent, or `None` if none had to be sent.
    pub(super) fn record_outcome(&mut self, event_count: usize, outcome: Option<&Outcome>, has_timed_out: bool) {
        match outcome {
            // The batch has failed as a whole, so any of its events may be the cause.
            Some(Outcome::Deferred) => {
                let part_count = if has_timed_out { PARTS_AFTER_TIMEOUT } else { 2 };
                self.suspect_count = event_count;
                self.part_size = event_count.div_ceil(part_count);
            }
            // Only a single event is ever rejected, so the cause is found.
            Some(Outcome::Rejected(_)) => self.suspect_count = 0,
            Some(Outcome::Unavailable(_)) => {}
            Some(Outcome::Delivered) | None => {
                self.suspect_count = self.suspect_count.saturating_sub(event_count);
                self.max_events = self.max_events.and_then(|max_events| max_events.checked_mul(2));
            }
        }

        if self.suspect_count > 0 {
            self.max_events = Some(self.suspect_count.div_ceil(2).min(self.part_size));
        }
    }
}
