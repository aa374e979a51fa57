//! `where`, `body`, requests that depend on the event, and their preview.

use litepost_testkit::cli::Project;
use serde_json::{Value, json};

use crate::receiver::Receiver;

pub(crate) const FILE: &str = "type = 'file'\nconnection.path = 'out.jsonl'";
const LARGE: &str = "where = \"payload ->> 'total' > 100\"";
const KEY: &str = "AAECAwQFBgcICQoLDA0ODxAREhMUFRYXGBkaGxwdHh8=";

pub(crate) fn configure(project: &Project, keys: &[&str]) {
    let app = "[app.shop]\ndatabase = 'shop.db'\nretain = '1d'";
    project.configure(&format!("{app}\n[app.shop.sink.out]\n{}\n", keys.join("\n")));
}

pub(crate) fn project_with_sink(keys: &[&str]) -> Project {
    let project = Project::new();
    configure(&project, keys);
    project.good(&["migrate", "--database", "shop.db"]);
    project
}

pub(crate) fn hook(receiver: &Receiver, path: &str) -> String {
    let url = format!("connection.url = 'http://{}{path}'", receiver.address);
    format!("type = 'webhook'\n{url}\nconnection.allow_private_addresses = true")
}

/// `rows` is a query or a VALUES clause for key, type and payload.
pub(crate) fn insert(project: &Project, rows: &str) {
    let sql = format!(
        "INSERT INTO litepost_outbox (topic, headers, key, type, payload) \
         SELECT 'orders', json_object('Content-Type', 'text/x-order'), * FROM ({rows})"
    );
    project.execute("shop.db", &sql);
}

/// Event `n` has the key `n % 7`, and the total that `total` computes from `n`.
pub(crate) fn insert_series(project: &Project, last: i64, total: &str) {
    let series = format!("WITH RECURSIVE s(n) AS (SELECT 1 UNION ALL SELECT n + 1 FROM s WHERE n < {last})");
    insert(project, &format!("{series} SELECT n % 7, '', json_object('total', {total}) FROM s"));
}

fn numbers(project: &Project, sql: &str) -> Vec<i64> {
    project.column("shop.db", sql)
}

fn lines(text: &str) -> Vec<Value> {
    text.lines().map(|line| serde_json::from_str(line).unwrap()).collect()
}

fn written(project: &Project) -> Value {
    project.json_lines("out.jsonl").iter().map(|line| line["payload"].clone()).collect()
}

fn body(request: &str) -> &str {
    request.split_once("\r\n\r\n").unwrap().1
}

/// The method, path and body of each request.
pub(crate) fn summary(receiver: &Receiver) -> Vec<String> {
    let of = |request: &String| format!("{} {}", request.split(" HTTP/").next().unwrap(), body(request));
    receiver.requests().iter().map(of).collect()
}

fn accepting() -> Receiver {
    Receiver::start(|_| (204, String::new()))
}

#[test]
fn left_out_events_need_no_connection_and_are_pruned_with_their_record() {
    let receiver = Receiver::start(|_| (503, String::new()));
    let project = project_with_sink(&[&hook(&receiver, "/"), LARGE, "rate_limit = 1"]);
    let config = project.read("litepost.toml");
    project.configure(&config.replace("retain = '1d'", ""));
    for events in [5_000, 1] {
        insert_series(&project, events, "0");
        assert!(project.litepost(&["run", "--until-idle"]).says("0 delivered, 0 dead"));
        project.good(&["prune"]);
    }
    assert_eq!(receiver.count(""), 0);
    assert_eq!(numbers(&project, "SELECT seq FROM litepost_outbox UNION ALL SELECT seq FROM litepost_aside"), [5_001]);
    assert_eq!(numbers(&project, "SELECT count(*) FROM litepost_meta WHERE name GLOB 'left_out:*'"), [1]);
}

#[test]
fn a_replay_uses_the_corrected_expression() {
    let project = project_with_sink(&[FILE, "body = \"payload ->> 'totl'\""]);
    insert_series(&project, 1, "500");
    assert!(project.litepost(&["run", "--until-idle"]).says("0 delivered, 1 dead"));
    configure(&project, &[FILE, "body = \"payload ->> 'total'\""]);
    project.good(&["dead", "replay", "--all"]);
    project.good(&["run", "--until-idle"]);
    assert_eq!(written(&project), json!([500]));
}

#[test]
fn check_names_the_line_of_a_mistake() {
    let receiver = accepting();
    let (constant, templated) = (hook(&receiver, "/"), hook(&receiver, "/{key}"));
    let project = project_with_sink(&[FILE]);
    project.write(".env", "TOKEN=\"it's3cret'\"\n");
    for (mistake, others, message) in [
        ("where = 'total > 1'", FILE, "no such column: total"),
        ("body = 'json_object(\"id\", id)'", FILE, "double quotes"),
        ("body = \"'${TOKEN}'\"", FILE, "syntax error"),
        ("connection.method = 'SEND'", &constant, "must be POST"),
        ("connection.batch = 'array'", &templated, "without placeholders"),
        ("connection.batch = 'array'\nconnection.method = { a = 'PUT' }", &constant, "one method"),
    ] {
        configure(&project, &[mistake, others]);
        let answer = project.litepost(&["check"]);
        assert!(answer.code == 1 && answer.says("litepost.toml:5:") && answer.says(message), "{answer:?}");
        assert!(!answer.says("s3cret"), "{answer:?}");
    }
}

#[test]
fn the_url_and_the_method_follow_the_event() {
    let status = |request: &str| [404, 410].into_iter().find(|code| request.contains(&format!(" /c/{code}?")));
    let receiver = Receiver::start(move |request| (status(request).unwrap_or(200), String::new()));
    let methods = "connection.method = { saved = 'put', deleted = 'DELETE' }\nconnection.parallel = 1\n\
        connection.delivered_if.404 = 'true'";
    let retry = "retry = { first = '1000h', cap = '1000h' }";
    let project = project_with_sink(&[
        &hook(&receiver, "/c/{key}?v={payload.v.n|0}"),
        methods,
        retry,
        "body = \"payload -> 'row'\"",
    ]);
    insert(
        &project,
        r#"VALUES ('404', 'deleted', '{}'), ('410', 'deleted', '{}'), ('410', 'saved', '{"row":1}'),
            ('410', 'saved', '{"row":2}'), ('..', 'deleted', '{}'), ('b', 'other', '{}'),
            ('a/b? ', 'saved', '{"row":{},"v":{"n":"1&x"}}')"#,
    );
    let mut relay = project.relay();
    relay.until("the last event is settled", |_| numbers(&project, "SELECT delivered FROM litepost_cursor") == [3]);
    let expected = ["DELETE /c/404?v=0 ", "DELETE /c/410?v=0 ", "PUT /c/410?v=0 1", "PUT /c/a%2Fb%3F%20?v=1%26x {}"];
    assert_eq!(summary(&receiver), expected);
    let requests = receiver.requests();
    assert!(
        !requests[0].contains("content-") && requests[3].contains("content-type: application/json\r"),
        "{requests:?}"
    );
    assert_eq!(
        numbers(&project, "SELECT waiting FROM litepost_blocked WHERE error_code = '410' AND attempts = 0"),
        [2]
    );
    assert_eq!(numbers(&project, "SELECT seq FROM litepost_dead ORDER BY error_code"), [6, 5]);
}

#[test]
fn a_body_that_is_not_json_cannot_corrupt_a_batch() {
    let receiver = accepting();
    let project = project_with_sink(&[&hook(&receiver, "/"), "connection.batch = 'ndjson'", "body = 'payload'"]);
    insert(&project, "VALUES ('a', '', '[\n1]'), ('a', '', '2\n3'), ('a', '', '4')");
    assert!(project.litepost(&["run", "--until-idle"]).says("2 delivered, 1 dead"));
    assert_eq!(summary(&receiver), ["POST / [ 1]\n", "POST / 4\n"]);
}

#[test]
fn the_body_is_encrypted_and_claimed_and_the_url_sees_the_original() {
    let receiver = accepting();
    let encryption = format!("connection.encryption = {{ key = 'a', keys.a = '{KEY}' }}");
    let claim = "connection.claim_check = { folder = 'claims', above_bytes = 1000 }";
    let project =
        project_with_sink(&[&hook(&receiver, "/{payload.total}"), &encryption, claim, "body = 'hex(zeroblob(1000))'"]);
    insert_series(&project, 1, "500");
    std::fs::create_dir(project.path("claims")).unwrap();
    assert!(project.good(&["tail", "--preview", "shop.out"]).contains("claim_check"));
    assert_eq!(project.path("claims").read_dir().unwrap().count(), 0);
    project.good(&["run", "--until-idle"]);
    assert_eq!(receiver.count("POST /500 "), 1);
    let reference = &lines(body(&receiver.requests()[0]))[0]["claim_check"];
    assert!(
        reference["content_type"] == "application/jose" && reference["bytes"].as_i64() > Some(2_000),
        "{reference}"
    );
}

#[test]
fn the_preview_is_the_request_without_its_secrets() {
    let receiver = accepting();
    let sink = hook(&receiver, "/${HOOK}/{key}?token=s3cret-query").replace("//", "//me:s3cret-login@");
    let headers = "connection.headers = { X-Account = 's3cret-header', X-Api-Key = 's3cret-{key}' }";
    let signing = format!("connection.signing_secrets = ['whsec_{KEY}']");
    let project = project_with_sink(&[
        &sink,
        headers,
        &signing,
        LARGE,
        "topics = ['orders']",
        "body = \"json_array(key, '${PIN}')\"",
    ]);
    insert_series(&project, 3, "nullif(n, 1) * 50");
    project.good(&["enqueue", "--topic", "other", "--payload", "{}"]);
    project.write(".env", "HOOK=s3cret-path\nPIN=s3cret-pin\n");

    let text = project.good(&["tail", "--preview", "shop.out"]);
    assert!(text.contains("event 2: left out") && !text.contains("s3cret") && !text.contains("v1,"), "{text}");
    let all = lines(&project.good(&["tail", "--preview", "shop.out", "--json"]));
    assert_eq!(all.iter().map(|one| &one["action"]).collect::<Vec<_>>(), ["reject", "leave_out", "send"]);
    assert_eq!(all[2]["target"], format!("POST http://{}/${{HOOK}}/3?***", receiver.address));
    assert_eq!(all[2]["body"], r#"["3","${PIN}"]"#);
    assert!(project.bad(1, &["tail", "--preview", "shop.typo"]).contains("shop.out"));

    project.litepost(&["run", "--until-idle"]);
    assert_eq!(summary(&receiver), [r#"POST /s3cret-path/3?token=s3cret-query ["3","s3cret-pin"]"#]);
    for (name, value) in all[2]["headers"].as_object().unwrap() {
        let value = value.as_str().filter(|value| *value != "***" && name != "webhook-timestamp").unwrap_or_default();
        assert!(receiver.requests()[0].contains(&format!("{name}: {value}")), "{name}");
    }
}

mod system {
    use super::*;

    #[test]
    fn a_sink_gets_what_the_same_query_selects_in_each_keys_order() {
        for batch in [None, Some(""), Some("connection.batch = 'array'"), Some("connection.batch = 'ndjson'")] {
            let receiver = accepting();
            let sink = batch.map_or(FILE.to_owned(), |batch| format!("{}\n{batch}", hook(&receiver, "/")));
            let project = project_with_sink(&[
                &sink,
                LARGE,
                "body = 'iif(seq % 41, seq, json(topic))'",
                "lanes = 2",
                "batch_size = 30",
            ]);
            insert_series(&project, 200, "iif(n % 37, n * n % 211, NULL)");
            project.litepost(&["run", "--until-idle"]);

            let bodies = receiver.requests().iter().map(|request| body(request)).collect::<Vec<_>>().join(" ");
            let text = if batch.is_some() { bodies } else { written(&project).to_string() };
            let mut got: Vec<i64> =
                text.split(|c: char| !c.is_ascii_digit()).filter_map(|word| word.parse().ok()).collect();
            got.sort_by_key(|seq| seq % 7);
            let select = |rest: &str| numbers(&project, &format!("SELECT seq FROM litepost_outbox WHERE {rest}"));
            assert_eq!(got, select("payload ->> 'total' > 100 AND seq % 41 ORDER BY key, seq"), "{sink}");
            let dead = numbers(&project, "SELECT seq FROM litepost_dead WHERE error_code = 'expression' ORDER BY seq");
            assert_eq!(dead, select("seq % 37 = 0 OR (payload ->> 'total' > 100 AND seq % 41 = 0)"));
            assert_eq!(
                numbers(&project, "SELECT sum(delivered) FROM litepost_cursor"),
                [i64::try_from(got.len()).unwrap()]
            );
            project.good(&["verify"]);
        }
    }

    #[test]
    fn a_changed_where_applies_from_then_on_and_the_history_stays_true() {
        let project = project_with_sink(&[FILE, LARGE, "body = 'seq'"]);
        insert_series(&project, 3, "n * 50");
        assert!(project.litepost(&["run", "--until-idle"]).says("1 delivered, 0 dead"));
        let _relay = project.relay();
        configure(&project, &[FILE, "body = 'seq'"]);
        project.good(&["reload"]);
        insert_series(&project, 1, "0");
        project.good(&["drain", "shop.out"]);
        assert_eq!(written(&project), json!([3, 4]));
        let left_out = || ["1", "2", "3", "4"].map(|seq| project.good(&["where", seq]).contains("left out"));
        assert_eq!(left_out(), [true, true, false, false]);
        assert!(!project.good(&["where", "1", "--json"]).contains("delivered"));
        assert!(!project.good(&["status"]).contains("no destination takes"));

        project.good(&["rewind", "shop.out", "--to", "2"]);
        project.good(&["drain", "shop.out"]);
        assert_eq!((left_out(), &written(&project)[2]), ([true, false, false, false], &json!(2)));
    }

    /// The relay dies after the sink has taken a batch, and starts again with other expressions.
    #[cfg(feature = "failpoints")]
    mod edited_after_a_crash {
        use super::*;

        const BEFORE: [&str; 2] = ["", "where = 'seq % 2'\nbody = 'seq'"];
        const AFTER: [&str; 3] = ["", "where = 'seq > 1'\nbody = 'random()'", "body = \"payload ->> 'totl'\""];

        /// `received` lists the positions at the destination.
        fn check(sink: &str, received: impl Fn(&Project) -> Vec<i64>) {
            for (before, after) in BEFORE.into_iter().flat_map(|before| AFTER.map(|after| (before, after))) {
                let project = project_with_sink(&[sink, before]);
                insert(&project, "SELECT 'one key', '', '{}' FROM json_each('[1, 2, 3, 4]')");
                let mut relay = project.command(&["run", "--until-idle"]);
                assert_eq!(
                    relay.env("LITEPOST_FAILPOINT", "deliver.after=abort").output().unwrap().status.code(),
                    None
                );
                configure(&project, &[sink, after]);
                project.litepost(&["run", "--until-idle"]);

                let received = received(&project);
                assert!(received.is_sorted(), "{before}, then {after}: {received:?}");
                let dead = numbers(&project, "SELECT seq FROM litepost_dead");
                assert_eq!(numbers(&project, "SELECT acked FROM litepost_cursor"), [4]);
                for seq in 1..=4 {
                    let copies = received.iter().chain(&dead).filter(|found| **found == seq).count();
                    let is_left_out = || project.good(&["where", &seq.to_string()]).contains("left out");
                    assert!(
                        copies == 1 || (copies == 0 && is_left_out()),
                        "{before}, then {after}: {received:?} {dead:?}"
                    );
                }
            }
        }

        #[test]
        fn a_file_gets_no_event_twice_or_out_of_order() {
            check(FILE, |project| {
                // Unlike `json_lines`, this fails on a line that the crash has cut off.
                lines(&project.read("out.jsonl")).iter().map(|line| line["seq"].as_i64().unwrap()).collect()
            });
        }

        /// The positions cross a page of the record. Repeats are allowed, so only each event's first request counts.
        #[test]
        fn a_webhook_first_gets_each_keys_events_in_order() {
            let body_is_seq = "body = 'seq'";
            for (batch, crash_at) in [("", 20), ("lanes = 2", 30), ("connection.batch = 'ndjson'", 1)] {
                for after in ["", "where = 'seq > 2030'"] {
                    let receiver = accepting();
                    let sink = format!("{}\n{batch}", hook(&receiver, "/"));
                    let project = project_with_sink(&[&sink, body_is_seq, "where = 'seq > 2030 AND seq % 3'"]);
                    insert_series(&project, 2_030, "0");
                    project.good(&["run", "--until-idle"]);
                    insert_series(&project, 70, "0");
                    let mut relay = project.command(&["run", "--until-idle"]);
                    relay.env("LITEPOST_FAILPOINT", format!("deliver.after:{crash_at}=abort"));
                    assert_eq!(relay.output().unwrap().status.code(), None);
                    insert_series(&project, 3, "0");
                    configure(&project, &[&sink, body_is_seq, after]);
                    project.good(&["run", "--until-idle"]);

                    // The crash can cut a request off.
                    let requests = receiver.requests();
                    let bodies = requests.iter().filter_map(|request| Some(request.split_once("\r\n\r\n")?.1));
                    let mut firsts: Vec<i64> =
                        bodies.flat_map(str::lines).filter_map(|line| line.parse().ok()).collect();
                    let mut seen = std::collections::BTreeSet::new();
                    firsts.retain(|seq| seen.insert(*seq));
                    firsts.sort_by_key(|seq| seq % 7);
                    assert!(firsts.is_sorted_by_key(|seq| (seq % 7, *seq)), "{batch}, then {after}: {firsts:?}");
                    let missing: Vec<_> = (2_031..=2_103).filter(|seq| !seen.contains(seq)).collect();
                    assert!(missing.iter().all(|seq| seq % 3 == 0 && *seq <= 2_100), "{missing:?}");
                    assert!(project.good(&["where", &missing[0].to_string()]).contains("left out"));
                }
            }
        }

        #[test]
        fn redis_has_every_event_that_is_called_delivered() {
            let server = litepost_testkit::servers::Redis::start();
            check(&format!("type = 'redis'\nconnection.url = '{}'", server.url()), |_| {
                let entries = server.cli(&["XRANGE", "orders", "-", "+"]);
                server.cli(&["FLUSHALL"]);
                entries.split("litepost-seq\n").skip(1).filter_map(|rest| rest.lines().next()?.parse().ok()).collect()
            });
        }
    }
}
