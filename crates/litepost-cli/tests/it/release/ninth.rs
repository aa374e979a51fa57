//! The errors that 0.1.8 stored as text: a stop, an outage with its next attempt, and jobs with a traceback and their own attempts.
//!
//! `tests/release/record-0.1.8.sh` shows what the installations hold.

use litepost_testkit::cli::Project;
use litepost_testkit::release::path;
use serde_json::{Value, json};

use super::data::{deliver, ids, stock};
use super::installation;

fn destination_status(project: &Project, name: &str) -> Value {
    let status = project.json(&["status"]);
    status["destinations"].as_array().unwrap().iter().find(|destination| destination["name"] == name).unwrap().clone()
}

#[track_caller]
fn problem(project: &Project, destination: &str, kind: &str) -> Value {
    let status = destination_status(project, destination);
    let problem = status["problems"].as_array().unwrap().iter().find(|problem| problem["kind"] == kind);
    problem.unwrap_or_else(|| panic!("no problem `{kind}` in {status:#}")).clone()
}

#[track_caller]
fn assert_fields(actual: &Value, expected: &Value) {
    for (field, value) in expected.as_object().unwrap() {
        assert_eq!(&actual[field], value, "{field} in {actual:#}");
    }
}

/// The stored limit of attempts follows the traceback, and is no part of it.
#[track_caller]
fn assert_traceback(event: &Value, function: &str) {
    let traceback = event["traceback"].as_str().unwrap();
    assert!(traceback.starts_with("Traceback (most recent call last):\n"), "{traceback}");
    assert!(traceback.contains(&format!(", in {function}\n")), "{traceback}");
    assert!(traceback.ends_with(event["error"].as_str().unwrap()), "{traceback}");
}

fn check_stop(project: &Project) {
    let status = destination_status(project, "stock");
    assert_eq!(status["condition"], "stopped");
    assert!(status["error"].as_str().unwrap().contains("[stop: destination_behind]"), "{status:#}");

    let stop = problem(project, "stock", "stopped");
    let cause = stop["cause"].as_str().unwrap();
    assert!(cause.starts_with("warehouse.db: the destination has lost data") && cause.ends_with("replica"), "{cause}");
    for command in ["`litepost rewind shop.stock --lost`", "`litepost skip shop.stock --lost`"] {
        assert!(stop["next_step"].as_str().unwrap().contains(command), "{stop:#}");
    }
}

/// The stored time of the next attempt is no part of the message.
fn check_outage(project: &Project) {
    assert_fields(&destination_status(project, "mail"), &json!({ "state": "open", "error": "the server is down" }));
    assert_eq!(problem(project, "mail", "unavailable")["cause"], "the server is down");
}

fn check_blocked_events(project: &Project) {
    let blocked = project.json(&["blocked"]);
    assert_eq!(blocked["total"], 2);
    assert_fields(&blocked["events"][0], &json!({ "id": "invoice-1", "state": "paused", "attempts": 0 }));

    let expected = json!({
        "id": "export-1", "state": "backoff", "events": 2, "attempts": 1, "max_attempts": 25,
        "error_code": "ValueError", "error": "ValueError: the report is locked",
    });
    assert_fields(&blocked["events"][1], &expected);
    assert_traceback(&blocked["events"][1], "export");

    assert_eq!(destination_status(project, "jobs")["blocked_error"], expected["error"]);
    assert_fields(&destination_status(project, "audit"), &json!({ "delivered": 1, "scheduled": 2 }));
}

fn check_dead_letter(project: &Project) {
    let letter = project.json(&["dead", "show", "1"]);
    let expected = json!({
        "id": "charge-1", "reason": "max_attempts", "attempts": 1, "payload": r#"{"number":1}"#,
        "error_code": "ValueError", "error": "ValueError: the card is declined",
    });
    assert_fields(&letter, &expected);
    assert_traceback(&letter, "charge");

    let text = project.good(&["dead", "show", "1"]);
    assert!(text.contains(letter["traceback"].as_str().unwrap()) && !text.contains("The job's max_attempts"), "{text}");
}

fn check_reports(project: &Project) {
    check_stop(project);
    check_outage(project);
    check_blocked_events(project);
    check_dead_letter(project);
}

fn finish_delivery(mut project: Project) {
    project.set_variable("PYTHONPATH", path("clients/python/src"));
    deliver(&project);
    assert_eq!(ids(&project, "invoices"), [""; 0], "the topic is paused");
    assert_eq!(stock(&project, "bolt"), "1", "the destination is stopped");
    assert_eq!(project.read("jobs.txt"), "export-1\nexport-2\n");

    project.good(&["resume", "shop.audit", "--topic", "invoices"]);
    project.good(&["rewind", "shop.stock", "--lost"]);
    project.good(&["dead", "replay", "--all"]);
    deliver(&project);

    assert_eq!(ids(&project, "orders"), ["order-1", "order-2"]);
    assert_eq!(ids(&project, "invoices"), ["invoice-1"]);
    assert_eq!(ids(&project, "reminders"), ["due"]);
    assert_eq!(project.read("jobs.txt"), "export-1\nexport-2\ncharge-1\n");
    assert_eq!(project.read("mails.txt"), "mail-1\n");
    assert_eq!(stock(&project, "bolt"), "1,2,3");
    assert!(project.good(&["where", "future"]).contains("2200-01-01"), "the event is still scheduled");
    project.good(&["verify", "--remote"]);
}

#[test]
fn stored_errors_are_reported_in_their_parts() {
    check_reports(&installation("0.1.8/sqlite-errors"));
}

#[test]
fn delivery_finishes_after_each_stored_error() {
    finish_delivery(installation("0.1.8/sqlite-errors"));
}

mod system {
    use litepost_testkit::servers::Postgres;

    use super::*;

    fn restore_outbox(server: &Postgres) -> Project {
        let project = installation("0.1.8/postgres-errors");
        server.psql(&format!("\\i {}", project.path("outbox.sql").display()));
        // An upgrade keeps the database and a test restores it, so give it the mark that the release would have written.
        server.psql("UPDATE litepost_meta SET value = litepost_mark() WHERE name = 'file_mark'");

        project.write(".env", format!("DATABASE_URL={}\n", server.url()));
        project
    }

    #[test]
    fn stored_errors_in_postgres_are_reported_in_their_parts() {
        let server = Postgres::start_with(&["fsync=off"]);
        check_reports(&restore_outbox(&server));
    }

    #[test]
    fn delivery_from_postgres_finishes_after_each_stored_error() {
        let server = Postgres::start_with(&["fsync=off"]);
        finish_delivery(restore_outbox(&server));
    }
}
