//! Redis Streams.

use std::sync::OnceLock;

use litepost_inbox::consume::{Message, MessageSource as _, RedisStreams, RedisStreamsOptions};
use litepost_testkit::servers::Redis as Server;
use redis::streams::StreamRangeReply;
use redis::{Client, cmd};

use tokio_postgres::Transaction;

use super::{Broker, effects, random, suite};

pub(crate) struct Streams {
    client: Client,
    name: String,
}

async fn url() -> String {
    static SERVER: OnceLock<Server> = OnceLock::new();
    tokio::task::spawn_blocking(|| SERVER.get_or_init(Server::start).url()).await.unwrap()
}

async fn new() -> Streams {
    Streams::at(&url().await, &format!("t{}", random())).await
}

impl Broker for Streams {
    const NAME: &'static str = "redis";
    type Source = RedisStreams;

    async fn at(url: &str, name: &str) -> Self {
        Self { client: Client::open(url).unwrap(), name: name.into() }
    }

    async fn publish(&self, id: Option<&str>, payload: &str) {
        let mut add = cmd("XADD");
        add.arg(&self.name).arg("*").arg("payload").arg(payload);
        if let Some(id) = id {
            add.arg("litepost-id").arg(id);
        }
        let mut connection = self.client.get_multiplexed_async_connection().await.unwrap();
        add.query_async::<()>(&mut connection).await.unwrap();
    }

    async fn source(&self) -> RedisStreams {
        RedisStreams::new(self.client.clone(), RedisStreamsOptions::new(&self.name, "effects", "one"))
    }

    async fn dead_letters(&self) -> Vec<String> {
        let mut connection = self.client.get_multiplexed_async_connection().await.unwrap();
        let mut range = cmd("XRANGE");
        let reply: StreamRangeReply =
            range.arg(format!("{}:dead", self.name)).arg("-").arg("+").query_async(&mut connection).await.unwrap();
        let id = |entry: &redis::streams::StreamId| entry.get::<String>("litepost-id").unwrap_or_default();
        reply.ids.iter().map(id).collect()
    }
}

#[tokio::test]
async fn a_poisoned_message_becomes_a_dead_letter_and_the_others_are_handled_once() {
    suite::poison(new().await).await;
}

#[tokio::test]
async fn what_was_received_behind_a_message_that_kills_its_consumers_is_handled() {
    suite::neighbours(new().await).await;
}

#[tokio::test]
async fn a_shutdown_ends_the_message_that_is_being_handled() {
    suite::shutdown(new().await).await;
}

#[tokio::test]
async fn a_consumer_that_is_killed_at_random_has_each_effect_once() {
    suite::killed::<Streams>(&url().await).await;
}

#[tokio::test]
async fn what_another_consumer_has_left_is_taken_over() {
    let broker = new().await;
    broker.publish(Some("left"), "x").await;
    let mut options = RedisStreamsOptions::new(&broker.name, "effects", "gone");
    let mut gone = RedisStreams::new(broker.client.clone(), options.clone());
    let (message, _) = gone.next().await.unwrap();
    assert_eq!((message.id.as_deref(), message.attempt), (Some("left"), 1));
    drop(gone);
    options.consumer = "heir".into();
    options.idle = std::time::Duration::from_millis(300);
    let mut heir = RedisStreams::new(broker.client.clone(), options);
    let taken = heir.next();
    let (message, _) = tokio::time::timeout(std::time::Duration::from_secs(10), taken).await.unwrap().unwrap();
    assert_eq!((message.id.as_deref(), message.attempt), (Some("left"), 2));
}

#[tokio::test]
async fn a_deleted_stream_is_consumed_again() {
    let ((client, table), broker) = (effects().await, new().await);
    broker.publish(Some("before"), "x").await;
    let mut connection = broker.client.get_multiplexed_async_connection().await.unwrap();
    let stop = async {
        suite::until(&client, &table, |ids| ids.len() == 1).await;
        cmd("DEL").arg(&broker.name).query_async::<()>(&mut connection).await.unwrap();
        broker.publish(Some("after"), "x").await;
        suite::until(&client, &table, |ids| ids.len() == 2).await;
    };
    let mut consumer = suite::consumer(&table, broker.source().await);
    let handle = async |tx: &mut Transaction<'_>, message: &Message| suite::effect(tx, &table, message).await;
    assert_eq!(consumer.run(stop, handle).await.unwrap().handled, 2);
}

#[tokio::test]
async fn a_dead_letter_that_cannot_be_stored_stays_pending() {
    let broker = new().await;
    broker.publish(Some("poison"), "x").await;
    let mut connection = broker.client.get_multiplexed_async_connection().await.unwrap();
    cmd("SET").arg(format!("{}:dead", broker.name)).arg("no stream").query_async::<()>(&mut connection).await.unwrap();
    let mut source = broker.source().await;
    let (message, token) = source.next().await.unwrap();
    assert!(source.dead_letter(token, &message, "it never works").await.is_err());
    let mut pending = cmd("XPENDING");
    let pending =
        pending.arg(&broker.name).arg("effects").query_async::<redis::streams::StreamPendingReply>(&mut connection);
    assert_eq!(pending.await.unwrap().count(), 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn it_runs_in_a_spawned_task() {
    suite::spawned!(new().await);
}

#[tokio::test]
async fn a_server_that_dies_while_messages_are_handled_is_connected_to_anew() {
    let mut server = tokio::task::spawn_blocking(Server::start).await.unwrap();
    let url = server.url();
    let restart = move || {
        server.kill();
        server.start_again();
        server
    };
    Box::pin(suite::outage::<Streams, _>(&url, "outage", restart)).await;
}
