//! Receipts: what is written of lanes that stand at different places, of what comes late, and of nothing at all.

use litepost::lanes::LaneStore;
use litepost::verify;
use litepost_core::pipeline::{DeliveryCounters, Settlement};
use litepost_core::{Millis, Seq};
use litepost_store::LaneWrite;
use litepost_store::lanes::{Lease, LeaseClaim, LeaseResponse, RetentionPolicy, StartPosition};
use litepost_store::receipts::{PruneBudget, PrunedBatches, ReceiptWriteReport};
use litepost_store::verify::VerifyProblem;
use rusqlite::Connection;

use crate::support::{file, fill, open};

const MONTH_MS: i64 = 30 * 86_400_000;

fn begin(store: &mut LaneStore, destination: &str, start: StartPosition) -> Lease {
    store.register(destination, 1, start).unwrap();
    let claim = LeaseClaim { owner: "a".into(), holder_json: "{}".into(), lease_ms: 1_000 };
    match store.acquire(destination, 0, &claim, None).unwrap() {
        LeaseResponse::Granted(lease) => lease,
        other => panic!("not granted: {other:?}"),
    }
}

fn settle(store: &mut LaneStore, lease: &Lease, acked: i64, delivered: i64) {
    let added = DeliveryCounters { delivered, ..DeliveryCounters::default() };
    store.settle(&[(lease, &Settlement { acked: Seq(acked), added, ..Settlement::default() })], Millis(1)).unwrap();
}

fn ranges(app: &Connection) -> Vec<(i64, i64, i64, i64)> {
    let sql = "SELECT first_seq, last_seq, delivered, last_at FROM litepost_receipt ORDER BY destination, first_seq";
    let mut statement = app.prepare(sql).unwrap();
    let row = |row: &rusqlite::Row<'_>| Ok((row.get(0)?, row.get(1)?, row.get(2)?, row.get(3)?));
    statement.query_map([], row).unwrap().map(Result::unwrap).collect()
}

/// The destinations with a wrong receipt. Other problems are expected, because `settle` keeps no counters by topic.
fn wrong_receipts(app: &Connection) -> Vec<String> {
    let destination = |problem| match problem {
        VerifyProblem::ReceiptDiffers { destination, .. } | VerifyProblem::ReceiptBeyondLog { destination, .. } => {
            Some(destination)
        }
        _ => None,
    };
    verify(app).unwrap().problems.into_iter().filter_map(destination).collect()
}

/// The rows of the log are hashed once for all lanes, wherever these stand.
#[test]
fn lanes_that_stand_at_different_places_each_have_the_digest_of_their_own_events() {
    let file = file();
    let mut store = LaneStore::open(&file.path).unwrap();
    let app = open(&file.path);
    let mut lanes = Vec::new();
    // Each begins where the log ends: at 10, 20, 30, 40, 100.
    for (name, events) in [("a", 10), ("b", 10), ("c", 10), ("d", 10), ("e", 60)] {
        fill(&file.path, events);
        lanes.push((begin(&mut store, name, StartPosition::Now), 0));
    }
    fill(&file.path, 100);
    // Ranges that overlap, touch, lie within one another and apart.
    for to in [[35, 25, 31, 60, 110], [36, 90, 90, 61, 200], [200; 5]] {
        for ((lease, done), to) in lanes.iter_mut().zip(to) {
            settle(&mut store, lease, to, to - (*done).max(0));
            *done = to;
        }
        assert_eq!(store.write_receipts(MONTH_MS, Millis(2), 10_000).unwrap(), 0);
        assert_eq!((wrong_receipts(&app), verify(&app).unwrap().receipts), (vec![], 5));
    }
    app.execute("UPDATE litepost_receipt SET digest = printf('%032d', 0) WHERE destination = 'c'", []).unwrap();
    assert_eq!(wrong_receipts(&app), ["c"]);
}

#[test]
fn what_is_delivered_late_counts_into_the_last_receipt_and_an_idle_lane_writes_none() {
    let file = file();
    fill(&file.path, 10);
    let mut store = LaneStore::open(&file.path).unwrap();
    let app = open(&file.path);
    let lease = begin(&mut store, "a", StartPosition::Earliest);
    settle(&mut store, &lease, 10, 9);
    store.write_receipts(MONTH_MS, Millis(5), 100).unwrap();
    store.write_receipts(MONTH_MS, Millis(6), 100).unwrap();
    assert_eq!(ranges(&app), [(1, 10, 9, 5)]);
    // The tenth had waited in a blocked line.
    settle(&mut store, &lease, 10, 1);
    store.write_receipts(MONTH_MS, Millis(7), 100).unwrap();
    assert_eq!(ranges(&app), [(1, 10, 10, 7)]);
}

#[test]
fn a_receipt_ends_when_it_is_full_however_much_there_is_to_write() {
    let file = file();
    fill(&file.path, 10_200);
    let mut store = LaneStore::open(&file.path).unwrap();
    let lease = begin(&mut store, "a", StartPosition::Earliest);
    for acked in [9_900, 10_200] {
        settle(&mut store, &lease, acked, acked);
        while store.write_receipts(MONTH_MS, Millis(1), 20_000).unwrap() > 0 {}
    }
    let found: Vec<_> = ranges(&open(&file.path)).iter().map(|range| (range.0, range.1)).collect();
    assert_eq!(found, [(1, 10_000), (10_001, 10_200)]);
}

#[test]
fn behind_a_receipt_that_is_full_a_whole_one_is_written_at_once() {
    let file = file();
    fill(&file.path, 20_000);
    let mut store = LaneStore::open(&file.path).unwrap();
    let lease = begin(&mut store, "a", StartPosition::Earliest);
    settle(&mut store, &lease, 20_000, 20_000);
    assert_eq!(store.write_receipts(MONTH_MS, Millis(1), 10_000).unwrap(), 1, "there is more");
    assert_eq!(store.write_receipts(MONTH_MS, Millis(1), 10_000).unwrap(), 0);
}

/// Settles 1,000 events, and returns the rounds that write their receipts 300 at a time, and the receipt's digest.
fn rounds_of_a_backlog(setup: &str) -> (Vec<ReceiptWriteReport>, String) {
    let file = file();
    let app = open(&file.path);
    app.execute_batch(setup).unwrap();
    app.execute_batch(
        "WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < 1000) \
         INSERT INTO litepost_outbox (id, topic, payload, created_at) SELECT 'e' || i, 't', 'p' || i, 1700000000000 FROM n",
    )
    .unwrap();
    let mut store = LaneStore::open(&file.path).unwrap();
    let lease = begin(&mut store, "a", StartPosition::Earliest);
    settle(&mut store, &lease, 1_000, 1_000);
    let keep = RetentionPolicy { retain_receipts_ms: Some(MONTH_MS), ..RetentionPolicy::default() };
    let version = LaneWrite::data_version(&mut store).unwrap();
    let mut round = || store.write_receipts_ahead(MONTH_MS, Millis(1), 300, PruneBudget { keep, batches: 50 }).unwrap();
    let rounds = vec![round(), round(), round(), round()];
    assert_eq!(LaneWrite::data_version(&mut store).unwrap(), version, "no other program has written");
    assert_eq!(ranges(&app), [(1, 1_000, 1_000, 1)]);
    (rounds, app.query_row("SELECT digest FROM litepost_receipt", [], |row| row.get(0)).unwrap())
}

#[test]
fn a_backlog_is_pruned_while_it_is_hashed_and_gets_the_same_receipt() {
    let trigger = |body| format!("CREATE TRIGGER theirs AFTER DELETE ON litepost_outbox BEGIN {body}; END");
    let mut digests = Vec::new();
    for (setup, expected) in [
        (String::new(), [Some(0), Some(300), Some(300), None]),
        // The two connections change roles.
        (trigger("SELECT 1"), [Some(0), Some(300), Some(300), None]),
        (trigger("SELECT RAISE(ABORT, 'no')"), [Some(0), None, None, None]),
        ("PRAGMA journal_mode = DELETE".into(), [None; 4]),
    ] {
        let (rounds, digest) = rounds_of_a_backlog(&setup);
        let rows: Vec<_> = rounds.iter().map(|round| round.pruned.map(|PrunedBatches { rows, .. }| rows)).collect();
        assert_eq!(rows, expected, "{setup}");
        digests.push(digest);
    }
    assert!(digests.iter().all(|digest| *digest == digests[0]), "{digests:?}");
}

#[test]
fn old_receipts_of_sqloutbox_are_forgotten_although_no_lane_has_anything_to_write() {
    let file = file();
    let mut store = LaneStore::open(&file.path).unwrap();
    assert!(!store.has_sqloutbox().unwrap());
    let app = open(&file.path);
    app.execute_batch(
        "CREATE TABLE outbox_queue (seq INTEGER PRIMARY KEY, created_at, namespace, tag, payload, \
         prev_seq INTEGER UNIQUE, synced);
         CREATE TABLE outbox_sync_log (seq INTEGER PRIMARY KEY, namespace, synced_at);
         INSERT INTO outbox_sync_log VALUES (1, 't', '1970-01-01T00:00:01+00:00');",
    )
    .unwrap();
    assert!(store.has_sqloutbox().unwrap());
    let mut write = || store.write_receipts(MONTH_MS, Millis(MONTH_MS + 2_000), 100).unwrap();
    assert_eq!((write(), write()), (1, 0), "there may be more to forget, and there is not");
    let left: i64 = app.query_row("SELECT count(*) FROM outbox_sync_log", [], |row| row.get(0)).unwrap();
    assert_eq!(left, 0);
}

#[test]
fn each_lanes_old_receipts_are_forgotten_a_few_at_a_time_and_its_last_one_stays() {
    let file = file();
    let mut store = LaneStore::open(&file.path).unwrap();
    let app = open(&file.path);
    app.execute_batch(
        "WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < 150), \
           lanes(destination, lane, since) AS (VALUES ('a', 0, 1000), ('a', 3, 0), ('b', 0, 900)) \
         INSERT INTO litepost_receipt SELECT destination, lane, i, i, 1, 1, i, '', since + i, since + i FROM n, lanes",
    )
    .unwrap();
    for firsts in ["1,150,52", "1,150,100", "1,150,100"] {
        store.write_receipts(MONTH_MS, Millis(MONTH_MS + 1_000), 100).unwrap();
        let sql = "SELECT group_concat(first) FROM \
                   (SELECT min(first_seq) AS first FROM litepost_receipt GROUP BY destination, lane ORDER BY destination, lane)";
        assert_eq!(app.query_row(sql, [], |row| row.get::<_, String>(0)).unwrap(), firsts);
    }
}
