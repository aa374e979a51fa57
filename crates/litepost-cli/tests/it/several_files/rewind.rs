//! `litepost rewind` in the tables of a `db_dir`, and in the tenants of a pattern.

use litepost_testkit::cli::Project;
use serde_json::Value;

use super::{TENANTS, count, enqueue_statement, refuse_changes, states, tables, tenants, words};

const REWIND: &str = "rewind shop.copy --to 1h --reapply";

fn insert(project: &Project, table: &str) {
    enqueue_statement(project, &format!("data/{table}.db"), table, &format!("INSERT INTO {table} VALUES (1)"));
}

fn remote_rows(project: &Project) -> [i64; 3] {
    project.litepost(&["run", "--until-idle"]);
    ["orders", "lines", "notes"].map(|table| count(project, "remote.sqlite", table))
}

fn rewound_files(answer: &Value) -> Vec<&str> {
    answer["rewound"].as_array().unwrap().iter().map(|file| file["database"].as_str().unwrap()).collect()
}

#[test]
fn a_quiet_table_is_skipped_and_the_others_go_in_their_configured_order() {
    let project = tables("retain = '7d'");
    assert!(project.bad(1, &words(REWIND)).contains("no event in the log was written at or after that time"));
    insert(&project, "orders");
    insert(&project, "lines");
    assert_eq!(remote_rows(&project), [1, 1, 0]);

    let answer = project.litepost(&[&words(REWIND)[..], &["--db-dir", "data", "--json"]].concat());
    assert_eq!((answer.code, rewound_files(&answer.json())), (0, vec!["data/orders.db", "data/lines.db"]));
    assert!(answer.says("nothing to rewind in data/notes.db"), "{answer:#?}");
    assert_eq!(remote_rows(&project), [2, 2, 0]);
}

#[test]
fn a_table_that_has_moved_to_another_destination_is_skipped() {
    let project = tables("retain = '7d'");
    insert(&project, "orders");
    insert(&project, "notes");
    assert_eq!(remote_rows(&project), [1, 0, 1]);

    let other = "\n[app.shop.db.other]\ntype = 'sqlite'\ntables = ['notes']\nconnection.path = 'other.sqlite'";
    project.configure(&(project.read("litepost.toml").replace(", 'notes']", "]") + other));
    assert_eq!(rewound_files(&project.json(&words(REWIND))), ["data/orders.db"]);
}

#[test]
fn no_table_is_rewound_if_one_refuses() {
    let project = tables("retain = '7d'");
    // This statement is older than the rewind's start, and stays pending.
    project.execute(
        "data/lines.db",
        r#"INSERT INTO litepost_outbox (topic, type, payload, created_at) VALUES ('lines', 'sql', '{"sql":"INSERT INTO lines VALUES (0)"}', 1e12)"#,
    );
    project.good(&["pause", "shop.copy", "--database", "data/lines.db"]);
    insert(&project, "orders");
    assert_eq!(remote_rows(&project), [1, 0, 0]);
    insert(&project, "lines");

    let refusal = project.bad(1, &words(REWIND));
    assert!(refusal.contains("no table was rewound") && refusal.contains("data/lines.db"), "{refusal}");
    assert_eq!(remote_rows(&project), [1, 0, 0]);
}

#[test]
fn a_failed_tenant_does_not_stop_the_others_and_the_hint_warns_against_a_repeat() {
    let project = tenants();
    refuse_changes(&project, TENANTS[0]);

    let answer = project.litepost(&["rewind", "shop.audit", "--to", "1h", "--json"]);
    assert_eq!(states(&answer.json()), ["tenants/a.db failed", "tenants/b.db done", "tenants/c.db done"]);
    assert!(answer.code != 0 && answer.says("do not repeat this command"), "{answer:#?}");
    assert_eq!(TENANTS.map(|file| count(&project, file, "litepost_cursor WHERE acked = 0")), [0, 1, 1]);
}

/// Runs a rewind, and sends it SIGINT while it waits for the write lock of `locked_file`.
fn interrupt_at(project: &Project, line: &str, locked_file: &str) -> (Option<i32>, String) {
    let application = project.database(locked_file);
    application.execute_batch("BEGIN IMMEDIATE").unwrap();
    let mut rewind = project.start(&words(line));
    rewind.until_logged("rewound");
    rewind.until_logged("waiting for");

    rewind.signal("INT");
    rewind.until_logged("signal again to stop immediately");
    drop(application);
    (rewind.wait().code(), rewind.log())
}

#[test]
fn an_interrupted_rewind_finishes_every_table_of_a_db_dir() {
    let project = tables("retain = '7d'");
    for table in ["orders", "lines", "notes"] {
        insert(&project, table);
    }
    assert_eq!(remote_rows(&project), [1, 1, 1]);

    let (code, log) = interrupt_at(&project, REWIND, "data/lines.db");
    assert_eq!((code, remote_rows(&project)), (Some(0), [2, 2, 2]), "{log}");
}

#[test]
fn an_interrupted_rewind_of_tenants_lists_those_that_remain() {
    let project = tenants();

    let (code, log) = interrupt_at(&project, "rewind shop.audit --to 1h", TENANTS[1]);
    assert!(code == Some(1) && log.contains("not attempted: tenants/c.db") && log.contains("do not repeat"), "{log}");
    assert_eq!(TENANTS.map(|file| count(&project, file, "litepost_cursor WHERE acked = 0")), [1, 1, 0]);
}

#[test]
fn lost_skips_intact_tables_asks_for_secrets_once_and_can_be_repeated() {
    let project = tables("retain = '7d'");
    project
        .configure(&project.read("litepost.toml").replace("remote.sqlite", "${cmd:echo >>asked; echo remote.sqlite}"));
    insert(&project, "orders");
    insert(&project, "lines");
    insert(&project, "notes");
    assert_eq!(remote_rows(&project), [1, 1, 1]);
    project.execute("remote.sqlite", &format!("VACUUM INTO '{}'", project.path("backup.sqlite").display()));

    enqueue_statement(&project, "data/orders.db", "orders", "DELETE FROM orders");
    insert(&project, "lines");
    assert_eq!(remote_rows(&project), [0, 1, 1]);
    project.execute("remote.sqlite", "PRAGMA journal_mode = DELETE");
    std::fs::copy(project.path("backup.sqlite"), project.path("remote.sqlite")).unwrap();

    project.write("asked", "");
    let lost = ["rewind", "shop.copy", "--lost"];
    let answer = project.litepost(&[&lost[..], &["--json"]].concat());
    assert_eq!(rewound_files(&answer.json()), ["data/orders.db", "data/lines.db"]);
    assert!(!answer.says("warning"), "{answer:#?}");
    assert_eq!(project.read("asked"), "\n");
    assert!(project.bad(1, &lost).contains("no data loss was detected"));
    assert_eq!(remote_rows(&project), [0, 1, 1]);
}

#[test]
fn lost_warns_of_a_later_table_that_has_delivered_newer_statements() {
    let project = tables("retain = '7d'");
    insert(&project, "orders");
    assert_eq!(remote_rows(&project), [1, 0, 0]);
    project.execute("remote.sqlite", &format!("VACUUM INTO '{}'", project.path("backup.sqlite").display()));
    insert(&project, "orders");
    assert_eq!(remote_rows(&project), [2, 0, 0]);

    project.execute("remote.sqlite", "PRAGMA journal_mode = DELETE");
    std::fs::copy(project.path("backup.sqlite"), project.path("remote.sqlite")).unwrap();
    // A paused table does not notice its loss, so the later one does not wait for it.
    project.good(&words("pause shop.copy --database data/orders.db"));
    insert(&project, "lines");
    assert_eq!(remote_rows(&project), [1, 1, 0]);
    project.good(&words("resume shop.copy"));

    let warnings = project.bad(0, &["rewind", "shop.copy", "--lost"]);
    assert!(warnings.contains("data/lines.db: events 1 to 1 are delivered, and are newer"), "{warnings}");
}

#[test]
fn a_rewind_without_a_configuration_warns_of_its_order() {
    let project = tables("retain = '7d'");
    insert(&project, "orders");
    let rewind = [&words(REWIND)[..], &["--db-dir", "data", "--dry-run"]].concat();
    assert!(!project.bad(0, &rewind).contains("warning"));

    std::fs::remove_file(project.path("litepost.toml")).unwrap();
    assert!(project.bad(0, &rewind).contains("in the order of their names"));
}

#[test]
fn an_unreachable_destination_ends_the_command_at_the_first_tenant() {
    let project = tenants();
    let server = "[app.shop.db.audit]\ntype = 'sqlite'\ntables = ['t']\nconnection.path = 'remote.sqlite'";
    project.configure(&format!("[app.shop]\ndatabase = 'tenants/*.db'\n{server}"));
    project.write("remote.sqlite", [b'x'; 4_096]);

    let answer = project.litepost(&["rewind", "shop.audit", "--lost", "--json"]).json();
    assert_eq!(states(&answer), ["tenants/a.db failed", "tenants/b.db not_attempted", "tenants/c.db not_attempted"]);
}

#[test]
fn a_rewind_to_a_time_warns_of_pruned_events() {
    let project = tenants();
    project.good(&["prune", "--now", "--database", TENANTS[0]]);

    let warnings = project.bad(0, &["rewind", "shop.audit", "--to", "1h"]);
    assert!(warnings.contains("tenants/a.db: the events before 3 have been pruned"), "{warnings}");
    assert_eq!(warnings.matches("warning").count(), 1, "{warnings}");
}
