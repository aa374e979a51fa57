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
    let since_epoch = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    let unix_ms = i64::try_from(since_epoch.as_millis()).unwrap_or(i64::MAX);
    let test_offset_ms = crate::failpoint::clock_ms();
    Millis(unix_ms.saturating_add(test_offset_ms))
}

/// Milliseconds on the monotonic clock, counted from its first use in this process.
pub fn mono() -> Millis {
    let start = start_instant();
    let elapsed = instant().duration_since(start);
    Millis(i64::try_from(elapsed.as_millis()).unwrap_or(i64::MAX))
}

/// The monotonic clock at full resolution.
pub fn instant() -> Instant {
    Instant::now()
}

/// The instant at which [`mono`] reaches `mono_time`; a day from now if that is out of range.
pub fn instant_of(mono_time: Millis) -> Instant {
    let offset = Duration::from_millis(u64::try_from(mono_time.0).unwrap_or(0));
    start_instant().checked_add(offset).unwrap_or_else(|| instant() + Duration::from_hours(24))
}

/// The first multiple of `interval_ms` after `time`. Threads that wait for it wake together.
#[must_use]
pub fn next_tick(time: Millis, interval_ms: i64) -> Millis {
    let interval_ms = interval_ms.max(1);
    time.plus(interval_ms - time.0.rem_euclid(interval_ms))
}

/// The instant from which [`mono`] counts. The first call sets it.
fn start_instant() -> Instant {
    static START: OnceLock<Instant> = OnceLock::new();
    *START.get_or_init(instant)
}
