//! The series by type, the gauge of dead letters, and the latency of a delayed job.

use litepost_testkit::cli::Relay;
use serde_json::json;

use super::{JobQueue, get_json, on_both_stores};

on_both_stores!(the_gauge_of_dead_letters_counts_only_open_ones);

/// The values of the series whose lines contain all of `parts`.
fn values(relay: &mut Relay, parts: &[&str]) -> Vec<f64> {
    let metrics = relay.get("/metrics").1;
    let lines = metrics.lines().filter(|line| !line.starts_with('#') && parts.iter().all(|part| line.contains(part)));
    lines.map(|line| line.rsplit_once(' ').unwrap().1.parse().unwrap()).collect()
}

#[track_caller]
fn assert_total(relay: &mut Relay, parts: &[&str], expected: u32) {
    let values = values(relay, parts);
    assert!(
        !values.is_empty() && (values.iter().sum::<f64>() - f64::from(expected)).abs() < 0.5,
        "{parts:?}: {values:?}"
    );
}

fn the_gauge_of_dead_letters_counts_only_open_ones(queue: &JobQueue) {
    queue.enqueue(1, "fatal");
    queue.schedule(2, "remind");
    let mut relay = queue.project.relay();
    queue.until_status(&mut relay, &json!({ "dead": 1, "scheduled": 2 }));
    queue.project.good(&["skip", "shop.jobs", "--all"]);
    queue.until_status(&mut relay, &json!({ "dead": 3 }));

    assert_total(&mut relay, &["litepost_dead_letters{"], 3);
    for (arguments, open_count) in [(["discard", "1"], 2), (["replay", "--all"], 0)] {
        queue.project.good(&[&["dead"], &arguments[..]].concat());
        assert_total(&mut relay, &["litepost_dead_letters{"], open_count);
    }
    assert_eq!(values(&mut relay, &["litepost_dead_letters{"]).len(), 6);
}

#[test]
fn the_gauge_of_a_removed_destination_clears() {
    let queue = JobQueue::in_sqlite();
    queue.enqueue(1, "fatal");
    let mut relay = queue.project.relay();
    queue.until_status(&mut relay, &json!({ "dead": 1 }));
    let series = ["litepost_dead_letters{destination=\"shop.jobs\""];
    assert_total(&mut relay, &series, 1);

    queue.project.configure("[app.shop]\ndatabase = 'shop.db'\n[app.shop.sink.log]\ntype = 'stdout'\ntopics = ['log']");
    queue.project.good(&["reload"]);
    assert_total(&mut relay, &series, 1);

    queue.project.good(&["dead", "discard", "--all"]);
    assert_total(&mut relay, &series, 0);
}

#[test]
fn calls_are_counted_by_type_with_a_limited_number_of_labels() {
    let queue = JobQueue::in_sqlite();
    queue.enqueue(3, "mail");
    queue.enqueue(2, "bad_sync");
    let mut relay = queue.project.relay();
    queue.until_status(&mut relay, &json!({ "delivered": 3, "blocked_keys": 2 }));

    let attempts = "litepost_type_attempts_total{destination=\"shop.jobs\"";
    assert_total(&mut relay, &[attempts, "type=\"mail\",outcome=\"delivered\""], 3);
    assert_total(&mut relay, &[attempts, "type=\"mail\",outcome=\"failed\""], 0);
    assert_total(&mut relay, &[attempts, "type=\"bad_sync\",outcome=\"failed\""], 2);
    assert_total(&mut relay, &["litepost_type_duration_seconds_count{", "type=\"mail\""], 3);
    let mail = get_json(&mut relay, "/api/types")["types"][1].take();
    assert!(mail["type"] == "mail" && mail["running"] == 0 && mail["mean_ms"].as_f64().unwrap() > 0.0, "{mail}");

    queue.enqueue(110, "order.' || n || '.placed");
    queue.until_status(&mut relay, &json!({ "delivered": 113 }));
    assert_eq!(values(&mut relay, &[attempts, "outcome=\"delivered\""]).len(), 101);
    assert_total(&mut relay, &[attempts, "type=\"(other)\""], 12);
}

#[test]
fn latency_starts_when_an_event_is_due() {
    const DAY_SECONDS: f64 = 86_400.0;
    let queue = JobQueue::in_sqlite();
    let mut relay = queue.project.relay();

    // The first waited a day for its time. The second was written a day after its time.
    for (delivered_count, times) in [(1, "unixepoch() - 86400, unixepoch()"), (2, "unixepoch(), unixepoch() - 86400")] {
        queue.execute(&format!(
            "INSERT INTO litepost_outbox (topic, type, payload, created_at, deliver_after) VALUES ('jobs', 'remind', '{{}}', {times})"
        ));
        queue.until_status(&mut relay, &json!({ "delivered": delivered_count }));

        assert_total(&mut relay, &["litepost_commit_to_ack_seconds_count{"], delivered_count);
        let seconds = values(&mut relay, &["litepost_commit_to_ack_seconds_sum{"]);
        assert!(seconds[0] < DAY_SECONDS / 2.0, "{seconds:?}");
    }
}
