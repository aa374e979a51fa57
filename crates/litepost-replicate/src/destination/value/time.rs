//! Dates and times in the text forms that SQLite and its libraries write.
//!
//! A time without an offset is UTC, as in SQLite's own functions. Nothing depends on a local or session time zone.

use jiff::civil::{Date, DateTime, Time};
use jiff::{SignedDuration, Timestamp, tz::Offset};

use super::Misfit;

const NOT_A_DATE: &str = "the value is not a date of the form YYYY-MM-DD";
const NOT_A_TIME: &str = "the value is not a time of the form HH:MM:SS";
const NOT_A_TIMESTAMP: &str = "the value is not a date and time of the form YYYY-MM-DD HH:MM:SS";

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
    let text = text.strip_suffix(" UTC").unwrap_or(text).trim_start_matches(' ');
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

fn read_timestamp(text: &str) -> Option<(DateTime, i64)> {
    let (date, rest) = read_date(text)?;
    if rest.is_empty() {
        return Some((date.to_datetime(Time::midnight()), 0));
    }
    let (time, rest) = read_time(rest.strip_prefix([' ', 'T'])?)?;
    Some((date.to_datetime(time), read_offset(rest)?))
}

/// Appends `HH:MM:SS`, with six fractional digits unless they are all zero.
fn write_time(time: Time, digits: usize, out: &mut String) -> Result<(), Misfit> {
    let nanos = time.subsec_nanosecond();
    if nanos % [1_000_000_000, 100_000_000, 10_000_000, 1_000_000, 100_000, 10_000, 1_000][digits.min(6)] != 0 {
        return Err(format!("the value has more than {digits} fractional digits, and would be rounded").into());
    }
    write_digits(time.hour().into(), 2, out);
    for part in [time.minute(), time.second()] {
        out.push(':');
        write_digits(part.into(), 2, out);
    }
    if nanos != 0 {
        out.push('.');
        write_digits(nanos / 1000, 6, out);
    }
    Ok(())
}

fn write_digits(number: i32, width: u32, out: &mut String) {
    let digit = |place| char::from_digit(number.unsigned_abs() / 10_u32.pow(place) % 10, 10);
    out.extend((0..width).rev().filter_map(digit));
}

fn write_timestamp(at: DateTime, digits: usize) -> Result<String, Misfit> {
    if at.year() < 1 {
        return Err("the value is before the year 1".into());
    }
    let mut out = String::with_capacity(32);
    for (part, width, separator) in [(at.year().into(), 4, '-'), (at.month().into(), 2, '-'), (at.day().into(), 2, ' ')]
    {
        write_digits(part, width, &mut out);
        out.push(separator);
    }
    write_time(at.time(), digits, &mut out)?;
    Ok(out)
}

/// A date, or midnight of a date.
pub(super) fn date(text: &str) -> Result<&str, Misfit> {
    match read_timestamp(text) {
        Some((at, 0)) if at.time() == Time::midnight() => Ok(&text[..10]),
        _ => Err(NOT_A_DATE.into()),
    }
}

pub(super) fn time(text: &str, digits: usize) -> Result<String, Misfit> {
    // Rails stores a time of day with this date.
    let Some((time, "")) = read_time(text.strip_prefix("2000-01-01 ").unwrap_or(text)) else {
        return Err(NOT_A_TIME.into());
    };
    let mut out = String::new();
    write_time(time, digits, &mut out)?;
    Ok(out)
}

/// The time in UTC, without an offset. An offset other than zero is accepted only if the target type is `zoned`.
pub(super) fn timestamp(text: &str, digits: usize, zoned: bool) -> Result<String, Misfit> {
    match read_timestamp(text).ok_or(NOT_A_TIMESTAMP)? {
        (at, 0) => write_timestamp(at, digits),
        (at, minutes) if zoned => {
            write_timestamp(at.checked_sub(SignedDuration::from_mins(minutes)).map_err(|_| NOT_A_TIMESTAMP)?, digits)
        }
        _ => Err("the value has a time zone offset, which the type would lose".into()),
    }
}

/// From milliseconds since 1970, as Prisma stores them.
pub(super) fn from_millis(millis: i64, digits: usize) -> Result<String, Misfit> {
    let at = Timestamp::from_millisecond(millis).map_err(|_| "the value is outside the years 1 to 9999")?;
    write_timestamp(Offset::UTC.to_datetime(at), digits)
}
