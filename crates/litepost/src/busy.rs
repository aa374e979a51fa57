//! How litepost's connections wait for SQLite's lock: the busy handler.
//!
//! Installed by [`crate::connection`]. SQLite has no queue for its lock, so whoever waits must poll. Its own pauses (1, 2, 5 … 100 ms)
//! starve a writer for seconds. Pauses of 80 µs are fair, but dozens of waiters that poll so often take the processors from
//! the one that holds the lock. So the pause is short unless sleeps end late, which every waiter on a crowded machine notices
//! without knowing of the others. Invariant: a longer pause is a small part of the wait so far, so a short wait stays short.

use std::cell::Cell;
use std::sync::OnceLock;
use std::time::{Duration, Instant};

use crate::clock;
use crate::connection::DEFAULT_BUSY_TIMEOUT_MS;

/// Polls before the first sleep: most transactions are over by then.
const YIELDS: i32 = 4;
/// The mean pause while processors are free, and the longest while they are not.
const PAUSE_MIN: Duration = Duration::from_micros(80);
const PAUSE_MAX: Duration = Duration::from_millis(3);
/// A sleep that ends this much later than the most punctual one has waited for a processor.
const LATE: Duration = Duration::from_micros(120);
/// With each such stretch of a wait its polls come more often: who has waited longest is likeliest to be next. With a
/// tenth of it a crowd of 128 polls faster for having waited, and waits longer for having polled.
const AGEING: Duration = Duration::from_millis(500);
/// A pause above the shortest is at most one such part of the wait so far.
const PART_OF_WAIT: u32 = 12;

static ON_TIMEOUT: OnceLock<fn()> = OnceLock::new();

/// Calls `callback` whenever a connection of this process has waited out the default busy timeout, or a longer one. Only the first
/// callback is kept. It runs inside SQLite, so it must not use a connection.
pub fn on_busy_timeout(callback: fn()) {
    ON_TIMEOUT.get_or_init(|| callback);
}

/// The handler that gives up after `busy_timeout_ms`, rounded up to a power of two.
pub(crate) fn handler(busy_timeout_ms: u32) -> fn(i32) -> bool {
    let exponent = u64::from(busy_timeout_ms).next_power_of_two().trailing_zeros() as usize;
    HANDLERS[exponent.min(HANDLERS.len() - 1)]
}

/// One for each power of two: a handler is a plain function, which every rusqlite accepts, and a plain function knows of no
/// connection.
const HANDLERS: [fn(i32) -> bool; 20] = [
    wait::<0>, wait::<1>, wait::<2>, wait::<3>, wait::<4>, wait::<5>, wait::<6>, wait::<7>, wait::<8>, wait::<9>,
    wait::<10>, wait::<11>, wait::<12>, wait::<13>, wait::<14>, wait::<15>, wait::<16>, wait::<17>, wait::<18>,
    wait::<19>,
];

thread_local! {
    // A wait starts with count 0 and stays on its thread until it ends.
    static STARTED: Cell<Option<Instant>> = const { Cell::new(None) };
    static BACKOFF: Cell<BusyBackoff> = const { Cell::new(BusyBackoff::NEW) };
    static REFUSES: Cell<bool> = const { Cell::new(false) };
}

/// Runs `attempt` so that it fails at once where it would wait for a lock. Unlike removing a connection's handler, this needs no
/// knowledge of the timeout to restore.
pub(crate) fn without_waiting<T>(attempt: impl FnOnce() -> T) -> T {
    REFUSES.set(true);
    let result = attempt();
    REFUSES.set(false);
    result
}

fn wait<const EXPONENT: u32>(count: i32) -> bool {
    !REFUSES.get() && wait_within(count, Duration::from_millis(1 << EXPONENT))
}

fn wait_within(count: i32, timeout: Duration) -> bool {
    let now = clock::mono();
    if count == 0 {
        STARTED.set(Some(now));
    }
    if count < YIELDS {
        std::thread::yield_now();
        return true;
    }
    let waited = STARTED.get().map_or(Duration::ZERO, |started| now - started);
    let Some(left) = timeout.checked_sub(waited) else {
        if let Some(callback) = ON_TIMEOUT.get().filter(|_| timeout.as_millis() >= DEFAULT_BUSY_TIMEOUT_MS.into()) {
            callback();
        }
        return false;
    };
    let backoff = BACKOFF.get();
    // Half to one and a half times, without a random source: the time waited so far is as uneven as any.
    let pause = (backoff.pause(waited) * (50 + waited.subsec_nanos() % 101) / 100).min(left);
    std::thread::sleep(pause);
    BACKOFF.set(backoff.after((clock::mono() - now).saturating_sub(pause)));
    true
}

/// A thread's retry pause, adapted to how late its sleeps end.
#[derive(Clone, Copy, Debug)]
struct BusyBackoff {
    pause: Duration,
    /// The least by which a sleep has ended late: that much is the system's timer, not its load.
    late_min: Duration,
}

impl BusyBackoff {
    const NEW: Self = Self { pause: PAUSE_MIN, late_min: Duration::MAX };

    /// The mean pause of a wait that has lasted so long.
    fn pause(self, waited: Duration) -> Duration {
        let urgency = u32::try_from(1 + waited.as_millis() / AGEING.as_millis()).unwrap_or(u32::MAX);
        (self.pause / urgency).min(waited / PART_OF_WAIT).max(PAUSE_MIN)
    }

    /// After a sleep that ended so `late`. The pause grows while more than about one in five wait for a processor.
    fn after(self, late: Duration) -> Self {
        let late_min = self.late_min.min(late);
        let pause = if late > late_min.saturating_add(LATE) { self.pause * 5 / 4 } else { self.pause * 15 / 16 };
        Self { pause: pause.clamp(PAUSE_MIN, PAUSE_MAX), late_min }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const A_WHILE: Duration = Duration::from_millis(45);

    /// After some hundred sleeps that ended late by these microseconds, in turn.
    fn after(from: BusyBackoff, late_us: &[u64]) -> BusyBackoff {
        late_us.iter().cycle().take(300).fold(from, |backoff, us| backoff.after(Duration::from_micros(*us)))
    }

    fn crowded() -> BusyBackoff {
        after(BusyBackoff::NEW, &[60, 900, 400])
    }

    #[test]
    fn pauses_grow_while_sleeps_wait_for_a_processor_and_shrink_afterwards() {
        assert!((PAUSE_MAX / 2..=PAUSE_MAX).contains(&crowded().pause(A_WHILE)));
        assert_eq!(after(crowded(), &[70]).pause(A_WHILE), PAUSE_MIN);
    }

    #[test]
    fn neither_a_coarse_timer_nor_a_hiccup_counts_as_a_crowd() {
        assert_eq!(after(BusyBackoff::NEW, &[1_000, 1_050]).pause(A_WHILE), PAUSE_MIN);
        assert_eq!(after(BusyBackoff::NEW, &[60, 50_000, 60, 70, 60, 80]).pause(A_WHILE), PAUSE_MIN);
    }

    #[test]
    fn in_a_crowd_a_short_wait_stays_short_and_a_long_one_is_favoured() {
        assert_eq!(crowded().pause(Duration::ZERO), PAUSE_MIN);
        assert!(crowded().pause(Duration::from_millis(3)) < Duration::from_micros(300));
        assert!(crowded().pause(50 * A_WHILE) < crowded().pause(A_WHILE) / 2);
        assert_eq!(crowded().pause(Duration::MAX), PAUSE_MIN);
    }

    #[test]
    fn the_handler_learns_from_its_sleeps_and_gives_up_in_the_end() {
        assert!((0..=YIELDS).all(handler(u32::MAX)));
        assert!(BACKOFF.get().late_min < Duration::MAX);
        assert!(!(0..10_000).all(handler(0)));
    }
}
