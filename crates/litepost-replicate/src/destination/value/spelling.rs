//! One spelling for each boolean, decimal, UUID and JSON value.

use std::collections::BTreeMap;
use std::fmt;

use serde::de::{Deserializer as _, MapAccess, Visitor};
use serde_json::value::RawValue;

use super::ConversionError;

/// PostgreSQL's `numeric` has room for any number whose exponent is within this limit.
const MAX_EXPONENT: u64 = 16_000;
const MAX_JSON_DEPTH: usize = 128;
const NOT_JSON: &str = "the value is not valid JSON";

/// A decimal number without exponent, leading zeros or trailing fractional zeros.
pub(super) fn normalize_decimal(text: &str) -> Option<String> {
    let (mantissa, exponent) = text.split_once(['e', 'E']).unwrap_or((text, "0"));
    let exponent: i64 = exponent.parse().ok().filter(|exponent: &i64| exponent.unsigned_abs() <= MAX_EXPONENT)?;
    let (sign, unsigned) = mantissa.strip_prefix('-').map_or(("", mantissa), |rest| ("-", rest));
    let (whole, fraction) = unsigned.split_once('.').unwrap_or((unsigned, ""));
    let all_digits = format!("{whole}{fraction}");
    if all_digits.is_empty() || !all_digits.bytes().all(|byte| byte.is_ascii_digit()) {
        return None;
    }

    let significant = all_digits.trim_start_matches('0');
    // The number of digits before the decimal point; negative if zeros follow the point.
    let point_position = i64::try_from(significant.len()).ok()? - i64::try_from(fraction.len()).ok()? + exponent;
    let digits = significant.trim_end_matches('0');
    let point_distance = usize::try_from(point_position.unsigned_abs()).ok()?;

    Some(match () {
        () if digits.is_empty() => "0".into(),
        () if point_position <= 0 => format!("{sign}0.{}{digits}", "0".repeat(point_distance)),
        () if point_distance >= digits.len() => format!("{sign}{digits}{}", "0".repeat(point_distance - digits.len())),
        () => format!("{sign}{}.{}", &digits[..point_distance], &digits[point_distance..]),
    })
}

/// Rounds the result of [`normalize_decimal`] to `scale` places. A tie goes away from zero, or to the even digit.
pub(super) fn round_decimal(number: &str, scale: usize, ties_to_even: bool) -> Option<String> {
    let Some((whole, fraction)) = number.split_once('.').filter(|(_, fraction)| fraction.len() > scale) else {
        return Some(number.to_owned());
    };
    let (sign, whole) = whole.strip_prefix('-').map_or(("", whole), |rest| ("-", rest));
    let (kept_digits, dropped_digits) = fraction.split_at(scale);

    // The leading zero takes the carry if all digits are nines. The dropped digits compare as a fraction does.
    let mut digits = format!("0{whole}{kept_digits}").into_bytes();
    let rounds_down = dropped_digits < "5" || (ties_to_even && dropped_digits == "5" && digits.last()? % 2 == 0);
    if !rounds_down {
        let carry_index = digits.iter().rposition(|digit| *digit != b'9')?;
        digits[carry_index] += 1;
        digits[carry_index + 1..].fill(b'0');
    }

    normalize_decimal(&format!("{sign}{}e-{scale}", String::from_utf8(digits).ok()?))
}

pub(super) fn parse_boolean(text: &str) -> Option<bool> {
    match text.to_ascii_lowercase().as_str() {
        "t" | "true" => Some(true),
        "f" | "false" => Some(false),
        _ => None,
    }
}

/// A UUID in lower case with hyphens, from 32 hexadecimal digits with or without them.
pub(super) fn normalize_uuid(text: &str) -> Option<String> {
    let is_hyphenated = text.len() == 36 && [8, 13, 18, 23].iter().all(|index| text.as_bytes()[*index] == b'-');
    let hex = if is_hyphenated { text.replace('-', "") } else { text.to_owned() }.to_ascii_lowercase();
    (hex.len() == 32 && hex.bytes().all(|byte| byte.is_ascii_hexdigit()))
        .then(|| [&hex[..8], &hex[8..12], &hex[12..16], &hex[16..20], &hex[20..]].join("-"))
}

pub(super) fn check_json(text: &str) -> Result<&RawValue, ConversionError> {
    serde_json::from_str(text).map_err(|_| NOT_JSON.into())
}

/// JSON with sorted keys and plain numbers. Fails for what a binary JSON type refuses, and for a repeated key
/// unless `allows_repeated_keys` is set.
pub(super) fn normalize_json(text: &str, allows_repeated_keys: bool) -> Result<String, ConversionError> {
    let mut out = String::new();
    let valid_json = check_json(text)?.get();
    let depth = 0;
    write_json(valid_json, depth, allows_repeated_keys, &mut out)?;
    Ok(out)
}

/// Appends the valid JSON value `text`, with sorted keys and plain numbers. Its first byte tells its type.
fn write_json(text: &str, depth: usize, allows_repeated_keys: bool, out: &mut String) -> Result<(), ConversionError> {
    if depth > MAX_JSON_DEPTH {
        return Err(format!("the JSON is nested more than {MAX_JSON_DEPTH} levels deep").into());
    }

    match text.as_bytes().first() {
        Some(b'{') => {
            let members =
                serde_json::Deserializer::from_str(text).deserialize_map(JsonMembersVisitor).map_err(|_| NOT_JSON)?;
            let member_count = members.len();
            let sorted_members: BTreeMap<String, &RawValue> = members.into_iter().collect();
            if sorted_members.len() < member_count && !allows_repeated_keys {
                return Err("the JSON repeats a key, and the type would keep only one".into());
            }

            out.push('{');
            for (index, (key, value)) in sorted_members.into_iter().enumerate() {
                out.push_str(if index > 0 { "," } else { "" });
                write_string(&key, out)?;
                out.push(':');
                write_json(value.get(), depth + 1, allows_repeated_keys, out)?;
            }
            out.push('}');
        }
        Some(b'[') => {
            out.push('[');
            for (index, item) in serde_json::from_str::<Vec<&RawValue>>(text).map_err(|_| NOT_JSON)?.iter().enumerate()
            {
                out.push_str(if index > 0 { "," } else { "" });
                write_json(item.get(), depth + 1, allows_repeated_keys, out)?;
            }
            out.push(']');
        }
        Some(b'"') => write_string(&serde_json::from_str::<String>(text).map_err(|_| NOT_JSON)?, out)?,
        Some(b't' | b'f' | b'n') => out.push_str(text),
        _ => out.push_str(&normalize_decimal(text).ok_or("a number in the JSON is out of range")?),
    }
    Ok(())
}

fn write_string(text: &str, out: &mut String) -> Result<(), ConversionError> {
    if text.contains('\0') {
        return Err("the JSON contains \\u0000, which the type cannot hold".into());
    }
    out.push_str(&serde_json::to_string(text).map_err(|_| NOT_JSON)?);
    Ok(())
}

/// Reads an object's members, including repeated ones.
struct JsonMembersVisitor;

impl<'de> Visitor<'de> for JsonMembersVisitor {
    type Value = Vec<(String, &'de RawValue)>;

    fn expecting(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.write_str("an object")
    }

    fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<Self::Value, A::Error> {
        std::iter::from_fn(|| map.next_entry().transpose()).collect()
    }
}
