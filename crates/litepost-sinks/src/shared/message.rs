//! An event as a broker's message: key, body, headers.
//!
//! Called by every broker sink for each event. Invariant: nothing that an event holds can end a header early, stand
//! for one that the broker or litepost itself sets, or get lost without a rejection.
//!
//! Every message carries `litepost-id` and `litepost-seq`, whatever its body, so that a consumer recognises a
//! redelivery before it parses anything; and the event's own headers, `traceparent` among them.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use litepost_core::{Event, EventRef, Rejection};
use percent_encoding::{AsciiSet, CONTROLS, utf8_percent_encode};
use serde::Deserialize;

use super::compress::Compression;
use super::encode::{self, Format};
use super::media_type::{declared, media_type};
use super::template::{EscapePolicy, NameRules, NameTemplate};
use crate::sink::{DeliveryPreview, SinkConfigError};

/// Message format: `raw`, `json`, `cloudevents` or `cloudevents_binary`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Deserialize, serde::Serialize, schemars::JsonSchema)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Body {
    /// The unchanged payload, with the topic, key and other columns in headers.
    #[default]
    Raw,
    /// The event's columns as a JSON object.
    Json,
    /// CloudEvents 1.0 structured mode: attributes and payload in a JSON body.
    Cloudevents,
    /// CloudEvents 1.0 binary mode: attributes in headers, the payload as the body.
    CloudeventsBinary,
}

/// What a broker allows in headers and how its CloudEvents binding spells attributes.
#[derive(Debug)]
pub(crate) struct HeaderRules {
    /// What stands before the name of a CloudEvents attribute: `ce-` in NATS, `ce_` in Kafka, nothing in MQTT.
    pub(crate) cloudevents_prefix: &'static str,
    /// Whether the binding percent-encodes the values of attributes (HTTP and NATS do).
    pub(crate) cloudevents_percent: bool,
    /// Names, in lower case, that belong to the broker, and with a `-` at the end beginnings of names: an event's own
    /// headers of such names are left out.
    pub(crate) reserved: &'static [&'static str],
    /// Whether a name is allowed.
    pub(crate) name: fn(&str) -> bool,
    /// Whether a value is carried as it is. (Line breaks and NUL never are.)
    pub(crate) value: fn(&str) -> bool,
}

/// Turns one destination's events into messages.
#[derive(Clone, Debug)]
pub(crate) struct MessageEncoder {
    /// The mode.
    pub(crate) body: Body,
    /// Id of the outbox file, for the `source` of a CloudEvent.
    pub(crate) origin: Arc<str>,
    /// Headers that the configuration adds.
    pub(crate) headers: HeaderTemplates,
    /// The broker's rules.
    pub(crate) rules: &'static HeaderRules,
    /// Whether large bodies are compressed.
    pub(crate) compression: Option<Compression>,
}

/// The keys `format`, `headers` and `compression` of a broker, checked.
pub(crate) struct MessageSettings {
    body: Body,
    headers: HeaderTemplates,
    rules: &'static HeaderRules,
    compression: Option<Compression>,
}

impl MessageSettings {
    pub(crate) fn new(
        body: Body,
        headers: &BTreeMap<String, String>,
        rules: &'static HeaderRules,
        compression: Option<Compression>,
    ) -> Result<Self, SinkConfigError> {
        Ok(Self { body, headers: HeaderTemplates::compile(headers, rules)?, rules, compression })
    }

    /// The mapping for the events of one outbox.
    pub(crate) fn mapping(&self, origin: &Arc<str>) -> MessageEncoder {
        let Self { body, rules, compression, .. } = *self;
        MessageEncoder { body, origin: Arc::clone(origin), headers: self.headers.clone(), rules, compression }
    }

    /// The message for an event, addressed to `target`.
    pub(crate) fn preview(
        &self,
        target: &NameTemplate,
        event: &EventRef,
        origin: &Arc<str>,
    ) -> Result<DeliveryPreview, Rejection> {
        let target = Some(target.render(event)?);
        let message = MessageEncoder { compression: None, ..self.mapping(origin) }.message(event)?;
        let headers = message.headers.into_iter().chain([("content-type".into(), message.content_type)]);
        let headers = headers.map(|(name, value)| (name.into_owned(), value.into_owned())).collect();
        Ok(DeliveryPreview { target, headers, body: message.body.into() })
    }
}

/// Headers that the configuration adds to every message: names, and templates of their values.
#[derive(Clone, Debug, Default)]
pub(crate) struct HeaderTemplates(Arc<[(String, NameTemplate)]>);

/// A header's value: anything without control characters.
static VALUE: NameRules = NameRules {
    what: "header value",
    bytes_max: 16 << 10,
    plain: |c| !c.is_control(),
    otherwise: EscapePolicy::Reject,
    check: |value| {
        if value.contains(['\r', '\n', '\0']) { Err("line breaks and NUL are not allowed") } else { Ok(()) }
    },
};

impl HeaderTemplates {
    /// Compiles `connection.headers`.
    pub(crate) fn compile(
        given: &BTreeMap<String, String>,
        rules: &'static HeaderRules,
    ) -> Result<Self, SinkConfigError> {
        let compiled = given.iter().map(|(name, text)| {
            let error = |message: String| SinkConfigError::new(format!("connection.headers.{name}"), message);
            if name.eq_ignore_ascii_case("content-type") {
                let message = "is reserved by litepost; set the event's own content-type header when you enqueue it";
                return Err(error(message.into()));
            }
            if rules.is_taken(name) {
                return Err(error("is reserved by the broker or by litepost; choose another name".into()));
            }
            if !(rules.name)(name) {
                return Err(error("is not a valid header name for this destination".into()));
            }
            let template = NameTemplate::compile(text, &VALUE).map_err(|e| error(e.to_string()))?;
            Ok((name.clone(), template))
        });
        Ok(Self(compiled.collect::<Result<Vec<_>, _>>()?.into()))
    }
}

impl HeaderRules {
    /// Whether a name belongs to the broker, to litepost or to CloudEvents.
    fn is_taken(&self, name: &str) -> bool {
        let lower = name.to_ascii_lowercase();
        let prefix = self.cloudevents_prefix.to_ascii_lowercase();
        lower.starts_with("litepost-")
            || lower == "content-type"
            || self.reserved.iter().any(|r| if r.ends_with('-') { lower.starts_with(r) } else { lower == *r })
            || (!prefix.is_empty() && lower.starts_with(&prefix))
    }
}

/// One header: its name and its value, without line breaks and NUL.
pub(crate) type MessageHeader<'a> = (Cow<'a, str>, Cow<'a, str>);

#[derive(Debug, PartialEq, Eq)]
pub(crate) struct BrokerMessage<'a> {
    /// The ordering key's bytes, when the event has a key.
    pub(crate) key: Option<&'a [u8]>,
    /// The body, byte for byte.
    pub(crate) body: Bytes,
    /// The body's media type; where the broker has no property for it, a header `content-type`.
    pub(crate) content_type: Cow<'static, str>,
    /// The body's content coding, when it is compressed; where the broker has no property for it, a header
    /// [`CONTENT_ENCODING`].
    pub(crate) content_encoding: Option<&'static str>,
    /// The headers, each name once.
    pub(crate) headers: Vec<MessageHeader<'a>>,
}

/// What follows an event's id where a broker discards repeated ids. Another outbox may use the same id, and another destination
/// may send the same event.
#[cfg(any(feature = "nats", feature = "aws"))]
pub(crate) fn sender(context: &crate::sink::SinkContext) -> String {
    format!("{}@{}", context.state_name, context.origin)
}

/// The header that names the content coding of a body.
pub(crate) const CONTENT_ENCODING: &str = "content-encoding";

/// The most headers that an event may have. Some brokers and clients take time quadratic in their number.
const HEADERS_MAX: usize = 10_000;

impl MessageEncoder {
    /// The message for this event, or why there can be none.
    pub(crate) fn message<'a>(&self, event: &'a EventRef) -> Result<BrokerMessage<'a>, Rejection> {
        let mut headers: Vec<MessageHeader<'a>> = Vec::with_capacity(8);
        headers.push(("litepost-id".into(), Cow::Borrowed(&*event.id)));
        headers.push(("litepost-seq".into(), event.seq.to_string().into()));
        match self.body {
            Body::Raw => push_columns(&mut headers, event),
            Body::CloudeventsBinary => self.push_attributes(&mut headers, event),
            Body::Json | Body::Cloudevents => {}
        }
        let (body, detected) = self.body(event);
        let own = encode::all_headers(event);
        let is_payload = matches!(self.body, Body::Raw | Body::CloudeventsBinary);
        let content_type =
            declared(&own).filter(|_| is_payload).map_or(detected.into(), |named| named.to_owned().into());
        self.push_own(&mut headers, event, own)?;
        for (name, value) in &headers {
            if value.contains(['\r', '\n', '\0']) {
                return Err(refuse(name, "contains a line break or NUL"));
            }
            if !(self.rules.value)(value) {
                return Err(refuse(name, "has a value that this destination cannot carry unchanged"));
            }
        }
        // What the application has encoded itself stays as it is: two codings would be one too many for most readers.
        let coded = headers.iter().any(|(name, _)| name.eq_ignore_ascii_case(CONTENT_ENCODING));
        let (body, content_encoding) = match self.compression {
            Some(compression) if !coded => compression.compressed(body),
            _ => (body, None),
        };
        let key = event.key.as_deref().map(str::as_bytes);
        Ok(BrokerMessage { key, body, content_type, content_encoding, headers })
    }

    /// The body alone and its media type, for transports without headers.
    pub(crate) fn body(&self, event: &Event) -> (Bytes, &'static str) {
        match self.body {
            Body::Raw | Body::CloudeventsBinary => (event.payload.bytes().clone(), media_type(event)),
            Body::Json => (self.encoded(event, Format::Json), "application/json"),
            Body::Cloudevents => (self.encoded(event, Format::CloudEvents), "application/cloudevents+json"),
        }
    }

    /// Appends the event as JSON, without a line break: for bodies that hold several.
    pub(crate) fn push_structured(&self, out: &mut Vec<u8>, event: &Event) {
        let format = if self.body == Body::Cloudevents { Format::CloudEvents } else { Format::Json };
        encode::push_event(out, event, format, &self.origin);
    }

    fn encoded(&self, event: &Event, format: Format) -> Bytes {
        let mut out = Vec::with_capacity(256 + event.payload.bytes().len());
        encode::push_event(&mut out, event, format, &self.origin);
        out.into()
    }

    /// The configuration's headers, and the event's own except those whose names are not its to give.
    fn push_own<'a>(
        &self,
        headers: &mut Vec<MessageHeader<'a>>,
        event: &'a EventRef,
        own: Vec<(String, String)>,
    ) -> Result<(), Rejection> {
        for (name, template) in self.headers.0.iter() {
            headers.push((name.clone().into(), template.render(event)?.into()));
        }
        let given = headers.len();
        if own.len() > HEADERS_MAX {
            let message = format!("the event has {} headers; at most {HEADERS_MAX} are allowed", own.len());
            return Err(Rejection::never("header", message));
        }
        for (name, value) in own {
            let known = headers[..given].iter().any(|(known, _)| known.eq_ignore_ascii_case(&name));
            if known || self.rules.is_taken(&name) || self.speaks_of_another_body(&name) {
                continue;
            }
            if !(self.rules.name)(&name) {
                return Err(refuse(&name, "has a name that this destination does not allow"));
            }
            headers.push((name.into(), value.into()));
        }
        Ok(())
    }

    /// Whether a header of the event would say something of this body that only holds for its payload: the coding of a
    /// payload that stands within JSON, or an attribute where the binding gives attributes no prefix.
    fn speaks_of_another_body(&self, name: &str) -> bool {
        match self.body {
            Body::Raw => false,
            Body::Json | Body::Cloudevents => name.eq_ignore_ascii_case(CONTENT_ENCODING),
            Body::CloudeventsBinary => {
                self.rules.cloudevents_prefix.is_empty() && encode::is_cloudevents_attribute(name)
            }
        }
    }

    fn push_attributes<'a>(&self, headers: &mut Vec<MessageHeader<'a>>, event: &'a Event) {
        let mut push = |name: &str, value: Cow<'a, str>| {
            let value = if self.rules.cloudevents_percent { percent(value) } else { value };
            headers.push((format!("{}{name}", self.rules.cloudevents_prefix).into(), value));
        };
        push("specversion", "1.0".into());
        push("id", Cow::Borrowed(&*event.id));
        push("source", encode::cloudevent_source(event, &self.origin).into());
        push("type", Cow::Borrowed(encode::cloudevent_type(event)));
        if let Some(key) = event.key.as_deref().filter(|key| !key.is_empty()) {
            push("subject", key.into());
        }
        if let Some(time) = encode::rfc3339(event.created_at) {
            push("time", time.into());
        }
        for (name, value) in encode::cloudevent_extensions(event) {
            push(&name, value.into());
        }
    }
}

/// What of an event is neither its body nor one of its own headers.
fn push_columns<'a>(headers: &mut Vec<MessageHeader<'a>>, event: &'a Event) {
    headers.push(("litepost-topic".into(), Cow::Borrowed(&*event.topic)));
    if let Some(key) = &event.key {
        headers.push(("litepost-key".into(), Cow::Borrowed(key)));
    }
    if !event.kind.is_empty() {
        headers.push(("litepost-type".into(), Cow::Borrowed(&*event.kind)));
    }
    headers.push(("litepost-created-at".into(), event.created_at.0.to_string().into()));
    if let Some(version) = event.version {
        headers.push(("litepost-version".into(), version.to_string().into()));
    }
    if let Some(source) = &event.source {
        headers.push(("litepost-source".into(), Cow::Borrowed(source)));
    }
}

fn refuse(name: &str, what: &str) -> Rejection {
    Rejection::never("header", format!("the event's header {name:?} {what}"))
}

/// What is no printable ASCII as `%XX`, and the quote and `%` too, as the CloudEvents bindings have it.
fn percent(value: Cow<'_, str>) -> Cow<'_, str> {
    const ESCAPED: &AsciiSet = &CONTROLS.add(b' ').add(b'"').add(b'%');
    match utf8_percent_encode(&value, ESCAPED).into() {
        Cow::Owned(escaped) => escaped.into(),
        Cow::Borrowed(same) if same.len() == value.len() => value,
        Cow::Borrowed(escaped) => escaped.to_owned().into(),
    }
}

/// Whether `name` is a token as HTTP and NATS have it: printable ASCII without separators.
pub(crate) fn is_token(name: &str) -> bool {
    !name.is_empty() && name.bytes().all(|b| b.is_ascii_alphanumeric() || b"!#$%&'*+-.^_`|~".contains(&b))
}

#[cfg(test)]
mod tests;
