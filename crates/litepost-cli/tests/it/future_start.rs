//! A new destination whose `start` is in the future gets the events from that time on.

use litepost_testkit::cli::Project;

/// 2100-01-01, in seconds.
const START: i64 = 4_102_444_800;

fn config(start: &str) -> String {
    format!(
        "[app.shop]\ndatabase = 'shop.db'\nretain = '7d'\nstart = {start}\n\
         [app.shop.db.copy]\ntype = 'sqlite'\ntables = ['t']\nlanes = 3\nconnection.path = 'copy.sqlite'\n\
         [app.shop.sink.audit]\ntype = 'file'\ntopics = ['t']\nconnection.path = 'events.jsonl'\n"
    )
}

fn registered(start: &str) -> Project {
    let project = Project::with_config(&config(start));
    project.execute("copy.sqlite", "CREATE TABLE t (id)");
    project.good(&["migrate"]);
    project.good(&["run", "--until-idle"]);
    project
}

/// Writes the statement for the row `id`, at `seconds` after [`START`].
fn enqueue(project: &Project, id: i64, seconds: i64) {
    let insert = "INSERT INTO litepost_outbox (topic, type, key, payload, created_at) VALUES ('t', 'sql', ?1, ?2, ?3)";
    let payload = format!(r#"{{"sql": "INSERT INTO t VALUES (?)", "args": [{id}]}}"#);
    project.database("shop.db").execute(insert, (id.to_string(), payload, (START + seconds) * 1_000)).unwrap();
}

fn deliver(project: &Project) -> Vec<i64> {
    project.good(&["run", "--until-idle"]);
    let rows = project.column("copy.sqlite", "SELECT id FROM t ORDER BY id");
    assert_eq!(project.json_lines("events.jsonl").len(), rows.len());
    project.good(&["verify", "--remote"]);
    rows
}

#[test]
fn earlier_events_are_passed_over_across_restarts() {
    let project = registered("2100-01-01T00:00:00Z");
    enqueue(&project, 1, -9);
    enqueue(&project, 2, -8);
    assert_eq!(deliver(&project), [0; 0]);

    // From the first event that is not earlier, even one of a slower clock is delivered.
    for (id, seconds) in [(3, -1), (4, 0), (5, -1), (6, 1)] {
        enqueue(&project, id, seconds);
    }
    assert_eq!(deliver(&project), [4, 5, 6]);

    enqueue(&project, 7, 2);
    enqueue(&project, 8, -1);
    assert_eq!(deliver(&project), [4, 5, 6, 7, 8]);

    assert_eq!(project.column::<i64>("shop.db", "SELECT DISTINCT start_after FROM litepost_cursor"), [3]);
    let history = project.good(&["where", "3"]);
    assert!(!history.contains("delivered"), "{history}");
}

#[test]
fn a_start_can_be_moved_until_it_has_come() {
    let project = registered("2099-01-01T00:00:00Z");
    project.configure(&config("2100-01-01T00:00:00Z"));
    enqueue(&project, 1, -1);
    assert_eq!(deliver(&project), [0; 0]);

    project.configure(&config("'now'"));
    enqueue(&project, 2, -1);
    assert_eq!(deliver(&project), [2]);
}

#[test]
fn a_future_start_takes_nothing_from_an_existing_destination() {
    let project = registered("'earliest'");
    enqueue(&project, 1, -1);
    project.configure(&config("2100-01-01T00:00:00Z"));
    assert_eq!(deliver(&project), [1]);
}

#[test]
fn a_reload_ends_the_wait() {
    let project = registered("2100-01-01T00:00:00Z");
    let mut relay = project.relay();
    relay.until_logged("earlier events are not delivered");
    project.configure(&config("'now'"));
    project.good(&["reload"]);

    enqueue(&project, 1, -1);
    relay.until("the row arrives", |_| project.column::<i64>("copy.sqlite", "SELECT id FROM t") == [1]);
}

#[test]
fn earlier_events_that_nobody_has_taken_are_kept() {
    let project = Project::with_config(
        "[app.shop]\ndatabase = 'shop.db'\n\
         [app.shop.sink.audit]\ntype = 'file'\nstart = 2100-01-01T00:00:00Z\nconnection.path = 'events.jsonl'\n",
    );
    project.good(&["migrate"]);
    project.good(&["run", "--until-idle"]);
    (1..=5).for_each(|id| enqueue(&project, id, -1));
    project.good(&["run", "--until-idle"]);
    project.good(&["prune", "--now"]);
    assert_eq!(project.column::<i64>("shop.db", "SELECT count(*) FROM litepost_unrouted"), [5]);

    project.configure(
        &(project.read("litepost.toml") + "[app.shop.sink.all]\ntype = 'file'\nconnection.path = 'all.jsonl'"),
    );
    project.good(&["run", "--until-idle"]);
    assert_eq!((project.json_lines("all.jsonl").len(), project.read("events.jsonl")), (5, String::new()));
}
