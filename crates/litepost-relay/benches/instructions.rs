//! Work for `cargo xtask instructions`, which counts the processor's instructions under valgrind: counts repeat, where
//! times do not.
//!
//! `--prepare FOLDER EVENTS` makes what the parts read; `--part NAME FOLDER EVENTS` does a part's work for that many. A part
//! is run for two numbers, and what the second costs more is what its events cost: start and end fall out. Invariant: a
//! part does the same work in every run; whatever it reads was prepared before.

#![allow(clippy::print_stdout, reason = "a benchmark's result is what it prints")]
#![allow(clippy::unwrap_used, reason = "a benchmark that cannot go on should stop there")]

use std::path::Path;

use litepost::connection::{self, AccessMode, ConnectionOptions};
use litepost::lanes::LaneStore;
use litepost::log::LogReader;
use litepost::{NewEvent, enqueue, schema};
use litepost_core::pipeline::{DeliveryCounters, LaneState, PipelineAction, Settlement};
use litepost_core::statement::Statement;
use litepost_core::{BindValue, ClockReading, Millis, Outcome, Pipeline, PipelineConfig, Rejection, Seq};
use litepost_relay::dialect::{ArgumentShape, Dialect, translate};
use litepost_store::LaneWrite as _;
use litepost_store::lanes::{Lease, LeaseClaim, LeaseResponse, StartPosition};
use rusqlite::{TransactionBehavior, params};

const DESTINATION: &str = "shop.none";
/// What the relay reads at once.
const CHUNK_EVENTS: usize = 4_096;
const CHUNK_BYTES: usize = 4 << 20;

fn main() {
    let words: Vec<String> = std::env::args().collect();
    let at = |name: &str| words.iter().position(|word| word == name);
    if let Some(at) = at("--prepare") {
        prepare(Path::new(&words[at + 1]), words[at + 2].parse().unwrap());
    } else if let Some(at) = at("--part") {
        run(&words[at + 1], Path::new(&words[at + 2]), words[at + 3].parse().unwrap());
    } else {
        check_every_part();
        println!("every part works; `cargo xtask instructions` counts them under valgrind");
    }
}

fn run(part: &str, folder: &Path, events: i64) {
    match part {
        "enqueue" => enqueue_each(folder, events),
        "drain" => assert_eq!(drain(folder, events, |_| Outcome::Delivered), events),
        "poisoned" => assert_eq!(drain(folder, events, one_key_in_a_hundred_is_rejected), events / 100 * 99),
        "settle" => settle(folder, events),
        "dialect" => dialect(events),
        other => panic!("there is no part {other}"),
    }
}

/// Runs the parts and checks what they have stored, which would add to the count under valgrind.
fn check_every_part() {
    let (folder, events) = (tempfile::tempdir().unwrap(), 200);
    prepare(folder.path(), events);
    for part in ["enqueue", "drain", "poisoned", "settle", "dialect"] {
        run(part, folder.path(), events);
    }
    let number = |file: &str, sql: &str| -> i64 {
        let database = connection::open(folder.path().join(file), AccessMode::ReadOnly).unwrap();
        database.query_row(sql, [], |row| row.get(0)).unwrap()
    };
    assert_eq!(number("enqueue", "SELECT count(*) FROM litepost_outbox"), 2 * events);
    assert_eq!(number("settle", "SELECT acked FROM litepost_cursor"), events);
}

fn prepare(folder: &Path, events: i64) {
    for name in ["enqueue", "drain", "settle"] {
        let path = folder.join(name);
        let mut connection = ConnectionOptions::new(AccessMode::ReadWrite).create(true).open(&path).unwrap();
        connection::enable_wal(&connection).unwrap();
        schema::migrate(&mut connection).unwrap();
        connection
            .execute(
                "WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < ?1) \
                 INSERT INTO litepost_outbox (topic, key, type, payload) \
                 SELECT 'orders', i % 1000, 'OrderCreated', printf('%.*c', 256, 'x') FROM n",
                params![events],
            )
            .unwrap();
        drop(connection);
        if name == "settle" {
            let mut store = LaneStore::open(&path).unwrap();
            store.register(DESTINATION, 1, StartPosition::Earliest).unwrap();
        }
    }
}

/// One event, one commit.
fn enqueue_each(folder: &Path, events: i64) {
    let mut app = connection::open(folder.join("enqueue"), AccessMode::ReadWrite).unwrap();
    app.pragma_update(None, "synchronous", "NORMAL").unwrap();
    let body = "x".repeat(256);
    for _ in 0..events {
        let tx = app.transaction_with_behavior(TransactionBehavior::Immediate).unwrap();
        enqueue(&tx, &NewEvent::new("orders", body.as_str()).key("501").kind("OrderCreated")).unwrap();
        tx.commit().unwrap();
    }
}

fn one_key_in_a_hundred_is_rejected(seq: Seq) -> Outcome {
    if seq.0 % 100 == 0 { Outcome::Rejected(Rejection::new("400", "poisoned")) } else { Outcome::Delivered }
}

/// Reads the log and decides, for a destination that answers at once; nothing is settled. Returns how many were delivered.
fn drain(folder: &Path, events: i64, answer: impl Fn(Seq) -> Outcome) -> i64 {
    let mut log = LogReader::open(folder.join("drain")).unwrap();
    let now = ClockReading { wall: Millis(1), mono: Millis(1) };
    let mut pipeline = Pipeline::new(PipelineConfig::default(), LaneState::default(), now);
    let mut open = Vec::new();
    loop {
        match pipeline.poll(now) {
            PipelineAction::Read { after } if after.0 < events => {
                let left = usize::try_from(events - after.0).unwrap();
                let chunk = log.read_after(after, left.min(CHUNK_EVENTS), CHUNK_BYTES).unwrap();
                pipeline.chunk(&chunk, now);
            }
            PipelineAction::Deliver(delivery) => open.push(delivery),
            PipelineAction::Settle(settlement) => {
                if let Some(id) = settlement.id {
                    pipeline.settled(id);
                }
            }
            PipelineAction::Wait { .. } if open.is_empty() => return pipeline.totals().delivered,
            _ => {
                for delivery in open.drain(..) {
                    let outcomes = delivery.events.iter().map(|event| answer(event.seq)).collect();
                    pipeline.outcomes(delivery.id, outcomes, now, &mut || 0.5);
                }
            }
        }
    }
}

/// One settlement after the other, each of one more event.
fn settle(folder: &Path, settlements: i64) {
    let mut store = LaneStore::open(folder.join("settle")).unwrap();
    let claim = LeaseClaim { owner: "bench".into(), holder_json: "{}".into(), lease_ms: 15_000 };
    let observed = match store.acquire(DESTINATION, 0, &claim, None).unwrap() {
        LeaseResponse::HeldBy(beat) => Some(beat),
        LeaseResponse::Granted(lease) => return settle_with(&mut store, &lease, settlements),
        other => panic!("{other:?}"),
    };
    match store.acquire(DESTINATION, 0, &claim, observed.as_ref()).unwrap() {
        LeaseResponse::Granted(lease) => settle_with(&mut store, &lease, settlements),
        other => panic!("{other:?}"),
    }
}

fn settle_with(store: &mut LaneStore, lease: &Lease, settlements: i64) {
    let (state, _) = store.load(DESTINATION, 0).unwrap();
    for n in 1..=settlements {
        let added = DeliveryCounters { delivered: 1, ..DeliveryCounters::default() };
        let one = Settlement { acked: Seq(state.acked.0 + n), added, ..Settlement::default() };
        store.settle(&[(lease, &one)], Millis(n)).unwrap();
    }
}

/// A statement event on its way to PostgreSQL: payload read, text written for the target.
fn dialect(statements: i64) {
    let sql = "INSERT INTO stock (id, k, n, note) VALUES (?, ?, ?, ?)";
    for n in 0..statements {
        let args = vec![
            BindValue::Integer(n),
            BindValue::Integer(n % 1000),
            BindValue::Integer(7),
            BindValue::Text("a note".into()),
        ];
        let payload = Statement::new(sql, args).to_payload();
        let statement = Statement::parse(&payload).unwrap();
        let translated = translate(&statement.sql, &ArgumentShape::Positional(4), Dialect::Postgres).unwrap();
        assert_eq!(translated.order.len(), 4);
    }
}
