//! What a user sees of a webhook that throttles or rejects: `status`, the lists and the warning about `headers`.

use litepost_testkit::cli::Project;

use crate::receiver::Receiver;

fn project_with_webhook(address: &str, keys: &str) -> Project {
    let project = Project::new();
    let connection =
        format!("{{ url = 'http://{address}/', allow_private_addresses = true, headers.x-key = '{{key}}' }}");
    let sink = format!("[app.shop.sink.hook]\ntype = 'webhook'\n{keys}\nconnection = {connection}\n");
    project.configure(&format!("[app.shop]\ndatabase = 'shop.db'\n{sink}"));
    project.good(&["migrate", "--database", "shop.db"]);
    project
}

fn enqueue(project: &Project, key: &str, payload: &str) {
    project.good(&["enqueue", "--topic", "orders", "--type", "shop.tasks.send", "--key", key, "--payload", payload]);
}

#[test]
fn a_throttled_key_lets_the_others_through() {
    let receiver = Receiver::start(|head| (if head.contains("x-key: 1\r") { 429 } else { 204 }, String::new()));
    let project = project_with_webhook(&receiver.address, "");
    (0..12).for_each(|key| enqueue(&project, &key.to_string(), "{}"));
    let mut relay = project.relay();
    relay.until("the others arrive", |_| {
        project.column::<i64>("shop.db", "SELECT delivered FROM litepost_cursor") == [11]
    });
}

#[test]
fn status_says_until_when_a_destination_waits() {
    // 410 asks for a pause of an hour.
    let receiver = Receiver::start(|_| (410, String::new()));
    let project = project_with_webhook(&receiver.address, "");
    enqueue(&project, "1", "{}");
    let mut relay = project.relay();
    let row = || project.json(&["status"])["destinations"][0].clone();
    relay.until("the pause is stored", |_| row()["next_attempt"].is_i64());
    let (row, written) = (row(), project.column::<i64>("shop.db", "SELECT created_at FROM litepost_outbox")[0]);
    let until = row["next_attempt"].as_i64().unwrap();
    assert!((3_599_000..4_200_000).contains(&(until - written)), "{row}");
    assert!(row["error"].as_str().unwrap().ends_with("remove the destination)"), "{row}");
    let time = jiff::Timestamp::from_millisecond(until).unwrap().strftime("%F %T");
    let text = project.good(&["status"]);
    assert!(text.contains(&format!("delivery waits until {time}")) && text.contains("litepost retry"), "{text}");
    drop(relay);
    assert!(!project.good(&["status"]).contains("waits until"));
}

#[test]
fn the_lists_show_the_type_the_payload_and_the_attempt() {
    let receiver = Receiver::start(|head| (if head.contains("x-key: big\r") { 413 } else { 400 }, String::new()));
    let project =
        project_with_webhook(&receiver.address, "retry = { first = '1000h', cap = '1000h', max_attempts = 7 }");
    enqueue(&project, "big", &format!("\u{1b}{}", "é".repeat(500)));
    enqueue(&project, "bad", "{\"to\":\"<ada>\"}");
    let mut relay = project.relay();
    relay.until("both have failed", |_| {
        project.json(&["blocked"])["total"] == 1 && project.json(&["dead", "list"])["dead"][0].is_object()
    });
    let start = format!("\\u{{1b}}{}…\n", "é".repeat(99));
    for (command, payload) in [(&["blocked"][..], "{\"to\":\"<ada>\"}\n"), (&["dead", "list"], &start)] {
        let text = project.good(command);
        assert!(text.contains(&format!("shop.tasks.send\n  payload: {payload}  attempt 1 of 7: http://")), "{text}");
    }
    assert!(project.good(&["blocked", "--database", "shop.db"]).contains("  attempt 1: "));
    let blocked = &project.json(&["blocked"])["events"][0];
    assert_eq!((&blocked["type"], &blocked["max_attempts"]), (&"shop.tasks.send".into(), &7.into()));
    for (path, payload) in [("/blocked", "&lt;ada&gt;"), ("/destinations/0/shop.hook", "&lt;ada&gt;"), ("/dead", "éé…")]
    {
        let (_, page) = relay.get(path);
        assert!(["shop.tasks.send", payload, "attempt 1 of 7"].iter().all(|part| page.contains(part)), "{page}");
    }
}

#[test]
fn check_warns_of_request_headers_in_the_filter_without_showing_them() {
    let cases = [
        ("Authorization = 'hunter22'", true),
        ("tenant = 'a', x-api-key = 'hunter22'", true),
        ("auth = 'Bearer hunter22'", true),
        ("X-Source = 'hunter22'", true),
        ("content-type = 'hunter22'", true),
        ("tenant = 'acme'", false),
        ("X-Tenant = 'a*'", false),
    ];
    for (headers, warns) in cases {
        let project = Project::new();
        let sink = format!("type = 'webhook'\nheaders = {{ {headers} }}\nconnection.url = 'https://example.invalid/'");
        project.configure(&format!("[app.shop]\ndatabase = 'shop.db'\n[app.shop.sink.hook]\n{sink}\n"));
        project.good(&["migrate"]);
        let answer = project.litepost(&["check", "--strict"]);
        assert_eq!((answer.code, answer.says("[app.shop.sink.hook.connection]")), (0, warns), "{headers}: {answer:#?}");
        assert!(!answer.says("hunter22"), "{answer:#?}");
    }
}
