//! The clocks of the crates that build on this one. Timers and leases use the monotonic clock; wall time is only compared with
//! times that producers wrote, and shown.
#![allow(clippy::disallowed_methods, reason = "this is the clock module that the rule points to")]

use std::sync::OnceLock;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use litepost_core::{ClockReading, Millis};

/// Both clocks, read together.
pub fn now() -> ClockReading {
    ClockReading { wall: wall(), mono: mono() }
}

/// Milliseconds since the Unix epoch; 0 for a clock before 1970.
pub fn wall() -> Millis {
    let since = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    Millis(i64::try_from(since.as_millis()).unwrap_or(i64::MAX).saturating_add(crate::failpoint::clock_ms()))
}

/// Milliseconds since this process first asked.
pub fn mono() -> Millis {
    let start = start();
    Millis(i64::try_from(instant().duration_since(start).as_millis()).unwrap_or(i64::MAX))
}

/// The monotonic clock at full resolution.
pub fn instant() -> Instant {
    Instant::now()
}

/// The instant at which [`mono`] reaches `at`; a day from now if that is out of range.
pub fn instant_of(at: Millis) -> Instant {
    let after_start = Duration::from_millis(u64::try_from(at.0).unwrap_or(0));
    start().checked_add(after_start).unwrap_or_else(|| instant() + Duration::from_secs(86_400))
}

/// The first multiple of `every_ms` after `at`. Threads that wait for it wake together.
#[doc(hidden)]
#[must_use]
pub fn next_tick(at: Millis, every_ms: i64) -> Millis {
    let every_ms = every_ms.max(1);
    at.plus(every_ms - at.0.rem_euclid(every_ms))
}

fn start() -> Instant {
    static START: OnceLock<Instant> = OnceLock::new();
    *START.get_or_init(instant)
}
