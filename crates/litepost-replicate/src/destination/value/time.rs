//! Dates and times in the text forms that SQLite and its libraries write.
//!
//! A time without an offset is UTC, as in SQLite's own functions, unless the user has given its zone. Nothing depends on the
//! machine's or the session's time zone.

use jiff::SignedDuration;
use jiff::civil::{Date, DateTime, Time};
use jiff::tz::{AmbiguousOffset, TimeZone};

use super::{ConversionError, spelling};

const NOT_A_DATE: &str = "the value is not a date of the form YYYY-MM-DD";
const NOT_A_TIME: &str = "the value is not a time of the form HH:MM:SS";
const NOT_A_TIMESTAMP: &str = "the value is not a date and time of the form YYYY-MM-DD HH:MM:SS";
const OUT_OF_RANGE: &str = "the value is outside the years 1 to 9999";
const EPOCH: DateTime = DateTime::constant(1970, 1, 1, 0, 0, 0, 0);

/// The fractional digits of a target type, and whether further ones may be rounded.
#[derive(Clone, Copy)]
pub(super) struct TimePrecision {
    pub(super) digits: usize,
    pub(super) rounds: bool,
}

impl TimePrecision {
    /// The nanoseconds to add to `nanos` so that the type holds it.
    fn correction(self, nanos: i32) -> Result<SignedDuration, ConversionError> {
        let step = [1_000_000_000, 100_000_000, 10_000_000, 1_000_000, 100_000, 10_000, 1_000][self.digits.min(6)];
        match i64::from(nanos).rem_euclid(step) {
            0 => Ok(SignedDuration::ZERO),
            excess if self.rounds => {
                Ok(SignedDuration::from_nanos(if excess * 2 < step { -excess } else { step - excess }))
            }
            _ => Err(format!("the value has more than {} fractional digits, and would be rounded", self.digits).into()),
        }
    }
}

/// The unit of a number that stands for a time or a duration.
#[derive(Clone, Copy, Debug, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
#[serde(rename_all = "snake_case")]
pub(in crate::destination) enum TimeUnit {
    Seconds,
    Millis,
    Micros,
    Nanos,
}

impl TimeUnit {
    const NAMED: [(&str, Self); 4] =
        [("s", Self::Seconds), ("ms", Self::Millis), ("us", Self::Micros), ("ns", Self::Nanos)];

    /// Splits a chosen type such as `timestamptz:ms`.
    pub(in crate::destination) fn split(chosen: &str) -> (&str, Option<Self>) {
        let split = chosen.rsplit_once(':').and_then(|(sql_type, name)| {
            Self::NAMED.iter().find(|(known, _)| *known == name.trim()).map(|(_, unit)| (sql_type, Some(*unit)))
        });
        split.unwrap_or((chosen, None))
    }

    /// The only unit in which `number` is a time between 1973 and 2103.
    pub(super) fn detect(number: f64) -> Option<Self> {
        let is_plausible = |unit: &Self| (1e8..4.2e9).contains(&(number * 10_f64.powi(i32::from(unit.exponent()) - 9)));
        Self::NAMED.into_iter().map(|(_, unit)| unit).find(is_plausible)
    }

    /// The unit is ten to this power of nanoseconds.
    fn exponent(self) -> u8 {
        match self {
            Self::Seconds => 9,
            Self::Millis => 6,
            Self::Micros => 3,
            Self::Nanos => 0,
        }
    }

    /// The duration that the decimal `number` stands for.
    pub(super) fn duration(self, number: &str, rounds: bool) -> Result<SignedDuration, ConversionError> {
        let nanos = spelling::decimal(&format!("{number}e{}", self.exponent())).ok_or(OUT_OF_RANGE)?;
        let (whole, fraction) = nanos.split_once('.').unwrap_or((&nanos, ""));
        if !fraction.is_empty() && !rounds {
            return Err(super::ROUNDED.into());
        }
        let nanos: i128 = whole.parse().map_err(|_| OUT_OF_RANGE)?;
        let seconds = i64::try_from(nanos / 1_000_000_000).map_err(|_| OUT_OF_RANGE)?;
        Ok(SignedDuration::new(seconds, i32::try_from(nanos % 1_000_000_000).map_err(|_| OUT_OF_RANGE)?))
    }

    /// The whole units from 1970 to the time `text`.
    pub(super) fn count(self, text: &str) -> Option<i64> {
        i64::try_from(since_epoch(text)?.as_nanos() / 10_i128.pow(self.exponent().into())).ok()
    }
}

fn number<T: std::str::FromStr>(text: &str, from: usize, to: usize) -> Option<T> {
    text.get(from..to).filter(|digits| digits.bytes().all(|byte| byte.is_ascii_digit()))?.parse().ok()
}

/// The date at the start of `text`, and the rest.
fn read_date(text: &str) -> Option<(Date, &str)> {
    (text.get(4..5)? == "-" && text.get(7..8)? == "-").then_some(())?;
    let date = Date::new(number(text, 0, 4)?, number(text, 5, 7)?, number(text, 8, 10)?).ok()?;
    (date.year() > 0).then(|| (date, &text[10..]))
}

/// The time at the start of `text`, and the rest.
fn read_time(text: &str) -> Option<(Time, &str)> {
    (text.get(2..3)? == ":").then_some(())?;
    let (hour, minute) = (number(text, 0, 2)?, number(text, 3, 5)?);
    let (mut second, mut nanos, mut rest) = (0, 0, &text[5..]);
    if rest.starts_with(':') {
        (second, rest) = (number(rest, 1, 3)?, rest.get(3..)?);
        if let Some(fraction) = rest.strip_prefix('.') {
            let length = fraction.bytes().take_while(u8::is_ascii_digit).count();
            let scale = 10_i32.pow(9_u32.checked_sub(u32::try_from(length).ok()?)?);
            (nanos, rest) = (number::<i32>(fraction, 0, length)? * scale, &fraction[length..]);
        }
    }
    Some((Time::new(hour, minute, second, nanos).ok()?, rest))
}

/// The offset in minutes.
fn read_offset(text: &str) -> Option<i64> {
    // Go's `Time.String` adds the zone's abbreviation and a monotonic clock reading to the offset.
    let text = text.split_once(" m=").map_or(text, |(text, _)| text);
    let text = text.strip_suffix(" UTC").unwrap_or(text).trim_start_matches(' ');
    // Many zones have a number for an abbreviation, and Guam has `ChST`.
    let is_zone = |name: &str| match name.strip_prefix(['+', '-']) {
        Some(digits) => matches!(digits.len(), 2 | 4) && digits.bytes().all(|byte| byte.is_ascii_digit()),
        None => {
            name.len() > 2 && name.ends_with(char::is_uppercase) && name.bytes().all(|byte| byte.is_ascii_alphabetic())
        }
    };
    let text = text.split_once(' ').filter(|(_, name)| is_zone(name)).map_or(text, |(offset, _)| offset);
    if matches!(text, "" | "Z" | "z") {
        return Some(0);
    }
    let minutes: i64 = match text.len() {
        3 => 0,
        5 => number(text, 3, 5)?,
        6 if text.get(3..4)? == ":" => number(text, 4, 6)?,
        _ => return None,
    };
    let total = number::<i64>(text, 1, 3).filter(|hours| *hours < 24 && minutes < 60)? * 60 + minutes;
    match text.get(..1)? {
        "+" => Some(total),
        "-" => Some(-total),
        _ => None,
    }
}

/// The time, and its offset if it has one.
fn read_timestamp(text: &str) -> Option<(DateTime, Option<i64>)> {
    let (date, rest) = read_date(text)?;
    if rest.is_empty() {
        return Some((date.to_datetime(Time::midnight()), None));
    }
    let (time, rest) = read_time(rest.strip_prefix([' ', 'T'])?)?;
    Some((date.to_datetime(time), if rest.trim_ascii().is_empty() { None } else { Some(read_offset(rest)?) }))
}

/// Appends `HH:MM:SS`, with six fractional digits unless they are all zero.
fn write_time(time: Time, out: &mut String) {
    let nanos = time.subsec_nanosecond();
    write_digits(time.hour().into(), 2, out);
    for part in [time.minute(), time.second()] {
        out.push(':');
        write_digits(part.into(), 2, out);
    }
    if nanos != 0 {
        out.push('.');
        write_digits(nanos / 1000, 6, out);
    }
}

fn write_digits(number: i32, width: u32, out: &mut String) {
    let digit = |place| char::from_digit(number.unsigned_abs() / 10_u32.pow(place) % 10, 10);
    out.extend((0..width).rev().filter_map(digit));
}

fn write_timestamp(at: DateTime, precision: TimePrecision) -> Result<String, ConversionError> {
    let at = match at.subsec_nanosecond() {
        0 => at,
        nanos => at.checked_add(precision.correction(nanos)?).map_err(|_| OUT_OF_RANGE)?,
    };
    if at.year() < 1 {
        return Err("the value is before the year 1".into());
    }
    let mut out = String::with_capacity(32);
    for (part, width, separator) in [(at.year().into(), 4, '-'), (at.month().into(), 2, '-'), (at.day().into(), 2, ' ')]
    {
        write_digits(part, width, &mut out);
        out.push(separator);
    }
    write_time(at.time(), &mut out);
    Ok(out)
}

/// A date, or midnight of a date.
pub(super) fn date(text: &str) -> Result<&str, ConversionError> {
    match read_timestamp(text) {
        Some((at, None | Some(0))) if at.time() == Time::midnight() => Ok(&text[..10]),
        _ => Err(NOT_A_DATE.into()),
    }
}

pub(super) fn time(text: &str, precision: TimePrecision) -> Result<String, ConversionError> {
    // Rails stores a time of day with this date.
    let Some((time, "")) = read_time(text.strip_prefix("2000-01-01 ").unwrap_or(text)) else {
        return Err(NOT_A_TIME.into());
    };
    let mut out = String::new();
    let time = time.checked_add(precision.correction(time.subsec_nanosecond())?);
    write_time(time.map_err(|_| "the time would be rounded to the next day")?, &mut out);
    Ok(out)
}

/// The time in UTC, without an offset. An offset other than zero is accepted only if the target type is `zoned`.
///
/// A time without an offset is in `zone`. An hour that is repeated or skipped is read as PostgreSQL reads it, so that the
/// application finds its rows there.
pub(super) fn timestamp(
    text: &str,
    precision: TimePrecision,
    zoned: bool,
    zone: Option<&TimeZone>,
) -> Result<String, ConversionError> {
    let (at, minutes) = read_timestamp(text).ok_or(NOT_A_TIMESTAMP)?;
    let offset = match (minutes, zone) {
        (Some(0), _) | (None, None) => return write_timestamp(at, precision),
        (Some(minutes), _) if zoned => SignedDuration::from_mins(minutes),
        (Some(_), _) => return Err("the value has a time zone offset, which the type would lose".into()),
        (None, Some(zone)) => {
            let (AmbiguousOffset::Unambiguous { offset }
            | AmbiguousOffset::Gap { before: offset, .. }
            | AmbiguousOffset::Fold { after: offset, .. }) = zone.to_ambiguous_timestamp(at).offset();
            SignedDuration::from_secs(offset.seconds().into())
        }
    };
    write_timestamp(at.checked_sub(offset).map_err(|_| OUT_OF_RANGE)?, precision)
}

/// The time in `zone` for a result of [`timestamp`].
pub(super) fn in_zone(utc: &str, zone: &TimeZone) -> Option<String> {
    let instant = TimeZone::UTC.to_timestamp(read_timestamp(utc)?.0).ok()?;
    write_timestamp(zone.to_datetime(instant), TimePrecision { digits: 6, rounds: false }).ok()
}

/// The time that is `elapsed` after the start of 1970.
pub(super) fn after_epoch(elapsed: SignedDuration, precision: TimePrecision) -> Result<String, ConversionError> {
    write_timestamp(EPOCH.checked_add(elapsed).map_err(|_| OUT_OF_RANGE)?, precision)
}

/// The inverse of [`after_epoch`]. SQLAlchemy stores an interval in this way.
pub(super) fn since_epoch(text: &str) -> Option<SignedDuration> {
    read_timestamp(text).filter(|(_, offset)| offset.unwrap_or(0) == 0).map(|(at, _)| at.duration_since(EPOCH))
}

/// The text of a PostgreSQL interval.
pub(super) fn interval(length: SignedDuration, rounds: bool) -> Result<String, ConversionError> {
    let correction = TimePrecision { digits: 6, rounds }.correction(length.subsec_nanos())?;
    let micros = i64::try_from((length.as_nanos() + correction.as_nanos()) / 1000);
    Ok(format!("{} microseconds", micros.map_err(|_| "the duration is out of range")?))
}
