//! RabbitMQ.

use std::sync::OnceLock;
use std::time::Duration;

use lapin::options::{
    BasicGetOptions, BasicPublishOptions, ConfirmSelectOptions, QueueBindOptions, QueueDeclareOptions,
};
use lapin::types::{AMQPValue, FieldTable, ShortString};
use lapin::{BasicProperties, Channel, Connection, ConnectionProperties};
use litepost_inbox::consume::{HandlerError, Message, MessageSource as _, RabbitMq};
use litepost_testkit::servers::{RabbitMq as Server, VirtualHost};
use tokio::time::timeout;
use tokio_postgres::Transaction;

use super::{Broker, effects, random, suite};

pub(crate) struct Queue {
    url: String,
    name: String,
    channel: Channel,
    _connection: Connection,
}

async fn url() -> String {
    static SERVER: OnceLock<VirtualHost> = OnceLock::new();
    tokio::task::spawn_blocking(|| SERVER.get_or_init(VirtualHost::shared).url()).await.unwrap()
}

async fn new() -> Queue {
    Queue::at(&url().await, &format!("t{}", random())).await
}

impl Queue {
    /// Continues with a new queue that has no dead-letter exchange.
    async fn declare(&mut self, name: &str, settings: &[(&str, AMQPValue)]) {
        let mut arguments = FieldTable::default();
        for (key, value) in settings {
            arguments.insert((*key).into(), value.clone());
        }
        let durable = QueueDeclareOptions { durable: true, ..QueueDeclareOptions::default() };
        self.channel.queue_declare(name.into(), durable, arguments).await.unwrap();
        name.clone_into(&mut self.name);
    }

    async fn until_it_has(&self, payload: &str) {
        crate::eventually("the queue has it", || async {
            let got = self.channel.basic_get(self.name.as_str().into(), BasicGetOptions::default()).await.unwrap();
            got.is_some_and(|got| got.delivery.data == payload.as_bytes())
        })
        .await;
    }
}

/// A quorum queue that drops a message after so many returns. The default of RabbitMQ 4 is 20.
fn quorum(limit: i32) -> [(&'static str, AMQPValue); 2] {
    [("x-queue-type", text("quorum")), ("x-delivery-limit", AMQPValue::LongInt(limit))]
}

fn text(value: &str) -> AMQPValue {
    AMQPValue::LongString(value.into())
}

impl Broker for Queue {
    const NAME: &'static str = "rabbitmq";
    type Source = RabbitMq;

    async fn at(url: &str, name: &str) -> Self {
        let connection = Connection::connect(url, ConnectionProperties::default()).await.unwrap();
        let channel = connection.create_channel().await.unwrap();
        channel.confirm_select(ConfirmSelectOptions::default()).await.unwrap();
        let dead = format!("{name}.dead");
        let mut arguments = FieldTable::default();
        arguments.insert("x-dead-letter-exchange".into(), text(""));
        arguments.insert("x-dead-letter-routing-key".into(), text(&dead));
        let durable = QueueDeclareOptions { durable: true, ..QueueDeclareOptions::default() };
        channel.queue_declare(dead.as_str().into(), durable, FieldTable::default()).await.unwrap();
        channel.queue_declare(name.into(), durable, arguments).await.unwrap();
        Self { url: url.into(), name: name.into(), channel, _connection: connection }
    }

    async fn publish(&self, id: Option<&str>, payload: &str) {
        let mut properties = BasicProperties::default().with_delivery_mode(2);
        if let Some(id) = id {
            let mut headers = FieldTable::default();
            headers.insert("litepost-id".into(), text(id));
            properties = properties.with_headers(headers);
        }
        let options = BasicPublishOptions::default();
        let key = ShortString::from(self.name.as_str());
        let sent = self.channel.basic_publish(ShortString::default(), key, options, payload.as_bytes(), properties);
        assert!(sent.await.unwrap().await.unwrap().is_ack());
    }

    async fn source(&self) -> RabbitMq {
        RabbitMq::new(&self.url, &self.name).prefetch(4)
    }

    async fn dead_letters(&self) -> Vec<String> {
        // Read without acknowledgements on a channel of its own: what is read goes back when that closes.
        let connection = Connection::connect(&self.url, ConnectionProperties::default()).await.unwrap();
        let channel = connection.create_channel().await.unwrap();
        let dead = format!("{}.dead", self.name);
        let mut ids = Vec::new();
        while let Some(got) = channel.basic_get(dead.as_str().into(), BasicGetOptions::default()).await.unwrap() {
            let headers = got.delivery.properties.headers().clone().unwrap_or_default();
            let id = headers.inner().get("litepost-id").and_then(AMQPValue::as_long_string).map(ToString::to_string);
            ids.push(id.unwrap_or_default());
        }
        connection.close(200, "read".into()).await.unwrap();
        ids
    }
}

#[tokio::test]
async fn a_poisoned_message_becomes_a_dead_letter_and_the_others_are_handled_once() {
    suite::poison(new().await).await;
}

/// Consumes until the handler has rejected one message, and the consumer has handled the next. Returns the number of dead letters.
async fn reject_one(queue: &Queue, source: RabbitMq) -> u64 {
    queue.publish(Some("bad"), "its payload").await;
    queue.publish(Some("good"), "x").await;
    consume_until_one_is_handled(source).await
}

/// The handler rejects the message `bad`. Returns the number of dead letters.
async fn consume_until_one_is_handled(source: RabbitMq) -> u64 {
    let (client, table) = effects().await;
    let mut consumer = suite::consumer(&table, source);
    let handle = async |tx: &mut Transaction<'_>, message: &Message| match message.id.as_deref() {
        Some("bad") => Err(HandlerError::reject("not for us")),
        _ => suite::effect(tx, &table, message).await,
    };
    let summary = Box::pin(consumer.run(suite::until(&client, &table, |ids| ids.len() == 1), handle)).await.unwrap();
    summary.dead_letters
}

#[tokio::test]
async fn a_dead_letter_is_copied_unless_its_queue_is_declared_to_have_an_exchange() {
    let mut queue = new().await;
    queue.name.push_str("-plain");
    let durable = QueueDeclareOptions { durable: true, ..QueueDeclareOptions::default() };
    queue.channel.queue_declare(queue.name.as_str().into(), durable, FieldTable::default()).await.unwrap();
    assert_eq!(reject_one(&queue, RabbitMq::new(&queue.url, &queue.name)).await, 1);
    let copies = format!("{}.litepost-dead", queue.name);
    let copy = queue.channel.basic_get(copies.as_str().into(), BasicGetOptions::default()).await.unwrap().unwrap();
    let headers = copy.delivery.properties.headers().clone().unwrap();
    assert_eq!((copy.delivery.data.as_slice(), copy.message_count), (&b"its payload"[..], 0));
    assert_eq!(headers.inner().get("litepost-id"), Some(&text("bad")));
    assert_eq!(headers.inner().get("litepost-dead-letter-reason"), Some(&text("not for us")));

    // Someone else has declared the copies' queue, with other arguments.
    let queue = new().await;
    let (copies, mut arguments) = (format!("{}.litepost-dead", queue.name), FieldTable::default());
    arguments.insert("x-max-priority".into(), AMQPValue::LongInt(2));
    let durable = QueueDeclareOptions { durable: true, ..QueueDeclareOptions::default() };
    queue.channel.queue_declare(copies.as_str().into(), durable, arguments).await.unwrap();
    assert_eq!(reject_one(&queue, RabbitMq::new(&queue.url, &queue.name).prefetch(2)).await, 1);
    assert!(queue.channel.basic_get(copies.as_str().into(), BasicGetOptions::default()).await.unwrap().is_some());

    let queue = new().await;
    reject_one(&queue, RabbitMq::new(&queue.url, &queue.name).with_dead_letter_exchange()).await;
    crate::eventually("the exchange has it", || async { queue.dead_letters().await == ["bad"] }).await;
    let copies = format!("{}.litepost-dead", queue.name);
    assert!(queue.channel.basic_get(copies.as_str().into(), BasicGetOptions::default()).await.is_err());
}

#[tokio::test]
async fn a_dead_letter_that_cannot_be_copied_stays_in_its_queue_and_stalls_nothing() {
    let permissions = "default_permissions.configure = ^work([.]dead|-[a-z]+)?$\ndefault_permissions.read = .*\n\
        default_permissions.write = .*";
    let server = tokio::task::spawn_blocking(|| Server::start_with(permissions)).await.unwrap();
    let mut queue = Queue::at(&server.url(), "work").await;
    reject_one(&queue, RabbitMq::new(&queue.url, &queue.name).with_dead_letter_exchange()).await;
    crate::eventually("the exchange has it", || async { queue.dead_letters().await == ["bad"] }).await;

    for (name, settings, prefetch) in [("work-a", &[][..], 4), ("work-b", &quorum(1), 1)] {
        queue.declare(name, settings).await;
        queue.publish(Some("bad"), "its payload").await;
        for _restart in 0..2 {
            let mut source = RabbitMq::new(&queue.url, name).prefetch(prefetch);
            let (message, token) = source.next().await.unwrap();
            source.dead_letter(token, &message, "not for us").await.unwrap_err();
            source.close().await.unwrap();
        }
        queue.until_it_has("its payload").await;
    }

    // Its own queue is full, too.
    let full = [("x-max-length-bytes", AMQPValue::LongInt(15)), ("x-overflow", text("reject-publish"))];
    queue.declare("work-c", &full).await;
    queue.publish(Some("bad"), "its payload").await;
    let mut source = RabbitMq::new(&queue.url, &queue.name);
    let (message, token) = source.next().await.unwrap();
    queue.publish(Some("good"), "the next one").await;
    source.dead_letter(token, &message, "not for us").await.unwrap_err();
    let (next, token) = source.next().await.unwrap();
    assert_eq!(next.id.as_deref(), Some("good"));
    source.ack(token).await.unwrap();
    source.close().await.unwrap();
    queue.until_it_has("its payload").await;
}

#[tokio::test]
async fn a_user_who_cannot_store_copies_consumes_and_keeps_dead_letters_in_the_queue() {
    // Both the same, because RabbitMQ swaps these two settings.
    let permissions = "default_permissions.configure = .*\ndefault_permissions.read = ^(amq[.]direct|work)$\n\
        default_permissions.write = ^(amq[.]direct|work)$";
    let server = tokio::task::spawn_blocking(|| Server::start_with(permissions)).await.unwrap();
    let connection = Connection::connect(&server.url(), ConnectionProperties::default()).await.unwrap();
    let channel = connection.create_channel().await.unwrap();
    let mut queue = Queue { url: server.url(), name: String::new(), channel, _connection: connection };
    queue.declare("work", &quorum(20)).await;
    let (channel, exchange) = (&queue.channel, || ShortString::from("amq.direct"));
    channel
        .queue_bind("work".into(), exchange(), "k".into(), QueueBindOptions::default(), FieldTable::default())
        .await
        .unwrap();
    for id in ["bad", "good"] {
        let (options, properties) = (BasicPublishOptions::default(), BasicProperties::default());
        let sent = channel.basic_publish(
            exchange(),
            "k".into(),
            options,
            id.as_bytes(),
            properties.with_message_id(id.into()),
        );
        sent.await.unwrap();
    }

    assert_eq!(consume_until_one_is_handled(RabbitMq::new(&queue.url, "work")).await, 0);
    queue.until_it_has("bad").await;
}

#[tokio::test]
async fn retries_and_restarts_do_not_use_up_the_delivery_limit() {
    let mut queue = new().await;
    queue.declare(&format!("{}-quorum", queue.name), &quorum(20)).await;
    queue.publish(Some("a"), "x").await;
    for restarts in 0..25 {
        let mut source = RabbitMq::new(&queue.url, &queue.name);
        for retries in 0..if restarts == 0 { 25 } else { 1 } {
            let (message, token) = timeout(Duration::from_secs(20), source.next()).await.expect("it is kept").unwrap();
            assert_eq!((message.id.as_deref(), message.attempt), (Some("a"), 1 + restarts + retries));
            source.nack(token, Duration::ZERO).await.unwrap();
        }
        source.close().await.unwrap();
    }
}

#[tokio::test]
async fn the_default_prefetch_keeps_the_order_under_retries() {
    let queue = new().await;
    let order = suite::first_message_fails_once(&queue, RabbitMq::new(&queue.url, &queue.name)).await;
    assert_eq!(order, ["created", "paid", "shipped"]);
}

#[tokio::test]
async fn a_shutdown_ends_the_message_that_is_being_handled() {
    suite::shutdown(new().await).await;
}

#[tokio::test]
async fn a_consumer_that_is_killed_at_random_has_each_effect_once() {
    suite::killed::<Queue>(&url().await).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn it_runs_in_a_spawned_task() {
    suite::spawned!(new().await);
}

#[tokio::test]
async fn a_message_that_kills_its_consumers_becomes_a_dead_letter() {
    suite::remembered(new().await).await;
}

#[tokio::test]
async fn a_server_that_dies_while_messages_are_handled_is_connected_to_anew() {
    let mut server = tokio::task::spawn_blocking(Server::start).await.unwrap();
    let url = server.url();
    drop(Queue::at(&url, "outage").await);
    let server = tokio::task::spawn_blocking(move || {
        server.keep_definitions();
        server
    });
    let mut server = server.await.unwrap();
    let restart = move || {
        server.kill();
        server.start_again();
        server
    };
    Box::pin(suite::outage::<Queue, _>(&url, "outage", restart)).await;
}
