//! Verify beside a relay at work, receipts and pruning by a relay, and the comparison with a ledger.

use std::time::Duration;

use litepost::connection::{self, AccessMode};
use litepost::{NewEvent, SqliteStore, enqueue};
use litepost_core::{Millis, Seq};
use litepost_relay::config::{Config, LoadPurpose};
use litepost_relay::remote;
use litepost_store::lanes::RetentionPolicy;
use litepost_store::operations::ReplayOptions;
use litepost_store::verify::{LedgerProblem, VerifyProblem, verify as verify_store};
use rusqlite::{Connection, TransactionBehavior};

use crate::desk::Desk;

/// What each topic adds up to, whatever an operator does and however little of the log is left.
#[tokio::test(flavor = "multi_thread")]
async fn the_books_are_kept_by_topic_through_pruning_replays_rewinds_and_changes() {
    let mut desk = Desk::new();
    desk.target();
    let retry = "retry = { first = \"1ms\", cap = \"1ms\", max_attempts = 1 }\non_dead = 'continue'";
    let configure = |desk: &Desk, keys: &str| desk.config(keys, Some("topics = [\"*\"]"), Some(retry));
    configure(&desk, "retain_rows = 5\nlanes = 2");
    for n in 1..=60 {
        desk.statement(&(n % 5).to_string(), "INSERT INTO stock VALUES (?, ?)", &[n, if n % 10 == 0 { -1 } else { 1 }]);
        desk.event("orders", &(n % 5).to_string(), &n.to_string());
    }
    desk.drain().await;
    let books = |desk: &Desk, destination: &str, topic: &str| {
        desk.text(&format!(
            "SELECT delivered || ' ' || buried || ' ' || purged FROM litepost_tally \
             WHERE destination = '{destination}' AND topic = '{topic}'"
        ))
    };
    assert_eq!(books(&desk, "shop.copy", "stock"), "54 6 0");
    assert_eq!(books(&desk, "shop.audit", "stock"), "60 0 0");
    assert_eq!(books(&desk, "shop.audit", "orders"), "60 0 0");
    assert_eq!(desk.number("SELECT count(*) FROM litepost_tally"), 3, "what is for others is in no book");
    desk.until("the log is pruned", |d| {
        let keep = RetentionPolicy { retain_rows: Some(5), ..RetentionPolicy::default() };
        litepost_of(d).prune(keep, Millis(i64::MAX / 2), 500).unwrap();
        d.number("SELECT count(*) FROM litepost_outbox") == 5
    })
    .await;
    assert_eq!(desk.number("SELECT sum(events) FROM litepost_pruned"), 115);
    desk.verify();
    let mut operator = crate::operate::operator(&desk.path("shop.db"));
    let two = litepost_store::dead::DeadFilter { ids: vec![1, 2], ..litepost_store::dead::DeadFilter::default() };
    let options = ReplayOptions { out_of_order: true, ..ReplayOptions::default() };
    operator.replay_each(&two, options, drop).unwrap();
    operator.purge(&litepost_store::dead::DeadFilter::default(), -1).unwrap();
    operator.rewind("shop.audit", litepost_store::operations::RewindTo::Seq(Seq(118))).unwrap();
    desk.verify();
    configure(&desk, "retain_rows = 5\nlanes = 3\npriority = [\"orders\"]");
    desk.drain().await;
    desk.verify();
    // The two replays have failed again; two events of orders and one of stock went out twice.
    assert_eq!(books(&desk, "shop.copy", "stock"), "54 8 2");
    let audit = ["stock", "orders"].map(|topic| books(&desk, "shop.audit", topic));
    assert_eq!(audit, ["61 0 0", "62 0 0"]);
    desk.outbox.execute_batch("UPDATE litepost_tally SET delivered = delivered + 1 WHERE topic = 'stock'").unwrap();
    assert!(!litepost::verify(&desk.outbox).unwrap().is_healthy());
}

fn litepost_of(desk: &Desk) -> litepost::lanes::LaneStore {
    litepost::lanes::LaneStore::open(desk.path("shop.db")).unwrap()
}

#[tokio::test(flavor = "multi_thread")]
async fn cleanup_every_waits_for_so_many_deliveries_and_no_longer_than_two_seconds() {
    let mut desk = Desk::new();
    desk.config("cleanup_every = 1000000", Some(""), None);
    desk.event("orders", "k", "0");
    let relay = desk.start();
    // A round may come just then, by its own time: not every time, though.
    let (mut n, mut waited) = (0, false);
    while !waited && n < 8 {
        n += 1;
        desk.event("orders", "k", &n.to_string());
        desk.until("it is delivered", |d| d.audit().len() == n + 1).await;
        tokio::time::sleep(Duration::from_millis(500)).await;
        waited |= desk.number("SELECT count(*) FROM litepost_outbox") == 2;
        desk.until("time is", |d| d.number("SELECT count(*) FROM litepost_outbox") == 1).await;
    }
    assert!(waited, "one delivery is no reason for a round");
    relay.stop().await;
    desk.verify();
}

#[tokio::test(flavor = "multi_thread")]
async fn without_receipts_pruning_waits_for_none() {
    let mut desk = Desk::new();
    desk.config("retain_log_days = 0", Some(""), None);
    for n in 0..10 {
        desk.event("orders", "k", &n.to_string());
    }
    desk.drain_everything().await;
    desk.until("the log is pruned", |d| d.number("SELECT count(*) FROM litepost_outbox") == 1).await;
    assert_eq!(desk.number("SELECT count(*) FROM litepost_receipt"), 0);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_ledger_that_disagrees_is_named() {
    let mut desk = Desk::new();
    let target = desk.target();
    desk.config("retain = \"never\"", None, Some(""));
    for n in 1..=3 {
        desk.statement("k", "INSERT INTO stock VALUES (?, ?)", &[n, 1]);
    }
    let compare = || async {
        let config = Config::load(&desk.path("litepost.toml"), LoadPurpose::Deliver).unwrap();
        let found = remote::compare(&config.files()[0]).await.unwrap();
        let told: Vec<LedgerProblem> = found
            .into_iter()
            .map(|problem| match problem {
                VerifyProblem::Ledger { found, .. } => found,
                other => panic!("{other}"),
            })
            .collect();
        told
    };
    assert_eq!(compare().await, [], "nothing is applied, and there is no ledger yet");
    desk.drain_everything().await;
    assert_eq!(compare().await, []);
    let set = |sql: &str| target.execute(sql, []).unwrap();
    set("UPDATE litepost_ledger SET token = 99");
    assert_eq!(compare().await, [LedgerProblem::NewerLease { remote: 99, here: 1 }]);
    set("UPDATE litepost_ledger SET token = 1, last_hash = 'x'");
    assert_eq!(compare().await, [LedgerProblem::AnotherEvent { seq: Seq(3) }]);
    set("UPDATE litepost_ledger SET seq = 7");
    assert_eq!(compare().await, [LedgerProblem::LogBehind { applied: Seq(7), newest: Seq(3) }]);
    set("UPDATE litepost_ledger SET seq = 2, last_hash = ''");
    assert_eq!(compare().await, [LedgerProblem::TargetBehind { confirmed: Seq(3), remembered: Seq(2) }]);
    set("DELETE FROM litepost_ledger");
    assert_eq!(compare().await, [LedgerProblem::TargetBehind { confirmed: Seq(3), remembered: Seq(0) }]);
    drop(target);
    std::fs::write(desk.path("copy.db"), "no database").unwrap();
    assert!(matches!(compare().await[..], [LedgerProblem::Unreachable { .. }]));
    assert!(Connection::open(desk.path("shop.db")).is_ok());
}

mod system {
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn a_file_under_load_never_fails() {
        let mut desk = Desk::new();
        desk.target();
        desk.config(
            "retain_rows = 300\ncleanup_every = 50\nlanes = 2",
            Some("topics = [\"stock\"]"),
            Some("batch_size = 40\nretry = { first = \"1ms\", cap = \"5ms\", max_attempts = 2 }\non_dead = 'continue'"),
        );
        desk.statement("k", "INSERT INTO stock VALUES (?, 1)", &[-1]);
        let relay = desk.start();
        let path = desk.path("shop.db");
        // Only a receipt whose range is still whole in the log can be compared, so one is waited for before anything is pruned.
        let (compared, go_on) = std::sync::mpsc::channel::<()>();
        let producer = std::thread::spawn({
            let path = path.clone();
            move || {
                let mut db = connection::open(&path, AccessMode::ReadWrite).unwrap();
                for n in 0..4_000_i64 {
                    if n == 200 {
                        go_on.recv_timeout(Duration::from_secs(120)).unwrap();
                    }
                    let tx = db.transaction_with_behavior(TransactionBehavior::Immediate).unwrap();
                    // Every 50th is refused by the target's CHECK: keys are blocked, letters are buried.
                    let amount = if n % 50 == 0 { -1 } else { 1 };
                    let args = [n, amount].map(litepost_core::BindValue::Integer);
                    let event = NewEvent::statement("stock", "INSERT INTO stock VALUES (?, ?)", args)
                        .key(format!("k{}", n % 20));
                    enqueue(&tx, &event).unwrap();
                    if n % 7 == 0 {
                        enqueue(&tx, &NewEvent::new("nobody", "{}")).unwrap();
                    }
                    tx.commit().unwrap();
                }
            }
        });
        let (mut looks, mut receipts) = (0, 0);
        while !producer.is_finished() || looks < 20 {
            let path = path.clone();
            let found =
                tokio::task::spawn_blocking(move || verify_store(&SqliteStore::new(path)).unwrap()).await.unwrap();
            assert!(found.is_healthy(), "look {looks}: {:?}", found.problems);
            let config = Config::load(&desk.path("litepost.toml"), LoadPurpose::Deliver).unwrap();
            assert_eq!(remote::compare(&config.files()[0]).await.unwrap(), [], "look {looks}");
            looks += 1;
            receipts += found.receipts;
            if receipts > 0 {
                // The producer may have ended.
                let _ = compared.send(());
            }
        }
        producer.join().unwrap();
        desk.until("the target has everything", |d| d.stock().len() == 3_921).await;
        desk.until("the log is pruned", |d| d.number("SELECT count(*) FROM litepost_outbox") == 300).await;
        relay.stop().await;
        desk.verify();
        assert!(looks >= 20 && receipts > 0, "{looks} looks, {receipts} receipts compared");
        let told = "SELECT sum(delivered) FROM litepost_receipt WHERE destination = 'shop.copy'";
        assert_eq!(desk.number(told), 3_921, "the receipts account for every delivery");
        assert_eq!(desk.number("SELECT count(*) FROM litepost_dead WHERE destination = 'shop.copy'"), 80);
    }
}
