//! A container that mounts only the database file, and so has a -wal and -shm of its own.

use std::io::Read as _;
use std::process::{Command, Stdio};

use litepost_testkit::until;
use rusqlite::Connection;
use rusqlite::config::DbConfig;

use crate::daemon::{Daemon, log_of, terminate};
use crate::support::{Answer, Place};

const MOUNT: &str = "mount --bind ../shop.db shop.db; exec \"$0\" \"$@\"";
const CONFIG: &str =
    "[app.shop]\ndatabase = 'shop.db'\n[app.shop.sink.audit]\ntype = 'file'\nconnection = { path = 'audit.jsonl' }\n";
const ENQUEUE: [&str; 4] = ["enqueue", "--topic=orders", "--payload=placed", "--database=shop.db"];
const ALLOW: &str = "LITEPOST_ALLOW_FILE_MOUNT";
const HINT: &str = "mount the database's directory";

/// A database with one pending event, and a directory for the container.
fn shop() -> Place {
    let place = Place::new();
    place.write("litepost.toml", CONFIG);
    place.write("container/litepost.toml", CONFIG);
    place.write("container/shop.db", "");
    let application = Connection::open(place.path("shop.db")).unwrap();
    application.execute_batch("PRAGMA journal_mode = WAL; CREATE TABLE orders (note)").unwrap();
    place.good(&["migrate"]);
    place.good(&ENQUEUE);
    place
}

fn in_namespace(place: &Place, script: &str) -> Command {
    let mut command = Command::new("unshare");
    command.args(["--map-root-user", "--mount", "sh", "-ec", script, env!("CARGO_BIN_EXE_litepost")]);
    command.current_dir(place.path("container")).env_clear().env("PATH", "/usr/bin:/bin");
    command
}

fn contained(place: &Place, arguments: &[&str]) -> Command {
    let mut command = in_namespace(place, MOUNT);
    command.args(arguments);
    command
}

fn answer(place: &Place, arguments: &[&str]) -> Answer {
    Answer::of(contained(place, arguments).output().unwrap())
}

fn delivered(place: &Place) -> usize {
    std::fs::read_to_string(place.path("container/audit.jsonl")).unwrap_or_default().lines().count()
}

/// A relay that is allowed in the container and has delivered the first event, and so has written to its WAL.
fn relay(place: &Place) -> Daemon {
    let mut command = contained(place, &["run", "--admin=127.0.0.1:0"]);
    command.env(ALLOW, "1");
    let relay = Daemon::spawn(place, command, None);
    until("the first event is delivered", || delivered(place) == 1);
    relay
}

fn stop(mut relay: Daemon) {
    terminate(&relay.child);
    relay.child.wait().unwrap();
}

/// The application outside the container, after it has written 300 orders.
fn ordering(place: &Place) -> Connection {
    let application = Connection::open(place.path("shop.db")).unwrap();
    let orders = "WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < 300)
        INSERT INTO orders SELECT zeroblob(500) FROM n";
    application.execute_batch(orders).unwrap();
    application
}

fn assert_intact(place: &Place) {
    let application = Connection::open(place.path("shop.db")).unwrap();
    let sql =
        "SELECT (SELECT count(*) FROM orders), (SELECT count(*) FROM litepost_cursor), * FROM pragma_integrity_check";
    let found = application.query_row(sql, [], |row| <(i64, i64, String)>::try_from(row));
    assert_eq!(found, Ok((300, 0, "ok".to_owned())), "all orders, and nothing from the relay's WAL");
}

#[test]
fn every_command_refuses_although_the_application_has_disconnected() {
    let place = shop();
    // Like an application that was killed, it leaves its commits in its -wal.
    let application = ordering(&place);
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
        let answer = answer(&place, arguments);
        assert!(answer.code == 1 && answer.says("different -wal"), "{arguments:?}: {answer:#?}");
        assert!(answer.says(HINT), "{arguments:?}: {answer:#?}");
    }
    assert!(!place.path("container/shop.db-wal").exists());
    assert_intact(&place);
}

#[test]
fn a_relay_stops_for_an_application_that_connects_later() {
    let place = shop();
    let relay = relay(&place);
    let application = ordering(&place);
    until("the relay refuses the database", || log_of(&place).contains("cannot be used"));
    until("the relay is not ready", || relay.get("/ready").starts_with("HTTP/1.1 503"));
    drop(application);
    stop(relay);
    let restarted = Answer::of(contained(&place, &["run", "--until-idle"]).env(ALLOW, "1").output().unwrap());
    assert!(restarted.code == 1 && restarted.says(HINT), "{restarted:#?}");
    assert_intact(&place);
}

#[test]
fn a_relay_stops_when_a_brief_connection_switches_to_wal_mode() {
    let place = shop();
    let switch = |mode| Connection::open(place.path("shop.db")).unwrap().pragma_update(None, "journal_mode", mode);
    switch("DELETE").unwrap();
    assert!(answer(&place, &["doctor"]).says("mounted without its directory"));
    let _relay = Daemon::spawn(&place, contained(&place, &["run", "--admin=127.0.0.1:0"]), None);
    until("the first event is delivered", || delivered(&place) == 1);
    until("the mode is changed", || switch("WAL").is_ok());
    until("the relay refuses the database", || log_of(&place).contains("cannot be used"));
}

#[test]
fn a_mounted_wal_and_shm_are_used_until_the_application_deletes_them() {
    let place = shop();
    let application = ordering(&place);
    application.set_db_config(DbConfig::SQLITE_DBCONFIG_NO_CKPT_ON_CLOSE, true).unwrap();
    drop(application);
    let script = "for f in shop.db shop.db-wal shop.db-shm; do touch $f; mount --bind ../$f $f; done
        \"$0\" run --until-idle; rm ../shop.db-wal ../shop.db-shm; exec \"$0\" status";
    let refused = Answer::of(in_namespace(&place, script).output().unwrap());
    assert!(delivered(&place) == 1 && refused.code == 1 && refused.says(HINT), "{refused:#?}");
}

#[test]
fn programs_in_the_same_container_keep_working() {
    let place = shop();
    let relay = relay(&place);
    for events in 2..=4 {
        assert_eq!(answer(&place, &ENQUEUE).code, 0);
        until("the event is delivered", || delivered(&place) == events);
    }
    assert_eq!(answer(&place, &["status"]).code, 0);
    stop(relay);
}

#[test]
fn a_relay_outside_refuses_a_database_that_is_in_use_in_the_container() {
    let place = shop();
    let _inside = relay(&place);
    let refused = place.litepost(&["run", "--until-idle"]);
    assert!(refused.code == 1 && refused.says(HINT), "{refused:#?}");
}

#[test]
fn a_recorded_conflict_stays_until_an_operator_removes_it() {
    let place = shop();
    let marker = place.write("shop.db-wal-conflict", "");
    for arguments in [&["status"][..], &["doctor"], &["run", "--until-idle"]] {
        let answer = place.litepost(arguments);
        assert!(answer.code == 1 && answer.says("shop.db-wal-conflict"), "{arguments:?}: {answer:#?}");
    }
    std::fs::remove_file(marker).unwrap();
    place.good(&["run", "--until-idle"]);
}

#[test]
fn a_relay_outside_refuses_a_database_that_an_idle_container_can_write_without_its_wal() {
    for (mounts, code) in [
        ("mount --bind ../shop.db shop.db", 1),
        ("mount --bind -o ro ../shop.db shop.db", 0),
        ("mount --bind .. .", 0),
        ("mount --bind ../shop.db ../shop.db", 0),
    ] {
        let place = shop();
        let mut container = in_namespace(&place, &format!("{mounts}; echo mounted; exec cat"));
        let mut container = container.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
        container.stdout.as_mut().unwrap().read_exact(&mut [0]).unwrap();
        let ended = place.litepost(&["run", "--until-idle"]);
        assert!(ended.code == code && ended.says(HINT) == (code == 1), "{mounts}: {ended:#?}");
        container.wait().unwrap();
        place.good(&["run", "--until-idle"]);
    }
}

/// Has the lock of a script that waits for `locking_mode = EXCLUSIVE`: one on the database, and none on the -shm.
fn waiting_script(place: &Place) -> Connection {
    let script = Connection::open(place.path("shop.db")).unwrap();
    script.busy_timeout(std::time::Duration::ZERO).unwrap();
    script.execute_batch("PRAGMA locking_mode = EXCLUSIVE; DELETE FROM orders").unwrap_err();
    script
}

#[test]
fn a_lock_is_a_conflict_only_if_its_holder_may_have_another_wal() {
    for doubt in ["none", "a second link", "a deleted -wal", "an unseen holder"] {
        let place = shop();
        let flags = if doubt == "an unseen holder" { "--pid --kill-child --mount-proc" } else { "" };
        let command = in_namespace(&place, &format!("cd ..; exec unshare {flags} \"$0\" run --admin=127.0.0.1:0"));
        let _relay = Daemon::spawn(&place, command, None);
        let lines = || std::fs::read_to_string(place.path("audit.jsonl")).unwrap_or_default().lines().count();
        until("the first event is delivered", || lines() == 1);
        let (script, marker) = (waiting_script(&place), place.path("shop.db-wal-conflict"));
        match doubt {
            "a second link" => std::fs::hard_link(place.path("shop.db"), place.path("link.db")).unwrap(),
            "a deleted -wal" => std::fs::remove_file(place.path("shop.db-wal")).unwrap(),
            _ => {}
        }
        if doubt == "none" {
            // The relay checks every second, and needs another one to confirm a conflict.
            std::thread::sleep(std::time::Duration::from_secs(4));
            drop(script);
            assert!(!marker.exists());
            place.good(&ENQUEUE);
            until("the second event is delivered", || lines() == 2);
        } else {
            until(doubt, || marker.exists());
        }
    }
}

#[test]
fn a_harmless_lock_refuses_a_command_only_while_it_is_held() {
    let place = shop();
    let relay = Daemon::start(&place, &["--admin=127.0.0.1:0"], &[], None);
    until("the relay has written to the -wal", || place.path("audit.jsonl").exists());
    let script = waiting_script(&place);
    drop(relay);
    assert!(place.bad(1, &ENQUEUE).contains("different -wal"));
    drop(script);
    place.good(&ENQUEUE);
}
