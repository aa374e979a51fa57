//! Taking over from the real sqloutbox while it has applied rows that it has not confirmed.

use std::path::Path;
use std::process::Command;

use rusqlite::Connection;
use serde_json::{Value, json};

use crate::desk::Desk;
use crate::targets::Target;

const INSERT: &str = "INSERT INTO stock (id, n) VALUES (?, ?)";
const SET: &str = "UPDATE stock SET n = ? WHERE id = ?";
const ADD: &str = "UPDATE stock SET n = n + ? WHERE id = ?";
const REPLACE: &str = "INSERT OR REPLACE INTO stock (id, n) VALUES (?, ?)";
const ROWS: &str = "SELECT id, n FROM stock ORDER BY id, n";
const TABLE: &str = "CREATE TABLE stock (id INTEGER, n INTEGER)";
const NUMBERED: &str = "CREATE TABLE stock (id INTEGER, n INTEGER, outbox_seq INTEGER NOT NULL DEFAULT 0)";
const REFUSE_NEGATIVE: &str =
    "CREATE TRIGGER refuse BEFORE INSERT ON stock WHEN new.n < 0 BEGIN SELECT RAISE(ABORT, 'no'); END";
const MODES: [&str; 2] = ["ledger", "outbox_seq"];

/// Fills a queue and runs sqloutbox on it until `ending`.
fn sqloutbox(target: &Target, ending: &str, events: &Value) -> Desk {
    let desk = Desk::new();
    let here = std::env::current_exe().unwrap();
    let python = here.ancestors().map(|dir| dir.join("venv-sqloutbox-0.6/bin/python")).find(|path| path.exists());
    let path = match target {
        Target::Sqlite(path, _) | Target::Libsql(path, ..) => path.as_path(),
        _ => Path::new("unused"),
    };
    let output = Command::new(python.expect("target/venv-sqloutbox-0.6 is missing; run `cargo xtask setup`"))
        .arg(Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/it/system/takeover/sqloutbox_run.py"))
        .arg(path)
        .args([ending, events.to_string().as_str()])
        .current_dir(desk.path(""))
        .output()
        .unwrap();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    desk
}

/// Drains the queue; returns the errors of the dead letters.
async fn take_over(desk: &Desk, target: &Target, dedupe: &str) -> String {
    let config = format!(
        "[app.shop]\ndb_dir = 'data'\n[app.shop.db.copy]\ntype = '{}'\ntables = ['stock']\ndedupe = '{dedupe}'\n\
         connection = {{ {} }}\n",
        target.kind(),
        target.connection()
    );
    std::fs::write(desk.path("litepost.toml"), config).unwrap();
    desk.drain().await;
    let queue = Connection::open(desk.path("data/stock.db")).unwrap();
    let errors = "SELECT coalesce(group_concat(error), '') FROM \
                  (SELECT error FROM litepost_dead UNION ALL SELECT error FROM litepost_blocked)";
    queue.query_row(errors, [], |row| row.get(0)).unwrap()
}

/// Runs sqloutbox until `ending`, applies `repair`, takes over, and compares the rows, in every mode.
async fn check(ddl: &str, ending: &str, events: &Value, repair: &str, expected: &str) {
    check_dead(ddl, ending, events, repair, (expected, "")).await;
}

/// Also compares sqloutbox's numbers of the dead letters.
async fn check_dead(ddl: &str, ending: &str, events: &Value, repair: &str, expected: (&str, &str)) {
    for dedupe in MODES {
        for target in [Target::sqlite(), Target::libsql()] {
            target.sql(ddl);
            let desk = sqloutbox(&target, ending, events);
            target.sql(repair);
            let errors = take_over(&desk, &target, dedupe).await;
            let queue = Connection::open(desk.path("data/stock.db")).unwrap();
            let dead = "SELECT coalesce(group_concat(headers ->> 'sqloutbox-seq', ' '), '') FROM litepost_dead";
            let dead: String = queue.query_row(dead, [], |row| row.get(0)).unwrap();
            assert_eq!((&*target.rows(ROWS), &*dead), expected, "{} {dedupe}: {errors}", target.kind());
            assert_eq!(errors.is_empty(), dead.is_empty(), "{errors}");
            assert_eq!(errors.matches("otherwise discard it").count(), dead.split_whitespace().count(), "{errors}");
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn rows_after_a_failed_head_are_applied_once() {
    let events = json!([
        [INSERT, [1, -1]],
        [INSERT, [2, 5]],
        [INSERT, [3, -1]],
        [INSERT, [2, 5]],
        [ADD, [10, 1]],
        [INSERT, [4, 0]],
        [ADD, [1, 4]],
        [ADD, [1, 4]]
    ]);
    let ddl = format!("{TABLE}; {REFUSE_NEGATIVE}");
    check_dead(&ddl, "stopped", &events, "DROP TRIGGER refuse", ("1|9 2|5 2|5 3|-1 4|2", "7")).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_killed_batch_is_not_repeated_when_updates_overwrote_its_numbers() {
    let events = json!([
        [INSERT, [1, 0]],
        [INSERT, [2, 0]],
        [ADD, [2, 1]],
        [SET, [5, 1]],
        [SET, [7, 1]],
        [ADD, [6, 2]],
        [INSERT, [3, 7]]
    ]);
    check(TABLE, "killed", &events, "", "1|7 2|6 3|7").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn an_update_that_may_have_failed_unrecorded_becomes_a_dead_letter() {
    let ddl = "CREATE TABLE stock (id INTEGER, n INTEGER CHECK (n < 100), note TEXT);
               INSERT INTO stock (id, n) VALUES (1, 0), (2, 0), (3, 0)";
    let by_note = "UPDATE stock SET note = ? WHERE id > ?";
    let events =
        json!([[ADD, [500, 1]], [ADD, [1, 1]], [SET, [500, 2]], [ADD, [2, 2]], [ADD, [3, 3]], [by_note, ["a", 2]]]);
    check_dead(ddl, "killed", &events, "", ("1|1 2|2 3|3", "1 3 5")).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_killed_batch_of_replacements_ends_with_its_last_values() {
    let events = json!([[INSERT, [1, 1]], [REPLACE, [1, 2]], [SET, [3, 1]], [REPLACE, [1, 4]], [REPLACE, [2, 1]]]);
    check("CREATE TABLE stock (id INTEGER PRIMARY KEY, n INTEGER)", "killed", &events, "", "1|4 2|1").await;
    let events = json!([[INSERT, [1, 7]], [ADD, [5, 1]], [REPLACE, [1, 8]], [ADD, [1, 1]]]);
    check("CREATE TABLE stock (id INTEGER UNIQUE, n INTEGER)", "killed", &events, "", "1|9").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn an_update_that_is_known_to_have_failed_is_delivered_although_a_later_one_numbered_its_row() {
    let touch = "UPDATE stock SET note = ? WHERE id = ?";
    let ddl = "CREATE TABLE stock (id INTEGER, n INTEGER, note TEXT); INSERT INTO stock (id, n) VALUES (1, 0), (2, 0), (3, 0);
               CREATE TRIGGER refuse BEFORE UPDATE OF n ON stock BEGIN SELECT RAISE(ABORT, 'no'); END";
    let events =
        json!([[ADD, [1, 1]], [ADD, [2, 2]], [SET, [3, 3]], [touch, ["a", 1]], [touch, ["b", 2]], [touch, ["c", 3]]]);
    check_dead(ddl, "stopped", &events, "DROP TRIGGER refuse", ("1|1 2|0 3|3", "2")).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn numbers_that_another_file_used_hide_no_row() {
    let events = json!([[INSERT, [1, 1]], [INSERT, [2, 2]]]);
    let other_values = "INSERT INTO stock VALUES (8, 8, 1), (9, 9, 2)";
    check(NUMBERED, "never", &events, other_values, "1|1 2|2 8|8 9|9").await;
    let same_values = "INSERT INTO stock VALUES (1, 1, 1), (2, 2, 2), (3, 3, 3)";
    check(NUMBERED, "never", &events, same_values, "1|1 1|1 2|2 2|2 3|3").await;
    let additions = json!([[ADD, [1, 1]], [ADD, [1, 1]], [ADD, [1, 1]]]);
    check(NUMBERED, "never", &additions, "INSERT INTO stock VALUES (1, 10, 4)", "1|13").await;
    check_dead(NUMBERED, "never", &additions, "INSERT INTO stock VALUES (1, 10, 2)", ("1|11", "1 2")).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn only_the_first_batch_of_a_backlog_is_skipped() {
    for target in [Target::sqlite(), Target::libsql()] {
        target.sql(TABLE);
        let events: Vec<Value> = (0..300).flat_map(|id| [json!([INSERT, [id, 0]]), json!([ADD, [1, id]])]).collect();
        let desk = sqloutbox(&target, "killed", &json!(events));
        let totals = "SELECT count(*), sum(n), max(n) FROM stock";
        assert_eq!(target.rows(totals), "250|250|1");
        assert_eq!(take_over(&desk, &target, "outbox_seq").await, "");
        assert_eq!(target.rows(totals), "300|300|1", "{}", target.kind());
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_row_with_the_number_and_other_values_becomes_a_dead_letter() {
    for target in [Target::sqlite(), Target::libsql()] {
        target.sql(&format!("{TABLE}; {REFUSE_NEGATIVE}"));
        let desk = sqloutbox(&target, "stopped", &json!([[INSERT, [1, -1]], [INSERT, [2, 5]]]));
        target.sql("DROP TRIGGER refuse; UPDATE stock SET n = 6");
        let errors = take_over(&desk, &target, "ledger").await;
        assert!(errors.starts_with("stock has a row with outbox_seq = 2 but other values"), "{errors}");
        assert_eq!(target.rows(ROWS), "1|-1 2|6");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn identical_rows_of_an_earlier_file_make_dead_letters_instead_of_a_loss() {
    let events = json!([[INSERT, [1, 1]], [INSERT, [2, 2]], [INSERT, [3, 3]]]);
    let earlier = "INSERT INTO stock VALUES (1, 1, 1), (2, 2, 2)";
    check_dead(NUMBERED, "never", &events, earlier, ("1|1 2|2 3|3", "1 2")).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn conflict_clauses_keep_their_meaning() {
    let events = json!([
        [INSERT, [1, 1]],
        ["INSERT OR IGNORE INTO stock (id, n) VALUES (?, ?)", [1, 2]],
        ["INSERT OR FAIL INTO stock (id, n) VALUES (?, abs(?))", [2, -1]],
        [REPLACE, [2, 2]],
        ["REPLACE INTO stock (id, n) VALUES (?, ?)", [3, 1]],
        [format!("{INSERT} ON CONFLICT DO NOTHING"), [3, 9]],
        [format!("{INSERT} ON CONFLICT DO UPDATE SET n = n + excluded.n"), [3, 1]],
        [format!("{INSERT} ON CONFLICT (id) DO UPDATE SET n = n + ? RETURNING id"), [3, 0, 1]],
        ["INSERT INTO other (id) VALUES (?)", [4]]
    ]);
    let ddl = "CREATE TABLE stock (id INTEGER PRIMARY KEY, n INTEGER); CREATE TABLE other (id INTEGER);
               CREATE TRIGGER copy AFTER INSERT ON other BEGIN INSERT INTO stock (id, n) VALUES (new.id, 4); END";
    check(ddl, "never", &events, "", "1|1 2|2 3|3 4|4").await;
}

/// The rows are numbered by hand, as a writer for that server would have done before it was killed.
#[tokio::test(flavor = "multi_thread")]
async fn postgres_and_mysql_recognise_applied_rows() {
    let insert = "INSERT INTO stock (id, n, doc) VALUES (?, ?, ?)";
    let events =
        json!([[insert, [1, 1, "[1]"]], [insert, [2, 2, null]], [insert, [3, 3, "3"]], [ADD, [1, 3]], [ADD, [1, 1]]]);
    for (target, modes, json) in [(Target::postgres(), &MODES[..], "json"), (Target::mariadb(), &MODES[..1], "text")] {
        for dedupe in modes {
            target.sql(&format!(
                "CREATE TABLE stock (id INTEGER, n INTEGER, doc {json}, outbox_seq INTEGER NOT NULL DEFAULT 0)"
            ));
            target.sql("INSERT INTO stock VALUES (1, 1, '[1]', 1), (3, 4, '3', 4)");
            let desk = sqloutbox(&target, "never", &events);
            std::fs::write(desk.path("data/.sqloutbox.lock"), "").unwrap();
            assert_eq!(take_over(&desk, &target, dedupe).await, "");
            assert_eq!(target.rows(ROWS), "1|2 2|2 3|4", "{} {dedupe}", target.kind());
            target.sql("DROP TABLE stock");
        }
        // A table without sqloutbox's column.
        target.sql("CREATE TABLE stock (id INTEGER PRIMARY KEY, n INTEGER)");
        let mut events = vec![json!([INSERT, [1, 1]]), json!([ADD, [1, 1]])];
        if target.kind() == "postgres" {
            events[1] = json!([format!("{INSERT} ON CONFLICT (id) DO UPDATE SET n = stock.n + 1"), [1, 0]]);
        }
        let desk = sqloutbox(&target, "never", &json!(events));
        assert_eq!(take_over(&desk, &target, modes[modes.len() - 1]).await, "");
        assert_eq!(target.rows(ROWS), "1|2", "{}", target.kind());
    }
}
