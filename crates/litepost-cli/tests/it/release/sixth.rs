//! What 0.1.5 first stored: the last occurrence of a recurring event, which `wait_for` reads.
//!
//! `tests/release/record-0.1.5.sh` shows what each installation holds. The one in PostgreSQL is opened in `system.rs`.

use litepost_testkit::cli::Project;
use serde_json::json;

use super::fifth::reports_at;
use super::installation;

/// Without the stored position, the run at the paused sink would enqueue the report of 4 March.
pub(super) fn check_wait_for(project: &Project) {
    let status = project.json(&["status"]);
    let report = &status["recurring"][0];
    assert_eq!(report["last_at"], milliseconds("2026-03-02T01:30Z"));
    assert_eq!(report["waiting_for"], json!({ "destination": "shop.audit", "seq": 2 }));

    let offset_ms = milliseconds("2026-03-04T12:00Z") - litepost_store::clock::wall().0;
    let clock = project.write("clock", offset_ms.to_string());
    let output = project.command(&["run", "--until-idle"]).env("LITEPOST_CLOCK", clock).output().unwrap();
    assert_eq!(output.status.code(), Some(1), "{output:?}");

    // The first run may end once it has delivered the pending report.
    project.good(&["resume", "shop.audit"]);
    reports_at(project, "05T12:00");
    let reports = reports_at(project, "05T13:00");
    let occurrences: Vec<_> = reports.iter().map(|event| event["headers"]["occurrence"].clone()).collect();
    assert_eq!(occurrences, [1, 2, 5].map(|day| format!("2026-03-0{day}T01:30:00Z")));
    project.good(&["verify"]);
}

fn milliseconds(time: &str) -> i64 {
    time.parse::<jiff::Timestamp>().unwrap().as_millisecond()
}

#[test]
fn a_recurring_event_waits_for_its_stored_occurrence() {
    check_wait_for(&installation("0.1.5/sqlite-wait-for"));
}
