//! Builds what a sink would get for an event, with the code that delivers it.
//!
//! Invariant: nothing is sent or stored, and the result has no secret of the configuration.

use std::sync::Arc;

use litepost_connect::mask::{self, HIDDEN};
use litepost_core::{EventRef, Rejection};

use super::resolve::Destination;
use super::webhook::is_credential_header;
use crate::sink::DeliveryPreview;

/// The request or message for an event of the outbox `origin`; `None` if `where` leaves the event out.
pub fn preview(
    destination: &Destination,
    event: EventRef,
    origin: &Arc<str>,
) -> Result<Option<DeliveryPreview>, Rejection> {
    if let Some(defect) = &event.defect {
        return Err(Rejection::never("malformed", &**defect));
    }

    let mask_secrets = |text: &str| mask::apply(&destination.name, text);
    let event = match &destination.settings.transform {
        Some(transform) => transform.apply(&event)?,
        None => Some(event),
    };
    let Some(event) = event else { return Ok(None) };

    let unmasked_preview = destination.factory.preview(&event, origin);
    let DeliveryPreview { target, mut headers, body } =
        unmasked_preview.map_err(|rejection| Rejection { message: mask_secrets(&rejection.message), ..rejection })?;
    for (name, value) in &mut headers {
        *value = if is_credential_header(name) { HIDDEN.to_owned() } else { mask_secrets(value) };
    }

    // The body may be binary, so only its runs of valid UTF-8 are masked.
    let body = body.utf8_chunks().flat_map(|chunk| [mask_secrets(chunk.valid()).as_bytes(), chunk.invalid()].concat());
    Ok(Some(DeliveryPreview { target: target.as_deref().map(mask_secrets), headers, body: body.collect() }))
}
