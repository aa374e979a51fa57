//! Builds what a sink would get for an event, with the code that delivers it.
//!
//! Invariant: nothing is sent or stored, and the result has no secret of the configuration.

use std::sync::Arc;

use litepost_connect::mask::{self, HIDDEN};
use litepost_core::{EventRef, Rejection};

use super::resolve::Destination;
use super::webhook::names_credential;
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
    let masked = |text: &str| mask::apply(&destination.name, text);
    let event = match destination.factory.extra_settings().transform {
        Some(transform) => transform.apply(&event)?,
        None => Some(event),
    };
    let Some(event) = event else { return Ok(None) };
    let built = destination.factory.preview(&event, origin);
    let DeliveryPreview { target, mut headers, body } =
        built.map_err(|why| Rejection { message: masked(&why.message), ..why })?;
    for (name, value) in &mut headers {
        *value = if names_credential(name) { HIDDEN.to_owned() } else { masked(value) };
    }
    let body = body.utf8_chunks().flat_map(|chunk| [masked(chunk.valid()).as_bytes(), chunk.invalid()].concat());
    Ok(Some(DeliveryPreview { target: target.as_deref().map(masked), headers, body: body.collect() }))
}
