//! Reads Julian days and compact times, and recognises a column that holds no Unix times.

#[cfg(test)]
mod tests;

use jiff::SignedDuration;
use jiff::civil::{Date, DateTime};

use super::epochs::{self, EPOCHS};
use super::time::{self, EPOCH, TimeUnit};
use super::{Affinity, NumberUnit, decimal_of};
use crate::table::SourceValue;

const MILLIS_PER_DAY: f64 = 86_400_000.0;
/// The Julian day of the start of 1970, in milliseconds.
const JULIAN_MILLIS_AT_EPOCH: i64 = 210_866_760_000_000;

/// The time in UTC of the decimal `number`, rounded to the millisecond with the same arithmetic as in SQLite.
#[allow(clippy::cast_possible_truncation, reason = "the cast saturates, and the result's range is checked")]
pub(super) fn read_julian_day(number: &str) -> Option<DateTime> {
    let julian_millis = (number.parse::<f64>().ok()? * MILLIS_PER_DAY + 0.5) as i64;
    let since_epoch = SignedDuration::from_millis(julian_millis.checked_sub(JULIAN_MILLIS_AT_EPOCH)?);
    EPOCH.checked_add(since_epoch).ok().filter(|datetime| datetime.year() > 0)
}

/// Reads `YYYYMMDD`, `YYYYMMDDHHMM`, or `YYYYMMDDHHMMSS` with an optional fraction or three more digits.
///
/// A float of this size is exact to about four milliseconds. It is read as the shortest decimal that gives that float.
pub(super) fn read_compact_time(value: &SourceValue, affinity: Affinity) -> Option<DateTime> {
    // Text keeps the leading zeros of its year.
    let number = match value {
        SourceValue::Text(bytes) => String::from_utf8(bytes.clone()).ok()?,
        _ => decimal_of(value)?,
    };
    let (whole, fraction) = number.split_once('.').unwrap_or((&number, ""));
    if !whole.bytes().chain(fraction.bytes()).all(|byte| byte.is_ascii_digit()) {
        return None;
    }

    let (digits, fraction) = match (whole.len(), fraction.trim_end_matches('0')) {
        (8 | 12, "") => (format!("{whole:0<14}"), ""),
        (14, fraction) => (whole.to_owned(), fraction),
        (17, "") => (whole[..14].to_owned(), whole[14..].trim_end_matches('0')),
        _ => return None,
    };

    // The float nearest to the second 59.999 is 60. A column with numeric affinity then stores it as an integer.
    let may_be_rounded = match value {
        SourceValue::Integer(_) => affinity == Affinity::Numeric && whole.len() == 14,
        _ => matches!(value, SourceValue::Real(_)),
    };
    let (second, fraction) = match (&digits[12..], fraction) {
        ("60", "") if may_be_rounded => ("59", "999"),
        second_and_fraction => second_and_fraction,
    };

    let [year, month, day, hour, minute] = [0..4, 4..6, 6..8, 8..10, 10..12].map(|range| &digits[range]);
    let (datetime, _) = time::read_timestamp(&format!("{year}-{month}-{day} {hour}:{minute}:{second}.{fraction:0<1}"))?;
    Some(datetime)
}

/// Whether `value` is a number that applications use for "not set" or "never", and so says nothing about its unit.
pub(in crate::destination) fn is_placeholder(value: &SourceValue) -> bool {
    decimal_of(value).is_some_and(|number| {
        number.parse().is_ok_and(|number: f64| number <= 1.0)
            || read_julian_day(&number).is_some_and(|datetime| datetime.date() == Date::MAX)
            || number.starts_with("9999")
            || number.starts_with("253402")
            // .NET's `DateTime.MaxValue`, in ticks.
            || (number.len() == 19 && number.starts_with("315537897"))
    })
}

/// Whether `value` is in the last day of 9999, in any Unix unit.
pub(in crate::destination) fn means_never(value: &SourceValue) -> bool {
    decimal_of(value).and_then(|number| TimeUnit::detect_never(number.parse().ok()?)).is_some()
}

/// Whether `value` has the size of Unix nanoseconds, and of no other form.
pub(in crate::destination) fn is_unix_nanoseconds(value: &SourceValue) -> bool {
    NumberUnit::unix_by_size(value) == Some(NumberUnit::Unix(TimeUnit::Nanos))
        && decimal_of(value).is_some_and(|number| !epochs::is_recognised(&number))
}

/// The unit other than a Unix one in which all `numbers` are plausible times. They include no placeholders.
pub(in crate::destination) fn recognise_unit(numbers: &[SourceValue], affinity: Affinity) -> Option<NumberUnit> {
    let are_all_plausible = |read: &dyn Fn(&SourceValue) -> Option<DateTime>| {
        let is_plausible = |number| read(number).is_some_and(|datetime| (1900..=2100).contains(&datetime.year()));
        !numbers.is_empty() && numbers.iter().all(is_plausible)
    };
    if are_all_plausible(&|number| read_julian_day(&decimal_of(number)?)) {
        return Some(NumberUnit::Julian);
    }

    let decimals: Vec<String> = numbers.iter().filter_map(decimal_of).collect();
    let epoch = EPOCHS.iter().find(|epoch| decimals.iter().all(|number| epoch.recognises(number)));
    if let Some(epoch) = epoch.filter(|_| !decimals.is_empty()) {
        return Some(NumberUnit::Epoch(epoch));
    }

    // Twelve digits are also milliseconds of 1976. A few seconds of those can all look like compact times.
    let twelve_digit_numbers = || {
        let digits = numbers.iter().filter_map(decimal_of).filter(|digits| digits.len() == 12);
        digits.filter_map(|digits| digits.parse::<i64>().ok())
    };
    let extremes = twelve_digit_numbers().min().zip(twelve_digit_numbers().max());
    let are_spread_out = extremes.is_none_or(|(min, max)| max - min >= 10_000);
    (are_spread_out && are_all_plausible(&|number| read_compact_time(number, affinity))).then_some(NumberUnit::Compact)
}
