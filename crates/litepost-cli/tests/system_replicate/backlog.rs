//! `max_backlog`: the log of a replica that does not follow it is pruned, and the replica copies its tables again.

use litepost_testkit::cli::{Project, Relay};

use crate::site::{SHOP, destinations, has, query, site};

const REPLICATE: [&str; 5] = ["replicate", "app.db", "out/copy.db", "--name", "shop.r"];
const ORDERS: &str = "SELECT * FROM orders";

fn replicated(flags: &[&str]) -> Project {
    let project = site(SHOP);
    std::fs::create_dir(project.path("out")).unwrap();
    project.good(&[&REPLICATE[..], &["--until-idle"], flags].concat());
    project
}

/// Deletes a row, which only the dropped part of the log tells, and then updates another `times` times.
fn write(project: &Project, times: u32) {
    let sql = format!(
        "DELETE FROM orders WHERE id = 11;
         WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < {times})
         INSERT INTO orders SELECT 10, 1, i FROM n WHERE true ON CONFLICT DO UPDATE SET total = total + 1"
    );
    project.execute("app.db", &sql);
}

fn log_rows(project: &Project) -> u32 {
    query(project, "app.db", "SELECT count(*) FROM litepost_outbox").parse().unwrap()
}

#[test]
fn an_outage_keeps_a_bounded_log_stays_visible_and_ends_with_a_new_copy() {
    let project = replicated(&[]);
    let once = [&REPLICATE[..], &["--until-idle"]].concat();
    std::fs::rename(project.path("out"), project.path("away")).unwrap();
    project.write("out", "not a directory");
    write(&project, 5_000);
    project.bad(1, &once);
    assert!(log_rows(&project) > 5_000, "a backlog below the limit is kept");
    write(&project, 160_000);
    let age = || destinations(&project)[0]["oldest_age_ms"].as_i64().unwrap();
    let before = age();
    has(&project.bad(1, &once), &["exceeds max_backlog"]);
    assert!(log_rows(&project) < 10);
    assert!(age() >= before);
    assert!(destinations(&project)[0]["delivered"].as_i64() < Some(10));
    has(&project.good(&["status", "--database", "app.db"]), &["needs a new copy"]);
    project.good(&["verify", "--database", "app.db"]);

    std::fs::remove_file(project.path("out")).unwrap();
    std::fs::rename(project.path("away"), project.path("out")).unwrap();
    project.good(&once);
    assert_eq!(query(&project, "out/copy.db", ORDERS), "10|1|169999");
    has(&project.good(&["status", "--database", "app.db"]), &["following"]);
}

#[test]
fn a_relay_limits_a_replica_that_it_does_not_run_and_loses_no_event() {
    let project = replicated(&["--max-backlog", "64KiB"]);
    project.configure(
        "[app.shop]\ndatabase = 'app.db'\n[app.shop.sink.out]\ntype = 'file'\nconnection.path = 'out.jsonl'",
    );
    project.good(&["run", "--until-idle"]);
    project.good(&["pause", "shop.out"]);
    let mut relay = project.start(&["run"]);
    project.execute("app.db", "INSERT INTO litepost_outbox (topic, payload) VALUES ('orders', 'kept')");
    write(&project, 3_000);
    relay.until_logged("exceeds max_backlog");
    project.good(&["resume", "shop.out"]);
    relay.until("the log is pruned", |_| log_rows(&project) < 10);
    assert_eq!(project.read("out.jsonl").lines().count(), 1);
    project.good(&[&REPLICATE[..], &["--until-idle"]].concat());
    assert_eq!(query(&project, "out/copy.db", ORDERS), "10|1|7999");
}

#[test]
#[cfg(feature = "failpoints")]
fn the_closed_file_of_a_paused_replica_is_limited_too() {
    let project = replicated(&["--max-backlog", "64KiB"]);
    project.good(&["pause", "shop.r", "--database", "app.db"]);
    let mut command = project.command(&REPLICATE);
    command.env("LITEPOST_CLOSE_IDLE", "1");
    let mut running = Relay::spawn(command);
    running
        .until("the file is closed", |_| query(&project, "app.db", "SELECT count(holder) FROM litepost_cursor") == "1");
    write(&project, 3_000);
    running.until("the log is pruned", |_| log_rows(&project) < 10);
    project.good(&["resume", "shop.r", "--database", "app.db"]);
    running.until("the table is copied", |_| query(&project, "out/copy.db", ORDERS) == "10|1|7999");
}
