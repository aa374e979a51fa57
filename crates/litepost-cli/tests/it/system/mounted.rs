//! A container that mounts only the database file, and so has a -wal and -shm of its own.

use std::io::Read as _;
use std::process::{Command, Stdio};

use litepost_testkit::cli::{Answer, Project, Relay};
use rusqlite::Connection;
use rusqlite::config::DbConfig;

const MOUNT: &str = "mount --bind ../shop.db shop.db; exec \"$0\" \"$@\"";
const CONFIG: &str =
    "[app.shop]\ndatabase = 'shop.db'\n[app.shop.sink.audit]\ntype = 'file'\nconnection = { path = 'audit.jsonl' }\n";
const ENQUEUE: [&str; 4] = ["enqueue", "--topic=orders", "--payload=placed", "--database=shop.db"];
const ALLOW: &str = "LITEPOST_ALLOW_FILE_MOUNT";
const HINT: &str = "mount the database's directory";

/// A database with one pending event, and a directory for the container.
fn project_with_container() -> Project {
    let project = Project::with_config(CONFIG);
    project.write("container/litepost.toml", CONFIG);
    project.write("container/shop.db", "");
    let application = project.database("shop.db");
    application.execute_batch("PRAGMA journal_mode = WAL; CREATE TABLE orders (note)").unwrap();
    project.good(&["migrate"]);
    project.good(&ENQUEUE);
    project
}

fn in_namespace(project: &Project, script: &str) -> Command {
    let mut command = Command::new("unshare");
    command.args(["--map-root-user", "--mount", "sh", "-ec", script, env!("CARGO_BIN_EXE_litepost")]);
    command.current_dir(project.path("container")).env_clear().env("PATH", "/usr/bin:/bin");
    command
}

fn contained(project: &Project, arguments: &[&str]) -> Command {
    let mut command = in_namespace(project, MOUNT);
    command.args(arguments);
    command
}

fn answer(project: &Project, arguments: &[&str]) -> Answer {
    Answer::of(contained(project, arguments).output().unwrap())
}

fn delivered(project: &Project) -> usize {
    project.read("container/audit.jsonl").lines().count()
}

/// A relay that is allowed in the container and has delivered the first event, and so has written to its WAL.
fn relay(project: &Project) -> Relay {
    let mut command = contained(project, &["run", "--admin=127.0.0.1:0"]);
    command.env(ALLOW, "1");
    let mut relay = Relay::spawn(command).listening();
    relay.until("the first event is delivered", |_| delivered(project) == 1);
    relay
}

/// The application outside the container, after it has written 300 orders.
fn ordering(project: &Project) -> Connection {
    let application = project.database("shop.db");
    let orders = "WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < 300)
        INSERT INTO orders SELECT zeroblob(500) FROM n";
    application.execute_batch(orders).unwrap();
    application
}

fn assert_intact(project: &Project) {
    let application = project.database("shop.db");
    let sql =
        "SELECT (SELECT count(*) FROM orders), (SELECT count(*) FROM litepost_cursor), * FROM pragma_integrity_check";
    let found = application.query_row(sql, [], |row| <(i64, i64, String)>::try_from(row));
    assert_eq!(found, Ok((300, 0, "ok".to_owned())), "all orders, and nothing from the relay's WAL");
}

#[test]
fn every_command_refuses_although_the_application_has_disconnected() {
    let project = project_with_container();
    // Like an application that was killed, it leaves its commits in its -wal.
    let application = ordering(&project);
    application.set_db_config(DbConfig::SQLITE_DBCONFIG_NO_CKPT_ON_CLOSE, true).unwrap();
    drop(application);
    for arguments in [
        &["run"][..],
        &["drain", "shop.audit"],
        &["doctor"],
        &["check"],
        &["status"],
        &["migrate"],
        &["prune"],
        &ENQUEUE,
    ] {
        let answer = answer(&project, arguments);
        assert!(answer.code == 1 && answer.says("different -wal"), "{arguments:?}: {answer:#?}");
        assert!(answer.says(HINT), "{arguments:?}: {answer:#?}");
    }
    assert!(!project.path("container/shop.db-wal").exists());
    assert_intact(&project);
}

#[test]
fn a_relay_stops_for_an_application_that_connects_later() {
    let project = project_with_container();
    let mut relay = relay(&project);
    let application = ordering(&project);
    relay.until_logged("cannot be used");
    relay.until("the relay is not ready", |relay| relay.get("/ready").0 == 503);
    drop(application);
    relay.terminate();
    let restarted = Answer::of(contained(&project, &["run", "--until-idle"]).env(ALLOW, "1").output().unwrap());
    assert!(restarted.code == 1 && restarted.says(HINT), "{restarted:#?}");
    assert_intact(&project);
}

#[test]
fn a_relay_stops_when_a_brief_connection_switches_to_wal_mode() {
    let project = project_with_container();
    let switch = |mode| project.database("shop.db").pragma_update(None, "journal_mode", mode);
    switch("DELETE").unwrap();
    assert!(answer(&project, &["doctor"]).says("mounted without its directory"));
    let mut relay = Relay::spawn(contained(&project, &["run", "--admin=127.0.0.1:0"])).listening();
    relay.until("the first event is delivered", |_| delivered(&project) == 1);
    relay.until("the mode is changed", |_| switch("WAL").is_ok());
    relay.until_logged("cannot be used");
}

#[test]
fn a_mounted_wal_and_shm_are_used_until_the_application_deletes_them() {
    let project = project_with_container();
    let application = ordering(&project);
    application.set_db_config(DbConfig::SQLITE_DBCONFIG_NO_CKPT_ON_CLOSE, true).unwrap();
    drop(application);
    let script = "for f in shop.db shop.db-wal shop.db-shm; do touch $f; mount --bind ../$f $f; done
        \"$0\" run --until-idle; rm ../shop.db-wal ../shop.db-shm; exec \"$0\" status";
    let refused = Answer::of(in_namespace(&project, script).output().unwrap());
    assert!(delivered(&project) == 1 && refused.code == 1 && refused.says(HINT), "{refused:#?}");
}

#[test]
fn programs_in_the_same_container_keep_working() {
    let project = project_with_container();
    let mut relay = relay(&project);
    for events in 2..=4 {
        assert_eq!(answer(&project, &ENQUEUE).code, 0);
        relay.until("the event is delivered", |_| delivered(&project) == events);
    }
    assert_eq!(answer(&project, &["status"]).code, 0);
    relay.terminate();
}

#[test]
fn a_relay_outside_refuses_a_database_that_is_in_use_in_the_container() {
    let project = project_with_container();
    let _inside = relay(&project);
    let refused = project.litepost(&["run", "--until-idle"]);
    assert!(refused.code == 1 && refused.says(HINT), "{refused:#?}");
}

#[test]
fn a_recorded_conflict_stays_until_an_operator_removes_it() {
    let project = project_with_container();
    let marker = project.write("shop.db-wal-conflict", "");
    for arguments in [&["status"][..], &["doctor"], &["run", "--until-idle"]] {
        let answer = project.litepost(arguments);
        assert!(answer.code == 1 && answer.says("shop.db-wal-conflict"), "{arguments:?}: {answer:#?}");
    }
    std::fs::remove_file(marker).unwrap();
    project.good(&["run", "--until-idle"]);
}

#[test]
fn a_relay_outside_refuses_a_database_that_an_idle_container_can_write_without_its_wal() {
    for (mounts, code) in [
        ("mount --bind ../shop.db shop.db", 1),
        ("mount --bind -o ro ../shop.db shop.db", 0),
        ("mount --bind .. .", 0),
        ("mount --bind ../shop.db ../shop.db", 0),
    ] {
        let project = project_with_container();
        let mut container = in_namespace(&project, &format!("{mounts}; echo mounted; exec cat"));
        let mut container = container.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
        container.stdout.as_mut().unwrap().read_exact(&mut [0]).unwrap();
        let ended = project.litepost(&["run", "--until-idle"]);
        assert!(ended.code == code && ended.says(HINT) == (code == 1), "{mounts}: {ended:#?}");
        container.wait().unwrap();
        project.good(&["run", "--until-idle"]);
    }
}

/// Has the lock of a script that waits for `locking_mode = EXCLUSIVE`: one on the database, and none on the -shm.
fn waiting_script(project: &Project) -> Connection {
    let script = project.database("shop.db");
    script.busy_timeout(std::time::Duration::ZERO).unwrap();
    script.execute_batch("PRAGMA locking_mode = EXCLUSIVE; DELETE FROM orders").unwrap_err();
    script
}

#[test]
fn a_lock_is_a_conflict_only_if_its_holder_may_have_another_wal() {
    for doubt in ["none", "a second link", "a deleted -wal", "an unseen holder"] {
        let project = project_with_container();
        let flags = if doubt == "an unseen holder" { "--pid --kill-child --mount-proc" } else { "" };
        let command = in_namespace(&project, &format!("cd ..; exec unshare {flags} \"$0\" run --admin=127.0.0.1:0"));
        let mut relay = Relay::spawn(command).listening();
        let lines = || project.read("audit.jsonl").lines().count();
        relay.until("the first event is delivered", |_| lines() == 1);
        let (script, marker) = (waiting_script(&project), project.path("shop.db-wal-conflict"));
        match doubt {
            "a second link" => std::fs::hard_link(project.path("shop.db"), project.path("link.db")).unwrap(),
            "a deleted -wal" => std::fs::remove_file(project.path("shop.db-wal")).unwrap(),
            _ => {}
        }
        if doubt == "none" {
            // The relay checks every second, and needs another one to confirm a conflict.
            std::thread::sleep(std::time::Duration::from_secs(4));
            drop(script);
            assert!(!marker.exists());
            project.good(&ENQUEUE);
            relay.until("the second event is delivered", |_| lines() == 2);
        } else {
            relay.until(doubt, |_| marker.exists());
        }
    }
}

#[test]
fn a_harmless_lock_refuses_a_command_only_while_it_is_held() {
    let project = project_with_container();
    let mut relay = project.relay();
    relay.until("the relay has written to the -wal", |_| project.path("audit.jsonl").exists());
    let script = waiting_script(&project);
    drop(relay);
    assert!(project.bad(1, &ENQUEUE).contains("different -wal"));
    drop(script);
    project.good(&ENQUEUE);
}
