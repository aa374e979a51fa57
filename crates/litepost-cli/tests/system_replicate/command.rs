//! The flags of `litepost replicate`, with a SQLite file as the target.

use serde_json::json;

use crate::site::{Running, SHOP, destinations, execute, has, json, python, query, site, triggers};
use crate::support::Place;

const COMMAND: [&str; 3] = ["replicate", "app.db", "copy.db"];

fn with<'a>(flags: &[&'a str]) -> Vec<&'a str> {
    [&COMMAND[..], flags].concat()
}

fn columns(place: &Place, table: &str) -> String {
    query(place, "copy.db", &format!("SELECT group_concat(name) FROM pragma_table_info('{table}')"))
}

#[test]
fn bad_input_is_refused_and_changes_nothing() {
    let place = site(SHOP);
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
        has(&place.bad(1, &arguments), &[expected]);
    }
    assert!(!place.path("none.db").exists() && !place.path("copy.db").exists());
    assert_eq!(query(&place, "app.db", "SELECT name FROM sqlite_schema WHERE name LIKE 'litepost%'"), "");
}

#[test]
fn a_dry_run_prints_the_plan_and_changes_nothing() {
    let place = site(SHOP);
    let plan = place.good(&with(&["--dry-run"]));
    has(&plan, &["would replicate 2 tables", "users: copy 2 rows", "older than 3.37", "CREATE TABLE"]);
    let plan = json(&place.good(&with(&["--dry-run", "--json", "--tables", "orders"])));
    assert_eq!((&plan["dry_run"], &plan["replicas"][0]["tables"][0]["name"]), (&json!(true), &json!("orders")));
    assert!(!place.path("copy.db").exists());
    assert_eq!(query(&place, "app.db", "SELECT name FROM sqlite_schema WHERE name LIKE 'litepost%'"), "");
}

#[test]
fn verify_and_repair_keep_the_selection_of_the_replica() {
    let place = site(SHOP);
    let first =
        json(&place.good(&with(&["--tables", "users", "--exclude", "users.password", "--until-idle", "--json"])));
    assert_eq!(
        (&first["replicas"][0]["up_to_date"], &first["replicas"][0]["tables"]),
        (&json!(true), &json!(["users"]))
    );
    has(&place.good(&with(&["--verify"])), &["no differences in 1 table with 2 rows"]);

    execute(&place, "copy.db", "UPDATE users SET name = 'eve' WHERE id = 1; UPDATE users SET id = 7 WHERE id = 2");
    for flags in [&["--verify"][..], &["--repair", "--dry-run"]] {
        let answer = place.litepost(&with(flags));
        assert_eq!(answer.code, 1, "{answer:#?}");
        has(&answer.stdout, &["users: 1 missing, 1 changed, 1 extra", "3 differences"]);
    }
    assert_eq!(json(&place.litepost(&with(&["--verify", "--json"])).stdout)["replicas"][0]["equal"], false);
    has(&place.good(&with(&["--repair"])), &["repaired 3 differences"]);
    place.good(&with(&["--verify"]));
    assert_eq!(query(&place, "copy.db", "SELECT * FROM users"), "1|ada\n2|bob");
    assert_eq!(columns(&place, "orders"), "");
}

#[test]
fn a_restart_keeps_the_selection_until_it_is_replaced() {
    let place = site(&format!("{SHOP} ALTER TABLE users ADD COLUMN pin; ALTER TABLE users ADD COLUMN age"));
    let run = |flags: &[&str]| {
        let answer = place.litepost(&with(&[flags, &["--until-idle"]].concat()));
        assert_eq!(answer.code, 0, "{answer:#?}");
        answer.stderr
    };
    let users = || query(&place, "copy.db", "SELECT group_concat(name || ' ' || type) FROM pragma_table_info('users')");
    run(&["--tables", "users", "--exclude", "users.password,users.pin", "--type", "users.age=INT"]);
    has(&run(&[]), &["keeping --tables users --exclude users.password --exclude users.pin --type users.age=INT"]);
    assert_eq!([users(), columns(&place, "orders")], ["id INTEGER,name TEXT,age INT", ""]);

    // A stored name may be gone, but a new one must exist.
    execute(&place, "app.db", "ALTER TABLE users DROP COLUMN pin");
    has(&place.bad(1, &with(&["--exclude", "users.pn", "--until-idle"])), &["users.pn"]);
    run(&["--type", "USERS.age=REAL"]);
    assert_eq!(users(), "id INTEGER,name TEXT,age REAL");

    has(&place.bad(1, &with(&["--new-selection", "--verify"])), &["cannot be used with"]);
    run(&["--new-selection"]);
    assert_eq!(
        query(&place, "copy.db", "SELECT password, total FROM users JOIN orders ON user_id = users.id"),
        "x|4999\ny|120"
    );
}

#[test]
fn a_cutover_names_what_was_never_copied() {
    let place = site(&format!(
        "{SHOP} CREATE TABLE cards (id INTEGER PRIMARY KEY, pin TEXT UNIQUE CHECK (pin <> ''));
         CREATE TABLE litepost_inbox (scope TEXT, message_id TEXT, processed_at INTEGER, PRIMARY KEY (scope, message_id))"
    ));
    place.good(&with(&["--tables", "users,cards", "--exclude", "cards.pin", "--until-idle"]));
    for flags in [&["--cutover", "--json", "--dry-run"][..], &["--cutover", "--json"]] {
        assert_eq!(
            json(&place.good(&with(flags)))["replicas"][0]["untranslated"],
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
    let place = site(SHOP);
    place.good(&with(&["--until-idle"]));
    place.good(&with(&["--cutover"]));
    execute(&place, "copy.db", "INSERT INTO users (name) VALUES ('cy')");
    for action in ["--verify", "--repair"] {
        let refusal = place.bad(1, &with(&[action]));
        has(&refusal, &["the application owns the target's tables"]);
        assert!(!refusal.contains("--overwrite") && !refusal.contains("--repair"), "{refusal}");
    }
    place.bad(1, &with(&["--cutover"]));
    assert_eq!(query(&place, "copy.db", "SELECT count(*) FROM users"), "3");
}

#[test]
fn the_copied_rows_include_the_tables_that_a_migration_left_alone() {
    let place = site(SHOP);
    place.good(&with(&["--until-idle"]));
    execute(&place, "app.db", "CREATE TABLE later (id INTEGER PRIMARY KEY); INSERT INTO later VALUES (1)");
    place.good(&with(&["--until-idle"]));
    assert_eq!(destinations(&place)[0]["replica"]["rows_copied"], 5);
}

#[test]
fn nothing_is_overwritten_or_dropped_unless_asked() {
    let place = site(SHOP);
    execute(&place, "copy.db", "CREATE TABLE orders (id INTEGER PRIMARY KEY, user_id INTEGER, total INTEGER)");
    execute(&place, "copy.db", "INSERT INTO orders VALUES (99, 9, 9)");
    has(&place.bad(1, &COMMAND), &["orders", "overwrite"]);
    assert_eq!((query(&place, "copy.db", "SELECT id FROM orders"), triggers(&place)), ("99".to_owned(), 0));
    place.good(&with(&["--overwrite", "--until-idle"]));
    assert_eq!(query(&place, "copy.db", "SELECT id FROM orders"), "10\n11");

    execute(&place, "app.db", "CREATE TABLE old (id INTEGER PRIMARY KEY)");
    place.good(&with(&["--until-idle"]));
    execute(&place, "app.db", "DROP TABLE old; DROP TABLE orders; ALTER TABLE users DROP COLUMN password");
    let kept = || ["users", "old", "orders"].map(|table| columns(&place, table));
    place.good(&with(&["--until-idle"]));
    assert_eq!(kept(), ["id,name,password", "id", "id,user_id,total"]);
    // litepost did not create `orders`.
    place.good(&with(&["--until-idle", "--drop-removed"]));
    assert_eq!(kept(), ["id,name", "", "id,user_id,total"]);
}

#[test]
fn two_targets_are_two_replicas_and_are_removed_separately() {
    let place = site(SHOP);
    place.good(&with(&["--until-idle"]));
    place.good(&["replicate", "app.db", "other.db", "--until-idle"]);
    execute(&place, "app.db", "DELETE FROM orders WHERE id = 10");
    place.good(&["replicate", "./app.db", place.path("copy.db").to_str().unwrap(), "--until-idle"]);
    assert_eq!(destinations(&place).len(), 2);
    has(&place.bad(1, &["replicate", "app.db", "--remove"]), &["several replicas"]);
    has(&place.bad(1, &["replicate", "app.db", "third.db", "--cutover"]), &["has no replica"]);
    has(&place.good(&with(&["--remove", "--dry-run"])), &["would remove"]);
    has(&place.good(&with(&["--remove"])), &["removed replica."]);

    place.good(&["replicate", "app.db", "other.db", "--until-idle"]);
    assert_eq!(["copy.db", "other.db"].map(|file| query(&place, file, "SELECT id FROM orders")), ["11", "11"]);
    place.good(&["replicate", "app.db", "--remove"]);
    assert_eq!((destinations(&place).len(), triggers(&place)), (0, 0));
    has(&place.good(&["replicate", "app.db", "--remove"]), &["no replica"]);
}

#[test]
fn a_table_that_cannot_be_followed_is_reported_until_it_is_excluded() {
    let place = site(SHOP);
    let schema = || query(&place, "app.db", "SELECT name FROM sqlite_schema WHERE name NOT LIKE 'search%'");
    let before = schema();
    has(&place.litepost(&with(&["--until-idle"])).stderr, &["older than 3.37"]);
    execute(&place, "app.db", "CREATE VIRTUAL TABLE search USING fts5(body)");
    place.good(&with(&["--until-idle"]));
    has(&place.good(&["status", "--database", "app.db"]), &["does not follow table search: it is a virtual table"]);
    for action in ["--verify", "--repair", "--cutover"] {
        has(&place.bad(1, &with(&[action])), &["--exclude TABLE"]);
    }
    place.good(&with(&["--exclude", "search", "--until-idle"]));
    execute(&place, "app.db", "DELETE FROM orders");
    has(&place.bad(1, &with(&["--verify"])), &["not every row was verified", "stopped, paused or failing"]);
    place.good(&with(&["--cutover"]));
    place.good(&with(&["--verify"]));
    has(&place.litepost(&with(&["--remove"])).stderr, &["accepts writes again"]);
    assert_eq!(schema(), before);
}

#[test]
fn signals_stop_it_and_every_action_works_beside_it() {
    let place = site(SHOP);
    for signal in ["-TERM", "-INT"] {
        let mut running = Running::start(&place, &COMMAND);
        running.until_printed("following changes");
        assert_eq!(running.stop(signal), Some(0), "{}", running.output());
        has(&running.output(), &["replicating 2 tables of app.db"]);
    }
    let mut running = Running::start(&place, &COMMAND);
    let applied = |running: &mut Running, total: &str| {
        execute(&place, "app.db", &format!("UPDATE orders SET total = {total} WHERE id = 10"));
        running.until("the change arrives", |_| {
            query(&place, "copy.db", "SELECT total FROM orders WHERE id = 10") == total
        });
    };
    applied(&mut running, "1");
    execute(&place, "copy.db", "DELETE FROM users WHERE id = 2");
    place.bad(1, &with(&["--verify"]));
    place.good(&with(&["--repair"]));
    applied(&mut running, "2");
    place.good(&with(&["--verify"]));
    has(&place.good(&with(&["--cutover", "--dry-run"])), &["UNIQUE"]);
    applied(&mut running, "3");
    place.good(&with(&["--cutover"]));
    has(&query(&place, "copy.db", "INSERT INTO users (name) VALUES ('ada')"), &["UNIQUE constraint failed"]);

    place.good(&with(&["--remove"]));
    assert_eq!(running.wait(), Some(0), "{}", running.output());
    assert_eq!((destinations(&place).len(), triggers(&place)), (0, 0));
}

#[test]
fn status_doctor_tail_and_forget_know_replicas() {
    let place = site(SHOP);
    let at = |command: &[&'static str]| [command, &["--database", "app.db"]].concat();
    place.good(&with(&["--name", "copy", "--until-idle"]));
    execute(&place, "app.db", "UPDATE orders SET total = total + 1");

    let replica = &destinations(&place)[0]["replica"];
    assert_eq!(
        ["copying", "tables", "pending_changes"].map(|key| &replica[key]),
        [&json!(false), &json!(2), &json!(2)]
    );
    has(
        &place.good(&at(&["status"])),
        &["ROWS COPIED", "following", "litepost replicate app.db --name replica.copy --remove"],
    );
    let doctor = place.litepost(&at(&["doctor", "--watch", "100"]));
    has(&doctor.stdout, &["replica.copy has triggers here and is not running; 2 changes are pending"]);
    assert_eq!(place.good(&at(&["tail"])), "");
    has(&place.good(&at(&["tail", "--topic", "$litepost.*"])), &["$litepost.rows"]);

    place.good(&at(&["forget", "replica.copy", "--dry-run"]));
    assert_ne!(triggers(&place), 0);
    place.good(&at(&["forget", "replica.copy"]));
    assert_eq!((destinations(&place).len(), triggers(&place)), (0, 0));
    assert!(!place.litepost(&at(&["doctor", "--watch", "100"])).stdout.contains("replica"));
}

#[test]
fn the_triggers_of_a_paused_replica_follow_the_schema() {
    let place = site(SHOP);
    let mut running = Running::start(&place, &with(&["--name", "copy"]));
    running.until_printed("following changes");
    place.good(&["pause", "replica.copy", "--database", "app.db"]);
    let before = triggers(&place);
    execute(&place, "app.db", "CREATE TABLE later (id INTEGER PRIMARY KEY); INSERT INTO later VALUES (1)");
    running.until("the new table has triggers", |_| triggers(&place) > before);
    assert_eq!(columns(&place, "later"), "");
    place.good(&["resume", "replica.copy", "--database", "app.db"]);
    running.until("the new table arrives", |_| query(&place, "copy.db", "SELECT * FROM later") == "1");
}

#[test]
fn a_terminal_gets_a_progress_bar() {
    // The copy cannot end, because the last value does not fit.
    let place = site(
        "CREATE TABLE t (id INTEGER PRIMARY KEY, n);
         WITH RECURSIVE c(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM c WHERE i < 50000)
         INSERT INTO t SELECT i, iif(i < 50000, i, 'many') FROM c",
    );
    execute(&place, "copy.db", "CREATE TABLE t (id INTEGER PRIMARY KEY, n INTEGER) STRICT");
    let steps = json!([{ "see": "/50,000 rows, 0 of 1 table" }, { "signal": 2 }]).to_string();
    let arguments = [&[steps.as_str(), env!("CARGO_BIN_EXE_litepost")][..], &with(&["--overwrite"])].concat();
    assert_eq!(json(&python(&place, "../it/top/drive.py", &arguments, &[("TERM", "xterm")]))["code"], 0);
}

#[test]
fn a_replica_on_tursodb_goes_on_after_a_new_column_and_a_restart() {
    let (place, server) =
        (site("CREATE TABLE users (id INTEGER PRIMARY KEY)"), litepost_testkit::servers::Turso::start());
    for change in [
        "INSERT INTO users VALUES (1)",
        "ALTER TABLE users ADD COLUMN city TEXT",
        "INSERT INTO users VALUES (2, 'Oslo')",
    ] {
        execute(&place, "app.db", change);
        place.good(&["replicate", "app.db", &server.url(), "--until-idle"]);
    }
    place.good(&["replicate", "app.db", &server.url(), "--verify"]);
}
