//! Events as JSON lines: what `enqueue --jsonl` reads and `tail --json` prints.
//!
//! Invariant: a payload passes through unchanged, byte for byte: JSON is never parsed and printed again.

use std::borrow::Cow;
use std::str::FromStr;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use litepost::{NewEvent, NewPayload};
use litepost_core::Event;
use serde::de::{DeserializeOwned, Error as _, IgnoredAny};
use serde::{Deserialize, Serialize};
use serde_json::value::RawValue;

use self::measure::measure;

mod cloud;
pub(crate) mod headers;
mod measure;

/// A line with more fields is neither a dead letter nor a CloudEvent, and is not converted.
const FIELDS_MAX: usize = 100_000;

/// Lower bounds for the stored size of an event's parts, in bytes.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct EventSizes {
    pub(crate) payload: usize,
    pub(crate) headers: usize,
}

/// Accepts or refuses an event by its topic and sizes, before its payload is copied or its headers are parsed.
type SizeCheck<'a> = &'a mut dyn FnMut(&str, EventSizes) -> Result<(), String>;

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct InputLine<'a> {
    topic: Option<String>,
    #[serde(default, deserialize_with = "scalar")]
    key: Option<InputKey>,
    #[serde(default, rename = "type")]
    kind: Option<String>,
    #[serde(borrow, default, deserialize_with = "present")]
    payload: Option<&'a RawValue>,
    #[serde(borrow, default)]
    payload_base64: Option<BorrowedText<'a>>,
    /// The payload is a JSON string whose quotes belong to it.
    #[serde(default)]
    payload_quoted: bool,
    /// The exact text of a payload that `payload` shows without its surrounding white space.
    #[serde(default)]
    payload_text: Option<String>,
    #[serde(borrow, default)]
    headers: Option<&'a RawValue>,
    #[serde(default)]
    version: Option<InputVersion>,
    #[serde(default)]
    dedup_key: Option<String>,
    #[serde(default)]
    source: Option<String>,
    #[serde(default)]
    id: Option<String>,
    #[serde(default, deserialize_with = "scalar")]
    deliver_after: Option<InputTime>,
    #[serde(default, deserialize_with = "scalar")]
    expires_at: Option<InputTime>,
    /// What `tail --json` prints and the log decides.
    #[serde(default, rename = "seq")]
    _seq: Option<i64>,
    #[serde(default, rename = "created_at")]
    _created_at: Option<IgnoredAny>,
    #[serde(default, rename = "defect")]
    _defect: Option<IgnoredAny>,
}

impl InputLine<'_> {
    fn payload_bytes_min(&self) -> usize {
        match (&self.payload_base64, self.payload.map_or("", RawValue::get)) {
            (Some(encoded), _) => (encoded.0.len() / 4 * 3).saturating_sub(2),
            // An escape takes at most six bytes for one.
            (None, text) if text.starts_with('"') => {
                text.len().saturating_sub(2 + 5 * memchr::memchr_iter(b'\\', text.as_bytes()).count())
            }
            (None, text) => text.len(),
        }
    }
}

/// The fields that `dead export` adds to an event.
const DEAD_FIELDS: [&str; 9] = [
    "destination",
    "reason",
    "attempts",
    "error_code",
    "error",
    "dead_at",
    "replayed_at",
    "replayed_as",
    "discarded_at",
];

/// Converts a line of `dead export` to an event's line; `None` for any other line.
fn without_dead_fields(text: &str) -> Option<String> {
    let mut fields: std::collections::BTreeMap<String, &RawValue> = serde_json::from_str(text).ok()?;
    fields.remove("dead_id")?;
    fields.retain(|name, _| !DEAD_FIELDS.contains(&name.as_str()));
    serde_json::to_string(&fields).ok()
}

/// `"payload": null` is the document null, and not a missing payload.
fn present<'de: 'a, 'a, D: serde::Deserializer<'de>>(deserializer: D) -> Result<Option<&'a RawValue>, D::Error> {
    <&RawValue>::deserialize(deserializer).map(Some)
}

/// Reads an untagged enum. serde would buffer a list or an object whole before refusing it, so an empty list stands in for those.
fn scalar<'de, T: DeserializeOwned, D: serde::Deserializer<'de>>(deserializer: D) -> Result<T, D::Error> {
    let text = <&RawValue>::deserialize(deserializer)?.get();
    serde_json::from_str(if text.starts_with(['[', '{']) { "[]" } else { text }).map_err(D::Error::custom)
}

/// A string that is copied only if it has escapes.
#[derive(Debug, Deserialize)]
#[serde(transparent)]
struct BorrowedText<'a>(#[serde(borrow)] Cow<'a, str>);

/// A key may be written as a number.
#[derive(Debug, Deserialize)]
#[serde(untagged, expecting = "key must be a string or an integer")]
enum InputKey {
    Text(String),
    Number(i64),
}

/// A version is a number, or `next`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum InputVersion {
    Given(i64),
    Next,
}

impl InputVersion {
    /// The event as this version of its aggregate.
    pub(crate) fn of(self, event: NewEvent) -> NewEvent {
        match self {
            Self::Given(version) => event.version(version),
            Self::Next => event.next_version(),
        }
    }
}

impl FromStr for InputVersion {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        if text == "next" {
            return Ok(Self::Next);
        }
        text.parse()
            .map(Self::Given)
            .map_err(|_| format!("{text:?} is not a version: expected a positive integer or next"))
    }
}

impl<'de> Deserialize<'de> for InputVersion {
    fn deserialize<D: serde::Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        struct VersionVisitor;
        impl serde::de::Visitor<'_> for VersionVisitor {
            type Value = InputVersion;

            fn expecting(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
                f.write_str("a version: a positive integer or \"next\"")
            }

            fn visit_i64<E: serde::de::Error>(self, number: i64) -> Result<InputVersion, E> {
                Ok(InputVersion::Given(number))
            }

            fn visit_u64<E: serde::de::Error>(self, number: u64) -> Result<InputVersion, E> {
                i64::try_from(number)
                    .map(InputVersion::Given)
                    .map_err(|_| E::custom(format!("version {number} is too large")))
            }

            fn visit_str<E: serde::de::Error>(self, text: &str) -> Result<InputVersion, E> {
                // A number in quotes is a mistake that a reader of the log would trip over.
                if text == "next" {
                    Ok(InputVersion::Next)
                } else {
                    Err(E::invalid_value(serde::de::Unexpected::Str(text), &self))
                }
            }
        }
        deserializer.deserialize_any(VersionVisitor)
    }
}

/// A Unix time as the log stores it, or text.
#[derive(Debug, Deserialize)]
#[serde(untagged, expecting = "a time must be milliseconds since 1970 or RFC 3339")]
enum InputTime {
    Stored(i64),
    Text(String),
}

impl InputTime {
    fn stored(time: Option<Self>, name: &str) -> Result<Option<i64>, String> {
        const YEAR_2000_MS: i64 = 946_684_800_000;

        match time {
            // Zero and less mean no time, and `millis` reads larger numbers of seconds as such.
            Some(Self::Stored(time)) if time > 0 && litepost::contract::millis(time).0 < YEAR_2000_MS => Err(format!(
                "{name}: {time} is a time before the year 2000, because a number counts from the Unix epoch; \
                 write a time such as \"2026-11-30T04:05:06Z\""
            )),
            Some(Self::Stored(time)) => Ok(Some(time)),
            Some(Self::Text(text)) if !text.is_empty() => {
                litepost_relay::parse::time(&text).map(|at| Some(at.0)).map_err(|why| format!("{name}: {why}"))
            }
            _ => Ok(None),
        }
    }
}

/// The event of one line.
pub(crate) struct ParsedLine {
    pub(crate) event: NewEvent,
    /// Whether the line is from `dead export`. The event does not keep the line's destination.
    pub(crate) is_dead_letter: bool,
}

/// Reads one line; `topic` stands in for a line that has none.
pub(crate) fn parse(
    line: &[u8],
    topic: Option<&str>,
    nesting_max: u16,
    admit: SizeCheck<'_>,
) -> Result<ParsedLine, String> {
    let text = std::str::from_utf8(line).map_err(|error| format!("not UTF-8 (at byte {})", error.valid_up_to() + 1))?;
    // A list would be taken for the fields in their order.
    if !text.starts_with('{') {
        return Err("not a JSON object".into());
    }
    match serde_json::from_str(text) {
        Ok(line) => Ok(ParsedLine { event: to_event(line, topic, nesting_max, admit)?, is_dead_letter: false }),
        Err(error) if measure(text).fields > FIELDS_MAX => Err(json_fault(&error)),
        Err(error) => {
            let dead_letter = without_dead_fields(text);
            let is_dead_letter = dead_letter.is_some();
            let text = dead_letter.or_else(|| cloud::convert_cloud_event(text)).ok_or_else(|| json_fault(&error))?;
            let line = serde_json::from_str(&text).map_err(|error| json_fault(&error))?;
            Ok(ParsedLine { event: to_event(line, topic, nesting_max, admit)?, is_dead_letter })
        }
    }
}

fn to_event(
    line: InputLine<'_>,
    topic: Option<&str>,
    nesting_max: u16,
    admit: SizeCheck<'_>,
) -> Result<NewEvent, String> {
    let payload_bytes = line.payload_bytes_min();
    let topic =
        line.topic.or_else(|| topic.map(str::to_owned)).ok_or("no topic; add one, or give --topic for all lines")?;
    let headers = measure(line.headers.map_or("", RawValue::get));
    if headers.depth > usize::from(nesting_max) {
        return Err(format!("the headers are nested deeper than --max-nesting ({nesting_max})"));
    }
    admit(&topic, EventSizes { payload: payload_bytes, headers: headers.bytes_min })?;
    // Ignored if `payload` was edited since.
    let exact = line.payload_text.filter(|text| line.payload.is_some_and(|raw| raw.get() == text.trim_ascii()));
    let payload = match (line.payload, line.payload_base64) {
        (Some(raw), Some(_)) if raw.get() != "null" => return Err("both payload and payload_base64; keep one".into()),
        (None, None) => return Err("no payload".into()),
        (Some(_), None) if exact.is_some() => NewPayload::Text(exact.unwrap_or_default()),
        (Some(raw), None) if line.payload_quoted => NewPayload::Text(raw.get().to_owned()),
        (Some(raw), None) => NewPayload::Text(text_of(raw)?),
        (_, Some(encoded)) => {
            let bytes =
                BASE64.decode(&*encoded.0).map_err(|error| format!("payload_base64 is not valid base64: {error}"))?;
            NewPayload::from(bytes)
        }
    };
    let mut event = NewEvent::new(topic, payload);
    if let Some(key) = line.key {
        event = event.key(match key {
            InputKey::Text(text) => text,
            InputKey::Number(number) => number.to_string(),
        });
    }
    if let Some(kind) = line.kind {
        event = event.kind(kind);
    }
    if let Some(raw) = line.headers.filter(|raw| raw.get() != "\"\"") {
        event = event.headers(headers::parse(raw)?);
    }
    if let Some(version) = line.version {
        event = version.of(event);
    }
    if let Some(dedup_key) = line.dedup_key {
        event = event.dedup_key(dedup_key);
    }
    if let Some(source) = line.source {
        event = event.source(source);
    }
    if let Some(id) = line.id {
        event = event.id(id);
    }
    if let Some(time) = InputTime::stored(line.deliver_after, "deliver_after")? {
        event = event.deliver_after(time);
    }
    if let Some(time) = InputTime::stored(line.expires_at, "expires_at")? {
        event = event.expires_at(time);
    }
    Ok(event)
}

/// A JSON string is its text; any other document is the document's own text.
fn text_of(raw: &RawValue) -> Result<String, String> {
    if raw.get().starts_with('"') {
        serde_json::from_str(raw.get()).map_err(|error| format!("the payload is not a valid string: {error}"))
    } else {
        Ok(raw.get().to_owned())
    }
}

/// serde's message with the column only: the line is the file's, and told by the caller.
fn json_fault(error: &serde_json::Error) -> String {
    let text = error.to_string();
    let what = text.split(" at line ").next().unwrap_or(&text);
    format!("column {}: {what}", error.column())
}

/// One event as JSON, for `tail` and `dead show`.
#[derive(Serialize)]
pub(crate) struct EventJson<'a> {
    id: &'a str,
    seq: i64,
    topic: &'a str,
    #[serde(skip_serializing_if = "Option::is_none")]
    key: Option<&'a str>,
    #[serde(rename = "type")]
    kind: &'a str,
    payload: PayloadJson<'a>,
    #[serde(skip_serializing_if = "Option::is_none")]
    payload_base64: Option<String>,
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    payload_quoted: bool,
    #[serde(skip_serializing_if = "Option::is_none")]
    payload_text: Option<&'a str>,
    created_at: i64,
    #[serde(skip_serializing_if = "Option::is_none")]
    headers: Option<Box<RawValue>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    version: Option<i64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    dedup_key: Option<&'a str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    source: Option<&'a str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    deliver_after: Option<i64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    expires_at: Option<i64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    defect: Option<&'a str>,
}

#[derive(Serialize)]
#[serde(untagged)]
enum PayloadJson<'a> {
    Json(&'a RawValue),
    Text(&'a str),
    Bytes(Option<()>),
}

impl<'a> EventJson<'a> {
    /// The event as it is printed.
    pub(crate) fn new(event: &'a Event, dedup_key: Option<&'a str>) -> Self {
        let (payload, payload_base64) = match event.payload.as_str() {
            // A document may hold line breaks, and a line is one event.
            Some(text) => match serde_json::from_str::<&RawValue>(text) {
                Ok(raw) if !text.contains(['\n', '\r']) => (PayloadJson::Json(raw), None),
                _ => (PayloadJson::Text(text), None),
            },
            None => (PayloadJson::Bytes(None), Some(BASE64.encode(event.payload.bytes()))),
        };
        Self {
            id: &event.id,
            seq: event.seq.0,
            topic: &event.topic,
            key: event.key.as_deref(),
            kind: &event.kind,
            payload_quoted: matches!(payload, PayloadJson::Json(raw) if raw.get().starts_with('"')),
            payload_text: event
                .payload
                .as_str()
                .filter(|text| matches!(payload, PayloadJson::Json(raw) if raw.get() != *text)),
            payload,
            payload_base64,
            created_at: event.created_at.0,
            // JSON allows a line break between tokens only, where a space says the same.
            headers: event
                .headers
                .as_deref()
                .and_then(|text| RawValue::from_string(text.replace(['\n', '\r'], " ")).ok()),
            version: event.version,
            dedup_key,
            source: event.source.as_deref(),
            deliver_after: event.deliver_after.map(|time| time.0),
            expires_at: event.expires_at.map(|time| time.0),
            defect: event.defect.as_deref(),
        }
    }
}

/// The payload in one line for people, at most `characters` of it.
pub(crate) fn preview(event: &Event, characters: usize) -> String {
    let Some(text) = event.payload.as_str() else {
        return format!("({} bytes)", event.payload.bytes().len());
    };
    let mut shown: String = crate::output::harmless(&text.chars().take(characters + 1).collect::<String>());
    if shown.chars().count() > characters {
        shown = shown.chars().take(characters.saturating_sub(1)).collect();
        shown.push('…');
    }
    shown
}

#[cfg(test)]
mod tests {
    use litepost::contract::OutboxInsert;
    use litepost_core::Seq;

    use super::*;

    fn parse(line: &[u8], topic: Option<&str>, nesting_max: u16) -> Result<NewEvent, String> {
        super::parse(line, topic, nesting_max, &mut |_, _| Ok(())).map(|parsed| parsed.event)
    }

    fn payload(line: &str) -> String {
        format!("{:?}", OutboxInsert::new(&parse(line.as_bytes(), None, 128).unwrap()).binds()[4])
    }

    fn refused(line: &str) -> String {
        parse(line.as_bytes(), None, 128).unwrap_err()
    }

    #[test]
    fn a_payload_is_any_document_unchanged() {
        assert_eq!(
            payload(r#"{"topic":"t","payload":{"b": 1.50,  "a":10000000000000000000000}}"#),
            r#"Text("{\"b\": 1.50,  \"a\":10000000000000000000000}")"#
        );
        assert_eq!(payload(r#"{"topic":"t","payload":"plain \u00fc"}"#), "Text(\"plain ü\")");
        assert_eq!(payload(r#"{"topic":"t","payload":null}"#), "Text(\"null\")");
        assert_eq!(payload(r#"{"topic":"t","payload":""}"#), "Text(\"\")");
        assert_eq!(payload(r#"{"topic":"t","payload_base64":"AP8="}"#), "Blob([0, 255])");
    }

    #[test]
    fn a_version_is_given_or_the_next() {
        let version = |json: &str| {
            let event =
                parse(format!(r#"{{"topic":"t","key":"k","payload":1,"version":{json}}}"#).as_bytes(), None, 128)?;
            let row = OutboxInsert::new(&event);
            Ok::<_, String>((row.takes_next_version(), format!("{:?}", row.binds()[6])))
        };
        assert_eq!(version("7"), Ok((false, "Integer(7)".into())));
        assert_eq!(version("-1"), Ok((false, "Integer(-1)".into())), "the guard refuses it");
        assert_eq!(version(r#""next""#), Ok((true, "Null".into())));
        assert_eq!(version("null"), Ok((false, "Null".into())));
        for wrong in ["1.5", r#""7""#, "true", "9223372036854775808"] {
            let error = version(wrong).unwrap_err();
            assert!(error.contains("version"), "{wrong}: {error}");
        }
    }

    #[test]
    fn what_is_wrong_with_a_line() {
        assert_eq!(refused(r#"{"topic":"t"}"#), "no payload");
        assert_eq!(refused(r#"{"payload":1}"#), "no topic; add one, or give --topic for all lines");
        assert_eq!(
            refused(r#"{"topic":"t","payload":1,"payload_base64":""}"#),
            "both payload and payload_base64; keep one"
        );
        assert_eq!(
            refused(r#"{"topic":"t","payload_base64":"?"}"#),
            "payload_base64 is not valid base64: Invalid symbol 63, offset 0."
        );
        assert_eq!(refused("{\"topic\":\"t\""), "column 12: EOF while parsing an object");
        assert!(
            refused(r#"{"topic":"t","payloads":1}"#)
                .starts_with("column 23: unknown field `payloads`, expected one of")
        );
        assert_eq!(
            refused(r#"{"topic":"t","payload":1,"expires_at":"soon"}"#),
            "expires_at: \"soon\" is not a time such as 2026-11-30T04:05:06Z"
        );
        assert_eq!(parse(b"\xff", None, 128).unwrap_err(), "not UTF-8 (at byte 1)");
        assert_eq!(parse(br#"{"payload":1}"#, Some("t"), 128).unwrap().topic(), "t");
    }

    #[test]
    fn what_is_shown_can_be_read_again() {
        let mut event = Event::new(Seq(3), "id", "orders", "{\"a\": 1.0}");
        event.key = Some("501".into());
        let line = serde_json::to_string(&EventJson::new(&event, None)).unwrap();
        assert_eq!(
            line,
            r#"{"id":"id","seq":3,"topic":"orders","key":"501","type":"","payload":{"a": 1.0},"created_at":0}"#
        );
        assert!(parse(line.as_bytes(), None, 128).is_ok());
    }
}
