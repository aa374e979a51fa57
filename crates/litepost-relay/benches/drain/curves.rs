//! Curves of the relay: payload, topics, files, destinations, keys; and what an event's whole life writes to
//! disk beside every peer. `cargo xtask bench relay-curves [--only NAME]`.
//!
//! Every point is a backlog that is delivered from its beginning, the median of several rounds, each on a copy of
//! the files, durable reads, receipts written. Invariant: everything is delivered, to every destination, or the bench ends.

use std::future;
use std::path::Path;
use std::time::Instant;

use litepost::connection::{self, AccessMode, ConnectionOptions};
use litepost::schema;
use litepost_relay::config::{Config, LoadPurpose};
use litepost_relay::relay::{Relay, RelayConfig};
use litepost_testkit::measure::{Rounds, figure, quick};
use rusqlite::params;
use serde_json::json;

use crate::outbox::{copy_of, truncate};
use crate::{PAYLOAD_BYTES, life, named, per};

const KEYS: i64 = 10_000;
/// What the largest payloads may take of the disk.
const BYTES_MAX: i64 = 256 << 20;

pub(crate) fn run() {
    let base = Shape { events: if quick() { 4_000 } else { 200_000 }, ..Shape::default() };
    let points = |all: &'static [i64]| if quick() { &all[..2] } else { all };
    if named("payload") {
        curve("payload", points(&[64, 256, 1_024, 4_096, 16_384, 65_536]), |payload_bytes| Shape {
            events: base.events.min(BYTES_MAX / payload_bytes),
            payload_bytes,
            ..base
        });
    }
    if named("topics") {
        curve("topics", points(&[1, 10, 100, 1_000]), |topics| Shape { topics, ..base });
    }
    if named("files") {
        curve("files", points(&[1, 10, 50, 100, 200]), |files| Shape { files, ..base });
    }
    if named("destinations") {
        curve("destinations", points(&[1, 2, 4, 8, 16]), |destinations| Shape { destinations, ..base });
    }
    if named("keys") {
        let events = if quick() { base.events } else { 1_000_000 };
        curve("keys", points(&[1, 10, 100, 1_000, 10_000, 100_000, 1_000_000]), |keys| Shape { events, keys, ..base });
    }
    if named("life") {
        life::beside_peers();
    }
}

/// What is drained.
#[derive(Clone, Copy)]
struct Shape {
    events: i64,
    payload_bytes: i64,
    topics: i64,
    keys: i64,
    files: i64,
    destinations: i64,
}

impl Default for Shape {
    fn default() -> Self {
        Self { events: 0, payload_bytes: PAYLOAD_BYTES, topics: 1, keys: KEYS, files: 1, destinations: 1 }
    }
}

#[allow(clippy::cast_precision_loss, reason = "far below 2^53")]
fn curve(name: &str, points: &[i64], shape: impl Fn(i64) -> Shape) {
    println!("\n{name:<14} {:>10} {:>34} {:>10}", "events", "deliveries/s", "MB/s");
    for &at in points {
        let shape = shape(at);
        let backlog = Backlog::new(shape);
        let mut rate = Rounds::default();
        for _ in 0..if quick() { 1 } else { 5 } {
            rate.add(backlog.drain());
        }
        let megabytes = rate.median() * shape.payload_bytes as f64 / 1e6;
        println!("{at:<14} {:>10} {:>34} {megabytes:>10.1}", shape.events, rate.shown());
        figure(&json!({
            "curve": name, "at": at, "events": shape.events, "events_per_s": rate.figure(), "mb_per_s": megabytes,
        }));
    }
}

/// Outbox files with events that stay.
struct Backlog {
    folder: tempfile::TempDir,
    shape: Shape,
}

impl Backlog {
    fn new(shape: Shape) -> Self {
        let folder = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).unwrap();
        for file in 0..shape.files {
            fill(&folder.path().join(format!("shop{file}.db")), shape);
        }
        Self { folder, shape }
    }

    fn configure(&self) -> RelayConfig {
        let app = |file: i64| {
            let sinks = (0..self.shape.destinations)
                .map(|sink| format!("[app.shop{file}.sink.none{sink}]\ntype = \"blackhole\"\nconnection = {{}}\n"));
            let sinks: String = sinks.collect();
            format!("[app.shop{file}]\ndatabase = \"shop{file}.db\"\nretain = \"never\"\n{sinks}")
        };
        let path = self.folder.path().join("litepost.toml");
        std::fs::write(&path, (0..self.shape.files).map(app).collect::<String>()).unwrap();
        Config::load(&path, LoadPurpose::Deliver).unwrap().relay()
    }

    /// Deliveries per second.
    fn drain(&self) -> f64 {
        let copy = Self { folder: copy_of(self.folder.path()), shape: self.shape };
        let config = copy.configure();
        let runtime = tokio::runtime::Builder::new_multi_thread().enable_all().build().unwrap();
        let start = Instant::now();
        let report = runtime.block_on(Relay::new(config).run_until_idle(future::pending()));
        let took = start.elapsed();
        let deliveries = self.shape.events / self.shape.files * self.shape.files * self.shape.destinations;
        assert_eq!(report.delivered(), deliveries, "{report:?}");
        1.0 / per(deliveries, took.as_secs_f64())
    }
}

/// Topics and keys in turn, so that each is spread over the whole log.
fn fill(path: &Path, shape: Shape) {
    let mut outbox = ConnectionOptions::new(AccessMode::ReadWrite).create(true).open(path).unwrap();
    connection::enable_wal(&outbox).unwrap();
    schema::migrate(&mut outbox).unwrap();
    outbox.pragma_update(None, "synchronous", "OFF").unwrap();
    let sql = "WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < ?1) \
         INSERT INTO litepost_outbox (topic, key, type, payload) \
         SELECT 'orders' || (i % ?3), (i / ?3) % ?4, 'OrderCreated', printf('%.*c', ?2, 'x') FROM n";
    outbox.execute(sql, params![shape.events / shape.files, shape.payload_bytes, shape.topics, shape.keys]).unwrap();
    truncate(&outbox);
}
