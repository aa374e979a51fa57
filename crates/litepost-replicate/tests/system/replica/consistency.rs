//! The target shows only states that the source committed.

use std::sync::atomic::{AtomicBool, Ordering};

use litepost_replicate::progress;
use litepost_testkit::until_transient;

use super::{Pair, fill, number, open, rows};

fn accounts() -> String {
    let tables =
        "CREATE TABLE a (id INTEGER PRIMARY KEY, balance INT); CREATE TABLE b (id TEXT PRIMARY KEY, balance INT);";
    format!("{tables} {} {}", fill("a", 40, "i, 100"), fill("b", 40, "'k' || i, 100"))
}

const TOTAL: &str = "SELECT (SELECT sum(balance) FROM a) + (SELECT sum(balance) FROM b)";

/// A transaction that moves money between the tables. Some rebuild a table halfway through.
fn transfer(round: u32) -> String {
    let rebuild = "CREATE TABLE new_b (id TEXT PRIMARY KEY, balance INT); INSERT INTO new_b SELECT * FROM b;
                   DROP TABLE b; ALTER TABLE new_b RENAME TO b;";
    format!(
        "BEGIN IMMEDIATE; UPDATE a SET balance = balance - {round} WHERE id % 8 = {round} % 8; {}
         UPDATE b SET balance = balance + 5 * {round} WHERE id = 'k' || ({round} * 7 % 40 + 1); COMMIT",
        if round.is_multiple_of(25) { rebuild } else { "" }
    )
}

/// `target` runs a query for one number on the target.
fn transfers_keep_the_total(
    journal_mode: &str,
    replicator_of: impl Fn(&Pair) -> litepost_replicate::Replicator,
    target: impl Fn(&Pair, &str) -> i64,
) {
    // Every transfer increases it.
    const MOVED: &str = "SELECT 4000 - sum(balance) FROM a";
    const CHECKSUM: &str = "SELECT (SELECT sum(id * balance) FROM a) \
                            + (SELECT sum(CAST(substr(id, 2) AS integer) * balance) FROM b)";
    let pair = Pair::new(&format!("PRAGMA journal_mode = {journal_mode}; {}", accounts()));
    let mut replicator = replicator_of(&pair).rows_per_read(3);
    replicator.catch_up().unwrap();
    let app = open(pair.path("app.db"));
    // Bounded, so that the writer cannot fall behind and do all its work after the last step.
    let (permit, permits) = std::sync::mpsc::sync_channel(4);
    std::thread::scope(|scope| {
        scope.spawn(move || {
            permits.iter().zip(1..).for_each(|((), round)| app.execute_batch(&transfer(round)).unwrap());
        });
        for _ in 0..40 {
            let committed = number(&pair.app, MOVED);
            (0..4).for_each(|_| permit.send(()).unwrap());
            let mut caught_up = false;
            while !caught_up {
                caught_up = replicator.step().unwrap();
                assert_eq!(target(&pair, TOTAL), 8_000);
            }
            assert!(target(&pair, MOVED) >= committed, "the target does not follow the source");
        }
        drop(permit);
    });
    replicator.catch_up().unwrap();
    assert_eq!(target(&pair, MOVED), 5 * (1..=160).sum::<i64>());
    assert_eq!((target(&pair, TOTAL), target(&pair, CHECKSUM)), (8_000, number(&pair.app, CHECKSUM)));
}

#[test]
fn transfers_never_change_the_total_in_the_target() {
    for journal_mode in ["WAL", "DELETE"] {
        transfers_keep_the_total(journal_mode, Pair::replicator, |pair, sql| number(&pair.target(), sql));
    }
}

#[cfg(feature = "postgres")]
#[test]
fn transfers_never_change_the_total_in_postgres() {
    use litepost_replicate::destination::TargetAddress;
    use litepost_replicate::{Replication, ReplicationOptions};

    let server = litepost_testkit::servers::Postgres::start_with(&["fsync=off"]);
    let replication = |pair: &Pair| {
        Replication::new(
            pair.path("app.db"),
            super::NAME,
            TargetAddress::parse(&server.url()).unwrap(),
            ReplicationOptions::default(),
        )
    };
    transfers_keep_the_total(
        "WAL",
        |pair| replication(pair).replicator().unwrap(),
        |_, sql| server.psql(sql).trim().parse().unwrap(),
    );
}

#[test]
fn a_large_transaction_and_a_second_copy_are_one_step() {
    let (pair, replicator) = Pair::replicated(&accounts());
    let mut replicator = replicator.rows_per_read(3).reads_per_commit(1);
    for sql in ["UPDATE a SET balance = 0, id = -id; UPDATE b SET balance = 200", &transfer(25)] {
        pair.run(sql);
        assert!(replicator.step().unwrap());
        pair.assert_equal("a");
        pair.assert_equal("b");
    }
}

#[test]
fn the_first_copy_resumes_beside_writes_and_reports_its_progress() {
    let pair = Pair::new(&format!("{} CREATE TABLE keyless (rowid, _rowid_, oid)", accounts()));
    let step = || pair.replicator().rows_per_read(9).reads_per_commit(1).step().unwrap();
    let shown = || progress(&pair.app).unwrap().remove(0);
    assert_eq!([step(), step()], [false, false]);
    assert_eq!(number(&pair.target(), "SELECT count(*) FROM a"), 18);
    let now = shown();
    assert_eq!((now.copying, now.tables, now.tables_copied, now.rows_copied, now.rows_total), (true, 2, 0, 18, 80));
    assert_eq!(now.skipped[0].name, "keyless");
    // Keys cross the copy position in both directions.
    pair.run(
        "UPDATE a SET id = 0 WHERE id = 30; UPDATE a SET id = 99 WHERE id = 2; DELETE FROM a WHERE id IN (18, 19)",
    );
    assert_eq!(shown().pending_changes, 4);
    let mut round = 20;
    while !step() {
        round += 1;
        pair.run(&transfer(round));
        assert!(round < 60, "the copy does not end");
    }
    pair.assert_equal("a");
    pair.assert_equal("b");
    let now = shown();
    assert_eq!((now.copying, now.tables_copied, now.rows_copied), (false, 2, now.rows_total));
}

#[test]
fn a_source_that_outruns_the_replicator_does_not_stop_its_commits() {
    let pair = Pair::new(&format!("PRAGMA journal_mode = WAL; {}", accounts()));
    let mut replicator = pair.replicator().rows_per_read(1).reads_per_commit(20);
    let (app, done) = (open(pair.path("app.db")), AtomicBool::new(false));
    let caught_up = std::thread::scope(|scope| {
        let done = &done;
        let writer = scope.spawn(move || {
            let round =
                "BEGIN IMMEDIATE; UPDATE a SET balance = balance - 1; UPDATE b SET balance = balance + 1; COMMIT";
            for _ in (0..10_000).take_while(|_| !done.load(Ordering::SeqCst)) {
                app.execute_batch(round).unwrap();
                std::thread::sleep(std::time::Duration::from_millis(20));
            }
        });
        let totals = [(); 2].map(|()| replicator.catch_up().map(|()| number(&pair.target(), TOTAL)));
        let is_writing = !writer.is_finished();
        done.store(true, Ordering::SeqCst);
        (totals.map(Result::unwrap), is_writing)
    });
    assert_eq!(caught_up, ([8_000; 2], true));
}

#[test]
fn a_target_that_waits_holds_no_lock_on_the_source() {
    let (pair, replicator) = Pair::replicated(&accounts());
    let mut replicator = replicator.rows_per_read(3);
    pair.run(&transfer(25));
    let (target, before) = (pair.target(), pair.generations());
    target.execute_batch("BEGIN IMMEDIATE").unwrap();
    std::thread::scope(|scope| {
        scope.spawn(|| replicator.catch_up().unwrap());
        until_transient("the rebuild is detected", || pair.generations() != before);
        // With a rollback journal, these need every reader to leave. Otherwise the replicator's wait times out first.
        let mut rounds = 1..20;
        until_transient("the transfers are done", || rounds.next().map(|round| pair.run(&transfer(round))).is_none());
        target.execute_batch("ROLLBACK").unwrap();
    });
    // The waiting transaction lacks the transfers that followed its last read.
    replicator.catch_up().unwrap();
    assert_eq!(rows(&target, "SELECT * FROM b"), rows(&pair.app, "SELECT * FROM b"));
}
