//! The outbox moves to another server: by a dump, or by promotion of a standby that lags.

use litepost_testkit::servers::Postgres;
use litepost_testkit::until;

use super::bank::{Bank, Entry, by_account, without_repeats};
use crate::support::{PASSWORD, Relay, Shop};

#[track_caller]
fn assert_refuses(relay: &Relay) {
    until("the relay names the remedy", || relay.log().contains("litepost adopt"));
    until("the relay is not ready", || relay.get("/ready").0 == 503);
}

#[test]
fn a_dump_carries_pending_unsequenced_and_scheduled_events_to_another_server() {
    let mut bank = Bank::start();
    let other = Shop::on(Postgres::start_with(&["fsync=off"]), "");
    other.server.psql("DROP SCHEMA shop");
    bank.post(120, "delivered");
    let due = bank.shop.sql("SELECT litepost_now() + 4000");
    bank.shop.sql(&format!("SELECT post(10, 'soon', {due}); SELECT post(11, 'next year', {due} + 31536000000)"));
    // The scheduled events are left, so it does not report success.
    bank.shop.litepost(&["run", "--until-idle"]);
    assert!(bank.applied().len() >= 120);
    bank.post(70, "pending");
    bank.shop.sql("SELECT litepost_move(1000, 1000000)");
    bank.post(30, "unsequenced");

    other.server.restore_dump_of(&bank.shop.server);
    (bank.shop.server, bank.shop.url) = (other.server, other.url);
    assert_eq!(bank.shop.sql("SELECT seq, (SELECT count(*) FROM litepost_outbox) FROM litepost_head"), "192|30");
    bank.post(10, "after the restore");
    let before = bank.applied();
    assert!(bank.shop.bad(&["run", "--until-idle"]).contains("litepost adopt"));
    assert_eq!(bank.applied(), before);

    bank.shop.good(&["adopt"]);
    let _relays = bank.relays::<2>();
    until("only next year's event is pending", || {
        let rows = ["copy", "file"].map(|name| bank.shop.status(name));
        rows.iter().all(|row| row["pending"] == 1 && row["scheduled"] == 1)
    });
    let mut counters = bank.counters();
    counters.remove(&11);
    bank.check_against(&counters);
    let early = format!("SELECT FROM entries WHERE account = 10 AND at < to_timestamp({due} / 1000.0)");
    assert!(bank.warehouse.run(&early).is_empty());
}

/// The events of [`Bank::post`] that take each of its accounts through `counters`.
fn posted(counters: std::ops::RangeInclusive<i64>, label: &str) -> Vec<Entry> {
    counters.flat_map(|n| (0..5).map(move |account| (account, n, label.to_owned()))).collect()
}

#[test]
fn a_promoted_standby_that_lagged_stops_delivery_until_it_is_adopted() {
    let mut bank = Bank::start();
    let standby = bank.shop.server.start_standby(&["fsync=off"]);
    let hosts = format!("127.0.0.1:{},127.0.0.1:{}", bank.shop.server.port(), standby.port());
    bank.shop.url = format!("postgres://shop:{PASSWORD}@{hosts}/postgres?target_session_attrs=read-write");
    let running = bank.shop.relay("running");
    bank.post(20, "shared");
    bank.check();

    // The standby receives these events, and never learns that they were delivered.
    let sequencer = bank.session();
    sequencer.run("BEGIN; SELECT FROM litepost_head FOR UPDATE");
    bank.post(5, "repeated");
    until("the standby has them", || standby.psql("SELECT sum(n) FROM shop.accounts") == "25");
    standby.stop_streaming();
    sequencer.run("COMMIT");
    bank.post(30, "lost");
    bank.check();

    bank.shop.server.kill();
    assert_eq!(standby.psql("SELECT pg_promote()"), "t");
    bank.shop.server = standby;
    // The ledger has seen the positions of the first 30.
    bank.post(50, "new");
    let late = bank.shop.relay("late");
    assert_refuses(&running);
    assert_refuses(&late);
    assert!(bank.shop.bad(&["run", "--until-idle"]).contains("litepost adopt"));
    let status = bank.shop.litepost(&["status"]);
    assert!((status.stdout + &status.stderr).contains("litepost adopt"));
    let before = [posted(1..=4, "shared"), posted(5..=5, "repeated"), posted(6..=11, "lost")].concat();
    assert_eq!(by_account(bank.applied()), by_account(before.clone()));
    assert_eq!(by_account(without_repeats(bank.filed())), by_account(before.clone()));

    bank.shop.good(&["adopt"]);
    bank.drain();
    // Each relay resumes without a restart.
    until("both are ready", || [&running, &late].iter().all(|relay| relay.get("/ready").0 == 200));
    drop(late);
    bank.post(5, "new");
    bank.drain();
    let all = by_account([before, posted(5..=5, "repeated"), posted(6..=16, "new")].concat());
    assert_eq!(by_account(bank.applied()), all);
    assert_eq!(by_account(without_repeats(bank.filed())), without_repeats(all));
    assert_eq!(bank.shop.sql("SELECT seq FROM litepost_head"), "80");
    bank.shop.good(&["verify", "--remote"]);
}
