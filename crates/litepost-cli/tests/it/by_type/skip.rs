//! Selecting events by type: `skip`, its route and its form, and `tail`.

use serde_json::{Value, json};

use super::{JobQueue, assert_contains, on_both_stores, preview};

on_both_stores!(a_skip_takes_the_pending_events_of_one_type, tail_shows_one_type);

fn a_skip_takes_the_pending_events_of_one_type(queue: &JobQueue) {
    queue.enqueue(1, "sync");
    queue.enqueue_with_key(1, "bad_charge", "order");
    queue.enqueue_with_key(1, "sync", "order");
    queue.enqueue_with_key(1, "ship", "order");
    queue.schedule(1, "sync");
    let mut relay = queue.project.relay();
    queue.until_status(&mut relay, &json!({ "delivered": 1, "blocked_keys": 1, "scheduled": 1, "pending": 4 }));
    assert_eq!(relay.terminate(), Some(0));
    queue.enqueue(1, "sync_v2");
    queue.enqueue(2, "sync");

    let skipped =
        |arguments: &[&str]| queue.project.json(&[&["skip", "shop.jobs"], arguments].concat())["skipped"].take();
    assert_eq!(skipped(&["--type", "sync", "--dry-run"]), json!([3, 5, 7, 8]));
    let dry_run = ["skip", "shop.jobs", "--type", "sync", "--dry-run"];
    assert_contains(&queue.project.good(&dry_run), &["would skip 4 events (3 due, 1 scheduled)"]);
    assert_eq!(["due", "scheduled"].map(|name| queue.project.json(&dry_run)[name].take()), [3, 1]);
    assert_eq!(skipped(&["--type", "sync", "--key", "order", "--dry-run"]), json!([3]));
    assert_eq!(skipped(&["--t", "jobs", "--dry-run"]), json!([2, 3, 4, 5, 6, 7, 8]));
    for conflicting in ["--all", "3"] {
        assert_ne!(queue.project.litepost(&["skip", "shop.jobs", "--type", "sync", conflicting]).code, 0);
    }

    let unknown = queue.project.output(0, &["skip", "shop.jobs", "--type", "snyc"]);
    assert_contains(&unknown, &["nothing to skip", r#""bad_charge", "ship", "sync", "sync_v2""#]);

    assert_eq!(skipped(&["--type", "sync", "--up-to", "7"]), json!([3, 5, 7]));
    assert_eq!(skipped(&["--type", "bad_charge"]), json!([2]));
    assert_contains(&queue.project.json(&["audit"]).to_string(), &[r#""type":"sync""#]);

    queue.until_status(&mut queue.project.relay(), &json!({ "delivered": 4, "dead": 4, "pending": 0 }));
    assert_eq!(queue.counts(), json!({ "sync": [0, 0, 0, 3], "bad_charge": [0, 0, 0, 1] }));
}

fn tail_shows_one_type(queue: &JobQueue) {
    queue.enqueue(2, "sync");
    queue.enqueue(4_500, "mail");
    queue.enqueue_with_key(1, "sync", "order");
    queue.enqueue(1, "sync_v2");

    let positions = |arguments: &[&str]| -> Vec<Value> {
        let lines = queue.project.good(&[&["tail", "--json", "--type", "sync"], arguments].concat());
        lines.lines().map(|line| serde_json::from_str::<Value>(line).unwrap()["seq"].take()).collect()
    };
    assert_eq!(positions(&[]), [1, 2, 4_503]);
    assert_eq!(positions(&["--lines", "2"]), [2, 4_503]);
    assert_eq!(positions(&["--from", "2", "--lines", "1"]), [2]);
    assert_eq!(positions(&["--key", "order"]), [4_503]);
    assert_contains(&queue.project.output(0, &["tail", "--type", "snyc"]), &["no event matches", r#""mail", "sync""#]);
}

#[test]
fn the_api_and_the_dashboard_skip_by_type() {
    let queue = JobQueue::in_sqlite();
    queue.schedule(2, "sync");
    queue.schedule(1, "mail");
    let mut relay = queue.project.relay();
    queue.until_status(&mut relay, &json!({ "scheduled": 3 }));

    assert_contains(&relay.get("/destinations/0/shop.jobs").1, &["name=\"type\""]);
    let page = preview(&mut relay, "destinations/skip", "destination=shop.jobs&seqs=&topic=&key=&type=sync");
    assert_contains(
        &page,
        &["the events of type sync in", "nothing to do", "Skip the 2 scheduled events", "name=\"type\" value=\"sync\""],
    );

    let mut skip = |mut body: Value| {
        body["destination"] = "shop.jobs".into();
        let (status, text) = relay.request("POST", "/api/destinations/skip", &body.to_string());
        (status, serde_json::from_str::<Value>(&text).unwrap())
    };
    assert_eq!(skip(json!({ "type": "sync", "seqs": [3] })).0, 400);
    assert_eq!(skip(json!({ "type": "sync", "seqs": [] })).1["skipped"], json!([]));
    let (_, unknown) = skip(json!({ "type": "snyc" }));
    assert_eq!(unknown["skipped"], json!([]));
    assert_contains(unknown["warnings"][0].as_str().unwrap(), &[r#""mail", "sync""#]);
    assert_eq!(skip(json!({ "type": "sync", "up_to": 1 })).1["skipped"], json!([1]));
    assert_eq!(skip(json!({ "type": "sync", "all": true })).1["skipped"], json!([2]));
}
