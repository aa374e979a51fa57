//! Whether the exchange, or the queue behind the default exchange, is there, and what is weaker than the promise.
//!
//! Called by `litepost check --connect`. Invariant: everything is declared passively, which makes nothing, and nothing is
//! published outside a transaction that is rolled back.

use lapin::options::{BasicPublishOptions, ConfirmSelectOptions, ExchangeDeclareOptions, QueueDeclareOptions};
use lapin::types::FieldTable;
use lapin::{BasicProperties, Channel, Connection, ErrorKind, ExchangeKind};
use litepost_core::Unavailable;

use super::{Settings, Unroutable, errors};
use crate::inspect::InspectionFinding;

pub(super) async fn findings(
    settings: &Settings,
    connection: &Connection,
    topics: &[String],
) -> Result<Vec<InspectionFinding>, Unavailable> {
    let failed = |error: lapin::Error| errors::unavailable(settings, &error);
    let channel = connection.create_channel().await.map_err(failed)?;
    channel.confirm_select(ConfirmSelectOptions::default()).await.map_err(failed)?;
    let mut found = vec![InspectionFinding::found("publisher confirms")];
    match &settings.exchange {
        None => {
            queues(settings, connection, topics, &mut found).await?;
            found.extend(write_refusal(settings, connection, "").await);
        }
        Some(template) => {
            let names = template.names(topics);
            if names.is_empty() {
                found.push(InspectionFinding::found("exchange names depend on the event and were not checked"));
            }
            for name in names {
                exchange(settings, connection, &name, &mut found).await?;
            }
        }
    }
    if !settings.persistent {
        found.push(InspectionFinding::weaker(
            "persistent = false: a broker restart loses acknowledged events",
            "set persistent = true",
        ));
    }
    if settings.per_key_in_flight > 1 {
        let message = format!(
            "per_key_in_flight = {}: if a queue rejects a message, later messages with the same key may arrive first",
            settings.per_key_in_flight
        );
        found.push(InspectionFinding::weaker(message, "set per_key_in_flight = 1"));
    }
    found.push(InspectionFinding::found(
        "queue settings were not checked: a queue drops acknowledged events if it is not durable, has a message TTL, or \
         has a length limit without overflow = reject-publish",
    ));
    Ok(found)
}

/// The default exchange routes to the queue of the routing key's name.
async fn queues(
    settings: &Settings,
    connection: &Connection,
    topics: &[String],
    found: &mut Vec<InspectionFinding>,
) -> Result<(), Unavailable> {
    let names = settings.routing_key.names(topics);
    if names.is_empty() {
        found.push(InspectionFinding::found("queue names depend on the event and were not checked"));
    }
    for name in names {
        let channel = connection.create_channel().await.map_err(|e| errors::unavailable(settings, &e))?;
        let options = QueueDeclareOptions { passive: true, ..QueueDeclareOptions::default() };
        match channel.queue_declare(name.as_str().into(), options, FieldTable::default()).await {
            Ok(queue) => {
                let (waiting, consumers) = (queue.message_count(), queue.consumer_count());
                found.push(InspectionFinding::found(format!(
                    "the queue {name}: messages {waiting}, consumers {consumers}"
                )));
                close(&channel).await;
            }
            Err(error) => found.push(absent(settings, &error, "queue", &name)?),
        }
    }
    Ok(())
}

async fn exchange(
    settings: &Settings,
    connection: &Connection,
    name: &str,
    found: &mut Vec<InspectionFinding>,
) -> Result<(), Unavailable> {
    let channel = connection.create_channel().await.map_err(|e| errors::unavailable(settings, &e))?;
    let options = ExchangeDeclareOptions { passive: true, ..ExchangeDeclareOptions::default() };
    // The broker looks at the name alone.
    match channel.exchange_declare(name.into(), ExchangeKind::Direct, options, FieldTable::default()).await {
        Ok(()) => {
            let message = format!("the exchange {name} (AMQP cannot list its bindings)");
            found.push(InspectionFinding::found(message));
            close(&channel).await;
            found.extend(write_refusal(settings, connection, name).await);
        }
        Err(error) => found.push(absent(settings, &error, "exchange", name)?),
    }
    Ok(())
}

/// Whether the user may publish to the exchange.
async fn write_refusal(settings: &Settings, connection: &Connection, exchange: &str) -> Option<InspectionFinding> {
    const ATTEMPTS: u32 = 20;
    for _ in 0..ATTEMPTS {
        let error = try_publish(connection, exchange).await?;
        // The client discards the broker's reason if the channel closes before the rollback is sent.
        if matches!(error.kind(), ErrorKind::InvalidChannelState(..)) {
            continue;
        }
        let text = errors::describe(settings, &error);
        // Topic permissions depend on the routing key, and this one is not an event's.
        let refused =
            matches!(error.kind(), ErrorKind::ProtocolError(e) if e.get_id() == 403) && !text.contains("to topic");
        return refused.then(|| InspectionFinding::broken(text, "give the user write permission on the exchange"));
    }
    Some(InspectionFinding::weaker(
        "the broker closed the channel after a test message",
        "check the user's write permission",
    ))
}

/// The error of a test message. The broker checks permissions when it receives a message, and routes the message only at a
/// commit, which never comes.
async fn try_publish(connection: &Connection, exchange: &str) -> Option<lapin::Error> {
    let channel = connection.create_channel().await.ok()?;
    channel.tx_select().await.ok()?;
    let (options, properties) = (BasicPublishOptions::default(), BasicProperties::default());
    let published = channel.basic_publish(exchange.into(), "litepost.check".into(), options, &[], properties).await;
    let rolled_back = channel.tx_rollback().await;
    close(&channel).await;
    published.err().or(rolled_back.err())
}

async fn close(channel: &Channel) {
    let _ = channel.close(200, "OK".into()).await;
}

/// What the broker says of a name that is not there, or is not for this user.
fn absent(settings: &Settings, error: &lapin::Error, what: &str, name: &str) -> Result<InspectionFinding, Unavailable> {
    let code = match error.kind() {
        ErrorKind::ProtocolError(e) => e.get_id(),
        _ => 0,
    };
    match code {
        404 => {
            let fate = if what == "queue" && settings.unroutable == Unroutable::Retry {
                "its events become dead letters"
            } else {
                "its events stay pending until it exists"
            };
            Ok(InspectionFinding::broken(format!("there is no {what} {name}: {fate}"), format!("declare the {what}")))
        }
        403 => Ok(InspectionFinding::broken(
            errors::describe(settings, error),
            "give the user permission to configure or write it",
        )),
        _ => Err(errors::unavailable(settings, error)),
    }
}
