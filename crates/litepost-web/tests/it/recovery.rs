//! The routes that continue after a restore, and skipping a whole backlog.

use std::path::{Path, PathBuf};

use reqwest::StatusCode;
use serde_json::{Value, json};

use super::actions::{number, post};
use super::{admin, outbox, served};

const EPOCH: &str = "SELECT CAST(value AS INTEGER) FROM litepost_meta WHERE name = 'epoch'";

async fn serve(folder: &Path) -> (PathBuf, String) {
    let file = outbox(folder);
    (file.clone(), served(admin(file, None, 60_000)).await)
}

fn execute(file: &Path, sql: &str) {
    rusqlite::Connection::open(file).unwrap().execute_batch(sql).unwrap();
}

/// Sends `body` as a dry run and then for real. Both must give the same response, and only the second is audited.
async fn preview_and_run(file: &Path, base: &str, route: &str, mut body: Value) -> Value {
    let audited = || number(file, "SELECT count(*) FROM litepost_audit WHERE actor = 'ada'");
    body["dry_run"] = true.into();
    let (status, mut preview) = post(base, route, &body).await;
    assert_eq!((status, audited()), (StatusCode::OK, 0), "{preview}");
    (body["dry_run"], preview["dry_run"]) = (false.into(), false.into());
    assert_eq!(post(base, route, &body).await, (StatusCode::OK, preview.clone()));
    assert_eq!(audited(), 1);
    preview
}

#[tokio::test]
async fn only_a_copy_is_adopted() {
    let folder = tempfile::tempdir().unwrap();
    let (file, base) = serve(folder.path()).await;
    let epoch = number(&file, EPOCH);
    for route in ["outbox/adopt", "outbox/fast-forward"] {
        let (status, response) = post(&base, route, &json!({})).await;
        assert_eq!(status, StatusCode::CONFLICT);
        assert_eq!(response["error"], "this database is the original outbox, not a copy");
    }
    execute(&file, "INSERT OR REPLACE INTO litepost_meta (name, value) VALUES ('file_mark', 'another file')");
    let response = preview_and_run(&file, &base, "outbox/adopt", json!({})).await;
    assert_eq!(response, json!({ "dry_run": false, "epoch": epoch + 1, "lanes": [] }));
    assert_eq!(number(&file, EPOCH), epoch + 1);
}

#[tokio::test]
async fn fast_forward_stops_at_the_given_position() {
    let folder = tempfile::tempdir().unwrap();
    let (file, base) = serve(folder.path()).await;
    let beyond = json!({ "in_place": true, "up_to": 3 });
    assert_eq!(post(&base, "outbox/fast-forward", &beyond).await.0, StatusCode::BAD_REQUEST);
    let body = json!({ "in_place": true, "destination": "shop.hook", "up_to": 1 });
    let response = preview_and_run(&file, &base, "outbox/fast-forward", body).await;
    let lane = json!({ "destination": "shop.hook", "lane": 0, "from": 0, "to": 1, "taken_for_delivered": 1 });
    assert_eq!(response["lanes"], json!([lane]));
    assert_eq!(number(&file, "SELECT acked FROM litepost_cursor"), 1);
}

#[tokio::test]
async fn the_loss_of_confirmed_events_is_accepted() {
    let folder = tempfile::tempdir().unwrap();
    let (file, base) = serve(folder.path()).await;
    let body = json!({ "destination": "shop.hook" });
    assert_eq!(post(&base, "destinations/accept-loss", &body).await.0, StatusCode::CONFLICT);
    execute(&file, "UPDATE litepost_cursor SET acked = 2, reached = 2");
    let response = preview_and_run(&file, &base, "destinations/accept-loss", body).await;
    assert_eq!(response, json!({ "dry_run": false, "confirmed_up_to": 2 }));
    assert_eq!(number(&file, "SELECT reached FROM litepost_cursor"), 0);
}

#[tokio::test]
async fn all_pending_events_are_skipped() {
    let folder = tempfile::tempdir().unwrap();
    let (file, base) = serve(folder.path()).await;
    let both = json!({ "destination": "shop.hook", "all": true, "seqs": [1] });
    assert_eq!(post(&base, "destinations/skip", &both).await.0, StatusCode::BAD_REQUEST);
    let body = json!({ "destination": "shop.hook", "all": true });
    let response = preview_and_run(&file, &base, "destinations/skip", body).await;
    assert_eq!(response, json!({ "dry_run": false, "due": 2, "scheduled": 0, "skipped": [1, 2] }));
    assert_eq!(number(&file, "SELECT count(*) FROM litepost_skip"), 2);
}
