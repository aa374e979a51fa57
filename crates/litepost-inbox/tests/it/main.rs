//! The contract of the inbox, on real databases. Start here: one module per database, and in each a
//! file per part of the contract.

#![allow(clippy::unwrap_used, reason = "a test that cannot go on should stop there")]

#[cfg(all(feature = "amqp", feature = "kafka", feature = "nats", feature = "redis"))]
mod consume;
mod sqlite;
mod system;
mod tables;
mod triggers;

use std::future::Future;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use litepost_inbox::{Digest, MessageId, RedeliveryHorizon, Scope};
use litepost_testkit::Patience;

/// A table name that no other test uses.
fn table_name() -> String {
    static NEXT: AtomicU32 = AtomicU32::new(0);
    format!("Inbox \"{}\"", NEXT.fetch_add(1, Ordering::Relaxed))
}

fn scope() -> Scope {
    Scope::new("orders.ship.v1").unwrap()
}

fn id(text: &str) -> MessageId {
    MessageId::new(text).unwrap()
}

fn digest(text: &str) -> Digest {
    Digest::of(text.as_bytes())
}

const fn hours(count: u64) -> Duration {
    Duration::from_secs(count * 3600)
}

/// A horizon of no length, for tests that are about something else.
const NO_HORIZON: RedeliveryHorizon = RedeliveryHorizon::new(Duration::ZERO, Duration::ZERO);

/// Waits until `ready` answers true.
async fn eventually<F: Future<Output = bool>>(what: &str, mut ready: impl FnMut() -> F) {
    let patience = Patience::new();
    while !ready().await {
        assert!(patience.is_left(), "never happened: {what}");
        tokio::time::sleep(patience.pause()).await;
    }
}
