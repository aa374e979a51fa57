//! Adapts the shared parsers of times, durations and sizes to clap.

use std::time::Duration;

use litepost_core::Millis;
use litepost_relay::parse;

use crate::clock;

/// A time, or an age before now.
pub(crate) fn parse_past_time(text: &str) -> Result<Millis, String> {
    parse::time_or_age(text, Millis(clock::wall_ms()))
}

/// A duration with a unit, in milliseconds.
pub(crate) fn parse_age_ms(text: &str) -> Result<i64, String> {
    let default_unit_ms = None;
    parse::duration(text, default_unit_ms).ok_or_else(|| "expected an age with a unit, such as 90s, 1h30m or 7d".into())
}

/// A duration; a number without a unit is seconds.
pub(crate) fn parse_seconds(text: &str) -> Result<Duration, String> {
    let unit_ms = 1_000;
    parse_duration(text, unit_ms)
}

/// A duration within `min_ms..=max_ms`; a number without a unit counts in `unit_ms`.
pub(crate) fn duration_within(text: &str, unit_ms: u32, min_ms: u64, max_ms: u64) -> Result<Duration, String> {
    let min = Duration::from_millis(min_ms);
    let max = Duration::from_millis(max_ms);
    let duration = parse_duration(text, unit_ms)?;
    if (min..=max).contains(&duration) { Ok(duration) } else { Err(format!("must be {min:?} to {max:?}")) }
}

/// A duration; a number without a unit counts in `unit_ms`.
fn parse_duration(text: &str, unit_ms: u32) -> Result<Duration, String> {
    let duration_ms = parse::duration(text, Some(unit_ms)).ok_or("expected a duration such as 30s, 5m or 1h30m")?;
    Ok(Duration::from_millis(duration_ms.unsigned_abs()))
}

/// A positive number of bytes.
pub(crate) fn parse_size_bytes(text: &str) -> Result<usize, String> {
    let bytes = parse::size(text).and_then(|bytes| usize::try_from(bytes).ok()).filter(|bytes| *bytes > 0);
    bytes.ok_or_else(|| "expected a size such as 4096, 512KiB or 1.5GB".into())
}
