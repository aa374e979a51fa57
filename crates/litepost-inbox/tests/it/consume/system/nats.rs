//! NATS JetStream.

use std::sync::OnceLock;
use std::time::Duration;

use async_nats::HeaderMap;
use async_nats::jetstream::{self, consumer, stream};
use futures_util::StreamExt as _;
use litepost_inbox::consume::Nats;
use litepost_testkit::servers::Nats as Server;

use super::{Broker, random, suite};

pub(crate) struct Jetstream {
    context: jetstream::Context,
    stream: stream::Stream,
    name: String,
    ack_wait: Duration,
}

pub(super) async fn url() -> String {
    static SERVER: OnceLock<Server> = OnceLock::new();
    tokio::task::spawn_blocking(|| SERVER.get_or_init(|| Server::start_with("")).url()).await.unwrap()
}

pub(super) async fn new() -> Jetstream {
    Jetstream::at(&url().await, &format!("t{}", random())).await
}

impl Jetstream {
    pub(super) async fn source_with(&self, config: consumer::pull::Config) -> Nats {
        let (durable_name, filter_subject) = (Some("effects".into()), format!("{}.work", self.name));
        let config = consumer::pull::Config { durable_name, filter_subject, ..config };
        let consumer = self.stream.get_or_create_consumer("effects", config).await.unwrap();
        Nats::new(self.context.clone(), consumer).prefetch(4).dead_letters_to(format!("{}.dead", self.name))
    }
}

impl Broker for Jetstream {
    const NAME: &'static str = "nats";
    type Source = Nats;

    async fn at(url: &str, name: &str) -> Self {
        let context = jetstream::new(async_nats::connect(url).await.unwrap());
        let config = |name: &str, of: &str| stream::Config {
            name: name.into(),
            subjects: vec![format!("{of}.{}", if name == of { "work" } else { "dead" })],
            ..Default::default()
        };
        let stream = context.get_or_create_stream(config(name, name)).await.unwrap();
        context.get_or_create_stream(config(&format!("{name}-dead"), name)).await.unwrap();
        Self { context, stream, name: name.into(), ack_wait: Duration::from_secs(2) }
    }

    async fn publish(&self, id: Option<&str>, payload: &str) {
        let mut headers = HeaderMap::new();
        if let Some(id) = id {
            headers.insert("litepost-id", id);
        }
        // As litepost's relay does.
        headers.insert("Nats-Expected-Stream", self.name.as_str());
        let subject = format!("{}.work", self.name);
        let sent = self.context.publish_with_headers(subject, headers, payload.to_owned().into()).await.unwrap();
        sent.await.unwrap();
    }

    async fn source(&self) -> Nats {
        self.source_with(consumer::pull::Config { ack_wait: self.ack_wait, ..Default::default() }).await
    }

    async fn dead_letters(&self) -> Vec<String> {
        let config = consumer::pull::Config { filter_subject: format!("{}.dead", self.name), ..Default::default() };
        let dead = self.context.get_stream(format!("{}-dead", self.name)).await.unwrap();
        let consumer = dead.create_consumer(config).await.unwrap();
        let mut batch = consumer.fetch().max_messages(100).messages().await.unwrap();
        let mut ids = Vec::new();
        while let Some(message) = batch.next().await {
            let message = message.unwrap();
            let headers = message.headers.clone().unwrap();
            assert!(headers.get("litepost-dead-letter-reason").is_some());
            ids.push(headers.get("litepost-id").map_or_default(ToString::to_string));
        }
        ids
    }
}

#[tokio::test]
async fn a_poisoned_message_becomes_a_dead_letter_and_the_others_are_handled_once() {
    Box::pin(suite::poison(new().await)).await;
}

#[tokio::test]
async fn what_was_received_behind_a_message_that_kills_its_consumers_is_handled() {
    Box::pin(suite::neighbours(new().await)).await;
}

#[tokio::test]
async fn a_shutdown_ends_the_message_that_is_being_handled() {
    // A message that is redelivered because its acknowledgement is late would count as a duplicate.
    suite::shutdown(Jetstream { ack_wait: Duration::from_secs(30), ..new().await }).await;
}

#[tokio::test]
async fn a_consumer_that_is_killed_at_random_has_each_effect_once() {
    suite::killed::<Jetstream>(&url().await).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn it_runs_in_a_spawned_task() {
    suite::spawned!(new().await);
}

#[tokio::test]
async fn a_server_that_dies_while_messages_are_handled_is_connected_to_anew() {
    let mut server = tokio::task::spawn_blocking(|| Server::start_with("")).await.unwrap();
    let url = server.url();
    let restart = move || {
        server.kill();
        server.start_again();
        server
    };
    Box::pin(suite::outage::<Jetstream, _>(&url, "outage", restart)).await;
}
