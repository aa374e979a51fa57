//! A sink that panics, wherever it does, neither ends nor stalls its lane.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};

use futures_util::future::BoxFuture;
use litepost_core::pipeline::DeliveryOrder;
use litepost_core::{AppliedEvents, Outcome, Unavailable};
use litepost_engine::sink::SinkCapabilities;
use litepost_relay::config::{Config, LoadPurpose};
use litepost_relay::relay::Relay;
use litepost_relay::sink::{Batch, Sink, SinkContext, SinkFactory};
use tokio_util::sync::CancellationToken;

use crate::desk::Desk;

/// Panics at the key `before` without applying it, at the key `after` once it is applied, and whenever it is closed.
#[derive(Clone, Default)]
struct Fragile {
    has_ledger: bool,
    connect_panics: Arc<AtomicBool>,
    applied_panics: Arc<AtomicBool>,
    ledger: Arc<Mutex<AppliedEvents>>,
    effects: Arc<Mutex<Vec<i64>>>,
}

impl SinkFactory for Fragile {
    fn connect<'a>(&'a self, _: &'a SinkContext) -> BoxFuture<'a, Result<Box<dyn Sink>, Unavailable>> {
        assert!(!self.connect_panics.swap(false, Ordering::Relaxed), "while connecting");
        Box::pin(async { Ok(Box::new(self.clone()) as Box<dyn Sink>) })
    }

    fn capabilities(&self) -> SinkCapabilities {
        SinkCapabilities { needs_watermark: self.has_ledger, ..SinkCapabilities::default() }
    }
}

impl Sink for Fragile {
    fn deliver<'a>(&'a mut self, batch: &'a Batch) -> BoxFuture<'a, Vec<Outcome>> {
        Box::pin(async {
            assert!(batch.events.iter().all(|event| event.key.as_deref() != Some("before")), "before the commit");
            for event in &batch.events {
                let mut ledger = self.ledger.lock().unwrap();
                let is_new = match batch.order {
                    DeliveryOrder::InOrder => std::mem::replace(&mut ledger.in_order, event.seq) < event.seq,
                    DeliveryOrder::OutOfOrder => ledger.one_by_one.insert(event.seq),
                };
                self.effects.lock().unwrap().extend((is_new || !self.has_ledger).then_some(event.seq.0));
                drop(ledger);
                assert!(event.key.as_deref() != Some("after"), "after the commit");
            }
            vec![Outcome::Delivered; batch.events.len()]
        })
    }

    fn applied(&self) -> Option<AppliedEvents> {
        assert!(!self.applied_panics.swap(false, Ordering::Relaxed), "while reading the ledger");
        self.has_ledger.then(|| self.ledger.lock().unwrap().clone())
    }

    fn close(&mut self) -> BoxFuture<'_, ()> {
        panic!("while closing");
    }
}

/// Delivers one event for each key; returns the effects and the dead letters.
async fn deliver(sink: Fragile, keys: [&str; 3]) -> (Vec<i64>, String) {
    let mut desk = Desk::new();
    desk.config("", Some("retry = { first = \"1ms\", cap = \"1ms\", max_attempts = 2 }"), None);
    for key in keys {
        desk.event("orders", key, "{}");
    }
    let mut config = Config::load(&desk.path("litepost.toml"), LoadPurpose::Deliver).unwrap().relay();
    config.sources[0].destinations[0].factory = Arc::new(sink.clone());
    let stop = CancellationToken::new();
    let relay = tokio::spawn(Relay::new(config).run(stop.clone().cancelled_owned()));
    let settled = "SELECT coalesce(sum(delivered + dead), 0) FROM litepost_cursor";
    desk.until("everything is settled", |desk| desk.number(settled) == 3).await;
    stop.cancel();
    assert_eq!(relay.await.unwrap().lanes.len(), 1, "the lane lived to report");
    desk.verify();
    let mut effects = sink.effects.lock().unwrap().clone();
    effects.sort_unstable();
    (effects, desk.text("SELECT coalesce(group_concat(seq || ' ' || error_code), '') FROM litepost_dead"))
}

#[tokio::test(flavor = "multi_thread")]
async fn an_event_that_makes_its_sink_panic_becomes_a_dead_letter() {
    for has_ledger in [false, true] {
        let sink = Fragile { has_ledger, ..Fragile::default() };
        assert_eq!(deliver(sink, ["a", "before", "c"]).await, (vec![1, 3], "2 panic".to_owned()), "{has_ledger}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn an_event_applied_before_the_panic_is_not_applied_again() {
    let sink = Fragile { has_ledger: true, ..Fragile::default() };
    assert_eq!(deliver(sink, ["after", "b", "c"]).await, (vec![1, 2, 3], String::new()));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_panic_outside_a_delivery_costs_no_event() {
    let sink = Fragile { has_ledger: true, ..Fragile::default() };
    sink.connect_panics.store(true, Ordering::Relaxed);
    sink.applied_panics.store(true, Ordering::Relaxed);
    assert_eq!(deliver(sink, ["a", "b", "c"]).await, (vec![1, 2, 3], String::new()));
}
