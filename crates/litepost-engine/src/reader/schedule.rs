//! When the reader checks for commits: the adaptive batching delay.
//!
//! After a check that found a commit, the reader waits a multiple of the time that reading and syncing took. Events committed
//! meanwhile share one sync and one delivery, so the reader is busy for a bounded share of the time on any disk. An event after
//! a quiet period waits for nothing.

use std::time::{Duration, Instant};

/// The longest time between two checks. macOS and Windows may not report writes to a file that stays open.
pub const IDLE_POLL: Duration = Duration::from_millis(if cfg!(target_os = "linux") { 500 } else { 100 });

/// The delay as a multiple of the time that a read took, and its bounds.
const DELAY_FACTOR: u32 = 6;
const DELAY_MIN: Duration = Duration::from_micros(1_500);
const DELAY_MAX: Duration = Duration::from_millis(10);
/// After this many commits in a row that each came within [`BUSY_GAP`] of the delay's end, polling replaces hints.
const BUSY_COMMITS: u32 = 8;
const BUSY_GAP: Duration = Duration::from_millis(4);
/// Polling ends after this long without a commit.
const QUIET_AFTER: Duration = Duration::from_millis(20);

/// The growing pauses between checks after a hint, which can precede its commit by as long as a sync takes.
#[derive(Clone, Copy, Debug)]
pub struct RecheckBackoff(Duration);

impl RecheckBackoff {
    /// Directly after a hint.
    pub const SOON: Self = Self(Duration::from_micros(40));
    /// After a commit was found: the hint may have been about the next one.
    pub const LATER: Self = Self(Duration::from_micros(320));
    /// No commit is expected.
    pub const IDLE: Self = Self(IDLE_POLL);

    /// Returns the next pause, and doubles the one after it. Beyond 90 ms it becomes [`IDLE_POLL`].
    pub fn pause(&mut self) -> Duration {
        let doubled_pause = self.0 * 2;
        let following_pause = if doubled_pause > Duration::from_millis(90) { IDLE_POLL } else { doubled_pause };
        std::mem::replace(&mut self.0, following_pause)
    }

    /// Whether the pauses have reached [`IDLE_POLL`].
    #[must_use]
    pub fn is_idle(self) -> bool {
        self.0 == IDLE_POLL
    }
}

pub(super) struct ReadSchedule {
    next_check: Instant,
    /// The end of the batching delay.
    delayed_until: Instant,
    recheck: RecheckBackoff,
    busy_commits: u32,
}

impl ReadSchedule {
    pub(super) fn new(now: Instant) -> Self {
        Self { next_check: now, delayed_until: now, recheck: RecheckBackoff::IDLE, busy_commits: 0 }
    }

    /// Nothing is due before the next hint or the idle poll.
    pub(super) fn idle(now: Instant) -> Self {
        Self { next_check: now + IDLE_POLL, ..Self::new(now) }
    }

    pub(super) fn next_check(&self) -> Instant {
        self.next_check
    }

    /// Whether commits are so frequent that hints are of no use.
    pub(super) fn is_polling(&self, now: Instant) -> bool {
        self.busy_commits >= BUSY_COMMITS && now < self.delayed_until + QUIET_AFTER
    }

    /// After a hint that the outbox was written to, schedules a check as soon as the batching delay allows.
    pub(super) fn record_hint(&mut self, now: Instant) {
        self.next_check = self.delayed_until.max(now);
        self.recheck = RecheckBackoff::SOON;
    }

    /// Starts a batching delay after a check that ran from `started_at` to `now` and found a commit. Also counts the
    /// commits in quick succession, which make the reader poll.
    pub(super) fn record_commit(&mut self, started_at: Instant, now: Instant) {
        let follows_closely = started_at < self.delayed_until + BUSY_GAP || self.is_polling(started_at);
        self.busy_commits = if follows_closely { self.busy_commits.saturating_add(1) } else { 0 };

        let read_duration = now - started_at;
        self.delayed_until = now + (read_duration * DELAY_FACTOR).clamp(DELAY_MIN, DELAY_MAX);
        self.next_check = self.delayed_until;
        // The last notification may have been about the next commit, so keep checking, with growing pauses.
        self.recheck = RecheckBackoff::LATER;
    }

    /// Schedules the next check after one that found no commit. Returns true if the outbox is idle.
    pub(super) fn record_empty_check(&mut self, now: Instant) -> bool {
        let was_idle = self.recheck.is_idle();
        let pause = if self.is_polling(now) { DELAY_MIN } else { self.recheck.pause() };
        self.next_check = now + pause;
        was_idle
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::clock;

    const fn us(micros: u64) -> Duration {
        Duration::from_micros(micros)
    }

    #[test]
    fn the_delay_follows_the_cost_of_a_read_and_no_hint_shortens_it() {
        for (took, delay) in [(50, 1_500), (800, 4_800), (60_000, 10_000)] {
            let start = clock::instant();
            let (mut schedule, read) = (ReadSchedule::new(start), start + us(took));
            schedule.record_commit(start, read);
            schedule.record_hint(read);
            assert_eq!(schedule.next_check(), read + us(delay));
            let later = read + us(20_000);
            schedule.record_hint(later);
            assert_eq!(schedule.next_check(), later, "after a quiet period");
        }
    }

    #[test]
    fn frequent_commits_are_polled_for_until_they_stop() {
        let polls_after = |gap| {
            let mut now = clock::instant();
            let mut schedule = ReadSchedule::new(now);
            for _ in 0..BUSY_COMMITS {
                now += gap;
                schedule.record_commit(now, now);
            }
            [now, now + DELAY_MIN + QUIET_AFTER].map(|at| schedule.is_polling(at))
        };
        assert_eq!(polls_after(us(2_000)), [true, false]);
        assert_eq!(polls_after(us(20_000)), [false, false]);
    }

    #[test]
    fn checks_after_a_hint_thin_out_to_the_idle_poll() {
        let now = clock::instant();
        let mut schedule = ReadSchedule::new(now);
        schedule.record_hint(now);
        let pause = || (!schedule.record_empty_check(now)).then(|| schedule.next_check() - now);
        assert_eq!(std::iter::from_fn(pause).collect::<Vec<_>>(), (0..12).map(|n| us(40 << n)).collect::<Vec<_>>());
        assert_eq!(schedule.next_check(), now + IDLE_POLL);
    }
}
