//! `litepost check --connect` exits with 1, and says why, whenever `litepost run` would deliver nothing.

use std::os::unix::fs::PermissionsExt;

use litepost_testkit::cli::Project;

use crate::recovery::{self, applied, configure, run, target, write};

/// Two events are delivered, one is pending, and the check passes.
fn delivering() -> Project {
    let project = recovery::shop("");
    write(&project, &[("a", 1), ("b", 2)]);
    run(&project);
    write(&project, &[("c", 3)]);
    project.good(&["check", "--connect"]);
    project
}

/// Deletes events as somebody would who goes around the trigger.
fn delete(project: &Project, which: &str) {
    let connection = project.database("shop.db");
    let sql = "SELECT sql FROM sqlite_schema WHERE name = 'litepost_outbox_delete'";
    let trigger: String = connection.query_row(sql, [], |row| row.get(0)).unwrap();
    let script = format!("DROP TRIGGER litepost_outbox_delete; DELETE FROM litepost_outbox WHERE {which}; {trigger}");
    connection.execute_batch(&script).unwrap();
}

#[track_caller]
fn assert_both_fail(project: &Project, why: &str) {
    let check = project.litepost(&["check", "--connect"]);
    let says_why = check.stdout.lines().any(|line| line.contains("broken: ") && line.contains(why));
    assert!(check.code == 1 && says_why, "{why}: {check:#?}");
    let before = applied(project);
    let run = project.litepost(&["run", "--until-idle", "--timeout", "3"]);
    assert_ne!(run.code, 0, "{why}: {run:#?}");
    assert_eq!(applied(project), before, "{why}");
}

#[track_caller]
fn assert_both_pass(project: &Project) {
    project.good(&["check", "--connect"]);
    project.good(&["run", "--until-idle"]);
    project.good(&["check", "--connect"]);
}

#[test]
fn a_copied_database() {
    let project = delivering();
    project.good(&["backup", "--database", "shop.db", "backup.db"]);
    for name in ["shop.db-wal", "shop.db-shm"] {
        let _ = std::fs::remove_file(project.path(name));
    }
    std::fs::rename(project.path("backup.db"), project.path("shop.db")).unwrap();
    assert_both_fail(&project, "copy");
    project.good(&["adopt", "--database", "shop.db"]);
    assert_both_pass(&project);
}

#[test]
fn a_gap_in_the_log_until_it_is_accepted() {
    let project = delivering();
    write(&project, &[("d", 4)]);
    delete(&project, "seq = 3");
    assert_both_fail(&project, "events 3 to 3 are missing");
    project.good(&["skip", "shop.copy", "--hole"]);
    assert_both_pass(&project);
}

#[test]
fn a_log_that_ends_before_its_cursor() {
    let project = delivering();
    delete(&project, "seq > 1");
    assert_both_fail(&project, "has settled event 2, but the log ends at 1");
}

#[test]
fn a_target_may_be_created_unless_it_has_confirmed_events() {
    for (project, code) in [(recovery::shop(""), 0), (delivering(), 1)] {
        let config = project.read("litepost.toml");
        project.configure(&config.replace("'copy.db'", "'new.db', create = true"));
        let check = project.litepost(&["check", "--connect"]);
        assert_eq!(check.code, code, "{check:#?}");
    }
}

#[test]
fn a_paused_destination() {
    let project = delivering();
    project.good(&["pause", "shop.copy"]);
    assert_both_fail(&project, "shop.copy is paused");
}

#[test]
fn a_database_that_is_missing_or_has_no_tables_and_a_configuration_without_destinations() {
    let project = recovery::shop("");
    std::fs::remove_file(project.path("shop.db")).unwrap();
    assert_both_fail(&project, "shop.db");
    project.execute("shop.db", "CREATE TABLE orders (id)");
    assert_both_fail(&project, "litepost");
    project.good(&["check"]);
    project.good(&["migrate"]);
    project.configure("[app.shop]\ndatabase = 'shop.db'\n");
    assert_both_fail(&project, "no destination");
}

#[test]
fn a_database_that_cannot_be_written() {
    let project = delivering();
    std::fs::set_permissions(project.path("shop.db"), PermissionsExt::from_mode(0o444)).unwrap();
    let answer = project.unprivileged(&["check", "--connect"]);
    assert!(answer.code == 1 && answer.stdout.contains("shop.db cannot be written"), "{answer:#?}");
}

mod system {
    use super::*;

    #[test]
    fn a_redis_that_has_lost_confirmed_events() {
        let (project, server) = (Project::new(), litepost_testkit::servers::Redis::start());
        let sink = format!("type = 'redis'\nconnection = {{ url = '{}', stream = 'orders' }}", server.url());
        project.configure(&format!("[app.shop]\ndatabase = 'shop.db'\n[app.shop.sink.bus]\n{sink}\n"));
        project.good(&["migrate"]);
        let enqueue = ["enqueue", "--topic", "orders", "--payload", "{}"];
        project.good(&enqueue);
        assert_both_pass(&project);
        server.cli(&["FLUSHALL"]);
        project.good(&enqueue);
        let check = project.litepost(&["check", "--connect"]);
        assert!(check.code == 1 && check.stdout.contains("the server has lost data"), "{check:#?}");
        project.bad(1, &["run", "--until-idle", "--timeout", "3"]);
        assert_eq!(server.cli(&["EXISTS", "orders"]), "0");
    }

    #[test]
    fn a_ledger_that_disagrees_with_the_file() {
        for (change, why) in [
            ("UPDATE litepost_ledger SET seq = 9", "has applied event 9"),
            ("UPDATE litepost_ledger SET last_hash = 'other'", "a different event"),
            ("DELETE FROM litepost_ledger", "its ledger is at 0"),
            ("UPDATE litepost_ledger SET lanes = 4", "written with lanes = 4"),
            ("INSERT INTO litepost_ledger SELECT * FROM later", "a newer lane assignment"),
        ] {
            let project = delivering();
            target(&project, "CREATE TABLE later AS SELECT * FROM litepost_ledger; UPDATE later SET generation = 5");
            target(&project, change);
            assert_both_fail(&project, why);
        }
    }

    #[test]
    fn a_change_of_lanes_is_no_obstacle_and_one_of_ordering_is_while_keys_are_blocked() {
        let project = delivering();
        for keys in ["lanes = 3", "priority = ['urgent']", ""] {
            configure(&project, keys);
            assert_both_pass(&project);
        }
        project.good(&["pause", "shop.copy", "--key", "d"]);
        write(&project, &[("d", 4)]);
        run(&project);
        write(&project, &[("e", 5)]);
        configure(&project, "ordering = 'strict'");
        assert_both_fail(&project, "are blocked by a failed or paused event");
    }
}
