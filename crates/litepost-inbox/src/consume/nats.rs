//! NATS JetStream: a pull consumer with explicit acknowledgements.
//!
//! Called by the loop. Invariant: an acknowledgement is a double one: it returns when the server has stored it. The
//! delay of a negative one is kept by the server.

use std::time::Duration;

use async_nats::HeaderMap;
use async_nats::jetstream::consumer::PullConsumer;
use async_nats::jetstream::consumer::pull::Stream;
use async_nats::jetstream::stream::RetentionPolicy;
use async_nats::jetstream::{AckKind, Context, Message as Delivery};
use futures_util::{FutureExt as _, StreamExt as _};

use super::failure::SourceError;
use super::message::Message;
use super::source::Source;

/// A JetStream consumer as a source. Its `ack_policy` must be explicit.
pub struct Nats {
    context: Context,
    consumer: PullConsumer,
    prefetch: usize,
    dead_letters: Option<String>,
    messages: Option<Stream>,
}

impl std::fmt::Debug for Nats {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        out.debug_struct("Nats")
            .field("prefetch", &self.prefetch)
            .field("dead_letters", &self.dead_letters)
            .finish_non_exhaustive()
    }
}

/// By then the server has forgotten the request of a consumer that has ended.
const RETURNED_AFTER: Duration = Duration::from_millis(100);

impl Nats {
    /// Takes messages from a pull consumer. A dead letter is terminated: it stays in the stream, and the server
    /// publishes an advisory that names it. In a stream that deletes what is done with (a work queue, or one kept by interest) it
    /// would be gone: there a dead letter is refused, and comes again, until [`Nats::dead_letters_to`] says where to put it.
    pub fn new(context: Context, consumer: PullConsumer) -> Self {
        Self { context, consumer, prefetch: 16, dead_letters: None, messages: None }
    }

    /// Publishes dead letters to a subject as well, which a stream must store, before they are terminated.
    #[must_use]
    pub fn dead_letters_to(mut self, subject: impl Into<String>) -> Self {
        self.dead_letters = Some(subject.into());
        self
    }

    /// How many messages are received in advance, 16 unless set. The consumer's `ack_wait` runs for each of them.
    #[must_use]
    pub fn prefetch(mut self, messages: usize) -> Self {
        self.prefetch = messages.max(1);
        self
    }
}

impl Nats {
    /// Whether the stream keeps a message that is terminated.
    async fn keeps(&self) -> Result<bool, SourceError> {
        let doing = "reading the NATS stream's retention policy";
        let name = &self.consumer.cached_info().stream_name;
        let stream = self.context.get_stream(name).await.map_err(|e| SourceError::new(doing, e))?;
        Ok(stream.cached_info().config.retention == RetentionPolicy::Limits)
    }
}

fn message(delivery: &Delivery) -> Message {
    let headers = delivery.headers.iter().flat_map(HeaderMap::iter);
    let headers = headers.flat_map(|(name, values)| {
        values.iter().map(move |value| (name.to_string(), value.as_str().as_bytes().to_vec()))
    });
    let delivered = delivery.info().map_or(1, |info| info.delivered);
    Message {
        id: None,
        channel: delivery.subject.to_string(),
        payload: delivery.payload.clone(),
        headers: headers.collect(),
        attempt: u32::try_from(delivered).unwrap_or(1),
        suspect: false,
    }
    .identified()
}

impl Source for Nats {
    type Token = Delivery;

    async fn next(&mut self) -> Result<(Message, Delivery), SourceError> {
        let messages = match &mut self.messages {
            Some(messages) => messages,
            none => {
                let stream = self.consumer.stream().max_messages_per_batch(self.prefetch);
                let stream = stream.heartbeat(Duration::from_secs(5)).expires(Duration::from_secs(30));
                let opened = stream.messages().await.map_err(|e| SourceError::new("subscribing to NATS", e))?;
                none.insert(opened)
            }
        };
        match messages.next().await {
            Some(Ok(delivery)) => Ok((message(&delivery), delivery)),
            Some(Err(error)) => {
                // A missed heartbeat: the server is away, or it does not know the request any more.
                self.messages = None;
                Err(SourceError::new("receiving from NATS", error))
            }
            None => {
                self.messages = None;
                Err(SourceError::new("receiving from NATS", "the subscription has ended"))
            }
        }
    }

    async fn ack(&mut self, token: Delivery) -> Result<(), SourceError> {
        token.double_ack().await.map_err(|e| SourceError::new("acknowledging to NATS", e))
    }

    async fn nack(&mut self, token: Delivery, delay: Duration) -> Result<(), SourceError> {
        let delay = Some(delay).filter(|delay| !delay.is_zero());
        token.ack_with(AckKind::Nak(delay)).await.map_err(|e| SourceError::new("returning a message to NATS", e))
    }

    async fn dead_letter(&mut self, token: Delivery, _message: &Message, reason: &str) -> Result<(), SourceError> {
        if let Some(subject) = &self.dead_letters {
            let failed = |e| SourceError::new("publishing a dead letter to NATS", e);
            let mut headers = token.headers.clone().unwrap_or_default();
            headers.insert("litepost-dead-letter-reason", reason.replace(['\r', '\n'], " "));
            headers.insert("litepost-dead-letter-subject", token.subject.as_str());
            // What the server reads is about the message's own stream: by its id the dead letter would be taken for the message, and
            // another stream refuses what expects the one of before.
            let headers: HeaderMap = headers
                .iter()
                .filter(|(name, _)| !name.to_string().to_ascii_lowercase().starts_with("nats-"))
                .flat_map(|(name, values)| values.iter().map(move |value| (name.clone(), value.clone())))
                .collect();
            let sent = self.context.publish_with_headers(subject.clone(), headers, token.payload.clone()).await;
            sent.map_err(failed)?.await.map_err(failed)?;
        } else if !self.keeps().await? {
            let why = "the stream deletes terminated messages; set a dead-letter subject with dead_letters_to";
            return Err(SourceError::new("keeping a dead letter in NATS", why));
        }
        token.double_ack_with(AckKind::Term).await.map_err(|e| SourceError::new("terminating a message in NATS", e))
    }

    async fn close(&mut self) -> Result<(), SourceError> {
        let Some(mut messages) = self.messages.take() else { return Ok(()) };
        let mut received = Vec::new();
        // Tokio's budget would end this before everything is there.
        while let Some(Some(Ok(delivery))) = tokio::task::unconstrained(messages.next()).now_or_never() {
            received.push(delivery);
        }
        // The server has to know first that nobody listens here: what is returned at once comes here again, and then waits for as
        // long as an acknowledgement may take, or comes twice.
        drop(messages);
        let failed = |e| SourceError::new("returning a message to NATS", e);
        self.context.client().flush().await.map_err(failed)?;
        for delivery in received {
            self.nack(delivery, RETURNED_AFTER).await?;
        }
        self.context.client().flush().await.map_err(failed)
    }
}
