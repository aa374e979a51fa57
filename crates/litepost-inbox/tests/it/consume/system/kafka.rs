//! Kafka's protocol, on tansu. The partition is assigned by hand: a killed member of a group would be waited for.

use std::sync::OnceLock;
use std::time::Duration;

use litepost_inbox::consume::{Kafka, Message, MessageSource, kafka_config};
use litepost_testkit::servers::Kafka as Server;
use rdkafka::admin::{AdminClient, AdminOptions, NewTopic, TopicReplication};
use rdkafka::client::DefaultClientContext;
use rdkafka::consumer::{BaseConsumer, Consumer as _, StreamConsumer};
use rdkafka::message::{Header, Headers as _, Message as _, OwnedHeaders};
use rdkafka::mocking::MockCluster;
use rdkafka::producer::{FutureProducer, FutureRecord};
use rdkafka::types::{RDKafkaApiKey, RDKafkaRespErr};
use rdkafka::{ClientConfig, Offset, TopicPartitionList};

use super::{Broker, random, suite};

pub(crate) struct Topic {
    url: String,
    pub(super) name: String,
    pub(super) producer: FutureProducer,
}

pub(super) async fn url() -> String {
    static SERVER: OnceLock<Server> = OnceLock::new();
    tokio::task::spawn_blocking(|| SERVER.get_or_init(Server::start).bootstrap()).await.unwrap()
}

async fn new() -> Topic {
    Topic::at(&url().await, &format!("t{}", random())).await
}

/// The next message. Errors are retried, as in the loop: a new broker has no group coordinator yet.
async fn received(source: &mut Kafka) -> (Message, <Kafka as MessageSource>::Token) {
    loop {
        let next = tokio::time::timeout(Duration::from_secs(60), source.next()).await.expect("the consumer is stalled");
        match next {
            Ok(received) => return received,
            Err(_) => tokio::time::sleep(Duration::from_millis(100)).await,
        }
    }
}

impl Topic {
    pub(super) fn config(&self) -> ClientConfig {
        let mut config = ClientConfig::new();
        config.set("bootstrap.servers", &self.url);
        config
    }

    fn assignment(topic: &str, offset: Offset) -> TopicPartitionList {
        let mut partitions = TopicPartitionList::new();
        partitions.add_partition_offset(topic, 0, offset).unwrap();
        partitions
    }
}

impl Broker for Topic {
    const NAME: &'static str = "kafka";
    type Source = Kafka;

    async fn at(url: &str, name: &str) -> Self {
        let mut config = ClientConfig::new();
        config.set("bootstrap.servers", url);
        let admin: AdminClient<DefaultClientContext> = config.create().unwrap();
        let dead = format!("{name}.dead");
        let topics = [name, &dead].map(|topic| NewTopic::new(topic, 1, TopicReplication::Fixed(1)));
        // A topic that is there is an answer of its own.
        admin.create_topics(&topics, &AdminOptions::new()).await.unwrap();
        Self { url: url.into(), name: name.into(), producer: config.create().unwrap() }
    }

    async fn publish(&self, id: Option<&str>, payload: &str) {
        let mut headers = OwnedHeaders::new();
        if let Some(id) = id {
            headers = headers.insert(Header { key: "litepost-id", value: Some(id) });
        }
        let record = FutureRecord::<str, str>::to(&self.name).payload(payload).headers(headers).partition(0);
        self.producer.send(record, Duration::from_secs(10)).await.unwrap();
    }

    async fn source(&self) -> Kafka {
        let mut config = kafka_config(self.config());
        let config = config.set("group.id", format!("{}.effects", self.name));
        let consumer: StreamConsumer = config.create().unwrap();
        consumer.assign(&Self::assignment(&self.name, Offset::Stored)).unwrap();
        Kafka::new(consumer, self.producer.clone(), format!("{}.dead", self.name))
    }

    async fn dead_letters(&self) -> Vec<String> {
        let (mut config, topic) = (self.config(), format!("{}.dead", self.name));
        config.set("group.id", "observer").set("enable.partition.eof", "true").set("enable.auto.commit", "false");
        let read = move || {
            let consumer: BaseConsumer = config.create().unwrap();
            consumer.assign(&Self::assignment(&topic, Offset::Beginning)).unwrap();
            let mut ids = Vec::new();
            while let Some(Ok(message)) = consumer.poll(Duration::from_secs(5)) {
                let headers = message.headers().unwrap();
                let id = headers.iter().find(|header| header.key == "litepost-id").and_then(|header| header.value);
                ids.push(String::from_utf8(id.unwrap_or_default().to_vec()).unwrap());
            }
            ids
        };
        tokio::task::spawn_blocking(read).await.unwrap()
    }
}

#[tokio::test]
async fn a_poisoned_message_becomes_a_dead_letter_and_the_others_are_handled_once() {
    suite::poison(new().await).await;
}

#[tokio::test]
async fn a_partition_keeps_its_order_under_retries() {
    let topic = new().await;
    assert_eq!(suite::first_message_fails_once(&topic, topic.source().await).await, ["created", "paid", "shipped"]);
}

#[tokio::test]
async fn a_shutdown_ends_the_message_that_is_being_handled() {
    suite::shutdown(new().await).await;
}

#[tokio::test]
async fn a_consumer_that_is_killed_at_random_has_each_effect_once() {
    suite::killed::<Topic>(&url().await).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn it_runs_in_a_spawned_task() {
    suite::spawned!(new().await);
}

#[tokio::test]
async fn a_run_that_was_dropped_with_a_message_in_hand_steps_over_nothing() {
    suite::dropped(new().await).await;
}

#[tokio::test]
async fn a_message_that_kills_its_consumers_becomes_a_dead_letter() {
    suite::remembered(new().await).await;
}

/// A partition was with another consumer in between, came back, and stayed quiet.
#[tokio::test]
async fn the_last_commit_moves_no_offset_back() {
    let topic = new().await;
    for number in 0..3 {
        topic.publish(None, &number.to_string()).await;
    }
    let mut ours = topic.source().await;
    let (_, place) = received(&mut ours).await;
    ours.ack(place).await.unwrap();
    let mut config = topic.config();
    config.set("group.id", format!("{}.effects", topic.name)).set("enable.auto.commit", "false");
    let other: BaseConsumer = config.create().unwrap();
    let asked = Topic::assignment(&topic.name, Offset::Invalid);
    let committed = || {
        let found = other.committed_offsets(asked.clone(), Duration::from_secs(10)).unwrap();
        found.elements()[0].offset()
    };
    crate::eventually("the first one is committed", || async { committed() == Offset::Offset(1) }).await;
    let all = Topic::assignment(&topic.name, Offset::Offset(3));
    other.commit(&all, rdkafka::consumer::CommitMode::Sync).unwrap();
    ours.close().await.unwrap();
    assert_eq!(committed(), Offset::Offset(3));
}

/// The relay and Kafka accept larger records than a producer with default settings does.
#[tokio::test]
async fn a_dead_letter_that_cannot_be_sent_holds_its_partition_and_is_retried_after_a_pause() {
    let topic = new().await;
    topic.publish(Some("first"), "x").await;
    topic.publish(Some("second"), "x").await;
    let mut source = topic.source().await;
    let (mut message, place) = received(&mut source).await;
    message.payload = vec![b'x'; 1_020_000].into();
    let failed_at = tokio::time::Instant::now();
    source.dead_letter(place, &message, "rejected").await.unwrap_err();
    assert_eq!(source.next().await.unwrap().0.id.as_deref(), Some("first"));
    assert!(failed_at.elapsed() >= Duration::from_secs(1), "the message returned without a pause");
}

/// Kafka answers so while the group's coordinator starts or moves.
async fn consumes_after_a_failed_offset_lookup(start: impl FnOnce(&StreamConsumer)) {
    let cluster = MockCluster::new(1).unwrap();
    cluster.create_topic("orders", 1, 1).unwrap();
    let mut config = ClientConfig::new();
    config.set("bootstrap.servers", cluster.bootstrap_servers());
    let topic = Topic { url: cluster.bootstrap_servers(), name: "orders".into(), producer: config.create().unwrap() };
    topic.publish(Some("first"), "x").await;
    cluster.request_errors(RDKafkaApiKey::OffsetFetch, &[RDKafkaRespErr::RD_KAFKA_RESP_ERR_NOT_COORDINATOR]);
    config.set("group.id", "billing").set("session.timeout.ms", "6000");
    let consumer = kafka_config(config).create().unwrap();
    start(&consumer);
    let mut source = Kafka::new(consumer, topic.producer.clone(), "dead");
    assert_eq!(received(&mut source).await.0.id.as_deref(), Some("first"));
}

#[tokio::test]
async fn an_assigned_partition_is_consumed_after_a_failed_offset_lookup() {
    let assignment = Topic::assignment("orders", Offset::Stored);
    consumes_after_a_failed_offset_lookup(|consumer| consumer.assign(&assignment).unwrap()).await;
}

#[tokio::test]
async fn a_subscribed_topic_is_consumed_after_a_failed_offset_lookup() {
    consumes_after_a_failed_offset_lookup(|consumer| consumer.subscribe(&["orders"]).unwrap()).await;
}
