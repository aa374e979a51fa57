//! The lists, previews, findings and log lines that name a job.

use serde_json::json;

use super::{JobQueue, assert_contains, on_both_stores, preview, squeeze};

on_both_stores!(a_job_without_a_key_is_not_called_a_key);

fn a_job_without_a_key_is_not_called_a_key(queue: &JobQueue) {
    queue.enqueue(2, "bad_sync");
    queue.schedule(1, "remind");
    let mut relay = queue.project.relay();
    queue.until_status(&mut relay, &json!({ "blocked_keys": 2 }));

    assert_contains(&queue.project.good(&["status"]), &["the destination has 2 failing events: "]);
    assert_contains(&queue.project.good(&["where", "1"]), &["shop.jobs: blocked (backoff): it failed 1 time"]);
    assert_contains(&relay.get("/").1, &["has 2 failing events<", "Types: bad_sync (2)<"]);
    assert_contains(&relay.get("/blocked").1, &["<h2>2 failing events<"]);
    for path in ["/", "/blocked", "/destinations/0/shop.jobs"] {
        let page = relay.get(path).1.to_lowercase();
        assert!(!page.contains("blocked key") && !page.contains("errors differ"), "{page}");
    }

    queue.enqueue_with_key(1, "bad_charge", "order");
    queue.enqueue_with_key(1, "ship", "order");
    queue.enqueue(1, "fatal");
    queue.until_status(&mut relay, &json!({ "blocked_keys": 3, "pending": 5, "dead": 1 }));

    let summary = "has 1 blocked key and 2 failing events";
    assert_contains(&queue.project.good(&["status"]), &[summary]);
    assert_contains(&queue.project.good(&["where", "5"]), &["key \"order\" is waiting for event 4"]);
    assert_contains(
        &relay.get("/").1,
        &[summary, "Types: bad_sync (2), bad_charge (1)<", "The errors differ", "Types: fatal (1)<"],
    );
}

#[test]
fn scheduled_events_get_a_column_and_are_listed_with_their_type() {
    let queue = JobQueue::in_sqlite();
    queue.project.good(&["run", "--until-idle"]);
    assert!(!queue.project.good(&["status"]).contains("SCHEDULED"));

    queue.schedule(3, "shop.reminders.send_the_weekly_reminder");
    queue.project.good(&["run", "--until-idle"]);
    assert_contains(
        &squeeze(&queue.project.good(&["status"])),
        &[
            "DESTINATION STATE PENDING OLDEST BLOCKED DEAD DELIVERED SCHEDULED\nshop.jobs no relay running 3 - 0 0 0 3\n",
        ],
    );
    assert_contains(
        &squeeze(&queue.project.good(&["scheduled"])),
        &["KEY DUE TYPE\n1 shop.jobs jobs - 2100-01-01 00:00:00.000Z shop.reminders.send_the_weekly_reminder\n"],
    );
}

#[test]
fn the_log_and_the_previews_name_the_jobs() {
    let queue = JobQueue::in_sqlite();
    queue.enqueue(2, "fatal_charge");
    queue.enqueue(1, "fatal_refund");
    queue.enqueue(1, "bad_sync");
    let mut relay = queue.project.relay();
    queue.until_status(&mut relay, &json!({ "dead": 3, "blocked_keys": 1 }));

    for (message, kind) in [("event rejected; retrying", "bad_sync"), ("event became a dead letter", "fatal_refund")] {
        relay.until(message, |relay| {
            relay.records().iter().any(|line| line["message"] == message && line["type"] == kind)
        });
    }

    for action in ["replay", "discard"] {
        let types = "fatal_charge (2), fatal_refund (1)";
        assert_contains(&queue.project.good(&["dead", action, "--same-error-as", "1", "--dry-run"]), &[types]);
        assert_contains(&preview(&mut relay, &format!("dead/{action}"), "same_error_as=1"), &[types]);
    }
}
