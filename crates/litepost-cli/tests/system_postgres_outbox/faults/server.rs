//! A pooler or a slow network in front of the server, and restarts.

use litepost_testkit::proxy::Proxy;
use litepost_testkit::servers::{PgBouncer, Postgres};

use super::bank::Bank;
use super::producers::Producers;
use crate::support::{Shop, enqueue_statements, warehouse};

#[test]
fn producers_and_relays_work_through_pgbouncer_in_transaction_mode() {
    let mut bank = Bank::start();
    // The pooler logs in as the superuser.
    bank.shop.server.psql("ALTER ROLE postgres SET role = shop");
    let mut pooler = PgBouncer::start(&bank.shop.server);
    bank.shop.set_url(pooler.url());
    bank.shop.good(&["migrate"]);
    let [first, mut second] = bank.relays();
    let producers = Producers::start(bank.shop.url());
    bank.keeps_flowing();
    drop(first);
    bank.keeps_flowing();
    assert_eq!(producers.stop(), 0);

    let producers = Producers::start(bank.shop.url());
    pooler.kill();
    pooler.start_again();
    bank.keeps_flowing();
    producers.stop();
    bank.check();

    assert_eq!(second.stop("TERM"), Some(0));
    assert_eq!(pooler.session_state(), [""; 0]);
}

#[test]
fn a_distant_relay_delivers_although_loading_its_lanes_takes_longer_than_a_lease() {
    let mut shop = Shop::start("");
    shop.server.psql("CREATE TABLE stock (n bigint)");
    shop.configure_app(&format!("lease = '2s'\nlanes = 16\n{}", warehouse(&shop, "copy", "'stock'")));
    enqueue_statements(&shop, "stock", 1..=100);
    let network = Proxy::start(shop.server.port());
    network.delay_replies(8);
    shop.set_url(shop.url().replace(&format!(":{}/", shop.server.port()), &format!(":{}/", network.port())));

    let mut relay = shop.relay();
    relay.until("every lane has delivered", |_| shop.sql("SELECT min(acked) FROM litepost_cursor") == "100");
    assert_eq!(shop.server.psql("SELECT count(*), sum(n) FROM stock"), "100|5050");
}

/// A crash undoes the newest commits of these producers, whose events must then not have been delivered.
#[test]
fn delivery_continues_after_a_restart_and_after_a_crash_that_loses_commits() {
    let mut bank = Bank::on(Postgres::start_with(&["fsync=off", "synchronous_commit=off", "wal_writer_delay=10s"]));
    let _relays = bank.relays::<2>();
    let producers = Producers::start(bank.shop.url());
    for end in [Postgres::stop, Postgres::kill, Postgres::kill] {
        bank.keeps_flowing();
        end(&bank.shop.server);
        bank.shop.server.start_again();
    }
    bank.keeps_flowing();
    assert!(producers.stop() > 0);
    bank.check();
}
