//! Settings of a NATS consumer that could skip, repeat or reorder messages.

use std::cell::RefCell;
use std::time::Duration;

use async_nats::jetstream::consumer::AckPolicy;
use async_nats::jetstream::consumer::pull::Config;
use litepost_inbox::consume::{ConsumeError, HandlerError, Message, MessageSource as _};
use tokio::time::{sleep, timeout};
use tokio_postgres::Transaction;

use super::suite::{consumer, effect, first_message_fails_once, until};
use super::{Broker as _, effects, nats, quick};

#[tokio::test]
async fn settings_that_can_skip_a_message_are_refused() {
    for (config, named) in [
        (Config { ack_policy: AckPolicy::All, ..Config::default() }, "ack_policy"),
        (Config { ack_policy: AckPolicy::None, ..Config::default() }, "ack_policy"),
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
        let next = timeout(Duration::from_secs(8), idle.next()).await;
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

#[tokio::test]
async fn retries_use_up_no_delivery_of_max_deliver() {
    let ((client, table), broker) = (effects().await, nats::new().await);
    for id in ["late", "poison", "last"] {
        broker.publish(Some(id), "x").await;
    }
    let source = broker.source_with(Config { max_deliver: 2, ..Config::default() }).await;
    let mut consumer = consumer(&table, source).policy(quick().attempts_max(4));
    let mut calls = Vec::new();
    let stop = until(&client, &table, |ids| ids.len() == 2);
    let run = consumer.run(stop, async |tx: &mut Transaction<'_>, message: &Message| {
        let id = message.id.as_deref().unwrap();
        calls.push(format!("{id}{}", message.attempt));
        if id == "poison" || (id == "late" && message.attempt < 3) {
            return Err(HandlerError::failed("not now"));
        }
        effect(tx, &table, message).await
    });
    run.await.unwrap();
    assert_eq!(calls.join(" "), "late1 late2 late3 poison1 poison2 poison3 poison4 last1");
    assert_eq!(broker.dead_letters().await, ["poison"]);
}

#[tokio::test]
async fn under_max_deliver_only_the_failed_message_is_held_and_a_stop_returns_it() {
    let broker = nats::new().await;
    for id in ["failed", "second"] {
        broker.publish(Some(id), "x").await;
    }
    let config = Config { max_deliver: 2, ack_wait: Duration::from_secs(6), ..Config::default() };
    let (mut first, mut other) = (broker.source_with(config).await, broker.source().await);
    let (_, failed) = first.next().await.unwrap();
    tokio::select! {
        _ = first.nack(failed, Duration::from_secs(600)) => panic!("the delay was not kept"),
        () = async {
            let (message, token) = other.next().await.unwrap();
            assert_eq!((message.id.as_deref(), message.attempt), (Some("second"), 1), "it was not prefetched");
            other.ack(token).await.unwrap();
            assert!(timeout(Duration::from_secs(8), other.next()).await.is_err(), "ack_wait is renewed");
        } => {}
    }
    first.close().await.unwrap();
    let (message, _) = other.next().await.unwrap();
    assert_eq!((message.id.as_deref(), message.attempt), (Some("failed"), 2));
}
