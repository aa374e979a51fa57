//! One spelling for each boolean, decimal, UUID and JSON value.

use std::collections::BTreeMap;
use std::fmt;

use serde::de::{Deserializer as _, MapAccess, Visitor};
use serde_json::value::RawValue;

use super::ConversionError;

/// PostgreSQL's `numeric` has room for any number whose exponent is within this limit.
const EXPONENT_MAX: u64 = 16_000;
const DEPTH_MAX: usize = 128;
const NOT_JSON: &str = "the value is not valid JSON";

/// A decimal number without exponent, leading zeros or trailing fractional zeros.
pub(super) fn decimal(text: &str) -> Option<String> {
    let (mantissa, exponent) = text.split_once(['e', 'E']).unwrap_or((text, "0"));
    let exponent: i64 = exponent.parse().ok().filter(|exponent: &i64| exponent.unsigned_abs() <= EXPONENT_MAX)?;
    let (sign, unsigned) = mantissa.strip_prefix('-').map_or(("", mantissa), |rest| ("-", rest));
    let (whole, fraction) = unsigned.split_once('.').unwrap_or((unsigned, ""));
    let all = format!("{whole}{fraction}");
    if all.is_empty() || !all.bytes().all(|byte| byte.is_ascii_digit()) {
        return None;
    }
    let significant = all.trim_start_matches('0');
    // The number of digits before the decimal point; negative if zeros follow the point.
    let point = i64::try_from(significant.len()).ok()? - i64::try_from(fraction.len()).ok()? + exponent;
    let digits = significant.trim_end_matches('0');
    let distance = usize::try_from(point.unsigned_abs()).ok()?;
    Some(match () {
        () if digits.is_empty() => "0".into(),
        () if point <= 0 => format!("{sign}0.{}{digits}", "0".repeat(distance)),
        () if distance >= digits.len() => format!("{sign}{digits}{}", "0".repeat(distance - digits.len())),
        () => format!("{sign}{}.{}", &digits[..distance], &digits[distance..]),
    })
}

/// Rounds the result of [`decimal`] to `scale` places. A tie goes away from zero, or to the even digit.
pub(super) fn round(number: &str, scale: usize, ties_to_even: bool) -> Option<String> {
    let Some((whole, fraction)) = number.split_once('.').filter(|(_, fraction)| fraction.len() > scale) else {
        return Some(number.to_owned());
    };
    let (sign, whole) = whole.strip_prefix('-').map_or(("", whole), |rest| ("-", rest));
    let (kept, rest) = fraction.split_at(scale);
    let mut digits = format!("0{whole}{kept}").into_bytes();
    let stays = rest < "5" || (ties_to_even && rest == "5" && digits.last()? % 2 == 0);
    if !stays {
        let carry_ends = digits.iter().rposition(|digit| *digit != b'9')?;
        digits[carry_ends] += 1;
        digits[carry_ends + 1..].fill(b'0');
    }
    decimal(&format!("{sign}{}e-{scale}", String::from_utf8(digits).ok()?))
}

pub(super) fn boolean(text: &str) -> Option<bool> {
    match text.to_ascii_lowercase().as_str() {
        "t" | "true" => Some(true),
        "f" | "false" => Some(false),
        _ => None,
    }
}

/// A UUID in lower case with hyphens, from 32 hexadecimal digits with or without them.
pub(super) fn uuid(text: &str) -> Option<String> {
    let hyphenated = text.len() == 36 && [8, 13, 18, 23].iter().all(|at| text.as_bytes()[*at] == b'-');
    let hex = if hyphenated { text.replace('-', "") } else { text.to_owned() }.to_ascii_lowercase();
    (hex.len() == 32 && hex.bytes().all(|byte| byte.is_ascii_hexdigit()))
        .then(|| [&hex[..8], &hex[8..12], &hex[12..16], &hex[16..20], &hex[20..]].join("-"))
}

pub(super) fn check_json(text: &str) -> Result<&RawValue, ConversionError> {
    serde_json::from_str(text).map_err(|_| NOT_JSON.into())
}

/// JSON with sorted keys and plain numbers. Fails for what a binary JSON type refuses, and for a repeated key
/// unless `keeps_last` is set.
pub(super) fn json(text: &str, keeps_last: bool) -> Result<String, ConversionError> {
    let mut out = String::new();
    write_json(check_json(text)?.get(), 0, keeps_last, &mut out)?;
    Ok(out)
}

fn write_json(text: &str, depth: usize, keeps_last: bool, out: &mut String) -> Result<(), ConversionError> {
    if depth > DEPTH_MAX {
        return Err(format!("the JSON is nested more than {DEPTH_MAX} levels deep").into());
    }
    match text.as_bytes().first() {
        Some(b'{') => {
            let members =
                serde_json::Deserializer::from_str(text).deserialize_map(JsonMembersVisitor).map_err(|_| NOT_JSON)?;
            let count = members.len();
            let sorted: BTreeMap<String, &RawValue> = members.into_iter().collect();
            if sorted.len() < count && !keeps_last {
                return Err("the JSON repeats a key, and the type would keep only one".into());
            }
            out.push('{');
            for (at, (key, value)) in sorted.into_iter().enumerate() {
                out.push_str(if at > 0 { "," } else { "" });
                write_string(&key, out)?;
                out.push(':');
                write_json(value.get(), depth + 1, keeps_last, out)?;
            }
            out.push('}');
        }
        Some(b'[') => {
            out.push('[');
            for (at, item) in serde_json::from_str::<Vec<&RawValue>>(text).map_err(|_| NOT_JSON)?.iter().enumerate() {
                out.push_str(if at > 0 { "," } else { "" });
                write_json(item.get(), depth + 1, keeps_last, out)?;
            }
            out.push(']');
        }
        Some(b'"') => write_string(&serde_json::from_str::<String>(text).map_err(|_| NOT_JSON)?, out)?,
        Some(b't' | b'f' | b'n') => out.push_str(text),
        _ => out.push_str(&decimal(text).ok_or("a number in the JSON is out of range")?),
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
