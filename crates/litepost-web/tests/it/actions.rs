//! What an operator does over HTTP: by the API, and by the dashboard's forms as a browser sends them.

use std::path::Path;

use reqwest::{Client, StatusCode, redirect};
use serde_json::{Value, json};

use super::{admin, get, outbox, served};

pub(super) async fn post(base: &str, deed: &str, body: &Value) -> (StatusCode, Value) {
    let client = Client::new();
    let answer = client.post(format!("{base}/api/{deed}")).header("x-litepost-actor", "ada").json(body).send().await;
    let answer = answer.unwrap();
    (answer.status(), answer.json().await.unwrap())
}

pub(super) fn number(file: &Path, sql: &str) -> i64 {
    rusqlite::Connection::open(file).unwrap().query_row(sql, [], |row| row.get(0)).unwrap()
}

async fn audit(base: &str) -> Value {
    serde_json::from_str(&get(&format!("{base}/api/audit")).await.1).unwrap()
}

#[tokio::test]
async fn a_blank_time_is_refused() {
    let folder = tempfile::tempdir().unwrap();
    let file = outbox(folder.path());
    let base = served(admin(file.clone(), None, 60_000)).await;
    for (field, blank) in [("until", ""), ("since", " ")] {
        let (status, answer) = post(&base, "dead/discard", &json!({ "destination": "shop.hook", field: blank })).await;
        assert_eq!(status, StatusCode::BAD_REQUEST, "{answer}");
    }
    assert_eq!(number(&file, "SELECT count(discarded_at) FROM litepost_dead"), 0);
}

#[tokio::test]
async fn a_dry_run_tells_and_does_nothing_and_the_deed_is_in_the_audit_log() {
    let folder = tempfile::tempdir().unwrap();
    let file = outbox(folder.path());
    let base = served(admin(file.clone(), None, 60_000)).await;
    let (status, answer) = post(&base, "dead/replay", &json!({ "ids": [1], "dry_run": true })).await;
    assert_eq!(
        (status, &answer["replayed"][0]["replayed_as"], &answer["dry_run"]),
        (StatusCode::OK, &json!(3), &json!(true))
    );
    assert_eq!(number(&file, "SELECT count(*) FROM litepost_outbox"), 2, "a dry run wrote");
    assert_eq!(audit(&base).await["audit"], json!([]));
    let (status, _) = post(&base, "dead/replay", &json!({ "ids": [1], "reason": "fixed" })).await;
    assert_eq!(status, StatusCode::OK);
    assert_eq!(number(&file, "SELECT count(*) FROM litepost_outbox WHERE only_for = 'shop.hook'"), 1);
    let deed = &audit(&base).await["audit"][0];
    assert_eq!((&deed["action"], &deed["actor"], &deed["reason"]), (&json!("replay"), &json!("ada"), &json!("fixed")));
    let (status, answer) = post(&base, "dead/replay", &json!({ "ids": [1] })).await;
    assert_eq!(status, StatusCode::CONFLICT, "{answer}");
    let journeys: Value = serde_json::from_str(&get(&format!("{base}/api/timeline/0/1")).await.1).unwrap();
    assert_eq!(journeys["destinations"][0]["standing"], "replayed");
    assert_eq!(journeys["destinations"][0]["moments"][1]["what"], "replayed");
    let journeys: Value = serde_json::from_str(&get(&format!("{base}/api/timeline/0/2")).await.1).unwrap();
    assert_eq!(journeys["destinations"][0]["standing"], "waiting");
}

#[tokio::test]
async fn an_edit_answers_with_the_difference_and_sends_the_new_body() {
    let folder = tempfile::tempdir().unwrap();
    let file = outbox(folder.path());
    let base = served(admin(file.clone(), None, 60_000)).await;
    let (status, answer) = post(&base, "dead/edit", &json!({ "dead_id": 1, "payload": "{}" })).await;
    assert_eq!((status, &answer["error"]), (StatusCode::BAD_REQUEST, &json!("nothing was changed")));
    let body = json!({ "dead_id": 1, "payload": "{\"total\":10}", "headers": { "tenant": "7" } });
    let (status, answer) = post(&base, "dead/edit", &body).await;
    assert_eq!(status, StatusCode::OK, "{answer}");
    assert_eq!(answer["diff"]["payload"], json!({ "old": "{}", "new": "{\n  \"total\": 10\n}" }));
    let written =
        "SELECT payload = '{\"total\":10}' AND headers = '{\"tenant\":\"7\"}' FROM litepost_outbox WHERE seq = 3";
    assert_eq!(number(&file, written), 1);
    assert_eq!(number(&file, "SELECT payload = '{}' FROM litepost_dead WHERE dead_id = 1"), 1, "the letter changed");
}

#[tokio::test]
async fn an_edit_can_be_replayed_in_order() {
    let folder = tempfile::tempdir().unwrap();
    let file = outbox(folder.path());
    let base = served(admin(file.clone(), None, 60_000)).await;
    assert!(get(&format!("{base}/dead/0/1")).await.1.contains("name=\"in_order\""));
    let (status, answer) = post(&base, "dead/edit", &json!({ "dead_id": 1, "payload": "7", "in_order": true })).await;
    assert_eq!((status, &answer["put_back"]), (StatusCode::OK, &json!(false)), "{answer}");
    assert_eq!(number(&file, "SELECT payload = '7' FROM litepost_outbox WHERE seq = 3"), 1);
}

#[tokio::test]
async fn every_deed_on_destinations_goes_through_and_a_wrong_one_says_why() {
    let folder = tempfile::tempdir().unwrap();
    let file = outbox(folder.path());
    let base = served(admin(file.clone(), None, 60_000)).await;
    let hook = |more: Value| {
        let mut body = json!({ "destination": "shop.hook" });
        body.as_object_mut().unwrap().extend(more.as_object().unwrap().clone());
        body
    };
    for (deed, body, status) in [
        ("destinations/pause", hook(json!({ "key": "k1" })), StatusCode::OK),
        ("destinations/pause", hook(json!({ "key": "k1", "topic": "orders" })), StatusCode::BAD_REQUEST),
        ("destinations/pause", json!({ "destination": "shop.nobody" }), StatusCode::NOT_FOUND),
        ("destinations/resume", hook(json!({ "key": "k1" })), StatusCode::OK),
        ("destinations/resume", hook(json!({ "key": "k1" })), StatusCode::CONFLICT),
        ("destinations/skip", hook(json!({})), StatusCode::BAD_REQUEST),
        ("destinations/skip", hook(json!({ "seqs": [1] })), StatusCode::OK),
        ("destinations/skip", hook(json!({ "seqs": [77] })), StatusCode::CONFLICT),
        ("destinations/accept-holes", hook(json!({})), StatusCode::CONFLICT),
        ("destinations/rewind", hook(json!({})), StatusCode::BAD_REQUEST),
        ("dead/discard", json!({}), StatusCode::BAD_REQUEST),
        ("dead/discard", json!({ "all": true, "file": 4 }), StatusCode::NOT_FOUND),
        ("dead/discard", json!({ "all": true }), StatusCode::OK),
        ("dead/purge", json!({ "older_than_ms": 0 }), StatusCode::OK),
    ] {
        let (found, answer) = post(&base, deed, &body).await;
        assert_eq!(found, status, "{deed} {body}: {answer}");
        assert!(status == StatusCode::OK || answer["error"].is_string(), "{answer}");
    }
    assert_eq!(number(&file, "SELECT count(*) FROM litepost_dead"), 0);
    assert_eq!(number(&file, "SELECT count(*) FROM litepost_skip"), 1);
}

/// A form of another site can send these types, and its own page's Origin.
#[tokio::test]
async fn what_another_site_can_send_does_nothing() {
    let folder = tempfile::tempdir().unwrap();
    let file = outbox(folder.path());
    let base = served(admin(file.clone(), None, 60_000)).await;
    let client = Client::new();
    let body = r#"{"all":true}"#;
    for kind in ["text/plain", "application/x-www-form-urlencoded", ""] {
        let answer = client.post(format!("{base}/api/dead/discard")).header("content-type", kind).body(body);
        assert_eq!(answer.send().await.unwrap().status(), StatusCode::UNSUPPORTED_MEDIA_TYPE, "{kind}");
    }
    for origin in ["http://evil.example", "null"] {
        let answer =
            client.post(format!("{base}/api/dead/discard")).header("origin", origin).json(&json!({ "all": true }));
        assert_eq!(answer.send().await.unwrap().status(), StatusCode::FORBIDDEN, "{origin}");
    }
    for csrf in ["", "csrf=&", "csrf=0123456789abcdef&"] {
        let body = format!("{csrf}all=true&confirmed=yes");
        let answer = client.post(format!("{base}/act/dead/discard")).body(body).send().await.unwrap();
        assert_eq!(answer.status(), StatusCode::FORBIDDEN, "{csrf}");
    }
    assert_eq!(number(&file, "SELECT count(*) FROM litepost_dead WHERE discarded_at IS NULL"), 1);
}

fn csrf(page: &str) -> &str {
    let from = page.split("name=\"csrf\" value=\"").nth(1).expect("a form");
    from.split('"').next().unwrap()
}

#[tokio::test]
async fn a_form_shows_what_would_be_done_and_does_it_when_confirmed() {
    let folder = tempfile::tempdir().unwrap();
    let file = outbox(folder.path());
    let base = served(admin(file.clone(), None, 60_000)).await;
    let (_, page) = get(&format!("{base}/dead/0/1")).await;
    let csrf = csrf(&page).to_owned();
    let client = Client::builder().redirect(redirect::Policy::none()).build().unwrap();
    let send = |fields: &str| {
        let form = client.post(format!("{base}/act/dead/edit")).header("origin", &base);
        form.body(format!("csrf={csrf}&file=0&dead_id=1&{fields}")).send()
    };
    // As shown, with a browser's line ends.
    let same = send("payload=%7B%7D%0D%0A&headers=").await.unwrap();
    assert_eq!(same.status(), StatusCode::BAD_REQUEST);
    let edited = send("payload=%7B%0D%0A++%22a%22%3A+1%0D%0A%7D&headers=").await.unwrap();
    assert_eq!(edited.status(), StatusCode::OK);
    let text = edited.text().await.unwrap();
    assert!(text.contains("<del>- {}</del>") && text.contains("<ins>+   &quot;a&quot;: 1</ins>"), "{text}");
    assert!(text.contains("name=\"payload\" value=\"{&quot;a&quot;:1}\""), "{text}");
    assert_eq!(number(&file, "SELECT count(*) FROM litepost_outbox"), 2, "looking wrote");
    let done = send("payload=%7B%22a%22%3A1%7D&confirmed=yes&reason=typo&back=/dead%3Fdone%3Dtoo").await.unwrap();
    assert_eq!(done.status(), StatusCode::SEE_OTHER);
    assert_eq!(number(&file, "SELECT payload = '{\"a\":1}' FROM litepost_outbox WHERE seq = 3"), 1);

    let (_, page) = get(done.url().join(done.headers()["location"].to_str().unwrap()).unwrap().as_str()).await;
    assert!(page.contains("Replayed 1 dead letter.") && page.contains("<h2>1 dead letter"), "{page}");
    assert!(get(&format!("{base}/audit")).await.1.contains("typo"));
}

/// Between looking and confirming the world goes on.
#[tokio::test]
async fn what_is_confirmed_is_what_was_shown() {
    let folder = tempfile::tempdir().unwrap();
    let file = outbox(folder.path());
    let base = served(admin(file.clone(), None, 60_000)).await;
    let (_, page) = get(&format!("{base}/dead/0/1")).await;
    let client = Client::builder().redirect(redirect::Policy::none()).build().unwrap();
    let send = |body: String| client.post(format!("{base}/act/dead/discard")).header("origin", &base).body(body).send();
    let shown = send(format!("csrf={}&file=0&all=true", csrf(&page))).await.unwrap().text().await.unwrap();
    rusqlite::Connection::open(&file)
        .unwrap()
        .execute_batch(
            "INSERT INTO litepost_dead (destination, lane, reason, attempts, dead_at, seq, id, topic, type, payload, created_at) \
             SELECT destination, lane, reason, attempts, dead_at, seq + 1, id || '2', topic, type, payload, created_at \
             FROM litepost_dead",
        )
        .unwrap();
    assert_eq!(send(hidden_fields(&shown)).await.unwrap().status(), StatusCode::SEE_OTHER, "{shown}");
    let open = "SELECT group_concat(dead_id) = '2' FROM litepost_dead WHERE discarded_at IS NULL";
    assert_eq!(number(&file, open), 1, "the one that came later was not meant");
}

/// The same of events that are written meanwhile.
#[tokio::test]
async fn an_event_that_was_not_shown_is_not_skipped() {
    let folder = tempfile::tempdir().unwrap();
    let file = outbox(folder.path());
    let base = served(admin(file.clone(), None, 60_000)).await;
    let (_, page) = get(&format!("{base}/dead/0/1")).await;
    let client = Client::builder().redirect(redirect::Policy::none()).build().unwrap();
    let send =
        |body: String| client.post(format!("{base}/act/destinations/skip")).header("origin", &base).body(body).send();
    let topic = "file=0&destination=shop.hook&topic=orders";
    let shown = send(format!("csrf={}&{topic}", csrf(&page))).await.unwrap().text().await.unwrap();
    let more = "INSERT INTO litepost_outbox (topic, payload) VALUES ('orders', 'later')";
    rusqlite::Connection::open(&file).unwrap().execute_batch(more).unwrap();
    assert_eq!(send(hidden_fields(&shown)).await.unwrap().status(), StatusCode::SEE_OTHER, "{shown}");
    let skipped = "SELECT count(*) > 0 AND max(seq) < (SELECT max(seq) FROM litepost_outbox) FROM litepost_skip";
    assert_eq!(number(&file, skipped), 1);
}

#[tokio::test]
async fn blocked_keys_are_retried_from_the_api_and_from_the_destination_page() {
    let folder = tempfile::tempdir().unwrap();
    let file = outbox(folder.path());
    let block = "INSERT INTO litepost_blocked (destination, lane, line_kind, line, first_seq, waiting, state, attempts, \
                 blocked_at, next_attempt) VALUES ('shop.hook', 0, 'key', 'k1', 1, 1, 'backoff', 3, 1, 99999999999999)";
    rusqlite::Connection::open(&file).unwrap().execute_batch(block).unwrap();
    let base = served(admin(file.clone(), None, 60_000)).await;
    let (_, answer) = post(&base, "destinations/retry", &json!({ "destination": "shop.hook", "dry_run": true })).await;
    assert_eq!(answer, json!({ "dry_run": true, "retried": { "keys": 1, "held": 0, "paused": false } }));
    let due = "SELECT next_attempt < 99999999999999 AND attempts = 3 FROM litepost_blocked";
    assert_eq!(number(&file, due), 0);

    let (_, page) = get(&format!("{base}/destinations/0/shop.hook")).await;
    let form = page.split("<form").find(|form| form.contains("/act/destinations/retry")).unwrap();
    let client = Client::builder().redirect(redirect::Policy::none()).build().unwrap();
    let send =
        |body: String| client.post(format!("{base}/act/destinations/retry")).header("origin", &base).body(body).send();
    let shown = send(hidden_fields(form)).await.unwrap().text().await.unwrap();
    assert_eq!(send(hidden_fields(&shown)).await.unwrap().status(), StatusCode::SEE_OTHER, "{shown}");
    assert_eq!(number(&file, due), 1);
    assert_eq!(number(&file, "SELECT count(*) FROM litepost_audit WHERE action = 'retry'"), 1);
}

/// What a form sends of itself.
fn hidden_fields(page: &str) -> String {
    let of_form = |field: &str| {
        let (name, value) = field.split_once("\" value=\"")?;
        Some(format!("{name}={}", value.split('"').next()?.replace(' ', "+")))
    };
    page.split("type=\"hidden\" name=\"").skip(1).filter_map(of_form).collect::<Vec<_>>().join("&")
}

/// Dead letter 1 was skipped, and dead letter 2, of the event `holder`, holds their key `k2`.
fn hold_after_skip(file: &Path) {
    let sql = "UPDATE litepost_dead SET reason = 'skipped', key = 'k2';
        INSERT INTO litepost_dead (destination, lane, reason, attempts, dead_at, seq, id, topic, key, type, payload, created_at)
        VALUES ('shop.hook', 0, 'permanent', 1, 1, 2, 'holder', 'orders', 'k2', '', '{}', 1);
        INSERT INTO litepost_blocked VALUES ('shop.hook', 0, 'key', 'k2', 3, 0, 'held', 1, '422', 'no', 1, 1);
        UPDATE litepost_cursor SET acked = 2, dead = 1, skipped = 1";
    rusqlite::Connection::open(file).unwrap().execute_batch(sql).unwrap();
}

#[tokio::test]
async fn a_replay_in_order_takes_only_the_selected_dead_letters() {
    let folder = tempfile::tempdir().unwrap();
    let file = outbox(folder.path());
    hold_after_skip(&file);
    let base = served(admin(file, None, 60_000)).await;
    let preview = async |field: &str, value: Value| {
        let body = json!({ "destination": "shop.hook", "key": "k2", "dry_run": true, field: value });
        post(&base, "dead/replay-in-order", &body).await
    };

    let (_, answer) = preview("topic", json!("orders")).await;
    assert_eq!((&answer["replayed"][0]["id"], &answer["left_open"]), (&json!("holder"), &json!(1)), "{answer}");
    let (_, answer) = preview("ids", json!([1, 2])).await;
    assert_eq!(answer["replayed"].as_array().unwrap().len(), 2);

    for (field, value) in [("ids", json!([1])), ("dead_reason", json!("skipped")), ("since", json!("1h"))] {
        assert_eq!(preview(field, value).await.0, StatusCode::CONFLICT, "{field}");
    }
}

#[tokio::test]
async fn the_preview_of_an_overtaken_replay_offers_to_send_it_out_of_order() {
    let folder = tempfile::tempdir().unwrap();
    let file = outbox(folder.path());
    // The event 2 has that key too, and is delivered.
    let overtake = "UPDATE litepost_dead SET key = 'k2'; UPDATE litepost_cursor SET acked = 2, dead = 1, delivered = 1";
    rusqlite::Connection::open(&file).unwrap().execute_batch(overtake).unwrap();
    let base = served(admin(file.clone(), None, 60_000)).await;
    let submit = async |page: &str, button: &str| {
        let form = page.split("<form").find(|form| {
            ["act/dead/replay\"", "act/dead/replay?"].iter().any(|target| form.contains(target))
                && form.contains(button)
        });
        let (form, _) = form.and_then(|form| form.split_once("</form>")).unwrap_or_else(|| panic!("{page}"));
        let request = Client::new().post(format!("{base}/act/dead/replay")).header("origin", &base);
        request.body(hidden_fields(form)).send().await.unwrap().text().await.unwrap()
    };

    let preview = submit(&get(&format!("{base}/dead/0/1")).await.1, "").await;
    assert!(preview.contains("Dead letter 1 (key k2): a later event of its key was already delivered"), "{preview}");

    let preview = submit(&preview, "Replay out of order").await;
    assert_eq!(number(&file, "SELECT count(replayed_at) FROM litepost_dead"), 0);
    submit(&preview, "name=\"confirm").await;
    assert_eq!(number(&file, "SELECT count(replayed_at) FROM litepost_dead"), 1);
}

#[tokio::test]
async fn the_page_of_a_dead_letter_offers_to_replay_only_the_holding_event() {
    let folder = tempfile::tempdir().unwrap();
    let file = outbox(folder.path());
    hold_after_skip(&file);
    let base = served(admin(file.clone(), None, 60_000)).await;
    let client = Client::builder().redirect(redirect::Policy::none()).build().unwrap();
    let submit = |form: &str| {
        client.post(format!("{base}/act/dead/replay-in-order")).header("origin", &base).body(hidden_fields(form)).send()
    };

    let (_, page) = get(&format!("{base}/dead/0/1")).await;
    let (_, section) = page.split_once("holder</a> holds this key").unwrap();
    let (form, _) = section.split_once("</form>").unwrap();
    let preview = submit(form).await.unwrap().text().await.unwrap();
    assert!(preview.contains("leaves 1 other dead letter open"), "{preview}");

    assert_eq!(submit(&preview).await.unwrap().status(), StatusCode::SEE_OTHER);
    assert_eq!(number(&file, "SELECT sum(dead_id) FROM litepost_dead WHERE replayed_at IS NOT NULL"), 2);
}
