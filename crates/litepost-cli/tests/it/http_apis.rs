//! HTTP APIs that choose their own requests and answers: `requests`, `delivered_if`, forms, and the warnings about them.

use std::io::{Read as _, Write as _};

use litepost_testkit::cli::Project;
use serde_json::{Value, json};

use crate::expressions::{FILE, configure, hook, insert, insert_series, project_with_sink, summary};
use crate::receiver::Receiver;

/// One attempt in each run.
const RETRY: &str = "retry = { first = '1000h', cap = '1000h' }";

fn status(project: &Project) -> Value {
    project.json(&["status"])["destinations"][0].take()
}

/// What became of the only event.
fn fate(project: &Project) -> &'static str {
    project.litepost(&["run", "--until-idle"]);
    let (found, attempts) = (status(project), "SELECT coalesce(max(attempts), 0) FROM litepost_blocked");
    match (found["delivered"].as_i64(), found["dead"].as_i64(), found["condition"].as_str()) {
        (Some(1), ..) => "delivered",
        (_, Some(1), _) => "dead",
        _ if project.column::<i64>("shop.db", attempts) == [1] => "attempt",
        _ => "pending",
    }
}

#[test]
fn delivered_if_judges_only_the_statuses_that_it_lists() {
    let rules = "connection.delivered_if = { 2xx = \"response ->> 'ok'\", 404 = \"response ->> 'gone'\", 409 = 'status = 409' }";
    let large = format!("{{\"ok\": true, \"pad\": \"{}\"}}", "x".repeat(4 << 20));
    let long = format!("{{\"pad\": \"{}\", \"ok\": true}}", "x".repeat(1 << 20));
    for (method, code, body, expected) in [
        ("POST", 201, r#"{"ok": true}"#, "delivered"),
        ("POST", 200, &long, "delivered"),
        ("POST", 200, r#"{"ok": false}"#, "attempt"),
        ("POST", 200, r#"{"okay": true}"#, "dead"),
        ("POST", 200, "<html>", "dead"),
        ("POST", 200, &large, "dead"),
        ("POST", 409, "", "delivered"),
        ("POST", 422, r#"{"ok": true}"#, "attempt"),
        ("DELETE", 404, r#"{"gone": true}"#, "delivered"),
        ("DELETE", 404, r#"{"gone": false}"#, "pending"),
        ("DELETE", 404, "404 page not found", "pending"),
        ("DELETE", 410, "", "delivered"),
    ] {
        let answer = body.to_owned();
        let receiver = Receiver::start(move |_| (code, answer.clone()));
        let project =
            project_with_sink(&[&hook(&receiver, "/{key}"), &format!("connection.method = '{method}'"), rules, RETRY]);
        insert_series(&project, 1, "1");
        assert_eq!((fate(&project), receiver.count("")), (expected, 1), "{method} {code} {body:.40}");
    }
}

#[test]
fn a_body_that_breaks_off_is_no_response() {
    let (listener, receiver) =
        (std::net::TcpListener::bind("127.0.0.1:0").unwrap(), Receiver::start(|_| (200, String::new())));
    let sink = hook(&receiver, "/").replace(&receiver.address, &listener.local_addr().unwrap().to_string());
    std::thread::spawn(move || {
        for mut client in listener.incoming().flatten() {
            let _ = client.read(&mut [0; 4096]);
            let _ = client.write_all(b"HTTP/1.1 200 OK\r\ncontent-length: 99\r\n\r\nfine so far");
        }
    });
    let project = project_with_sink(&[&sink, "connection.delivered_if.2xx = \"response NOT LIKE '%error%'\"", RETRY]);
    insert_series(&project, 1, "1");
    assert_eq!(fate(&project), "pending");
}

#[test]
fn a_refused_batch_is_resent_singly_and_only_the_start_of_its_answer_is_stored() {
    let refusal = format!("error for t0ken-of-the-api {}", "y".repeat(5_000));
    let receiver = Receiver::start(move |request| {
        (201, if request.contains("\"total\":3") { refusal.clone() } else { "stored".into() })
    });
    let connection = "connection.batch = 'array'\nconnection.headers.Authorization = 'Bearer t0ken-of-the-api'\n\
        connection.delivered_if.2xx = \"response NOT LIKE 'error%'\"";
    let project = project_with_sink(&[&hook(&receiver, "/"), connection, "max_attempts = 1"]);
    insert_series(&project, 5, "n");
    assert!(project.litepost(&["run", "--until-idle"]).says("4 delivered, 1 dead"));
    let dead = project.good(&["dead", "list", "--json"]);
    assert!(dead.contains("error for") && !dead.contains("t0ken") && !dead.contains(&"y".repeat(300)), "{dead}");
}

#[test]
fn the_first_matching_request_applies_to_the_original_event() {
    let receiver = Receiver::start(|request| (if request.starts_with("DELETE") { 404 } else { 200 }, "1".into()));
    let requests = "connection.delivered_if.2xx = 'response = 1'\nconnection.requests = [\
        { when = \"type = 'deleted' OR NOT payload ->> 'public'\", method = 'DELETE', path = '/{key}', delivered_if.404 = '1' },\
        { when = \"type = 'saved'\", method = 'PUT', path = '/{key}?t=${TOKEN}' }, { when = \"type = 'ping'\" }]";
    let project =
        project_with_sink(&[&hook(&receiver, "/posts/"), "ordering = 'strict'\nbody = \"payload -> 'row'\"", requests]);
    project.write(".env", "TOKEN=s3cretly\n");
    insert(
        &project,
        r#"VALUES ('a/b', 'saved', '{"public":true,"row":1}'), ('a/b', 'saved', '{"public":false}'),
            ('c', 'deleted', '{}'), ('d', 'saved', '{"row":2}'), ('e', 'other', '{"public":true,"row":3}'),
            ('f', 'ping', '{"public":true,"row":4}')"#,
    );
    let preview = project.good(&["tail", "--preview", "shop.out"]);
    assert!(preview.contains("event 2: DELETE") && !preview.contains("s3cretly"), "{preview}");
    assert!(project.litepost(&["run", "--until-idle"]).says("4 delivered, 2 dead"));
    let sent = ["PUT /posts/a%2Fb?t=s3cretly 1", "DELETE /posts/a%2Fb ", "DELETE /posts/c ", "POST /posts/ 4"];
    assert_eq!(summary(&receiver), sent);
    let dead = project.good(&["dead", "list", "--json"]);
    assert!(dead.contains("`when` failed: the result is NULL") && dead.contains("no entry of connection.requests"));
}

#[test]
fn check_refuses_mistakes_at_their_line() {
    let receiver = Receiver::start(|_| (200, String::new()));
    let project = project_with_sink(&[FILE]);
    for (mistake, path, message) in [
        ("connection.delivered_if.500 = '1'", "/", "use 2xx, or one status"),
        ("connection.delivered_if.201 = '1'", "/", "use 2xx, or one status"),
        ("connection.delivered_if.2xx = 'payload = 1'", "/", "no such column: payload"),
        ("connection.requests = []", "/", "at least one entry"),
        ("connection.requests = [{ path = 'x' }]", "/", "requests[0].path: must begin with /"),
        ("connection.requests = [{}, { when = 'status = 1' }]", "/", "requests[1].when: no such column"),
        ("connection.requests = [{ method = 'SEND' }]", "/", "requests[0].method: must be POST"),
        ("connection.batch = 'array'\nconnection.requests = [{}]", "/", "cannot be combined"),
        ("body = \"form_encode('a', 1, 'b')\"", "/", "wrong number of arguments"),
    ] {
        configure(&project, &[mistake, &hook(&receiver, path)]);
        let answer = project.litepost(&["check"]);
        assert!(answer.code == 1 && answer.says("litepost.toml:5:") && answer.says(message), "{answer:?}");
    }
    configure(&project, &[&hook(&receiver, "/?a=1"), "connection.requests = [{ path = '/x' }]"]);
    assert!(project.bad(1, &["check"]).contains("cannot have a query"));
}

#[test]
fn a_404_ends_only_the_request_that_its_rule_is_meant_for() {
    let shared_rule = "connection.delivered_if.404 = '1'";
    let by_type = "connection.method = { saved = 'PUT', deleted = 'DELETE' }";
    let by_entry = "connection.requests = [{ when = \"type = 'deleted'\", method = 'DELETE' }, { method = 'PUT' }]";
    let own_rule = by_entry.replace("'PUT'", "'PUT', delivered_if.404 = '1'");
    let entry_by_type =
        "connection.requests = [{ method = { saved = 'PUT', deleted = 'DELETE' }, delivered_if.404 = '1' }]";
    for (settings, event_type, expected) in [
        ([by_type, ""], "deleted", "pending"),
        ([by_type, shared_rule], "deleted", "delivered"),
        ([by_type, shared_rule], "saved", "pending"),
        ([by_entry, shared_rule], "deleted", "delivered"),
        ([by_entry, shared_rule], "saved", "pending"),
        ([entry_by_type, ""], "saved", "pending"),
        ([&own_rule, shared_rule], "saved", "delivered"),
        (["connection.method = 'PUT'", shared_rule], "saved", "delivered"),
    ] {
        let receiver = Receiver::start(|_| (404, String::new()));
        let project = project_with_sink(&[&hook(&receiver, "/{key}"), &settings.join("\n"), RETRY]);
        insert(&project, &format!("VALUES ('k', '{event_type}', '{{}}')"));

        assert_eq!((fate(&project), receiver.count("")), (expected, 1), "{settings:?} {event_type}");
        let has_no_rule = settings == [by_type, ""];
        assert_eq!(project.good(&["blocked", "--json"]).contains("connection.delivered_if.404 = "), has_no_rule);
    }
}

#[test]
fn an_entry_keeps_the_connections_rules_for_other_statuses() {
    for (own_rule, expected) in [("delivered_if.404 = 'true'", "attempt"), ("delivered_if.2xx = 'true'", "delivered")] {
        let receiver = Receiver::start(|_| (200, "0".into()));
        let rules =
            format!("connection.delivered_if.2xx = \"response = '1'\"\nconnection.requests = [{{ {own_rule} }}]");
        let project = project_with_sink(&[&hook(&receiver, "/"), &rules, RETRY]);
        insert_series(&project, 1, "1");
        assert_eq!(fate(&project), expected, "{own_rule}");
    }
}

#[test]
fn a_form_is_sent_with_its_content_type() {
    const FORM: &str = "application/x-www-form-urlencoded";

    for (body, setting, expected) in [
        ("form_encode('a', key)", "", FORM),
        ("CASE WHEN key IS NULL THEN 'a=' ELSE FORM_ENCODE('a', key) END", "", FORM),
        ("json_object('query', form_encode('a', key))", "", "application/json"),
        ("'form_encode'", "", "text/plain"),
        ("form_encode('a', key)", "connection.content_type = 'text/plain'", "text/plain"),
    ] {
        let receiver = Receiver::start(|_| (200, String::new()));
        let project = project_with_sink(&[&hook(&receiver, "/"), &format!("body = \"{body}\""), setting]);
        insert(&project, "VALUES ('k', 'saved', '{}')");

        project.good(&["run", "--until-idle"]);
        let requests = receiver.requests();
        assert!(requests[0].contains(&format!("content-type: {expected}")), "{body}: {requests:?}");
    }
}

#[test]
fn check_refuses_traps_and_warns_of_a_delete_without_a_rule_for_404() {
    let receiver = Receiver::start(|_| (200, String::new()));
    let project = project_with_sink(&[FILE]);
    project.execute("shop.db", "PRAGMA journal_mode = WAL");
    let reads_404 = "connection.delivered_if.404 = '1'";
    let (fine, warning) = (([0, 0], ""), ([0, 1], "without delivered_if.404"));
    for (settings, (exit_codes, message)) in [
        (&["connection.method = { gone = 'delete' }"][..], warning),
        (&["connection.requests = [{ when = '1', delivered_if.404 = '1' }, { method = 'DELETE' }]"], warning),
        (&["connection.method = 'DELETE'", reads_404], fine),
        (&["connection.requests = [{ method = 'DELETE', delivered_if.2xx = '1' }]", reads_404], fine),
        (&["connection.method = 'DELETE'", "connection.requests = [{ method = 'PUT' }]"], fine),
        (&["where = \"payload ->> 'paid' = 'true'\""], ([1, 1], "1 or 0")),
        (&[r#"where = """payload -> 'paid' = '"true"' """"#], fine),
        (&["connection.requests = [{ when = \"payload ->> 'paid' = 'true'\" }]"], ([1, 1], "1 or 0")),
        (&["connection.requests = [{ path = '/{payload.a|payload.b}' }]"], ([1, 1], "is no placeholder")),
        (&["connection.headers.X-Id = '{key|id}'"], ([1, 1], "is no placeholder")),
    ] {
        configure(&project, &[&hook(&receiver, "/"), &settings.join("\n")]);
        let answers = [&["check"][..], &["check", "--strict"]].map(|arguments| project.litepost(arguments));
        assert_eq!(answers.each_ref().map(|answer| answer.code), exit_codes, "{answers:?}");
        assert!(answers[0].says(message), "{answers:?}");
    }
}

#[test]
fn left_out_events_are_counted_once_and_keep_their_total_through_a_rename() {
    let project = project_with_sink(&[FILE, "where = \"payload ->> 'total' > 100\""]);
    insert_series(&project, 110, "n");
    assert!(project.litepost(&["run", "--until-idle"]).says("shop.out: 10 delivered, 0 dead, 100 left out\n"));
    insert_series(&project, 1, "500");
    assert!(project.litepost(&["run", "--until-idle"]).says("shop.out: 1 delivered, 0 dead\n"));

    let config = project.read("litepost.toml");
    project.configure(&config.replace("sink.out", "sink.renamed"));
    insert_series(&project, 3, "n");
    assert!(project.litepost(&["run", "--until-idle"]).says("0 delivered, 0 dead, 3 left out\n"));
    assert_eq!(status(&project)["left_out"], json!(103));
    assert!(project.good(&["status"]).contains("LEFT OUT"));
    let (_, metrics) = project.relay().get("/metrics");
    assert!(metrics.contains("litepost_events_total{destination=\"shop.renamed\",outcome=\"left_out\"} 103\n"));
}

mod system {
    use std::io::{BufRead as _, BufReader};
    use std::process::{Command, Stdio};

    use super::*;

    #[test]
    fn a_refused_certificate_is_explained() {
        let key = "-nodes -newkey ec -pkeyopt ec_paramgen_curve:P-256 -subj /CN=receiver -keyout key.pem";
        let (ca, leaf) = (format!("openssl req -x509 {key} -out cert.pem"), "-addext basicConstraints=CA:FALSE");
        // Newer versions of OpenSSL need the option, and older ones do not have it.
        let version_1 = format!(
            "{ca} -x509v1 -config /dev/null || \
             (openssl req -new {key} -out request.pem && openssl x509 -req -in request.pem -signkey key.pem -out cert.pem)"
        );
        for (make, root, words) in [
            (ca.clone(), "connection.tls_root_cert = 'cert.pem'", "CA:FALSE"),
            (version_1, "connection.tls_root_cert = 'cert.pem'", "X.509 version 1"),
            (format!("{ca} {leaf}"), "", "self-signed, or its CA is not trusted"),
        ] {
            let project = project_with_sink(&[FILE]);
            assert_eq!(project.script(&make).code, 0);
            let mut server = Command::new("openssl");
            server.args("s_server -www -cert cert.pem -key key.pem -accept 127.0.0.1:0".split(' '));
            let mut server = server.current_dir(project.folder()).stdout(Stdio::piped()).spawn().unwrap();
            let mut lines = BufReader::new(server.stdout.take().unwrap()).lines().map(Result::unwrap);
            let address = lines.find_map(|line| Some(line.strip_prefix("ACCEPT ")?.to_owned())).unwrap();
            let url = format!("connection.url = 'https://{address}/'\nconnection.allow_private_addresses = true");
            configure(&project, &["type = 'webhook'", &url, root]);
            let answer = project.litepost(&["check", "--connect", "--json"]);
            server.kill().and_then(|()| server.wait()).unwrap();
            assert!(answer.code == 1 && answer.says(words), "{answer:?}");
        }
    }
}

#[test]
fn check_warns_of_requests_that_never_apply() {
    let (project, entry) = (Project::new(), "[[app.shop.sink.api.connection.requests]]");
    for (first, is_noted) in [("", true), ("when = 'key IS NULL'", false)] {
        let sink = format!("type = 'http'\nconnection.url = 'https://api.example'\n{entry}\n{first}\n{entry}");
        project.configure(&format!("[app.shop]\ndatabase = 'shop.db'\n[app.shop.sink.api]\n{sink}"));
        assert_eq!(project.litepost(&["check"]).says("has no `when`"), is_noted, "{first}");
    }
}

#[test]
fn a_response_without_the_field_gets_no_advice_to_repeat_it() {
    let receiver = Receiver::start(|_| (200, r#"{"id": "cus_1"}"#.into()));
    let project = project_with_sink(&[&hook(&receiver, "/"), "connection.delivered_if.2xx = \"response ->> 'ok'\""]);
    insert_series(&project, 1, "1");
    assert_eq!(fate(&project), "dead");
    let dead = project.good(&["dead", "list", "--json"]);
    assert!(dead.contains("the API may have acted") && !dead.contains("IS TRUE"), "{dead}");
}

#[test]
fn an_error_in_a_requests_expression_shows_no_part_of_a_variable() {
    let (receiver, project) = (Receiver::start(|_| (200, String::new())), project_with_sink(&[FILE]));
    project.write(".env", "TOKEN=f3a9c1d2-b76e-c455\n");
    for mistake in [
        "connection.requests = [{ when = 'key = ${TOKEN}' }]",
        "connection.requests = [{ delivered_if.404 = 'response = x${TOKEN}' }]",
        "connection.delivered_if.2xx = 'response = ${TOKEN}'",
    ] {
        configure(&project, &[&hook(&receiver, "/"), mistake]);
        let said = project.bad(1, &["check"]);
        assert!(said.contains("no such column") && !said.contains("f3a9c1d2"), "{said}");
    }
}
