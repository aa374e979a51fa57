//! After `litepost import`, the application's writes succeed, and each new row is forwarded or reported.

use litepost_testkit::cli::Project;
use rusqlite::Connection;
use serde_json::json;

use crate::import_table::{IMPORT, application, delivered, number};

const TABLE: &str = "CREATE TABLE outbox (n INTEGER PRIMARY KEY, event_id DEFAULT (hex(randomblob(8)) || 'x'), \
    topic DEFAULT 't', key DEFAULT 'k', payload DEFAULT '{}', headers, aggregate_version, deliver_after, \
    status DEFAULT 'pending', attempts DEFAULT 0, last_error, locked_by, note)";

fn taken_over(tables: &str) -> (Project, Connection) {
    let (project, app) = application("app.db", tables);
    project.good(&IMPORT);
    app.execute_batch("PRAGMA trusted_schema = OFF; PRAGMA recursive_triggers = ON").unwrap();
    (project, app)
}

fn set_limit(project: &Project, setting: &str) {
    let config = project.read("litepost.toml");
    project.configure(&config.replace("[app.shop]", &format!("[app.shop]\n{setting}")));
    project.good(&["migrate"]);
}

/// Asserts that the checks report `words`, and runs the command that they suggest.
fn repair(project: &Project, words: &str, flags: &[&str]) {
    for (check, code) in [("status", 0), ("doctor", 1), ("verify", 1)] {
        let answer = project.litepost(&[check]);
        assert!(answer.code == code && answer.says(words), "{answer:#?}");
    }
    let status = project.json(&["status"]);
    let command = status["unimported"][0]["command"].as_str().unwrap();
    project.good(&[&command.split(' ').skip(1).collect::<Vec<_>>(), flags].concat());
    assert!(!project.good(&["status"]).contains("import"));
}

#[test]
fn version_0_and_empty_headers_are_delivered_from_the_backlog_and_from_new_rows() {
    let rows = |key: &str| {
        format!(
            "INSERT INTO outbox (key, aggregate_version, headers) \
             VALUES ('{key}', 0, 'null'), ('{key}', 1, '[]'), ('{key}', 2, '')"
        )
    };
    let (project, app) = taken_over(&format!("{TABLE}; {}", rows("old")));
    app.execute_batch(&rows("new")).unwrap();
    let expected = json!([["old", null], ["old", 1], ["old", 2], ["new", null], ["new", 1], ["new", 2]]);
    assert_eq!(delivered(&project, &["key", "version"]), expected);
}

#[test]
fn a_row_is_forwarded_once_when_an_update_completes_it() {
    let fill = "CREATE TRIGGER fill AFTER INSERT ON outbox WHEN NEW.note = 'fill' \
        BEGIN UPDATE outbox SET payload = 'filled' WHERE n = NEW.n; END";
    let (project, app) = taken_over(&format!("{TABLE}; {fill}"));
    let filled = "INSERT INTO outbox (event_id, payload, note) VALUES";
    app.execute_batch(&format!(
        "INSERT INTO outbox (event_id, payload) VALUES ('a', NULL); UPDATE outbox SET payload = 'late'; \
         {filled} ('b', NULL, 'fill'); DROP TRIGGER fill; {fill}; {filled} ('c', 'early', 'fill')"
    ))
    .unwrap();
    assert_eq!(delivered(&project, &["id"]), json!([["a"], ["b"], ["c"]]));
}

#[test]
fn an_orm_can_save_a_row_again_and_the_old_publisher_cannot_claim_it() {
    for outbox in ["app.db", "other.db"] {
        let (project, app) = application(outbox, TABLE);
        project.good(&IMPORT);
        app.execute_batch("INSERT INTO outbox (event_id) VALUES ('a')").unwrap();
        for _ in 0..2 {
            assert_eq!(app.execute("UPDATE outbox SET payload = '{}', status = 'pending', note = 'x'", []), Ok(1));
            for claim in ["status = 'publishing'", "locked_by = 'old'", "attempts = 1, deliver_after = '2999-01-01'"] {
                assert_eq!(app.execute(&format!("UPDATE outbox SET {claim} WHERE status = 'pending'"), []), Ok(0));
            }
            project.good(&IMPORT);
        }
        assert_eq!(delivered(&project, &["id"]), json!([["a"]]));
    }
}

#[test]
fn a_constraint_that_refuses_the_mark_leaves_the_row_and_a_trigger_that_does_stops_the_import() {
    let (project, app) = taken_over(&TABLE.replace("note)", "note CHECK (note IS NULL OR status <> 'published'))"));
    app.execute_batch("INSERT INTO outbox (note) VALUES ('x'), (NULL)").unwrap();
    assert_eq!(number(&app, "SELECT count(*) FROM litepost_outbox"), 1);
    assert!(project.litepost(&["doctor"]).says("1 row that is not imported"));

    let states = "INSERT INTO outbox (status) VALUES ('published'); CREATE TRIGGER states BEFORE UPDATE ON outbox \
        WHEN OLD.status <> NEW.status AND 'publishing' NOT IN (OLD.status, NEW.status) BEGIN SELECT RAISE(ABORT, 'no'); END";
    let listed = "CREATE TABLE states (name PRIMARY KEY); INSERT INTO states VALUES ('pending'), ('sent')";
    for tables in [
        format!("{TABLE}; {states}"),
        format!("{listed}; CREATE TABLE outbox (id, topic, payload, status REFERENCES states)"),
        "CREATE TABLE outbox (id TEXT, topic TEXT, payload TEXT, status INTEGER) STRICT".to_owned(),
    ] {
        let (project, app) = application("app.db", &tables);
        assert!(project.bad(1, &IMPORT).contains("cannot mark"), "{tables}");
        assert_eq!(number(&app, "SELECT count(*) FROM sqlite_schema WHERE name GLOB 'litepost_import*'"), 0);
    }
}

#[test]
fn an_unknown_status_is_reported() {
    let (project, app) = application("app.db", &TABLE.replace("'pending'", "'NEW'"));
    assert!(project.litepost(&IMPORT).says("warning: new rows have the unknown status \"NEW\""));
    app.execute_batch(
        "INSERT INTO outbox (event_id, aggregate_version) VALUES ('a', 1); \
         INSERT INTO outbox (event_id, aggregate_version, status) VALUES ('b', 2, 'pending')",
    )
    .unwrap();
    repair(&project, "1 row that is not imported (the status 'NEW' is unknown)", &["--pending", "NEW"]);
    app.execute_batch("INSERT INTO outbox (event_id) VALUES ('c')").unwrap();
    assert_eq!(delivered(&project, &["id", "version"]), json!([["b", 2], ["a", 3], ["c", null]]));
}

#[test]
fn a_status_that_is_listed_as_published_can_still_become_pending() {
    let (project, app) =
        application("app.db", &format!("{TABLE}; INSERT INTO outbox (event_id, status) VALUES ('a', 'draft')"));
    project.good(&[&IMPORT[..], &["--published", "published,draft"]].concat());
    app.execute_batch("UPDATE outbox SET status = 'pending'").unwrap();
    assert_eq!(delivered(&project, &["id"]), json!([["a"]]));
}

#[test]
fn a_renamed_table_is_checked_and_imported_under_its_new_name() {
    let (project, app) = taken_over(TABLE);
    app.execute_batch("ALTER TABLE outbox RENAME TO events; INSERT INTO events (status) VALUES ('cancelled')").unwrap();
    repair(&project, "events has 1 row", &["--published", "published,cancelled"]);
    app.execute_batch("INSERT INTO events (event_id) VALUES ('a')").unwrap();
    assert_eq!(delivered(&project, &["id"]), json!([["a"]]));
}

#[test]
fn new_rows_in_another_file_are_reported() {
    let (project, app) = application("other.db", TABLE);
    project.good(&IMPORT);
    app.execute_batch("INSERT INTO outbox (event_id) VALUES ('a')").unwrap();
    repair(&project, "outbox has 1 row that is not imported", &[]);
    assert_eq!(delivered(&project, &["id"]), json!([["a"]]));
}

#[test]
fn a_schedule_is_kept_and_a_backoff_is_dropped() {
    for column in ["deliver_after", "NextAttemptAt", "available_at"] {
        let rows = format!(
            "INSERT INTO outbox (payload, {column}, attempts, last_error, status) VALUES \
             ('scheduled', '2999-01-01', 0, NULL, 'pending'), ('past', '2020-01-01', 0, NULL, 'pending'), \
             ('counted', '2999-01-01', 2, NULL, 'pending'), ('refused', '2999-01-01', 0, 'timeout', 'pending'), \
             ('leased', '2999-01-01', 0, NULL, 'publishing')"
        );
        let (_project, app) = taken_over(&format!("{}; {rows}", TABLE.replace("deliver_after", column)));
        app.execute_batch(&rows).unwrap();
        let sql = "SELECT count(*) FROM litepost_outbox WHERE (deliver_after IS NOT NULL) = (payload = 'scheduled')";
        assert_eq!(number(&app, sql), 10, "{column}");
    }
}

#[test]
fn a_due_time_is_read_with_any_usual_offset() {
    let rows = "INSERT INTO outbox (due_at) VALUES ('2999-06-01T09:00:00+02:00'), ('2999-06-01T09:00:00.000000+0200'), \
        ('2999-06-01 09:00:00+02'), ('2999-06-01 07:00:00 UTC'), ('2999-06-01 04:00:00 -0300 -03 m=+1.5')";
    let (_project, app) = taken_over(&format!("{}; {rows}", TABLE.replace("deliver_after", "due_at")));
    app.execute_batch(rows).unwrap();
    let sql = "SELECT count(*) FROM litepost_outbox WHERE deliver_after = unixepoch('2999-06-01 07:00:00') * 1000";
    assert_eq!(number(&app, sql), 10);
}

#[test]
fn a_guessed_due_time_that_is_unreadable_or_the_creation_time_delays_nothing() {
    let (project, _app) = taken_over(
        "CREATE TABLE outbox (id, topic, payload, status, created_at, run_at); INSERT INTO outbox VALUES \
         ('a', 't', '', 'pending', '2020-01-01', 'soon'), \
         ('b', 't', '', 'pending', datetime('now', '2 hours'), datetime('now', '2 hours'))",
    );
    assert_eq!(delivered(&project, &["id"]), json!([["a"], ["b"]]));
}

mod system {
    use super::*;

    #[test]
    fn no_value_fails_a_write_and_each_row_is_forwarded_or_reported() {
        let values = "NULL | 0 | 1 | -1 | 2.5 | 1e999 | 9223372036854775806 | 9223372036854775807 | '' | 'text' | 'null' | '[]' \
        | '[1]' | '{}' | '{a: 1}' | '{\"a\":}' | '{\"a\":[1]}' | '$litepost.rows' | '1' || char(0) || '\"' | x'' | x'ff00' \
        | CAST(x'7b2280223a317d' AS TEXT) | zeroblob(2000) | '{\"a\":\"' || hex(zeroblob(1000)) || '\"}'";
        let (project, app) = taken_over(TABLE);
        set_limit(&project, "max_payload_bytes = '1KiB'\nmax_header_bytes = '1KiB'");
        app.execute_batch("BEGIN").unwrap();
        for column in ["event_id", "topic", "key", "payload", "headers", "aggregate_version", "deliver_after", "status"]
        {
            for value in values.split(" | ") {
                for sql in [
                    format!("INSERT INTO outbox ({column}) VALUES ({value})"),
                    format!("INSERT OR REPLACE INTO outbox ({column}, event_id) VALUES ({value}, 7)"),
                    "INSERT INTO outbox (status, headers) VALUES ('draft', '{\"a\":1}')".to_owned(),
                    format!("UPDATE outbox SET status = 'pending', {column} = {value} WHERE n = last_insert_rowid()"),
                ] {
                    assert_eq!(app.execute(&sql, []), Ok(1), "{sql}");
                }
            }
        }
        app.execute_batch("COMMIT").unwrap();
        let events = number(&app, "SELECT count(*) FROM litepost_outbox");
        assert_eq!(events, number(&app, "SELECT count(*) FROM outbox WHERE status = 'published'"));
        let status = project.json(&["status"]);
        assert_eq!(status["unimported"][0]["rows"], number(&app, "SELECT count(*) FROM outbox") - events);
        assert!(events > 300, "{events}");
    }

    #[test]
    fn rows_wait_in_order_while_the_outbox_is_full() {
        for limit in ["max_pending = 2", "max_pending_bytes = '2KiB'"] {
            let (project, app) = taken_over(TABLE);
            set_limit(&project, limit);
            let write = |id: &str, bytes: i64| {
                app.execute("INSERT INTO outbox (event_id, payload) VALUES (?, zeroblob(?))", (id, bytes)).unwrap();
            };
            for (id, bytes) in [("a", 1024), ("b", 1024), ("c", 1)] {
                write(id, bytes);
            }
            project.good(&["run", "--until-idle"]);
            write("d", 1);
            repair(&project, "outbox has 2 rows that are not imported", &[]);
            project.good(&["run", "--until-idle"]);
            write("e", 1);
            assert_eq!(delivered(&project, &["id"]), json!([["a"], ["b"], ["c"], ["d"], ["e"]]), "{limit}");
        }
    }

    #[test]
    fn a_migration_that_drops_the_triggers_is_reported() {
        for migration in [
            format!("{}; DROP TABLE outbox; ALTER TABLE new RENAME TO outbox", TABLE.replace("outbox", "new")),
            format!("ALTER TABLE outbox RENAME TO old; {TABLE}"),
            "DROP TRIGGER litepost_import_outbox_forward".to_owned(),
        ] {
            let (project, app) = taken_over(TABLE);
            app.execute_batch(&migration).unwrap();
            assert!(project.good(&["status"]).contains("outbox has lost the triggers"));
            project.good(&["verify"]);
            app.execute_batch("INSERT INTO outbox (event_id) VALUES ('a')").unwrap();
            repair(&project, "outbox has lost the triggers of its import and has 1 row", &[]);
            app.execute_batch("INSERT INTO outbox (event_id) VALUES ('b'); DROP TABLE outbox").unwrap();
            assert_eq!(delivered(&project, &["id"]), json!([["a"], ["b"]]));
        }
    }

    #[test]
    fn the_events_of_a_replica_do_not_push_a_write_over_the_limit() {
        for limit in 6..9 {
            let (project, app) = taken_over(TABLE);
            project.good(&["replicate", "app.db", "copy.db", "--until-idle"]);
            set_limit(&project, &format!("max_pending = {limit}"));
            for _ in 0..limit {
                app.execute_batch("INSERT INTO outbox DEFAULT VALUES").unwrap();
            }
            assert!(project.good(&["status"]).contains("not imported"));
        }
    }
}
