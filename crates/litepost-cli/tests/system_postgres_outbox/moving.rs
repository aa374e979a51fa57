//! The move of a live application from SQLite with `replicate --cutover`.

use std::sync::atomic::{AtomicBool, AtomicI64, Ordering};
use std::time::Duration;

use litepost_testkit::servers::Postgres;
use rusqlite::{Connection, params};
use serde_json::json;

use crate::support::{FILE, Shop, each, enqueue_statements, warehouse};

/// An application on SQLite, and the URL of the empty schema that it moves to.
fn on_sqlite() -> (Shop, Connection, String) {
    let mut shop = Shop::on(Postgres::start_with(&["fsync=off"]), "");
    shop.server.psql("CREATE TABLE applied (at bigserial, n bigint CHECK (n > 0))");
    let retry = "retry = { first = '1ms', cap = '5ms', max_attempts = 1 }\n";
    shop.configure_app(&format!("{retry}{FILE}{}lanes = 2\n", warehouse(&shop, "warehouse", "'applied'")));
    let app = shop.database("shop.db");
    app.execute_batch("PRAGMA journal_mode = WAL; CREATE TABLE orders (id INTEGER PRIMARY KEY, n INTEGER)").unwrap();
    let target = shop.url().to_owned();
    shop.set_url("shop.db");
    shop.good(&["migrate"]);
    (shop, app, target)
}

/// Commits an order and its event.
fn order(app: &mut Connection, n: i64) -> rusqlite::Result<()> {
    let tx = app.transaction_with_behavior(rusqlite::TransactionBehavior::Immediate)?;
    tx.execute("INSERT INTO orders (n) VALUES (?1)", [n])?;
    let statement = json!({ "sql": "INSERT INTO applied (n) VALUES (?)", "args": [n] }).to_string();
    let sql = "INSERT INTO litepost_outbox (topic, key, type, payload) VALUES ('applied', ?1, 'sql', ?2)";
    tx.execute(sql, params![(n % 10).to_string(), statement])?;
    tx.commit()
}

/// Checks that 1 to `last` were applied once each, in the order of their keys.
#[track_caller]
fn assert_applied(shop: &Shop, last: i64) {
    let sql = "SELECT count(*), count(DISTINCT n), max(n), count(*) FILTER (WHERE n < before) \
        FROM (SELECT n, lag(n) OVER (PARTITION BY n % 10 ORDER BY at) AS before FROM applied) a";
    assert_eq!(shop.server.psql(sql), format!("{last}|{last}|{last}|0"));
}

#[test]
fn a_live_application_moves_with_its_pending_scheduled_and_dead_events() {
    let (mut shop, mut app, target) = on_sqlite();
    order(&mut app, -1).unwrap();
    app.execute_batch(
        "INSERT INTO litepost_outbox (topic, key, payload, version, dedup_key) VALUES ('users', 'ann', x'00ff', 7, 'once');
         INSERT INTO litepost_outbox (topic, key, payload, deliver_after) VALUES ('mail', 'later', '\\x00', 4102444800)",
    )
    .unwrap();
    let mut relay = shop.relay();
    relay.until("the dead letter exists", |_| shop.json(&["dead", "list"]).to_string().contains("dead_id"));
    let (stopped, last) = (AtomicBool::new(false), AtomicI64::new(0));
    std::thread::scope(|scope| {
        let (app, stopped, last) = (&mut app, &stopped, &last);
        scope.spawn(move || {
            while !stopped.load(Ordering::SeqCst) {
                order(app, last.fetch_add(1, Ordering::SeqCst) + 1).unwrap();
                std::thread::sleep(Duration::from_millis(5));
            }
        });
        let copied = shop.command(&["replicate", "shop.db", &target, "--until-idle"]).output();
        stopped.store(true, Ordering::SeqCst);
        assert!(copied.as_ref().unwrap().status.success(), "{copied:?}");
    });
    shop.good(&["pause", "shop.warehouse", "--reason", "maintenance"]);
    let last = last.into_inner() + 30;
    (last - 29..=last).for_each(|n| order(&mut app, n).unwrap());

    for _ in 0..2 {
        assert!(shop.good(&["replicate", "shop.db", &target, "--cutover"]).contains("moved the outbox"));
    }
    assert!(order(&mut app, 0).unwrap_err().to_string().contains("read-only since the cutover"));
    let event = app.execute_batch("INSERT INTO litepost_outbox (topic, payload) VALUES ('orders', '')");
    assert!(event.unwrap_err().to_string().contains("has moved to PostgreSQL"));
    assert!(shop.bad(1, &["resume", "shop.file"]).contains("has moved to PostgreSQL"));
    drop(relay);
    assert!(shop.bad(1, &["run", "--until-idle"]).contains("has moved to PostgreSQL"));
    shop.bad(1, &["adopt"]);

    shop.set_url(target);
    assert_eq!(shop.sql("INSERT INTO orders (n) VALUES (0) RETURNING id"), (last + 2).to_string());
    assert_eq!(shop.sql("SELECT destination, reason FROM litepost_pause"), "shop.warehouse|maintenance");
    assert_eq!(shop.sql("SELECT count(DISTINCT destination) FROM litepost_cursor"), "2");
    shop.good(&["resume", "shop.warehouse"]);
    enqueue_statements(&shop, "applied", last + 1..=last + 20);
    shop.sql("INSERT INTO litepost_outbox (topic, key, payload, dedup_key) VALUES ('users', 'ann', 'again', 'once')");
    let next = "SELECT event_version FROM litepost_enqueue('users', 'next', false, 'ann', next_version => true)";
    assert_eq!(shop.sql(next), "8");
    shop.good(&["run", "--until-idle"]);
    assert_applied(&shop, last + 20);
    let (users, others): (Vec<_>, Vec<_>) = shop.delivered().into_iter().partition(|event| event["topic"] == "users");
    assert_eq!(each(&users, "version"), json!([7, 8]));
    assert_eq!(i64::try_from(others.len()).unwrap(), last + 21, "the file has each order once, and no mail");
    let scheduled = "SELECT first_seq, next_attempt FROM litepost_blocked WHERE state = 'scheduled'";
    assert_eq!(shop.sql(scheduled), "3|4102444800000");

    shop.server.psql("ALTER TABLE applied DROP CONSTRAINT applied_n_check");
    shop.good(&["dead", "replay", "1"]);
    shop.good(&["run", "--until-idle"]);
    assert_eq!(shop.server.psql("SELECT count(*) FROM applied WHERE n = -1"), "1");
    shop.good(&["verify"]);
}

/// Moves an outbox of 50 events, of which a killed relay has applied 40.
fn move_after_a_kill() -> (Shop, Connection, String) {
    let (shop, mut app, target) = on_sqlite();
    shop.good(&["run", "--until-idle"]);
    (1..=40).for_each(|n| order(&mut app, n).unwrap());
    // The relay applies the events, and can save nothing.
    let refuse = "CREATE TRIGGER no_progress BEFORE UPDATE ON litepost_cursor WHEN NEW.acked > 0 \
        BEGIN SELECT RAISE(ABORT, 'no progress'); END";
    app.execute_batch(refuse).unwrap();
    let mut relay = shop.relay();
    relay.until("the events are applied", |_| shop.server.psql("SELECT count(*) FROM applied") == "40");
    drop(relay);
    app.execute_batch("DROP TRIGGER no_progress").unwrap();
    (41..=50).for_each(|n| order(&mut app, n).unwrap());

    shop.good(&["replicate", "shop.db", &target, "--until-idle"]);
    shop.good(&["replicate", "shop.db", &target, "--cutover"]);
    (shop, app, target)
}

#[test]
fn events_that_a_killed_relay_applied_are_not_applied_again_after_the_move() {
    let (mut shop, _, target) = move_after_a_kill();
    shop.set_url(target);
    shop.good(&["run", "--until-idle"]);
    assert_applied(&shop, 50);
    shop.good(&["verify"]);
}

#[test]
fn only_the_applications_own_events_are_unrouted_after_the_move() {
    let (mut shop, mut app, target) = on_sqlite();
    shop.configure_app(&warehouse(&shop, "warehouse", "'applied'"));
    shop.good(&["run", "--until-idle"]);
    shop.good(&["replicate", "shop.db", &target, "--until-idle"]);
    (1..=3).for_each(|n| order(&mut app, n).unwrap());
    app.execute_batch("INSERT INTO litepost_outbox (topic, payload) VALUES ('mail', '')").unwrap();
    shop.good(&["replicate", "shop.db", &target, "--cutover"]);

    shop.set_url(target);
    shop.good(&["run", "--until-idle"]);
    shop.good(&["prune", "--now"]);

    let status = shop.good(&["status"]);
    assert!(status.contains("no destination takes 1 event: mail (1);"), "{status}");
    assert_applied(&shop, 3);
    shop.good(&["verify"]);
}

#[test]
fn going_back_applies_nothing_twice() {
    let (shop, mut app, _) = move_after_a_kill();
    app.execute_batch("DROP TRIGGER litepost_moved_events; DROP TRIGGER litepost_moved_pauses").unwrap();
    shop.good(&["replicate", "shop.db", "--remove"]);
    for destination in ["shop.file", "shop.warehouse"] {
        shop.good(&["resume", destination]);
    }
    order(&mut app, 51).unwrap();
    shop.good(&["run", "--until-idle"]);
    assert_applied(&shop, 51);
}

#[test]
fn a_refused_move_leaves_the_source_in_use() {
    let (shop, mut app, target) = on_sqlite();
    order(&mut app, 1).unwrap();
    shop.good(&["run", "--until-idle"]);
    app.execute_batch("INSERT INTO litepost_outbox (topic, key, payload) VALUES ('t', 'a' || char(0), '')").unwrap();
    shop.good(&["replicate", "shop.db", &target, "--until-idle"]);
    for dry_run in [&["--dry-run"][..], &[]] {
        let refusal = shop.bad(1, &[&["replicate", "shop.db", &target, "--cutover"], dry_run].concat());
        assert!(refusal.contains("cannot store the key of event 2"), "{refusal}");
    }

    shop.good(&["migrate", "--database", &target]);
    shop.enqueue(1..=1);
    let refusal = shop.bad(1, &["replicate", "shop.db", &target, "--cutover"]);
    assert!(refusal.contains("has an outbox that holds events"), "{refusal}");

    order(&mut app, 2).unwrap();
    shop.good(&["run", "--until-idle"]);
    assert_applied(&shop, 2);
    shop.good(&["replicate", "shop.db", &target, "--until-idle"]);
    assert_eq!(shop.sql("SELECT count(*) FROM orders"), "2");
}
