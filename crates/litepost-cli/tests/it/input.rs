//! Times, selectors, plain SQL values and pipes, as people and other programs write them.

use std::io::Write as _;
use std::process::{Child, Stdio};

use litepost_testkit::cli::{Answer, Project};
use rustix::process::{Pid, Signal, kill_process};
use serde_json::{Value, json};

const CONFIG: &str = "[app.shop]\ndatabase = 'shop.db'\n\
    [app.shop.sink.out]\ntype = 'file'\nconnection = { path = 'out.jsonl' }\n\
    [app.shop.sink.cloud]\ntype = 'file'\nconnection = { path = 'cloud.jsonl', format = 'cloudevents' }\n";

fn project_with_file_sinks() -> Project {
    let project = Project::with_config(CONFIG);
    project.execute("shop.db", "PRAGMA journal_mode = WAL");
    project.good(&["migrate"]);
    project
}

fn insert(project: &Project, columns: &str, values: &str) {
    project.execute(
        "shop.db",
        &format!("INSERT INTO litepost_outbox (topic, payload, {columns}) VALUES ('orders', '{{}}', {values})"),
    );
}

fn deliver(project: &Project) -> Vec<Value> {
    let answer = project.litepost(&["run", "--until-idle", "--timeout", "1m30s"]);
    assert!(answer.code == 0 || answer.stderr.contains("blocked or held"), "{answer:?}");
    project.json_lines("out.jsonl")
}

fn stored(project: &Project) -> i64 {
    project.column::<i64>("shop.db", "SELECT count(*) FROM litepost_outbox")[0]
}

#[test]
fn dead_letters_are_selected_by_time_of_day() {
    let project = project_with_file_sinks();
    insert(&project, "expires_at", "1700000000000");
    deliver(&project);
    project.execute("shop.db", "UPDATE litepost_dead SET dead_at = unixepoch('2025-06-01 03:00') * 1000");
    for (since, found) in
        [("2025-06-01 23:00", 0), ("2025-06-01 02:59", 2), ("2025-05-31 22:01 -05:00", 0), ("1h30m", 0)]
    {
        assert_eq!(project.good(&["dead", "export", "--since", since]).lines().count(), found, "{since}");
    }
}

#[test]
fn selectors_refuse_patterns_and_report_unknown_names() {
    let project = project_with_file_sinks();
    insert(&project, "expires_at", "1700000000000");
    deliver(&project);
    for command in [&["pause", "shop.out"][..], &["skip", "shop.out"], &["dead", "discard"], &["dead", "list"]] {
        let error = project.bad(1, &[command, &["--topic", "ord*"]].concat());
        assert!(error.contains("is a pattern") && error.contains("known values: \"orders\""), "{error}");
    }
    assert!(project.bad(1, &["dead", "list", "--why", "expird"]).contains("max_attempts, max_age"));
    assert!(project.bad(0, &["dead", "list", "--destination", "out"]).contains("\"shop.cloud\", \"shop.out\""));
    assert_eq!(
        project.bad(0, &["pause", "shop.out", "--topic", "later"]),
        "warning: no stored event has the topic \"later\"; known values: \"orders\"\n  \
         hint: check the spelling; the command continues, but no current event is affected\n"
    );
    project.execute("shop.db", "INSERT INTO litepost_outbox (topic, payload) VALUES ('later', '{}')");
    assert!(deliver(&project).is_empty());
}

#[test]
fn times_are_read_in_any_unix_unit() {
    for unit in [1, 1_000_000, 1_000_000_000] {
        let project = project_with_file_sinks();
        let at = |seconds: i64| format!("(unixepoch() + {seconds}) * {unit}");
        insert(&project, "id, deliver_after", &format!("'later', {}", at(3_600)));
        insert(&project, "id, expires_at", &format!("'fresh', {}", at(3_600)));
        insert(&project, "id, expires_at", &format!("'expired', {}", at(-3_600)));
        insert(&project, "id, dedup_key, created_at", &format!("'old', 'x', {}", 1_700_000_000_i64 * unit));
        insert(&project, "id, dedup_key, created_at", &format!("'new', 'x', {}", at(-600)));
        insert(&project, "id, dedup_key", "'duplicate', 'x'");
        let events = deliver(&project);
        assert_eq!(events.iter().map(|event| &event["id"]).collect::<Vec<_>>(), ["fresh", "old", "new"], "{unit}");
        assert_eq!(events[1]["created_at"], 1_700_000_000_000_i64);
    }
}

#[test]
fn empty_values_are_absent() {
    let project = project_with_file_sinks();
    for _ in 0..2 {
        insert(
            &project,
            "key, dedup_key, headers, source, only_for, deliver_after, expires_at",
            "'', '', '', '', '', 0, 0",
        );
    }
    let events = deliver(&project);
    assert_eq!(events.len(), 2);
    assert_eq!([&events[1]["key"], &events[1]["headers"], &events[1]["source"]], [&Value::Null; 3]);
    project.good(&["verify"]);
}

#[test]
fn events_that_an_earlier_release_blocked_under_the_empty_key_are_delivered() {
    let project = project_with_file_sinks();
    deliver(&project);
    insert(&project, "key", "''");
    insert(&project, "key", "''");
    project.execute(
        "shop.db",
        "DELETE FROM litepost_meta WHERE name = 'literal_upto'; UPDATE litepost_cursor SET acked = 2; \
         INSERT INTO litepost_blocked SELECT destination, 0, 'key', '', 1, 2, 'backoff', 1, 'x', 'x', 0, 0 FROM litepost_cursor",
    );
    assert_eq!(deliver(&project).len(), 2);
}

#[test]
fn jsonb_is_binary_unless_the_insert_converts_it() {
    let project = project_with_file_sinks();
    project.execute(
        "shop.db",
        "INSERT INTO litepost_outbox (topic, payload) VALUES ('t', jsonb('[1]')), ('t', json(jsonb('[1]')))",
    );
    let events = deliver(&project);
    assert_eq!((&events[0]["payload_base64"], &events[1]["payload"]), (&json!("KxMx"), &json!([1])));
}

#[test]
fn enqueue_reads_what_litepost_writes() {
    let project = project_with_file_sinks();
    let events = |columns: &str, values: &str| {
        let rows =
            format!("('t', 'k', x'ff00'{values}), ('t', 'k', '{{\"n\": 1.50}}'{values}), ('t', 'k', 'null'{values})");
        let insert = format!("INSERT INTO litepost_outbox (topic, key, payload{columns}) VALUES {rows}");
        project.execute("shop.db", &insert);
    };
    events("", "");
    let tail = project.good(&["tail", "--json"]);
    events(", expires_at", ", 1700000000000");
    deliver(&project);
    let dead = project.good(&["dead", "export", "--destination", "shop.out"]);
    for text in [tail, dead, project.read("out.jsonl"), project.read("cloud.jsonl")] {
        let other = project_with_file_sinks();
        other.write("in.jsonl", format!("\u{feff}{text}"));
        other.good(&["enqueue", "--jsonl", "in.jsonl"]);
        let same = "SELECT count(DISTINCT payload) FROM litepost_outbox WHERE key = 'k' AND payload IN (x'ff00', '{\"n\": 1.50}', 'null')";
        assert_eq!(other.column::<i64>("shop.db", same), [3], "{text}");
    }
    project.good(&["enqueue", "--topic", "t", "--payload", "\"quoted\""]);
    project.write("in.jsonl", project.good(&["tail", "--json", "-n", "1"]));
    project.good(&["enqueue", "--jsonl", "in.jsonl"]);
    assert_eq!(
        project.column::<i64>("shop.db", "SELECT count(*) FROM litepost_outbox WHERE payload = '\"quoted\"'"),
        [2]
    );
}

fn pipe(project: &Project) -> Child {
    let mut command = project.command(&["enqueue", "--topic", "t", "--jsonl", "-"]);
    command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap()
}

#[test]
fn piped_lines_are_committed_on_a_pause_and_on_a_signal() {
    for signal in [Signal::TERM, Signal::INT] {
        let project = project_with_file_sinks();
        let mut child = pipe(&project);
        let mut stdin = child.stdin.take().unwrap();
        stdin.write_all(b"{\"payload\": 1}\n").unwrap();
        let committed = (0..3_000).any(|_| {
            std::thread::sleep(std::time::Duration::from_millis(20));
            stored(&project) == 1
        });
        assert!(committed);
        stdin.write_all(b"{\"payload\": 2}\n{\"payl").unwrap();
        kill_process(Pid::from_child(&child), signal).unwrap();
        let answer = Answer::of(child.wait_with_output().unwrap());
        assert!(answer.code == 1 && answer.stderr.contains("stopped by a signal after line 2"), "{answer:?}");
        assert_eq!(stored(&project), 2);
    }
}

#[test]
fn a_line_above_the_limit_is_refused_and_others_are_kept() {
    let project = project_with_file_sinks();
    project.write("in.jsonl", format!("{{\"payload\":1}}\n{}\n{{\"payload\":3}}", "x".repeat(600_000)));
    let command = ["enqueue", "--topic", "t", "--jsonl", "in.jsonl", "--max-line-bytes", "13"];
    assert!(project.bad(1, &command).contains("line 2: the line is longer than the limit of 13 bytes"));
    assert_eq!(stored(&project), 1);
    project.bad(1, &[&command[..], &["--continue-on-error"]].concat());
    assert_eq!(stored(&project), 3);
}

fn format_1_shop() -> Project {
    let project = Project::with_config(CONFIG);
    project.execute("shop.db", &format!("PRAGMA journal_mode = WAL; {}", litepost_testkit::FORMAT_1));
    project
}

#[test]
fn the_max_pending_trigger_of_format_1_is_accepted_and_upgraded() {
    let project = format_1_shop();
    let mut connection = project.database("shop.db");
    litepost::schema::set_max_pending(&mut connection, Some(5)).unwrap();
    let query = "SELECT sql FROM sqlite_schema WHERE name = 'litepost_outbox_max_pending'";
    let trigger = || connection.query_row(query, [], |row| row.get::<_, String>(0)).unwrap();
    let released = trigger();
    assert!(released.contains("BEFORE INSERT"), "{released}");
    project.good(&["migrate"]);
    let current = trigger();
    assert!(current.contains("AFTER INSERT"), "{current}");
    project.execute("shop.db", &format!("DROP TRIGGER litepost_outbox_max_pending; {released}"));
    project.good(&["verify"]);
    assert_eq!(
        project.good(&["migrate"]),
        "shop.db: already up to date, schema version 3, journal mode wal, max_pending 5\n"
    );
    assert_eq!(trigger(), current);
}

#[test]
fn check_warns_of_other_systems_wildcards() {
    let project = project_with_file_sinks();
    project.configure(&format!("{CONFIG}topics = ['a.#', 'b/+/c', 'd.>', 'c#', 'e.*']\n"));
    let answer = project.json(&["check"]);
    let hints: Vec<_> = answer["problems"].as_array().unwrap().iter().map(|found| found["hint"].clone()).collect();
    assert_eq!(hints, ["a.*", "b/*/c", "d.*"].map(|to| format!("use \"*\", which matches any characters: {to:?}")));
}

fn texts(project: &Project, sql: &str) -> Vec<String> {
    let connection = project.database("shop.db");
    let mut statement = connection.prepare(sql).unwrap();
    statement.query_map([], |row| row.get(0)).unwrap().map(Result::unwrap).collect()
}

#[test]
fn quotes_white_space_and_dedup_keys_are_read_back() {
    let project = project_with_file_sinks();
    let rows = r#"('t', '"a"', 'd'), ('t', 'a', NULL), ('t', '"b', NULL), ('t', ' 12 ', NULL)"#;
    project.execute("shop.db", &format!("INSERT INTO litepost_outbox (topic, payload, dedup_key) VALUES {rows}"));
    project.write("tail.jsonl", project.good(&["tail", "--json"]));
    deliver(&project);
    let delivered = ["\"a\"", "a", "\"b", "12"];
    for (name, expected) in
        [("tail.jsonl", ["\"a\"d", "a", "\"b", " 12 "]), ("out.jsonl", delivered), ("cloud.jsonl", delivered)]
    {
        let other = project_with_file_sinks();
        other.good(&["enqueue", "--jsonl", project.path(name).to_str().unwrap()]);
        let query = "SELECT payload || coalesce(dedup_key, '') FROM litepost_outbox ORDER BY seq";
        assert_eq!(texts(&other, query), expected, "{name}");
    }
}

#[test]
fn an_atomic_pipe_holds_no_lock_and_a_signal_enqueues_nothing() {
    for is_stopped in [false, true] {
        let project = project_with_file_sinks();
        let mut command = project.command(&["enqueue", "-d", "shop.db", "--topic", "t", "--jsonl", "-", "--atomic"]);
        let mut child = command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
        let mut stdin = child.stdin.take().unwrap();
        // More than the pipe and the read-ahead hold, so lines have been processed when this returns.
        stdin.write_all(format!("{{\"payload\": \"{}\"}}\n", "x".repeat(10_000)).repeat(300).as_bytes()).unwrap();
        insert(&project, "id", "'application'");
        if is_stopped {
            kill_process(Pid::from_child(&child), Signal::TERM).unwrap();
        } else {
            drop(stdin);
        }
        let answer = Answer::of(child.wait_with_output().unwrap());
        let expected = if is_stopped { (1, true, 1) } else { (0, false, 301) };
        assert_eq!(
            (answer.code, answer.stderr.contains("nothing was enqueued"), stored(&project)),
            expected,
            "{answer:?}"
        );
    }
}

#[test]
fn the_nesting_limit_of_headers_can_be_raised() {
    let project = project_with_file_sinks();
    let nested = |depth: usize| format!(r#"{{"a":{}"[\"["{}}}"#, "[".repeat(depth - 1), "]".repeat(depth - 1));
    for (depth, limit, code) in
        [(128, "128", 0), (129, "128", 1), (1_000, "1000", 0), (200_000, "1000", 1), (2, "1001", 1)]
    {
        project.write("in.jsonl", format!(r#"{{"topic":"t","payload":1,"headers":{}}}"#, nested(depth)));
        let error = project.bad(code, &["enqueue", "--jsonl", "in.jsonl", "--max-nesting", limit]);
        assert_eq!(error.contains("--max-nesting"), code == 1, "{error}");
    }
    assert_eq!(texts(&project, "SELECT headers FROM litepost_outbox ORDER BY seq"), [nested(128), nested(1_000)]);
}

#[test]
fn rewind_reads_a_unix_time_unless_it_could_be_a_position() {
    let project = project_with_file_sinks();
    for created_at in ["1700000000", "1700000100", "1700000200"] {
        insert(&project, "created_at", created_at);
    }
    deliver(&project);
    let rewind = |to: &str| project.litepost(&["rewind", "shop.out", "--to", to, "--dry-run"]);
    let expected = "would rewind shop.out from event 3 to before event 3: 1 event will be read again\n";
    for to in ["3", "1700000150", "1700000150000"] {
        assert_eq!(rewind(to).stdout, expected, "{to}");
    }
    assert_eq!(rewind("20231114").code, 1);
    project.execute(
        "shop.db",
        "DROP TRIGGER litepost_outbox_insert; CREATE TRIGGER litepost_outbox_insert BEFORE INSERT ON litepost_outbox BEGIN SELECT 1; END",
    );
    insert(&project, "seq", "1000000000");
    let answer = rewind("1700000150");
    assert!(answer.code == 1 && answer.stderr.contains("the log ends at event 1000000000"), "{answer:?}");
}
