//! Commands while a file of a pattern or a `db_dir` has no cursor, because no relay has opened it yet.

use litepost_testkit::cli::Project;
use serde_json::json;

use super::{SINK, count, enqueue_statement, words};

const NEW: &str = "tenants/new.db";
const DRAIN: [&str; 4] = ["drain", "shop.audit", "--timeout", "0.1"];

/// A pattern with one file that a relay has opened, and one that is new.
fn new_tenant(sink_keys: &str) -> Project {
    let project =
        Project::with_config(&format!("[app.shop]\ndatabase = 'tenants/*.db'\n{SINK}topics = ['t']\n{sink_keys}"));
    std::fs::create_dir(project.path("tenants")).unwrap();
    project.good(&["migrate", "--database", "tenants/old.db"]);
    project.good(&["run", "--until-idle"]);
    project.good(&["migrate", "--database", NEW]);
    project
}

fn enqueue(project: &Project, flags: &str) {
    project.good(&[&["enqueue", "--database", NEW, "--payload", "{}"], &words(flags)[..]].concat());
}

#[test]
fn drain_waits_for_a_new_file_with_a_due_event() {
    for sink_keys in ["", "start = 'now'"] {
        let project = new_tenant(sink_keys);
        enqueue(&project, "--topic t");

        for selection in [&[][..], &["--database", NEW]] {
            let answer = project.litepost(&[&DRAIN[..], &["--json", "--then-pause"], selection].concat());
            assert!(answer.code == 1 && answer.stderr.contains(&format!("begun to deliver: {NEW}")), "{answer:#?}");
            let report = answer.json();
            assert_eq!(json!([report["done"], report["paused"], report["unopened"]]), json!([false, false, [NEW]]));
        }

        let mut drain = project.start(&["drain", "shop.audit"]);
        drain.until_logged("waiting for a relay to open tenants/new.db");
        let _relay = project.relay();
        assert_eq!(drain.wait().code(), Some(0));
        assert_eq!(project.json_lines("events.jsonl").len(), 1);
    }
}

#[test]
fn drain_passes_a_new_file_that_owes_nothing() {
    let project = new_tenant("start = 'now'");
    project.good(&DRAIN);

    project.execute(
        NEW,
        "INSERT INTO litepost_outbox (topic, payload, created_at) VALUES ('t', 'before the start', 1600000000)",
    );
    enqueue(&project, "--topic other");
    enqueue(&project, "--topic t --deliver-after 2100-01-01T00:00:00Z");
    project.good(&DRAIN);

    project.good(&["run", "--until-idle"]);
    assert_eq!(project.read("events.jsonl"), "");
}

#[test]
fn drain_waits_for_the_new_file_of_a_table() {
    let project = Project::with_config(
        "[app.shop]\ndb_dir = 'data'\n[app.shop.db.copy]\ntype = 'sqlite'\ntables = ['orders', 'lines']\n\
         ordered_tables = true\nconnection.path = 'remote.sqlite'",
    );
    project.execute("remote.sqlite", "CREATE TABLE lines (id)");
    std::fs::create_dir(project.path("data")).unwrap();
    project.good(&["migrate", "--database", "data/orders.db"]);
    project.good(&["run", "--until-idle"]);
    project.good(&["migrate", "--database", "data/lines.db"]);
    enqueue_statement(&project, "data/lines.db", "lines", "INSERT INTO lines VALUES (1)");

    let drain = words("drain shop.copy --timeout 0.1");
    assert!(project.bad(1, &drain).contains("data/lines.db"));

    project.good(&["run", "--until-idle"]);
    project.good(&drain);
    assert_eq!(count(&project, "remote.sqlite", "lines"), 1);
}

#[test]
fn status_says_that_a_running_relay_has_not_opened_a_new_file() {
    let project = new_tenant("");
    enqueue(&project, "--topic t");
    assert!(project.good(&["status"]).contains("no relay is running"));

    // This relay never opens the new file, like one whose other files keep it busy.
    project.write("old.toml", project.read("litepost.toml").replace("*.db", "old.db"));
    let mut relay = project.start(&["run", "--config", "old.toml"]);
    relay.until("the relay is seen", |_| !project.good(&["status"]).contains("no relay"));

    assert!(project.good(&["status"]).contains("tenants/new.db: the relay has not opened this file yet"));
    let destination = &project.json(&["status"])["destinations"][0];
    assert_eq!(
        json!([destination["condition"], destination["problems"][0]["kind"]]),
        json!(["delivering", "not_opened"])
    );
}
