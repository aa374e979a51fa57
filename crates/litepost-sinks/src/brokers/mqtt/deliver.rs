//! Publishing a batch, and what the broker's reason codes mean.
//!
//! Called by the lane loop. Invariant: delivered is what the broker has acknowledged without an error.

use std::collections::HashSet;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use litepost_core::{EventRef, OrderingGroup, Outcome, Rejection, Unavailable, UnavailableKind};
use rumqttc::mqttbytes::v5::{PubAckReason, PubCompReason, PubRecReason, PublishProperties};
use rumqttc::{PublishNotice, PublishNoticeError, PublishOptions, PublishResult, QoS};
use tokio::sync::watch;

use super::connection::{self, ConnectedClient, shown};
use super::{NoSubscriber, Settings, Version};
use crate::shared::lines::side_by_side;
use crate::shared::message::{CONTENT_ENCODING, MessageEncoder};
use crate::sink::{Batch, Sink, SinkContext};

/// How long a stop waits for the good-bye to leave.
pub(super) const GOODBYE_MAX: Duration = Duration::from_secs(1);
/// How long the cause of a broken connection may take to be told.
const CAUSE_MAX: Duration = Duration::from_secs(1);

/// One connection.
pub(super) struct MqttSink {
    settings: Arc<Settings>,
    connected: ConnectedClient,
    mapping: MessageEncoder,
    context: SinkContext,
    /// The weight of the largest event that the broker has accepted.
    largest_accepted: usize,
}

struct OutgoingMessage {
    topic: String,
    properties: PublishProperties,
    body: bytes::Bytes,
}

impl MqttSink {
    pub(super) fn new(
        settings: Arc<Settings>,
        connected: ConnectedClient,
        mapping: MessageEncoder,
        context: &SinkContext,
    ) -> Self {
        Self { settings, connected, mapping, context: context.clone(), largest_accepted: 0 }
    }

    /// How many events of `batch` to publish now. One that is larger than any accepted so far travels alone: if the broker
    /// refuses it, the connection ends, and the acknowledgements of other messages in flight would be lost.
    fn safe_prefix(&self, batch: &Batch) -> usize {
        batch.events.iter().take_while(|event| event.weight() <= self.largest_accepted).count().max(1)
    }

    /// Replaces a connection that has ended because of a message: the broker itself is available.
    async fn reconnect_after_refusal(&mut self) -> Result<(), Unavailable> {
        if self.connected.refusal.get().is_some() {
            self.connected = connection::connect(&self.settings, &self.context).await?;
        }
        Ok(())
    }

    /// Publishes the unanswered events of a batch one at a time, so that a refusal identifies its event.
    async fn isolate(&mut self, batch: &Batch, outcomes: &mut [Outcome]) {
        let mut failed = HashSet::new();
        let mut stop = false;
        for (event, outcome) in batch.events.iter().zip(outcomes) {
            let line = OrderingGroup::of(event, self.context.ordering);
            if matches!(outcome, Outcome::Unavailable(_)) {
                *outcome = Outcome::Deferred;
                if !stop && !failed.contains(&line) {
                    *outcome = self.alone(event).await;
                    stop = matches!(outcome, Outcome::Unavailable(_)) || batch.is_late();
                }
            }
            if *outcome != Outcome::Delivered {
                failed.insert(line);
            }
        }
    }

    async fn alone(&mut self, event: &EventRef) -> Outcome {
        if let Err(trouble) = self.reconnect_after_refusal().await {
            return Outcome::Unavailable(trouble);
        }
        let outcome = match self.publish(event).await {
            Ok(notice) => self.acknowledged(notice).await,
            Err(outcome) => outcome,
        };
        self.connected.refusal.get().cloned().map_or(outcome, Outcome::Rejected)
    }

    /// Hands one event to the client.
    async fn publish(&self, event: &EventRef) -> Result<PublishNotice, Outcome> {
        let message = self.message(event).map_err(Outcome::Rejected)?;
        let qos = if self.settings.exactly_once { QoS::ExactlyOnce } else { QoS::AtLeastOnce };
        let options = PublishOptions::new(qos).retain(self.settings.retain).properties(message.properties);
        match self.connected.client.publish_tracked(message.topic, message.body, options).await {
            Ok(notice) => Ok(notice),
            Err(_) => Err(Outcome::Unavailable(broken(&self.connected.trouble, &self.settings).await)),
        }
    }

    fn message(&self, event: &EventRef) -> Result<OutgoingMessage, Rejection> {
        let topic = self.settings.topic.render(event)?;
        let (properties, body) = if self.settings.version == Version::V3 {
            (PublishProperties::default(), self.mapping.body(event).0)
        } else {
            let message = self.mapping.message(event)?;
            let coding = message.content_encoding.map(|coding| (CONTENT_ENCODING.into(), coding.into()));
            let headers = message.headers.into_iter().chain(coding);
            let properties = PublishProperties {
                user_properties: headers.map(|(name, value)| (name.into_owned(), value.into_owned())).collect(),
                content_type: Some(message.content_type.into_owned()),
                ..PublishProperties::default()
            };
            (properties, message.body)
        };
        let size = packet_bytes(&topic, &properties, body.len());
        let most = self.connected.packet_bytes_max;
        if size > most {
            let text = format!("the packet has {size} bytes; {} accepts at most {most}", shown(&self.settings));
            return Err(Rejection::never("0x95", text));
        }
        Ok(OutgoingMessage { topic, properties, body })
    }

    async fn acknowledged(&self, notice: PublishNotice) -> Outcome {
        let reason = match notice.wait_async().await {
            Ok(PublishResult::Qos1(ack)) => ack.reason as u8,
            Ok(PublishResult::Qos2PubRecRejected(rec)) => rec.reason as u8,
            Ok(PublishResult::Qos2Completed(done)) if done.reason == PubCompReason::Success => 0,
            Err(PublishNoticeError::V5PubAck(reason)) => reason as u8,
            Err(PublishNoticeError::V5PubRec(reason)) => reason as u8,
            // The broker has forgotten the packet between the two steps, or nothing was confirmed: unknown.
            Ok(_) | Err(_) => return Outcome::Unavailable(broken(&self.connected.trouble, &self.settings).await),
        };
        classify(reason, self.settings.no_subscriber, &shown(&self.settings))
    }
}

/// Why the connection has ended.
pub(super) async fn broken(trouble: &watch::Receiver<Option<Unavailable>>, settings: &Settings) -> Unavailable {
    let mut trouble = trouble.clone();
    let known = tokio::time::timeout(CAUSE_MAX, trouble.wait_for(Option::is_some)).await;
    known.ok().and_then(Result::ok).and_then(|trouble| trouble.clone()).unwrap_or_else(|| {
        Unavailable::new(UnavailableKind::Connect, format!("{}: the connection was closed", shown(settings)))
    })
}

impl Sink for MqttSink {
    fn deliver<'a>(&'a mut self, batch: &'a Batch) -> BoxFuture<'a, Vec<Outcome>> {
        Box::pin(async move {
            if let Err(trouble) = self.reconnect_after_refusal().await {
                return vec![Outcome::Unavailable(trouble.unsent()); batch.events.len()];
            }
            let (this, prefix) = (&*self, self.safe_prefix(batch));
            let begin = |at: usize| async move {
                if at >= prefix {
                    return Err(Outcome::Deferred);
                }
                let notice = this.publish(&batch.events[at]).await?;
                Ok(this.acknowledged(notice))
            };
            let mut outcomes = side_by_side(batch, this.context.ordering, this.settings.width, begin).await;
            if self.connected.refusal.get().is_some() {
                self.isolate(batch, &mut outcomes).await;
            }
            if let (Some(first), Some(Outcome::Delivered)) = (batch.events.first(), outcomes.first()) {
                self.largest_accepted = self.largest_accepted.max(first.weight());
            }
            outcomes
        })
    }

    fn close(&mut self) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            let _ = self.connected.client.disconnect().await;
            let _ = tokio::time::timeout(GOODBYE_MAX, &mut self.connected.driver).await;
        })
    }
}

/// What an acknowledgement's reason code means (MQTT 5, 3.4.2.1 and 3.5.2.1).
fn classify(reason: u8, no_subscriber: NoSubscriber, shown: &str) -> Outcome {
    const NO_MATCHING_SUBSCRIBERS: u8 = PubAckReason::NoMatchingSubscribers as u8;
    const NOT_AUTHORIZED: u8 = PubAckReason::NotAuthorized as u8;
    const TOPIC_NAME_INVALID: u8 = PubAckReason::TopicNameInvalid as u8;
    const IDENTIFIER_IN_USE: u8 = PubAckReason::PacketIdentifierInUse as u8;
    const QUOTA_EXCEEDED: u8 = PubRecReason::QuotaExceeded as u8;
    const PAYLOAD_FORMAT_INVALID: u8 = PubAckReason::PayloadFormatInvalid as u8;
    let code = format!("0x{reason:02x}");
    let text = |what: &str| format!("{shown}: {what} ({code})");
    match reason {
        NO_MATCHING_SUBSCRIBERS if no_subscriber == NoSubscriber::Hold => {
            let advice = "subscribe to it, or set connection.no_subscriber = \"accept\" to drop such events";
            Outcome::Rejected(Rejection::hold(
                code.clone(),
                format!("{}; {advice}", text("the topic has no subscribers")),
            ))
        }
        0..=0x7f => Outcome::Delivered,
        // Of this topic, that is: who may not publish at all is told so when connecting.
        NOT_AUTHORIZED => {
            Outcome::Rejected(Rejection::hold(code.clone(), text("not allowed to publish to this topic")))
        }
        TOPIC_NAME_INVALID => {
            Outcome::Rejected(Rejection::never(code.clone(), text("the broker rejected the topic name")))
        }
        PAYLOAD_FORMAT_INVALID => {
            Outcome::Rejected(Rejection::never(code.clone(), text("the broker rejected the payload")))
        }
        QUOTA_EXCEEDED => {
            Outcome::Unavailable(Unavailable::new(UnavailableKind::Throttled, text("a quota is exceeded")))
        }
        IDENTIFIER_IN_USE => {
            Outcome::Unavailable(Unavailable::new(UnavailableKind::Busy, text("the packet identifier is in use")))
        }
        // 0x80 and 0x83 give no reason. Brokers use them for their own failures and for full queues.
        _ => Outcome::Rejected(Rejection::hold(code.clone(), text("the broker did not accept the message"))),
    }
}

/// The bytes that MQTT needs to encode the length `n`.
pub(super) fn varint(n: usize) -> usize {
    match n {
        0..=127 => 1,
        128..=16_383 => 2,
        16_384..=2_097_151 => 3,
        _ => 4,
    }
}

/// The size of the PUBLISH packet: what the broker compares with its maximum.
fn packet_bytes(topic: &str, properties: &PublishProperties, body: usize) -> usize {
    let user: usize = properties.user_properties.iter().map(|(name, value)| 5 + name.len() + value.len()).sum();
    let properties = user + properties.content_type.as_ref().map_or(0, |text| 3 + text.len());
    let remaining = 2 + topic.len() + 2 + varint(properties) + properties + body;
    1 + varint(remaining) + remaining
}

#[cfg(test)]
mod tests {
    use litepost_core::RetryHint;

    use super::*;

    #[test]
    fn every_reason_has_its_class() {
        let word = |reason, no_subscriber| match classify(reason, no_subscriber, "b") {
            Outcome::Delivered => "delivered".to_owned(),
            Outcome::Rejected(r) => {
                assert_eq!(r.code, format!("0x{reason:02x}"));
                match r.retry {
                    RetryHint::Policy => "policy".into(),
                    RetryHint::Never => "never".into(),
                    RetryHint::Hold => "hold".into(),
                }
            }
            Outcome::Unavailable(u) => format!("{:?}", u.kind),
            Outcome::Deferred => "deferred".into(),
        };
        for (reason, class) in [
            (0, "delivered"),
            (0x10, "delivered"),
            (0x80, "hold"),
            (0x83, "hold"),
            (0x87, "hold"),
            (0x90, "never"),
            (0x91, "Busy"),
            (0x97, "Throttled"),
            (0x99, "never"),
        ] {
            assert_eq!(word(reason, NoSubscriber::Accept), class, "0x{reason:02x}");
        }
        assert_eq!(word(0x10, NoSubscriber::Hold), "hold");
    }

    #[test]
    fn the_packet_is_measured_as_it_is_written() {
        use rumqttc::mqttbytes::v5::{Packet, Publish};
        for body in [0, 1, 100, 127, 16_300, 70_000] {
            let user = vec![("litepost-id".to_owned(), "é-1".to_owned()), ("n".into(), String::new())];
            let properties = PublishProperties {
                user_properties: user,
                content_type: Some("text/plain".into()),
                ..PublishProperties::default()
            };
            let mut publish = Publish::new("a/b", QoS::AtLeastOnce, vec![b'x'; body], Some(properties.clone()));
            publish.pkid = 7;
            let mut out = bytes::BytesMut::new();
            Packet::Publish(publish).write(&mut out, None).unwrap();
            assert_eq!(packet_bytes("a/b", &properties, body), out.len(), "{body}");
        }
    }
}
