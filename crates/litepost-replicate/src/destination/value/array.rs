//! PostgreSQL's arrays. Applications store them in SQLite as JSON, or as PostgreSQL's own literals.

use std::fmt::Write as _;

use serde_json::value::RawValue;

use super::{ColumnCodec, ConversionError, TargetValue, TypeKind, spelling};
use crate::table::SourceValue;

const NOT_AN_ARRAY: &str = "the value is neither a JSON array nor an array literal";
/// PostgreSQL's limit.
const MAX_DIMENSIONS: usize = 6;

#[derive(Default)]
struct ArrayLiteralWriter {
    text: String,
    /// The same with an `x` for each element.
    outline: String,
}

impl ArrayLiteralWriter {
    fn push(&mut self, punctuation: char) {
        self.text.push(punctuation);
        self.outline.push(punctuation);
    }

    /// Returns the literal if the array is rectangular. The server refuses most irregular arrays, and some versions
    /// reshape the others.
    fn finish(self) -> Result<String, ConversionError> {
        if self.outline == "{}" || parse_dimensions(&self.outline, 0).is_some_and(|(_, rest)| rest.is_empty()) {
            return Ok(self.text);
        }
        Err("the array is malformed, or its inner arrays are empty or differ in size".into())
    }
}

/// Parses the array or element at the start of an `outline` such as `{{x,x},{x,x}}`. Returns its lengths, innermost
/// first, and the remaining text. `None` unless it is rectangular.
fn parse_dimensions(outline: &str, depth: usize) -> Option<(Vec<usize>, &str)> {
    if let Some(rest) = outline.strip_prefix('x') {
        return Some((Vec::new(), rest));
    }

    let inside = outline.strip_prefix('{').filter(|_| depth < MAX_DIMENSIONS)?;
    let (mut lengths, mut rest) = parse_dimensions(inside, depth + 1)?;
    let mut count = 1;
    while let Some(next) = rest.strip_prefix(',') {
        (_, rest) = parse_dimensions(next, depth + 1).filter(|(sibling_lengths, _)| *sibling_lengths == lengths)?;
        count += 1;
    }

    lengths.push(count);
    Some((lengths, rest.strip_prefix('}')?))
}

/// Converts a JSON array or an array literal to PostgreSQL's literal. Equal arrays get the same literal.
pub(super) fn to_literal(text: &str, element_codec: &ColumnCodec) -> Result<String, ConversionError> {
    let mut out = ArrayLiteralWriter::default();
    if text.starts_with('{') {
        let parse_element = |item: String| match item.strip_prefix(r"\x").and_then(|digits| hex::decode(digits).ok()) {
            Some(bytes) if matches!(element_codec.kind, TypeKind::Bytes { .. }) => SourceValue::Blob(bytes),
            _ => SourceValue::Text(item.into()),
        };
        write_literal_array(text, element_codec, &parse_element, &mut out)?;
    } else {
        let depth = 1;
        write_json_array(text, element_codec, depth, &mut out)?;
    }
    out.finish()
}

/// Normalises a literal that PostgreSQL has written, whose elements are already rounded and have its time zone offsets.
pub(super) fn normalize_stored(text: &str, element_codec: &ColumnCodec) -> Option<String> {
    let mut out = ArrayLiteralWriter::default();
    let element_codec = &ColumnCodec { zone: None, ..element_codec.clone() };
    write_literal_array(
        text,
        element_codec,
        &|item| element_codec.parse_stored(SourceValue::Text(item.into())),
        &mut out,
    )
    .ok()?;
    Some(out.text)
}

/// Writes the JSON array `text` as a PostgreSQL array literal.
fn write_json_array(
    text: &str,
    element_codec: &ColumnCodec,
    depth: usize,
    out: &mut ArrayLiteralWriter,
) -> Result<(), ConversionError> {
    let items: Vec<&RawValue> = serde_json::from_str(text).map_err(|_| NOT_AN_ARRAY)?;

    out.push('{');
    for (index, item) in items.iter().map(|item| item.get()).enumerate() {
        if index > 0 {
            out.push(',');
        }

        // The first byte of a JSON value tells its type: `n` starts `null`.
        let value = match item.as_bytes().first() {
            Some(b'n') => SourceValue::Null,
            _ if matches!(element_codec.kind, TypeKind::Json { .. }) => SourceValue::Text(item.into()),
            Some(b'[') if depth < MAX_DIMENSIONS => {
                write_json_array(item, element_codec, depth + 1, out)?;
                continue;
            }
            Some(b'[' | b'{') => return Err("an element of the array is not a single value".into()),
            Some(b'"') => SourceValue::Text(serde_json::from_str::<String>(item).map_err(|_| NOT_AN_ARRAY)?.into()),
            _ => SourceValue::Text(item.into()),
        };
        write_element(&value, element_codec, out)?;
    }
    out.push('}');
    Ok(())
}

/// Copies the PostgreSQL array literal `text` to `out`, converting each quoted or unquoted element.
fn write_literal_array(
    text: &str,
    element_codec: &ColumnCodec,
    parse_element: &dyn Fn(String) -> SourceValue,
    out: &mut ArrayLiteralWriter,
) -> Result<(), ConversionError> {
    let mut chars = text.chars().peekable();
    while let Some(first_char) = chars.next() {
        let mut item = String::new();
        match first_char {
            '{' | '}' | ',' => out.push(first_char),
            _ if first_char.is_ascii_whitespace() => {}
            '"' => {
                loop {
                    match chars.next().ok_or(NOT_AN_ARRAY)? {
                        '"' => break,
                        '\\' => item.extend(chars.next()),
                        other => item.push(other),
                    }
                }
                write_element(&parse_element(item), element_codec, out)?;
            }
            _ => {
                item.push(first_char);
                item.extend(std::iter::from_fn(|| chars.next_if(|next| !matches!(next, '}' | ','))));
                let value = match item.trim_ascii_end() {
                    item if item.contains(['\\', '"', '{']) => return Err(NOT_AN_ARRAY.into()),
                    item if item.eq_ignore_ascii_case("null") => SourceValue::Null,
                    item => parse_element(item.to_owned()),
                };
                write_element(&value, element_codec, out)?;
            }
        }
    }
    Ok(())
}

/// Converts `value` to the array's element type, and appends it in the syntax of a PostgreSQL array literal.
fn write_element(
    value: &SourceValue,
    element_codec: &ColumnCodec,
    out: &mut ArrayLiteralWriter,
) -> Result<(), ConversionError> {
    // The outline has an `x` for each element, and is later used to check the array's shape.
    out.outline.push('x');
    let out = &mut out.text;

    let _ = match element_codec.convert(value).map_err(|reason| format!("in the array, {reason}"))? {
        TargetValue::Null => out.write_str("NULL"),
        TargetValue::Integer(number) => write!(out, "{number}"),
        TargetValue::Real(number) => write!(out, "{number:?}"),
        TargetValue::Decimal(digits) => out.write_str(&digits),
        TargetValue::Text(text) => {
            // `jsonb` does not keep the spelling, so equal values are given the same one. `convert` has already checked
            // for repeated keys.
            let is_jsonb = element_codec.kind == TypeKind::Json { binary: true };
            let allows_repeated_keys = true;
            let text = if is_jsonb { spelling::normalize_json(&text, allows_repeated_keys)?.into() } else { text };
            write!(out, "\"{}\"", text.replace('\\', r"\\").replace('"', "\\\""))
        }
        TargetValue::Bytes(bytes) | TargetValue::InvalidText(bytes) => write!(out, r#""\\x{}""#, hex::encode(bytes)),
    };
    Ok(())
}
