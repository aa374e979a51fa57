//! What a cutover refuses, and what the commands say after one.

use litepost_testkit::cli::{Project, Relay};

use crate::site::{SHOP, has, query, site};

const CAPTURE: &str = "[app.shop]\ndatabase = 'app.db'\nchanges = ['orders', 'later']\nchanges_format = 'debezium'\n\
    [app.shop.sink.file]\ntype = 'file'\nconnection = { path = 'events.jsonl' }\n\
    [app.shop.replica.copy]\ntype = 'sqlite'\nconnection = { path = 'copy.db' }\n";

#[track_caller]
fn replicate(project: &Project, code: i32, flags: &[&str]) -> String {
    project.output(code, &[&["replicate", "app.db", "copy.db"], flags].concat())
}

#[test]
fn a_cutover_is_refused_while_change_capture_has_unfinished_work() {
    let project = site(SHOP);
    project.configure(CAPTURE);
    project.good(&["migrate"]);
    project.good(&["run", "--until-idle"]);
    let is_refused_until_a_relay_runs = |work: &str| {
        has(&project.good(&["status"]), &[work]);
        for flags in [&["--dry-run"][..], &[]] {
            has(&project.bad(1, &[&["replicate", "--cutover"], flags].concat()), &[work, "run --until-idle"]);
        }
        project.execute("app.db", "UPDATE users SET password = 'still writable'");
        project.good(&["run", "--until-idle"]);
    };
    project.good(&["migrate", "--snapshot", "orders"]);
    is_refused_until_a_relay_runs("the snapshot of the table orders is unfinished");
    for (migration, table) in [
        ("DROP TABLE orders; CREATE TABLE orders (id INTEGER PRIMARY KEY, user_id INTEGER, total INTEGER)", "orders"),
        ("CREATE TABLE later (id INTEGER PRIMARY KEY); INSERT INTO later VALUES (1)", "later"),
        ("DROP TABLE later", "later"),
    ] {
        project.execute("app.db", migration);
        is_refused_until_a_relay_runs(&format!("the capture of the table {table} is interrupted"));
    }
    project.good(&["replicate", "--cutover"]);
}

#[test]
fn a_target_that_was_written_after_the_cutover_is_not_called_up_to_date() {
    for (first, remedy) in [(&[][..], "--repair"), (&["--overwrite"], "an empty database")] {
        let project = site(SHOP);
        replicate(&project, 0, &[first, &["--until-idle"]].concat());
        replicate(&project, 0, &["--cutover"]);
        replicate(&project, 0, &["--until-idle"]);
        project.execute("copy.db", "UPDATE orders SET total = 0");
        has(&replicate(&project, 1, &["--overwrite", "--until-idle"]), &["not up to date", "orders", remedy]);
        for flags in [&["--cutover", "--dry-run"][..], &["--cutover"]] {
            let output = replicate(&project, 1, flags);
            has(&output, &["since an earlier cutover: orders"]);
            assert!(!output.contains("start the application"), "{output}");
        }
        assert_eq!(query(&project, "copy.db", "SELECT sum(total) FROM orders"), "0");
        if first.is_empty() {
            replicate(&project, 0, &["--overwrite", "--repair"]);
            replicate(&project, 0, &["--cutover"]);
            assert_eq!(query(&project, "copy.db", "SELECT sum(total) FROM orders"), "5119");
        }
    }
}

const KEYLESS: &str = "CREATE TABLE log (line TEXT); CREATE TABLE tags (name TEXT UNIQUE);
    INSERT INTO log VALUES ('old'); INSERT INTO tags VALUES ('old');";

#[test]
fn after_a_cutover_overwrite_replaces_only_the_rows_that_were_asked_for() {
    let project = site(&format!("{SHOP} {KEYLESS} UPDATE users SET password = NULL"));
    replicate(&project, 0, &["--until-idle"]);
    replicate(&project, 0, &["--cutover"]);
    let writes =
        "INSERT INTO log VALUES ('new'); INSERT INTO tags VALUES ('new'); INSERT INTO users VALUES (3, 'new', '')";
    project.execute("copy.db", writes);
    let counts = || {
        query(
            &project,
            "copy.db",
            "SELECT (SELECT count(*) FROM log), (SELECT count(*) FROM tags), count(*) FROM users",
        )
    };
    for (sql, flags) in [
        ("", &["--until-idle"][..]),
        ("VACUUM; VACUUM", &["--until-idle"]),
        ("CREATE TABLE scratch (x); DROP TABLE scratch", &["--until-idle", "--type", "orders.total=numeric"]),
    ] {
        project.execute("app.db", sql);
        has(&replicate(&project, 1, &[flags, &["--overwrite"]].concat()), &["since the cutover: log, tags, users"]);
        assert_eq!(counts(), "2|2|3", "{sql} {flags:?}");
    }
    let total = "SELECT lower(type) FROM pragma_table_info('orders') WHERE name = 'total'";
    assert_eq!(query(&project, "copy.db", total), "numeric");
    replicate(&project, 0, &["--repair", "--overwrite"]);
    assert_eq!(counts(), "1|1|2");
}

#[test]
fn a_vacuum_after_the_cutover_is_not_a_change_but_a_rebuild_is() {
    let project = site(KEYLESS);
    replicate(&project, 0, &["--until-idle"]);
    replicate(&project, 0, &["--cutover"]);
    for flag in ["--cutover", "--until-idle"] {
        project.execute("app.db", "VACUUM");
        replicate(&project, 0, &[flag]);
    }
    project.execute("app.db", "DROP TABLE log; CREATE TABLE log (line TEXT)");
    has(
        &replicate(&project, 1, &["--cutover", "--overwrite"]),
        &["log has changed in the source", "--repair --overwrite"],
    );
    assert_eq!(query(&project, "copy.db", "SELECT line FROM log"), "old");
}

#[test]
fn status_does_not_ask_to_restart_a_replica_that_was_cut_over() {
    let project = site(SHOP);
    replicate(&project, 0, &["--until-idle"]);
    replicate(&project, 0, &["--cutover"]);
    for command in ["status", "doctor"] {
        let output = project.litepost(&[command, "--database", "app.db"]).stdout;
        has(&output, &["was cut over"]);
        assert!(!output.contains("start it again") && !output.contains("following"), "{output}");
    }
    assert_eq!(project.json(&["status", "--database", "app.db"])["destinations"][0]["cut_over"], true);
}

#[test]
fn a_declared_replica_is_shown_as_cut_over_and_can_be_overwritten() {
    let project = site(SHOP);
    let config =
        "[app.shop]\ndatabase = 'app.db'\n[app.shop.replica.copy]\ntype = 'sqlite'\nconnection.path = 'copy.db'\n";
    project.configure(config);
    let command = |flags: &[&'static str]| [&["replicate", "--config", "litepost.toml"], flags].concat();
    for flag in ["--exclude=users.password", "--tables=users", "--type=users.id=text", "--round", "--drop-removed"] {
        has(&project.litepost(&command(&["--until-idle", flag])).stderr, &["cannot be used with"]);
    }
    project.good(&command(&["--until-idle"]));
    project.good(&command(&["--cutover"]));
    let mut with_dashboard = project.command(&command(&["--admin", "127.0.0.1:0"]));
    with_dashboard.env("LOG_LEVEL", "info");
    let mut running = Relay::spawn(with_dashboard);
    let (_, page) = running.get("/");
    assert!(page.contains(">cut over<") && !page.contains(">following<"), "{page}");
    drop(running);

    project.execute("copy.db", "UPDATE orders SET total = 0");
    has(&project.bad(1, &command(&["--repair"])), &["the application owns"]);
    has(&project.bad(1, &command(&["--until-idle", "--overwrite"])), &["only with --repair or --cutover"]);
    project.good(&command(&["--repair", "--overwrite"]));
    project.good(&command(&["--cutover"]));
    assert_eq!(query(&project, "copy.db", "SELECT sum(total) FROM orders"), "5119");
}

#[test]
fn a_column_of_the_applications_table_is_never_dropped() {
    let project = site(SHOP);
    project.execute("copy.db", "CREATE TABLE orders (id INTEGER PRIMARY KEY, user_id INTEGER, total INTEGER)");
    replicate(&project, 0, &["--until-idle"]);
    project.execute("app.db", "ALTER TABLE orders DROP COLUMN total");
    replicate(&project, 0, &["--until-idle", "--drop-removed"]);
    assert_eq!(query(&project, "copy.db", "SELECT total FROM orders"), "4999\n120");
}

#[test]
fn a_removal_says_how_to_use_the_target_again() {
    let project = site(SHOP);
    replicate(&project, 0, &["--until-idle"]);
    has(&replicate(&project, 0, &["--remove"]), &["--overwrite"]);
    has(&replicate(&project, 1, &["--until-idle"]), &["before a --remove"]);
    replicate(&project, 0, &["--until-idle", "--overwrite"]);
}

#[test]
fn a_table_that_must_be_copied_again_is_not_a_difference() {
    let project = site(&format!("{SHOP} CREATE TABLE log (line TEXT); INSERT INTO log VALUES ('a')"));
    replicate(&project, 0, &["--until-idle"]);
    project.execute("app.db", "VACUUM");
    let output = replicate(&project, 1, &["--verify"]);
    has(&output, &["incomplete comparison in 2 tables with 4 rows", "--until-idle"]);
    assert!(!output.contains("differ"), "{output}");
    replicate(&project, 0, &["--until-idle"]);
    replicate(&project, 0, &["--verify"]);
}

#[test]
fn a_lost_race_for_the_target_is_retried_only_beside_a_relay() {
    let project = site(SHOP);
    replicate(&project, 0, &["--until-idle"]);
    // To the cutover, this looks as if another process had always written first.
    project.execute("copy.db", "CREATE TRIGGER rival BEFORE UPDATE ON litepost_ledger BEGIN SELECT RAISE(IGNORE); END");

    for (owner, is_retried) in [("NULL", false), ("'a relay that has just failed'", true)] {
        project.execute("app.db", &format!("UPDATE litepost_cursor SET owner = {owner}, state = 'open'"));
        let output = replicate(&project, 1, &["--cutover"]);
        has(&output, &["another process has written", "repeat the command"]);
        assert_eq!(output.contains("trying again"), is_retried, "{output}");
        project.execute("app.db", "UPDATE users SET password = 'still writable'");
    }
}

#[cfg(feature = "failpoints")]
mod interrupted {
    use super::*;

    /// A replica whose cutover was killed after its comparison, and whose target has a new order since.
    fn written_after_a_kill(extra_tables: &str) -> Project {
        let project = site(&format!("{SHOP} {extra_tables}"));
        replicate(&project, 0, &["--until-idle"]);
        has(&replicate(&project, 1, &["--cutover", "--keep-target"]), &["none has begun"]);

        let mut cutover = project.command(&["replicate", "app.db", "copy.db", "--cutover"]);
        assert!(
            !cutover.env("LITEPOST_FAILPOINT", "cutover.after-comparison=abort").output().unwrap().status.success()
        );
        project.execute("copy.db", "INSERT INTO orders VALUES (12, 1, 1)");
        project
    }

    #[test]
    fn every_hint_warns_of_a_repair_also_behind_a_released_fence() {
        for record in ["'\"unfinished\"'", "'true'"] {
            let project = written_after_a_kill("");
            project.execute(
                "app.db",
                &format!("UPDATE litepost_meta SET value = {record} WHERE name GLOB 'replica_fence:*'"),
            );
            let status = || project.json(&["status", "--database", "app.db"])["destinations"][0].clone();
            assert_eq!(status()["cut_over"] == true, record == "'true'");

            for flags in [&["--verify"][..], &["--repair", "--dry-run"], &["--until-idle"], &["--cutover"]] {
                has(&replicate(&project, 1, flags), &["--cutover --keep-target", "deletes or undoes everything"]);
            }
            has(
                &replicate(&project, 0, &["--cutover", "--keep-target", "--dry-run"]),
                &["0 missing, 0 changed, 1 extra"],
            );
            assert_eq!(status()["cutover_unfinished"], true);

            has(&replicate(&project, 0, &["--cutover", "--keep-target"]), &["0 missing, 0 changed, 1 extra"]);
            assert_eq!(status()["cut_over"], true);
            assert_eq!(query(&project, "copy.db", "SELECT count(*) FROM orders"), "3");
        }
    }

    #[test]
    fn a_repeat_copies_no_table_over_the_applications_writes() {
        let project = written_after_a_kill(KEYLESS);
        project.execute("copy.db", "UPDATE log SET line = 'new'");
        project.execute("app.db", "VACUUM");

        has(&replicate(&project, 1, &["--verify"]), &["--cutover --keep-target"]);
        has(&replicate(&project, 1, &["--cutover"]), &["must be copied again", "--cutover --keep-target"]);
        has(&replicate(&project, 0, &["--cutover", "--keep-target"]), &["log: 1 missing, 0 changed, 1 extra"]);
        assert_eq!(query(&project, "copy.db", "SELECT * FROM log"), "new");
    }

    #[test]
    fn the_dashboard_of_any_relay_says_that_the_target_is_not_ready() {
        let project = written_after_a_kill("");
        project.configure(
            "[app.shop]\ndatabase = 'app.db'\n[app.shop.sink.file]\ntype = 'file'\nconnection.path = 'out.jsonl'",
        );
        let mut relay = project.start(&["run", "--admin", "127.0.0.1:0"]);
        has(&relay.get("/").1, &["the target is not ready", "repeat the same command"]);

        replicate(&project, 0, &["--cutover", "--keep-target"]);
        relay.until("the warning has gone", |relay| !relay.get("/").1.contains("the target is not ready"));
    }
}
