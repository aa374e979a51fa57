//! The media type of an event's payload.

use litepost_core::{Event, header_text, headers};
use serde_json::value::RawValue;

/// The header that marks an encrypted payload and names its key.
pub(crate) const ENCRYPTION_HEADER: &str = "payload-encryption";

/// The header that marks a payload which was replaced by a reference, and names its location.
pub(crate) const CLAIM_HEADER: &str = "claim-check";

/// The producer's `content-type` among an event's headers, unless the payload was replaced or some broker could not carry the value.
pub(crate) fn declared(headers: &[(String, String)]) -> Option<&str> {
    const BYTES_MAX: usize = 255;
    let value = |wanted: &str| {
        headers.iter().find(|(name, _)| name.eq_ignore_ascii_case(wanted)).map(|(_, value)| value.trim())
    };
    let is_plain =
        |text: &&str| (1..=BYTES_MAX).contains(&text.len()) && text.bytes().all(|byte| matches!(byte, b' '..=b'~'));
    value("content-type").filter(is_plain).filter(|_| value(ENCRYPTION_HEADER).or(value(CLAIM_HEADER)).is_none())
}

pub(crate) fn media_type(event: &Event) -> &'static str {
    match event.payload.as_str() {
        Some(text) if is_json(text) => "application/json",
        // A JWE in compact form (RFC 7515, 9.2.1).
        Some(_) if is_encrypted(event) => "application/jose",
        Some(_) => "text/plain; charset=utf-8",
        None => "application/octet-stream",
    }
}

/// Whether `text` is one JSON value.
pub(crate) fn is_json(text: &str) -> bool {
    serde_json::from_str::<&RawValue>(text).is_ok()
}

fn is_encrypted(event: &Event) -> bool {
    // The headers are parsed only if the name occurs at all.
    let all = event.headers.as_deref().filter(|text| text.contains(ENCRYPTION_HEADER)).and_then(headers);
    all.and_then(|mut all| header_text(all.remove(ENCRYPTION_HEADER)?)).is_some()
}
