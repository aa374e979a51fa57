//! `max_backlog`: the log of a replica that does not follow it is pruned, and the replica copies its tables again.

use crate::site::{Running, SHOP, destinations, execute, has, query, site};
use crate::support::Place;

const REPLICATE: [&str; 5] = ["replicate", "app.db", "out/copy.db", "--name", "shop.r"];
const ORDERS: &str = "SELECT * FROM orders";

fn replicated(flags: &[&str]) -> Place {
    let place = site(SHOP);
    std::fs::create_dir(place.path("out")).unwrap();
    place.good(&[&REPLICATE[..], &["--until-idle"], flags].concat());
    place
}

/// Deletes a row, which only the dropped part of the log tells, and then updates another `times` times.
fn write(place: &Place, times: u32) {
    let sql = format!(
        "DELETE FROM orders WHERE id = 11;
         WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < {times})
         INSERT INTO orders SELECT 10, 1, i FROM n WHERE true ON CONFLICT DO UPDATE SET total = total + 1"
    );
    execute(place, "app.db", &sql);
}

fn log_rows(place: &Place) -> u32 {
    query(place, "app.db", "SELECT count(*) FROM litepost_outbox").parse().unwrap()
}

#[test]
fn an_outage_keeps_a_bounded_log_stays_visible_and_ends_with_a_new_copy() {
    let place = replicated(&[]);
    let once = [&REPLICATE[..], &["--until-idle"]].concat();
    std::fs::rename(place.path("out"), place.path("away")).unwrap();
    place.write("out", "not a directory");
    write(&place, 5_000);
    place.bad(1, &once);
    assert!(log_rows(&place) > 5_000, "a backlog below the limit is kept");
    write(&place, 160_000);
    let age = || destinations(&place)[0]["oldest_age_ms"].as_i64().unwrap();
    let before = age();
    has(&place.bad(1, &once), &["exceeds max_backlog"]);
    assert!(log_rows(&place) < 10);
    assert!(age() >= before);
    assert!(destinations(&place)[0]["delivered"].as_i64() < Some(10));
    has(&place.good(&["status", "--database", "app.db"]), &["needs a new copy"]);
    place.good(&["verify", "--database", "app.db"]);

    std::fs::remove_file(place.path("out")).unwrap();
    std::fs::rename(place.path("away"), place.path("out")).unwrap();
    place.good(&once);
    assert_eq!(query(&place, "out/copy.db", ORDERS), "10|1|169999");
    has(&place.good(&["status", "--database", "app.db"]), &["following"]);
}

#[test]
fn a_relay_limits_a_replica_that_it_does_not_run_and_loses_no_event() {
    let place = replicated(&["--max-backlog", "64KiB"]);
    place.write(
        "litepost.toml",
        "[app.shop]\ndatabase = 'app.db'\n[app.shop.sink.out]\ntype = 'file'\nconnection.path = 'out.jsonl'",
    );
    place.good(&["run", "--until-idle"]);
    place.good(&["pause", "shop.out"]);
    let mut relay = Running::start(&place, &["run"]);
    execute(&place, "app.db", "INSERT INTO litepost_outbox (topic, payload) VALUES ('orders', 'kept')");
    write(&place, 3_000);
    relay.until_printed("exceeds max_backlog");
    place.good(&["resume", "shop.out"]);
    relay.until("the log is pruned", |_| log_rows(&place) < 10);
    assert_eq!(std::fs::read_to_string(place.path("out.jsonl")).unwrap().lines().count(), 1);
    place.good(&[&REPLICATE[..], &["--until-idle"]].concat());
    assert_eq!(query(&place, "out/copy.db", ORDERS), "10|1|7999");
}

#[test]
#[cfg(feature = "failpoints")]
fn the_closed_file_of_a_paused_replica_is_limited_too() {
    let place = replicated(&["--max-backlog", "64KiB"]);
    place.good(&["pause", "shop.r", "--database", "app.db"]);
    let mut command = place.command(&REPLICATE);
    command.env("LITEPOST_CLOSE_IDLE", "1");
    let mut running = Running::of(command);
    running
        .until("the file is closed", |_| query(&place, "app.db", "SELECT count(holder) FROM litepost_cursor") == "1");
    write(&place, 3_000);
    running.until("the log is pruned", |_| log_rows(&place) < 10);
    place.good(&["resume", "shop.r", "--database", "app.db"]);
    running.until("the table is copied", |_| query(&place, "out/copy.db", ORDERS) == "10|1|7999");
}
