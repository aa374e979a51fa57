//! `litepost import` of a status-column outbox.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};

use litepost_testkit::cli::Project;
use litepost_testkit::until_transient;
use rusqlite::Connection;
use serde_json::{Value, json};

const TABLE: &str = "CREATE TABLE OutboxEvents (EventID TEXT PRIMARY KEY, AggregateType TEXT, AggregateID TEXT, \
    AggregateVersion INTEGER, EventType TEXT DEFAULT 'Changed', Payload TEXT DEFAULT '{}', Status TEXT DEFAULT 'pending', \
    CreatedAt INTEGER DEFAULT 1790000000000, AttemptCount INTEGER DEFAULT 0, PublishedAt INTEGER, LastError TEXT)";
const INSERT: &str = "INSERT INTO OutboxEvents (AggregateType, EventID, AggregateID, AggregateVersion, Status)";
pub(crate) const IMPORT: [&str; 3] = ["import", "--from", "app.db"];

/// An application in `app.db`, whose outbox is to be in `outbox`.
pub(crate) fn application(outbox: &str, tables: &str) -> (Project, Connection) {
    let project = Project::new();
    let sink = "[app.shop.sink.out]\ntype = 'file'\nconnection = { path = 'out.jsonl' }";
    project.configure(&format!("[app.shop]\ndatabase = '{outbox}'\n{sink}"));
    let app = project.database("app.db");
    app.execute_batch(&format!("PRAGMA journal_mode = WAL; PRAGMA busy_timeout = 60000; {tables}")).unwrap();
    if outbox != "app.db" {
        project.good(&["migrate"]);
    }
    (project, app)
}

fn insert(app: &Connection, rows: &[(&str, &str, i64, &str)]) {
    for row in rows {
        app.execute(&format!("{INSERT} VALUES ('Order', ?, ?, ?, ?)"), *row).unwrap();
    }
}

fn enqueue(app: &Connection, id: &str, key: &str) {
    let sql = "INSERT INTO litepost_outbox (id, topic, key, payload, version) VALUES (?1, 'Order', ?2, '{}', \
        1 + coalesce((SELECT version FROM litepost_version WHERE topic = 'Order' AND key = ?2), 0))";
    app.execute(sql, [id, key]).unwrap();
}

pub(crate) fn number(app: &Connection, sql: &str) -> i64 {
    app.query_row(sql, [], |row| row.get(0)).unwrap()
}

/// Delivers, verifies, and returns the given fields of every delivered event.
pub(crate) fn delivered(project: &Project, fields: &[&str]) -> Value {
    project.good(&["run", "--until-idle"]);
    project.good(&["verify"]);
    let events = project.json_lines("out.jsonl");
    events.iter().map(|event| fields.iter().map(|field| event[field].clone()).collect::<Value>()).collect()
}

#[test]
fn events_keep_their_ids_order_and_versions_and_failed_ones_can_be_replayed() {
    for outbox in ["app.db", "other.db"] {
        let (project, app) = application(outbox, TABLE);
        insert(&app, &[("f", "1", 1, "published"), ("e", "1", 2, "published"), ("b", "3", 1, "failed")]);
        insert(&app, &[("c", "2", 2, "pending"), ("d", "2", 1, "publishing"), ("a", "2", 3, "published")]);
        app.execute_batch("UPDATE OutboxEvents SET LastError = 'refused', AttemptCount = 10 WHERE EventID = 'b'")
            .unwrap();
        let counts = |flags: &[&str]| {
            let report = project.json(&[&IMPORT[..], flags].concat());
            ["pending", "failed", "imported", "dead"].map(|name| report["table"][name].as_i64().unwrap())
        };
        assert_eq!([counts(&["--dry-run"]), counts(&[]), counts(&[])], [[2, 1, 0, 0], [2, 1, 2, 1], [0; 4]]);
        let outbox = project.database(outbox);
        for key in ["1", "2", "3"] {
            enqueue(&outbox, key, key);
        }
        assert!(project.good(&["dead", "list"]).contains("refused"));
        project.good(&["dead", "replay", "--all"]);
        let expected = json!([["d", 1], ["c", 2], ["1", 3], ["2", 4], ["b", 1], ["3", 2]]);
        assert_eq!(delivered(&project, &["id", "version"]), expected);
        assert_eq!(number(&app, "SELECT count(*) FROM OutboxEvents WHERE Status = 'published'"), 6);
    }
}

#[test]
fn old_and_new_code_write_side_by_side_and_the_old_publisher_gets_nothing() {
    let (project, app) = application("app.db", TABLE);
    insert(&app, &[("a", "1", 1, "publishing")]);
    project.good(&IMPORT);
    let requeue = "UPDATE OutboxEvents SET Status = 'pending' WHERE EventID = 'a'";
    app.execute(requeue, []).unwrap();
    assert_eq!(number(&app, "SELECT count(*) FROM OutboxEvents WHERE Status <> 'published'"), 0);
    insert(&app, &[("b", "1", 2, "pending")]);
    enqueue(&app, "c", "1");
    project.good(&IMPORT);
    insert(&app, &[("d", "1", 3, "pending")]);
    enqueue(&app, "e", "1");
    assert_eq!(app.execute("UPDATE OutboxEvents SET Status = 'publishing' WHERE Status = 'pending'", []), Ok(0));
    app.execute_batch("DROP TABLE OutboxEvents").unwrap();
    assert_eq!(number(&app, "SELECT count(*) FROM sqlite_schema WHERE name GLOB 'litepost_import*'"), 0);
    assert_eq!(delivered(&project, &["id", "version"]), json!([["a", 1], ["b", 2], ["c", 3], ["d", 4], ["e", 5]]));
}

#[test]
fn other_tables_are_read_through_a_mapping() {
    let numbered = r#"CREATE TABLE "my ""jobs" (n INTEGER PRIMARY KEY, ref INTEGER, body BLOB, at TEXT, sent_at TEXT);
        INSERT INTO "my ""jobs" VALUES (8, 7, 'a', '2026-01-01', '2026-01-01'), (9, 7, 'b', '2026-01-01T01:00:02.5+01:00', NULL),
          (10, 7, x'ff00', '2026-01-01 00:00:01', NULL)"#;
    let by_status = "CREATE TABLE outbox (n TEXT PRIMARY KEY, ref, body, at, step) WITHOUT ROWID; INSERT INTO outbox VALUES \
        ('10', 7, x'ff00', 1767225603000000, 0), ('8', 7, 'a', 1, 2), ('9', 7, 'b', 1767225602.5, 1)";
    let cases: [(&str, &[&str], i64); 2] = [
        (numbered, &["--table", "my \"jobs", "--column", "published_at=sent_at"], 1_767_225_601_000),
        (by_status, &["--column", "status=step", "--pending", "0,1", "--published", "2"], 1_767_225_603_000),
    ];
    for (table, flags, last_time) in cases {
        let (project, app) = application("app.db", table);
        let common = ["--topic", "it's", "--column", "id=n,key=ref,payload=body,created_at=at"];
        for _ in 0..2 {
            project.good(&[&IMPORT[..], &common, flags].concat());
        }
        assert_eq!(number(&app, "SELECT count(*) FROM litepost_outbox WHERE payload = x'ff00'"), 1);
        let expected = json!([["9", "it's", "7", 1_767_225_602_500_i64], ["10", "it's", "7", last_time]]);
        assert_eq!(delivered(&project, &["id", "topic", "key", "created_at"]), expected);
    }
}

#[test]
fn a_row_that_cannot_be_imported_is_named_and_nothing_changes() {
    for (change, message) in [
        ("Status = 'sending'", "has the unknown status 'sending'"),
        ("Status = NULL", "has the unknown status NULL"),
        ("Payload = NULL", "has no payload"),
        ("AggregateType = ''", "has no topic"),
        ("AggregateID = NULL", "has a version but no key"),
        ("AggregateVersion = 1", "repeats version 1"),
        ("AggregateVersion = 2.5", "has a version that is not"),
        ("CreatedAt = 'yesterday'", "has an unreadable created_at"),
    ] {
        let (project, app) = application("app.db", TABLE);
        insert(&app, &[("a", "1", 1, "pending"), ("b", "1", 2, "pending")]);
        app.execute(&format!("UPDATE OutboxEvents SET {change} WHERE EventID = 'b'"), []).unwrap();
        let before = number(&app, "PRAGMA data_version");
        let error = project.bad(1, &IMPORT);
        assert!(error.contains(&format!("row \"b\" {message}")), "{error}");
        assert_eq!(number(&app, "PRAGMA data_version"), before);
    }
}

#[test]
fn an_import_that_would_reorder_or_strand_events_is_refused() {
    let (project, app) = application("app.db", TABLE);
    insert(&app, &[("a", "1", 1, "failed"), ("b", "1", 2, "pending")]);
    let config = project.read("litepost.toml");
    for (keys, message) in
        [("topics = ['other']", "no configured destination"), ("on_dead = 'hold'", "must not overtake")]
    {
        project.configure(&format!("{config}\n{keys}"));
        assert!(project.bad(1, &IMPORT).contains(message));
    }
    project.configure(&config);
    project.good(&["migrate"]);
    enqueue(&app, "early", "1");
    enqueue(&app, "too", "1");
    assert!(project.bad(1, &IMPORT).contains("litepost already has version 2"));

    let (project, app) =
        application("app.db", "CREATE TABLE outbox (id, topic, payload, status CHECK (status IN ('pending', 'sent')))");
    for _ in 0..2 {
        assert!(project.bad(1, &IMPORT).contains("--published"));
        app.execute("INSERT INTO outbox VALUES (random(), 't', 'p', 'pending')", []).unwrap();
    }
}

#[test]
fn an_import_that_recognises_nothing_fails() {
    let (project, app) = application("app.db", "CREATE TABLE orders (id)");
    assert!(project.bad(1, &IMPORT).contains("neither a sqloutbox queue nor an outbox table"));
    assert!(project.bad(1, &["import", "--from", "."]).contains("no sqloutbox queue"));
    app.execute_batch("CREATE TABLE outbox (id, body)").unwrap();
    assert!(project.bad(1, &IMPORT).contains("--column payload=COLUMN"));
}

#[test]
fn a_batch_that_reached_another_file_but_was_not_marked_is_not_copied_again() {
    // The deferred constraint fails the source's commit, which comes after the outbox's.
    let trap = "CREATE TABLE parent (id PRIMARY KEY); CREATE TABLE child (id REFERENCES parent DEFERRABLE INITIALLY DEFERRED); \
        CREATE TRIGGER trap AFTER UPDATE ON OutboxEvents BEGIN INSERT INTO child VALUES (1); END";
    let (project, app) = application("other.db", &format!("{TABLE}; {trap}"));
    insert(&app, &[("a", "1", 1, "pending"), ("b", "2", 1, "failed"), ("c", "1", 2, "pending")]);
    assert_ne!(project.litepost(&IMPORT).code, 0);
    let outbox = project.database("other.db");
    assert_eq!(number(&outbox, "SELECT count(*) FROM litepost_outbox"), 2);
    assert_eq!(app.execute("UPDATE OutboxEvents SET Status = 'publishing' WHERE Status = 'pending'", []), Ok(0));
    app.execute_batch("DROP TRIGGER trap").unwrap();
    insert(&app, &[("d", "1", 3, "pending")]);
    project.good(&IMPORT);
    assert_eq!(delivered(&project, &["id"]), json!([["a"], ["c"], ["d"]]));
    assert_eq!(number(&outbox, "SELECT count(*) FROM litepost_dead"), 1);
}

const JOBS: &str = "CREATE TABLE jobs (id INTEGER PRIMARY KEY, topic DEFAULT 't', payload, headers, published_at TEXT)";
const IMPORT_JOBS: [&str; 5] = ["import", "--from", "app.db", "--table", "jobs"];

#[test]
fn integer_ids_that_are_reused_or_shared_lose_no_event() {
    for outbox in ["app.db", "other.db"] {
        let (project, app) = application(outbox, &format!("{JOBS}; {}", JOBS.replace("jobs", "mails")));
        app.execute_batch("INSERT INTO jobs (payload) VALUES ('a'), ('b'); INSERT INTO mails (payload) VALUES ('e')")
            .unwrap();
        project.good(&IMPORT_JOBS);
        let reuse =
            r#"DELETE FROM jobs; INSERT INTO jobs (payload, headers) VALUES ('c', ' { } '), ('d', '{"x":"y"}')"#;
        app.execute_batch(reuse).unwrap();
        project.good(&IMPORT_JOBS);
        project.good(&["import", "--from", "app.db", "--table", "mails"]);
        let events = delivered(&project, &["id", "headers"]);
        let events = events.as_array().unwrap();
        let ids: std::collections::BTreeSet<_> = events.iter().map(|event| event[0].as_str()).collect();
        assert_eq!((ids.len(), &events[0][0], &events[1][0]), (5, &json!("1"), &json!("2")), "{events:?}");
        let headers: Value = events[2..].iter().map(|event| event[1].clone()).collect();
        assert_eq!(headers, json!([{"imported-id": "1"}, {"imported-id": "2", "x": "y"}, {"imported-id": "1"}]));
    }
}

#[test]
fn an_interrupted_import_is_reported_and_its_repeat_keeps_the_ids() {
    let rows = "WITH RECURSIVE s(n) AS (SELECT 1 UNION ALL SELECT n + 1 FROM s WHERE n < 300) \
        INSERT INTO jobs (payload) SELECT n FROM s; \
        CREATE TRIGGER trap AFTER UPDATE ON jobs WHEN NEW.id = 300 BEGIN SELECT RAISE(ABORT, 'trap'); END";
    let (project, app) = application("app.db", &format!("{JOBS}; {rows}"));
    assert_ne!(project.litepost(&[&IMPORT_JOBS[..], &["--topic", "orders"]].concat()).code, 0);
    let command = "litepost import --from app.db --table=jobs --topic=orders";
    for (check, code) in [("status", 0), ("verify", 1), ("doctor", 1)] {
        let answer = project.litepost(&[check]);
        assert!(
            answer.code == code && answer.says("jobs has 50 rows that are not") && answer.says(command),
            "{answer:#?}"
        );
    }
    app.execute_batch(
        "DROP TRIGGER trap; DELETE FROM jobs WHERE id = 300; INSERT INTO jobs (payload) VALUES ('reuse')",
    )
    .unwrap();
    project.good(&command.split(' ').skip(1).collect::<Vec<_>>());
    assert_eq!(number(&app, "SELECT count(*) FROM litepost_outbox WHERE id = payload"), 299);
    assert_eq!(number(&app, "SELECT count(*) FROM litepost_outbox WHERE id GLOB '300-*'"), 1);
    project.good(&["verify"]);
}

#[test]
fn published_at_keeps_the_format_of_its_column() {
    for (declared, example, expected) in [
        ("TEXT", "NULL", "published_at GLOB '2*-*-* *:*:*'"),
        ("TEXT", "'2026-01-01T00:00:00Z'", "published_at GLOB '2*-*-*T*Z'"),
        ("INTEGER", "1767225600", "published_at BETWEEN 1e9 AND 1e10"),
        ("INTEGER", "NULL", "published_at BETWEEN 1e12 AND 1e13"),
        ("REAL", "2461041.5", "published_at BETWEEN 2.4e6 AND 2.5e6"),
        ("INTEGER", "1", "published_at = 1"),
    ] {
        let (project, app) = application("app.db", &JOBS.replace("TEXT", declared));
        app.execute_batch(&format!("INSERT INTO jobs (payload, published_at) VALUES ('a', {example}), ('b', NULL)"))
            .unwrap();
        project.good(&IMPORT_JOBS);
        app.execute_batch("INSERT INTO jobs (payload) VALUES ('c')").unwrap();
        assert_eq!(number(&app, &format!("SELECT count(*) FROM jobs WHERE {expected}")), 3, "{declared} {example}");
    }
}

#[test]
fn a_draft_is_forwarded_when_it_becomes_pending_and_a_new_failed_row_is_reported() {
    let (project, app) = application("app.db", TABLE);
    project.good(&IMPORT);
    insert(&app, &[("a", "1", 1, "draft")]);
    app.execute_batch("UPDATE OutboxEvents SET Status = 'pending'").unwrap();
    assert_eq!(delivered(&project, &["id"]), json!([["a"]]));
    insert(&app, &[("b", "2", 1, "failed")]);
    assert!(project.litepost(&["verify"]).says("1 row that is not imported"));
}

mod system {
    use super::*;

    #[test]
    fn killed_imports_beside_a_writer_and_a_relay_deliver_every_row_once_and_in_order() {
        const BACKLOG: i64 = 2_000;
        for outbox in ["app.db", "other.db"] {
            let (project, app) = application(outbox, TABLE);
            let rows = format!(
                "WITH RECURSIVE s(n) AS (SELECT ?1 UNION ALL SELECT n + 1 FROM s WHERE n < ?2) \
             {INSERT} SELECT 'Order', hex(randomblob(8)), n % 7, 1 + n / 7, 'pending' FROM s"
            );
            app.execute(&rows, [0, BACKLOG - 1]).unwrap();
            project.good(&["migrate"]);
            let mut relay = project.relay();
            let stop = AtomicBool::new(false);
            let written = std::thread::scope(|scope| {
                let writer = scope.spawn(|| {
                    let app = project.database("app.db");
                    let mut n = BACKLOG;
                    // The limit ends the thread if the test has failed.
                    while !stop.load(Ordering::Relaxed) && n < 20 * BACKLOG {
                        app.execute(&rows, [n, n]).unwrap();
                        n += 1;
                        std::thread::sleep(std::time::Duration::from_millis(2));
                    }
                    n
                });
                for goal in [1, 500, 1_000, BACKLOG] {
                    let import = project.start(&IMPORT);
                    until_transient("rows are imported", || {
                        number(&app, "SELECT count(PublishedAt) FROM OutboxEvents") >= goal
                    });
                    drop(import);
                }
                project.good(&IMPORT);
                stop.store(true, Ordering::Relaxed);
                writer.join().unwrap()
            });
            if outbox != "app.db" {
                project.good(&IMPORT);
            }
            assert_eq!(relay.terminate(), Some(0));
            let (events, mut versions) = (delivered(&project, &["key", "version"]), BTreeMap::new());
            for event in events.as_array().unwrap() {
                let version = versions.entry(event[0].to_string()).or_insert(0);
                *version += 1;
                assert_eq!(event[1], *version, "{outbox}");
            }
            assert_eq!(versions.values().sum::<i64>(), written, "{outbox}");
        }
    }

    #[test]
    fn rows_beyond_a_limit_are_refused_before_anything_changes() {
        for (limit, value) in [("max_pending", "2"), ("max_pending_bytes", "'2KiB'"), ("max_payload_bytes", "'1KiB'")] {
            let (project, app) = application("app.db", JOBS);
            let config = project.read("litepost.toml");
            let set = |value: &str| {
                project.configure(&config.replace("[app.shop]", &format!("[app.shop]\n{limit} = {value}")));
                project.good(&["migrate"]);
            };
            set(value);
            app.execute_batch("INSERT INTO jobs (payload) VALUES (zeroblob(3000)), ('b'), ('c')").unwrap();
            let before = number(&app, "PRAGMA data_version");
            for flags in [&["--dry-run"][..], &[]] {
                let error = project.bad(1, &[&IMPORT_JOBS[..], flags].concat());
                assert!(error.contains(&format!("{limit} is")), "{error}");
            }
            assert_eq!(number(&app, "PRAGMA data_version"), before);
            set(if limit == "max_pending" { "3" } else { "'4KiB'" });
            project.good(&IMPORT_JOBS);
        }
    }
}
