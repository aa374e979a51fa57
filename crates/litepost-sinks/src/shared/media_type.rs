//! The media type of an event's payload.

use litepost_core::{Event, header_text, headers};
use serde_json::value::RawValue;

/// The header that marks an encrypted payload and names its key.
pub(crate) const ENCRYPTION_HEADER: &str = "payload-encryption";

/// The header that marks a payload which was replaced by a reference, and names its location.
pub(crate) const CLAIM_HEADER: &str = "claim-check";

/// The producer's `content-type` among an event's headers. `None` if some broker could not carry the value, or if the
/// payload was replaced: by its ciphertext, or by a reference to its location (a claim check).
pub(crate) fn declared(headers: &[(String, String)]) -> Option<&str> {
    const BYTES_MAX: usize = 255;

    let header_value = |header_name: &str| {
        headers.iter().find(|(name, _)| name.eq_ignore_ascii_case(header_name)).map(|(_, value)| value.trim())
    };
    let is_short_ascii =
        |text: &&str| (1..=BYTES_MAX).contains(&text.len()) && text.bytes().all(|byte| matches!(byte, b' '..=b'~'));

    let content_type = header_value("content-type").filter(is_short_ascii)?;
    let is_payload_replaced = header_value(ENCRYPTION_HEADER).or(header_value(CLAIM_HEADER)).is_some();
    (!is_payload_replaced).then_some(content_type)
}

/// Infers the media type from the payload itself.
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
    let parsed_headers = event.headers.as_deref().filter(|text| text.contains(ENCRYPTION_HEADER)).and_then(headers);
    parsed_headers.and_then(|mut parsed_headers| header_text(parsed_headers.remove(ENCRYPTION_HEADER)?)).is_some()
}
