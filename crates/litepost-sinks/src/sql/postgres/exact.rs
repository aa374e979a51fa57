//! Refuses text that a PostgreSQL column would accept and silently change.
//!
//! Called for every parameter that a statement stores unchanged, after it is encoded, so a tagged value and its plain text are
//! judged alike. Invariant: text that is not understood here is left to the server, which refuses what it cannot read.

use jiff::Timestamp;
use litepost_core::Rejection;
use litepost_sql::dialect::ColumnRef;
use tokio_postgres::types::Type;

use crate::sql::shared::{DecimalNumber, INVALID_PARAMETER_VALUE};

/// Digits of a second that the server keeps at most.
const SECOND_DIGITS_MAX: i32 = 6;
/// Bytes of a `name`.
const NAME_BYTES_MAX: usize = 63;
/// The modifier of a `varchar` or a `numeric` is stored with this added.
const MODIFIER_OFFSET: i32 = 4;

/// A column, a field of a composite value, or an argument of a procedure.
#[derive(Clone, Debug)]
pub(super) struct ValueTarget {
    pub(super) name: String,
    /// Without any domain, array or range around it.
    pub(super) ty: Type,
    /// The type modifier, or -1. For `money`, the digits after the decimal point.
    pub(super) modifier: i32,
    /// What is around `ty`, outermost first: `a` for an array, `r` for a range.
    pub(super) containers: String,
    /// The fields of a composite `ty`.
    pub(super) fields: Vec<ValueTarget>,
}

impl ValueTarget {
    /// The field that `path` leads to, also in the elements of an array.
    pub(super) fn field(&self, path: &[ColumnRef]) -> Option<Self> {
        let Some((first, rest)) = path.split_first() else { return Some(self.clone()) };
        let field = match first {
            ColumnRef::At(index) => self.fields.get(*index),
            ColumnRef::Named(name) => self.fields.iter().find(|field| field.name == *name),
        };
        let field = field?.field(rest)?;
        Some(Self { name: format!("{}.{}", self.name, field.name), ..field })
    }
}

/// Refuses the text of parameter `position` (from 1) if `target` would change it. An RFC 3339 text for a `timestamp` is
/// converted to UTC, like a tagged timestamp.
pub(super) fn require_exact_fit(text: &mut String, target: &ValueTarget, position: usize) -> Result<(), Rejection> {
    if target.ty == Type::TIMESTAMP
        && let Ok(instant) = text.trim().parse::<Timestamp>()
    {
        *text = instant.to_string();
    }

    let check_result = check_nested(text, &target.containers, target);
    check_result.map_err(|change| {
        let message = format!(
            "parameter {position}: the column {} would {change}; if that is intended, convert it in the statement, as in \
             round(?, 2) or CAST(? AS date)",
            target.name
        );
        Rejection::new(INVALID_PARAMETER_VALUE, message)
    })
}

/// Checks a value and everything in it. `containers` lists what is around the target's type, outermost first: `a` for
/// an array, `r` for a range. For an array, the value may also be one element.
fn check_nested(text: &str, containers: &str, target: &ValueTarget) -> Result<(), String> {
    // An array may begin with its bounds, as in `[0:1]={1,2}`.
    let trimmed = text.trim_start();
    let is_array_literal = || trimmed.starts_with('{') || trimmed.starts_with('[') && trimmed.contains("={");

    let parts = match containers.as_bytes().first() {
        Some(b'a') if is_array_literal() => split_array_elements(text),
        Some(b'a') => return check_nested(text, &containers[1..], target),
        Some(_) => split_members(text),
        None if target.fields.is_empty() => return check_scalar(text, target),
        None => {
            let mut fields = split_members(text).into_iter().zip(&target.fields);
            return fields.try_for_each(|(text, field)| check_nested(&text, &field.containers, field));
        }
    };
    parts.iter().try_for_each(|part| check_nested(part, &containers[1..], target))
}

/// Checks a single value. The error says what the column would do to it, such as "round …".
fn check_scalar(text: &str, target: &ValueTarget) -> Result<(), String> {
    // PostgreSQL's type modifier encodes a declared length, precision or scale, and is -1 without one. That of
    // `varchar` and `numeric` has an offset added. For `money`, this field holds the currency's decimal places.
    let modifier = target.modifier;
    let max_chars = || usize::try_from(modifier - MODIFIER_OFFSET).unwrap_or(usize::MAX);

    match target.ty {
        Type::NUMERIC if modifier >= MODIFIER_OFFSET => {
            // The scale has eleven bits, one of them its sign.
            let scale = (((modifier - MODIFIER_OFFSET) & 0x7ff) ^ 0x400) - 0x400;
            check_scale(text, scale)
        }
        Type::MONEY => {
            let amount = text.replace(|c: char| !c.is_ascii_digit() && !".eE-".contains(c), "");
            check_scale(&amount, modifier)
        }
        // The same parameter may also be used where it has a wider type.
        Type::INT2 | Type::INT4 | Type::INT8 if text.contains(['.', 'e', 'E']) => check_scale(text, 0),
        Type::FLOAT4 => check_float(text, text.trim().parse::<f32>().map(f64::from).ok()),
        Type::FLOAT8 => check_float(text, text.trim().parse().ok()),
        // The server cuts excess spaces silently, and refuses other excess characters itself.
        Type::VARCHAR if text.ends_with(' ') && text.chars().count() > max_chars() => {
            Err(format!("cut the text to {} characters", max_chars()))
        }
        Type::NAME if text.len() > NAME_BYTES_MAX => Err(format!("cut the text to {NAME_BYTES_MAX} bytes")),
        Type::CHAR if text.len() > 1 => Err("cut the text to one byte".to_owned()),
        Type::DATE | Type::TIME | Type::TIMETZ | Type::TIMESTAMP | Type::TIMESTAMPTZ => {
            check_fractional_seconds(text, if modifier < 0 { SECOND_DIGITS_MAX } else { modifier })?;
            check_date_time_parts(text, &target.ty)
        }
        Type::INTERVAL => check_interval(text, modifier),
        _ => Ok(()),
    }
}

/// Refuses a number with too many digits after the decimal point.
fn check_scale(text: &str, max_fraction_digits: i32) -> Result<(), String> {
    // `digits` are the significant ones, so zero has none. `point` is the decimal point's position among them.
    let fraction_digits = |number: &DecimalNumber| digit_count(number).saturating_sub(number.point);
    match DecimalNumber::read(text) {
        Some(number) if !number.digits.is_empty() && fraction_digits(&number) > max_fraction_digits => {
            Err(format!("round {text} to {max_fraction_digits} digits after the decimal point"))
        }
        _ => Ok(()),
    }
}

fn digit_count(number: &DecimalNumber) -> i32 {
    i32::try_from(number.digits.len()).unwrap_or(i32::MAX)
}

/// Refuses a number unless `stored_float` prints as that number, in its shortest form or with as many digits.
fn check_float(text: &str, stored_float: Option<f64>) -> Result<(), String> {
    /// A float's exact decimal expansion is never longer.
    const DIGITS_MAX: usize = 800;

    let (Some(number), Some(stored_float)) = (DecimalNumber::read(text), stored_float) else { return Ok(()) };
    let precision = number.digits.len().clamp(1, DIGITS_MAX) - 1;
    let equals_number = |printed: String| DecimalNumber::read(&printed).as_ref() == Some(&number);
    if equals_number(format!("{stored_float:e}")) || equals_number(format!("{stored_float:.precision$e}")) {
        Ok(())
    } else {
        Err(format!("round {text} to the nearest float"))
    }
}

fn check_fractional_seconds(text: &str, max_fraction_digits: i32) -> Result<(), String> {
    let time = split_time(text).map_or("", |(_, time, _)| time);
    let fraction = time.split_once('.').map_or("", |(_, fraction)| fraction.trim_end_matches('0'));
    if i32::try_from(fraction.len()).is_ok_and(|digits| digits <= max_fraction_digits) {
        Ok(())
    } else {
        Err(format!("round {text} to {max_fraction_digits} digits of a second"))
    }
}

/// Refuses a date, time of day or time zone that `ty` does not have, because the server would ignore it.
fn check_date_time_parts(text: &str, ty: &Type) -> Result<(), String> {
    let Some((date_part, time, suffix)) = split_time(text) else { return Ok(()) };
    let suffix = suffix.to_ascii_lowercase();
    let has_nonzero_digit = |text: &str| text.contains(|c: char| ('1'..='9').contains(&c));

    // A zone is an offset other than zero, or a name other than UTC.
    let mut words = suffix.split(|c: char| !c.is_ascii_alphabetic());
    let has_zone = suffix.split_once(['+', '-']).is_some_and(|(_, offset)| has_nonzero_digit(offset))
        || words.any(|word| !["", "am", "pm", "ad", "bc", "z", "utc", "gmt"].contains(&word));

    let lost_part = match *ty {
        Type::DATE if has_nonzero_digit(time) => "time of day",
        Type::TIME | Type::TIMETZ if has_nonzero_digit(date_part) => "date",
        Type::DATE | Type::TIME | Type::TIMESTAMP if has_zone => "time zone",
        _ => return Ok(()),
    };
    Err(format!("drop the {lost_part} of {text}"))
}

/// The text before the time of day, the time, and the text after it.
fn split_time(text: &str) -> Option<(&str, &str, &str)> {
    let is_time_char = |c: char| c.is_ascii_digit() || c == ':' || c == '.';

    // ISO 8601's basic format has no colons: 20260304T151617.
    let lowercase_bit = 0x20;
    let is_t_between_digits =
        |bytes: &[u8]| bytes[0].is_ascii_digit() && bytes[1] | lowercase_bit == b't' && bytes[2].is_ascii_digit();
    let last_date_digit = text.as_bytes().windows(3).position(is_t_between_digits);
    let start = match (last_date_digit, text.find(':')) {
        (Some(index), _) => index + 2,
        (None, Some(colon)) => text[..colon].trim_end_matches(|c: char| c.is_ascii_digit()).len(),
        (None, None) => {
            let (date, rest) = text.split_once(' ')?;
            let starts_with_digits =
                |part: &str, count: usize| part.bytes().take_while(u8::is_ascii_digit).count() == count;
            let is_date = date.contains('-') || starts_with_digits(date, 8);
            let is_time = starts_with_digits(rest, 6) || starts_with_digits(rest, 4);
            (is_date && is_time).then_some(date.len() + 1)?
        }
    };

    let end = text[start..].find(|c| !is_time_char(c)).map_or(text.len(), |length| start + length);
    Some((&text[..start], &text[start..end], &text[end..]))
}

/// Refuses an interval that is more precise than its column.
/// The modifier of an interval holds its precision and, above it, a bit for each field that it keeps.
fn check_interval(text: &str, modifier: i32) -> Result<(), String> {
    /// From the largest: the field's bit, and how its unit begins.
    const FIELDS: [(i32, &[&str]); 6] = [
        (2, &["y"]),
        (1, &["mon"]),
        (3, &["d", "w"]),
        (10, &["h"]),
        (11, &["min"]),
        (12, &["s", "ms", "millis", "us", "micros"]),
    ];
    const HOUR_FIELD: usize = 3;

    let precision = (modifier & 0xffff).min(SECOND_DIGITS_MAX);
    check_fractional_seconds(text, precision)?;
    let kept_field_bits = modifier >> 16;
    let smallest_kept_field =
        FIELDS.iter().rposition(|(bit, _)| kept_field_bits & (1 << bit) != 0).unwrap_or(FIELDS.len());

    // Collect each amount with the index of its field: from `1:02:03`, and from pairs such as `5 days`.
    let clock_parts = split_time(text).map_or("", |(_, time, _)| time).split(':');
    let mut amounts: Vec<(usize, &str)> = (HOUR_FIELD..).zip(clock_parts).collect();
    let words: Vec<String> = text.split_whitespace().map(str::to_ascii_lowercase).collect();
    for pair in words.windows(2) {
        let amount = pair[0].as_str();
        let unit = pair[1].as_str();
        let field = FIELDS.iter().position(|(_, prefixes)| prefixes.iter().any(|prefix| unit.starts_with(prefix)));
        amounts.extend(field.map(|field| (field, amount)));
        if unit.starts_with('s') {
            check_scale(amount, precision)?;
        }
    }

    // Zero, which has no significant digits, can be dropped.
    let is_lost = |(field, amount): &(usize, &str)| {
        *field > smallest_kept_field && DecimalNumber::read(amount).is_some_and(|number| !number.digits.is_empty())
    };
    if amounts.iter().any(is_lost) { Err(format!("drop the smaller fields of {text}")) } else { Ok(()) }
}

/// The fields of a composite value, or the bounds of a range, in text form. NULL is empty.
fn split_members(text: &str) -> Vec<String> {
    let mut members = Vec::new();
    let mut member = String::new();
    let mut is_in_quotes = false;
    let is_range = text.trim_end().ends_with(']');

    // Skip the opening bracket.
    let mut characters = text.trim().chars().skip(1).peekable();
    while let Some(character) = characters.next() {
        match character {
            '\\' => member.extend(characters.next()),
            '"' if is_in_quotes && characters.peek() == Some(&'"') => member.extend(characters.next()),
            '"' => is_in_quotes = !is_in_quotes,
            ',' | ')' if !is_in_quotes => members.push(std::mem::take(&mut member)),
            ']' if !is_in_quotes && is_range => members.push(std::mem::take(&mut member)),
            _ => member.push(character),
        }
    }
    members
}

/// The elements of an array in text form.
fn split_array_elements(text: &str) -> Vec<String> {
    let mut elements = Vec::new();
    let mut element = String::new();
    let mut is_in_quotes = false;

    let mut characters = text.chars().skip_while(|character| *character != '{');
    while let Some(character) = characters.next() {
        match character {
            '\\' => element.extend(characters.next()),
            '"' => is_in_quotes = !is_in_quotes,
            '{' | '}' | ',' if !is_in_quotes => elements.push(std::mem::take(&mut element)),
            ' ' if !is_in_quotes && element.is_empty() => {}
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
        let containers = if text.starts_with('[') { "r" } else { "a" };
        let target = ValueTarget { name: "c".into(), ty, modifier, containers: containers.into(), fields: Vec::new() };
        require_exact_fit(&mut text, &target, 1).ok().map(|()| text)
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
