//! Producing a batch and reading its delivery reports.
//!
//! Called by the lane loop. Invariants: delivered is what a delivery report says without an error; of a line nothing is
//! produced behind an event that failed; nothing stays queued in the client when a delivery ends.

use std::collections::HashMap;
use std::sync::Arc;

use futures_util::future::{BoxFuture, join_all};
use litepost_core::{EventRef, Ordering, OrderingGroup, Outcome, Rejection, UnavailableKind};
use rdkafka::error::{KafkaError, RDKafkaErrorCode};
use rdkafka::message::{Header, OwnedHeaders};
use rdkafka::producer::FutureRecord;
use rdkafka::producer::future_producer::DeliveryFuture;

use super::connection::{PURGE_MAX, Producer};
use super::errors::{self, ErrorScope};
use super::{Keyless, Settings};
use crate::shared::message::MessageEncoder;
use crate::shared::windows::SendWindows;
use crate::sink::{Batch, Sink};

/// One producer.
pub(super) struct KafkaSink {
    settings: Arc<Settings>,
    producer: Producer,
    mapping: MessageEncoder,
    ordering: Ordering,
}

/// The first event that the current producer sent for each Kafka topic and ordering group of a batch.
type FirstEvents = HashMap<(String, OrderingGroup), usize>;

/// The result of messages that were produced together.
enum ProduceOutcome {
    Delivered,
    Failed(RDKafkaErrorCode),
    /// No report within the deadline, and none after everything was taken back.
    None,
}

impl KafkaSink {
    pub(super) fn new(
        settings: Arc<Settings>,
        producer: Producer,
        mapping: MessageEncoder,
        ordering: Ordering,
    ) -> Self {
        Self { settings, producer, mapping, ordering }
    }

    async fn all(&mut self, batch: &Batch) -> Vec<Outcome> {
        let mut windows = SendWindows::new(&batch.events, self.ordering, usize::MAX);
        let (mut one_by_one, mut firsts) = (false, FirstEvents::new());
        loop {
            let window = windows.next(if one_by_one { 1 } else { usize::MAX }, batch);
            if window.is_empty() {
                return windows.outcomes();
            }
            let (sent, ended) = self.produce(batch, &window, &mut windows, &mut firsts).await;
            let reports = self.reports(sent).await;
            let mut unclear = false;
            let mut outage = ended;
            for (at, report) in reports {
                match report {
                    ProduceOutcome::Delivered => windows.settle(at, Outcome::Delivered),
                    ProduceOutcome::Failed(code) => match errors::classify(code) {
                        // A broker refuses a set of records as a whole: alone it is certain whose fault it is.
                        ErrorScope::Event(rejection) if window.len() == 1 => {
                            windows.settle(at, self.rejected(rejection));
                        }
                        ErrorScope::Event(_) | ErrorScope::Unsent => unclear = true,
                        ErrorScope::Destination(kind) => {
                            outage.get_or_insert((kind, errors::error_text(code)));
                        }
                    },
                    ProduceOutcome::None => {
                        let text = format!("no delivery report within {:?}", self.settings.delivery_timeout);
                        outage.get_or_insert((UnavailableKind::Timeout, text));
                    }
                }
            }
            if unclear && one_by_one && outage.is_none() {
                outage = Some((UnavailableKind::Server, "the producer has stopped".into()));
            }
            if let Some((kind, text)) = outage {
                let trouble = self.producer.unavailable(kind, &text);
                for at in windows.window(usize::MAX) {
                    windows.settle(at, Outcome::Unavailable(trouble.clone()));
                }
                return windows.outcomes();
            }
            one_by_one = unclear || (one_by_one && windows.is_delivered(window[0]));
            if unclear || self.producer.is_fatal() {
                self.producer.forget_topics();
            }
            if self.producer.is_fatal() {
                firsts.clear();
                match Producer::connect(Arc::clone(&self.settings)).await {
                    Ok(producer) => self.producer = producer,
                    Err(trouble) => {
                        for at in windows.window(usize::MAX) {
                            windows.settle(at, Outcome::Unavailable(trouble.clone()));
                        }
                        return windows.outcomes();
                    }
                }
            }
        }
    }

    /// Hands a window to the client, in order. What cannot be handed over has its outcome at once.
    async fn produce(
        &mut self,
        batch: &Batch,
        window: &[usize],
        windows: &mut SendWindows,
        firsts: &mut FirstEvents,
    ) -> (Vec<(usize, DeliveryFuture)>, Option<(UnavailableKind, String)>) {
        let mut sent = Vec::with_capacity(window.len());
        // Topics that are not there, with what the broker says.
        let mut missing: HashMap<String, Rejection> = HashMap::new();
        for &at in window {
            if !windows.is_open(at) {
                continue;
            }
            let event = &batch.events[at];
            let topic = match self.settings.topic.render(event) {
                Ok(topic) => topic,
                Err(rejection) => {
                    windows.settle(at, Outcome::Rejected(rejection));
                    continue;
                }
            };
            if !missing.contains_key(&topic) {
                match self.producer.find(&topic).await {
                    Ok(None) => {}
                    Ok(Some(rejection)) => drop(missing.insert(topic.clone(), rejection)),
                    Err(trouble) => return (sent, Some((trouble.kind, "the topic cannot be looked up".into()))),
                }
            }
            if let Some(rejection) = missing.get(&topic) {
                windows.settle(at, Outcome::Rejected(rejection.clone()));
                continue;
            }
            // A partition checks sequence numbers only while it remembers a record of this producer. Until then, it
            // would store a later request after refusing the first.
            let first = *firsts.entry((topic.clone(), OrderingGroup::of(event, self.ordering))).or_insert(at);
            if first != at && !windows.is_delivered(first) {
                continue;
            }
            match self.hand_over(event, &topic) {
                Ok(report) => sent.push((at, report)),
                // What is queued already leaves first; the rest is offered again.
                Err(Err(RDKafkaErrorCode::QueueFull)) if !sent.is_empty() => return (sent, None),
                Err(Err(code)) => match errors::classify(code) {
                    ErrorScope::Event(rejection) => windows.settle(at, self.rejected(rejection)),
                    ErrorScope::Destination(kind) => return (sent, Some((kind, errors::error_text(code)))),
                    // The producer has been stopped by what was produced before.
                    ErrorScope::Unsent => return (sent, None),
                },
                Err(Ok(rejection)) => windows.settle(at, Outcome::Rejected(rejection)),
            }
        }
        (sent, None)
    }

    /// Queues one record; the error is the event's own, or librdkafka's.
    fn hand_over(&self, event: &EventRef, topic: &str) -> Result<DeliveryFuture, Result<Rejection, RDKafkaErrorCode>> {
        let message = self.mapping.message(event).map_err(Ok)?;
        let content_type = Header { key: "content-type", value: Some(&*message.content_type) };
        let headers = OwnedHeaders::new_with_capacity(message.headers.len() + 1).insert(content_type);
        let headers = message
            .headers
            .iter()
            .fold(headers, |headers, (name, value)| headers.insert(Header { key: name, value: Some(&**value) }));
        // The timestamp is left to the client, which takes the current time: Kafka ages a record by it.
        let mut record: FutureRecord<'_, [u8], [u8]> =
            FutureRecord::to(topic).payload(&message.body[..]).headers(headers);
        if let Some(key) = message.key {
            record = record.key(key);
        }
        let one_partition = match self.ordering {
            // One line per topic: in Kafka that is one partition.
            Ordering::Strict => true,
            Ordering::Key => message.key.is_none() && self.settings.keyless == Keyless::OnePartition,
            Ordering::None => false,
        };
        if one_partition {
            record = record.partition(0);
        }
        self.producer
            .inner()
            .send_result(record)
            .map_err(|(error, _)| Err(error.rdkafka_error_code().unwrap_or(RDKafkaErrorCode::Fail)))
    }

    /// Waits for every report; at the deadline everything without one is taken back.
    async fn reports(&self, sent: Vec<(usize, DeliveryFuture)>) -> Vec<(usize, ProduceOutcome)> {
        let (indices, futures): (Vec<usize>, Vec<DeliveryFuture>) = sent.into_iter().unzip();
        let mut all = Box::pin(join_all(futures));
        let mut reports = tokio::time::timeout(self.settings.delivery_timeout, &mut all).await;
        let late = reports.is_err();
        if late {
            self.producer.take_back();
            reports = tokio::time::timeout(PURGE_MAX, &mut all).await;
        }
        let Ok(reports) = reports else {
            return indices.into_iter().map(|at| (at, ProduceOutcome::None)).collect();
        };
        let read = reports.into_iter().map(|report| match report {
            Ok(Ok(_)) => ProduceOutcome::Delivered,
            Ok(Err((
                KafkaError::MessageProduction(RDKafkaErrorCode::PurgeQueue | RDKafkaErrorCode::PurgeInflight),
                _,
            ))) if late => ProduceOutcome::None,
            Ok(Err((error, _))) => ProduceOutcome::Failed(error.rdkafka_error_code().unwrap_or(RDKafkaErrorCode::Fail)),
            Err(_) => ProduceOutcome::None,
        });
        indices.into_iter().zip(read).collect()
    }

    fn rejected(&self, rejection: Rejection) -> Outcome {
        Outcome::Rejected(Rejection { message: format!("{}: {}", self.settings.shown, rejection.message), ..rejection })
    }
}

impl Sink for KafkaSink {
    fn deliver<'a>(&'a mut self, batch: &'a Batch) -> BoxFuture<'a, Vec<Outcome>> {
        Box::pin(self.all(batch))
    }
}
