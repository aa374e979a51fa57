//! Events as the headers and body of a request.
//!
//! Called by the http sink for each request. Invariant: nothing an event holds can add a header, end one early, or
//! replace one that the configuration or the signature sets; what HTTP cannot carry unchanged is a rejection.

use std::sync::Arc;

use bytes::Bytes;
use litepost_connect::mask::HIDDEN;
use litepost_core::{Event, EventRef, Rejection};
use reqwest::header::{CONTENT_ENCODING, HeaderMap, HeaderName, HeaderValue};
use reqwest::{Method, Url};
use sha2::{Digest as _, Sha256};

use super::method::has_body;
use super::route::RequestRoute;
use super::{BatchForm, ConfiguredHeaderValue, Endpoint};
use crate::clock;
use crate::shared::encode;
use crate::shared::media_type::media_type;
use crate::shared::message::{self, Body, HeaderRules, HeaderTemplates, MessageEncoder};
use crate::sink::DeliveryPreview;

/// The most headers of a request, and their most bytes. Servers allow less by default, and some close the connection
/// instead of answering 431.
const HEADERS_MAX: usize = 1_000;
const HEADER_BYTES_MAX: usize = 1 << 20;

pub(super) struct RequestParts {
    pub(super) route: Arc<RequestRoute>,
    pub(super) method: Method,
    pub(super) url: Url,
    pub(super) headers: HeaderMap,
    pub(super) body: Bytes,
    uncompressed: Bytes,
}

/// Headers that belong to the connection, to the configuration or to the body, never to an event.
static RULES: HeaderRules = HeaderRules {
    cloudevents_prefix: "ce-",
    cloudevents_percent: true,
    reserved: &[
        "host",
        "content-length",
        "content-encoding",
        "transfer-encoding",
        "connection",
        "keep-alive",
        "te",
        "trailer",
        "upgrade",
        "expect",
        "authorization",
        "cookie",
        "user-agent",
        "idempotency-key",
        "proxy-",
        "webhook-",
    ],
    name: message::is_token,
    // (What HTTP itself refuses, `set` does.)
    value: |_| true,
};

/// The mapping for the events of one outbox. A request's body is compressed later, when it is whole.
pub(super) fn mapping(endpoint: &Endpoint, origin: &Arc<str>) -> MessageEncoder {
    let (origin, headers) = (Arc::clone(origin), HeaderTemplates::default());
    MessageEncoder { body: endpoint.body, origin, headers, rules: &RULES, compression: None }
}

/// The request for one event, without anything that would let a reader send it.
pub(super) fn preview(
    endpoint: &Endpoint,
    mapping: &MessageEncoder,
    event: &EventRef,
) -> Result<DeliveryPreview, Rejection> {
    let route = endpoint.routes.route_for(event.original())?;
    let RequestParts { method, mut url, headers, uncompressed, .. } = single(endpoint, route, mapping, event)?;
    let shown = |(name, value): (&HeaderName, &HeaderValue)| {
        let value = if value.is_sensitive() { HIDDEN.into() } else { String::from_utf8_lossy(value.as_bytes()) };
        (name.to_string(), value.into_owned())
    };
    // Neither fails for a URL with a host.
    let _ = (url.set_username(""), url.set_password(None));
    let host = url.origin().ascii_serialization();
    let rest = endpoint.secrets.mask(url.as_str().strip_prefix(&host).unwrap_or_default());
    let target = Some(format!("{method} {host}{rest}"));
    Ok(DeliveryPreview { target, headers: headers.iter().map(shown).collect(), body: uncompressed.into() })
}

/// The request for one event.
pub(super) fn single(
    endpoint: &Endpoint,
    route: Arc<RequestRoute>,
    mapping: &MessageEncoder,
    event: &EventRef,
) -> Result<RequestParts, Rejection> {
    if endpoint.batch.is_some() {
        return batch(endpoint, mapping, std::slice::from_ref(event));
    }
    let has_body = has_body(route.methods.method_for(event)?);
    // `body` was skipped for a method without one, so this request would carry the whole payload.
    if has_body && endpoint.has_body && std::ptr::eq(event.original(), event) {
        return Err(Rejection::new(
            "expression",
            "`when` has changed its result for the event; it should depend on no clock",
        ));
    }
    // A URL can carry any key, so the header `litepost-key` is omitted where it cannot.
    let is_unfit = |key: &str| key.contains(char::is_control) || key.trim_matches(' ') != key;
    let omits_key =
        route.target.is_templated() && endpoint.body == Body::Raw && event.key.as_deref().is_some_and(is_unfit);
    let keyless = omits_key.then(|| event.replaced_by(Event { key: None, ..Event::clone(event) }));
    let message = mapping.message(keyless.as_ref().unwrap_or(event))?;
    let count = message.headers.len();
    let bytes: usize = message.headers.iter().map(|(name, value)| name.len() + value.len()).sum();
    if count > HEADERS_MAX || bytes > HEADER_BYTES_MAX {
        let message = format!(
            "the request would have {count} headers of {bytes} bytes; the limit is {HEADERS_MAX} headers and \
             {HEADER_BYTES_MAX} bytes"
        );
        return Err(Rejection::never("header", message));
    }
    let mut headers = HeaderMap::with_capacity(count + 8);
    for (name, value) in &message.headers {
        set(&mut headers, name, value)?;
    }
    // For receivers that deduplicate before they parse.
    set(&mut headers, "idempotency-key", &event.id)?;
    match &endpoint.content_type {
        _ if !has_body => {}
        Some(template) => set(&mut headers, "content-type", &template.render(event)?)?,
        None if endpoint.builds_form && message.content_type.starts_with("text/plain") => {
            set(&mut headers, "content-type", "application/x-www-form-urlencoded")?;
        }
        None => set(&mut headers, "content-type", &message.content_type)?,
    }
    for (name, value) in &endpoint.headers {
        if let ConfiguredHeaderValue::Template(template) = value {
            set(&mut headers, name.as_str(), &template.render(event)?)?;
        }
    }
    finish(endpoint, route, event, headers, &event.id, if has_body { message.body } else { Bytes::new() })
}

/// The request for these events together. They stand in the body with all that they have; of the headers, only what
/// holds for all.
pub(super) fn batch(
    endpoint: &Endpoint,
    mapping: &MessageEncoder,
    events: &[EventRef],
) -> Result<RequestParts, Rejection> {
    let lines = endpoint.batch == Some(BatchForm::Ndjson);
    let (open, between, close) = if lines { ("", "\n", "\n") } else { ("[", ",", "]") };
    let mut body = Vec::with_capacity(events.iter().map(|e| e.weight() + 256).sum());
    body.extend_from_slice(open.as_bytes());
    for (at, event) in events.iter().enumerate() {
        if at > 0 {
            body.extend_from_slice(between.as_bytes());
        }
        match endpoint.body {
            Body::Raw => push_payload(&mut body, event)?,
            _ => mapping.push_structured(&mut body, event),
        }
    }
    body.extend_from_slice(close.as_bytes());
    let content_type = match (lines, endpoint.body) {
        (true, _) => "application/x-ndjson",
        (false, Body::Cloudevents) => "application/cloudevents-batch+json",
        (false, _) => "application/json",
    };
    let mut headers = HeaderMap::with_capacity(8);
    let configured = endpoint.content_type.as_ref().and_then(|template| template.constant());
    set(&mut headers, "content-type", configured.unwrap_or(content_type))?;
    let id = match events {
        [event] => event.id.to_string(),
        _ => batch_id(events),
    };
    finish(endpoint, endpoint.routes.route_for(&events[0])?, &events[0], headers, &id, body.into())
}

/// Adds a payload as exactly one JSON value on one line. An encrypted one becomes a string.
fn push_payload(body: &mut Vec<u8>, event: &Event) -> Result<(), Rejection> {
    let text = event.payload.as_str().filter(|_| matches!(media_type(event), "application/json" | "application/jose"));
    let refuse = || Rejection::never("expression", "`batch` joins JSON values, and the result of `body` is not JSON");
    encode::push_document(body, text.ok_or_else(refuse)?);
    Ok(())
}

/// The same events together have the same id each time they are sent.
fn batch_id(events: &[EventRef]) -> String {
    const DIGEST_BYTES: usize = 16;
    let mut hash = Sha256::new();
    for event in events {
        hash.update(event.id.len().to_be_bytes());
        hash.update(event.id.as_bytes());
    }
    format!("batch_{}", hex::encode(&hash.finalize()[..DIGEST_BYTES]))
}

/// Compression, the headers of Standard Webhooks, and those that are configured. The method and the URL are those of `event`.
fn finish(
    endpoint: &Endpoint,
    route: Arc<RequestRoute>,
    event: &EventRef,
    mut headers: HeaderMap,
    id: &str,
    plain: Bytes,
) -> Result<RequestParts, Rejection> {
    let (method, url) = (route.methods.method_for(event)?.clone(), route.target.render(event)?);
    let (body, coding) = match endpoint.compression {
        Some(compression) => compression.compressed(plain.clone()),
        None => (plain.clone(), None),
    };
    if let Some(coding) = coding {
        headers.insert(CONTENT_ENCODING, HeaderValue::from_static(coding));
    }
    let timestamp = clock::wall().0 / 1_000;
    set(&mut headers, "webhook-id", id)?;
    headers.insert("webhook-timestamp", HeaderValue::from(timestamp));
    if endpoint.signer.signs() {
        if !id.bytes().all(|b| b.is_ascii_graphic()) {
            let message = format!("the id {id:?} cannot be signed: it must be printable ASCII without spaces");
            return Err(Rejection::never("header", message));
        }
        let mut signatures = endpoint.signer.sign(id, timestamp, &body);
        // The official libraries verify text, and many frameworks decompress before the handler runs. A receiver accepts
        // any one matching signature, so it may verify before or after decompressing.
        if coding.is_some() {
            signatures = format!("{signatures} {}", endpoint.signer.sign(id, timestamp, &plain));
        }
        set(&mut headers, "webhook-signature", &signatures)?;
    }
    for (name, value) in &endpoint.headers {
        if let ConfiguredHeaderValue::Secret(value) = value {
            headers.insert(name, value.clone());
        }
    }
    Ok(RequestParts { route, method, url, headers, body, uncompressed: plain })
}

/// Sets one header, as UTF-8. HTTP takes blanks from the ends of a value, so a value that has them is refused.
fn set(headers: &mut HeaderMap, name: &str, value: &str) -> Result<(), Rejection> {
    let refuse = |what: &str| Rejection::never("header", format!("the event's header {name:?} {what}"));
    let parsed = HeaderName::from_bytes(name.as_bytes()).map_err(|_| refuse("has a name that HTTP does not allow"))?;
    if value.trim_matches([' ', '\t']).len() != value.len() {
        return Err(refuse("has leading or trailing whitespace, which HTTP does not preserve"));
    }
    let value =
        HeaderValue::from_bytes(value.as_bytes()).map_err(|_| refuse("has a value that HTTP does not allow"))?;
    headers.insert(parsed, value);
    Ok(())
}
