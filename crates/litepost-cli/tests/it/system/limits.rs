//! The stated limits: input past one is refused within a memory cap, and stored events stay deliverable.

use std::process::Command;

use litepost::{EnqueueError, NewEvent};
use litepost_testkit::cli::{Answer, Project};

fn configure(project: &Project, limits: &str) {
    let sink = "[app.shop.sink.audit]\ntype = 'file'\nconnection = { path = 'events.jsonl' }";
    project.configure(&format!("[app.shop]\ndatabase = 'shop.db'\nretain = 'never'\n{limits}\n{sink}\n"));
}

fn migrated(limits: &str) -> Project {
    let project = Project::new();
    configure(&project, limits);
    project.good(&["migrate"]);
    project
}

fn enqueue(project: &Project, event: &NewEvent) -> Result<(), EnqueueError> {
    let mut connection = project.database("shop.db");
    connection.pragma_update(None, "trusted_schema", false).unwrap();
    let tx = connection.transaction().unwrap();
    let result = litepost::enqueue(&tx, event).map(drop);
    tx.commit().unwrap();
    result
}

fn sized(bytes: usize) -> NewEvent {
    NewEvent::new("orders", "é".repeat(bytes / 2))
}

/// Runs a command with at most 384 MiB of data.
fn capped(project: &Project, arguments: &[&str]) -> Answer {
    capped_at(384, project, arguments)
}

fn capped_at(mebibytes: u32, project: &Project, arguments: &[&str]) -> Answer {
    let mut command = Command::new("sh");
    command
        .args([
            "-ec",
            &format!("ulimit -c 0; ulimit -d {}; exec \"$0\" \"$@\"", mebibytes << 10),
            env!("CARGO_BIN_EXE_litepost"),
        ])
        .args(arguments);
    Answer::of(command.current_dir(project.folder()).output().unwrap())
}

#[test]
fn endless_input_is_refused_within_a_memory_cap() {
    let project = migrated("");
    for (arguments, limit) in [
        (&["enqueue", "--topic", "t", "--payload-file", "/dev/zero"][..], "max_payload_bytes"),
        (&["check", "--config", "/dev/zero"], "LITEPOST_MAX_CONFIG_BYTES"),
    ] {
        let answer = capped(&project, arguments);
        assert!(answer.code == 1 && answer.stderr.contains(limit), "{answer:?}");
    }
}

#[test]
fn the_size_of_a_configuration_can_be_raised() {
    let project = Project::new();
    configure(&project, &"#".repeat(1 << 20));
    let check =
        |limit| Answer::of(project.command(&["check"]).env("LITEPOST_MAX_CONFIG_BYTES", limit).output().unwrap());
    assert_eq!((check("").code, check("2MiB").code), (1, 0));
    assert!(check("lots").stderr.contains("LITEPOST_MAX_CONFIG_BYTES must be a size"));
}

#[test]
fn payloads_and_headers_are_limited_in_bytes() {
    let refusal = |project: &Project, event: NewEvent| enqueue(project, &event).unwrap_err().to_string();
    let with_header = |bytes| sized(2).header("h", "x".repeat(bytes));
    let project = migrated("");
    assert!(refusal(&project, NewEvent::new("t", vec![0_u8; (64 << 20) + 1])).contains("max_payload_bytes"));
    assert!(refusal(&project, with_header(1 << 20)).contains("max_header_bytes"));
    configure(&project, "max_payload_bytes = '2KiB'\nmax_header_bytes = 'never'");
    project.good(&["run", "--until-idle"]);
    enqueue(&project, &sized(2_048)).unwrap();
    enqueue(&project, &with_header(1 << 20)).unwrap();
    assert!(refusal(&project, sized(2_050)).contains("max_payload_bytes"));
    assert_eq!(project.column::<i64>("shop.db", "SELECT seq FROM litepost_outbox"), [1, 2]);
}

#[test]
fn pending_bytes_count_the_earlier_backlog_and_are_freed_by_delivery() {
    let project = migrated("");
    let totals = || project.column::<i64>("shop.db", "SELECT count(*) FROM litepost_meta WHERE name GLOB 'bytes:*'")[0];
    let accepted = || (0..50).take_while(|_| enqueue(&project, &sized(1_000)).is_ok()).count();
    enqueue(&project, &sized(3_000).dedup_key("first")).unwrap();
    configure(&project, "max_pending_bytes = 10000");
    project.good(&["migrate"]);
    assert_eq!(accepted(), 7);
    assert_eq!(enqueue(&project, &sized(2)), Err(EnqueueError::FullOfBytes { max_pending_bytes: 10_000 }));
    enqueue(&project, &sized(3_000).dedup_key("first")).unwrap();
    for _ in 0..2 {
        project.good(&["run", "--until-idle"]);
        assert_eq!((accepted(), totals()), (10, 11));
    }
    configure(&project, "max_pending_bytes = 12000");
    project.good(&["migrate"]);
    assert_eq!(accepted(), 2);
    project.good(&["verify"]);
    configure(&project, "max_pending_bytes = 'never'");
    project.good(&["migrate"]);
    assert_eq!((accepted(), totals()), (50, 0));
}

#[test]
fn stored_events_stay_deliverable_however_large_or_deep() {
    let project = migrated("");
    let nested = |depth: usize| format!("{}1{}", "{\"a\":".repeat(depth), "}".repeat(depth));
    let sql = "INSERT INTO litepost_outbox (topic, payload, headers, expires_at) VALUES ('t', ?1, ?2, 1700000000000)";
    project.database("shop.db").execute(sql, [nested(200_000), nested(900)]).unwrap();
    configure(&project, "max_payload_bytes = 1024\nmax_header_bytes = 1024");
    project.good(&["run", "--until-idle"]);
    for command in ["dead list", "dead show 1", "dead show 1 --json", "dead export", "dead replay --all"] {
        let answer = capped(&project, &command.split(' ').collect::<Vec<_>>());
        assert_eq!(answer.code, 0, "{command}: {}", answer.stderr);
    }
    project.good(&["run", "--until-idle"]);
    assert!(project.read("events.jsonl").contains(&nested(200_000)));
    project.good(&["verify"]);
}

#[test]
fn large_events_are_imported_and_listed_within_a_memory_cap() {
    let project = migrated("");
    let payloads = format!(r#"{{"topic":"t","expires_at":1700000000000,"payload":"{}"}}"#, "x".repeat(1 << 20)) + "\n";
    // Parsed, these headers are eighty times as large.
    let headers =
        format!(r#"{{"topic":"t","payload":1,"headers":{{"a":[{}1]}}}}"#, r#"{"a":1},"#.repeat(10_000)) + "\n";
    project.write("in.jsonl", payloads.repeat(130) + &headers.repeat(30));
    let answer = capped_at(128, &project, &["enqueue", "--jsonl", "in.jsonl"]);
    assert_eq!(answer.stdout, "160 events written\n", "{}", answer.stderr);
    project.litepost(&["run", "--until-idle"]);
    let answer = capped_at(128, &project, &["dead-letter", "list"]);
    assert_eq!(answer.stdout.lines().count(), 130, "{}", answer.stderr);
}

#[test]
fn oversized_lines_are_refused_before_they_are_parsed() {
    let project = migrated("max_payload_bytes = '1MiB'");
    let list = format!("[{}1]", "1,".repeat(4 << 20));
    for (fields, error) in [
        (format!(r#""payload":1,"headers":{{"a":{list}}}"#), "max_header_bytes"),
        (format!(r#""specversion":"1.0","data":1,"a":{list}"#), "max_header_bytes"),
        (format!(r#""payload":"{}""#, "x".repeat(60 << 20)), "max_payload_bytes"),
        (format!(r#""payload":1,"key":{list}"#), "key must be"),
        (format!(r#""payload":1,"expires_at":{list}"#), "a time must be"),
    ] {
        project.write("in.jsonl", format!("{{\"topic\":\"t\",{fields}}}\n"));
        for mode in ["--atomic", "--continue-on-error"] {
            let answer = capped_at(128, &project, &["enqueue", "-d", "shop.db", "--jsonl", "in.jsonl", mode]);
            assert!(answer.code == 1 && answer.stderr.contains(error), "{error}: {answer:?}");
        }
    }
    let answer = capped_at(128, &project, &["enqueue", "--jsonl", "/dev/zero"]);
    assert!(answer.code == 1 && answer.stderr.contains("does not fit in memory"), "{answer:?}");
}

#[test]
fn a_line_is_limited_by_its_stored_size() {
    let project = migrated("max_payload_bytes = 1024\nmax_header_bytes = 2048");
    let escaped = |bytes| "\\u0041".repeat(bytes);
    let line = |payload, header| {
        format!(r#"{{"topic":"t","payload":"{}","headers":{{ "a" : "{}" }}}}"#, escaped(payload), escaped(header))
    };
    project.write("in.jsonl", [line(1_024, 2_040), line(1_025, 1), line(1, 2_041)].join("\n"));
    let answer = project.litepost(&["enqueue", "--jsonl", "in.jsonl", "--continue-on-error"]);
    assert_eq!(answer.stdout, "1 event written, 2 bad lines skipped\n", "{answer:?}");
}
