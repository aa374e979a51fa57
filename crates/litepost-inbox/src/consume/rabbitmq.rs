//! RabbitMQ: a queue, consumed with explicit acknowledgements.
//!
//! RabbitMQ drops a rejected message, and a quorum queue one that was delivered too often, unless the queue has a dead-letter
//! exchange. AMQP does not show that setting. Invariants: a message that was not handled leaves its queue only after a copy is
//! confirmed; a retry is not a delivery.

use std::collections::BTreeMap;
use std::time::Duration;

use futures_util::{FutureExt as _, StreamExt as _};
use lapin::message::Delivery;
use lapin::options::{
    BasicAckOptions, BasicCancelOptions, BasicConsumeOptions, BasicPublishOptions, BasicQosOptions, BasicRejectOptions,
    ConfirmSelectOptions, QueueDeclareOptions,
};
use lapin::types::{AMQPValue, FieldTable, ShortString};
use lapin::{BasicProperties, Channel, Confirmation, Connection, ConnectionProperties};
use tokio::time::{sleep, timeout};

use super::failure::SourceError;
use super::message::Message;
use super::source::MessageSource;

/// How long connecting may take, a server that accepts and says nothing included.
const CONNECT_MAX: Duration = Duration::from_secs(30);

/// How long a verdict, or the end, may take: a connection that was lost beneath one can leave it without an answer.
const ANSWER_MAX: Duration = Duration::from_secs(10);
/// How often a quiet subscription is looked at. The client library has left verdicts without an answer when their connection was
/// lost; a subscription that is never told of it would wait for ever.
const LOOK_EVERY: Duration = Duration::from_secs(5);
const CLOSING: &str = "closing the connection to RabbitMQ";
const COPYING: &str = "copying a message in RabbitMQ";

/// A message that its queue has delivered this often is published again. RabbitMQ 4 drops it after 20 deliveries by default.
const DELIVERIES_MAX: u32 = 16;
/// Slows down a dead letter that circles in its own queue.
const CIRCLE_PAUSE: Duration = Duration::from_secs(1);

/// The deliveries before this one; only quorum queues count them.
const QUEUE_COUNT: &str = "x-delivery-count";
/// What a copy keeps of its original.
const EARLIER_COUNT: &str = "litepost-delivery-count";
const ROUTING_KEY: &str = "litepost-routing-key";
const REASON: &str = "litepost-dead-letter-reason";

/// A queue as a source, over a connection of its own that is made anew when it is lost.
pub struct RabbitMq {
    url: String,
    queue: String,
    prefetch: u16,
    has_dead_letter_exchange: bool,
    session: Option<AmqpSession>,
}

impl std::fmt::Debug for RabbitMq {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        // The URL has the password.
        out.debug_struct("RabbitMq")
            .field("queue", &self.queue)
            .field("prefetch", &self.prefetch)
            .finish_non_exhaustive()
    }
}

struct AmqpSession {
    connection: Connection,
    channel: Channel,
    consumer: lapin::Consumer,
    /// Replaces `consumer`, which was cancelled, after its prefetched messages.
    successor: Option<lapin::Consumer>,
    /// A failed message, which stays unacknowledged for its next attempt.
    failed: Option<Delivery>,
    /// How often the last message was retried.
    retries: u32,
}

impl AmqpSession {
    fn is_connected(&self) -> bool {
        self.connection.status().connected() && self.channel.status().connected()
    }

    /// Subscribes again on the same channel, so that the unacknowledged messages no longer count against the prefetch.
    async fn resubscribe(&mut self, queue: &str) -> lapin::Result<bool> {
        if self.successor.is_none() {
            // In this order, because an auto-delete queue is deleted with its last consumer.
            self.successor = Some(subscribe(&self.channel, queue).await?);
            self.channel.basic_cancel(self.consumer.tag(), BasicCancelOptions::default()).await?;
        }
        Ok(true)
    }
}

async fn subscribe(channel: &Channel, queue: &str) -> lapin::Result<lapin::Consumer> {
    channel
        .basic_consume(queue.into(), ShortString::default(), BasicConsumeOptions::default(), FieldTable::default())
        .await
}

impl RabbitMq {
    /// Consumes a queue that exists: `amqp://user:password@host:5672/vhost`. A dead letter is copied to the durable queue
    /// `QUEUE.litepost-dead`, and then rejected. If that queue refuses it, it moves to the end of its own queue. If the user may
    /// not write to the default exchange, it stays unacknowledged.
    ///
    /// A quorum queue counts deliveries in its header `x-delivery-count`, across consumers; for another one the loop
    /// counts failures for as long as it runs, or in the database: [`super::AttemptsTable`].
    pub fn new(url: impl Into<String>, queue: impl Into<String>) -> Self {
        Self { url: url.into(), queue: queue.into(), prefetch: 1, has_dead_letter_exchange: false, session: None }
    }

    /// Declares that the queue's dead-letter exchange keeps rejected messages, so that they need no copy.
    #[must_use]
    pub fn with_dead_letter_exchange(mut self) -> Self {
        self.has_dead_letter_exchange = true;
        self
    }

    /// How many messages may be unacknowledged, 1 unless set. A quorum queue counts each restart as a delivery of all of them.
    #[must_use]
    pub fn prefetch(mut self, messages: u16) -> Self {
        self.prefetch = messages.max(1);
        self
    }

    async fn connect(&self) -> Result<AmqpSession, SourceError> {
        let doing = "consuming from RabbitMQ";
        let failed = |error| SourceError::new(doing, error);
        let connection = Connection::connect(&self.url, ConnectionProperties::default()).await.map_err(failed)?;
        let channel = connection.create_channel().await.map_err(failed)?;
        channel.basic_qos(self.prefetch, BasicQosOptions::default()).await.map_err(failed)?;
        let consumer = subscribe(&channel, &self.queue).await.map_err(failed)?;
        Ok(AmqpSession { connection, channel, consumer, successor: None, failed: None, retries: 0 })
    }

    async fn receive(&mut self) -> Result<Delivery, SourceError> {
        let session = if let Some(session) = &mut self.session {
            session
        } else {
            let connected = timeout(CONNECT_MAX, self.connect()).await;
            self.session.insert(connected.map_err(|e| SourceError::new("consuming from RabbitMQ", e))??)
        };
        session.retries = 0;
        let next = loop {
            match timeout(LOOK_EVERY, session.consumer.next()).await {
                Ok(None) => match session.successor.take() {
                    Some(successor) => session.consumer = successor,
                    None => break None,
                },
                Ok(next) => break next,
                Err(_) if session.is_connected() => {}
                Err(_) => break None,
            }
        };
        let doing = "receiving from RabbitMQ";
        let error = match next {
            Some(Ok(delivery)) => return Ok(delivery),
            Some(Err(error)) => SourceError::new(doing, error),
            None => SourceError::new(doing, "the subscription has ended"),
        };
        self.session = None;
        Err(error)
    }

    /// Stores a copy: in the dead letters' queue if there is a `reason`, otherwise at the end of the message's own queue.
    async fn copy(&self, delivery: &Delivery, message: &Message, reason: Option<&str>) -> Result<(), SourceError> {
        let session = self.session.as_ref().ok_or_else(|| SourceError::new(COPYING, "the connection is closed"))?;
        let queue = format!("{}{}", self.queue, reason.map_or("", |_| ".litepost-dead"));
        let queue = ShortString::try_new(queue).map_err(|e| SourceError::new(COPYING, e))?;
        let properties = of_copy(&delivery.properties, message, reason);
        let copying = async {
            let send = || publish(&session.connection, queue.as_str(), &message.payload, properties.clone());
            let confirmation = send().await?;
            // Only a missing queue is declared, because the user may lack that permission.
            if reason.is_none() || !matches!(confirmation, Confirmation::Ack(Some(_))) {
                return Ok(confirmation);
            }
            let channel = session.connection.create_channel().await?;
            let durable = QueueDeclareOptions { durable: true, ..QueueDeclareOptions::default() };
            channel.queue_declare(queue.clone(), durable, FieldTable::default()).await?;
            channel.close(200, "declared".into()).await?;
            send().await
        };
        match timeout(ANSWER_MAX, copying).await.map_err(|late| SourceError::new(COPYING, late))? {
            Ok(Confirmation::Ack(None)) => Ok(()),
            Ok(_) => Err(SourceError::new(COPYING, "the broker did not store it")),
            Err(error) => Err(SourceError::new(COPYING, error)),
        }
    }

    /// Continues after a message that stays unacknowledged. Requeueing it would stall the queue, and use up the deliveries after
    /// which a quorum queue drops it.
    async fn hold(&mut self) -> Result<(), SourceError> {
        let Some(mut session) = self.session.take() else { return Ok(()) };
        let queue = self.queue.clone();
        self.handle_ack_result("subscribing again to RabbitMQ", session.resubscribe(&queue)).await?;
        self.session = Some(session);
        Ok(())
    }

    /// An acknowledgement on a closed channel is lost. The server then requeues the message, and the next one arrives
    /// on a new connection.
    async fn handle_ack_result(
        &mut self,
        doing: &'static str,
        verdict: impl Future<Output = lapin::Result<bool>>,
    ) -> Result<(), SourceError> {
        let failed = match timeout(ANSWER_MAX, verdict).await {
            Ok(Ok(true)) => return Ok(()),
            Ok(Ok(false)) => SourceError::new(doing, "the channel is closed"),
            Ok(Err(error)) => SourceError::new(doing, error),
            Err(late) => SourceError::new(doing, late),
        };
        self.session = None;
        Err(failed)
    }
}

/// Publishes to a queue and waits for the broker's answer. It takes a channel of its own, because a refusal closes the channel.
async fn publish(
    connection: &Connection,
    queue: &str,
    payload: &[u8],
    properties: BasicProperties,
) -> lapin::Result<Confirmation> {
    let channel = connection.create_channel().await?;
    channel.confirm_select(ConfirmSelectOptions::default()).await?;
    let options = BasicPublishOptions { mandatory: true, ..BasicPublishOptions::default() };
    let confirmation =
        channel.basic_publish(ShortString::default(), queue.into(), options, payload, properties).await?.await?;
    channel.close(200, "published".into()).await?;
    Ok(confirmation)
}

/// The properties of a copy. It is persistent, does not expire, and goes to no other queue.
fn of_copy(original: &BasicProperties, message: &Message, reason: Option<&str>) -> BasicProperties {
    type PropertySetter = fn(BasicProperties, ShortString) -> BasicProperties;
    let headers = original.headers().iter().flat_map(FieldTable::inner);
    let headers = headers.filter(|(name, _)| !["CC", "BCC", QUEUE_COUNT].contains(&name.as_str()));
    let mut kept =
        FieldTable::from(headers.map(|(name, value)| (name.clone(), value.clone())).collect::<BTreeMap<_, _>>());
    kept.insert(ROUTING_KEY.into(), AMQPValue::LongString(message.channel.as_str().into()));
    match reason {
        Some(reason) => kept.insert(REASON.into(), AMQPValue::LongString(reason.into())),
        None => kept.insert(EARLIER_COUNT.into(), AMQPValue::LongLongInt(message.attempt.saturating_sub(1).into())),
    };
    let mut copy = BasicProperties::default().with_delivery_mode(2).with_headers(kept);
    let texts: [(_, PropertySetter); 7] = [
        (original.message_id(), BasicProperties::with_message_id),
        (original.correlation_id(), BasicProperties::with_correlation_id),
        (original.content_type(), BasicProperties::with_content_type),
        (original.content_encoding(), BasicProperties::with_content_encoding),
        (original.kind(), BasicProperties::with_type),
        (original.reply_to(), BasicProperties::with_reply_to),
        (original.app_id(), BasicProperties::with_app_id),
    ];
    for (value, with) in texts {
        if let Some(value) = value {
            copy = with(copy, value.clone());
        }
    }
    original.timestamp().iter().fold(copy, |copy, at| copy.with_timestamp(*at))
}

/// A header's value as bytes; tables and arrays have none.
fn bytes(value: &AMQPValue) -> Option<Vec<u8>> {
    Some(match value {
        AMQPValue::LongString(text) => text.as_bytes().to_vec(),
        AMQPValue::ShortString(text) => text.as_str().as_bytes().to_vec(),
        AMQPValue::ByteArray(bytes) => bytes.as_slice().to_vec(),
        AMQPValue::Boolean(value) => value.to_string().into_bytes(),
        AMQPValue::ShortShortInt(value) => value.to_string().into_bytes(),
        AMQPValue::ShortInt(value) => value.to_string().into_bytes(),
        AMQPValue::LongInt(value) => value.to_string().into_bytes(),
        AMQPValue::LongLongInt(value) => value.to_string().into_bytes(),
        _ => return None,
    })
}

fn count(message: &Message, header: &str) -> Option<u32> {
    message.header(header)?.parse().ok()
}

fn message(delivery: &Delivery, retries: u32) -> Message {
    let headers = delivery.properties.headers().as_ref();
    let headers = headers.into_iter().flat_map(|table| table.inner().iter());
    let headers: Vec<(String, Vec<u8>)> =
        headers.filter_map(|(name, value)| Some((name.to_string(), bytes(value)?))).collect();
    let property = delivery.properties.message_id().as_ref().map(ToString::to_string);
    let payload = delivery.data.clone().into();
    let channel = delivery.routing_key.to_string();
    let mut message = Message { channel, payload, headers, attempt: 1, ..Message::default() }.identified();
    message.id = message.id.or(property);
    if let Some(key) = message.header(ROUTING_KEY).filter(|_| delivery.exchange.as_str().is_empty()) {
        message.channel = key.to_owned();
    }
    let before = count(&message, QUEUE_COUNT);
    message.attempt = [before, count(&message, EARLIER_COUNT)]
        .into_iter()
        .flatten()
        .fold(retries.saturating_add(1), u32::saturating_add);
    message.suspect = delivery.redelivered && before.is_none();
    message
}

impl MessageSource for RabbitMq {
    type Token = Delivery;

    async fn next(&mut self) -> Result<(Message, Delivery), SourceError> {
        // The broker has requeued the messages of a closed channel.
        if let Some(session) = &mut self.session
            && let Some(delivery) = session.failed.take().filter(|_| session.is_connected())
        {
            session.retries = session.retries.saturating_add(1);
            return Ok((message(&delivery, session.retries), delivery));
        }
        loop {
            let delivery = self.receive().await?;
            let message = message(&delivery, 0);
            let is_at_risk = !self.has_dead_letter_exchange && count(&message, QUEUE_COUNT) >= Some(DELIVERIES_MAX);
            if !is_at_risk || self.copy(&delivery, &message, None).await.is_err() {
                return Ok((message, delivery));
            }
            self.ack(delivery).await?;
        }
    }

    async fn ack(&mut self, token: Delivery) -> Result<(), SourceError> {
        self.handle_ack_result("acknowledging to RabbitMQ", token.ack(BasicAckOptions::default())).await
    }

    async fn nack(&mut self, token: Delivery, delay: Duration) -> Result<(), SourceError> {
        // Requeueing would use up a quorum queue's delivery limit.
        if let Some(session) = &mut self.session {
            session.failed = Some(token);
        }
        sleep(delay).await;
        Ok(())
    }

    async fn dead_letter(&mut self, token: Delivery, message: &Message, reason: &str) -> Result<(), SourceError> {
        if !self.has_dead_letter_exchange
            && let Err(error) = self.copy(&token, message, Some(reason)).await
        {
            tracing::error!(
                queue = self.queue,
                %error,
                "the dead letter stays in its queue; call with_dead_letter_exchange if the queue has one, or let the \
                 user write to QUEUE.litepost-dead through the default exchange, and create that queue or make room in it"
            );
            if self.copy(&token, message, None).await.is_ok() {
                self.ack(token).await?;
                sleep(CIRCLE_PAUSE).await;
            } else {
                self.hold().await?;
            }
            return Err(error);
        }
        self.handle_ack_result("rejecting a message in RabbitMQ", token.reject(BasicRejectOptions { requeue: false }))
            .await
    }

    async fn close(&mut self) -> Result<(), SourceError> {
        let Some(mut session) = self.session.take() else { return Ok(()) };
        // What is unacknowledged when the channel closes is requeued in its place.
        while session.consumer.next().now_or_never().is_some_and(|next| next.is_some()) {}
        let closing = async {
            session.channel.close(200, "consumer shutting down".into()).await?;
            session.connection.close(200, "consumer shutting down".into()).await
        };
        let closed = timeout(ANSWER_MAX, closing).await;
        closed.map_err(|e| SourceError::new(CLOSING, e))?.map_err(|e| SourceError::new(CLOSING, e))
    }
}
