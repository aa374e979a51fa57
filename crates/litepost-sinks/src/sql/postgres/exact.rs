//! Refuses text that a PostgreSQL column would accept and silently change.
//!
//! Called for every parameter that a statement stores unchanged, after it is encoded, so a tagged value and its plain text are
//! judged alike. Invariant: text that is not understood here is left to the server, which refuses what it cannot read.

use jiff::Timestamp;
use litepost_core::Rejection;
use litepost_sql::dialect::ColumnRef;
use tokio_postgres::types::Type;

use crate::sql::shared::DecimalNumber;

/// Digits of a second that the server keeps at most.
const SECOND_DIGITS: i32 = 6;
/// Bytes of a `name`.
const NAME_BYTES: usize = 63;

/// A column, a field of a composite value, or an argument of a procedure.
#[derive(Clone, Debug)]
pub(super) struct ValueTarget {
    pub(super) name: String,
    /// Without any domain, array or range around it.
    pub(super) ty: Type,
    /// The type modifier, or -1. For `money`, the digits after the decimal point.
    pub(super) modifier: i32,
    /// What is around `ty`, outermost first: `a` for an array, `r` for a range.
    pub(super) around: String,
    /// The fields of a composite `ty`.
    pub(super) fields: Vec<ValueTarget>,
}

impl ValueTarget {
    /// The field that `path` leads to, also in the elements of an array.
    pub(super) fn field(&self, path: &[ColumnRef]) -> Option<Self> {
        let Some((first, rest)) = path.split_first() else { return Some(self.clone()) };
        let field = match first {
            ColumnRef::At(place) => self.fields.get(*place),
            ColumnRef::Named(name) => self.fields.iter().find(|field| field.name == *name),
        };
        let field = field?.field(rest)?;
        Some(Self { name: format!("{}.{}", self.name, field.name), ..field })
    }
}

/// Checks parameter `position` (from 1). An RFC 3339 text for a `timestamp` is converted to UTC, like a tagged timestamp.
pub(super) fn fit(text: &mut String, target: &ValueTarget, position: usize) -> Result<(), Rejection> {
    if target.ty == Type::TIMESTAMP
        && let Ok(instant) = text.trim().parse::<Timestamp>()
    {
        *text = instant.to_string();
    }
    let checked = check_all(text, &target.around, target);
    checked.map_err(|why| {
        let message = format!(
            "parameter {position}: the column {} would {why}; if that is intended, convert it in the statement, as in \
             round(?, 2) or CAST(? AS date)",
            target.name
        );
        Rejection::new("22023", message)
    })
}

/// Checks a value and everything in it. For an array, the value may also be one element.
fn check_all(text: &str, around: &str, target: &ValueTarget) -> Result<(), String> {
    let start = text.trim_start();
    let parts = match around.as_bytes().first() {
        Some(b'a') if start.starts_with('{') || start.starts_with('[') && start.contains("={") => elements(text),
        Some(b'a') => return check_all(text, &around[1..], target),
        Some(_) => members(text),
        None if target.fields.is_empty() => return check(text, target),
        None => {
            let mut fields = members(text).into_iter().zip(&target.fields);
            return fields.try_for_each(|(text, field)| check_all(&text, &field.around, field));
        }
    };
    parts.iter().try_for_each(|part| check_all(part, &around[1..], target))
}

fn check(text: &str, target: &ValueTarget) -> Result<(), String> {
    let modifier = target.modifier;
    let length = || usize::try_from(modifier - 4).unwrap_or(usize::MAX);
    match target.ty {
        // The scale has eleven bits, one of them its sign.
        Type::NUMERIC if modifier >= 4 => scale(text, (((modifier - 4) & 0x7ff) ^ 0x400) - 0x400),
        Type::MONEY => scale(&text.replace(|c: char| !c.is_ascii_digit() && !".eE-".contains(c), ""), modifier),
        // The same parameter may also be used where it has a wider type.
        Type::INT2 | Type::INT4 | Type::INT8 if text.contains(['.', 'e', 'E']) => scale(text, 0),
        Type::FLOAT4 => float(text, text.trim().parse::<f32>().map(f64::from).ok()),
        Type::FLOAT8 => float(text, text.trim().parse().ok()),
        // Other excess characters are an error of the server's.
        Type::VARCHAR if text.ends_with(' ') && text.chars().count() > length() => {
            Err(format!("cut the text to {} characters", length()))
        }
        Type::NAME if text.len() > NAME_BYTES => Err(format!("cut the text to {NAME_BYTES} bytes")),
        Type::CHAR if text.len() > 1 => Err("cut the text to one byte".to_owned()),
        Type::DATE | Type::TIME | Type::TIMETZ | Type::TIMESTAMP | Type::TIMESTAMPTZ => {
            seconds(text, if modifier < 0 { SECOND_DIGITS } else { modifier })?;
            parts(text, &target.ty)
        }
        Type::INTERVAL => interval(text, modifier),
        _ => Ok(()),
    }
}

fn scale(text: &str, kept: i32) -> Result<(), String> {
    match DecimalNumber::read(text) {
        Some(number) if !number.digits.is_empty() && digits(&number).saturating_sub(number.point) > kept => {
            Err(format!("round {text} to {kept} digits after the decimal point"))
        }
        _ => Ok(()),
    }
}

fn digits(number: &DecimalNumber) -> i32 {
    i32::try_from(number.digits.len()).unwrap_or(i32::MAX)
}

/// A float keeps a number if it prints as that number with as many digits.
fn float(text: &str, stored: Option<f64>) -> Result<(), String> {
    /// A float's exact decimal expansion is never longer.
    const DIGITS_MAX: usize = 800;
    let (Some(number), Some(stored)) = (DecimalNumber::read(text), stored) else { return Ok(()) };
    let precision = number.digits.len().clamp(1, DIGITS_MAX) - 1;
    let is = |printed: String| DecimalNumber::read(&printed).as_ref() == Some(&number);
    if is(format!("{stored:e}")) || is(format!("{stored:.precision$e}")) {
        Ok(())
    } else {
        Err(format!("round {text} to the nearest float"))
    }
}

fn seconds(text: &str, kept: i32) -> Result<(), String> {
    let time = split_time(text).map_or("", |(_, time, _)| time);
    let fraction = time.split_once('.').map_or("", |(_, fraction)| fraction.trim_end_matches('0'));
    if i32::try_from(fraction.len()).is_ok_and(|digits| digits <= kept) {
        Ok(())
    } else {
        Err(format!("round {text} to {kept} digits of a second"))
    }
}

/// The server ignores the parts of a date and time that a type does not have.
fn parts(text: &str, ty: &Type) -> Result<(), String> {
    let Some((before, time, after)) = split_time(text) else { return Ok(()) };
    let after = after.to_ascii_lowercase();
    let nonzero = |text: &str| text.contains(|c: char| ('1'..='9').contains(&c));
    let mut words = after.split(|c: char| !c.is_ascii_alphabetic());
    let has_zone = after.split_once(['+', '-']).is_some_and(|(_, offset)| nonzero(offset))
        || words.any(|word| !["", "am", "pm", "ad", "bc", "z", "utc", "gmt"].contains(&word));
    let lost = match *ty {
        Type::DATE if nonzero(time) => "time of day",
        Type::TIME | Type::TIMETZ if nonzero(before) => "date",
        Type::DATE | Type::TIME | Type::TIMESTAMP if has_zone => "time zone",
        _ => return Ok(()),
    };
    Err(format!("drop the {lost} of {text}"))
}

/// The text before the time of day, the time, and the text after it.
fn split_time(text: &str) -> Option<(&str, &str, &str)> {
    let in_time = |c: char| c.is_ascii_digit() || c == ':' || c == '.';
    // ISO 8601's basic format has no colons: 20260304T151617.
    let marked =
        text.as_bytes().windows(3).position(|w| w[0].is_ascii_digit() && w[1] | 0x20 == b't' && w[2].is_ascii_digit());
    let start = match (marked, text.find(':')) {
        (Some(at), _) => at + 2,
        (None, Some(colon)) => text[..colon].trim_end_matches(|c: char| c.is_ascii_digit()).len(),
        (None, None) => {
            let (date, rest) = text.split_once(' ')?;
            let is_basic = |part: &str, count: usize| part.bytes().take_while(u8::is_ascii_digit).count() == count;
            ((date.contains('-') || is_basic(date, 8)) && (is_basic(rest, 6) || is_basic(rest, 4)))
                .then_some(date.len() + 1)?
        }
    };
    let end = text[start..].find(|c| !in_time(c)).map_or(text.len(), |length| start + length);
    Some((&text[..start], &text[start..end], &text[end..]))
}

/// The modifier of an interval holds its precision and, above it, a bit for each field that it keeps.
fn interval(text: &str, modifier: i32) -> Result<(), String> {
    /// From the largest: the field's bit, and how its unit begins.
    const FIELDS: [(i32, &[&str]); 6] = [
        (2, &["y"]),
        (1, &["mon"]),
        (3, &["d", "w"]),
        (10, &["h"]),
        (11, &["min"]),
        (12, &["s", "ms", "millis", "us", "micros"]),
    ];
    let precision = (modifier & 0xffff).min(SECOND_DIGITS);
    seconds(text, precision)?;
    let last = FIELDS.iter().rposition(|(bit, _)| modifier >> 16 & 1 << bit != 0).unwrap_or(FIELDS.len());
    let clock = split_time(text).map_or("", |(_, time, _)| time).split(':');
    let mut amounts: Vec<(usize, &str)> = (3..).zip(clock).collect();
    let words: Vec<String> = text.split_whitespace().map(str::to_ascii_lowercase).collect();
    for pair in words.windows(2) {
        let field = FIELDS.iter().position(|(_, units)| units.iter().any(|unit| pair[1].starts_with(unit)));
        amounts.extend(field.map(|field| (field, pair[0].as_str())));
        if pair[1].starts_with('s') {
            scale(&pair[0], precision)?;
        }
    }
    let is_lost = |(field, amount): &(usize, &str)| {
        *field > last && DecimalNumber::read(amount).is_some_and(|n| !n.digits.is_empty())
    };
    if amounts.iter().any(is_lost) { Err(format!("drop the smaller fields of {text}")) } else { Ok(()) }
}

/// The fields of a composite value, or the bounds of a range, in text form. NULL is empty.
fn members(text: &str) -> Vec<String> {
    let (mut members, mut member, mut quoted) = (Vec::new(), String::new(), false);
    let is_range = text.trim_end().ends_with(']');
    let mut characters = text.trim().chars().skip(1).peekable();
    while let Some(character) = characters.next() {
        match character {
            '\\' => member.extend(characters.next()),
            '"' if quoted && characters.peek() == Some(&'"') => member.extend(characters.next()),
            '"' => quoted = !quoted,
            ',' | ')' if !quoted => members.push(std::mem::take(&mut member)),
            ']' if !quoted && is_range => members.push(std::mem::take(&mut member)),
            _ => member.push(character),
        }
    }
    members
}

/// The elements of an array in text form.
fn elements(text: &str) -> Vec<String> {
    let (mut elements, mut element, mut quoted) = (Vec::new(), String::new(), false);
    let mut characters = text.chars().skip_while(|character| *character != '{');
    while let Some(character) = characters.next() {
        match character {
            '\\' => element.extend(characters.next()),
            '"' => quoted = !quoted,
            '{' | '}' | ',' if !quoted => elements.push(std::mem::take(&mut element)),
            ' ' if !quoted && element.is_empty() => {}
            _ => element.push(character),
        }
    }
    elements.retain(|element| !element.eq_ignore_ascii_case("null"));
    elements
}

#[cfg(test)]
mod tests {
    use super::*;

    fn fitted(text: &str, ty: Type, modifier: i32) -> Option<String> {
        let mut text = text.to_owned();
        let around = if text.starts_with('[') { "r" } else { "a" };
        let target = ValueTarget { name: "c".into(), ty, modifier, around: around.into(), fields: Vec::new() };
        fit(&mut text, &target, 1).ok().map(|()| text)
    }

    #[test]
    fn text_that_a_column_would_change_is_refused() {
        let numeric = |scale: i32| (10 << 16 | scale & 0x7ff) + 4;
        let cases: [(Type, i32, &[&str], &[&str]); 11] = [
            (Type::NUMERIC, numeric(2), &["1.20", "0", "NaN", "{1.5, NULL}"], &["1.239", "1e-3", "{1, \"1.239\"}"]),
            (Type::NUMERIC, numeric(-2), &["1200", "0"], &["1250"]),
            (Type::MONEY, 2, &["$1,200.50"], &["$1.005"]),
            (Type::FLOAT4, -1, &["0.1", "0.10000000149011612", "-0.0", "NaN"], &["1234567.891", "1e-300", "16777217"]),
            (Type::FLOAT8, -1, &["0.1", "0.10000000000000001", "5e-324"], &["9007199254740993"]),
            (Type::VARCHAR, 3 + 4, &["äb ", "abc"], &["abc "]),
            (
                Type::DATE,
                -1,
                &["2026-03-04", "2026-03-04T00:00:00.000Z", "March 4, 2026", "4.3.2026", "infinity"],
                &["2026-03-04 15:16", "20260304T151617", "20260304 151617", "[2026-03-04 01:00,)"],
            ),
            (Type::TIME, 0, &["15:16:17", "3:16 PM"], &["15:16:17.5", "2026-03-04 15:16:17", "15:16:17+02"]),
            (
                Type::TIMESTAMP,
                -1,
                &["2026-03-04 15:16:17.123456", "Wed Mar 4 15:16:17 2026", "2026-03-04 15:16 UTC"],
                &["2026-03-04 15:16:17.1234567", "2026-03-04 15:16 PST", "03/04/2026 15:16-08"],
            ),
            (Type::INTERVAL, -1, &["1 day 02:03:04.5", "P1DT2H"], &["0.0000001 seconds"]),
            (Type::INTERVAL, 1 << 3 << 16 | 0xffff, &["3 days", "1 mon 00:00"], &["1 day 2 hours", "1 day 00:01"]),
        ];
        for (ty, modifier, kept, changed) in cases {
            for text in kept {
                assert_eq!(fitted(text, ty.clone(), modifier).as_deref(), Some(*text), "{ty}");
            }
            for text in changed {
                assert_eq!(fitted(text, ty.clone(), modifier), None, "{ty} {text}");
            }
        }
    }

    #[test]
    fn an_offset_is_converted_for_a_timestamp_without_time_zone() {
        assert_eq!(fitted("2026-03-04 15:00:00+02", Type::TIMESTAMP, -1).unwrap(), "2026-03-04T13:00:00Z");
    }
}
