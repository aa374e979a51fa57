//! The media type of an event's payload.

use litepost_core::{Event, header_text, headers};
use serde_json::value::RawValue;

/// The header that marks an encrypted payload and names its key.
pub(crate) const ENCRYPTION_HEADER: &str = "payload-encryption";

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
