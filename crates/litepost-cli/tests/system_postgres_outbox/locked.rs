//! An outbox that is locked or gone, beside one that works.

use std::thread;

use litepost_testkit::servers::Postgres;
use serde_json::json;

use crate::support::{FILE, Shop, each};

const LOCKED: &str = "the outbox is locked by another session";

/// The apps `bar` and `shop`. A prepared transaction can hold a lock without a session.
fn two_apps() -> Shop {
    let shop = Shop::on(Postgres::start_with(&["fsync=off", "max_prepared_transactions=1"]), "");
    shop.server.psql("CREATE SCHEMA bar AUTHORIZATION shop");
    let bar = "[app.bar]\ndatabase = '${DATABASE_URL}?schema=bar'\n\
               [app.bar.sink.none]\ntype = 'blackhole'\nconnection = {}\n";
    shop.configure_app(&format!("{FILE}{bar}"));
    shop.good(&["migrate"]);
    shop
}

fn lock(shop: &Shop, tables: &str) {
    // A relay locks the tables in another order.
    shop.server.psql(&format!(
        "BEGIN; DO $$ BEGIN LOOP BEGIN LOCK {tables}; EXIT; EXCEPTION WHEN deadlock_detected THEN NULL; END; END LOOP; \
         END $$; PREPARE TRANSACTION 'lock'"
    ));
}

#[track_caller]
fn assert_status_shows_only_shop(shop: &Shop, error: &str) {
    let answer = shop.litepost(&["status", "--json"]);
    assert!(answer.code == 1 && answer.stderr.contains("bar") && answer.stderr.contains(error), "{answer:#?}");
    assert_eq!(each(answer.json()["destinations"].as_array().unwrap(), "app"), json!(["shop"]));
}

#[test]
fn a_relay_starts_beside_a_locked_outbox_and_reports_it() {
    let shop = two_apps();
    lock(&shop, "bar.litepost_log_data");
    let mut relay = shop.relay();
    shop.enqueue(1..=1);
    relay.until("the other app delivers", |_| shop.delivered().len() == 1);

    thread::scope(|scope| {
        scope.spawn(|| assert_status_shows_only_shop(&shop, LOCKED));
        scope.spawn(|| {
            let (status, body) = relay.get("/ready");
            assert!(status == 503 && body.contains("bar") && body.contains(LOCKED), "{status} {body}");
        });
        shop.good(&["drain", "shop.file"]);
    });
    let readable = format!("litepost_outbox_readable{{database=\"{}\"}} 1\n", shop.name());
    assert!(relay.get("/metrics").1.contains(&readable));

    relay.until_logged(LOCKED);
    shop.server.psql("ROLLBACK PREPARED 'lock'");
    relay.until("the relay is ready", |relay| relay.get("/ready").0 == 200);
}

#[test]
fn a_relay_stops_beside_a_locked_outbox() {
    let shop = two_apps();
    let mut relay = shop.relay();
    relay.until("the relay has the lane", |_| shop.sql("SELECT count(owner) FROM bar.litepost_cursor") == "1");
    lock(&shop, &shop.sql("SELECT string_agg('bar.' || tablename, ', ') FROM pg_tables WHERE schemaname = 'bar'"));
    relay.until_logged(LOCKED);
    assert_eq!(relay.stop("TERM"), Some(0));
}

#[test]
fn commands_work_beside_a_dropped_outbox() {
    let shop = two_apps();
    shop.good(&["run", "--until-idle"]);
    shop.server.psql("DROP SCHEMA bar CASCADE");
    assert_status_shows_only_shop(&shop, "no litepost tables");
    shop.good(&["drain", "shop.file"]);
}
