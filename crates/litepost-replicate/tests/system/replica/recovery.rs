//! Restores, pruning and second writers never leave a wrong replica behind.

use std::time::Duration;

use litepost::SqliteStore;
use litepost_core::pipeline::DeliveryOrder;
use litepost_core::{Event, EventRef, LogChunk, Ordering, Outcome, Seq, UnavailableKind};
use litepost_engine::sink::{Batch, Sink, SinkContext};
use litepost_store::operations::{AuditAttribution, Operator};
use rusqlite::Connection;
use rusqlite::backup::Backup;

use super::{NAME, Pair, failure, number, open, rows};

const TABLE: &str = "CREATE TABLE t (id INTEGER PRIMARY KEY, v TEXT); INSERT INTO t VALUES (1, 'a'), (2, 'b');";
const EVENT: &str = "INSERT INTO litepost_outbox (topic, payload) VALUES ('orders', '{}');";

fn overwrite(from: &Connection, to: &mut Connection) {
    Backup::new(from, to).unwrap().run_to_completion(1_000, Duration::ZERO, None).unwrap();
}

#[test]
fn only_pruned_changes_cause_a_new_copy() {
    let (pair, _) = Pair::replicated(TABLE);
    // Only a new copy removes this row.
    pair.target().execute("INSERT INTO t VALUES (99, 'witness')", []).unwrap();
    pair.run(&EVENT.repeat(3));
    pair.prune();
    pair.run("DELETE FROM t WHERE id = 1");
    pair.replicator().catch_up().unwrap();
    assert_eq!(rows(&pair.target(), "SELECT id FROM t"), ["2", "99"]);
    pair.run(&format!("UPDATE t SET v = 'skipped'; {EVENT}"));
    pair.prune();
    pair.replicator().catch_up().unwrap();
    pair.assert_equal("t");
}

#[test]
fn a_restored_target_and_a_lost_ledger_catch_up() {
    let (pair, mut replicator) = Pair::replicated(TABLE);
    let mut backup = open(pair.path("backup.db"));
    overwrite(&pair.target(), &mut backup);
    for (id, prunes) in [(10, false), (20, true)] {
        pair.follow(&mut replicator, &[&format!("INSERT INTO t VALUES ({id}, 'c'), ({id} + 1, 'd')")]);
        if prunes {
            pair.prune();
        }
        overwrite(&backup, &mut pair.target());
        pair.run("UPDATE t SET v = v || 'x' WHERE id = 1");
        replicator.step().expect_err("the ledger is not the one that it wrote");
        replicator.catch_up().unwrap();
        pair.assert_equal("t");
    }
    pair.target().execute_batch("DELETE FROM litepost_ledger; DELETE FROM t WHERE id = 2").unwrap();
    assert!(pair.replicator().rows_per_read(1).reads_per_commit(1).catch_up().is_ok());
    pair.assert_equal("t");
    pair.target().execute_batch("DROP TABLE t").unwrap();
    pair.replicator().catch_up().unwrap();
    pair.assert_equal("t");
}

#[test]
fn a_restored_source_is_refused_until_it_is_adopted() {
    let (mut pair, mut replicator) = Pair::replicated(TABLE);
    let mut backup = open(pair.path("backup.db"));
    overwrite(&pair.app, &mut backup);
    pair.follow(&mut replicator, &["INSERT INTO t VALUES (3, 'lost')"]);
    overwrite(&backup, &mut pair.app);
    // The log ends before the target's position, at it, and after it.
    for id in 4..7 {
        assert!(failure(replicator.catch_up()).contains("the source was restored"));
        assert!(failure(pair.replicator().catch_up()).contains("the source was restored"));
        pair.run(&format!("INSERT INTO t VALUES ({id}, 'new')"));
    }
    assert_eq!(rows(&pair.target(), "SELECT id FROM t"), ["1", "2", "3"]);
    Operator::open(&SqliteStore::new(pair.path("app.db")), AuditAttribution { actor: "test".into(), reason: None })
        .unwrap()
        .adopt()
        .unwrap();
    assert!(pair.replicator().rows_per_read(1).reads_per_commit(1).step().unwrap(), "in one transaction");
    pair.assert_equal("t");
}

fn context(token: i64) -> SinkContext {
    SinkContext {
        origin: "".into(),
        epoch: 1,
        ordering: Ordering::Strict,
        token,
        batch_events: 1,
        ..SinkContext::for_check(NAME.into(), Duration::from_secs(60))
    }
}

/// Delivers the newest event.
async fn deliver(pair: &Pair, sink: &mut dyn Sink) -> Outcome {
    let seq = Seq(number(&pair.app, "SELECT max(seq) FROM litepost_outbox"));
    let chunk = LogChunk::with_gaps(vec![Event::new(seq, "id", "$litepost.rows", "")], Seq::ZERO);
    let events = vec![EventRef::new(&chunk, 0).unwrap()];
    let batch = Batch { order: DeliveryOrder::InOrder, events, begin_until: None };
    sink.deliver(&batch).await.remove(0)
}

#[tokio::test]
async fn the_sink_is_fenced_by_a_newer_token_and_never_rejects() {
    let pair = Pair::new("CREATE TABLE t (k TEXT PRIMARY KEY); INSERT INTO t VALUES ('a')");
    let factory = pair.replication().sink_factory();
    let mut old = factory.connect(&context(1)).await.unwrap();
    assert_eq!(deliver(&pair, old.as_mut()).await, Outcome::Delivered);
    pair.assert_equal("t");
    drop(factory.connect(&context(2)).await.unwrap());
    pair.run("INSERT INTO t VALUES ('b')");
    let Outcome::Unavailable(trouble) = deliver(&pair, old.as_mut()).await else { panic!("the old token wrote") };
    assert_eq!(trouble.kind, UnavailableKind::Fenced);
    assert_eq!(factory.connect(&context(1)).await.err().unwrap().kind, UnavailableKind::Fenced);

    pair.run("INSERT INTO t VALUES (NULL)");
    let mut sink = factory.connect(&context(2)).await.unwrap();
    let Outcome::Unavailable(trouble) = deliver(&pair, sink.as_mut()).await else { panic!("not held") };
    assert!(trouble.message.starts_with("table t, key NULL, column k:"), "{}", trouble.message);
    pair.run("DELETE FROM t WHERE k IS NULL");
    let mut sink = factory.connect(&context(2)).await.unwrap();
    assert_eq!(deliver(&pair, sink.as_mut()).await, Outcome::Delivered);

    // No event announces a rebuild.
    pair.run("BEGIN IMMEDIATE; DROP TABLE t; CREATE TABLE t (k TEXT PRIMARY KEY); INSERT INTO t VALUES ('z'); COMMIT");
    litepost_testkit::until("the rebuild arrives", || rows(&pair.target(), "SELECT k FROM t") == ["'z'"]);
    assert!(litepost_replicate::remove(&pair.path("app.db"), NAME).unwrap());
    assert!(factory.connect(&context(2)).await.err().unwrap().message.contains("was removed"));
}
