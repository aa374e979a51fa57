//! A pooler in front of the server, and restarts.

use litepost_testkit::servers::{PgBouncer, Postgres};

use super::bank::Bank;
use super::producers::Producers;

#[test]
fn producers_and_relays_work_through_pgbouncer_in_transaction_mode() {
    let mut bank = Bank::start();
    // The pooler logs in as the superuser.
    bank.shop.server.psql("ALTER ROLE postgres SET role = shop");
    let mut pooler = PgBouncer::start(&bank.shop.server);
    bank.shop.url = pooler.url();
    bank.shop.good(&["migrate"]);
    let [first, mut second] = bank.relays();
    let producers = Producers::start(&bank.shop.url);
    bank.keeps_flowing();
    drop(first);
    bank.keeps_flowing();
    assert_eq!(producers.stop(), 0);

    let producers = Producers::start(&bank.shop.url);
    pooler.kill();
    pooler.start_again();
    bank.keeps_flowing();
    producers.stop();
    bank.check();

    second.signal("TERM");
    assert!(second.child.wait().unwrap().success());
    assert_eq!(pooler.session_state(), [""; 0]);
}

/// A crash undoes the newest commits of these producers, whose events must then not have been delivered.
#[test]
fn delivery_continues_after_a_restart_and_after_a_crash_that_loses_commits() {
    let mut bank = Bank::on(Postgres::start_with(&["fsync=off", "synchronous_commit=off", "wal_writer_delay=10s"]));
    let _relays = bank.relays::<2>();
    let producers = Producers::start(&bank.shop.url);
    for end in [Postgres::stop, Postgres::kill, Postgres::kill] {
        bank.keeps_flowing();
        end(&bank.shop.server);
        bank.shop.server.start_again();
    }
    bank.keeps_flowing();
    assert!(producers.stop() > 0);
    bank.check();
}
