//! A destination that answers slowly is told when nothing more should be begun: what has its answers by then counts.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures_util::future::BoxFuture;
use litepost_core::{Outcome, Unavailable};
use litepost_relay::config::{Config, LoadPurpose};
use litepost_relay::relay::Relay;
use litepost_relay::sink::{Batch, Sink, SinkContext, SinkFactory};

use crate::desk::Desk;

/// Takes one event after the other, and a while for each.
struct Slow(Arc<Mutex<Vec<i64>>>);

impl SinkFactory for Slow {
    fn connect<'a>(&'a self, _: &'a SinkContext) -> BoxFuture<'a, Result<Box<dyn Sink>, Unavailable>> {
        let had = Arc::clone(&self.0);
        Box::pin(async move { Ok(Box::new(Self(had)) as Box<dyn Sink>) })
    }
}

impl Sink for Slow {
    fn deliver<'a>(&'a mut self, batch: &'a Batch) -> BoxFuture<'a, Vec<Outcome>> {
        Box::pin(async {
            let mut outcomes = vec![Outcome::Deferred; batch.events.len()];
            for (event, outcome) in batch.events.iter().zip(&mut outcomes) {
                if batch.is_late() {
                    break;
                }
                tokio::time::sleep(Duration::from_millis(20)).await;
                self.0.lock().unwrap().push(event.seq.0);
                *outcome = Outcome::Delivered;
            }
            outcomes
        })
    }
}

/// A delivery that is cut off takes the answers that were there with it: the same events would come again and again.
#[tokio::test(flavor = "multi_thread")]
async fn more_than_a_delivery_has_time_for_is_delivered_once() {
    const EVENTS: i64 = 150;
    let mut desk = Desk::new();
    desk.config("", Some("timeout = \"1s\""), None);
    for n in 1..=EVENTS {
        desk.event("orders", "k", &n.to_string());
    }
    let mut config = Config::load(&desk.path("litepost.toml"), LoadPurpose::Deliver).unwrap().relay();
    let had = Arc::new(Mutex::new(Vec::new()));
    config.sources[0].destinations[0].factory = Arc::new(Slow(Arc::clone(&had)));
    let report = Relay::new(config).run_until_idle(std::future::pending()).await;
    assert!(report.drained_everything(), "{report:?}");
    assert_eq!(*had.lock().unwrap(), (1..=EVENTS).collect::<Vec<_>>());
}
