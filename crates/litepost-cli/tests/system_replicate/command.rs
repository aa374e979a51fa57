//! The flags of `litepost replicate`, with a SQLite file as the target.

use litepost_testkit::cli::{Project, Relay};
use serde_json::json;

use crate::site::{SHOP, destinations, has, json, python, query, site, triggers};

const COMMAND: [&str; 3] = ["replicate", "app.db", "copy.db"];

fn with<'a>(flags: &[&'a str]) -> Vec<&'a str> {
    [&COMMAND[..], flags].concat()
}

fn columns(project: &Project, table: &str) -> String {
    query(project, "copy.db", &format!("SELECT group_concat(name) FROM pragma_table_info('{table}')"))
}

#[test]
fn bad_input_is_refused_and_changes_nothing() {
    let project = site(SHOP);
    for (arguments, expected) in [
        (vec!["replicate", "none.db", "copy.db"], "the source none.db does not exist"),
        (vec!["replicate", "none.db", "--remove"], "the source none.db does not exist"),
        (vec!["replicate"], "there is no source"),
        (vec!["replicate", "app.db"], "there is no target"),
        (vec!["replicate", "app.db", "./app.db"], "the target is the source"),
        (vec!["replicate", "app.db", "redis://"], "error:"),
        (with(&["--tables", "userz"]), "userz"),
        (with(&["--exclude", "users.pasword"]), "pasword"),
        (with(&["--exclude", "password"]), "the source has no table \"password\""),
        (with(&["--exclude", "users.id"]), "users.id"),
        (with(&["--type", "users.name"]), "expected TABLE.COLUMN=TYPE"),
        (with(&["--name", "a b"]), "--name is not valid"),
        (with(&["--verify", "--remove"]), "cannot be used with"),
        (with(&["--cutover", "--until-idle"]), "cannot be used with"),
        (with(&["--config", "litepost.toml"]), "cannot be used with"),
    ] {
        has(&project.bad(1, &arguments), &[expected]);
    }
    assert!(!project.path("none.db").exists() && !project.path("copy.db").exists());
    assert_eq!(query(&project, "app.db", "SELECT name FROM sqlite_schema WHERE name LIKE 'litepost%'"), "");
}

#[test]
fn a_dry_run_prints_the_plan_and_changes_nothing() {
    let project = site(SHOP);
    let plan = project.good(&with(&["--dry-run"]));
    has(&plan, &["would replicate 2 tables", "users: copy 2 rows", "older than 3.37", "CREATE TABLE"]);
    let plan = project.json(&with(&["--dry-run", "--tables", "orders"]));
    assert_eq!((&plan["dry_run"], &plan["replicas"][0]["tables"][0]["name"]), (&json!(true), &json!("orders")));
    assert!(!project.path("copy.db").exists());
    assert_eq!(query(&project, "app.db", "SELECT name FROM sqlite_schema WHERE name LIKE 'litepost%'"), "");
}

#[test]
fn verify_and_repair_keep_the_selection_of_the_replica() {
    let project = site(SHOP);
    let first = project.json(&with(&["--tables", "users", "--exclude", "users.password", "--until-idle"]));
    assert_eq!(
        (&first["replicas"][0]["up_to_date"], &first["replicas"][0]["tables"]),
        (&json!(true), &json!(["users"]))
    );
    has(&project.good(&with(&["--verify"])), &["no differences in 1 table with 2 rows"]);

    project.execute("copy.db", "UPDATE users SET name = 'eve' WHERE id = 1; UPDATE users SET id = 7 WHERE id = 2");
    for flags in [&["--verify"][..], &["--repair", "--dry-run"]] {
        let answer = project.litepost(&with(flags));
        assert_eq!(answer.code, 1, "{answer:#?}");
        has(&answer.stdout, &["users: 1 missing, 1 changed, 1 extra", "3 differences"]);
    }
    assert_eq!(project.litepost(&with(&["--verify", "--json"])).json()["replicas"][0]["equal"], false);
    has(&project.good(&with(&["--repair"])), &["repaired 3 differences"]);
    project.good(&with(&["--verify"]));
    assert_eq!(query(&project, "copy.db", "SELECT * FROM users"), "1|ada\n2|bob");
    assert_eq!(columns(&project, "orders"), "");
}

#[test]
fn a_restart_keeps_the_selection_until_it_is_replaced() {
    let project = site(&format!("{SHOP} ALTER TABLE users ADD COLUMN pin; ALTER TABLE users ADD COLUMN age"));
    let run = |flags: &[&str]| {
        let answer = project.litepost(&with(&[flags, &["--until-idle"]].concat()));
        assert_eq!(answer.code, 0, "{answer:#?}");
        answer.stderr
    };
    let users =
        || query(&project, "copy.db", "SELECT group_concat(name || ' ' || type) FROM pragma_table_info('users')");
    run(&["--tables", "users", "--exclude", "users.password,users.pin", "--type", "users.age=INT"]);
    has(&run(&[]), &["keeping --tables users --exclude users.password --exclude users.pin --type users.age=INT"]);
    assert_eq!([users(), columns(&project, "orders")], ["id INTEGER,name TEXT,age INT", ""]);

    // A stored name may be gone, but a new one must exist.
    project.execute("app.db", "ALTER TABLE users DROP COLUMN pin");
    has(&project.bad(1, &with(&["--exclude", "users.pn", "--until-idle"])), &["users.pn"]);
    run(&["--type", "USERS.age=REAL"]);
    assert_eq!(users(), "id INTEGER,name TEXT,age REAL");

    has(&project.bad(1, &with(&["--new-selection", "--verify"])), &["cannot be used with"]);
    run(&["--new-selection"]);
    assert_eq!(
        query(&project, "copy.db", "SELECT password, total FROM users JOIN orders ON user_id = users.id"),
        "x|4999\ny|120"
    );
}

#[test]
fn a_cutover_names_what_was_never_copied() {
    let project = site(&format!(
        "{SHOP} CREATE TABLE cards (id INTEGER PRIMARY KEY, pin TEXT UNIQUE CHECK (pin <> ''));
         CREATE TABLE litepost_inbox (scope TEXT, message_id TEXT, processed_at INTEGER, PRIMARY KEY (scope, message_id))"
    ));
    project.good(&with(&["--tables", "users,cards", "--exclude", "cards.pin", "--until-idle"]));
    for flags in [&["--cutover", "--dry-run"][..], &["--cutover"]] {
        assert_eq!(
            project.json(&with(flags))["replicas"][0]["untranslated"],
            json!([
                "column cards.pin: it is excluded",
                "the unique index on cards (pin): it uses an excluded column",
                "CHECK (pin <> '') on cards: it uses an excluded column",
                "table orders: it is not among the selected tables",
                "the inbox litepost_inbox: copy its rows to an inbox in the target, or a consumer repeats messages that it has handled",
            ])
        );
    }
}

#[test]
fn after_a_cutover_the_applications_writes_are_not_repaired() {
    let project = site(SHOP);
    project.good(&with(&["--until-idle"]));
    project.good(&with(&["--cutover"]));
    project.execute("copy.db", "INSERT INTO users (name) VALUES ('cy')");
    for action in ["--verify", "--repair"] {
        let refusal = project.bad(1, &with(&[action]));
        has(&refusal, &["the application owns the target's tables"]);
        assert!(!refusal.contains("--overwrite") && !refusal.contains("--repair"), "{refusal}");
    }
    project.bad(1, &with(&["--cutover"]));
    assert_eq!(query(&project, "copy.db", "SELECT count(*) FROM users"), "3");
}

#[test]
fn the_copied_rows_include_the_tables_that_a_migration_left_alone() {
    let project = site(SHOP);
    project.good(&with(&["--until-idle"]));
    project.execute("app.db", "CREATE TABLE later (id INTEGER PRIMARY KEY); INSERT INTO later VALUES (1)");
    project.good(&with(&["--until-idle"]));
    assert_eq!(destinations(&project)[0]["replica"]["rows_copied"], 5);
}

#[test]
fn nothing_is_overwritten_or_dropped_unless_asked() {
    let project = site(SHOP);
    project.execute("copy.db", "CREATE TABLE orders (id INTEGER PRIMARY KEY, user_id INTEGER, total INTEGER)");
    project.execute("copy.db", "INSERT INTO orders VALUES (99, 9, 9)");
    has(&project.bad(1, &COMMAND), &["orders", "overwrite"]);
    assert_eq!((query(&project, "copy.db", "SELECT id FROM orders"), triggers(&project)), ("99".to_owned(), 0));
    project.good(&with(&["--overwrite", "--until-idle"]));
    assert_eq!(query(&project, "copy.db", "SELECT id FROM orders"), "10\n11");

    project.execute("app.db", "CREATE TABLE old (id INTEGER PRIMARY KEY)");
    project.good(&with(&["--until-idle"]));
    project.execute("app.db", "DROP TABLE old; DROP TABLE orders; ALTER TABLE users DROP COLUMN password");
    let kept = || ["users", "old", "orders"].map(|table| columns(&project, table));
    project.good(&with(&["--until-idle"]));
    assert_eq!(kept(), ["id,name,password", "id", "id,user_id,total"]);
    // litepost did not create `orders`.
    project.good(&with(&["--until-idle", "--drop-removed"]));
    assert_eq!(kept(), ["id,name", "", "id,user_id,total"]);
}

#[test]
fn two_targets_are_two_replicas_and_are_removed_separately() {
    let project = site(SHOP);
    project.good(&with(&["--until-idle"]));
    project.good(&["replicate", "app.db", "other.db", "--until-idle"]);
    project.execute("app.db", "DELETE FROM orders WHERE id = 10");
    project.good(&["replicate", "./app.db", project.path("copy.db").to_str().unwrap(), "--until-idle"]);
    assert_eq!(destinations(&project).len(), 2);
    has(&project.bad(1, &["replicate", "app.db", "--remove"]), &["several replicas"]);
    has(&project.bad(1, &["replicate", "app.db", "third.db", "--cutover"]), &["has no replica"]);
    has(&project.good(&with(&["--remove", "--dry-run"])), &["would remove"]);
    has(&project.good(&with(&["--remove"])), &["removed replica."]);

    project.good(&["replicate", "app.db", "other.db", "--until-idle"]);
    assert_eq!(["copy.db", "other.db"].map(|file| query(&project, file, "SELECT id FROM orders")), ["11", "11"]);
    project.good(&["replicate", "app.db", "--remove"]);
    assert_eq!((destinations(&project).len(), triggers(&project)), (0, 0));
    has(&project.good(&["replicate", "app.db", "--remove"]), &["no replica"]);
}

#[test]
fn a_table_that_cannot_be_followed_is_reported_until_it_is_excluded() {
    let project = site(SHOP);
    let schema = || query(&project, "app.db", "SELECT name FROM sqlite_schema WHERE name NOT LIKE 'search%'");
    let before = schema();
    has(&project.litepost(&with(&["--until-idle"])).stderr, &["older than 3.37"]);
    project.execute("app.db", "CREATE VIRTUAL TABLE search USING fts5(body)");
    project.good(&with(&["--until-idle"]));
    has(&project.good(&["status", "--database", "app.db"]), &["does not follow table search: it is a virtual table"]);
    for action in ["--verify", "--repair", "--cutover"] {
        has(&project.bad(1, &with(&[action])), &["--exclude TABLE"]);
    }
    project.good(&with(&["--exclude", "search", "--until-idle"]));
    project.execute("app.db", "DELETE FROM orders");
    has(&project.bad(1, &with(&["--verify"])), &["not every row was verified", "stopped, paused or failing"]);
    project.good(&with(&["--cutover"]));
    project.good(&with(&["--verify"]));
    has(&project.litepost(&with(&["--remove"])).stderr, &["accepts writes again"]);
    assert_eq!(schema(), before);
}

#[test]
fn signals_stop_it_and_every_action_works_beside_it() {
    let project = site(SHOP);
    for signal in ["TERM", "INT"] {
        let mut running = project.start(&COMMAND);
        running.until_logged("following changes");
        assert_eq!(running.stop(signal), Some(0), "{}", running.log());
        has(&running.log(), &["replicating 2 tables of app.db"]);
    }
    let mut running = project.start(&COMMAND);
    let applied = |running: &mut Relay, total: &str| {
        project.execute("app.db", &format!("UPDATE orders SET total = {total} WHERE id = 10"));
        running.until("the change arrives", |_| {
            query(&project, "copy.db", "SELECT total FROM orders WHERE id = 10") == total
        });
    };
    applied(&mut running, "1");
    project.execute("copy.db", "DELETE FROM users WHERE id = 2");
    project.bad(1, &with(&["--verify"]));
    project.good(&with(&["--repair"]));
    applied(&mut running, "2");
    project.good(&with(&["--verify"]));
    has(&project.good(&with(&["--cutover", "--dry-run"])), &["UNIQUE"]);
    applied(&mut running, "3");
    project.good(&with(&["--cutover"]));
    has(&query(&project, "copy.db", "INSERT INTO users (name) VALUES ('ada')"), &["UNIQUE constraint failed"]);

    project.good(&with(&["--remove"]));
    assert_eq!(running.wait().code(), Some(0), "{}", running.log());
    assert_eq!((destinations(&project).len(), triggers(&project)), (0, 0));
}

#[test]
fn status_doctor_tail_and_forget_know_replicas() {
    let project = site(SHOP);
    let at = |command: &[&'static str]| [command, &["--database", "app.db"]].concat();
    project.good(&with(&["--name", "copy", "--until-idle"]));
    project.execute("app.db", "UPDATE orders SET total = total + 1");

    let replica = &destinations(&project)[0]["replica"];
    assert_eq!(
        ["copying", "tables", "pending_changes"].map(|key| &replica[key]),
        [&json!(false), &json!(2), &json!(2)]
    );
    has(
        &project.good(&at(&["status"])),
        &["ROWS COPIED", "following", "litepost replicate app.db --name replica.copy --remove"],
    );
    let doctor = project.litepost(&at(&["doctor", "--watch", "100"]));
    has(&doctor.stdout, &["replica.copy has triggers here and is not running; 2 changes are pending"]);
    assert_eq!(project.good(&at(&["tail"])), "");
    has(&project.good(&at(&["tail", "--topic", "$litepost.*"])), &["$litepost.rows"]);

    project.good(&at(&["forget", "replica.copy", "--dry-run"]));
    assert_ne!(triggers(&project), 0);
    project.good(&at(&["forget", "replica.copy"]));
    assert_eq!((destinations(&project).len(), triggers(&project)), (0, 0));
    assert!(!project.litepost(&at(&["doctor", "--watch", "100"])).stdout.contains("replica"));
}

#[test]
fn the_triggers_of_a_paused_replica_follow_the_schema() {
    let project = site(SHOP);
    let mut running = project.start(&with(&["--name", "copy"]));
    running.until_logged("following changes");
    project.good(&["pause", "replica.copy", "--database", "app.db"]);
    let before = triggers(&project);
    project.execute("app.db", "CREATE TABLE later (id INTEGER PRIMARY KEY); INSERT INTO later VALUES (1)");
    running.until("the new table has triggers", |_| triggers(&project) > before);
    assert_eq!(columns(&project, "later"), "");
    project.good(&["resume", "replica.copy", "--database", "app.db"]);
    running.until("the new table arrives", |_| query(&project, "copy.db", "SELECT * FROM later") == "1");
}

#[test]
fn a_terminal_gets_a_progress_bar() {
    // The copy cannot end, because the last value does not fit.
    let project = site(
        "CREATE TABLE t (id INTEGER PRIMARY KEY, n);
         WITH RECURSIVE c(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM c WHERE i < 50000)
         INSERT INTO t SELECT i, iif(i < 50000, i, 'many') FROM c",
    );
    project.execute("copy.db", "CREATE TABLE t (id INTEGER PRIMARY KEY, n INTEGER) STRICT");
    let steps = json!([{ "see": "/50,000 rows, 0 of 1 table" }, { "signal": 2 }]).to_string();
    let arguments = [&[steps.as_str(), env!("CARGO_BIN_EXE_litepost")][..], &with(&["--overwrite"])].concat();
    assert_eq!(json(&python(&project, "../it/top/drive.py", &arguments, &[("TERM", "xterm")]))["code"], 0);
}

#[test]
fn a_replica_on_tursodb_goes_on_after_a_new_column_and_a_restart() {
    let (project, server) =
        (site("CREATE TABLE users (id INTEGER PRIMARY KEY)"), litepost_testkit::servers::Turso::start());
    for change in [
        "INSERT INTO users VALUES (1)",
        "ALTER TABLE users ADD COLUMN city TEXT",
        "INSERT INTO users VALUES (2, 'Oslo')",
    ] {
        project.execute("app.db", change);
        project.good(&["replicate", "app.db", &server.url(), "--until-idle"]);
    }
    project.good(&["replicate", "app.db", &server.url(), "--verify"]);
}
