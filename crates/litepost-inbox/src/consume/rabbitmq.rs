//! RabbitMQ: a queue, consumed with explicit acknowledgements.
//!
//! Called by the loop. Invariant: nothing is consumed with `no_ack`. A dead letter is rejected without requeue, which
//! drops it unless the queue has a dead-letter exchange. AMQP does not show that setting, so a copy is stored first.
//! Without a copy, the message stays unacknowledged.

use std::collections::BTreeMap;
use std::time::Duration;

use futures_util::{FutureExt as _, StreamExt as _};
use lapin::message::Delivery;
use lapin::options::{
    BasicAckOptions, BasicCancelOptions, BasicConsumeOptions, BasicNackOptions, BasicPublishOptions, BasicQosOptions,
    BasicRejectOptions, ConfirmSelectOptions, QueueDeclareOptions,
};
use lapin::types::{AMQPValue, FieldTable, ShortString};
use lapin::{BasicProperties, Channel, Confirmation, Connection, ConnectionProperties};
use tokio::time::{sleep, timeout};

use super::failure::SourceError;
use super::message::Message;
use super::source::Source;

/// How long connecting may take, a server that accepts and says nothing included.
const CONNECT_MAX: Duration = Duration::from_secs(30);

/// How long a verdict, or the end, may take: a connection that was lost beneath one can leave it without an answer.
const ANSWER_MAX: Duration = Duration::from_secs(10);
/// How often a quiet subscription is looked at. The client library has left verdicts without an answer when their connection was
/// lost; a subscription that is never told of it would wait for ever.
const LOOK_EVERY: Duration = Duration::from_secs(5);
const CLOSING: &str = "closing the connection to RabbitMQ";

/// A queue as a source, over a connection of its own that is made anew when it is lost.
pub struct RabbitMq {
    url: String,
    queue: String,
    prefetch: u16,
    has_dead_letter_exchange: bool,
    session: Option<Session>,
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

struct Session {
    connection: Connection,
    channel: Channel,
    consumer: lapin::Consumer,
    /// Replaces `consumer`, which was cancelled, after its prefetched messages.
    successor: Option<lapin::Consumer>,
}

impl Session {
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
    /// `QUEUE.litepost-dead`, and then rejected. If it cannot be copied, it stays unacknowledged and later messages continue.
    ///
    /// A quorum queue counts deliveries in its header `x-delivery-count`, across consumers; for another one the loop
    /// counts failures for as long as it runs, or in the database: [`super::Attempts`].
    pub fn new(url: impl Into<String>, queue: impl Into<String>) -> Self {
        Self { url: url.into(), queue: queue.into(), prefetch: 1, has_dead_letter_exchange: false, session: None }
    }

    /// Declares that the queue's dead-letter exchange keeps rejected messages, so that they need no copy.
    #[must_use]
    pub fn with_dead_letter_exchange(mut self) -> Self {
        self.has_dead_letter_exchange = true;
        self
    }

    /// How many messages may be unacknowledged, 1 unless set. With more, later messages overtake a failed one, and each restart
    /// counts against a quorum queue's delivery limit for all of them.
    #[must_use]
    pub fn prefetch(mut self, messages: u16) -> Self {
        self.prefetch = messages.max(1);
        self
    }

    async fn connect(&self) -> Result<Session, lapin::Error> {
        let connection = Connection::connect(&self.url, ConnectionProperties::default()).await?;
        let channel = connection.create_channel().await?;
        channel.basic_qos(self.prefetch, BasicQosOptions::default()).await?;
        let consumer = subscribe(&channel, &self.queue).await?;
        Ok(Session { connection, channel, consumer, successor: None })
    }

    /// Stores a copy of a dead letter. It takes a channel of its own, because a refusal closes the channel.
    async fn copy(&self, delivery: &Delivery, message: &Message, reason: &str) -> Result<(), SourceError> {
        let doing = "copying a dead letter in RabbitMQ";
        let session = self.session.as_ref().ok_or_else(|| SourceError::new(doing, "the connection is closed"))?;
        let queue = ShortString::try_new(format!("{}.litepost-dead", self.queue));
        let queue = queue.map_err(|e| SourceError::new(doing, e))?;
        let copying = async {
            let channel = session.connection.create_channel().await?;
            channel.confirm_select(ConfirmSelectOptions::default()).await?;
            let publish = || async {
                let options = BasicPublishOptions { mandatory: true, ..BasicPublishOptions::default() };
                let properties = of_dead_letter(&delivery.properties, reason);
                channel
                    .basic_publish(ShortString::default(), queue.clone(), options, &message.payload, properties)
                    .await?
                    .await
            };
            let mut confirmation = publish().await?;
            // Only a missing queue is declared, because the user may lack that permission.
            if matches!(confirmation, Confirmation::Ack(Some(_))) {
                let durable = QueueDeclareOptions { durable: true, ..QueueDeclareOptions::default() };
                channel.queue_declare(queue.clone(), durable, FieldTable::default()).await?;
                confirmation = publish().await?;
            }
            channel.close(200, "dead letter copied".into()).await?;
            Ok::<_, lapin::Error>(confirmation)
        };
        match timeout(ANSWER_MAX, copying).await.map_err(|late| SourceError::new(doing, late))? {
            Ok(Confirmation::Ack(None)) => Ok(()),
            Ok(_) => Err(SourceError::new(doing, "the broker did not store it")),
            Err(error) => Err(SourceError::new(doing, error)),
        }
    }

    /// Continues after a message that stays unacknowledged. Requeueing it would stall the queue, and use up the deliveries after
    /// which a quorum queue drops it.
    async fn hold(&mut self) -> Result<(), SourceError> {
        let Some(mut session) = self.session.take() else { return Ok(()) };
        let queue = self.queue.clone();
        self.told("subscribing again to RabbitMQ", session.resubscribe(&queue)).await?;
        self.session = Some(session);
        Ok(())
    }

    /// A verdict on a channel that is gone reaches nobody: the server requeues the message by itself, and the next message
    /// comes over a connection made anew.
    async fn told(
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

/// The properties of a dead letter's copy. It is persistent, does not expire, and goes to no other queue.
fn of_dead_letter(original: &BasicProperties, reason: &str) -> BasicProperties {
    type Setter = fn(BasicProperties, ShortString) -> BasicProperties;
    let headers = original.headers().iter().flat_map(FieldTable::inner);
    let headers = headers.filter(|(name, _)| !["CC", "BCC"].contains(&name.as_str()));
    let mut kept =
        FieldTable::from(headers.map(|(name, value)| (name.clone(), value.clone())).collect::<BTreeMap<_, _>>());
    kept.insert("litepost-dead-letter-reason".into(), AMQPValue::LongString(reason.into()));
    let mut copy = BasicProperties::default().with_delivery_mode(2).with_headers(kept);
    let texts: [(_, Setter); 7] = [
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

fn message(delivery: &mut Delivery) -> Message {
    let headers = delivery.properties.headers().as_ref();
    let headers = headers.into_iter().flat_map(|table| table.inner().iter());
    let headers: Vec<(String, Vec<u8>)> =
        headers.filter_map(|(name, value)| Some((name.to_string(), bytes(value)?))).collect();
    let property = delivery.properties.message_id().as_ref().map(ToString::to_string);
    let payload = std::mem::take(&mut delivery.data).into();
    let channel = delivery.routing_key.to_string();
    let mut message = Message { channel, payload, headers, attempt: 1, ..Message::default() }.identified();
    message.id = message.id.or(property);
    // Redeliveries before this one; only quorum queues know.
    let before = message.header("x-delivery-count").and_then(|count| count.parse::<u32>().ok());
    message.attempt = before.unwrap_or_default().saturating_add(1);
    message.suspect = delivery.redelivered && before.is_none();
    message
}

impl Source for RabbitMq {
    type Token = Delivery;

    async fn next(&mut self) -> Result<(Message, Delivery), SourceError> {
        let session = if let Some(session) = &mut self.session {
            session
        } else {
            let doing = "consuming from RabbitMQ";
            let connected = timeout(CONNECT_MAX, self.connect()).await.map_err(|e| SourceError::new(doing, e))?;
            let session = connected.map_err(|e| SourceError::new(doing, e))?;
            self.session.insert(session)
        };
        let next = loop {
            match timeout(LOOK_EVERY, session.consumer.next()).await {
                Ok(None) => match session.successor.take() {
                    Some(successor) => session.consumer = successor,
                    None => break None,
                },
                Ok(next) => break next,
                Err(_) if session.connection.status().connected() && session.channel.status().connected() => {}
                Err(_) => break None,
            }
        };
        match next {
            Some(Ok(mut delivery)) => Ok((message(&mut delivery), delivery)),
            Some(Err(error)) => {
                self.session = None;
                Err(SourceError::new("receiving from RabbitMQ", error))
            }
            None => {
                self.session = None;
                Err(SourceError::new("receiving from RabbitMQ", "the subscription has ended"))
            }
        }
    }

    async fn ack(&mut self, token: Delivery) -> Result<(), SourceError> {
        self.told("acknowledging to RabbitMQ", token.ack(BasicAckOptions::default())).await
    }

    async fn nack(&mut self, token: Delivery, delay: Duration) -> Result<(), SourceError> {
        // RabbitMQ has no delay of its own: the message waits here, unacknowledged, and holds up those behind it.
        sleep(delay).await;
        let options = BasicNackOptions { requeue: true, ..BasicNackOptions::default() };
        self.told("requeueing a message in RabbitMQ", token.nack(options)).await
    }

    async fn dead_letter(&mut self, token: Delivery, message: &Message, reason: &str) -> Result<(), SourceError> {
        if !self.has_dead_letter_exchange
            && let Err(error) = self.copy(&token, message, reason).await
        {
            tracing::error!(
                queue = self.queue,
                %error,
                "the dead letter stays unacknowledged; let the user write to QUEUE.litepost-dead through the default exchange, \
                 or call with_dead_letter_exchange if the queue has one"
            );
            self.hold().await?;
            return Err(error);
        }
        self.told("rejecting a message in RabbitMQ", token.reject(BasicRejectOptions { requeue: false })).await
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
