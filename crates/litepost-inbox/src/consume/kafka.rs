//! Kafka: a consumer whose offsets are committed after the transaction.
//!
//! Called by the loop. Invariant: an offset is committed only when every message before it in its partition has had its
//! verdict. A returned message holds its partition: it is paused, and seeks back when the delay is over, so the order of
//! the partition holds and the others go on. Nobody sleeps meanwhile: a consumer that does not poll for
//! `max.poll.interval.ms` is put out of its group.
//!
//! A partition is given up only inside `next`, where rdkafka serves the group's rebalances: the message in hand has had its
//! verdict by then. Of a partition that has been lost all the same no offset is committed: its new consumer has committed
//! later ones, and an older one would bring messages again.

mod member;

use std::collections::BTreeMap;
use std::time::Duration;

use rdkafka::consumer::{CommitMode, Consumer as _, ConsumerContext, StreamConsumer};
use rdkafka::error::{KafkaError, RDKafkaErrorCode as Code};
use rdkafka::message::{Header, Headers as _, Message as _, OwnedHeaders};
use rdkafka::producer::{FutureProducer, FutureRecord};
use rdkafka::topic_partition_list::TopicPartitionListElem;
use rdkafka::{ClientConfig, Offset, TopicPartitionList};
use tokio::time::{Instant, sleep_until};

use self::member::GroupMember;
use super::failure::SourceError;
use super::message::Message;
use super::source::MessageSource;

/// How long a seek and a dead letter may take.
const ANSWER_MAX: Duration = Duration::from_secs(10);
/// How long a returned message waits to hear what its group has committed. Without an answer it is sought back to all the
/// same.
const LOOK_MAX: Duration = Duration::from_secs(2);
/// How long a partition waits after a dead letter could not be sent.
const DEAD_LETTER_PAUSE: Duration = Duration::from_secs(1);

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MessagePosition {
    topic: String,
    partition: i32,
    offset: i64,
    key: Option<Vec<u8>>,
}

/// A subscribed (or assigned) consumer as a source.
pub struct Kafka<C: ConsumerContext + 'static = rdkafka::consumer::DefaultConsumerContext> {
    consumer: GroupMember<C>,
    producer: FutureProducer,
    dead_letters: String,
    /// The next offset of each partition, for the last commit.
    done: BTreeMap<(String, i32), i64>,
    /// The offset that follows the last one received, by partition.
    expected: BTreeMap<(String, i32), i64>,
    /// Messages to seek back to, and when.
    held: Vec<(Instant, MessagePosition)>,
    /// Handed out, and without a verdict yet.
    in_hand: Option<MessagePosition>,
}

impl<C: ConsumerContext + 'static> std::fmt::Debug for Kafka<C> {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        out.debug_struct("Kafka").field("dead_letters", &self.dead_letters).finish_non_exhaustive()
    }
}

/// Turns automatic commits off, and makes a new group start at the oldest record unless `auto.offset.reset` is set.
#[must_use]
pub fn kafka_config(mut config: ClientConfig) -> ClientConfig {
    config.set("enable.auto.commit", "false").set("enable.auto.offset.store", "false");
    if config.get("auto.offset.reset").is_none() {
        config.set("auto.offset.reset", "earliest");
    }
    config
}

impl<C: ConsumerContext + 'static> Kafka<C> {
    /// Takes a consumer that is subscribed, with `enable.auto.commit` off: see [`kafka_config`]. Dead letters go to a
    /// topic of their own, with the reason in a header.
    pub fn new(consumer: StreamConsumer<C>, producer: FutureProducer, dead_letter_topic: impl Into<String>) -> Self {
        let dead_letters = dead_letter_topic.into();
        let (done, expected) = (BTreeMap::new(), BTreeMap::new());
        Self {
            consumer: GroupMember::new(consumer),
            producer,
            dead_letters,
            done,
            expected,
            held: Vec::new(),
            in_hand: None,
        }
    }

    /// Whether a partition is this consumer's, as far as it knows.
    fn has(&self, topic: &str, partition: i32) -> Result<bool, KafkaError> {
        let assigned = self.consumer.assignment()?;
        Ok(!self.consumer.assignment_lost() && assigned.find_partition(topic, partition).is_some())
    }

    /// Commits asynchronously: a commit that does not arrive brings the message again, as a duplicate.
    fn commit(&mut self, place: MessagePosition) -> Result<(), KafkaError> {
        if !self.has(&place.topic, place.partition)? {
            tracing::debug!(
                topic = place.topic,
                partition = place.partition,
                "the partition was reassigned; offset not committed"
            );
            return Ok(());
        }
        let mut offsets = TopicPartitionList::new();
        offsets.add_partition_offset(&place.topic, place.partition, Offset::Offset(place.offset + 1))?;
        self.done.insert((place.topic, place.partition), place.offset + 1);
        self.consumer.commit(&offsets, CommitMode::Async)
    }

    /// Makes messages whose delay is over their partitions' next again, before anything behind them is read.
    fn go_back(&mut self) -> Result<(), KafkaError> {
        let now = Instant::now();
        while let Some(at) = self.held.iter().position(|(due, _)| *due <= now) {
            let place = &self.held[at].1;
            // Also if it was revoked: librdkafka would keep it paused when it is assigned again.
            self.consumer.resume(&partition(place))?;
            // A partition that was given to another consumer is read there, from the committed offset.
            if self.has(&place.topic, place.partition)? {
                let offset = Offset::Offset(self.committed(place).unwrap_or_default().max(place.offset));
                self.consumer.seek(&place.topic, place.partition, offset, ANSWER_MAX)?;
            }
            self.held.swap_remove(at);
        }
        Ok(())
    }

    /// The next offset of a partition as its group has committed it: beyond a held message when that was handled by another
    /// member, which had the partition meanwhile.
    fn committed(&self, place: &MessagePosition) -> Option<i64> {
        let committed = self.consumer.committed_offsets(partition(place), LOOK_MAX).ok()?;
        match committed.find_partition(&place.topic, place.partition)?.offset() {
            Offset::Offset(offset) => Some(offset),
            _ => None,
        }
    }

    /// Assigns the partitions again if `error` can mean that their committed offsets were not read. librdkafka would not
    /// ask again, and would not consume them before the next rebalance.
    fn recover(&self, error: &KafkaError) -> Result<(), KafkaError> {
        let Some(
            Code::NotCoordinator
            | Code::CoordinatorNotAvailable
            | Code::CoordinatorLoadInProgress
            | Code::GroupAuthorizationFailed,
        ) = error.rdkafka_error_code()
        else {
            return Ok(());
        };
        let subscription = self.consumer.subscription()?;
        if subscription.count() == 0 {
            return self.consumer.assign(&self.consumer.assignment()?);
        }
        let topics = subscription.elements();
        self.consumer.unsubscribe();
        self.consumer.subscribe(&topics.iter().map(TopicPartitionListElem::topic).collect::<Vec<_>>())
    }

    fn is_held(&self, topic: &str, partition: i32) -> bool {
        self.held.iter().any(|(_, held)| held.partition == partition && held.topic == topic)
    }
}

fn partition(place: &MessagePosition) -> TopicPartitionList {
    let mut list = TopicPartitionList::new();
    list.add_partition(&place.topic, place.partition);
    list
}

/// Waits for a moment; for ever without one.
async fn until(due: Option<Instant>) {
    match due {
        Some(due) => sleep_until(due).await,
        None => std::future::pending().await,
    }
}

impl<C: ConsumerContext + 'static> MessageSource for Kafka<C> {
    type Token = MessagePosition;

    async fn next(&mut self) -> Result<(Message, MessagePosition), SourceError> {
        // Whoever had it was dropped: the next message's offset would step over it.
        self.held.extend(self.in_hand.take().map(|place| (Instant::now(), place)));
        let received = loop {
            self.go_back().map_err(|e| SourceError::new("seeking back in Kafka", e))?;
            let due = self.held.iter().map(|(due, _)| *due).min();
            let received = tokio::select! {
                received = self.consumer.recv() => received,
                () = until(due) => continue,
            };
            if let Err(error) = &received {
                self.recover(error).map_err(|e| SourceError::new("assigning Kafka partitions again", e))?;
            }
            let received = received.map_err(|e| SourceError::new("receiving from Kafka", e))?;
            // What was fetched before the pause, or after a rebalance that has undone it, is read again after the seek.
            if !self.is_held(received.topic(), received.partition()) {
                break received;
            }
        };
        let headers = received.headers().into_iter().flat_map(|headers| headers.iter());
        let headers = headers.map(|Header { key, value }| (key.to_owned(), value.unwrap_or_default().to_vec()));
        let place = MessagePosition {
            topic: received.topic().to_owned(),
            partition: received.partition(),
            offset: received.offset(),
            key: received.key().map(<[u8]>::to_vec),
        };
        let payload = received.payload().unwrap_or_default().to_vec().into();
        // Out of turn: the first one since the start or since a rebalance, or one that was sought back to.
        let after = self.expected.insert((place.topic.clone(), place.partition), place.offset + 1);
        let suspect = after != Some(place.offset);
        let channel = place.topic.clone();
        let message = Message { id: None, channel, payload, headers: headers.collect(), attempt: 1, suspect };
        self.in_hand = Some(place.clone());
        Ok((message.identified(), place))
    }

    async fn ack(&mut self, token: MessagePosition) -> Result<(), SourceError> {
        self.in_hand = None;
        self.commit(token).map_err(|e| SourceError::new("committing an offset to Kafka", e))
    }

    async fn nack(&mut self, token: MessagePosition, delay: Duration) -> Result<(), SourceError> {
        self.in_hand = None;
        let paused = self.consumer.pause(&partition(&token));
        self.held.push((Instant::now() + delay, token));
        paused.map_err(|e| SourceError::new("pausing a Kafka partition", e))
    }

    async fn dead_letter(
        &mut self,
        token: MessagePosition,
        message: &Message,
        reason: &str,
    ) -> Result<(), SourceError> {
        let doing = "sending a dead letter to Kafka";
        let mut headers = OwnedHeaders::new();
        for (key, value) in &message.headers {
            headers = headers.insert(Header { key, value: Some(value) });
        }
        let place = format!("{}/{}/{}", token.topic, token.partition, token.offset);
        headers = headers.insert(Header { key: "litepost-dead-letter-reason", value: Some(reason) });
        headers = headers.insert(Header { key: "litepost-dead-letter-place", value: Some(&place) });
        let mut record =
            FutureRecord::<[u8], [u8]>::to(&self.dead_letters).payload(&message.payload[..]).headers(headers);
        record.key = token.key.as_deref();
        let sent = self.producer.send(record, ANSWER_MAX).await;
        self.in_hand = None;
        if let Err((error, _)) = sent {
            // The next message's offset would step over this one.
            self.nack(token, DEAD_LETTER_PAUSE).await?;
            return Err(SourceError::new(doing, error));
        }
        self.commit(token).map_err(|e| SourceError::new(doing, e))
    }

    async fn close(&mut self) -> Result<(), SourceError> {
        // The commits so far were asynchronous; this one says that they have arrived.
        let mut offsets = TopicPartitionList::new();
        let failed = |e| SourceError::new("committing offsets to Kafka", e);
        let assigned = self.consumer.assignment().map_err(failed)?;
        // What another consumer has taken over has offsets of its own by now: an older one would bring messages again.
        let ours = std::mem::take(&mut self.done).into_iter();
        let ours = ours.filter(|((topic, partition), _)| assigned.find_partition(topic, *partition).is_some());
        for ((topic, partition), next) in ours {
            offsets.add_partition_offset(&topic, partition, Offset::Offset(next)).map_err(failed)?;
        }
        if offsets.count() == 0 {
            return Ok(());
        }
        // A partition may have been with another consumer in between, and come back.
        let committed = self.consumer.committed_offsets(offsets.clone(), ANSWER_MAX).map_err(failed)?;
        let ahead = |place: &TopicPartitionListElem<'_>| {
            let before = committed.find_partition(place.topic(), place.partition()).map(|found| found.offset());
            !matches!((before, place.offset()), (Some(Offset::Offset(before)), Offset::Offset(ours)) if before > ours)
        };
        let mut ours = TopicPartitionList::new();
        for place in offsets.elements().iter().filter(|place| ahead(place)) {
            ours.add_partition_offset(place.topic(), place.partition(), place.offset()).map_err(failed)?;
        }
        if ours.count() == 0 { Ok(()) } else { self.consumer.commit(&ours, CommitMode::Sync).map_err(failed) }
    }
}
