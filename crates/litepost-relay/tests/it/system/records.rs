//! The records of applied events, on every kind of SQL destination.

use crate::copies::{adopt, copy, restore};
use crate::desk::Desk;
use crate::system::ledgers::{STOCK, with_lanes};
use crate::targets::Target;

fn insert(desk: &mut Desk, ids: impl IntoIterator<Item = i64>) {
    ids.into_iter().for_each(|id| desk.statement("k", "INSERT INTO stock VALUES (?, 1)", &[id]));
}

#[tokio::test(flavor = "multi_thread")]
async fn records_settle_a_restored_outbox_and_are_deleted_or_made_again() {
    for target in Target::all() {
        let (kind, mut desk) = (target.kind(), Desk::new());
        target.sql(STOCK);
        target.config(&desk, "batch_size = 2");
        insert(&mut desk, [1]);
        desk.drain_everything().await;
        // More records than the first page has.
        insert(&mut desk, 2..=50);
        copy(&desk, "backup.db");
        insert(&mut desk, 51..=60);
        desk.drain_everything().await;
        restore(&mut desk, "backup.db");
        insert(&mut desk, 61..=63);
        adopt(&desk.path("shop.db"), false);
        desk.drain_everything().await;
        assert_eq!(target.rows("SELECT count(*) FROM stock"), "63", "{kind}");
        assert_eq!(desk.number("SELECT count(*) FROM litepost_dead"), 0, "{kind}");

        // Those of the ended epoch stay for a period after the adoption.
        let epochs = || target.rows("SELECT DISTINCT epoch FROM litepost_relay_applied ORDER BY epoch");
        target.sql("UPDATE litepost_relay_applied SET applied_at = 1");
        desk.drain_everything().await;
        assert_eq!(epochs(), "1", "{kind}");
        target.config(&desk, "retain_ledger = '1ms'");
        insert(&mut desk, [64]);
        desk.drain_everything().await;
        assert_eq!(epochs(), "2", "{kind}");

        with_lanes(&target, &desk, 1);
        let relay = desk.start();
        insert(&mut desk, [65]);
        desk.until("it is connected", |_| target.rows("SELECT count(*) FROM stock") == "65").await;
        target.sql("DROP TABLE litepost_relay_applied");
        insert(&mut desk, [66]);
        desk.until("it continues", |_| target.rows("SELECT count(*) FROM stock") == "66").await;
        relay.stop().await;
        assert_eq!(target.rows("SELECT count(*) FROM litepost_relay_applied"), "1", "{kind}");
        desk.verify();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn the_row_of_a_retry_is_deleted_when_it_is_settled_and_old() {
    for target in Target::all() {
        let (kind, mut desk) = (target.kind(), Desk::new());
        let keys = "retain_ledger = '0s'\nretry = { first = '10ms', cap = '50ms' }";
        target.config(&desk, keys);
        for (key, table) in [("a", "early"), ("b", "early"), ("c", "late"), ("d", "early")] {
            desk.statement(key, &format!("INSERT INTO {table} VALUES (?)"), &[1]);
        }
        let relay = desk.start();
        desk.until("all keys are blocked", |desk| desk.number("SELECT count(*) FROM litepost_blocked") == 4).await;
        target.sql("CREATE TABLE early (n INTEGER)");
        desk.until("one is left", |desk| desk.number("SELECT count(*) FROM litepost_blocked") == 1).await;
        relay.stop().await;

        let rows = || target.rows("SELECT seq FROM litepost_ledger_event WHERE seq > 0 ORDER BY seq");
        let age = || target.sql("UPDATE litepost_ledger_event SET applied_at = 1 WHERE seq > 0 AND applied_at > 0");
        desk.drain().await;
        assert_eq!(rows(), "1 2 4", "{kind}: they are new");
        age();
        desk.drain().await;
        assert_eq!(rows(), "2 4", "{kind}: 3 is pending, and the last deleted row stays as a sign");
        assert_eq!(target.rows("SELECT seq FROM litepost_ledger_event WHERE applied_at = 0"), "2", "{kind}");

        target.sql("CREATE TABLE late (n INTEGER)");
        let relay = desk.start();
        desk.until("none is left", |desk| desk.number("SELECT count(*) FROM litepost_blocked") == 0).await;
        relay.stop().await;
        target.config(&desk, &format!("{keys}\nlanes = 2"));
        age();
        for _ in 0..2 {
            desk.drain_everything().await;
        }
        assert_eq!(rows(), "4", "{kind}: the next lanes delete the rows of the earlier one");
    }
}
