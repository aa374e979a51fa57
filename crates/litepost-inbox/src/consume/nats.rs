//! NATS JetStream: a pull consumer with explicit acknowledgements.
//!
//! Called by the loop. Invariant: an acknowledgement is a double one: it returns when the server has stored it. The
//! delay of a negative one is kept by the server. Every received message is known here, so that its `ack_wait` can be renewed.
//! Under `max_deliver`, a retry is not a delivery.

use std::collections::VecDeque;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use async_nats::HeaderMap;
use async_nats::jetstream::consumer::pull::Batch;
use async_nats::jetstream::consumer::{AckPolicy, Config, PullConsumer};
use async_nats::jetstream::stream::RetentionPolicy;
use async_nats::jetstream::{AckKind, Context, Message as Delivery};
use futures_util::{FutureExt as _, StreamExt as _};
use parking_lot::Mutex;
use tokio::time::{Instant, sleep, sleep_until, timeout};

use super::failure::SourceError;
use super::message::Message;
use super::source::MessageSource;

/// A JetStream consumer as a source. Its `ack_policy` must be explicit.
///
/// [`Policy::attempts_max`](super::FailurePolicy::attempts_max) limits the attempts, so leave `max_deliver` unlimited. If it is set,
/// nothing is prefetched and later messages wait for a failed one. The server still skips a message whose last delivery ends in
/// a crash or a stop.
pub struct Nats {
    context: Context,
    consumer: PullConsumer,
    prefetch: usize,
    dead_letters: Option<String>,
    /// The open pull request. It is read to its end before a message is handed out.
    request: Option<Batch>,
    received: VecDeque<Delivery>,
    /// When the `ack_wait` of the received messages last began.
    renewed: Arc<Mutex<Instant>>,
    /// Under `max_deliver`: a failed message, which stays unacknowledged for its next attempt.
    failed: Option<Delivery>,
    /// How often the last message was retried without a new delivery.
    retries: u32,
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
/// How long a pull request stays open, which bounds the delay if the server forgets it.
const REQUEST_MAX: Duration = Duration::from_secs(5);
const RECEIVING: &str = "receiving from NATS";

impl Nats {
    /// Takes messages from a pull consumer. A dead letter is terminated: it stays in the stream, and the server
    /// publishes an advisory that names it. In a stream that deletes what is done with (a work queue, or one kept by interest) it
    /// would be gone: there a dead letter is refused, and comes again, until [`Nats::dead_letters_to`] says where to put it.
    pub fn new(context: Context, consumer: PullConsumer) -> Self {
        let (received, renewed) = (VecDeque::new(), Arc::new(Mutex::new(Instant::now())));
        let (failed, retries) = (None, 0);
        let source = Self {
            context,
            consumer,
            prefetch: 16,
            dead_letters: None,
            request: None,
            received,
            renewed,
            failed,
            retries,
        };
        if source.limits_deliveries() {
            tracing::warn!(
                consumer = source.consumer.cached_info().name,
                max_deliver = source.config().max_deliver,
                "the NATS consumer has max_deliver, so a crash or a stop during a message's last delivery skips it; set \
                 max_deliver to -1, and limit attempts with Policy::attempts_max"
            );
        }
        source
    }

    /// Publishes dead letters to a subject as well, which a stream must store, before they are terminated.
    #[must_use]
    pub fn dead_letters_to(mut self, subject: impl Into<String>) -> Self {
        self.dead_letters = Some(subject.into());
        self
    }

    /// How many messages are received in advance, 16 unless set. Ignored if the consumer has `max_deliver`.
    #[must_use]
    pub fn prefetch(mut self, messages: usize) -> Self {
        self.prefetch = messages.max(1);
        self
    }
}

impl Nats {
    fn config(&self) -> &Config {
        &self.consumer.cached_info().config
    }

    fn limits_deliveries(&self) -> bool {
        self.config().max_deliver > 0
    }

    /// Refuses a consumer that can forget a message which was not acknowledged.
    fn check(&self) -> Result<(), SourceError> {
        let Config { ack_policy, max_ack_pending, .. } = *self.config();
        if matches!((ack_policy, max_ack_pending), (AckPolicy::Explicit, _) | (AckPolicy::All, 1)) {
            return Ok(());
        }
        let why = format!("its ack_policy is {ack_policy:?}, which loses failed messages; it must be explicit");
        Err(SourceError::new("checking the NATS consumer", why).permanent())
    }

    /// Requests the messages that are available now or, if it `waits`, the next one.
    async fn pull(&mut self, waits: bool) -> Result<(), SourceError> {
        let Config { max_batch, max_expires, .. } = *self.config();
        let expires = if max_expires.is_zero() { REQUEST_MAX } else { max_expires.min(REQUEST_MAX) };
        let allowed = usize::try_from(max_batch).ok().filter(|most| *most > 0).unwrap_or(usize::MAX);
        // Each restart would use up a delivery of every prefetched message.
        let prefetch = if self.limits_deliveries() { 1 } else { self.prefetch.min(allowed) };
        let request = if waits {
            self.consumer.batch().max_messages(1).expires(expires).messages().await
        } else {
            self.consumer.fetch().max_messages(prefetch).messages().await
        };
        self.request = Some(request.map_err(|e| SourceError::new(RECEIVING, e))?);
        Ok(())
    }

    async fn finish_request(&mut self) -> Result<(), SourceError> {
        while let Some(request) = &mut self.request {
            // A request that does not wait has no expiry, and a lost connection would leave it open.
            match timeout(2 * REQUEST_MAX, request.next()).await {
                Ok(Some(Ok(delivery))) => {
                    if self.received.is_empty() {
                        *self.renewed.lock() = Instant::now();
                    }
                    self.received.push_back(delivery);
                }
                Ok(Some(Err(error))) => {
                    self.request = None;
                    return Err(SourceError::new(RECEIVING, error));
                }
                Ok(None) | Err(_) => self.request = None,
            }
        }
        Ok(())
    }

    /// Whether the stream keeps a message that is terminated.
    async fn keeps(&self) -> Result<bool, SourceError> {
        let doing = "reading the NATS stream's retention policy";
        let name = &self.consumer.cached_info().stream_name;
        let stream = self.context.get_stream(name).await.map_err(|e| SourceError::new(doing, e))?;
        Ok(stream.cached_info().config.retention == RetentionPolicy::Limits)
    }
}

/// Returns a message to the server, which delivers it again after `delay`.
async fn give_back(delivery: &Delivery, delay: Duration) -> Result<(), SourceError> {
    let delay = Some(delay).filter(|delay| !delay.is_zero());
    delivery.ack_with(AckKind::Nak(delay)).await.map_err(|e| SourceError::new("returning a message to NATS", e))
}

fn message(delivery: &Delivery, retries: u32) -> Message {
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
        attempt: u32::try_from(delivered).unwrap_or(1).saturating_add(retries),
        suspect: false,
    }
    .identified()
}

impl MessageSource for Nats {
    type Token = Delivery;

    async fn next(&mut self) -> Result<(Message, Delivery), SourceError> {
        self.check()?;
        if let Some(delivery) = self.failed.take() {
            self.retries = self.retries.saturating_add(1);
            return Ok((message(&delivery, self.retries), delivery));
        }
        self.retries = 0;
        let mut waits = false;
        loop {
            self.finish_request().await?;
            if let Some(delivery) = self.received.pop_front() {
                return Ok((message(&delivery, 0), delivery));
            }
            self.pull(waits).await?;
            waits = true;
        }
    }

    fn keep_alive(&self, token: &Delivery) -> Option<Pin<Box<dyn Future<Output = ()> + Send>>> {
        let Config { ack_wait, backoff, .. } = self.config();
        let every = backoff.iter().chain([ack_wait]).filter(|wait| !wait.is_zero()).min()?.checked_div(3)?;
        let replies: Vec<_> = self.received.iter().chain([token]).filter_map(|held| held.reply.clone()).collect();
        let (client, renewed) = (self.context.client(), Arc::clone(&self.renewed));
        Some(Box::pin(async move {
            loop {
                let last = *renewed.lock();
                sleep_until(last + every).await;
                for reply in &replies {
                    // At worst the message is redelivered, and found to be a duplicate.
                    let _ = client.publish(reply.clone(), AckKind::Progress.into()).await;
                }
                *renewed.lock() = Instant::now();
            }
        }))
    }

    async fn ack(&mut self, token: Delivery) -> Result<(), SourceError> {
        token.double_ack().await.map_err(|e| SourceError::new("acknowledging to NATS", e))
    }

    async fn nack(&mut self, token: Delivery, delay: Duration) -> Result<(), SourceError> {
        if !self.limits_deliveries() {
            return give_back(&token, delay).await;
        }
        let keep_alive = self.keep_alive(&token).unwrap_or_else(|| Box::pin(std::future::pending()));
        self.failed = Some(token);
        tokio::select! { () = keep_alive => {}, () = sleep(delay) => {} }
        Ok(())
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
        let mut received = std::mem::take(&mut self.received);
        received.extend(self.failed.take());
        // The server has to know first that nobody listens here, or it would answer the open request with what is returned.
        if let Some(mut request) = self.request.take() {
            // Tokio's budget would end this before everything is there.
            while let Some(Some(Ok(delivery))) = tokio::task::unconstrained(request.next()).now_or_never() {
                received.push_back(delivery);
            }
        } else if received.is_empty() {
            return Ok(());
        }
        let failed = |e| SourceError::new("returning a message to NATS", e);
        self.context.client().flush().await.map_err(failed)?;
        for delivery in received {
            if let Ok(info) = delivery.info()
                && self.limits_deliveries()
                && info.delivered >= self.config().max_deliver
            {
                tracing::error!(
                    stream = info.stream,
                    sequence = info.stream_sequence,
                    "the message was not handled and has reached max_deliver, so NATS skips it; publish it again"
                );
            }
            give_back(&delivery, RETURNED_AFTER).await?;
        }
        self.context.client().flush().await.map_err(failed)
    }
}
