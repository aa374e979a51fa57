//! The sequencer.

use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering};

use litepost_testkit::servers::Postgres;

use crate::session::{INSERT, Session, eventually};
use crate::support::Outbox;

/// Polls once, and returns the head, the token and whether the batch was full.
fn poll(db: &Session, token: &str, lease_ms: i64) -> String {
    db.run(&format!("SELECT newest, token, more FROM litepost_sequence({token}, 'test', {lease_ms}, 3, 1000)"))
}

#[test]
fn commits_out_of_order_are_sequenced_while_a_transaction_stays_open() {
    let outbox = Outbox::start();
    let [db, slow, undone] = [(); 3].map(|()| Session::open(&outbox.server.url()));
    slow.run("BEGIN; SAVEPOINT nested");
    slow.enqueue("slow");
    undone.run("BEGIN");
    undone.enqueue("undone");
    db.enqueue("a");
    assert_eq!(poll(&db, "NULL", 0), "1|1|f");
    db.enqueue("b");
    assert_eq!(poll(&db, "1", 0), "2|1|f");
    assert_eq!(poll(&db, "1", 0), "2|1|f");
    let oldest = outbox.store.health().unwrap().oldest_transaction.unwrap();
    assert!(
        [&slow, &undone].iter().any(|open| oldest.what.ends_with(&format!(" {}", open.run("SELECT pg_backend_pid()"))))
    );
    undone.run("ROLLBACK");
    slow.run("COMMIT");
    assert_eq!(poll(&db, "1", 0), "3|1|f");

    // A transaction that got its id early, and enqueues late.
    slow.run("BEGIN; SELECT pg_current_xact_id()");
    db.enqueue("c");
    slow.run(&format!("{INSERT} SELECT 't', n FROM generate_series(1, 4) n; COMMIT"));
    assert_eq!([poll(&db, "1", 0), poll(&db, "1", 0)], ["6|1|t", "8|1|f"]);
    assert_eq!(db.log(), "a b slow c 1 2 3 4");

    db.run(&format!("{INSERT} SELECT 't', repeat('x', bytes) FROM unnest(ARRAY[5000, 600, 600, 1]) bytes"));
    assert_eq!([(); 3].map(|()| poll(&db, "1", 0)), ["9|1|t", "11|1|t", "12|1|f"], "batches end at the byte limit");

    // More late rows than one batch holds, committed during a backlog.
    let series = |first, last| format!("{INSERT} SELECT 't', n FROM generate_series({first}, {last}) n");
    slow.run(&format!("BEGIN; {}", series(11, 14)));
    db.run(&series(21, 24));
    assert_eq!(poll(&db, "1", 0), "15|1|t");
    slow.run("COMMIT");
    assert_eq!([poll(&db, "1", 0), poll(&db, "1", 0)], ["18|1|t", "20|1|f"]);
    assert!(db.log().ends_with(" x 21 22 23 11 12 13 14 24"));
}

#[test]
fn a_stale_token_moves_nothing_and_every_batch_is_durable() {
    let outbox = Outbox::start();
    let (db, hour) = (Session::open(&outbox.server.url()), 3_600_000);
    db.enqueue("a");
    assert_eq!(poll(&db, "NULL", hour), "1|1|f");
    db.enqueue("b");
    assert_eq!(poll(&db, "NULL", hour), "1||f", "the lease runs");
    assert_eq!(poll(&db, "NULL", 0), "2|2|f", "the lease has ended");
    db.enqueue("c");
    assert_eq!(poll(&db, "1", hour), "2||f");
    assert_eq!(outbox.store.unsequenced().unwrap(), 1);
    assert_eq!(outbox.sequence(), 3, "operators need no lease");
    db.enqueue("d");
    db.run("SET synchronous_commit = off; BEGIN");
    assert_eq!(poll(&db, "2", hour), "4|2|f");
    assert_eq!(db.run("SHOW synchronous_commit; COMMIT"), "on");
}

#[test]
fn competing_sequencers_keep_the_log_gapless_and_keys_in_order() {
    let outbox = Outbox::on(Postgres::start_with(&["fsync=off", "default_transaction_isolation=serializable"]));
    let db = Session::open(&outbox.server.url());
    db.run("CREATE TABLE counter AS SELECT key, 0 AS n FROM generate_series(0, 2) key");
    let heads = [(); 3].map(|()| Arc::new(AtomicI64::new(0)));
    let start = |head: &Arc<AtomicI64>| {
        let head = Arc::clone(head);
        outbox.store.start_sequencer(move |seq| head.store(seq.map_or(-1, |seq| seq.0), Ordering::SeqCst)).unwrap()
    };
    let mut sequencers = heads.each_ref().map(start);
    std::thread::scope(|scope| {
        let produce = || {
            let producer = Session::open(&outbox.server.url());
            for round in 0..150 {
                producer.run(&format!(
                    "BEGIN ISOLATION LEVEL READ COMMITTED; \
                     WITH next AS (UPDATE counter SET n = n + 1 WHERE key = {round} % 3 RETURNING *) \
                     INSERT INTO litepost_outbox (topic, key, payload) SELECT 't', key, n FROM next"
                ));
                producer.run(if round % 10 == 0 { "ROLLBACK" } else { "COMMIT" });
            }
        };
        let producers = [(); 4].map(|()| scope.spawn(produce));
        for index in (0..3).cycle().take_while(|_| producers.iter().any(|producer| !producer.is_finished())) {
            sequencers[index] = start(&heads[index]);
            outbox.sequence();
        }
    });
    db.enqueue("1");
    eventually(|| heads.iter().all(|head| head.load(Ordering::SeqCst) == 541));
    let check = "SELECT count(*), max(seq), bool_and(convert_from(payload, 'UTF8') = place::text) \
        FROM (SELECT *, row_number() OVER (PARTITION BY key ORDER BY seq) AS place FROM litepost_log) log";
    assert_eq!(db.run(check), "541|541|t");
}

#[test]
fn the_head_is_not_written_while_idle_and_its_space_is_reused_after_an_old_transaction() {
    let outbox = Outbox::start();
    let [db, old] = [(); 2].map(|()| Session::open(&outbox.server.url()));
    let size_after_old_transaction = || {
        old.run("BEGIN ISOLATION LEVEL REPEATABLE READ; SELECT 1");
        db.run(&format!("DO $$ BEGIN FOR n IN 1..300 LOOP {INSERT} VALUES ('t', ''); PERFORM litepost_move(9, 9); COMMIT; END LOOP; END $$"));
        old.run("COMMIT");
        db.run("VACUUM litepost_head");
        db.run("SELECT pg_relation_size('litepost_head') / 8192").parse::<i64>().unwrap()
    };
    let pages = size_after_old_transaction();
    assert!(pages > 4, "{pages}");
    assert!(size_after_old_transaction() <= pages + pages / 2);

    let version = || db.run("SELECT xmin, xmax, ctid FROM litepost_head");
    let (before, _sequencer) = (version(), outbox.store.start_sequencer(|_| {}).unwrap());
    eventually(|| outbox.store.idle_since().is_some());
    assert_eq!(version(), before);
}
