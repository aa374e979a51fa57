//! Settings of a NATS consumer that could skip, repeat or reorder messages.

use std::cell::RefCell;
use std::time::Duration;

use async_nats::jetstream::consumer::AckPolicy;
use async_nats::jetstream::consumer::pull::Config;
use litepost_inbox::consume::{ConsumeError, Message};
use tokio::time::{sleep, timeout};
use tokio_postgres::Transaction;

use super::suite::{consumer, effect, first_message_fails_once, until};
use super::{Broker as _, effects, nats};

#[tokio::test]
async fn settings_that_can_skip_a_message_are_refused() {
    for (config, named) in [
        (Config { ack_policy: AckPolicy::All, ..Config::default() }, "ack_policy"),
        (Config { ack_policy: AckPolicy::None, ..Config::default() }, "ack_policy"),
        (Config { max_deliver: 3, ..Config::default() }, "max_deliver"),
    ] {
        let ((_client, table), broker) = (effects().await, nats::new().await);
        broker.publish(Some("a"), "x").await;
        let mut consumer = consumer(&table, broker.source_with(config).await);
        let handle = async |tx: &mut Transaction<'_>, message: &Message| effect(tx, &table, message).await;
        let error = consumer.run(sleep(Duration::from_secs(60)), handle).await.unwrap_err();
        assert!(matches!(error, ConsumeError::Subscription(_)) && error.to_string().contains(named), "{error}");
        assert_eq!(consumer.summary().handled, 0);
    }
}

#[tokio::test]
async fn slow_handlers_keep_their_message_and_the_prefetched_ones() {
    let ((client, table), broker) = (effects().await, nats::new().await);
    for id in ["slow", "a", "b"] {
        broker.publish(Some(id), "x").await;
    }
    let config = Config { ack_wait: Duration::from_secs(6), ..Config::default() };
    let (mut busy, mut idle) = (consumer(&table, broker.source_with(config).await), broker.source().await);
    let (begun, stolen) = (tokio::sync::Notify::new(), RefCell::new(None));
    let run =
        busy.run(until(&client, &table, |ids| ids.len() == 3), async |tx: &mut Transaction<'_>, message: &Message| {
            if message.id.as_deref() == Some("slow") {
                begun.notify_one();
                sleep(Duration::from_secs(9)).await;
            }
            effect(tx, &table, message).await
        });
    let other = async {
        begun.notified().await;
        let next = timeout(Duration::from_secs(8), litepost_inbox::consume::Source::next(&mut idle)).await;
        *stolen.borrow_mut() = next.ok().map(|received| received.unwrap().0.id);
    };
    let (summary, ()) = tokio::join!(run, other);
    assert_eq!((summary.unwrap().handled, stolen.take()), (3, None));
}

#[tokio::test]
async fn one_pending_acknowledgement_keeps_the_order_under_retries() {
    let broker = nats::new().await;
    let source = broker.source_with(Config { max_ack_pending: 1, ..Config::default() }).await;
    assert_eq!(first_message_fails_once(&broker, source).await, ["created", "paid", "shipped"]);
}
