//! A SQL target that was put back to an earlier state: nothing goes on as if it had everything, and it gets what it lacks once.

use litepost_core::Seq;
use litepost_relay::config::{Config, LoadPurpose, OutboxFile};
use litepost_relay::relay::{DrainOutcome, RunReport};
use litepost_relay::remote::{self, RemoteLoss};
use litepost_store::operations::OperationScope;

use crate::desk::{Desk, errors, only};
use crate::operate::operator;
use crate::system::ledgers::{STOCK, with_lanes};
use crate::targets::Target;

fn outbox(desk: &Desk) -> OutboxFile {
    Config::load(&desk.path("litepost.toml"), LoadPurpose::Deliver).unwrap().files().remove(0)
}

/// As `litepost rewind --lost` does.
async fn apply_what_is_lost(desk: &Desk) {
    let outbox = outbox(desk);
    let lost = match remote::lost(&outbox, &outbox.routes[0].0).await.unwrap() {
        RemoteLoss::Of(lost) => lost,
        other => panic!("{other:?}"),
    };
    let mut operator = operator(&desk.path("shop.db"));
    let deed = move || operator.reapply_lost("shop.copy", &lost, None);
    tokio::task::spawn_blocking(deed).await.unwrap().unwrap();
}

/// A target that is put back to yesterday has lost what it had confirmed since: nothing goes on as if it were there.
#[tokio::test(flavor = "multi_thread")]
async fn a_target_that_was_restored_from_its_backup_is_noticed_and_gets_what_it_lacks() {
    for target in Target::all() {
        target.sql(STOCK);
        let mut desk = Desk::new();
        with_lanes(&target, &desk, 1);
        for n in 1..=4 {
            desk.statement("k", "INSERT INTO stock VALUES (?, 1)", &[n]);
            desk.drain_everything().await;
            if n == 2 {
                target.sql("CREATE TABLE backup AS SELECT * FROM litepost_ledger");
            }
        }
        let rows = || target.rows("SELECT id FROM stock ORDER BY id");
        assert_eq!(rows(), "1 2 3 4", "{}", target.kind());
        // As it was after the second.
        target.sql("DELETE FROM stock WHERE id > 2");
        target.sql("DELETE FROM litepost_ledger");
        target.sql("INSERT INTO litepost_ledger SELECT * FROM backup");
        desk.statement("k", "INSERT INTO stock VALUES (?, 1)", &[5]);
        let lost = |report: &RunReport, remembers: &str| match only(report) {
            DrainOutcome::Unavailable { error } => {
                assert!(error.encode().contains("up to position 4, but its ledger records"), "{error:?}");
                assert!(error.encode().contains(remembers), "{error:?}");
            }
            other => panic!("{}: {other:?}", target.kind()),
        };
        lost(&desk.drain().await, "records position 2. ");
        lost(&desk.drain().await, "`litepost rewind shop.copy --lost` to reapply");
        assert_eq!(rows(), "1 2", "{}: nothing goes on", target.kind());
        apply_what_is_lost(&desk).await;
        desk.drain_everything().await;
        assert_eq!(rows(), "1 2 3 4 5", "{}", target.kind());
        // Another database in its place, with nothing in it; the operator goes on behind what was confirmed.
        target.sql("DELETE FROM litepost_ledger");
        desk.statement("k", "INSERT INTO stock VALUES (?, 1)", &[6]);
        let report = desk.drain().await;
        assert!(errors(&report).contains("records no position"), "{report:?}");
        assert!(errors(&report).contains("`litepost skip shop.copy --lost`"), "{report:?}");
        let mut operator = operator(&desk.path("shop.db"));
        let accepted = tokio::task::spawn_blocking(move || operator.accept_loss("shop.copy")).await.unwrap().unwrap();
        assert_eq!(accepted, Seq(5));
        desk.drain_everything().await;
        assert_eq!(rows(), "1 2 3 4 5 6", "{}", target.kind());
        desk.verify();
    }
}

/// The watermark does not move for a paused key, so only the stamp shows the loss.
#[tokio::test(flavor = "multi_thread")]
async fn events_that_were_applied_out_of_order_are_missed_and_applied_again() {
    for target in Target::all() {
        target.sql(STOCK);
        let mut desk = Desk::new();
        with_lanes(&target, &desk, 1);
        desk.drain_everything().await;
        let key = |n: i64| OperationScope::Key(n.to_string());
        for n in 1..=3 {
            desk.statement(&n.to_string(), "INSERT INTO stock VALUES (?, 1)", &[n]);
        }
        let mut operator = operator(&desk.path("shop.db"));
        for n in [1, 2] {
            operator.pause("shop.copy", &key(n)).unwrap();
        }
        desk.drain().await;
        for n in [2, 1] {
            target.sql("DROP TABLE IF EXISTS backup");
            target.sql("CREATE TABLE backup AS SELECT * FROM litepost_ledger_event");
            operator.resume("shop.copy", &key(n)).unwrap();
            desk.drain().await;
        }
        target.sql("DELETE FROM stock WHERE id = 1");
        target.sql("DELETE FROM litepost_ledger_event");
        target.sql("INSERT INTO litepost_ledger_event SELECT * FROM backup");
        assert!(errors(&desk.drain().await).contains("has lost data"), "{}", target.kind());
        apply_what_is_lost(&desk).await;
        desk.drain_everything().await;
        assert_eq!(target.rows("SELECT id FROM stock ORDER BY id"), "1 2 3", "{}", target.kind());
        assert_eq!(remote::compare(&outbox(&desk)).await.unwrap(), [], "{}", target.kind());
        desk.verify();
    }
}

/// Some lanes are further than others when a backup is made; and their number may be changed while the target is put back.
#[tokio::test(flavor = "multi_thread")]
async fn what_several_lanes_have_lost_is_applied_again_and_nothing_twice() {
    for target in Target::all() {
        target.sql(STOCK);
        for lanes in [3, 2] {
            let mut desk = Desk::new();
            with_lanes(&target, &desk, 3);
            let write = |desk: &mut Desk, numbers: std::ops::RangeInclusive<i64>| {
                for n in numbers {
                    desk.statement(&(n % 7).to_string(), "INSERT INTO stock VALUES (?, 1)", &[n]);
                }
            };
            write(&mut desk, 1..=20);
            desk.drain_everything().await;
            target.sql("CREATE TABLE backup AS SELECT * FROM litepost_ledger");
            write(&mut desk, 21..=40);
            desk.drain_everything().await;
            target.sql("DELETE FROM stock WHERE id > 20");
            target.sql("DELETE FROM litepost_ledger");
            target.sql("INSERT INTO litepost_ledger SELECT * FROM backup");
            target.sql("DROP TABLE backup");
            with_lanes(&target, &desk, lanes);
            write(&mut desk, 41..=45);
            for _ in 0..2 {
                let report = desk.drain().await;
                let lost = |drained: &DrainOutcome| matches!(drained, DrainOutcome::Unavailable { error } if error.encode().contains("has lost data"));
                assert!(report.lanes.iter().any(|lane| lost(&lane.drained)), "{}: {report:?}", target.kind());
            }
            apply_what_is_lost(&desk).await;
            desk.drain_everything().await;
            let applied = target.rows("SELECT count(*), count(DISTINCT id), max(id) FROM stock");
            assert_eq!(applied, "45|45|45", "{}: {lanes} lanes", target.kind());
            assert_eq!(remote::compare(&outbox(&desk)).await.unwrap(), [], "{}", target.kind());
            desk.verify();
            target.sql("DELETE FROM stock");
        }
    }
}
