//! Finds the event that makes a batch fail, for a destination that has one result for the whole batch.
//!
//! Such a destination defers a batch that fails, and rejects only a single event. Invariant: each failure at least halves the next batch.

use crate::Outcome;

/// A batch that has timed out is split into this many parts, because each further failure takes as long.
const PARTS_AFTER_TIMEOUT: usize = 32;

/// The batch size of one connection.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct BatchBisection {
    limit: Option<usize>,
    /// How many of the next events belong to a batch that has failed.
    suspects: usize,
    /// The size of the parts into which that batch was split.
    part: usize,
}

impl BatchBisection {
    /// The most events in the next batch.
    pub(super) fn limit(self) -> usize {
        self.limit.unwrap_or(usize::MAX)
    }

    /// `events` were offered. `outcome` is that of the call, if there was one.
    pub(super) fn answered(&mut self, events: usize, outcome: Option<&Outcome>, has_timed_out: bool) {
        match outcome {
            Some(Outcome::Deferred) => {
                (self.suspects, self.part) =
                    (events, events.div_ceil(if has_timed_out { PARTS_AFTER_TIMEOUT } else { 2 }));
            }
            Some(Outcome::Rejected(_)) => self.suspects = 0,
            Some(Outcome::Unavailable(_)) => {}
            Some(Outcome::Delivered) | None => {
                self.suspects = self.suspects.saturating_sub(events);
                self.limit = self.limit.and_then(|limit| limit.checked_mul(2));
            }
        }
        if self.suspects > 0 {
            self.limit = Some(self.suspects.div_ceil(2).min(self.part));
        }
    }
}
