//! What 0.1.4 first stored: the rows of recurring events, and a topic that has moved with `start = "continue"`.
//!
//! `tests/release/record-0.1.4.sh` shows what each installation holds. Those in PostgreSQL are opened in `system.rs`.

use litepost_testkit::cli::Project;
use serde_json::Value;

use super::installation;

/// Delivers at this time in March 2026, and returns all reports so far.
#[cfg(feature = "failpoints")]
pub(super) fn reports_at(project: &Project, time: &str) -> Vec<Value> {
    let wanted: jiff::Timestamp = format!("2026-03-{time}Z").parse().unwrap();
    let clock = project.write("clock", (wanted.as_millisecond() - litepost_store::clock::wall().0).to_string());
    let output = project.command(&["run", "--until-idle"]).env("LITEPOST_CLOCK", clock).output().unwrap();
    assert!(output.status.success(), "{output:?}");
    super::data::lines(project, "tasks")
}

/// The stored time prevents a repeat, and shows that an occurrence was missed. A schedule that started afresh would not catch up.
#[cfg(feature = "failpoints")]
pub(super) fn check_recurring(install: impl Fn() -> Project) {
    for (time, days) in [("02T13:00", &[1, 2][..]), ("05T12:00", &[1, 2, 5])] {
        let project = install();
        let found: Vec<_> =
            reports_at(&project, time).iter().map(|event| event["headers"]["occurrence"].clone()).collect();
        assert_eq!(found, days.iter().map(|day| format!("2026-03-0{day}T01:30:00Z")).collect::<Vec<_>>());
        project.good(&["verify"]);
    }
}

/// Each event reaches exactly one sink, whether the move stays or is rolled back.
pub(super) fn check_moved_topic(install: impl Fn() -> Project) {
    for (config, expected) in [
        ("litepost.toml", ["email-1 order-1 order-2", "email-2 email-3 reminder"]),
        ("before.toml", ["email-1 email-3 order-1 order-2 reminder", "email-2"]),
    ] {
        let project = install();
        project.good(&["run", "--until-idle", "--config", config]);
        assert_eq!(["events.jsonl", "mail.jsonl"].map(|file| sorted_ids(&project, file)), expected, "{config}");
    }
}

fn sorted_ids(project: &Project, file: &str) -> String {
    let id = |event: &Value| event["id"].as_str().unwrap().to_owned();
    let mut ids: Vec<_> = project.json_lines(file).iter().map(id).collect();
    ids.sort();
    ids.join(" ")
}

#[cfg(feature = "failpoints")]
#[test]
fn a_recurring_event_continues_from_its_stored_time() {
    check_recurring(|| installation("0.1.4/sqlite-recurring"));
}

#[cfg(feature = "failpoints")]
#[test]
fn an_occurrence_that_is_enqueued_again_gets_the_id_that_the_release_gave_it() {
    let project = installation("0.1.4/sqlite-recurring");
    let rewind = "UPDATE litepost_meta SET value = json_set(value, '$.time', 0) WHERE name = 'recurring:report'";
    project.execute("shop.db", rewind);
    let reports = reports_at(&project, "02T13:00");
    assert_eq!((reports.len(), &reports[2]["id"]), (3, &reports[1]["id"]));
}

#[test]
fn a_moved_topic_repeats_and_strands_nothing() {
    check_moved_topic(|| installation("0.1.4/sqlite-moved-topic"));
}
