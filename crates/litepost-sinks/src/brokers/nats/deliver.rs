//! Publishing a batch, and what the stream's answers mean.
//!
//! Called by the lane loop. Invariant: delivered is what the expected stream itself has acknowledged with a sequence number,
//! between two checks that found the same stream and consumers.

use std::collections::HashSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

use async_nats::header::{HeaderMap, HeaderName, HeaderValue, NATS_EXPECTED_STREAM, NATS_MESSAGE_ID};
use async_nats::jetstream::context::{PublishAckFuture, PublishError, PublishErrorKind};
use async_nats::jetstream::message::PublishMessage;
use async_nats::jetstream::{self, ErrorCode};
use futures_util::future::{BoxFuture, Either, select};
use litepost_core::{EventRef, Ordering, Outcome, Rejection, Unavailable, UnavailableKind};

use super::Settings;
use super::connection::{self, ConnectedClient, unavailable};
use super::stream::{self, StreamStatus};
use super::subjects::subjects_overlap;
use crate::clock;
use crate::shared::lines::in_turn;
use crate::shared::message::{CONTENT_ENCODING, MessageEncoder, sender};
use crate::sink::{Batch, Sink, SinkContext};

/// For this long, the check after a batch also serves as the check before the next one.
const CHECK_REUSE_MAX: Duration = Duration::from_millis(50);
/// The code of an event that another stream has stored.
const OTHER_STREAM: &str = "other_stream";

/// One connection.
pub(super) struct NatsSink {
    settings: Arc<Settings>,
    connected: ConnectedClient,
    stream: StreamStatus,
    checked_at: Instant,
    /// The stream's subjects that have led to another stream, as the server's subject mappings can.
    diverted_subjects: HashSet<String>,
    mapping: MessageEncoder,
    ordering: Ordering,
    /// Follows an event's id in its message id.
    sender: String,
}

impl NatsSink {
    pub(super) fn new(
        settings: Arc<Settings>,
        connected: ConnectedClient,
        stream: StreamStatus,
        mapping: MessageEncoder,
        of: &SinkContext,
    ) -> Self {
        Self {
            settings,
            connected,
            stream,
            checked_at: clock::instant(),
            diverted_subjects: HashSet::new(),
            mapping,
            ordering: of.ordering,
            sender: sender(of),
        }
    }

    /// Whether the stream has kept what it acknowledged since the last check. It can be changed or replaced at any time.
    async fn check(&mut self) -> Result<bool, Unavailable> {
        if !self.connected.may_ask() {
            return Ok(true);
        }
        let now = stream::prepare_stream(&self.settings, &self.connected).await?;
        let earlier = std::mem::replace(&mut self.stream, now);
        self.checked_at = clock::instant();
        self.diverted_subjects.retain(|subject| self.stream.takes_subject(subject));
        Ok(self.stream.continues(&earlier))
    }

    async fn publish_batch(&mut self, batch: &Batch) -> Result<Vec<Outcome>, Unavailable> {
        if clock::instant().duration_since(self.checked_at) > CHECK_REUSE_MAX {
            self.check().await.map_err(Unavailable::unsent)?;
        }
        if matches!(&self.stream, StreamStatus::NeedsInterest { filters, .. } if filters.is_empty()) {
            let why =
                "has interest retention and no consumer, so it would discard every event; create a durable consumer";
            return Err(self.stream_problem(why).unsent());
        }
        let this = &*self;
        let begin = |at: usize| async move {
            let pending = this.publish(&batch.events[at]).await?;
            Ok(this.acknowledged(pending))
        };
        let outcomes = in_turn(batch, this.ordering, this.settings.width, begin).await;
        self.update_diverted_subjects(batch, &outcomes);
        if outcomes.contains(&Outcome::Delivered) && !self.check().await? {
            return Err(self.stream_problem("was replaced or lost a consumer during a batch, which will be sent again"));
        }
        Ok(outcomes)
    }

    fn update_diverted_subjects(&mut self, batch: &Batch, outcomes: &[Outcome]) {
        for (event, outcome) in batch.events.iter().zip(outcomes) {
            match outcome {
                Outcome::Rejected(rejection) if rejection.code == OTHER_STREAM => {
                    self.diverted_subjects.extend(self.settings.subject.render(event));
                }
                Outcome::Delivered if !self.diverted_subjects.is_empty() => {
                    if let Ok(subject) = self.settings.subject.render(event) {
                        self.diverted_subjects.remove(&subject);
                    }
                }
                _ => {}
            }
        }
    }

    /// Whether a message with `subject` is known to reach the configured stream.
    fn reaches_own_stream(&self, subject: &str) -> bool {
        // Once the API is closed, a change of the stream's subjects would go unnoticed.
        self.connected.may_ask() && self.stream.takes_subject(subject) && !self.diverted_subjects.contains(subject)
    }

    fn stream_problem(&self, problem: &str) -> Unavailable {
        let Settings { shown, stream, .. } = &*self.settings;
        Unavailable::new(UnavailableKind::Server, format!("{shown}: the stream {stream:?} {problem}"))
    }
}

impl Sink for NatsSink {
    fn deliver<'a>(&'a mut self, batch: &'a Batch) -> BoxFuture<'a, Vec<Outcome>> {
        Box::pin(async move {
            let (mut trouble, settings) = (self.connected.trouble.clone(), Arc::clone(&self.settings));
            let publishing = self.publish_batch(batch);
            let outcomes = match select(Box::pin(publishing), Box::pin(trouble.wait_for(Option::is_some))).await {
                Either::Left((outcomes, _)) => outcomes,
                // Messages in flight have no answer; the stream recognises them when they are sent again.
                Either::Right((broken, _)) => {
                    Err(broken.ok().and_then(|trouble| trouble.clone()).unwrap_or_else(|| {
                        Unavailable::new(
                            UnavailableKind::Connect,
                            format!("{}: the connection was closed", settings.shown),
                        )
                    }))
                }
            };
            outcomes.unwrap_or_else(|trouble| vec![Outcome::Unavailable(trouble); batch.events.len()])
        })
    }

    fn close(&mut self) -> BoxFuture<'_, ()> {
        Box::pin(async move { connection::close(&self.connected.context.client()).await })
    }
}

impl NatsSink {
    /// Hands one event to the client.
    async fn publish(&self, event: &EventRef) -> Result<PublishAckFuture, Outcome> {
        let (subject, message) = self.message(event).map_err(Outcome::Rejected)?;
        self.connected.context.send_publish(subject, message).await.map_err(|e| self.failed(&e))
    }

    fn message_id(&self, event: &EventRef, subject: &str) -> Result<String, Rejection> {
        // The stream compares it whatever the subject is: another destination's copy of the event is not this one's.
        let id = format!("{}@{}", event.id, self.sender);
        let StreamStatus::NeedsInterest { filters: interests, .. } = &self.stream else { return Ok(id) };
        let why = "the stream has interest retention and no consumer for this subject, so it would discard the event";
        let interest = interests.iter().find(|interest| subjects_overlap(subject, &interest.filter));
        // The stream also remembers the id of a discarded message, and would call the copy for a new consumer a duplicate.
        Ok(format!("{id}@{}", interest.ok_or_else(|| Rejection::hold("no_consumer", why))?.creation_stamp()))
    }

    fn message(&self, event: &EventRef) -> Result<(String, PublishMessage), Rejection> {
        let subject = self.settings.subject.render(event)?;
        let message = self.mapping.message(event)?;
        let mut headers = HeaderMap::new();
        let value = |text: &str| {
            // Line breaks are refused by the mapping already.
            text.parse::<HeaderValue>().map_err(|e| Rejection::never("header", e.to_string()))
        };
        for (name, text) in &message.headers {
            let name: HeaderName =
                name.parse().map_err(|_| Rejection::never("header", format!("{name:?} is not a valid header name")))?;
            headers.append(name, value(text)?);
        }
        headers.insert("content-type", &*message.content_type);
        if let Some(coding) = message.content_encoding {
            headers.insert(CONTENT_ENCODING, coding);
        }
        headers.insert(NATS_MESSAGE_ID, value(&self.message_id(event, &subject)?)?);
        // This header keeps the message out of other streams. It is stored too, so mirrors and republishing fail with it.
        if !self.reaches_own_stream(&subject) {
            headers.insert(NATS_EXPECTED_STREAM, self.settings.stream.as_str());
        }
        Ok((subject, PublishMessage::build().payload(message.body).headers(headers)))
    }

    async fn acknowledged(&self, pending: PublishAckFuture) -> Outcome {
        match pending.await {
            // A replicated stream of nats-server 2.10 remembers the id of a message that it has refused.
            Ok(ack) if ack.sequence == 0 => {
                let message = format!(
                    "{}: the stream reports a duplicate of a message that it has not stored; this ends with its \
                     duplicate window, unless the stream is still full",
                    self.settings.shown
                );
                Outcome::Unavailable(Unavailable::new(UnavailableKind::Busy, message))
            }
            Ok(ack) if ack.stream == self.settings.stream => Outcome::Delivered,
            Ok(ack) => Outcome::Rejected(Rejection::hold(
                OTHER_STREAM,
                format!("the message was stored in the stream {:?} instead of {:?}", ack.stream, self.settings.stream),
            )),
            Err(e) => self.failed(&e),
        }
    }

    fn failed(&self, error: &PublishError) -> Outcome {
        use std::error::Error as _;
        let kind = match error.kind() {
            PublishErrorKind::MaxPayloadExceeded => {
                return Outcome::Rejected(Rejection::never("too_large", describe(error)));
            }
            PublishErrorKind::StreamNotFound => {
                if let StreamStatus::Unseen(why) = &self.stream {
                    let message = format!("{}: {why}", self.settings.shown);
                    return Outcome::Unavailable(Unavailable::new(UnavailableKind::Server, message));
                }
                return Outcome::Rejected(Rejection::hold(
                    "no_stream",
                    format!("no stream is bound to this subject; add it to the stream {:?}", self.settings.stream),
                ));
            }
            PublishErrorKind::TimedOut => UnavailableKind::Timeout,
            PublishErrorKind::BrokenPipe => UnavailableKind::Connect,
            _ => match error.source().and_then(|source| source.downcast_ref::<jetstream::Error>()) {
                Some(answer) => return classify(answer, &self.settings.shown),
                None => UnavailableKind::Server,
            },
        };
        Outcome::Unavailable(unavailable(&self.settings, kind, error))
    }
}

/// What JetStream says with a status below 500 and that is not about the message.
const UNABLE: [ErrorCode; 11] = [
    ErrorCode::NO_LIMITS,
    ErrorCode::STREAM_MAX_STREAM_BYTES_EXCEEDED,
    ErrorCode::STREAM_MOVE_IN_PROGRESS,
    // An earlier copy of the message is still being replicated.
    ErrorCode::STREAM_DUPLICATE_MESSAGE_CONFLICT,
    // The stream is configured as a counter.
    ErrorCode::MESSAGE_INCR_MISSING,
    ErrorCode::ACCOUNT_RESOURCES_EXCEEDED,
    ErrorCode::STREAM_SEALED,
    ErrorCode::STREAM_TOO_MANY_REQUESTS,
    ErrorCode::JETSTREAM_NOT_ENABLED,
    ErrorCode::JETSTREAM_NOT_ENABLED_FOR_ACCOUNT,
    ErrorCode::STREAM_OFFLINE,
];

/// What JetStream itself answered.
fn classify(answer: &jetstream::Error, shown: &str) -> Outcome {
    let code = answer.error_code();
    let (word, message) = (code.0.to_string(), answer.to_string());
    match code {
        ErrorCode::STREAM_MESSAGE_EXCEEDS_MAXIMUM | ErrorCode::STREAM_HEADER_EXCEEDS_MAXIMUM => {
            Outcome::Rejected(Rejection::never(word, message))
        }
        // The store's own limit has no code of its own. Older servers write "message to large".
        ErrorCode::STREAM_STORE_FAILED if message.contains("message to") && message.contains("large") => {
            Outcome::Rejected(Rejection::never(word, message))
        }
        ErrorCode::STREAM_NOT_FOUND | ErrorCode::STREAM_NOT_MATCH | ErrorCode::STREAM_MISMATCH => {
            Outcome::Rejected(Rejection::hold(word, message))
        }
        // Sealed, full, without a leader, out of resources: nothing of the event's doing. (For the account's share of the
        // storage and for too many requests the status is one of 4xx.)
        _ if matches!(answer.code(), 408 | 429 | 500..) || UNABLE.contains(&code) => {
            Outcome::Unavailable(Unavailable::new(UnavailableKind::Server, format!("{shown}: {message} ({word})")))
        }
        _ => Outcome::Rejected(Rejection::new(word, message)),
    }
}

fn describe(error: &PublishError) -> String {
    use std::error::Error as _;
    error.source().map_or_else(|| error.to_string(), |source| format!("{error}: {source}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_is_wrong_with_the_stream_costs_no_event_an_attempt() {
        let told = |status: u16, code: u64| {
            let answer = serde_json::json!({ "code": status, "err_code": code, "description": "no" });
            match classify(&serde_json::from_value(answer).unwrap(), "nats") {
                Outcome::Rejected(rejection) => format!("{:?}", rejection.retry),
                other => format!("{other:?}").split('(').next().unwrap_or_default().to_owned(),
            }
        };
        // As nats-server 2.9 answers: the account's storage, a sealed stream, a full one, no leader.
        for (status, code) in
            [(400, 10_002), (400, 10_109), (429, 10_167), (503, 10_077), (503, 10_009), (409, 10_158), (400, 10_120)]
        {
            assert_eq!(told(status, code), "Unavailable", "{code}");
        }
        for (status, code, retry) in
            [(400, 10_054, "Never"), (400, 10_097, "Never"), (404, 10_059, "Hold"), (400, 10_165, "Policy")]
        {
            assert_eq!(told(status, code), retry, "{code}");
        }
    }
}
