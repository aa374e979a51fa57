//! Destinations and the features of events.

use litepost_testkit::http::{HttpServer, Reply};
use serde_json::json;

use crate::support::{FILE, Shop, each, enqueue_statements, warehouse};

fn hook(server: &HttpServer) -> String {
    server.add_path("/hook");
    let url = server.url("/hook");
    let connection = format!("url = '{url}', format = 'raw', allow_private_addresses = true");
    format!("[app.shop.sink.hook]\ntype = 'http'\ntopics = ['orders']\nconnection = {{ {connection} }}\n")
}

#[test]
fn until_idle_delivers_everything_to_a_ledger_a_webhook_and_a_file() {
    let (shop, receiver) = (Shop::start(""), HttpServer::start());
    shop.server.psql("CREATE TABLE stock (n bigint)");
    shop.configure_app(&[FILE, &hook(&receiver), &warehouse(&shop, "copy", "'stock'")].concat());

    // More than one batch of the sequencer.
    enqueue_statements(&shop, "stock", 1..=4_500);
    shop.sql(
        "INSERT INTO litepost_outbox (topic, key, type, payload) VALUES ('orders', 'a', 'Text', 'größe');
         INSERT INTO litepost_outbox (topic, key, type, payload) VALUES ('orders', 'a', 'Bytes', '\\x00ff'::bytea)",
    );
    shop.good(&["run", "--until-idle"]);

    let stock = "SELECT count(*), sum(n) FROM stock";
    assert_eq!(shop.server.psql(stock), "4500|10127250");
    let bodies: Vec<_> = receiver.taken().into_iter().map(|request| request.body.to_vec()).collect();
    assert_eq!(bodies, ["größe".as_bytes(), b"\x00\xff"]);
    assert_eq!(each(&shop.delivered(), "seq"), json!((1..=4_502).collect::<Vec<_>>()));
    shop.good(&["verify", "--remote"]);
}

#[test]
fn until_idle_delivers_the_intake_while_another_relay_holds_the_sequencers_lease() {
    let shop = Shop::start(FILE);
    shop.enqueue(1..=4_100);
    // With the server's clock stopped, the lease never lapses.
    shop.sql(
        "CREATE OR REPLACE FUNCTION litepost_now() RETURNS bigint LANGUAGE sql AS 'SELECT 1800000000000'; \
         UPDATE litepost_head SET token = 7, renewed_at = litepost_now()",
    );
    shop.good(&["run", "--until-idle"]);
    assert_eq!(shop.sql("SELECT token FROM litepost_head"), "7");
    assert_eq!(each(&shop.delivered(), "payload"), json!((1..=4_100).collect::<Vec<_>>()));
}

#[test]
fn until_idle_fails_if_the_intake_cannot_be_sequenced() {
    let shop = Shop::start(FILE);
    shop.enqueue(1..=3);
    shop.sql("REVOKE EXECUTE ON FUNCTION litepost_move FROM PUBLIC, shop");
    let failure = shop.bad(1, &["run", "--until-idle"]);
    assert!(failure.contains("permission denied for function litepost_move"), "{failure}");
}

#[test]
fn the_ledger_skips_what_a_lost_settlement_sends_again() {
    let shop = Shop::start("");
    shop.server.psql("CREATE TABLE stock (n bigint)");
    shop.configure_app(&format!("retain = '1d'\n{}", warehouse(&shop, "copy", "'stock'")));
    enqueue_statements(&shop, "stock", 1..=5);
    shop.good(&["run", "--until-idle"]);

    shop.sql("UPDATE litepost_cursor SET acked = 0, reached = 0, delivered = 0");
    enqueue_statements(&shop, "stock", 6..=6);
    shop.good(&["run", "--until-idle"]);
    assert_eq!(shop.server.psql("SELECT string_agg(n::text, ' ' ORDER BY n) FROM stock"), "1 2 3 4 5 6");
}

#[test]
fn a_renamed_destination_and_a_moved_table_are_not_applied_again() {
    let shop = Shop::start("");
    shop.server.psql("CREATE TABLE stock (n bigint); CREATE TABLE prices (n bigint)");
    let configure = |targets: &[(&str, &str)]| {
        let targets: String = targets.iter().map(|(name, tables)| warehouse(&shop, name, tables)).collect();
        shop.configure_app(&format!("retain = '1d'\n{targets}"));
    };
    configure(&[("old", "'stock', 'prices'")]);
    enqueue_statements(&shop, "stock", 1..=3);
    enqueue_statements(&shop, "prices", 1..=3);
    shop.good(&["run", "--until-idle"]);

    configure(&[("new", "'stock', 'prices'")]);
    assert!(shop.output(1, &["check", "--connect"]).contains("litepost rename shop.old shop.new"));
    assert!(shop.bad(1, &["forget", "shop.old"]).contains("would reapply statements"));
    shop.good(&["rename", "shop.old", "shop.new"]);
    shop.good(&["run", "--until-idle"]);

    configure(&[("new", "'stock'"), ("second", "'prices'")]);
    enqueue_statements(&shop, "prices", 4..=4);
    shop.good(&["run", "--until-idle"]);
    assert_eq!(shop.server.psql("SELECT (SELECT sum(n) FROM stock), (SELECT sum(n) FROM prices)"), "6|10");
}

#[test]
fn events_are_scheduled_expired_deduplicated_and_versioned() {
    let shop = Shop::start(FILE);
    let enqueue = |key: &str, more: &[&str]| {
        shop.json(&[&["enqueue", "--topic", "orders", "--key", key, "--payload", "1"], more].concat())
    };
    shop.sql(
        "INSERT INTO litepost_outbox (topic, key, type, payload, deliver_after) \
         VALUES ('orders', 'soon', 'T', '1', (extract(epoch FROM now()) * 1000)::bigint + 1500)",
    );
    enqueue("later", &["--deliver-after", "2999-01-01T00:00:00Z"]);
    enqueue("expired", &["--expires-at", "2020-01-01T00:00:00Z"]);
    assert!(enqueue("once", &["--dedup-key", "d"])["id"].is_string());
    assert_eq!(enqueue("twice", &["--dedup-key", "d"]), json!({ "duplicate": true }));
    assert_eq!(enqueue("v", &["--aggregate-version", "4"])["version"], 4);
    assert_eq!(enqueue("v", &["--aggregate-version", "next"])["version"], 5);
    let stale =
        shop.bad(1, &["enqueue", "--topic", "orders", "--key", "v", "--payload", "1", "--aggregate-version", "5"]);
    assert!(stale.contains("version"), "{stale}");

    let mut relay = shop.relay();
    relay.until("the due events are delivered", |_| shop.status("file")["delivered"] == 4);
    let mut keys = each(&shop.delivered(), "key");
    keys.as_array_mut().unwrap().sort_by_key(ToString::to_string);
    assert_eq!(keys, json!(["once", "soon", "v", "v"]));
    let status = shop.status("file");
    assert_eq!([&status["pending"], &status["scheduled"], &status["expired"]], [1, 1, 1]);
}

#[test]
fn limits_refuse_producers_until_events_are_delivered() {
    let shop = Shop::start(&format!("max_pending = 3\nmax_payload_bytes = '1KiB'\n{FILE}"));
    let enqueue = |payload: &str| shop.litepost(&["enqueue", "--topic", "orders", "--payload", payload]);
    assert!(enqueue(&"x".repeat(2_000)).stderr.contains("max_payload_bytes"));
    assert_eq!([1, 2, 3].map(|_| enqueue("1").code), [0; 3]);
    let full = enqueue("1");
    assert!(full.code == 1 && full.stderr.contains("full"), "{full:?}");
    assert!(shop.good(&["status"]).contains("the outbox is full (max_pending is 3)"));

    shop.good(&["run", "--until-idle"]);
    assert_eq!(enqueue("1").code, 0);
}

#[test]
fn dead_letters_are_listed_replayed_edited_and_discarded() {
    let receiver = HttpServer::start();
    let shop = Shop::start(&format!("max_attempts = 1\n{}", hook(&receiver)));
    receiver.answer_next([422; 3].map(Reply::status));
    for n in 1..=3 {
        shop.enqueue(n..=n);
        shop.good(&["run", "--until-idle"]);
    }
    assert_eq!(shop.status("hook")["dead"], 3);
    assert!(shop.good(&["dead", "list"]).contains("shop.hook"));
    assert!(shop.good(&["dead", "show", "2"]).contains("422"));
    assert_eq!(shop.good(&["dead", "export"]).lines().count(), 3);
    assert_eq!(shop.good(&["dead-letter", "list"]).lines().count(), 3);

    shop.good(&["dead", "replay", "1"]);
    shop.good(&["dead", "edit", "2", "--payload", "22"]);
    shop.good(&["dead", "discard", "3"]);
    shop.good(&["run", "--until-idle"]);
    let mut bodies: Vec<_> = receiver.taken().into_iter().map(|request| request.body).collect();
    bodies.sort();
    assert_eq!(bodies, ["1", "22"]);
    assert_eq!(shop.status("hook")["dead"], 0);
    shop.good(&["verify"]);
}

#[test]
fn where_and_body_select_and_replace_events() {
    let (shop, receiver) = (Shop::start(""), HttpServer::start());
    shop.configure_app(&format!(
        "retain = '1d'\n{}where = \"payload ->> 'n' > 1\"\nbody = 'upper(key)'\n",
        hook(&receiver)
    ));
    shop.sql(r#"INSERT INTO litepost_outbox (topic, key, payload) VALUES ('orders', 'a', '{"n":1}'), ('orders', 'b', '{"n":2}')"#);
    assert!(shop.good(&["tail", "--preview", "shop.hook"]).ends_with("\n  B\n"));
    shop.good(&["run", "--until-idle"]);
    assert_eq!(shop.status("hook")["delivered"], 1);
    assert_eq!(receiver.taken().into_iter().map(|request| request.body).collect::<Vec<_>>(), ["B"]);
    assert_eq!(["1", "2"].map(|seq| shop.good(&["where", seq]).contains("left out")), [true, false]);
    shop.good(&["verify"]);
}
