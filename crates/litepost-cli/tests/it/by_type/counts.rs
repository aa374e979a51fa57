//! The table by type: `status --by-type`, `/api/types` and the destination's page.

use litepost_testkit::cli::Project;
use serde_json::json;

use super::{FAR_FUTURE, JobQueue, assert_contains, counts_by_type, get_json, on_both_stores, squeeze};

on_both_stores!(
    each_event_counts_under_its_own_type,
    events_count_before_any_relay_has_run,
    a_read_stops_at_its_limit_and_says_so,
);

fn each_event_counts_under_its_own_type(queue: &JobQueue) {
    queue.configure("ordering = 'keyed'\nlanes = 2");
    queue.schedule(4, "remind");
    queue.enqueue(2, "bad_sync");
    queue.enqueue_with_key(1, "bad_charge", "order");
    queue.enqueue(5, "mail");
    queue.enqueue_with_key(3, "ship", "order");
    queue.insert(2, "other", "audit", "'order'", "NULL");
    queue.enqueue(3, "fatal");
    let mut relay = queue.project.relay();
    queue.until_status(&mut relay, &json!({ "delivered": 5, "dead": 3, "scheduled": 4, "pending": 10 }));
    queue.project.good(&["cancel", "--seq", "1"]);
    queue.project.good(&["dead", "discard", "1"]);

    let mut expected = json!({
        "bad_sync": [0, 0, 2, 0], "bad_charge": [0, 0, 1, 0], "ship": [3, 0, 0, 0], "remind": [0, 3, 0, 0], "fatal": [0, 0, 0, 2],
    });
    assert_eq!(queue.counts(), expected);
    let response = get_json(&mut relay, "/api/types?destination=shop.jobs");
    assert_eq!((counts_by_type(&response), &response["partial"]), (expected.clone(), &json!(false)));
    assert_eq!(relay.get("/api/types?destination=shop.typo").0, 404);
    assert_contains(
        &squeeze(&queue.project.good(&["status", "--by-type"])),
        &["DESTINATION TYPE WAITING SCHEDULED FAILING DEAD\nshop.jobs bad_sync 0 0 2 0\n", "shop.jobs ship 3 0 0 0\n"],
    );
    assert_contains(
        &relay.get("/destinations/0/shop.jobs").1,
        &["&amp;type=ship\">ship<", "&amp;destination=shop.jobs&amp;type=fatal\">2<", "this relay's calls"],
    );
    assert_eq!(relay.terminate(), Some(0));

    // One reminder becomes overdue while no relay runs, and more events arrive. In PostgreSQL they stay in the intake.
    queue.execute("UPDATE litepost_blocked SET next_attempt = 1 WHERE first_seq = 2");
    queue.enqueue_with_key(2, "ship", "order");
    queue.insert(1, "jobs", "digest", "NULL", "1700000000");
    queue.schedule(2, "digest");
    queue.insert(1, "other", "audit", "NULL", "NULL");
    let cancelled_job = ["--topic", "jobs", "--type", "digest", "--id", "unwanted", "--deliver-after", FAR_FUTURE];
    queue.project.good(&[&["enqueue", "--payload", "{}"], &cancelled_job[..]].concat());
    queue.execute("INSERT INTO litepost_relay_cancel (id) VALUES ('unwanted')");

    expected["remind"] = json!([1, 2, 0, 0]);
    expected["ship"] = json!([5, 0, 0, 0]);
    expected["digest"] = json!([1, 2, 0, 0]);
    assert_eq!(queue.counts(), expected);

    // This command moves the intake into the log.
    queue.project.good(&["tail"]);
    assert_eq!(queue.counts(), expected);
}

fn events_count_before_any_relay_has_run(queue: &JobQueue) {
    assert_contains(&queue.project.good(&["status", "--by-type"]), &["no type has a pending event or a dead letter"]);

    queue.enqueue(2, "mail");
    queue.enqueue(1, "");
    queue.schedule(1, "mail");
    queue.insert(1, "other", "audit", "NULL", "NULL");
    assert_eq!(queue.counts(), json!({ "mail": [2, 1, 0, 0], "": [1, 0, 0, 0] }));
    assert_eq!(queue.project.json(&["status"]).get("types"), None);
}

fn a_read_stops_at_its_limit_and_says_so(queue: &JobQueue) {
    queue.project.good(&["run", "--until-idle"]);
    queue.project.good(&["pause", "shop.jobs"]);
    queue.enqueue(10_000, "mail");
    queue.project.good(&["tail"]);
    let mut relay = queue.project.relay();

    let response = get_json(&mut relay, "/api/types");
    assert_eq!(
        (counts_by_type(&response), &response["partial"]),
        (json!({ "mail": [10_000, 0, 0, 0] }), &json!(false))
    );

    queue.enqueue(1, "export");
    queue.project.good(&["tail"]);
    let response = get_json(&mut relay, "/api/types");
    assert_eq!((counts_by_type(&response), &response["partial"]), (json!({ "mail": [10_000, 0, 0, 0] }), &json!(true)));
    assert_contains(&relay.get("/destinations/0/shop.jobs").1, &["Counting stopped after 10,000 rows"]);
    assert_eq!(queue.counts(), json!({ "mail": [10_000, 0, 0, 0], "export": [1, 0, 0, 0] }));
}

#[test]
fn events_that_a_long_call_has_let_pass_do_not_hide_the_backlog() {
    let queue = JobQueue::in_sqlite();
    queue.project.good(&["run", "--until-idle"]);
    queue.project.good(&["pause", "shop.jobs"]);
    queue.enqueue(1, "export");
    queue.enqueue(10_001, "done");
    queue.enqueue(2, "mail");
    queue.execute("UPDATE litepost_cursor SET acked_above = '2-10002'");

    let response = get_json(&mut queue.project.relay(), "/api/types");
    assert_eq!(counts_by_type(&response), json!({ "export": [1, 0, 0, 0], "mail": [2, 0, 0, 0] }));
    assert_eq!(response["partial"], false);
}

#[test]
fn events_behind_a_blocked_key_count_after_pruning() {
    let queue = JobQueue::in_sqlite();
    queue.enqueue_with_key(1, "bad_charge", "order");
    queue.enqueue_with_key(2, "ship", "order");
    queue.enqueue(3, "mail");
    queue.project.litepost(&["run", "--until-idle"]);
    queue.project.good(&["prune", "--now"]);

    assert_eq!(queue.project.column::<i64>("shop.db", "SELECT count(*) FROM litepost_aside"), [3]);
    assert_eq!(queue.counts(), json!({ "bad_charge": [0, 0, 1, 0], "ship": [2, 0, 0, 0] }));
}

#[test]
fn types_stay_text_and_their_number_is_limited() {
    let queue = JobQueue::in_sqlite();
    queue.project.good(&["run", "--until-idle"]);
    queue.project.good(&["pause", "shop.jobs"]);
    queue.enqueue(2, "<b>\u{1b}[2J&");
    queue.enqueue(120, "order.' || n || '.placed");
    let mut relay = queue.project.relay();

    let response = get_json(&mut relay, "/api/types");
    assert_eq!((response["types"].as_array().unwrap().len(), &response["omitted_types"]), (100, &json!(21)));
    let page = relay.get("/destinations/0/shop.jobs").1;
    assert_contains(&page, &["type=%3Cb%3E%1B%5B2J%26\">&lt;b&gt;", "And 21 more types"]);
    assert_contains(&queue.project.good(&["status", "--by-type"]), &["<b>\\u{1b}[2J&", "shop.jobs: 21 more types"]);
    assert_eq!(queue.counts().as_object().unwrap().len(), 121);
}

#[test]
fn the_command_sums_the_files_of_a_pattern_and_the_api_covers_one() {
    let project = Project::with_config(
        "[app.shop]\ndatabase = '*.db'\n[app.shop.sink.jobs]\ntype = 'file'\nconnection.path = 'jobs.jsonl'",
    );
    for (file, kind) in [("a.db", "mail"), ("b.db", "mail"), ("b.db", "export")] {
        project.good(&["migrate", "--create", "--database", file]);
        let job = ["--topic", "jobs", "--type", kind, "--payload", "{}", "--deliver-after", FAR_FUTURE];
        project.good(&[&["enqueue", "--database", file], &job[..]].concat());
    }
    project.good(&["run", "--until-idle"]);

    for selection in [&[][..], &["--database", "*.db"]] {
        let status = project.json(&[&["status", "--by-type"], selection].concat());
        assert_eq!(counts_by_type(&status), json!({ "mail": [0, 2, 0, 0], "export": [0, 1, 0, 0] }));
    }
    assert_eq!(counts_by_type(&get_json(&mut project.relay(), "/api/types?file=0")), json!({ "mail": [0, 1, 0, 0] }));
}
