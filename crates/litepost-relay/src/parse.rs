//! Times, durations and sizes as people write them.
//!
//! Used by the command line, the configuration and HTTP. Topic patterns are [`litepost_core::TopicPattern`].
//! Invariant: no part of the input is ignored, and a time without an offset is UTC.

use jiff::civil::DateTime;
use jiff::tz::TimeZone;
use litepost_core::Millis;

/// Reads a date, a date and time with an optional offset, or a Unix time.
pub fn time(text: &str) -> Result<Millis, String> {
    parse_instant(text.trim()).ok_or_else(|| format!("{text:?} is not a time such as 2026-11-30T04:05:06Z"))
}

/// Reads a [`time`], or an age such as `2h` or `2h ago`.
pub fn time_or_age(text: &str, now: Millis) -> Result<Millis, String> {
    let default_unit_ms = None;
    let parse_age_ms = || duration(text.trim_end().strip_suffix(" ago").unwrap_or(text), default_unit_ms);

    parse_instant(text.trim()).or_else(|| Some(now.plus(-parse_age_ms()?))).ok_or_else(|| {
        format!("{text:?} is not a time such as 2026-11-30T04:05:06Z or 2026-11-30, or an age such as 1h30m")
    })
}

/// Parses a Unix time, or a date with an optional time and offset. Without an offset it is UTC.
fn parse_instant(text: &str) -> Option<Millis> {
    // Seconds, milliseconds, microseconds and nanoseconds. Eight digits are a date; other lengths are ambiguous.
    if [10, 13, 16, 19].contains(&text.len()) && text.bytes().all(|byte| byte.is_ascii_digit()) {
        // `millis` infers the unit from the magnitude. The range covers the years 2001 to 2286.
        let Millis(unix_ms) = litepost::contract::millis(text.parse().ok()?);
        return (1_000_000_000_000..10_000_000_000_000).contains(&unix_ms).then_some(Millis(unix_ms));
    }

    // Rewrite a zone or an offset that follows a space into the form of RFC 3339.
    let text = match text.rsplit_once(' ') {
        Some((local_time, "UTC" | "utc" | "GMT" | "Z")) => format!("{local_time}Z"),
        Some((local_time, offset)) if offset.starts_with(['+', '-']) => format!("{local_time}{offset}"),
        _ => text.to_owned(),
    };
    if let Ok(timestamp) = text.parse::<jiff::Timestamp>() {
        return Some(Millis(timestamp.as_millisecond()));
    }

    // The parser of local times would ignore a zone name such as [Europe/Paris].
    let local_time = text.parse::<DateTime>().ok().filter(|_| !text.contains('['))?;
    Some(Millis(TimeZone::UTC.to_timestamp(local_time).ok()?.as_millisecond()))
}

/// Reads `250ms`, `1.5s`, `1h30m` or `2 days` as milliseconds. A number without a unit counts in `default_unit_ms`, and is
/// refused if that is `None`.
pub fn duration(text: &str, default_unit_ms: Option<u32>) -> Option<i64> {
    let mut rest = text.trim();
    if let Ok(number) = rest.parse::<f64>() {
        return round_to_i64(number * f64::from(default_unit_ms?)).filter(|_| number >= 0.0);
    }

    let mut total_ms = None;
    let mut previous_unit_ms = u32::MAX;
    while !rest.is_empty() {
        let (number, unit_name, after_quantity) = split_quantity(rest)?;
        let unit_ms = duration_unit_ms(unit_name)?;
        // Descending units only: "5m1h" is more likely a mistake than a sum.
        if unit_ms >= previous_unit_ms {
            return None;
        }

        total_ms = Some(round_to_i64(number * f64::from(unit_ms))? + total_ms.unwrap_or(0));
        previous_unit_ms = unit_ms;
        rest = after_quantity;
    }
    total_ms
}

fn duration_unit_ms(unit_name: &str) -> Option<u32> {
    Some(match unit_name.to_ascii_lowercase().as_str() {
        "ms" | "msec" | "millisecond" | "milliseconds" => 1,
        "s" | "sec" | "secs" | "second" | "seconds" => 1_000,
        // A capital M often means months.
        "m" | "min" | "mins" | "minute" | "minutes" if unit_name != "M" => 60_000,
        "h" | "hr" | "hrs" | "hour" | "hours" => 3_600_000,
        "d" | "day" | "days" => 86_400_000,
        "w" | "week" | "weeks" => 604_800_000,
        _ => return None,
    })
}

/// Reads `4096`, `64 kB`, `4MiB` or `1.5GiB` as bytes.
pub fn size(text: &str) -> Option<i64> {
    let (number, unit_name, "") = split_quantity(text.trim())? else { return None };

    let unit_bytes = match unit_name.to_ascii_lowercase().as_str() {
        // In "1.000", the point may separate thousands.
        "" | "b" | "byte" | "bytes" if !text.contains('.') => 1.0,
        "k" | "kb" => 1e3,
        "m" | "mb" => 1e6,
        "g" | "gb" => 1e9,
        "t" | "tb" => 1e12,
        "ki" | "kib" => 1_024.0,
        "mi" | "mib" => 1_048_576.0,
        "gi" | "gib" => 1_073_741_824.0,
        "ti" | "tib" => 1_099_511_627_776.0,
        _ => return None,
    };
    round_to_i64(number * unit_bytes)
}

/// Splits `text` into a leading number, the name of its unit, and the rest.
fn split_quantity(text: &str) -> Option<(f64, &str, &str)> {
    let number_end = text.find(|character: char| !character.is_ascii_digit() && character != '.');
    let (number, rest) = text.split_at(number_end.unwrap_or(text.len()));

    let rest = rest.trim_start();
    let unit_end = rest.find(|character: char| !character.is_alphabetic());
    let (unit_name, rest) = rest.split_at(unit_end.unwrap_or(rest.len()));

    Some((number.parse().ok()?, unit_name, rest.trim_start()))
}

/// `None` if the number is not finite, or so large that an `f64` may not hold its integer part exactly.
#[allow(clippy::cast_possible_truncation, reason = "checked against a limit below 2^53 first")]
pub(crate) fn round_to_i64(number: f64) -> Option<i64> {
    (number.abs() < 9e15).then_some(number.round() as i64)
}

#[cfg(test)]
mod tests {
    use jiff::tz::Offset;
    use proptest::prelude::*;
    use proptest::test_runner::RngSeed;

    use super::*;

    #[test]
    fn spellings_of_one_time() {
        for text in [
            "2025-06-01 23:00",
            " 2025-06-01t23:00:00.000z ",
            "2025-06-01 23:00:00 UTC",
            "2025-06-01 18:00:00 -0500",
            "2025-06-02T01:00:00+02:00[Europe/Paris]",
            "20250601T230000Z",
            "1748818800",
        ] {
            assert_eq!(time(text), Ok(Millis(1_748_818_800_000)), "{text}");
        }
        assert_eq!([time("1970-01-02"), time("19700102")], [Ok(Millis(86_400_000)), Ok(Millis(86_400_000))]);
        assert_eq!(time_or_age("1h30m ago", Millis(6_000_000)), Ok(Millis(600_000)));
    }

    #[test]
    fn ambiguous_input_is_refused() {
        let times = ["", "5", "2025", "202506012300", "01/06/2025", "2025-02-30", "2025-06-01 11:00 PM", "-2h"];
        let zones = ["2025-06-01 23:00 CET", "2025-06-01T23:00[Europe/Paris]", "2025-06-01T23:00:00 02:00"];
        for text in times.into_iter().chain(zones) {
            assert!(time_or_age(text, Millis(0)).is_err(), "{text}");
        }
        for text in ["", "s", "5x", "5m1h", "1h1h", "1h30", "-5", "-5s", "1,5s", "1M", "1y", "1e400", "nan"] {
            assert_eq!(duration(text, Some(1_000)), None, "{text}");
        }
        assert_eq!(["", "MiB", "1.000", "1,5MB", "99999999999GiB", "-1", "1MB2"].map(size), [None; 7]);
    }

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), ..ProptestConfig::default() })]

        #[test]
        fn a_printed_time_is_read_back(seconds in 1_200_000_000_i64..4_000_000_000, quarters in -48..=56) {
            let (at, offset) = (jiff::Timestamp::from_second(seconds)?, Offset::from_seconds(quarters * 900)?);
            let zoned = at.to_zoned_datetime(TimeZone::fixed(offset));
            let printed = ["%FT%T%:z", "%F %T %z"].map(|format| zoned.strftime(format).to_string());
            let utc = ["%F %T", "%FT%TZ"].map(|format| at.strftime(format).to_string());
            let numbers = [1, 1_000, 1_000_000, 1_000_000_000].map(|unit| (seconds * unit).to_string());
            for text in printed.iter().chain(&utc).chain(&numbers) {
                prop_assert_eq!(time(text), Ok(Millis(seconds * 1_000)), "{}", text);
            }
        }

        #[test]
        fn a_duration_is_the_sum_of_its_parts(d in 0..999_i64, m in 0..999_i64, ms in 0..999_i64, gap in " ?") {
            let text = format!("{d}{gap}d{gap}{m}{gap}min{gap}{ms}ms");
            prop_assert_eq!(duration(&text, None), Some(d * 86_400_000 + m * 60_000 + ms));
            prop_assert_eq!(duration(&format!("{m}.{ms:03}"), Some(1_000)), Some(m * 1_000 + ms));
        }

        #[test]
        fn a_size_is_its_number_times_its_unit(number in 0..1_000_000_i64, gap in " ?") {
            for (word, unit) in [("", 1), ("kB", 1_000), ("MiB", 1 << 20), ("gib", 1 << 30)] {
                prop_assert_eq!(size(&format!("{number}{gap}{word}")), Some(number * unit));
            }
            prop_assert_eq!(size(&format!("{number}.5KiB")), Some(number * 1_024 + 512));
        }

        #[test]
        fn trailing_text_is_never_ignored(start in "2025-06-01( 23:00)?|1h|4MiB|\\PC{0,8}", junk in " ?[xé!?]{1,3}") {
            let text = start + &junk;
            prop_assert!(time_or_age(&text, Millis(0)).is_err() && size(&text).is_none());
        }
    }
}
