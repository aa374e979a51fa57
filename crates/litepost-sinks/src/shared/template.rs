//! Templates for topics, subjects, routing keys and header values: text with an event's values in it.
//!
//! Compiled by a sink's `build`, so that a mistake is found at start, with its position; rendered for each event.
//! Invariant: a value can never change the structure of the name around it: what the destination gives a meaning to
//! (`.` and `*` in a NATS subject, `/` and `+` in an MQTT topic) is escaped or refused by the destination's [`NameRules`].
//!
//! The syntax, the same for every destination:
//!
//! | written | stands for |
//! |---|---|
//! | `{topic}` `{key}` `{type}` `{id}` `{seq}` `{source}` `{version}` | the event's column of that name |
//! | `{header.NAME}` | the header NAME of the event |
//! | `{payload.a.b}` | a field of the event's original JSON payload |
//! | `{key\|none}` | the column, or `none` when it is absent or empty |
//! | `{{` `}}` | a brace |
//! | anything else | itself |

use std::collections::BTreeSet;

use litepost_core::{Event, EventRef, Rejection};
use serde_json::value::RawValue;

use super::encode;

/// What a destination allows in a name, and what it does with values that do not fit.
#[derive(Debug)]
pub(crate) struct NameRules {
    /// What the result is, for messages: "subject", "topic".
    pub(crate) what: &'static str,
    /// Most bytes of the result.
    pub(crate) bytes_max: usize,
    /// Whether a character of a value needs no escaping.
    pub(crate) plain: fn(char) -> bool,
    /// What becomes of the others.
    pub(crate) otherwise: EscapePolicy,
    /// Whether the result is allowed: called with what was rendered, and at start with a sample. Says what is wrong.
    pub(crate) check: fn(&str) -> Result<(), &'static str>,
}

/// What happens to a character that is not allowed in a name.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[allow(dead_code, reason = "each destination uses one of them, behind its feature")]
pub(crate) enum EscapePolicy {
    /// Its UTF-8 bytes as `%XX`, and `%` itself too: different values stay different.
    Percent,
    /// The event is rejected.
    Reject,
}

/// A compiled template.
#[derive(Clone, Debug)]
pub(crate) struct NameTemplate {
    parts: Vec<TemplatePart>,
    rules: &'static NameRules,
}

#[derive(Clone, Debug, PartialEq, Eq)]
enum TemplatePart {
    Text(String),
    Value { field: TemplateField, fallback: Option<String> },
}

#[derive(Clone, Debug, PartialEq, Eq)]
enum TemplateField {
    Topic,
    Key,
    Type,
    Id,
    Seq,
    Source,
    Version,
    Header(String),
    /// Names and array indexes, separated by dots.
    Payload(String),
}

/// The names that may stand in braces, for messages.
const NAMES: &str = "topic, key, type, id, seq, source, version, header.NAME, payload.FIELD";

/// A mistake in a template.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error("{message} (character {position} of {text:?})")]
pub(crate) struct TemplateError {
    /// What is wrong and what would be right.
    pub(crate) message: String,
    /// Which character, counted from 1.
    position: usize,
    text: String,
}

impl NameTemplate {
    /// Compiles `text`, and tries it with plain values: what then breaks the rules would always.
    pub(crate) fn compile(text: &str, rules: &'static NameRules) -> Result<Self, TemplateError> {
        let fail =
            |position: usize, message: String| TemplateError { message, position: position + 1, text: text.to_owned() };
        if text.is_empty() {
            return Err(fail(0, format!("the {} must not be empty", rules.what)));
        }
        let mut parts = Vec::new();
        let mut plain = String::new();
        let mut chars = text.chars().enumerate().peekable();
        while let Some((at, c)) = chars.next() {
            let doubled = chars.peek().is_some_and(|&(_, next)| next == c);
            match c {
                '{' | '}' if doubled => {
                    chars.next();
                    plain.push(c);
                }
                '}' => return Err(fail(at, "unmatched }; write }} for a literal brace".into())),
                '{' => {
                    let mut name = String::new();
                    loop {
                        match chars.next() {
                            Some((_, '}')) => break,
                            Some((_, c)) if c != '{' => name.push(c),
                            _ => return Err(fail(at, "unclosed {; write {{ for a literal brace".into())),
                        }
                    }
                    if !plain.is_empty() {
                        parts.push(TemplatePart::Text(std::mem::take(&mut plain)));
                    }
                    let part = value(&name).and_then(|part| fallback_fits(part, rules));
                    parts.push(part.map_err(|message| fail(at + 1, message))?);
                }
                _ => plain.push(c),
            }
        }
        if !plain.is_empty() {
            parts.push(TemplatePart::Text(plain));
        }
        let template = Self { parts, rules };
        let sample = template.with_every_value("x");
        (rules.check)(&sample).map_err(|why| fail(0, format!("{sample:?} is not a valid {}: {why}", rules.what)))?;
        let bytes = template.with_every_value("").len();
        if bytes > rules.bytes_max {
            let (what, most) = (rules.what, rules.bytes_max);
            return Err(fail(0, format!("the {what} has {bytes} bytes before substitution; the limit is {most}")));
        }
        Ok(template)
    }

    /// The name for this event. A value that is absent, or one that does not fit, is a rejection that no retry changes.
    pub(crate) fn render(&self, event: &EventRef) -> Result<String, Rejection> {
        let mut out = String::with_capacity(64);
        for part in &self.parts {
            match part {
                TemplatePart::Text(text) => out.push_str(text),
                TemplatePart::Value { field, fallback } => self.push(&mut out, event, field, fallback.as_deref())?,
            }
        }
        if out.len() > self.rules.bytes_max {
            let (what, len, most) = (self.rules.what, out.len(), self.rules.bytes_max);
            return Err(Rejection::never("template", format!("the {what} has {len} bytes; the limit is {most}")));
        }
        match (self.rules.check)(&out) {
            Ok(()) => Ok(out),
            Err(why) => Err(Rejection::never("template", format!("{out:?} is not a valid {}: {why}", self.rules.what))),
        }
    }

    /// The text, when the template holds no value: the same name for every event.
    pub(crate) fn constant(&self) -> Option<&str> {
        match self.parts.as_slice() {
            [TemplatePart::Text(text)] => Some(text),
            _ => None,
        }
    }

    /// What it names for the events of `topics`, when nothing else of an event goes into it; empty when that is not known
    /// before there is an event.
    pub(crate) fn names(&self, topics: &[String]) -> Vec<String> {
        if let Some(name) = self.constant() {
            return vec![name.to_owned()];
        }
        let topic_only = |part: &TemplatePart| match part {
            TemplatePart::Text(_) => true,
            TemplatePart::Value { field, .. } => *field == TemplateField::Topic,
        };
        if !self.parts.iter().all(topic_only) {
            return Vec::new();
        }
        let event = |topic: &String| Event::new(litepost_core::Seq(1), "look", topic.as_str(), "");
        topics.iter().filter_map(|topic| self.render(&event(topic).into()).ok()).collect()
    }

    /// Whether the event's value of this name stands in it.
    pub(crate) fn holds(&self, name: &str) -> bool {
        self.parts.iter().any(|part| matches!(part, TemplatePart::Value { field, .. } if field.name() == name))
    }

    /// The template with `value` in place of every value (a wildcard of the destination, say).
    pub(crate) fn with_every_value(&self, value: &str) -> String {
        self.parts.iter().fold(String::new(), |mut all, part| {
            all.push_str(if let TemplatePart::Text(text) = part { text } else { value });
            all
        })
    }

    fn push(
        &self,
        out: &mut String,
        event: &EventRef,
        field: &TemplateField,
        fallback: Option<&str>,
    ) -> Result<(), Rejection> {
        let (owned, borrowed);
        let value = match field {
            TemplateField::Topic => Some(&*event.topic),
            TemplateField::Key => event.key.as_deref(),
            TemplateField::Type => Some(&*event.kind),
            TemplateField::Id => Some(&*event.id),
            TemplateField::Source => event.source.as_deref(),
            TemplateField::Seq => {
                owned = event.seq.to_string();
                Some(owned.as_str())
            }
            TemplateField::Version => {
                borrowed = event.version.map(|v| v.to_string());
                borrowed.as_deref()
            }
            TemplateField::Header(name) => {
                borrowed = encode::header(event, name);
                borrowed.as_deref()
            }
            TemplateField::Payload(path) => {
                borrowed = payload_field(event.original(), path);
                borrowed.as_deref()
            }
        };
        let Some(value) = value.filter(|v| !v.is_empty()).or(fallback) else {
            let (what, name) = (self.rules.what, field.name());
            return Err(Rejection::never(
                "template",
                format!("the {what} needs the event's {name}, which is absent or empty; add a fallback: {{{name}|…}}"),
            ));
        };
        for c in value.chars() {
            if (self.rules.plain)(c) && !(c == '%' && self.rules.otherwise == EscapePolicy::Percent) {
                out.push(c);
            } else if self.rules.otherwise == EscapePolicy::Percent {
                out.extend(c.encode_utf8(&mut [0; 4]).bytes().map(percent_encoding::percent_encode_byte));
            } else {
                let (what, name) = (self.rules.what, field.name());
                return Err(Rejection::never(
                    "template",
                    format!("the event's {name} contains {c:?}, which is not allowed in a {what}"),
                ));
            }
        }
        Ok(())
    }
}

impl TemplateField {
    fn name(&self) -> String {
        match self {
            Self::Topic => "topic".into(),
            Self::Key => "key".into(),
            Self::Type => "type".into(),
            Self::Id => "id".into(),
            Self::Seq => "seq".into(),
            Self::Source => "source".into(),
            Self::Version => "version".into(),
            Self::Header(name) => format!("header.{name}"),
            Self::Payload(path) => format!("payload.{path}"),
        }
    }
}

/// A field of a JSON payload, as the text that it would be as a header. Numbers keep their digits.
fn payload_field(event: &Event, path: &str) -> Option<String> {
    let whole: &RawValue = serde_json::from_slice(event.payload.bytes()).ok()?;
    let found = path.split('.').try_fold(whole, |value, name| match litepost_core::headers(value.get()) {
        Some(mut object) => object.remove(name),
        None => serde_json::from_str::<Vec<&RawValue>>(value.get()).ok()?.get(name.parse::<usize>().ok()?).copied(),
    });
    litepost_core::header_text(found?)
}

/// The fallbacks in `template` that look like placeholders, although they are only text.
#[must_use]
pub fn placeholders_as_fallbacks(template: &str) -> BTreeSet<String> {
    static ANY: NameRules = NameRules {
        what: "template",
        bytes_max: usize::MAX,
        plain: |_| true,
        otherwise: EscapePolicy::Reject,
        check: |_| Ok(()),
    };
    let Ok(compiled) = NameTemplate::compile(template, &ANY) else { return BTreeSet::new() };

    let fallback_of = |part| match part {
        TemplatePart::Value { fallback, .. } => fallback,
        TemplatePart::Text(_) => None,
    };
    compiled.parts.into_iter().filter_map(fallback_of).filter(|text| value(text).is_ok()).collect()
}

/// What stands between the braces.
fn value(inside: &str) -> Result<TemplatePart, String> {
    let (name, fallback) = match inside.split_once('|') {
        Some((name, fallback)) => (name, Some(fallback.to_owned())),
        None => (inside, None),
    };
    if fallback.as_deref() == Some("") {
        return Err(format!("{{{name}|}} has an empty fallback; add a value or remove the |"));
    }
    let field = match name {
        "topic" => TemplateField::Topic,
        "key" => TemplateField::Key,
        "type" => TemplateField::Type,
        "id" => TemplateField::Id,
        "seq" => TemplateField::Seq,
        "source" => TemplateField::Source,
        "version" => TemplateField::Version,
        _ => match name.split_once('.') {
            Some(("header", header)) if !header.is_empty() => TemplateField::Header(header.to_owned()),
            Some(("payload", path)) if !path.split('.').any(str::is_empty) => TemplateField::Payload(path.to_owned()),
            _ => return Err(format!("unknown placeholder {{{name}}}; use one of: {NAMES}")),
        },
    };
    Ok(TemplatePart::Value { field, fallback })
}

/// A fallback that the destination would refuse each time is a mistake of the template, not of the events.
fn fallback_fits(part: TemplatePart, rules: &NameRules) -> Result<TemplatePart, String> {
    if let TemplatePart::Value { field, fallback: Some(text) } = &part
        && rules.otherwise == EscapePolicy::Reject
        && let Some(c) = text.chars().find(|c| !(rules.plain)(*c))
    {
        return Err(format!(
            "the fallback of {{{}}} contains {c:?}, which is not allowed in a {}",
            field.name(),
            rules.what
        ));
    }
    Ok(part)
}

#[cfg(test)]
mod tests {
    use litepost_core::Seq;
    use proptest::prelude::*;

    use super::*;

    static ESCAPING: NameRules = NameRules {
        what: "subject",
        bytes_max: 40,
        plain: |c| !matches!(c, ' ' | '.' | '*' | '>' | '%') && !c.is_control(),
        otherwise: EscapePolicy::Percent,
        check: |name| if name.contains("..") { Err("an empty token") } else { Ok(()) },
    };
    static STRICT: NameRules =
        NameRules { what: "topic", bytes_max: 40, otherwise: EscapePolicy::Reject, check: |_| Ok(()), ..ESCAPING };

    fn event() -> Event {
        let mut event = Event::new(Seq(7), "id-7", "orders", "1");
        event.key = Some("a.b*".into());
        event.kind = "Created".into();
        event.headers = Some(r#"{"tenant":"x y","n":1.10}"#.into());
        event
    }

    fn rendered(text: &str) -> Result<String, String> {
        let template = NameTemplate::compile(text, &ESCAPING).map_err(|e| e.to_string())?;
        template.render(&event().into()).map_err(|r| r.message)
    }

    #[test]
    fn values_stand_where_they_are_named_and_braces_are_doubled() {
        let ok = |text: &str| rendered(text).unwrap();
        assert_eq!(ok("{topic}.{type}.{id}.{seq}"), "orders.Created.id-7.7");
        assert_eq!(ok("orders.{key}"), "orders.a%2Eb%2A");
        assert_eq!(ok("{header.tenant}-{header.n}"), "x%20y-1%2E10");
        assert_eq!(ok("{{{topic}}}"), "{orders}");
        assert_eq!(ok("{source|none}.{version|0}.{topic|t}"), "none.0.orders");
        assert_eq!(NameTemplate::compile("a{{b", &ESCAPING).unwrap().constant(), Some("a{b"));
        assert_eq!(NameTemplate::compile("a.{key}", &ESCAPING).unwrap().with_every_value("*"), "a.*");
    }

    #[test]
    fn payload_fields_come_from_the_original_payload() {
        let payload = r#"{"a":{"id":12345678901234567890,"tags":["x y"],"none":null}}"#;
        let sent =
            EventRef::from(Event::new(Seq(7), "id", "orders", payload)).replaced_by(event()).replaced_by(event());
        let render = |text| NameTemplate::compile(text, &ESCAPING).unwrap().render(&sent).map_err(|why| why.message);
        assert_eq!(
            render("{payload.a.id}.{payload.a.tags.0}.{payload.a.none|-}").unwrap(),
            "12345678901234567890.x%20y.-"
        );
        assert!(render("{payload.a.id.b}").unwrap_err().contains("payload.a.id.b, which is absent"));
        assert!(rendered("{payload.a.}").unwrap_err().contains("unknown placeholder"));
    }

    #[test]
    fn a_mistake_is_told_with_its_place() {
        let wrong = |text: &str| rendered(text).unwrap_err();
        assert_eq!(
            wrong("é.{kye}"),
            format!("unknown placeholder {{kye}}; use one of: {NAMES} (character 4 of \"é.{{kye}}\")")
        );
        assert!(wrong("ab{key").starts_with("unclosed {; write {{ for a literal brace (character 3 of"));
        assert!(wrong("a}b").starts_with("unmatched }; write }} for a literal brace (character 2 of"));
        assert!(wrong("{key|}").contains("empty fallback"));
        assert!(wrong("{header.}").contains("unknown placeholder {header.}"));
        assert!(wrong("a..{key}").contains("is not a valid subject: an empty token"));
        assert!(wrong("").contains("must not be empty"));
        assert!(wrong(&"long".repeat(11)).contains("44 bytes before substitution; the limit is 40"));
        let strict = |text: &str| NameTemplate::compile(text, &STRICT).map(drop).map_err(|e| e.to_string());
        assert!(
            strict("{key|a b}")
                .unwrap_err()
                .starts_with("the fallback of {key} contains ' ', which is not allowed in a topic")
        );
        assert_eq!((strict("{key|a-b}"), rendered("{source|a b}").as_deref()), (Ok(()), Ok("a%20b")));
    }

    #[test]
    fn what_does_not_fit_is_rejected_for_good() {
        assert!(rendered("{source}").unwrap_err().contains("the event's source, which is absent or empty"));
        assert!(rendered("{header.none}").unwrap_err().contains("header.none"));
        assert!(rendered(&"{id}".repeat(11)).unwrap_err().contains("44 bytes; the limit is 40"));
        let strict = NameTemplate::compile("{key}", &STRICT).unwrap();
        assert!(strict.render(&event().into()).unwrap_err().message.contains("the event's key contains '.'"));
    }

    proptest! {
        #[test]
        fn fuzz_templates(text in "([{}|a.]|\\{(key|topic|header\\.[a-z]|version|seq)(\\|x)?\\}|\\PC){0,12}", key in ".{0,9}",
                          headers in prop_oneof![Just("{\"a\":[1,{}]}".to_owned()), ".{0,20}", "\\[{0,300}"]) {
            crate::fuzzing::templates(&text, &key, &headers);
        }

        #[test]
        fn different_keys_have_different_names_of_the_same_shape(a in "\\PC{1,8}", b in "\\PC{1,8}") {
            static LONG: NameRules = NameRules { bytes_max: 4_096, ..ESCAPING };
            let template = NameTemplate::compile("t.{key}", &LONG).unwrap();
            let name = |key: &str| template.render(&Event { key: Some(key.into()), ..event() }.into()).unwrap();
            prop_assert_eq!(name(&a).matches(['.', ' ', '*', '>']).count(), 1);
            prop_assert_eq!(a == b, name(&a) == name(&b));
        }
    }
}
