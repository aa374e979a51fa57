//! A renamed SQL destination stops, and continues after its state and its ledger have moved.

use litepost_relay::config::{Config, LoadPurpose};
use litepost_relay::relay::DrainOutcome;
use litepost_relay::rename::{findings, rename};
use litepost_store::operations::{AuditAttribution, Operator};

use crate::desk::{Desk, only};
use crate::targets::Target;

const ADD: &str = "UPDATE stock SET n = n + ?";

fn configure(desk: &Desk, target: &Target, name: &str, table: &str) -> Config {
    let (app, short) = name.split_once('.').unwrap();
    let text = format!(
        "[app.{app}]\ndatabase = 'shop.db'\nretain = '7d'\n[app.{app}.db.{short}]\ntype = '{}'\ntables = ['{table}']\n\
         retry = {{ first = '5ms', cap = '20ms' }}\nconnection = {{ {} }}\n",
        target.kind(),
        target.connection()
    );
    std::fs::write(desk.path("litepost.toml"), text).unwrap();
    Config::load(&desk.path("litepost.toml"), LoadPurpose::Deliver).unwrap()
}

async fn stops_with(desk: &Desk, words: &str) {
    let report = desk.drain().await;
    assert!(
        matches!(only(&report), DrainOutcome::Unavailable { error } if error.encode().contains(words)),
        "{report:?}"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn a_rename_applies_nothing_twice_even_if_it_is_interrupted() {
    for target in Target::all() {
        target.sql("CREATE TABLE stock (n int); INSERT INTO stock VALUES (0)");
        let mut desk = Desk::new();
        configure(&desk, &target, "shop.wh", "stock");
        desk.statement("held", "INSERT INTO later VALUES (?)", &[1]);
        desk.statement("held", ADD, &[100]);
        desk.statement("k", ADD, &[1]);
        let relay = desk.start();
        desk.until("one is applied", |_| target.rows("SELECT n FROM stock") == "1").await;
        relay.stop().await;
        // As after a crash: only the ledger knows the last event.
        desk.outbox.execute_batch("UPDATE litepost_cursor SET acked = 2, delivered = 0, reached = 0").unwrap();
        desk.outbox.execute_batch("DELETE FROM litepost_tally; DELETE FROM litepost_receipt").unwrap();
        desk.statement("k", ADD, &[10]);

        let config = configure(&desk, &target, "store.warehouse", "stock");
        let (file, to) = (&config.files()[0], &config.apps[0].destinations[0]);
        assert_eq!(findings(&config, to).await.len(), 1);
        stops_with(&desk, "litepost rename shop.wh store.warehouse").await;
        let mut operator = Operator::open(&*file.location.store(), AuditAttribution::default()).unwrap();
        operator.begin_rename("shop.wh", "store.warehouse").unwrap();
        stops_with(&desk, "is not finished").await;
        let origin = desk.text("SELECT value FROM litepost_meta WHERE name = 'origin'");
        let old = litepost_relay::sink::LedgerSelector { origin, epoch: 1, destination: "shop.wh".into() };
        to.factory.ledger().unwrap().rename(&old, &to.name).await.unwrap();
        stops_with(&desk, "is not finished").await;
        assert_eq!(target.rows("SELECT n FROM stock"), "1");
        rename(&mut operator, file, "shop.wh", to, false).await.unwrap();

        assert_eq!(target.rows("SELECT destination FROM litepost_ledger"), "store.warehouse");
        target.sql("CREATE TABLE later (id int)");
        let relay = desk.start();
        desk.until("all is delivered", |d| d.number("SELECT sum(delivered) FROM litepost_cursor") == 4).await;
        relay.stop().await;
        assert_eq!(target.rows("SELECT n FROM stock"), "111", "{}", target.kind());
        assert_eq!(litepost_relay::remote::compare(file).await.unwrap().len(), 0);
        desk.verify();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn destinations_of_other_tables_or_databases_are_not_taken_for_renames() {
    let (target, other) = (Target::sqlite(), Target::sqlite());
    let mut desk = Desk::new();
    desk.statement("k", ADD, &[1]);
    let tx = desk.outbox.transaction().unwrap();
    litepost::enqueue(&tx, &litepost::NewEvent::statement("prices", ADD, [litepost_core::BindValue::Integer(10)]))
        .unwrap();
    tx.commit().unwrap();
    for target in [&target, &other] {
        target.sql("CREATE TABLE stock (n int); INSERT INTO stock VALUES (0)");
    }
    // Three relays, each with a configuration of its own.
    for (target, name, table) in
        [(&target, "shop.a", "stock"), (&target, "shop.b", "prices"), (&other, "shop.c", "stock")]
    {
        configure(&desk, target, name, table);
        desk.drain_everything().await;
    }
    assert_eq!([&target, &other].map(|target| target.rows("SELECT n FROM stock")), ["11", "1"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_table_that_moves_to_a_second_destination_is_not_applied_again() {
    for target in Target::all() {
        target.sql("CREATE TABLE stock (n int); INSERT INTO stock VALUES (0)");
        let mut desk = Desk::new();
        configure(&desk, &target, "shop.wh", "stock");
        desk.statement("k", ADD, &[1]);
        desk.drain_everything().await;
        desk.statement("k", ADD, &[10]);
        configure(&desk, &target, "shop.wh", "prices");
        let (kind, connection) = (target.kind(), target.connection());
        let second =
            format!("[app.shop.db.second]\ntype = '{kind}'\ntables = ['stock']\nconnection = {{ {connection} }}\n");
        let path = desk.path("litepost.toml");
        std::fs::write(&path, std::fs::read_to_string(&path).unwrap() + &second).unwrap();
        desk.drain_everything().await;
        assert_eq!(target.rows("SELECT n FROM stock"), "11", "{kind}");
        desk.verify();
    }
}
