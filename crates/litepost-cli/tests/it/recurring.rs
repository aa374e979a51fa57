//! Recurring events in SQLite. The file `clock` sets the wall clock of each command.

use std::process::Command;

use jiff::Timestamp;
use litepost_testkit::cli::{Answer, Project, Relay};
use serde_json::{Value, json};

const SINK: &str = "[app.shop.sink.log]\ntype = 'file'\nconnection.path = 'events.jsonl'";

fn configure(project: &Project, app: &str, cron: &str) {
    let report =
        "time_zone = 'Europe/Berlin'\ntopic = 'tasks'\ntype = 'Report'\npayload = { args = [7], day = 2038-01-02 }";
    let recurring = format!("[app.shop.recurring.report]\ncron = '{cron}'\n{report}");
    project.configure(&format!("[app.shop]\ndatabase = 'shop.db'\n{app}\n{SINK}\n{recurring}"));
}

fn project_with_schedule(app: &str, cron: &str) -> Project {
    let project = Project::new();
    configure(&project, app, cron);
    project.execute("shop.db", "PRAGMA journal_mode = WAL");
    project.good(&["migrate"]);
    project
}

fn set_clock(project: &Project, time: &str) {
    let wanted: Timestamp = format!("2038-{time}Z").parse().unwrap();
    project.write("next", (wanted.as_millisecond() - litepost_store::clock::wall().0).to_string());
    std::fs::rename(project.path("next"), project.path("clock")).unwrap();
}

fn command(project: &Project, arguments: &[&str]) -> Command {
    let mut command = project.command(arguments);
    command.env("LITEPOST_CLOCK", project.path("clock"));
    command
}

fn at(project: &Project, time: &str, arguments: &[&str]) -> Answer {
    set_clock(project, time);
    Answer::of(command(project, arguments).output().unwrap())
}

fn drain(project: &Project, time: &str) -> Answer {
    at(project, time, &["run", "--until-idle"])
}

fn events(project: &Project) -> Vec<Value> {
    project.json_lines("events.jsonl").into_iter().filter(|event| event["type"] == "Report").collect()
}

fn occurrences(project: &Project) -> Vec<String> {
    events(project).iter().map(|event| event["headers"]["occurrence"].as_str().unwrap()[5..16].to_owned()).collect()
}

#[test]
fn each_run_enqueues_the_latest_occurrence_once_and_an_edit_enqueues_none() {
    let (project, mut expected) = (project_with_schedule("", "30 2 * * *"), Vec::new());
    for (cron, time, occurrence) in [
        ("30 2 * * *", "03-26T12:00", None),
        ("30 2 * * *", "03-27T01:40", Some("03-27T01:30")),
        ("30  2 * * *", "03-28T12:00", Some("03-28T01:00")),
        ("0 9 * * *", "03-27T12:00", None),
        ("30 2 * * *", "03-27T13:00", None),
        ("30 2 * * *", "03-28T13:00", None),
        ("30 2 * * *", "10-31T00:45", Some("10-31T00:30")),
        ("30 2 * * *", "10-31T01:45", None),
        ("0 9 * * *", "11-02T12:00", None),
        ("0 9 * * *", "11-03T08:10", Some("11-03T08:00")),
    ] {
        configure(&project, "", cron);
        assert_eq!(drain(&project, time).code, 0);
        expected.extend(occurrence);
        assert_eq!(occurrences(&project), expected, "{cron} at {time}");
    }
    let event = &events(&project)[0];
    assert_eq!(
        json!([event["topic"], event["key"], event["payload"], event["headers"]]),
        json!(["tasks", "report", { "args": [7], "day": "2038-01-02" }, { "occurrence": "2038-03-27T01:30:00Z" }])
    );
    assert!(at(&project, "11-03T09:00", &["status"]).says("2038-11-04T08:00:00Z\n"));
    assert!(at(&project, "11-06T09:00", &["status"]).says("2038-11-06T08:00:00Z (due)"));
    for (time, is_warned) in [("11-02T09:00", false), ("11-02T07:00", true)] {
        assert_eq!(drain(&project, time).says("a new name starts afresh"), is_warned);
        assert_eq!(at(&project, time, &["status", "--json"]).says("a new name starts afresh"), is_warned);
    }
}

#[test]
fn a_copy_enqueues_nothing_until_it_is_adopted_and_then_repeats_the_id() {
    let (project, copy) = (project_with_schedule("", "0 9 * * *"), Project::new());
    drain(&project, "01-01T00:00");
    project.good(&["backup", "--database", "shop.db", copy.path("shop.db").to_str().unwrap()]);
    configure(&copy, "", "0 9 * * *");
    drain(&project, "01-01T12:00");
    assert_ne!(drain(&copy, "01-01T12:00").code, 0);
    assert!(copy.column::<i64>("shop.db", "SELECT seq FROM litepost_outbox").is_empty());
    copy.good(&["adopt"]);
    drain(&copy, "01-01T13:00");
    assert_eq!(events(&copy)[0]["id"], events(&project)[0]["id"]);
}

#[test]
fn a_full_outbox_delays_the_occurrence_and_fails_the_run() {
    let project = project_with_schedule("max_pending = 1", "0 9 * * *");
    drain(&project, "01-01T00:00");
    project.good(&["pause", "shop.log"]);
    project.good(&["enqueue", "--database", "shop.db", "--topic", "other", "--payload", "{}"]);
    let answer = drain(&project, "01-01T12:00");
    assert!(answer.code == 1 && answer.says("the outbox is full"), "{answer:?}");
    project.good(&["resume", "shop.log"]);
    assert_eq!((drain(&project, "01-01T13:00").code, occurrences(&project)), (0, vec!["01-01T08:00".to_owned()]));
}

#[test]
fn the_drain_of_a_supervisor_enqueues_nothing() {
    let project = project_with_schedule("", "0 9 * * *");
    drain(&project, "01-01T00:00");
    let answer = at(&project, "01-01T12:00", &["run", "--supervised", "--until-idle", "--timeout", "60s"]);
    assert_eq!((answer.code, events(&project)), (0, vec![]), "{answer:?}");
}

#[test]
fn mistakes_are_refused() {
    let (project, good) = (Project::new(), "cron = '@daily'\ntopic = 't'");
    for (outbox, keys, error) in [
        ("db_dir = 'data'", good, "cannot be used with db_dir"),
        ("database = '*.db'", good, "cannot be used with a pattern"),
        ("database = 'a.db'", "topic = 't'", "has no cron"),
        ("database = 'a.db'", "cron = '@daily'", "has no topic"),
        ("database = 'a.db'", "cron = '61 * * * *'\ntopic = 't'", "expected a cron expression"),
        ("database = 'a.db'", "cron = '0 0 0 * * * 2040'\ntopic = 't'", "expected a cron expression"),
        ("database = 'a.db'", "cron = '0 0 30 2 *'\ntopic = 't'", "no date matches"),
        ("database = 'a.db'", "cron = '@daily'\ntopic = '$litepost.rows'", "reserved"),
        ("database = 'a.db'", &format!("{good}\ntime_zone = 'Berlin'"), "is not a time zone"),
        ("database = 'a.db'", &format!("{good}\npayload = {{ n = nan }}"), "that JSON can hold"),
    ] {
        project.configure(&format!("[app.shop]\n{outbox}\n{SINK}\n[app.shop.recurring.r]\n{keys}"));
        let said = project.bad(1, &["check"]);
        assert!(said.contains(error), "{said}");
    }
    project
        .configure(&format!("[app.shop]\ndatabase = 'a.db'\n{SINK}\ntopics = ['u']\n[app.shop.recurring.r]\n{good}"));
    assert!(project.litepost(&["check"]).says("no destination takes the topic of app.shop.recurring.r"));
}

/// Appends lines to the configuration, which ends with the recurring event's table.
fn append(project: &Project, lines: &str) {
    project.configure(&format!("{}\n{lines}", project.read("litepost.toml")));
}

#[test]
fn wait_for_makes_up_for_an_outage_of_its_destination_with_one_occurrence() {
    const WAIT: &str = "wait_for = 'log'\n[app.shop.sink.other]\ntype = 'file'\nconnection.path = 'other.jsonl'";
    for (pause, expected) in [
        (&["shop.log"][..], &["01-01T08:00", "01-04T09:00"][..]),
        (&["shop.log", "--key", "report"], &["01-01T08:00", "01-04T09:00"]),
        (&["shop.other"], &["01-01T08:00", "01-03T09:00", "01-04T09:00"]),
    ] {
        let project = project_with_schedule("", "0 9 * * *");
        append(&project, WAIT);
        drain(&project, "01-01T00:00");
        project.good(&[&["pause"], pause].concat());
        drain(&project, "01-01T12:00");
        configure(&project, "", "0 10 * * *");
        append(&project, WAIT);
        drain(&project, "01-02T12:00");
        drain(&project, "01-03T12:00");
        let status = at(&project, "01-03T13:00", &["status"]);
        let last = expected[expected.len() - 2];
        assert!(status.says(&format!("shop.report: the last occurrence was 2038-{last}")), "{status:?}");
        assert_eq!(
            status.says("shop.report: waits until shop.log has settled event 1"),
            pause[0] == "shop.log",
            "{status:?}"
        );
        project.good(&[&["resume"], pause].concat());
        assert_eq!(drain(&project, "01-04T12:00").code, 0);
        assert_eq!(occurrences(&project), expected, "{pause:?}");
    }
}

#[test]
fn wait_for_names_a_destination_that_takes_the_topic() {
    for (name, error) in [("nobody", "no such destination"), ("other", "does not take the topic")] {
        let project = project_with_schedule("", "@daily");
        append(&project, &format!("wait_for = '{name}'\n[app.shop.sink.other]\ntype = 'stdout'\ntopics = ['other']"));
        let said = project.bad(1, &["check"]);
        assert!(said.contains(error) && said.contains("write \"log\""), "{said}");
    }
}

#[test]
fn a_disabled_schedule_writes_nothing_and_catches_up_once() {
    let project = project_with_schedule("", "0 9 * * *");
    drain(&project, "01-01T00:00");
    configure(&project, "", "0 10 * * *");
    append(&project, "enabled = '${RUN_SCHEDULES:-true}'");
    project.write(".env", "RUN_SCHEDULES=false");
    assert_eq!((drain(&project, "01-03T12:00").code, events(&project)), (0, vec![]));
    assert!(project.good(&["status"]).contains("disabled"));
    configure(&project, "", "0 9 * * *");
    drain(&project, "01-03T13:00");
    assert_eq!(occurrences(&project), ["01-03T08:00"]);
}

#[test]
fn an_independent_copy_skips_the_originals_due_occurrence() {
    let (project, copy) = (project_with_schedule("", "0 9 * * *"), Project::new());
    drain(&project, "01-01T00:00");
    project.good(&["backup", "--database", "shop.db", copy.path("shop.db").to_str().unwrap()]);
    configure(&copy, "on_copy = 'new'", "0 9 * * *");
    drain(&copy, "01-05T12:00");
    drain(&copy, "01-06T12:00");
    assert_eq!(occurrences(&copy), ["01-06T08:00"]);
}

#[test]
fn a_pasted_expression_gets_advice() {
    let project = project_with_schedule("", "@daily");
    for (cron, code, advice) in [
        ("0 6 */2 * MON", 0, None),
        ("0 0 6 1-7 * */7", 0, None),
        ("0 6 */2 * +MON", 0, None),
        ("0 6 1-31/2 * MON", 0, None),
        ("0 6 */2 * ?", 0, None),
        ("0 0 */6 * * MON#1", 0, None),
        ("@every 5m", 1, Some("*/5 * * * *")),
        ("0 9 * *", 1, Some("five fields")),
        ("CRON_TZ=Europe/Berlin 0 9 * * *", 1, Some("set `time_zone`")),
    ] {
        configure(&project, "", cron);
        let answer = project.litepost(&["check", "--strict"]);
        assert!(
            answer.code == code && advice.map_or(!answer.says("warning"), |text| answer.says(text)),
            "{cron}: {answer:?}"
        );
    }
}

mod system {

    use super::*;

    #[test]
    fn a_waiting_schedule_is_logged_once_and_its_gauge_is_in_the_past() {
        let project = project_with_schedule("", "0 9 * * *");
        append(&project, "wait_for = 'log'");
        drain(&project, "01-01T00:00");
        project.good(&["pause", "shop.log"]);
        drain(&project, "01-01T12:00");
        set_clock(&project, "01-03T12:00");
        let mut relay = Relay::spawn(command(&project, &["run", "--admin", "127.0.0.1:0"])).listening();
        let logged = |relay: &Relay, text| relay.log().matches(text).count();
        let gauge = |relay: &mut Relay| {
            let name = "litepost_recurring_next_timestamp_seconds{recurring=\"shop.report\"} ";
            let seconds =
                relay.get("/metrics").1.lines().find_map(|line| Some(line.strip_prefix(name)?.parse().unwrap()));
            seconds.map(|seconds| Timestamp::from_second(seconds).unwrap().to_string())
        };
        relay.until("the schedule waits", |relay| logged(relay, "waits for its last occurrence") > 0);
        assert_eq!(gauge(&mut relay).unwrap(), "2038-01-03T08:00:00Z");
        project.good(&["resume", "shop.log"]);
        relay.until("it continues", |relay| {
            occurrences(&project) == ["01-01T08:00", "01-03T08:00"] && logged(relay, "enqueued a recurring") == 1
        });
        assert_eq!(gauge(&mut relay).unwrap(), "2038-01-04T08:00:00Z");
        assert_eq!(logged(&relay, "waits for its last occurrence"), 1);
        project.configure(&format!("[app.shop]\ndatabase = 'shop.db'\n{SINK}"));
        project.good(&["reload"]);
        assert_eq!(gauge(&mut relay), None);
    }

    #[test]
    fn run_now_is_refused_by_a_full_outbox_and_by_a_copy() {
        let (project, copy) = (project_with_schedule("max_pending = 1", "0 0 29 2 *"), Project::new());
        project.good(&["run", "--until-idle"]);
        project.good(&["backup", "--database", "shop.db", copy.path("shop.db").to_str().unwrap()]);
        configure(&copy, "", "0 0 29 2 *");
        project.good(&["pause", "shop.log"]);
        project.good(&["enqueue", "--topic", "other", "--payload", "{}"]);
        for (project, error) in [(&project, "the outbox is full"), (&copy, "the outbox is a copy")] {
            let mut relay = project.relay();
            for body in [r#"{"name": "report"}"#, r#"{"name": "shop.report", "dry_run": true}"#] {
                let (_, response) = relay.request("POST", "/api/recurring/run", body);
                assert!(response.contains(error), "{response}");
            }
            assert!(!project.good(&["audit"]).contains("run recurring"));
        }
    }

    #[test]
    fn a_reload_adds_a_name_and_its_occurrence_ends_sleep() {
        let project = project_with_schedule("sleep = '1h'", "0 9 * * *");
        project.configure(&format!("[app.shop]\ndatabase = 'shop.db'\nsleep = '1h'\n{SINK}"));
        set_clock(&project, "01-01T00:00");
        let mut relay = Relay::spawn(command(&project, &["run", "--admin", "127.0.0.1:0"])).listening();
        let count = |sql| project.column::<i64>("shop.db", sql)[0];
        configure(&project, "sleep = '1h'", "0 9 * * *");
        assert!(!project.good(&["reload"]).contains("restarted"));
        relay.until("the name is stored", |_| {
            count("SELECT count(*) FROM litepost_meta WHERE name = 'recurring:report'") == 1
        });
        relay.until("the relay sleeps", |_| count("SELECT count(*) FROM litepost_cursor WHERE owner IS NULL") == 1);
        set_clock(&project, "01-01T08:00");
        relay.until("the occurrence is delivered", |_| occurrences(&project) == ["01-01T08:00"]);
    }
}
