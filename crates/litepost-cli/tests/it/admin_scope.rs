//! What an operator's request covers: empty selections, the scope in a preview, the rate of a replay, and lists that are cut.

use std::time::{Duration, Instant};

use litepost_testkit::cli::{Project, Relay};
use serde_json::{Value, json};

const CONFIG: &str = r#"
[app.shop]
database = "shop.db"

[app.shop.sink.mail]
type = "file"
topics = ["orders"]
connection = { path = "mail.jsonl" }
"#;

/// Runs `insert` with the table `numbers (n)`, which counts from 1.
fn insert_rows(project: &Project, count: u32, insert: &str) {
    let numbers =
        format!("WITH RECURSIVE numbers (n) AS (SELECT 1 UNION ALL SELECT n + 1 FROM numbers WHERE n < {count})");
    project.execute("shop.db", &format!("{numbers} {insert} FROM numbers"));
}

fn project_with_dead_letters(count: u32) -> Project {
    let project = Project::with_config(CONFIG);
    project.good(&["migrate"]);
    project.good(&["run", "--until-idle"]);
    insert_rows(&project, count, "INSERT INTO litepost_outbox (topic, key, payload) SELECT 'orders', 'ann', '{}'");
    project.good(&["skip", "shop.mail", "--all"]);
    project.good(&["run", "--until-idle"]);
    project
}

fn count_open_letters(project: &Project) -> i64 {
    project.column("shop.db", "SELECT count(*) FROM litepost_dead WHERE coalesce(discarded_at, replayed_at) IS NULL")[0]
}

#[track_caller]
fn post(relay: &mut Relay, route: &str, body: &Value) -> Value {
    let (status, text) = relay.request("POST", &format!("/api/{route}"), &body.to_string());
    assert_eq!(status, 200, "{text}");
    serde_json::from_str(&text).unwrap()
}

fn get_json(relay: &mut Relay, path: &str) -> Value {
    serde_json::from_str(&relay.get(path).1).unwrap()
}

/// Submits the first form after `heading` with its hidden fields and `entered_fields`.
fn submit_form(relay: &mut Relay, path: &str, heading: &str, entered_fields: &str) -> (u16, String) {
    let (_, page) = relay.get(path);
    let form = page.split_once(heading).unwrap().1.split_once("</form>").unwrap().0;
    let action = form.split_once("/act/").unwrap().1.split_once('"').unwrap().0;
    let hidden_fields = form.split("type=\"hidden\" name=\"").skip(1).map(|input| {
        let (name, rest) = input.split_once("\" value=\"").unwrap();
        format!("{name}={}", rest.split_once('"').unwrap().0.replace("&amp;", "%26"))
    });
    let body = hidden_fields.chain([entered_fields.to_owned()]).collect::<Vec<_>>().join("&");
    relay.request("POST", &format!("/act/{action}"), &body)
}

#[test]
fn an_empty_list_selects_nothing_unless_all_is_set() {
    let project = project_with_dead_letters(3);
    project.good(&["pause", "shop.mail"]);
    project.good(&["enqueue", "--topic", "orders", "--key", "ann", "--payload", "{}"]);
    let mut relay = project.relay();

    for (route, list, result) in [
        ("dead/discard", "ids", "discarded"),
        ("dead/replay", "ids", "replayed"),
        ("dead/replay-in-order", "ids", "replayed"),
        ("destinations/skip", "seqs", "skipped"),
    ] {
        let response = post(&mut relay, route, &json!({ "destination": "shop.mail", "key": "ann", list: [] }));
        assert_eq!(response[result], json!([]), "{route}");
    }
    assert_eq!(count_open_letters(&project), 3);

    post(&mut relay, "dead/discard", &json!({ "ids": [], "all": true }));
    assert_eq!(count_open_letters(&project), 0);
}

#[test]
fn a_preview_names_its_scope_and_a_blank_key_resumes_nothing() {
    const DESTINATION_PAGE: &str = "/destinations/0/shop.mail";
    let project = project_with_dead_letters(3);
    project.good(&["pause", "shop.mail"]);
    let mut relay = project.relay();

    let (status, page) = submit_form(&mut relay, DESTINATION_PAGE, "Resume a held key or topic", "topic=&key=+");
    assert!(status == 400 && page.contains("no key or topic was entered"), "{page}");

    for (path, heading, fields, scope) in [
        (DESTINATION_PAGE, "paused the destination", "", "the whole destination shop.mail"),
        (DESTINATION_PAGE, "<h3>Pause", "topic=&key=", "the whole destination shop.mail"),
        (DESTINATION_PAGE, "<h3>Pause", "key=ann", "the key ann at shop.mail"),
        (DESTINATION_PAGE, "<h3>Skip", "topic=orders", "the topic orders at shop.mail"),
        ("/dead", "3 dead letters", "", "all open dead letters of every destination"),
        (
            "/dead?destination=shop.mail&key=ann",
            "3 dead letters",
            "",
            "all open dead letters of shop.mail with the key ann",
        ),
        ("/dead/0/2", "Replay or discard", "", "dead letter 2"),
    ] {
        let (_, page) = submit_form(&mut relay, path, heading, fields);
        assert!(page.contains(&format!("This applies to {scope}.")), "{scope}: {page}");
    }
}

#[test]
#[allow(clippy::disallowed_methods, reason = "a rate shows only in the elapsed time")]
fn a_replay_keeps_to_its_rate_or_says_that_it_cannot() {
    let project = project_with_dead_letters(6);
    let in_order = ["dead", "replay", "--rate", "10/s", "--in-order", "--destination", "shop.mail", "--dry-run"];
    assert!(project.bad(1, &in_order).starts_with("error: --rate cannot"));
    assert!(project.bad(0, &[&in_order[..], &["--key", "ann"]].concat()).starts_with("warning: --rate cannot"));

    for selection in [&["1", "2", "3"][..], &["--same-error-as", "4"]] {
        let started_at = Instant::now();
        project.good(&[&["dead", "replay", "--rate", "10/s"], selection].concat());
        assert!(started_at.elapsed() >= Duration::from_millis(200), "{selection:?}");
    }

    // Each dead letter had a transaction of its own.
    let counts: Vec<i64> = project.column("shop.db", "SELECT count(*) FROM litepost_audit WHERE action = 'replay'");
    assert_eq!(counts, [6]);
}

#[test]
fn the_api_says_what_a_limit_leaves_out() {
    let project = project_with_dead_letters(1_100);
    let mut relay = project.relay();

    let first_page = get_json(&mut relay, "/api/dead?limit=5000");
    assert_eq!((&first_page["total"], &first_page["next_after"]), (&json!(1_100), &json!(1_000)));
    let last_page = get_json(&mut relay, "/api/dead?after=1000");
    assert_eq!((last_page["dead"].as_array().unwrap().len(), &last_page["next_after"]), (100, &Value::Null));

    assert_eq!(post(&mut relay, "dead/discard", &json!({ "all": true, "limit": 0 }))["remaining"], 1_100);
    for dry_run in [true, false] {
        assert_eq!(post(&mut relay, "dead/discard", &json!({ "all": true, "dry_run": dry_run }))["remaining"], 100);
    }
    assert_eq!(post(&mut relay, "dead/purge", &json!({ "older_than_ms": 0, "limit": 10 }))["remaining"], 990);
    let last_discard = post(&mut relay, "dead/discard", &json!({ "all": true, "limit": 100 }));
    assert_eq!((&last_discard["remaining"], count_open_letters(&project)), (&Value::Null, 0));

    let newest_entry = get_json(&mut relay, "/api/audit?limit=1");
    assert_eq!((&newest_entry["audit"][0]["action"], &newest_entry["has_more"]), (&json!("discard"), &json!(true)));
    assert_eq!(get_json(&mut relay, "/api/audit?limit=1000")["has_more"], Value::Null);
}

#[test]
fn the_dashboard_says_what_its_lists_leave_out() {
    let project = project_with_dead_letters(1);
    insert_rows(&project, 201, "INSERT INTO litepost_audit (at, actor, action, detail) SELECT n, 'ada', 'retry', '{}'");
    insert_rows(&project, 21, "INSERT INTO litepost_outbox (topic, payload) SELECT 'other' || n, '{}'");
    project.good(&["pause", "shop.mail", "--topic", "orders"]);
    insert_rows(&project, 6, "INSERT INTO litepost_outbox (topic, key, payload) SELECT 'orders', 'key' || n, '{}'");
    let mut relay = project.relay();

    for (path, text) in [
        ("/audit", "Only the newest 200 entries"),
        ("/unrouted", "Only the 20 largest of 21 topics"),
        ("/", "and 11 more"),
        ("/destinations/0/shop.mail", "View all 6 blocked keys"),
    ] {
        litepost_testkit::until(text, || relay.get(path).1.contains(text));
    }
}
