//! Finding and repairing what is stuck: lists, groups of dead letters, delivery states and large payloads.

use std::path::Path;

use reqwest::StatusCode;
use serde_json::{Value, json};

use super::actions::{number, post};
use super::{admin, get, outbox, served};

/// Runs `insert` with the table `c`, whose column `i` counts from 1 to `rows`.
fn fill(file: &Path, rows: u32, insert: &str) {
    let sql = format!("WITH RECURSIVE c(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM c WHERE i < {rows}) {insert}");
    rusqlite::Connection::open(file).unwrap().execute_batch(&sql).unwrap();
}

/// Adds events 3 to 9: 3 to 5 are blocked, 6 and 7 scheduled in reverse order, 8 and 9 unrouted.
fn stuck(file: &Path) {
    fill(
        file,
        7,
        "INSERT INTO litepost_outbox (topic, key, payload) SELECT 'orders', '<k' || (i + 2) || '>', '' FROM c",
    );
    let blocked = "INSERT INTO litepost_blocked SELECT 'shop.hook', 0, 'key', '<k' || (i + 2) || '>', i + 2, 1, \
                   iif(i > 3, 'scheduled', 'backoff'), 1, '422', 'vat_id is not valid', 1, 99999999999999 - i FROM c";
    fill(file, 5, blocked);
    fill(file, 2, "INSERT INTO litepost_unrouted (seq, topic, since) SELECT i + 7, 'orders', 5 FROM c");
    fill(file, 1, "UPDATE litepost_cursor SET acked = 9");
}

fn dead_letters(file: &Path, rows: u32, error: &str) {
    let columns = "destination, lane, reason, attempts, error, dead_at, seq, id, topic, type, payload, created_at";
    let values = format!("'shop.hook', 0, 'permanent', 1, {error}, i, 100 + i, 'id' || i, 'orders', '', '{{}}', 1");
    fill(file, rows, &format!("INSERT INTO litepost_dead ({columns}) SELECT {values} FROM c"));
}

async fn document(url: &str) -> Value {
    serde_json::from_str(&get(url).await.1).unwrap()
}

fn column(rows: &Value, name: &str) -> Value {
    rows.as_array().unwrap().iter().map(|row| row[name].clone()).collect()
}

#[tokio::test]
async fn stuck_events_are_listed_in_pages() {
    let folder = tempfile::tempdir().unwrap();
    let file = outbox(folder.path());
    stuck(&file);
    let base = served(admin(file, None, 60_000)).await;
    for (list, parameter, expected) in
        [("blocked", "cursor", vec![3, 4, 5]), ("scheduled", "cursor", vec![7, 6]), ("unrouted", "after", vec![8, 9])]
    {
        let mut query = String::new();
        for (at, seq) in expected.iter().enumerate() {
            let page = document(&format!("{base}/api/{list}?limit=1{query}")).await;
            assert_eq!(column(&page["events"], "key"), json!([format!("<k{seq}>")]), "{page}");
            assert_eq!(page["total"], expected.len());
            let next = &page[format!("next_{parameter}")];
            assert_eq!(next.is_null(), at + 1 == expected.len(), "{page}");
            query = format!("&{parameter}={}", next.to_string().trim_matches('"'));
        }
        let (_, page) = get(&format!("{base}/{list}")).await;
        assert!(page.contains(&format!("&lt;k{}&gt;", expected[0])), "{page}");
    }
    assert_eq!(get(&format!("{base}/api/blocked?cursor=x")).await.0, StatusCode::BAD_REQUEST);
    assert_eq!(get(&format!("{base}/api/blocked?destination=shop.typo")).await.0, StatusCode::NOT_FOUND);
    let (_, overview) = get(&format!("{base}/")).await;
    for text in ["has 3 blocked keys", "vat_id is not valid", "has 1 dead letter<", "has 2 unrouted events"] {
        assert!(overview.contains(text), "{text} is not in {overview}");
    }
    let (_, events) = get(&format!("{base}/events")).await;
    assert_eq!([">retrying<", ">scheduled<", ">dead letter<"].map(|state| events.matches(state).count()), [3, 2, 1]);
}

#[tokio::test]
async fn one_key_is_retried_and_the_others_keep_waiting() {
    let folder = tempfile::tempdir().unwrap();
    let file = outbox(folder.path());
    stuck(&file);
    let base = served(admin(file.clone(), None, 60_000)).await;
    for (field, value, status) in [
        ("key", json!("<k3>"), StatusCode::OK),
        ("seq", json!(5), StatusCode::OK),
        ("key", json!("typo"), StatusCode::CONFLICT),
        ("seq", json!(6), StatusCode::CONFLICT),
    ] {
        let (found, answer) =
            post(&base, "destinations/retry", &json!({ "destination": "shop.hook", field: value })).await;
        assert_eq!(found, status, "{answer}");
    }
    let due = "SELECT count(*) = 2 AND sum(first_seq IN (3, 5)) = 2 FROM litepost_blocked WHERE next_attempt < 9e13";
    assert_eq!(number(&file, due), 1);
}

#[tokio::test]
async fn dead_letters_are_grouped_by_error_and_a_group_is_handled_alone() {
    let folder = tempfile::tempdir().unwrap();
    let file = outbox(folder.path());
    dead_letters(&file, 5, "iif(i % 2, 'order ' || i || 'f-ab not found', 'no address')");
    let base = served(admin(file.clone(), None, 60_000)).await;
    let found = document(&format!("{base}/api/dead/groups")).await;
    assert_eq!(column(&found["groups"], "error"), json!(["order 5f-ab not found", "no address", "said no"]));
    assert_eq!((column(&found["groups"], "count"), &found["total"]), (json!([3, 2, 1]), &json!(6)));
    let group = json!({ "same_error_as": found["groups"][0]["dead_id"] });
    assert_eq!(column(&post(&base, "dead/replay", &group).await.1["replayed"], "dead_id"), json!([2, 4, 6]));
    assert_eq!(post(&base, "dead/discard", &group).await.1["discarded"], json!([]), "an empty group selects nothing");
    assert_eq!(post(&base, "dead/discard", &json!({ "same_error_as": 99 })).await.0, StatusCode::CONFLICT);
    let (_, answer) = post(&base, "dead/discard", &json!({ "same_error_as": 3 })).await;
    assert_eq!(column(&answer["discarded"], "dead_id"), json!([3, 5]));
}

#[tokio::test]
async fn a_large_payload_is_truncated_and_downloaded_whole() {
    let folder = tempfile::tempdir().unwrap();
    let file = outbox(folder.path());
    // The cut falls inside a character.
    let payload = format!("<html>.{}", "é".repeat(500_000));
    let connection = rusqlite::Connection::open(&file).unwrap();
    connection.execute("INSERT INTO litepost_outbox (topic, payload) VALUES ('t', ?1)", [&payload]).unwrap();
    connection.execute("UPDATE litepost_dead SET payload = ?1", [&payload]).unwrap();
    let base = served(admin(file, None, 60_000)).await;
    for path in ["/events/0/3", "/dead/0/1"] {
        let (_, page) = get(&format!("{base}{path}")).await;
        assert!(page.len() < 80_000 && page.contains("éé</pre>") && page.contains("Truncated"), "{path}");
        assert!(!page.contains("name=\"payload\""), "a truncated payload can be edited");
        let download = reqwest::get(format!("{base}{path}/payload")).await.unwrap();
        assert_eq!(download.headers()["content-type"], "application/octet-stream");
        assert_eq!(download.headers()["x-content-type-options"], "nosniff");
        assert!(download.headers()["content-disposition"].to_str().unwrap().starts_with("attachment;"));
        assert!(download.text().await.unwrap() == payload, "{path}");
    }
}

#[tokio::test]
async fn a_filter_with_an_unknown_name_lists_the_known_ones() {
    let folder = tempfile::tempdir().unwrap();
    let base = served(admin(outbox(folder.path()), None, 60_000)).await;
    let topic = r#"no stored event has the topic "x"; known values: "orders""#;
    let destination = r#"no outbox has the destination "x"; known values: "shop.hook""#;
    for (list, warning) in [
        ("events?topic=x", topic),
        ("events?key=x", r#"no stored event has the key "x"; known values: "k1", "k2""#),
        ("unrouted?topic=x", topic),
        ("dead?destination=x", destination),
        ("audit?destination=x", destination),
    ] {
        assert_eq!(document(&format!("{base}/api/{list}")).await["warnings"], json!([warning]), "{list}");
        let (status, page) = get(&format!("{base}/{list}")).await;
        assert!(status == StatusCode::OK && page.contains(&warning.replace('"', "&quot;")), "{page}");
    }
    assert_eq!(document(&format!("{base}/api/blocked?destination=x")).await["error"], destination);
    assert_eq!(document(&format!("{base}/api/audit?destination=shop.hook")).await, json!({ "audit": [] }));
}

#[tokio::test]
async fn a_time_in_a_body_may_be_a_number() {
    let folder = tempfile::tempdir().unwrap();
    let file = outbox(folder.path());
    fill(&file, 1, "UPDATE litepost_dead SET dead_at = 1700000000000");
    let base = served(admin(file, None, 60_000)).await;
    for (since, expected) in
        [(1_699_999_999_i64, json!([1])), (1_700_000_001, json!([])), (1_700_000_000_001, json!([]))]
    {
        let (_, answer) = post(&base, "dead/discard", &json!({ "since": since, "dry_run": true })).await;
        assert_eq!(column(&answer["discarded"], "dead_id"), expected, "{since}");
    }
}

#[tokio::test]
async fn a_scheduled_event_can_be_skipped() {
    let folder = tempfile::tempdir().unwrap();
    let file = outbox(folder.path());
    stuck(&file);
    let base = served(admin(file, None, 60_000)).await;
    let (_, page) = get(&format!("{base}/scheduled")).await;
    assert_eq!(page.matches("act/destinations/skip").count(), 2);
    assert!(page.contains(r#"name="seqs" value="6""#), "{page}");
    let (_, answer) = post(&base, "destinations/skip", &json!({ "destination": "shop.hook", "seqs": [6] })).await;
    assert_eq!(answer["skipped"], json!([6]), "{answer}");
}

mod system {
    use super::*;

    #[tokio::test]
    async fn pages_stay_small_with_many_rows_and_long_values() {
        let folder = tempfile::tempdir().unwrap();
        let file = outbox(folder.path());
        dead_letters(&file, 100_010, "replace(hex(zeroblob(i % 30)), '0', 'x')");
        dead_letters(&file, 1, "hex(zeroblob(500000))");
        let long = "INSERT INTO litepost_outbox (topic, key, payload) SELECT 't', hex(zeroblob(500000)), '' FROM c";
        fill(&file, 1, long);
        let base = served(admin(file, None, 60_000)).await;
        for path in ["/dead", "/dead?same_error_as=7", "/dead/0/100012", "/events", "/events/0/3"] {
            let (status, page) = get(&format!("{base}{path}")).await;
            assert!(status == StatusCode::OK && page.len() < 100_000, "{path}: {status}, {} bytes", page.len());
        }
        let (_, page) = get(&format!("{base}/dead")).await;
        assert!(page.contains("100,012 dead letters") && page.contains("among the newest 100,000"), "{page}");
        assert!(page.contains("before=99963"), "{page}");
    }
}

#[tokio::test]
async fn a_failed_event_that_blocks_nothing_is_not_shown_as_a_topic() {
    let folder = tempfile::tempdir().unwrap();
    let file = outbox(folder.path());
    fill(&file, 2, "INSERT INTO litepost_outbox (topic, payload) SELECT iif(i = 1, 'jobs', 'mail'), '' FROM c");
    let blocked = "INSERT INTO litepost_blocked SELECT 'shop.hook', 0, iif(i = 1, 'event', 'topic'), \
                   iif(i = 1, '3', 'mail'), i + 2, 1, 'backoff', 1, '422', 'no', 1, 1 FROM c";
    fill(&file, 2, blocked);

    let base = served(admin(file, None, 60_000)).await;
    let (_, page) = get(&format!("{base}/blocked")).await;
    let counts = ["topic jobs", "delays no other event", "topic mail"].map(|text| page.matches(text).count());
    assert_eq!(counts, [0, 1, 1], "{page}");
}

#[tokio::test]
async fn commands_are_code_and_the_users_backticks_are_text() {
    let folder = tempfile::tempdir().unwrap();
    let file = outbox(folder.path());
    fill(&file, 1, "INSERT INTO litepost_pause VALUES ('shop.hook', 'key', 'it''s `<b>', 1, 'ann', NULL)");
    fill(&file, 1, "UPDATE litepost_cursor SET state = 'open', state_error = 'try `litepost <i>`'");

    let base = served(admin(file, None, 60_000)).await;
    let (_, page) = get(&format!("{base}/")).await;
    for text in [
        "run <code>litepost dead list</code> to",
        r"<code>litepost resume shop.hook --key='it'\''s `&lt;b&gt;'</code>",
        "try `litepost &lt;i&gt;`",
    ] {
        assert!(page.contains(text), "{text} is not in {page}");
    }
}
