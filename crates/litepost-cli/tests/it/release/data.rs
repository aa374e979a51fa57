//! Files written by a release open with the current code, and delivery finishes with nothing lost or repeated.

use litepost_testkit::cli::Project;
use litepost_testkit::release::{path, sha256};
use serde_json::{Value, json};

use super::format_1;
use super::older_formats::refuse_and_migrate;

#[test]
fn published_migrations_and_fixtures_are_unchanged() {
    let list = std::fs::read_to_string(path("tests/release/published.sha256")).unwrap();
    assert!(list.contains("crates/litepost/sql/0001_log.sql"));
    for (published, file) in list.lines().map(|line| line.split_once("  ").unwrap()) {
        assert_eq!(sha256(file), published, "{file} is published and must not change; add a migration instead");
    }
}

pub(super) fn text(project: &Project, database: &str, sql: &str) -> String {
    project.database(database).query_row(sql, [], |row| row.get(0)).unwrap()
}

/// The values that the SQL target holds for an item, in the order they were applied.
pub(super) fn stock(project: &Project, item: &str) -> String {
    let rows = format!("SELECT n FROM stock WHERE item = '{item}' ORDER BY rowid");
    text(project, "warehouse.db", &format!("SELECT coalesce(group_concat(n), '') FROM ({rows})"))
}

/// The file destination's events of a topic, in order.
pub(super) fn lines(project: &Project, topic: &str) -> Vec<Value> {
    project.json_lines("events.jsonl").into_iter().filter(|event| event["topic"] == topic).collect()
}

pub(super) fn ids(project: &Project, topic: &str) -> Vec<Value> {
    lines(project, topic).iter().map(|event| event["id"].clone()).collect()
}

/// The exit status is 1 while paused events remain.
pub(super) fn deliver(project: &Project) {
    let answer = project.litepost(&["run", "--until-idle"]);
    assert!(answer.code <= 1 && answer.stderr.contains(" delivered, "), "{answer:#?}");
}

fn finish_delivery(project: &Project) {
    project.good(&["verify"]);
    project.execute("warehouse.db", "DELETE FROM closed");
    deliver(project);
    // `order-3` and bolt 3 had been delivered after the cursor was last saved.
    assert_eq!(ids(project, "orders"), ["order-1", "order-2", "order-3", "order-4", "binary"]);
    assert_eq!([stock(project, "bolt"), stock(project, "blocked"), stock(project, "dead")], ["1,2,3,4", "1,2", ""]);
    assert_eq!(ids(project, "reminders"), ["due"]);
    assert_eq!(ids(project, "emails"), [""; 0], "the topic is paused");
    let orders = lines(project, "orders");
    let paid = json!({
        "id": "order-4", "seq": 14, "topic": "orders", "key": "501", "type": "OrderPaid", "version": 4, "source": "till",
        "payload": { "n": "order-4" }, "headers": { "tenant": "a" },
    });
    for (field, value) in paid.as_object().unwrap() {
        assert_eq!(&orders[3][field], value, "{field}");
    }
    assert_eq!(orders[4]["payload_base64"], "AP8=");

    project.good(&["prune", "--now"]);
    project.good(&["resume", "shop.audit", "--topic", "emails"]);
    project.good(&["dead", "replay", "--all"]);
    let version = |n| ["enqueue", "--topic", "orders", "--key", "501", "--payload", "{}", "--aggregate-version", n];
    assert!(project.bad(1, &version("4")).contains("version"));
    assert!(project.good(&version("next")).contains("version 5"));
    deliver(project);
    assert_eq!(ids(project, "emails"), ["email-1", "email-2"]);
    assert_eq!([stock(project, "bolt"), stock(project, "blocked"), stock(project, "dead")], ["1,2,3,4", "1,2", "1"]);
    assert_eq!((ids(project, "orders").len(), ids(project, "reminders").len()), (6, 1));
    assert!(project.good(&["where", "future"]).contains("2200-01-01"), "the event is still scheduled");
    assert!(project.good(&["audit"]).contains("maintenance"));
    project.good(&["verify", "--remote"]);
}

#[test]
fn format_1_is_delivered_after_migrate() {
    let project = format_1();
    refuse_and_migrate(&project, "shop.db");
    finish_delivery(&project);
}

#[test]
fn a_format_1_inbox_keeps_its_claims() {
    let project = format_1();
    let claim =
        |id| project.litepost(&["inbox", "claim", "--url", "sqlite:consumer.db", "--scope", "mail", "--id", id]);
    let answers = ["order-1", "order-2", "order-3", "order-3"].map(|id| claim(id).stdout);
    assert_eq!(answers, ["duplicate\n", "duplicate\n", "first\n", "duplicate\n"]);
}
