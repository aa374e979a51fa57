//! PostgreSQL's arrays. Applications store them in SQLite as JSON, or as PostgreSQL's own literals.

use std::fmt::Write as _;

use serde_json::value::RawValue;

use super::{ColumnCodec, ConversionError, TargetValue, TypeKind, spelling};
use crate::table::SourceValue;

const NOT_AN_ARRAY: &str = "the value is neither a JSON array nor an array literal";
/// PostgreSQL's limit.
const DIMENSIONS_MAX: usize = 6;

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

    /// The server refuses most irregular arrays, and some versions reshape the others.
    fn finish(self) -> Result<String, ConversionError> {
        if self.outline == "{}" || dimensions(&self.outline, 0).is_some_and(|(_, rest)| rest.is_empty()) {
            return Ok(self.text);
        }
        Err("the array is malformed, or its inner arrays are empty or differ in size".into())
    }
}

/// The lengths of the array or element at the start of `outline`, and what follows it. `None` unless it is rectangular.
fn dimensions(outline: &str, depth: usize) -> Option<(Vec<usize>, &str)> {
    if let Some(rest) = outline.strip_prefix('x') {
        return Some((Vec::new(), rest));
    }
    let inside = outline.strip_prefix('{').filter(|_| depth < DIMENSIONS_MAX)?;
    let (mut lengths, mut rest) = dimensions(inside, depth + 1)?;
    let mut count = 1;
    while let Some(next) = rest.strip_prefix(',') {
        rest = dimensions(next, depth + 1).filter(|(others, _)| *others == lengths)?.1;
        count += 1;
    }
    lengths.push(count);
    Some((lengths, rest.strip_prefix('}')?))
}

/// The literal for `text`. Equal arrays get the same literal.
pub(super) fn literal(text: &str, element: &ColumnCodec) -> Result<String, ConversionError> {
    let mut out = ArrayLiteralWriter::default();
    if text.starts_with('{') {
        let read = |item: String| match item.strip_prefix(r"\x").and_then(|digits| hex::decode(digits).ok()) {
            Some(bytes) if matches!(element.kind, TypeKind::Bytes { .. }) => SourceValue::Blob(bytes),
            _ => SourceValue::Text(item.into()),
        };
        from_literal(text, element, &read, &mut out)?;
    } else {
        from_json(text, element, 1, &mut out)?;
    }
    out.finish()
}

/// The same for a literal that PostgreSQL has written, whose elements are already rounded and have its time zone offsets.
pub(super) fn stored(text: &str, element: &ColumnCodec) -> Option<String> {
    let (mut out, element) = (ArrayLiteralWriter::default(), &ColumnCodec { zone: None, ..element.clone() });
    from_literal(text, element, &|item| element.read(SourceValue::Text(item.into())), &mut out).ok()?;
    Some(out.text)
}

fn from_json(
    text: &str,
    element: &ColumnCodec,
    depth: usize,
    out: &mut ArrayLiteralWriter,
) -> Result<(), ConversionError> {
    let items: Vec<&RawValue> = serde_json::from_str(text).map_err(|_| NOT_AN_ARRAY)?;
    out.push('{');
    for (at, item) in items.iter().map(|item| item.get()).enumerate() {
        if at > 0 {
            out.push(',');
        }
        let value = match item.as_bytes().first() {
            Some(b'n') => SourceValue::Null,
            _ if matches!(element.kind, TypeKind::Json { .. }) => SourceValue::Text(item.into()),
            Some(b'[') if depth < DIMENSIONS_MAX => {
                from_json(item, element, depth + 1, out)?;
                continue;
            }
            Some(b'[' | b'{') => return Err("an element of the array is not a single value".into()),
            Some(b'"') => SourceValue::Text(serde_json::from_str::<String>(item).map_err(|_| NOT_AN_ARRAY)?.into()),
            _ => SourceValue::Text(item.into()),
        };
        write_element(&value, element, out)?;
    }
    out.push('}');
    Ok(())
}

fn from_literal(
    text: &str,
    element: &ColumnCodec,
    read: &dyn Fn(String) -> SourceValue,
    out: &mut ArrayLiteralWriter,
) -> Result<(), ConversionError> {
    let mut chars = text.chars().peekable();
    while let Some(first) = chars.next() {
        let mut item = String::new();
        match first {
            '{' | '}' | ',' => out.push(first),
            _ if first.is_ascii_whitespace() => {}
            '"' => {
                loop {
                    match chars.next().ok_or(NOT_AN_ARRAY)? {
                        '"' => break,
                        '\\' => item.extend(chars.next()),
                        other => item.push(other),
                    }
                }
                write_element(&read(item), element, out)?;
            }
            _ => {
                item.push(first);
                item.extend(std::iter::from_fn(|| chars.next_if(|next| !matches!(next, '}' | ','))));
                let value = match item.trim_ascii_end() {
                    item if item.contains(['\\', '"', '{']) => return Err(NOT_AN_ARRAY.into()),
                    item if item.eq_ignore_ascii_case("null") => SourceValue::Null,
                    item => read(item.to_owned()),
                };
                write_element(&value, element, out)?;
            }
        }
    }
    Ok(())
}

fn write_element(
    value: &SourceValue,
    element: &ColumnCodec,
    out: &mut ArrayLiteralWriter,
) -> Result<(), ConversionError> {
    out.outline.push('x');
    let out = &mut out.text;
    let _ = match element.convert(value).map_err(|reason| format!("in the array, {reason}"))? {
        TargetValue::Null => out.write_str("NULL"),
        TargetValue::Integer(number) => write!(out, "{number}"),
        TargetValue::Real(number) => write!(out, "{number:?}"),
        TargetValue::Decimal(digits) => out.write_str(&digits),
        TargetValue::Text(text) => {
            let is_binary = element.kind == TypeKind::Json { binary: true };
            let text = if is_binary { spelling::json(&text, true)?.into() } else { text };
            write!(out, "\"{}\"", text.replace('\\', r"\\").replace('"', "\\\""))
        }
        TargetValue::Bytes(bytes) | TargetValue::InvalidText(bytes) => write!(out, r#""\\x{}""#, hex::encode(bytes)),
    };
    Ok(())
}
