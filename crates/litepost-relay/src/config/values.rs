//! The kinds of value a key can have: how each is read, how it is described, what the JSON Schema says of it.
//!
//! Used by the key tables in `keys.rs`. Invariant: a value out of its limits is refused with the limits in the
//! message; nothing is clamped in silence.

use serde_json::json;

use super::problem::quoted;
use super::reader::{TomlNode, TomlValue};
use crate::parse;

/// A type that a configuration key can have.
pub(crate) trait ValueKind: Sized {
    /// Reads it; the error says what was expected and found.
    fn read(node: &TomlNode) -> Result<Self, String>;
    /// Its JSON Schema; by default that of a non-empty string.
    fn schema() -> serde_json::Value {
        json!({"type": "string", "minLength": 1})
    }
    /// What the reference calls it.
    fn describe() -> String;
}

/// What is there, for a message: never the value of a variable.
pub(crate) fn found(node: &TomlNode) -> String {
    match &node.value {
        _ if node.resolved => "a value from a variable".into(),
        TomlValue::Text(text) => format!("the string {}", quoted(text)),
        TomlValue::Integer(number) => format!("the number {number}"),
        TomlValue::Float(number) => format!("the number {number}"),
        TomlValue::Bool(word) => format!("{word}"),
        TomlValue::Datetime(text) => format!("the time {text}"),
        TomlValue::Array(_) => "a list".into(),
        TomlValue::Table(_) => "a table".into(),
    }
}

/// The answer for a value of the wrong kind.
pub(crate) fn expected<T>(what: &str, node: &TomlNode) -> Result<T, String> {
    Err(format!("expected {what}, found {}", found(node)))
}

/// A whole number, also from a variable's text.
fn whole(node: &TomlNode) -> Option<i64> {
    match &node.value {
        TomlValue::Integer(number) => Some(*number),
        TomlValue::Text(text) if node.resolved => text.trim().parse().ok(),
        _ => None,
    }
}

/// A whole number within limits.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct BoundedCount<const MIN: i64, const MAX: i64>(pub i64);

impl<const MIN: i64, const MAX: i64> ValueKind for BoundedCount<MIN, MAX> {
    fn read(node: &TomlNode) -> Result<Self, String> {
        match whole(node) {
            Some(number) if (MIN..=MAX).contains(&number) => Ok(Self(number)),
            _ => expected(&Self::describe(), node),
        }
    }
    fn schema() -> serde_json::Value {
        json!({"type": "integer", "minimum": MIN, "maximum": MAX})
    }
    fn describe() -> String {
        if MAX == i64::MAX { format!("an integer, at least {MIN}") } else { format!("an integer from {MIN} to {MAX}") }
    }
}

/// A whole number from 1 on, or `"never"`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CountOrNever(pub Option<i64>);

impl ValueKind for CountOrNever {
    fn read(node: &TomlNode) -> Result<Self, String> {
        match (&node.value, whole(node)) {
            (TomlValue::Text(word), _) if word == "never" => Ok(Self(None)),
            (_, Some(number)) if number >= 1 => Ok(Self(Some(number))),
            _ => expected(&Self::describe(), node),
        }
    }
    fn schema() -> serde_json::Value {
        json!({"anyOf": [{"type": "integer", "minimum": 1}, {"const": "never"}]})
    }
    fn describe() -> String {
        "a positive integer or \"never\"".into()
    }
}

/// A duration in milliseconds: a number of seconds, or text such as `"250ms"`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DurationMs<const MIN_MS: i64>(pub i64);

/// The longest duration a key accepts: 100 years, far from any overflow.
const LONGEST_MS: i64 = 100 * 365 * 86_400_000;

impl<const MIN_MS: i64> ValueKind for DurationMs<MIN_MS> {
    fn read(node: &TomlNode) -> Result<Self, String> {
        let ms = match &node.value {
            TomlValue::Integer(seconds) => seconds.checked_mul(1_000),
            TomlValue::Float(seconds) => parse::round_to_i64(*seconds * 1_000.0),
            TomlValue::Text(text) => parse_duration(text),
            _ => None,
        };
        match ms {
            Some(ms) if (MIN_MS..=LONGEST_MS).contains(&ms) => Ok(Self(ms)),
            Some(ms) if ms < MIN_MS => {
                Err(format!("expected a duration of at least {}, found {}", show_duration(MIN_MS), found(node)))
            }
            Some(_) => Err(format!("expected a duration of at most 100 years, found {}", found(node))),
            None => expected(&Self::describe(), node),
        }
    }
    fn schema() -> serde_json::Value {
        json!({"anyOf": [{"type": "number", "minimum": 0}, {"type": "string"}]})
    }
    fn describe() -> String {
        "a duration such as 1.5 (seconds), \"250ms\", \"10m\" or \"7d\"".into()
    }
}

/// A duration, or `"never"`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TimeOrNever(pub Option<i64>);

impl ValueKind for TimeOrNever {
    fn read(node: &TomlNode) -> Result<Self, String> {
        match &node.value {
            TomlValue::Text(word) if word == "never" => Ok(Self(None)),
            _ => DurationMs::<1>::read(node).map(|time| Self(Some(time.0))),
        }
    }
    fn schema() -> serde_json::Value {
        DurationMs::<0>::schema()
    }
    fn describe() -> String {
        "a duration such as \"10m\" or \"7d\", or \"never\"".into()
    }
}

/// A duration that may be zero, or `"never"`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RetentionPeriod(pub Option<i64>);

impl ValueKind for RetentionPeriod {
    fn read(node: &TomlNode) -> Result<Self, String> {
        match &node.value {
            TomlValue::Text(word) if word == "never" => Ok(Self(None)),
            _ => DurationMs::<0>::read(node).map(|time| Self(Some(time.0))),
        }
    }
    fn schema() -> serde_json::Value {
        TimeOrNever::schema()
    }
    fn describe() -> String {
        TimeOrNever::describe()
    }
}

/// Reads `"1h30m"`, `"250ms"`, `"1.5s"`, `"2"` (seconds) as milliseconds; `None` when it is none of these.
pub fn parse_duration(text: &str) -> Option<i64> {
    parse::duration(text, Some(1_000))
}

/// The shortest text for a duration.
pub(crate) fn show_duration(ms: i64) -> String {
    const UNITS: [(i64, &str); 4] = [(86_400_000, "d"), (3_600_000, "h"), (60_000, "m"), (1_000, "s")];
    UNITS
        .iter()
        .find(|(unit, _)| ms != 0 && ms % unit == 0)
        .map_or_else(|| format!("{ms}ms"), |(unit, word)| format!("{}{word}", ms / unit))
}

/// A number of bytes: a whole number, or text such as `"4MiB"`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ByteSize(pub i64);

impl ValueKind for ByteSize {
    fn read(node: &TomlNode) -> Result<Self, String> {
        const MOST: i64 = 1 << 40;
        let bytes = match &node.value {
            TomlValue::Integer(bytes) => Some(*bytes),
            TomlValue::Text(text) => parse::size(text),
            _ => None,
        };
        match bytes {
            Some(bytes) if (1..=MOST).contains(&bytes) => Ok(Self(bytes)),
            _ => expected(&Self::describe(), node),
        }
    }
    fn schema() -> serde_json::Value {
        json!({"anyOf": [{"type": "integer", "minimum": 1}, {"type": "string"}]})
    }
    fn describe() -> String {
        "a size from 1 byte to 1 TiB, such as 4096, \"512KiB\" or \"4MiB\"".into()
    }
}

/// A size limit of an outbox file, or `"never"`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct BytesOrNever(pub Option<i64>);

impl ValueKind for BytesOrNever {
    fn read(node: &TomlNode) -> Result<Self, String> {
        match (&node.value, ByteSize::read(node)) {
            (TomlValue::Text(text), _) if text == "never" => Ok(Self(None)),
            (_, Ok(ByteSize(bytes))) if bytes >= litepost::limits::BYTES_MIN => Ok(Self(Some(bytes))),
            _ => expected(&Self::describe(), node),
        }
    }
    fn schema() -> serde_json::Value {
        json!({"anyOf": [{"type": "integer", "minimum": litepost::limits::BYTES_MIN}, {"type": "string"}]})
    }
    fn describe() -> String {
        "a size from 1 KiB to 1 TiB, such as \"4MiB\", or \"never\"".into()
    }
}

/// The shortest text for a number of bytes.
pub(crate) fn show_bytes(bytes: usize) -> String {
    const UNITS: [(usize, &str); 3] = [(1 << 30, "GiB"), (1 << 20, "MiB"), (1 << 10, "KiB")];
    UNITS
        .iter()
        .find(|(unit, _)| bytes != 0 && bytes.is_multiple_of(*unit))
        .map_or_else(|| format!("{bytes} bytes"), |(unit, word)| format!("{} {word}", bytes / unit))
}

/// A factor of at least 1.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct BackoffFactor(pub f64);

impl ValueKind for BackoffFactor {
    fn read(node: &TomlNode) -> Result<Self, String> {
        #[allow(clippy::cast_precision_loss, reason = "a factor above 2^53 is refused anyway")]
        let factor = match &node.value {
            TomlValue::Integer(number) => *number as f64,
            TomlValue::Float(number) => *number,
            TomlValue::Text(text) if node.resolved => text.trim().parse().unwrap_or(f64::NAN),
            _ => f64::NAN,
        };
        if (1.0..=100.0).contains(&factor) { Ok(Self(factor)) } else { expected(&Self::describe(), node) }
    }
    fn schema() -> serde_json::Value {
        json!({"type": "number", "minimum": 1, "maximum": 100})
    }
    fn describe() -> String {
        "a number from 1 to 100".into()
    }
}

impl ValueKind for bool {
    fn read(node: &TomlNode) -> Result<Self, String> {
        match &node.value {
            TomlValue::Bool(word) => Ok(*word),
            TomlValue::Text(text) if node.resolved && text == "true" => Ok(true),
            TomlValue::Text(text) if node.resolved && text == "false" => Ok(false),
            _ => expected("true or false", node),
        }
    }
    fn schema() -> serde_json::Value {
        json!({"type": "boolean"})
    }
    fn describe() -> String {
        "true or false".into()
    }
}

impl ValueKind for String {
    fn read(node: &TomlNode) -> Result<Self, String> {
        match &node.value {
            TomlValue::Text(text) if text.is_empty() => Err("expected a non-empty string".into()),
            TomlValue::Text(text) if text.contains('\0') => Err("expected a string without a NUL character".into()),
            TomlValue::Text(text) => Ok(text.clone()),
            _ => expected("a string", node),
        }
    }
    fn describe() -> String {
        "a string".into()
    }
}

/// Which tables carry `outbox_seq`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum InjectOutboxSeq {
    /// All or none.
    All(bool),
    /// These.
    Tables(Vec<String>),
}

impl InjectOutboxSeq {
    /// Whether `table` carries it.
    #[must_use]
    pub fn covers(&self, table: &str) -> bool {
        match self {
            Self::All(word) => *word,
            Self::Tables(names) => names.iter().any(|name| name == table),
        }
    }
}

impl ValueKind for InjectOutboxSeq {
    fn read(node: &TomlNode) -> Result<Self, String> {
        match &node.value {
            TomlValue::Array(items) => items.iter().map(String::read).collect::<Result<_, _>>().map(Self::Tables),
            TomlValue::Bool(word) => Ok(Self::All(*word)),
            _ => expected(&Self::describe(), node),
        }
    }
    fn schema() -> serde_json::Value {
        json!({"anyOf": [{"type": "boolean"}, {"type": "array", "items": {"type": "string"}}]})
    }
    fn describe() -> String {
        "true, false or a list of table names".into()
    }
}

/// The patterns of `topics`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct TopicPatterns(pub Vec<String>);

impl ValueKind for TopicPatterns {
    fn read(node: &TomlNode) -> Result<Self, String> {
        let TomlValue::Array(items) = &node.value else {
            return expected(&Self::describe(), node);
        };
        let mut patterns = Vec::with_capacity(items.len());
        let mut seen = std::collections::HashSet::new();
        for item in items {
            let TomlValue::Text(text) = &item.value else {
                return expected("every topic to be a string", item);
            };
            litepost_core::TopicPattern::parse(text).map_err(|e| e.to_string())?;
            if !seen.insert(text) {
                return Err(format!("the topic {} is listed twice", quoted(text)));
            }
            patterns.push(text.clone());
        }
        Ok(Self(patterns))
    }
    fn schema() -> serde_json::Value {
        json!({"type": "array", "items": {"type": "string", "minLength": 1}})
    }
    fn describe() -> String {
        "a list of topics such as [\"orders\", \"payments.*\"]".into()
    }
}

/// The names and patterns of `headers`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct HeaderPatterns(pub Vec<(String, String)>);

impl ValueKind for HeaderPatterns {
    fn read(node: &TomlNode) -> Result<Self, String> {
        let TomlValue::Table(entries) = &node.value else {
            return expected(&Self::describe(), node);
        };
        let mut pairs = Vec::with_capacity(entries.len());
        for entry in entries {
            let Some(node) = &entry.node else { continue };
            let TomlValue::Text(pattern) = &node.value else {
                return expected("every header pattern to be a string", node);
            };
            litepost_core::TopicPattern::parse(pattern).map_err(|_| {
                format!("the pattern of {} must not be empty; use \"*\" for any value", quoted(&entry.key))
            })?;
            pairs.push((entry.key.clone(), pattern.clone()));
        }
        Ok(Self(pairs))
    }
    fn schema() -> serde_json::Value {
        json!({"type": "object", "additionalProperties": {"type": "string", "minLength": 1}})
    }
    fn describe() -> String {
        "a table of headers such as { tenant = \"a*\" }".into()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn durations_in_every_spelling() {
        for (text, ms) in [
            ("250ms", 250),
            ("5s", 5_000),
            ("1.5s", 1_500),
            ("10m", 600_000),
            ("1h30m", 5_400_000),
            ("7d", 604_800_000),
            ("2", 2_000),
            ("0.25", 250),
            (" 5 s ", 5_000),
        ] {
            assert_eq!(parse_duration(text), Some(ms), "{text}");
        }
        for text in ["", "s", "5", "5x", "5m1h", "1h1h", "-5s", "5s!", "1e400", "nan", "9999999999999999999d"] {
            let read = parse_duration(text);
            assert!(read.is_none() || text == "5", "{text}: {read:?}");
        }
        assert_eq!([show_duration(250), show_duration(5_000), show_duration(0)], ["250ms", "5s", "0ms"]);
        assert_eq!(show_duration(5_400_000), "90m");
    }

    #[test]
    fn bytes_in_every_spelling() {
        assert_eq!(
            ["512", "4MiB", "64 kb", "1GiB"].map(parse::size),
            [Some(512), Some(4 << 20), Some(64_000), Some(1 << 30)]
        );
        assert_eq!(["", "MiB", "4,5MiB", "99999999999GiB", "-1"].map(parse::size), [None; 5]);
    }
}
