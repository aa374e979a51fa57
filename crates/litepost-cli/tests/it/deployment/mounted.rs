//! A container that mounts only the database file, and so has a -wal and -shm of its own.

use std::process::Command;

use litepost_testkit::until;
use rusqlite::Connection;

use crate::daemon::{Daemon, log_of, terminate};
use crate::support::{Answer, Place};

const MOUNT: &str = "mount --bind ../shop.db shop.db; exec \"$0\" \"$@\"";
const CONFIG: &str =
    "[app.shop]\ndatabase = 'shop.db'\n[app.shop.sink.audit]\ntype = 'file'\nconnection = { path = 'audit.jsonl' }\n";
const ENQUEUE: [&str; 4] = ["enqueue", "--topic=orders", "--payload=placed", "--database=shop.db"];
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

fn contained(place: &Place, arguments: &[&str]) -> Command {
    let mut command = Command::new("unshare");
    command.args(["--map-root-user", "--mount", "sh", "-ec", MOUNT, env!("CARGO_BIN_EXE_litepost")]);
    command.args(arguments).current_dir(place.path("container")).env_clear().env("PATH", "/usr/bin:/bin");
    command
}

fn answer(place: &Place, arguments: &[&str]) -> Answer {
    Answer::of(contained(place, arguments).output().unwrap())
}

fn delivered(place: &Place) -> usize {
    std::fs::read_to_string(place.path("container/audit.jsonl")).unwrap_or_default().lines().count()
}

/// A relay in the container that has delivered the first event, and so has written to its WAL.
fn relay(place: &Place) -> Daemon {
    let relay = Daemon::spawn(place, contained(place, &["run", "--admin=127.0.0.1:0"]), None);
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
fn every_command_refuses_while_the_application_is_connected() {
    let place = shop();
    let application = ordering(&place);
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
    drop(application);
    assert_intact(&place);
}

#[test]
fn a_relay_stops_for_an_application_that_connects_later_or_briefly() {
    for stays in [true, false] {
        let place = shop();
        let relay = relay(&place);
        let application = Some(ordering(&place)).filter(|_| stays);
        until("the relay refuses the database", || log_of(&place).contains("cannot be used"));
        until("the relay is not ready", || relay.get("/ready").starts_with("HTTP/1.1 503"));
        drop(application);
        stop(relay);
        let restarted = answer(&place, &["run", "--until-idle"]);
        assert!(restarted.code == 1 && restarted.says(HINT), "{restarted:#?}");
        assert_intact(&place);
    }
}

#[test]
fn a_relay_that_is_stopped_right_after_a_brief_connection_does_not_checkpoint() {
    let place = shop();
    let relay = relay(&place);
    drop(ordering(&place));
    stop(relay);
    assert_intact(&place);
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
    assert_eq!(answer(&place, &ENQUEUE).code, 0);
    assert_eq!(answer(&place, &["run", "--until-idle"]).code, 0);
    assert_eq!(delivered(&place), 5);
}

#[test]
fn a_relay_outside_refuses_a_database_that_is_in_use_in_the_container() {
    let place = shop();
    let _inside = relay(&place);
    let refused = place.litepost(&["run", "--until-idle"]);
    assert!(refused.code == 1 && refused.says(HINT), "{refused:#?}");
}

#[test]
fn doctor_and_check_warn_while_no_application_is_connected() {
    let place = shop();
    for arguments in [&["doctor"][..], &["check", "--connect", "--strict"]] {
        let answer = answer(&place, arguments);
        assert!(answer.code == 1 && answer.says("mounted without its directory"), "{answer:#?}");
    }
}
