//! Which of several outboxes a request to the API acts on.

use litepost_testkit::cli::Relay;
use serde_json::{Value, json};

use super::{TENANTS, count, refuse_changes, tenants};

fn post(relay: &mut Relay, route: &str, body: &Value) -> (u16, Value) {
    let (status, text) = relay.request("POST", &format!("/api/{route}"), &body.to_string());
    (status, serde_json::from_str(&text).unwrap())
}

#[test]
fn a_request_about_one_outbox_must_name_it() {
    let project = tenants();
    let mut relay = project.relay();
    let open_letters = || TENANTS.map(|file| count(&project, file, "litepost_dead WHERE discarded_at IS NULL"));

    for (file, status) in [(Value::Null, 400), (json!(""), 400), (json!(-1), 400), (json!("b"), 404), (json!(3), 404)] {
        let body = json!({ "ids": [1], "destination": "shop.audit", "file": file });
        assert_eq!(post(&mut relay, "dead/discard", &body).0, status, "{file}");
    }
    assert_eq!(open_letters(), [1, 1, 1]);

    for (file, expected) in [(json!("b.db"), [1, 0, 1]), (json!("tenants/c.db"), [1, 0, 0]), (json!(0), [0, 0, 0])] {
        assert_eq!(post(&mut relay, "dead/discard", &json!({ "ids": [1], "file": file })).0, 200, "{file}");
        assert_eq!(open_letters(), expected);
    }

    let document: Value = serde_json::from_str(&relay.get("/api/openapi.json").1).unwrap();
    let takes_file = |route: &Value| {
        let mut parameters = route["get"]["parameters"].as_array().into_iter().flatten();
        parameters.any(|parameter| parameter["name"] == "file" && parameter["in"] == "query")
    };
    let paths: Vec<_> = document["paths"].as_object().unwrap().iter().filter(|(_, route)| takes_file(route)).collect();
    assert!(paths.len() > 5);
    for (path, _) in paths {
        let query = if path == "/api/progress" { "destination=shop.audit&" } else { "" };
        assert_eq!(relay.get(&format!("{path}?{query}")).0, 400, "{path}");
        assert_eq!(relay.get(&format!("{path}?{query}file=tenants/b.db")).0, 200, "{path}");
    }
    for path in ["/api/dead/b.db/1", "/api/events/tenants%2Fb.db/1", "/api/timeline/1/1"] {
        assert_eq!(relay.get(path).0, 200, "{path}");
    }
}

#[test]
fn a_pause_without_a_file_covers_all_and_reports_those_that_fail() {
    let project = tenants();
    let mut relay = project.relay();
    let pauses = || TENANTS.map(|file| count(&project, file, "litepost_pause"));
    let whole = json!({ "destination": "shop.audit" });

    let (status, answer) = post(&mut relay, "destinations/pause", &whole);
    assert_eq!((status, &answer["paused"], pauses()), (200, &json!(true), [1, 1, 1]));

    project.good(&["migrate", "--database", "tenants/new.db"]);
    relay.until("the new tenant is registered", |_| count(&project, "tenants/new.db", "litepost_cursor") > 0);
    assert_eq!(count(&project, "tenants/new.db", "litepost_pause"), 1);

    assert_eq!(post(&mut relay, "destinations/resume", &json!({ "destination": "shop.audit", "file": "a.db" })).0, 200);
    assert_eq!(pauses(), [0, 1, 1]);
    assert_eq!((post(&mut relay, "destinations/resume", &whole).0, pauses()), (200, [0, 0, 0]));
    assert_eq!(post(&mut relay, "destinations/resume", &whole).0, 409);

    refuse_changes(&project, TENANTS[1]);
    let (status, answer) = post(&mut relay, "destinations/pause", &whole);
    assert!(status >= 400 && answer["failed"][0]["database"] == TENANTS[1], "{answer}");
    assert_eq!(pauses(), [1, 0, 1]);
}
