//! Commands on several outbox files, and on files that `--database` or `--db-dir` selects.

mod api;
mod flags;
mod lists;
mod new_files;
mod pauses;
mod rewind;

use litepost_testkit::cli::Project;
use serde_json::{Value, json};

const SINK: &str = "[app.shop.sink.audit]\ntype = 'file'\nconnection.path = 'events.jsonl'\n";
const TENANTS: [&str; 3] = ["tenants/a.db", "tenants/b.db", "tenants/c.db"];

/// Three tenants of a pattern. Each has a delivered event, a dead letter and a pending event.
fn tenants() -> Project {
    let project = Project::with_config(&format!("[app.shop]\ndatabase = 'tenants/*.db'\nretain = '7d'\n{SINK}"));
    std::fs::create_dir(project.path("tenants")).unwrap();
    for file in TENANTS {
        project.good(&["migrate", "--database", file]);
        project.execute(
            file,
            "INSERT INTO litepost_outbox (topic, payload, expires_at) VALUES ('t', '1', NULL), ('t', '2', 1)",
        );
    }
    project.litepost(&["run", "--until-idle"]);

    for file in TENANTS {
        assert_eq!(count(&project, file, "litepost_dead"), 1);
        project.execute(file, "INSERT INTO litepost_outbox (topic, payload) VALUES ('t', '3')");
    }
    project
}

/// A `db_dir` whose tables go to `remote.sqlite`, in another order than that of their names. Deleting an order deletes
/// its lines.
fn tables(app_keys: &str) -> Project {
    let project = Project::with_config(&format!(
        "[app.shop]\ndb_dir = 'data'\n{app_keys}\n[app.shop.db.copy]\ntype = 'sqlite'\n\
         tables = ['orders', 'lines', 'notes']\nordered_tables = true\nconnection.path = 'remote.sqlite'"
    ));
    project.execute(
        "remote.sqlite",
        "CREATE TABLE orders (id); CREATE TABLE lines (id); CREATE TABLE notes (id);
         CREATE TRIGGER cascade AFTER DELETE ON orders BEGIN DELETE FROM lines WHERE id = old.id; END",
    );
    std::fs::create_dir(project.path("data")).unwrap();
    project.good(&["migrate"]);
    project.good(&["run", "--until-idle"]);
    project
}

fn enqueue_statement(project: &Project, file: &str, table: &str, sql: &str) {
    let payload = json!({ "sql": sql, "args": [] }).to_string();
    let insert = "INSERT INTO litepost_outbox (topic, type, payload) VALUES (?, 'sql', ?)";
    project.database(file).execute(insert, [table, &payload]).unwrap();
}

fn count(project: &Project, file: &str, rows: &str) -> i64 {
    project.column(file, &format!("SELECT count(*) FROM {rows}"))[0]
}

/// Makes every operation and every pruning fail in this file.
fn refuse_changes(project: &Project, file: &str) {
    project.execute(
        file,
        "CREATE TRIGGER no_audit BEFORE INSERT ON litepost_audit BEGIN SELECT RAISE(ABORT, 'injected'); END;
         CREATE TRIGGER no_delete BEFORE DELETE ON litepost_outbox BEGIN SELECT RAISE(ABORT, 'injected'); END",
    );
}

fn damage(project: &Project, file: &str) {
    project.execute(file, "PRAGMA wal_checkpoint(TRUNCATE)");
    project.write(file, [b'x'; 4_096]);
}

/// The states in the field `files`, as `FILE STATE`.
fn states(answer: &Value) -> Vec<String> {
    let state = |file: &Value| format!("{} {}", file["database"].as_str().unwrap(), file["state"].as_str().unwrap());
    answer["files"].as_array().unwrap_or_else(|| panic!("{answer}")).iter().map(state).collect()
}

fn words(line: &str) -> Vec<&str> {
    line.split(' ').collect()
}

#[test]
fn an_operation_goes_on_after_one_tenant_has_failed_and_reports_each_file() {
    let project = tenants();
    refuse_changes(&project, TENANTS[1]);
    let assert_only_b_fails = |line: &str| {
        let changes =
            || TENANTS.map(|file| count(&project, file, "litepost_audit") - count(&project, file, "litepost_outbox"));
        let before = changes();
        let answer = project.litepost(&[&words(line)[..], &["--json"]].concat());

        let mut file_states = states(&answer.json());
        file_states.sort();
        assert_eq!(file_states, ["tenants/a.db done", "tenants/b.db failed", "tenants/c.db done"], "{line}");
        assert!(answer.code != 0 && answer.says("failed: tenants/b.db"), "{line}: {answer:#?}");
        let after = changes();
        assert_eq!([0, 1, 2].map(|index| after[index] != before[index]), [true, false, true], "{line}");
    };

    for line in ["retry shop.audit", "skip shop.audit --all", "dead discard --all", "dead purge --older-than 0s"] {
        assert_only_b_fails(line);
    }
    assert_only_b_fails("prune --now");
    assert_only_b_fails("pause shop.audit --database tenants");

    project.execute(TENANTS[1], "INSERT INTO litepost_pause SELECT 'shop.audit', 'destination', '', 0, 'test', NULL");
    assert_only_b_fails("resume shop.audit");

    let other_name = format!("[app.shop]\ndatabase = 'tenants/*.db'\n{}", SINK.replace("audit", "trail"));
    project.configure(&other_name);
    assert_only_b_fails("rename shop.audit shop.trail");
}

#[test]
fn a_total_says_how_many_files_it_covers() {
    let project = tenants();
    refuse_changes(&project, TENANTS[1]);

    let answer = project.litepost(&["pause", "shop.audit"]);
    assert_eq!(answer.stdout, "paused shop.audit in 2 of 3 files\n");
    assert!(answer.stderr.contains("succeeded: tenants/c.db, tenants/a.db"), "{answer:#?}");
    assert_eq!(project.litepost(&["pause", "shop.audit", "--json"]).json()["paused"], false);

    damage(&project, TENANTS[1]);
    let answer = project.litepost(&["pause", "shop.audit"]);
    assert_eq!((answer.code, &*answer.stdout), (1, "paused shop.audit in 2 of 3 files\n"));
}

#[test]
fn a_db_dir_stops_at_its_first_failure_and_is_paused_backwards() {
    let project = tables("");
    refuse_changes(&project, "data/lines.db");

    for selection in [&[][..], &["--db-dir", "data"]] {
        let answer = project.litepost(&[&["pause", "shop.copy", "--json"], selection].concat()).json();
        assert_eq!(states(&answer), ["data/notes.db done", "data/lines.db failed", "data/orders.db not_attempted"]);
    }
    assert_eq!(["notes", "orders"].map(|table| count(&project, &format!("data/{table}.db"), "litepost_pause")), [1, 0]);
}

#[test]
fn a_closed_pipe_ends_neither_the_work_nor_a_finding() {
    let project = tenants();
    let without_reader = |line: &str| {
        let (reader, writer) = std::io::pipe().unwrap();
        drop(reader);
        project.command(&words(line)).stdout(writer).output().unwrap().status.code()
    };

    assert_eq!(without_reader("dead replay --all"), Some(0));
    assert_eq!(TENANTS.map(|file| count(&project, file, "litepost_dead WHERE replayed_at IS NULL")), [0; 3]);

    project.execute(TENANTS[2], "DROP TABLE litepost_blocked");
    for line in ["verify", "verify --json", "doctor", "drain shop.audit --timeout 0 --database tenants/a.db"] {
        assert_eq!(without_reader(line), Some(1), "{line}");
    }
}

#[test]
fn every_command_names_a_file_that_it_cannot_read() {
    let project = tenants();
    project.litepost(&["run", "--until-idle"]);
    damage(&project, TENANTS[1]);

    let others = [
        "resume shop.audit",
        "retry shop.audit",
        "skip shop.audit --all",
        "prune",
        "tail",
        "audit",
        "rewind shop.audit --to 1h --dry-run",
        "dead list",
        "dead export",
        "dead discard --all",
        "dead-letter list",
        "dead purge --older-than 1d",
        "blocked",
        "scheduled",
    ];
    let verdicts = [
        "pause shop.audit",
        "drain shop.audit --timeout 0",
        "status",
        "verify",
        "doctor",
        "migrate",
        "where x",
        "cancel x",
    ];
    for selection in [&[][..], &["--database", "tenants"]] {
        for (lines, code) in [(&verdicts[..1], 1), (&others, 0), (&verdicts[1..], 1)] {
            for line in lines {
                let answer = project.litepost(&[&words(line), selection].concat());
                assert!(answer.code == code && answer.says("b.db"), "{line} {selection:?}: {answer:#?}");
            }
        }
    }

    let answer = project.litepost(&["drain", "shop.audit", "--then-pause", "--json"]).json();
    assert_eq!(
        (&answer["done"], &answer["paused"], &answer["unreadable"]),
        (&json!(false), &json!(false), &json!([TENANTS[1]]))
    );
}
