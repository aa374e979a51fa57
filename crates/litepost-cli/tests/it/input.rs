//! Times, selectors, plain SQL values and pipes, as people and other programs write them.

use std::io::Write as _;
use std::process::{Child, Stdio};

use rusqlite::Connection;
use rustix::process::{Pid, Signal, kill_process};
use serde_json::{Value, json};

use crate::support::{Answer, Place, column};

const CONFIG: &str = "[app.shop]\ndatabase = 'shop.db'\n\
    [app.shop.sink.out]\ntype = 'file'\nconnection = { path = 'out.jsonl' }\n\
    [app.shop.sink.cloud]\ntype = 'file'\nconnection = { path = 'cloud.jsonl', format = 'cloudevents' }\n";

fn shop() -> Place {
    let place = Place::new();
    place.write("litepost.toml", CONFIG);
    Connection::open(place.path("shop.db")).unwrap().execute_batch("PRAGMA journal_mode = WAL").unwrap();
    place.good(&["migrate"]);
    place
}

fn sql(place: &Place, sql: &str) {
    Connection::open(place.path("shop.db")).unwrap().execute_batch(sql).unwrap();
}

fn insert(place: &Place, columns: &str, values: &str) {
    sql(place, &format!("INSERT INTO litepost_outbox (topic, payload, {columns}) VALUES ('orders', '{{}}', {values})"));
}

fn deliver(place: &Place) -> Vec<Value> {
    let answer = place.litepost(&["run", "--until-idle", "--timeout", "1m30s"]);
    assert!(answer.code == 0 || answer.stderr.contains("blocked or held"), "{answer:?}");
    let text = std::fs::read_to_string(place.path("out.jsonl")).unwrap_or_default();
    text.lines().map(|line| serde_json::from_str(line).unwrap()).collect()
}

fn stored(place: &Place) -> i64 {
    column(&place.path("shop.db"), "SELECT count(*) FROM litepost_outbox")[0]
}

#[test]
fn dead_letters_are_selected_by_time_of_day() {
    let place = shop();
    insert(&place, "expires_at", "1700000000000");
    deliver(&place);
    sql(&place, "UPDATE litepost_dead SET dead_at = unixepoch('2025-06-01 03:00') * 1000");
    for (since, found) in
        [("2025-06-01 23:00", 0), ("2025-06-01 02:59", 2), ("2025-05-31 22:01 -05:00", 0), ("1h30m", 0)]
    {
        assert_eq!(place.good(&["dead", "export", "--since", since]).lines().count(), found, "{since}");
    }
}

#[test]
fn selectors_refuse_patterns_and_report_unknown_names() {
    let place = shop();
    insert(&place, "expires_at", "1700000000000");
    deliver(&place);
    for command in [&["pause", "shop.out"][..], &["skip", "shop.out"], &["dead", "discard"], &["dead", "list"]] {
        let error = place.bad(1, &[command, &["--topic", "ord*"]].concat());
        assert!(error.contains("is a pattern") && error.contains("known values: \"orders\""), "{error}");
    }
    assert!(place.bad(1, &["dead", "list", "--why", "expird"]).contains("max_attempts, max_age"));
    assert!(place.bad(0, &["dead", "list", "--destination", "out"]).contains("\"shop.cloud\", \"shop.out\""));
    assert_eq!(
        place.bad(0, &["pause", "shop.out", "--topic", "later"]),
        "warning: no stored event has the topic \"later\"; known values: \"orders\"\n  \
         hint: check the spelling; the command continues, but no current event is affected\n"
    );
    sql(&place, "INSERT INTO litepost_outbox (topic, payload) VALUES ('later', '{}')");
    assert!(deliver(&place).is_empty());
}

#[test]
fn times_are_read_in_any_unix_unit() {
    for unit in [1, 1_000_000, 1_000_000_000] {
        let place = shop();
        let at = |seconds: i64| format!("(unixepoch() + {seconds}) * {unit}");
        insert(&place, "id, deliver_after", &format!("'later', {}", at(3_600)));
        insert(&place, "id, expires_at", &format!("'fresh', {}", at(3_600)));
        insert(&place, "id, expires_at", &format!("'expired', {}", at(-3_600)));
        insert(&place, "id, dedup_key, created_at", &format!("'old', 'x', {}", 1_700_000_000_i64 * unit));
        insert(&place, "id, dedup_key, created_at", &format!("'new', 'x', {}", at(-600)));
        insert(&place, "id, dedup_key", "'duplicate', 'x'");
        let events = deliver(&place);
        assert_eq!(events.iter().map(|event| &event["id"]).collect::<Vec<_>>(), ["fresh", "old", "new"], "{unit}");
        assert_eq!(events[1]["created_at"], 1_700_000_000_000_i64);
    }
}

#[test]
fn empty_values_are_absent() {
    let place = shop();
    for _ in 0..2 {
        insert(
            &place,
            "key, dedup_key, headers, source, only_for, deliver_after, expires_at",
            "'', '', '', '', '', 0, 0",
        );
    }
    let events = deliver(&place);
    assert_eq!(events.len(), 2);
    assert_eq!([&events[1]["key"], &events[1]["headers"], &events[1]["source"]], [&Value::Null; 3]);
    place.good(&["verify"]);
}

#[test]
fn events_that_an_earlier_release_blocked_under_the_empty_key_are_delivered() {
    let place = shop();
    deliver(&place);
    insert(&place, "key", "''");
    insert(&place, "key", "''");
    sql(
        &place,
        "DELETE FROM litepost_meta WHERE name = 'literal_upto'; UPDATE litepost_cursor SET acked = 2; \
         INSERT INTO litepost_blocked SELECT destination, 0, 'key', '', 1, 2, 'backoff', 1, 'x', 'x', 0, 0 FROM litepost_cursor",
    );
    assert_eq!(deliver(&place).len(), 2);
}

#[test]
fn jsonb_is_binary_unless_the_insert_converts_it() {
    let place = shop();
    sql(&place, "INSERT INTO litepost_outbox (topic, payload) VALUES ('t', jsonb('[1]')), ('t', json(jsonb('[1]')))");
    let events = deliver(&place);
    assert_eq!((&events[0]["payload_base64"], &events[1]["payload"]), (&json!("KxMx"), &json!([1])));
}

#[test]
fn enqueue_reads_what_litepost_writes() {
    let place = shop();
    let events = |columns: &str, values: &str| {
        let rows =
            format!("('t', 'k', x'ff00'{values}), ('t', 'k', '{{\"n\": 1.50}}'{values}), ('t', 'k', 'null'{values})");
        sql(&place, &format!("INSERT INTO litepost_outbox (topic, key, payload{columns}) VALUES {rows}"));
    };
    events("", "");
    let tail = place.good(&["tail", "--json"]);
    events(", expires_at", ", 1700000000000");
    deliver(&place);
    let file = |name: &str| std::fs::read_to_string(place.path(name)).unwrap();
    let dead = place.good(&["dead", "export", "--destination", "shop.out"]);
    for text in [tail, dead, file("out.jsonl"), file("cloud.jsonl")] {
        let other = shop();
        other.write("in.jsonl", format!("\u{feff}{text}"));
        other.good(&["enqueue", "--jsonl", "in.jsonl"]);
        let same = "SELECT count(DISTINCT payload) FROM litepost_outbox WHERE key = 'k' AND payload IN (x'ff00', '{\"n\": 1.50}', 'null')";
        assert_eq!(column(&other.path("shop.db"), same), [3], "{text}");
    }
    place.good(&["enqueue", "--topic", "t", "--payload", "\"quoted\""]);
    place.write("in.jsonl", place.good(&["tail", "--json", "-n", "1"]));
    place.good(&["enqueue", "--jsonl", "in.jsonl"]);
    assert_eq!(
        column(&place.path("shop.db"), "SELECT count(*) FROM litepost_outbox WHERE payload = '\"quoted\"'"),
        [2]
    );
}

fn pipe(place: &Place) -> Child {
    let mut command = place.command(&["enqueue", "--topic", "t", "--jsonl", "-"]);
    command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap()
}

#[test]
fn piped_lines_are_committed_on_a_pause_and_on_a_signal() {
    for signal in [Signal::TERM, Signal::INT] {
        let place = shop();
        let mut child = pipe(&place);
        let mut stdin = child.stdin.take().unwrap();
        stdin.write_all(b"{\"payload\": 1}\n").unwrap();
        let committed = (0..3_000).any(|_| {
            std::thread::sleep(std::time::Duration::from_millis(20));
            stored(&place) == 1
        });
        assert!(committed);
        stdin.write_all(b"{\"payload\": 2}\n{\"payl").unwrap();
        kill_process(Pid::from_child(&child), signal).unwrap();
        let answer = Answer::of(child.wait_with_output().unwrap());
        assert!(answer.code == 1 && answer.stderr.contains("stopped by a signal after line 2"), "{answer:?}");
        assert_eq!(stored(&place), 2);
    }
}

#[test]
fn a_line_above_the_limit_is_refused_and_others_are_kept() {
    let place = shop();
    place.write("in.jsonl", format!("{{\"payload\":1}}\n{}\n{{\"payload\":3}}", "x".repeat(600_000)));
    let command = ["enqueue", "--topic", "t", "--jsonl", "in.jsonl", "--max-line-bytes", "13"];
    assert!(place.bad(1, &command).contains("line 2: the line is longer than the limit of 13 bytes"));
    assert_eq!(stored(&place), 1);
    place.bad(1, &[&command[..], &["--continue-on-error"]].concat());
    assert_eq!(stored(&place), 3);
}

fn format_1_shop() -> Place {
    let place = Place::new();
    place.write("litepost.toml", CONFIG);
    sql(&place, &format!("PRAGMA journal_mode = WAL; {}", litepost_testkit::FORMAT_1));
    place
}

#[test]
fn the_max_pending_trigger_of_format_1_is_accepted_and_upgraded() {
    let place = format_1_shop();
    let mut connection = Connection::open(place.path("shop.db")).unwrap();
    litepost::schema::set_max_pending(&mut connection, Some(5)).unwrap();
    let query = "SELECT sql FROM sqlite_schema WHERE name = 'litepost_outbox_max_pending'";
    let trigger = || connection.query_row(query, [], |row| row.get::<_, String>(0)).unwrap();
    let released = trigger();
    assert!(released.contains("BEFORE INSERT"), "{released}");
    place.good(&["migrate"]);
    let current = trigger();
    assert!(current.contains("AFTER INSERT"), "{current}");
    sql(&place, &format!("DROP TRIGGER litepost_outbox_max_pending; {released}"));
    place.good(&["verify"]);
    assert_eq!(
        place.good(&["migrate"]),
        "shop.db: already up to date, schema version 3, journal mode wal, max_pending 5\n"
    );
    assert_eq!(trigger(), current);
}

#[test]
fn format_1_is_reported_until_it_is_migrated() {
    let place = format_1_shop();
    let notices = || {
        [&["check", "--strict"][..], &["doctor"], &["run", "--until-idle"]].map(|command| {
            let Answer { stdout, stderr, .. } = place.litepost(command);
            ["empty dedup_key", "`litepost migrate`"].iter().all(|part| stdout.contains(part) || stderr.contains(part))
        })
    };
    assert_eq!(notices(), [true; 3]);
    place.good(&["check", "--strict"]);
    place.good(&["migrate"]);
    assert_eq!(notices(), [false; 3]);
}

#[test]
fn check_warns_of_other_systems_wildcards() {
    let place = shop();
    place.write("litepost.toml", format!("{CONFIG}topics = ['a.#', 'b/+/c', 'd.>', 'c#', 'e.*']\n"));
    let answer: Value = serde_json::from_str(&place.good(&["check", "--json"])).unwrap();
    let hints: Vec<_> = answer["problems"].as_array().unwrap().iter().map(|found| found["hint"].clone()).collect();
    assert_eq!(hints, ["a.*", "b/*/c", "d.*"].map(|to| format!("use \"*\", which matches any characters: {to:?}")));
}

fn texts(place: &Place, sql: &str) -> Vec<String> {
    let connection = Connection::open(place.path("shop.db")).unwrap();
    let mut statement = connection.prepare(sql).unwrap();
    statement.query_map([], |row| row.get(0)).unwrap().map(Result::unwrap).collect()
}

#[test]
fn quotes_white_space_and_dedup_keys_are_read_back() {
    let place = shop();
    let rows = r#"('t', '"a"', 'd'), ('t', 'a', NULL), ('t', '"b', NULL), ('t', ' 12 ', NULL)"#;
    sql(&place, &format!("INSERT INTO litepost_outbox (topic, payload, dedup_key) VALUES {rows}"));
    place.write("tail.jsonl", place.good(&["tail", "--json"]));
    deliver(&place);
    let delivered = ["\"a\"", "a", "\"b", "12"];
    for (name, expected) in
        [("tail.jsonl", ["\"a\"d", "a", "\"b", " 12 "]), ("out.jsonl", delivered), ("cloud.jsonl", delivered)]
    {
        let other = shop();
        other.good(&["enqueue", "--jsonl", place.path(name).to_str().unwrap()]);
        let query = "SELECT payload || coalesce(dedup_key, '') FROM litepost_outbox ORDER BY seq";
        assert_eq!(texts(&other, query), expected, "{name}");
    }
}

#[test]
fn an_atomic_pipe_holds_no_lock_and_a_signal_enqueues_nothing() {
    for is_stopped in [false, true] {
        let place = shop();
        let mut command = place.command(&["enqueue", "-d", "shop.db", "--topic", "t", "--jsonl", "-", "--atomic"]);
        let mut child = command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
        let mut stdin = child.stdin.take().unwrap();
        // More than the pipe and the read-ahead hold, so lines have been processed when this returns.
        stdin.write_all(format!("{{\"payload\": \"{}\"}}\n", "x".repeat(10_000)).repeat(300).as_bytes()).unwrap();
        insert(&place, "id", "'application'");
        if is_stopped {
            kill_process(Pid::from_child(&child), Signal::TERM).unwrap();
        } else {
            drop(stdin);
        }
        let answer = Answer::of(child.wait_with_output().unwrap());
        let expected = if is_stopped { (1, true, 1) } else { (0, false, 301) };
        assert_eq!(
            (answer.code, answer.stderr.contains("nothing was enqueued"), stored(&place)),
            expected,
            "{answer:?}"
        );
    }
}

#[test]
fn the_nesting_limit_of_headers_can_be_raised() {
    let place = shop();
    let nested = |depth: usize| format!(r#"{{"a":{}"[\"["{}}}"#, "[".repeat(depth - 1), "]".repeat(depth - 1));
    for (depth, limit, code) in
        [(128, "128", 0), (129, "128", 1), (1_000, "1000", 0), (200_000, "1000", 1), (2, "1001", 1)]
    {
        place.write("in.jsonl", format!(r#"{{"topic":"t","payload":1,"headers":{}}}"#, nested(depth)));
        let error = place.bad(code, &["enqueue", "--jsonl", "in.jsonl", "--max-nesting", limit]);
        assert_eq!(error.contains("--max-nesting"), code == 1, "{error}");
    }
    assert_eq!(texts(&place, "SELECT headers FROM litepost_outbox ORDER BY seq"), [nested(128), nested(1_000)]);
}

#[test]
fn rewind_reads_a_unix_time_unless_it_could_be_a_position() {
    let place = shop();
    for created_at in ["1700000000", "1700000100", "1700000200"] {
        insert(&place, "created_at", created_at);
    }
    deliver(&place);
    let rewind = |to: &str| place.litepost(&["rewind", "shop.out", "--to", to, "--dry-run"]);
    let expected = "would rewind shop.out from event 3 to before event 3: 1 event will be read again\n";
    for to in ["3", "1700000150", "1700000150000"] {
        assert_eq!(rewind(to).stdout, expected, "{to}");
    }
    assert_eq!(rewind("20231114").code, 1);
    sql(
        &place,
        "DROP TRIGGER litepost_outbox_insert; CREATE TRIGGER litepost_outbox_insert BEFORE INSERT ON litepost_outbox BEGIN SELECT 1; END",
    );
    insert(&place, "seq", "1000000000");
    let answer = rewind("1700000150");
    assert!(answer.code == 1 && answer.stderr.contains("the log ends at event 1000000000"), "{answer:?}");
}
