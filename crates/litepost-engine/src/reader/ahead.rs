//! Decides when the reader reads ahead, so that a backlog's next chunk is ready when a lane requests it.
//!
//! Invariant: at most one chunk is read ahead. If such chunks go unused, because destinations at different positions evict each
//! other's from the cache, reading ahead backs off exponentially.

use litepost_core::Seq;

/// The backoff stops growing after this many unused chunks in a row, at one try in 64.
const WASTED_MAX: u32 = 6;

#[derive(Debug, Default)]
pub(super) struct ReadAhead {
    /// The position after which to read when the reader is idle.
    wanted: Option<Seq>,
    /// The chunk after this position was read ahead, and has not been requested yet.
    unused: Option<Seq>,
    /// How many chunks in a row were read ahead and not used.
    wasted: u32,
    /// How many more opportunities to skip.
    skips: u32,
}

impl ReadAhead {
    /// Notes that a lane has requested the events after `after`.
    pub(super) fn asked(&mut self, after: Seq) {
        if self.unused == Some(after) {
            self.unused = None;
            self.wasted = 0;
        }
    }

    /// Notes that a lane got a full chunk, so more events probably follow `last`.
    pub(super) fn handed_out(&mut self, last: Seq) {
        if self.unused.take().is_some() {
            self.wasted = (self.wasted + 1).min(WASTED_MAX);
            self.skips = 1 << self.wasted;
        }
        if self.skips > 0 {
            self.skips -= 1;
        } else {
            self.wanted = Some(last);
        }
    }

    pub(super) fn is_wanted(&self) -> bool {
        self.wanted.is_some()
    }

    /// Takes the position after which to read ahead, if any.
    pub(super) fn take(&mut self) -> Option<Seq> {
        self.wanted.take()
    }

    /// Notes that the chunk after `after` was read ahead.
    pub(super) fn has_read(&mut self, after: Seq) {
        self.unused = Some(after);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Hands out `pieces` full chunks, and returns how many were read ahead. `used` tells which of those are requested.
    fn run(pieces: i64, used: impl Fn(i64) -> bool) -> i64 {
        let mut ahead = ReadAhead::default();
        let mut read = 0;
        for n in 0..pieces {
            ahead.handed_out(Seq(n));
            if let Some(after) = ahead.take() {
                assert_eq!(after, Seq(n));
                ahead.has_read(after);
                read += 1;
                ahead.asked(if used(n) { after } else { Seq(-1) });
            }
            assert_eq!(ahead.take(), None, "one at a time");
        }
        read
    }

    #[test]
    fn what_is_used_is_read_ahead_every_time_and_what_is_not_ever_less() {
        assert_eq!(run(1_000, |_| true), 1_000);
        assert!((10..30).contains(&run(1_000, |_| false)), "{}", run(1_000, |_| false));
        // Once chunks are used again, every one is read ahead again.
        assert!(run(1_000, |n| n > 500) > 400);
    }
}
