//! A running relay: waiting for the server, sharing lanes, reloading, and its admin listener.

use litepost_testkit::servers::Postgres;
use serde_json::json;

use crate::support::{FILE, PASSWORD, Shop, each, enqueue_statements, warehouse};

#[test]
fn a_relay_waits_for_the_server_and_the_tables_and_survives_a_restart() {
    let mut shop = Shop::on(Postgres::start_with(&["fsync=off"]), FILE);
    shop.server.stop();
    let mut relay = shop.relay();
    relay.until_logged("cannot open the outbox; retrying");
    assert_eq!([relay.get("/live").0, relay.get("/ready").0], [200, 503]);

    shop.server.start_again();
    relay.until_logged("waiting for the database");
    shop.good(&["migrate"]);
    shop.enqueue(1..=2);
    relay.until("the events are settled", |_| shop.status("file")["delivered"] == 2);

    shop.server.stop();
    shop.server.start_again();
    shop.enqueue(3..=3);
    shop.good(&["drain", "shop.file"]);
    assert_eq!(each(&shop.delivered(), "payload"), json!([1, 2, 3]));

    // The outbox is dropped and created again. DROP locks the tables in another order than the relay, so it can deadlock.
    shop.server.psql(
        "DO $$ BEGIN LOOP BEGIN DROP SCHEMA shop CASCADE; EXIT; EXCEPTION WHEN deadlock_detected THEN NULL; END; END LOOP; \
         END $$; CREATE SCHEMA AUTHORIZATION shop",
    );
    shop.good(&["migrate"]);
    shop.enqueue(4..=4);
    relay.until("the new outbox is delivered", |_| each(&shop.delivered(), "payload") == json!([1, 2, 3, 4]));

    assert_eq!(relay.stop("TERM"), Some(0));
}

#[test]
fn relays_share_the_lanes_and_take_over_from_a_killed_one() {
    let shop = Shop::start("");
    shop.server.psql("CREATE TABLE stock (id serial, n bigint)");
    shop.configure_app(&format!("lanes = 4\n{}", warehouse(&shop, "copy", "'stock'")));
    let mut first = shop.relay();
    enqueue_statements(&shop, "stock", 1..=100);
    first.until("the first relay delivers", |_| shop.status("copy")["pending"] == 0);
    let mut second = shop.relay();
    second.until("both hold lanes", |_| {
        shop.sql("SELECT count(DISTINCT owner), count(owner) FROM litepost_cursor") == "2|4"
    });
    enqueue_statements(&shop, "stock", 101..=200);
    drop(first);
    enqueue_statements(&shop, "stock", 201..=300);
    shop.good(&["drain", "shop.copy"]);

    let sql = "SELECT count(*), count(DISTINCT n), count(*) FILTER (WHERE n < before) \
               FROM (SELECT n, lag(n) OVER (PARTITION BY n % 10 ORDER BY id) AS before FROM stock) AS applied";
    assert_eq!(shop.server.psql(sql), "300|300|0");
}

#[test]
fn a_reload_applies_a_new_password_and_a_destination_that_starts_now() {
    let shop = Shop::start(FILE);
    let configure = |password: &str, more: &str| {
        shop.configure(&format!("[app.shop]\ndatabase = '{}'\n{more}", shop.url().replace(PASSWORD, password)));
    };
    let from_now = format!("{FILE}start = 'now'\n");
    configure(PASSWORD, &from_now);
    shop.enqueue(1..=1);
    let mut relay = shop.relay();
    relay.until("the relay delivers", |_| shop.status("file")["condition"] == "delivering");

    let rotated = format!("new-{PASSWORD}");
    shop.server.psql(&format!("ALTER ROLE shop PASSWORD '{rotated}'"));
    let second = FILE.replace("sink.file", "sink.second").replace("events.jsonl", "second.jsonl");
    configure(&rotated, &(from_now + &second));
    assert_eq!(shop.json(&["reload"])[0]["started"], json!(["shop.second"]));
    shop.server.psql("SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE usename = 'shop'");
    shop.enqueue(2..=2);
    shop.good(&["drain", "shop.file"]);
    assert_eq!(each(&shop.delivered(), "payload"), json!([2]));

    for path in ["/config", "/api/config"] {
        assert!(relay.get(path).1.contains("***"));
    }
    assert!(relay.log().contains("configuration reloaded"));
}

#[test]
fn reload_finds_a_standby() {
    let shop = Shop::start(FILE);
    let mut first = shop.relay();
    first.until("the first relay delivers", |_| shop.status("file")["condition"] == "delivering");
    let mut standby = shop.relay();
    let registered = "SELECT count(*) FROM litepost_meta WHERE name LIKE 'relay:%'";
    let mut pids = [first.id(), standby.id()];
    pids.sort_unstable();
    standby.until("both relays are registered", |_| shop.sql(registered).ends_with('2'));
    assert_eq!(each(shop.json(&["reload"]).as_array().unwrap(), "pid"), json!(pids));
}

#[test]
fn the_admin_listener_shows_and_changes_the_outbox() {
    let shop = Shop::start(&format!("retain = '1d'\n{FILE}"));
    let mut relay = shop.relay();
    shop.enqueue(1..=3);
    relay.until("the events are settled", |_| shop.status("file")["delivered"] == 3);
    assert_eq!(relay.request("POST", "/api/destinations/pause", r#"{"destination": "shop.file"}"#).0, 200);
    shop.enqueue(4..=5);

    let (_, metrics) = relay.get("/metrics");
    for line in [
        "litepost_pending_events{destination=\"shop.file\"} 2\n".to_owned(),
        "litepost_events_total{destination=\"shop.file\",outcome=\"delivered\"} 3\n".to_owned(),
        format!("litepost_outbox_readable{{database=\"{}\"}} 1\n", shop.name()),
    ] {
        assert!(metrics.contains(&line), "{line} is not in {metrics}");
    }
    assert!(!metrics.contains("litepost_disk_free_bytes{"));
    assert!(relay.get("/").1.contains(&shop.name()));
    let pages =
        ["/ready", "/events", "/events/0/1", "/dead", "/blocked", "/scheduled", "/unrouted", "/leases", "/audit"];
    let api = ["status", "events", "events/0/1", "timeline/0/1", "dead", "blocked", "unrouted", "audit"];
    for path in pages.map(str::to_owned).into_iter().chain(api.map(|route| format!("/api/{route}"))) {
        let (status, body) = relay.get(&path);
        assert_eq!(status, 200, "{path}: {body}");
    }

    assert_eq!(relay.request("POST", "/api/destinations/resume", r#"{"destination": "shop.file"}"#).0, 200);
    relay.until("the rest is delivered", |_| shop.delivered().len() == 5);
}

#[test]
fn a_running_relay_stops_at_a_copy_and_continues_after_fast_forward() {
    let shop = Shop::start(FILE);
    let mut relay = shop.relay();
    shop.enqueue(1..=1);
    relay.until("the event is settled", |_| shop.status("file")["delivered"] == 1);

    // As after a promotion or a restore, the recorded identity is no longer the server's.
    shop.sql("UPDATE litepost_meta SET value = 'another' WHERE name = 'file_mark'");
    relay.until_logged("cannot open the outbox; retrying");
    shop.enqueue(2..=2);
    assert_eq!(relay.get("/ready").0, 503);
    assert_eq!(shop.good(&["tail"]).lines().count(), 1);
    let status = shop.status("file");
    assert_eq!([&status["condition"], &status["pending"]], [&json!("stopped"), &json!(1)]);

    // The event that was committed after the failover is not passed.
    shop.good(&["fast-forward"]);
    relay.until("the relay continues", |_| each(&shop.delivered(), "payload") == json!([1, 2]));
}
