//! An event as an AMQP message: where it goes, its properties, its headers.
//!
//! Called by the publisher for each event. Invariant: what does not fit AMQP's limits is a rejection, never cut and
//! never a panic of the client; no header of an event can send it elsewhere.

use std::collections::BTreeMap;

use bytes::Bytes;
use lapin::BasicProperties;
use lapin::types::{AMQPValue, FieldTable, ShortString};
use litepost_core::{EventRef, Rejection};

use super::Settings;
use crate::shared::message::MessageEncoder;

/// All headers travel in one frame. This much of it is reserved for the other properties.
const PROPERTIES_BYTES: usize = 1_024;
/// RabbitMQ's sender-selected distribution: these headers name further queues.
const ROUTING_HEADERS: [&str; 2] = ["CC", "BCC"];

#[derive(Clone)]
pub(super) struct OutgoingMessage {
    pub(super) exchange: ShortString,
    pub(super) routing_key: ShortString,
    pub(super) properties: BasicProperties,
    pub(super) body: Bytes,
}

/// The message for this event. `frame_max` is the connection's frame size: the broker closes it at a larger frame.
pub(super) fn outgoing(
    settings: &Settings,
    mapping: &MessageEncoder,
    frame_max: usize,
    event: &EventRef,
) -> Result<OutgoingMessage, Rejection> {
    let exchange = match &settings.exchange {
        Some(template) => template.render(event)?,
        None => String::new(),
    };
    let routing_key = settings.routing_key.render(event)?;
    let message = mapping.message(event)?;
    let mut headers = BTreeMap::new();
    let mut size = 0;
    for (name, value) in message.headers {
        if ROUTING_HEADERS.contains(&&*name) {
            continue;
        }
        size += name.len() + value.len() + 6;
        headers.insert(short("header's name", name.into_owned())?, AMQPValue::LongString(value.into_owned().into()));
    }
    let most = frame_max.saturating_sub(PROPERTIES_BYTES);
    if size > most {
        let message = format!("the headers have {size} bytes; at most {most} fit in a frame");
        return Err(Rejection::never("header", message));
    }
    let mut properties = BasicProperties::default()
        .with_message_id(short("id", event.id.to_string())?)
        .with_content_type(short("content type", message.content_type.to_string())?)
        .with_delivery_mode(if settings.persistent { 2 } else { 1 })
        .with_app_id("litepost".into())
        .with_headers(FieldTable::from(headers));
    if let Some(coding) = message.content_encoding {
        properties = properties.with_content_encoding(coding.into());
    }
    if !event.kind.is_empty() {
        properties = properties.with_type(short("type", event.kind.to_string())?);
    }
    if let Ok(seconds) = u64::try_from(event.created_at.0.div_euclid(1_000)) {
        properties = properties.with_timestamp(seconds);
    }
    Ok(OutgoingMessage {
        exchange: short("exchange", exchange)?,
        routing_key: short("routing key", routing_key)?,
        properties,
        body: message.body,
    })
}

fn short(what: &str, text: String) -> Result<ShortString, Rejection> {
    if text.contains('\0') {
        return Err(Rejection::never("header", format!("the event's {what} has a NUL character, which AMQP forbids")));
    }

    let length = text.len();
    ShortString::try_new(text)
        .map_err(|_| Rejection::never("too_long", format!("the event's {what} has {length} bytes; AMQP allows 255")))
}
