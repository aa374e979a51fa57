//! Replication beside an application that uses deferred transactions.

use std::cell::RefCell;

use litepost::connection::{self, AccessMode};
use litepost::write_lock;
use rusqlite::Connection;
use rusqlite::trace::{TraceEvent, TraceEventCodes};

use crate::site::{Running, SHOP, execute, has, open, query};
use crate::support::Place;

/// A database with a rollback journal and a replica.
fn replicated() -> Place {
    let place = Place::new();
    execute(&place, "app.db", SHOP);
    place.good(&["replicate", "app.db", "copy.db", "--until-idle"]);
    place
}

/// The application, in a transaction that has read.
fn reading(place: &Place) -> Connection {
    let application = open(place, "app.db");
    application.execute_batch("BEGIN").unwrap();
    application.query_row("SELECT count(*) FROM users", [], |_| Ok(())).unwrap();
    application
}

thread_local! {
    /// The application, and whether the relay has asked for the lock.
    static APPLICATION: RefCell<Option<(Connection, bool)>> = const { RefCell::new(None) };
}

/// Lets the application write before the first statement that follows the relay's first `BEGIN`.
#[expect(clippy::needless_pass_by_value, reason = "the signature of a trace callback")]
fn interleave(event: TraceEvent<'_>) {
    let TraceEvent::Stmt(_, sql) = event else { return };
    match APPLICATION.take() {
        // A failure shows as a missing update.
        Some((application, true)) => {
            drop(application.execute_batch("UPDATE users SET name = 'eve' WHERE id = 1; COMMIT"));
        }
        Some((application, false)) => APPLICATION.set(Some((application, sql.starts_with("BEGIN")))),
        None => {}
    }
}

#[test]
fn a_transaction_that_has_read_can_write_while_the_relay_wants_the_lock() {
    let place = replicated();
    APPLICATION.set(Some((reading(&place), false)));
    let mut relay = connection::open(place.path("app.db"), AccessMode::ReadWrite).unwrap();
    relay.trace_v2(TraceEventCodes::SQLITE_TRACE_STMT, Some(interleave)).unwrap();

    let tx = write_lock::begin(&relay).unwrap();
    tx.execute_batch("INSERT INTO orders (total) VALUES (7)").unwrap();
    tx.commit().unwrap();
    assert_eq!(query(&place, "app.db", "SELECT name, min(total) FROM users, orders WHERE users.id = 1"), "eve|7");
}

#[test]
fn a_reader_that_never_pauses_does_not_keep_the_lock_from_the_relay() {
    let place = replicated();
    let application = reading(&place);
    let relay = connection::open(place.path("app.db"), AccessMode::ReadWrite).unwrap();

    let tx = write_lock::begin(&relay).unwrap();
    tx.execute_batch("INSERT INTO orders (total) VALUES (7)").unwrap();
    drop(application);
    tx.commit().unwrap();
    assert_eq!(query(&place, "app.db", "SELECT min(total) FROM orders"), "7");
}

#[test]
fn only_a_django_application_is_told_about_transaction_mode() {
    let output = |schema: &str| {
        let place = Place::new();
        execute(&place, "app.db", schema);
        let mut running = Running::start(&place, &["replicate", "app.db", "copy.db", "--until-idle"]);
        assert_eq!(running.wait(), Some(0), "{}", running.output());
        running.output()
    };
    let django = output("PRAGMA journal_mode = WAL; CREATE TABLE django_migrations (id INTEGER PRIMARY KEY)");
    has(&django, &[r#""transaction_mode": "IMMEDIATE""#]);
    let other = output(SHOP);
    has(&other, &["not in WAL mode"]);
    assert!(!other.contains("transaction_mode") && !django.contains("not in WAL mode"), "{other}{django}");
}

#[test]
fn a_dry_run_warns_that_writes_can_fail_without_wal() {
    let place = Place::new();
    execute(&place, "app.db", SHOP);
    let warnings = || place.litepost(&["replicate", "app.db", "copy.db", "--dry-run"]).stderr;
    has(&warnings(), &["not in WAL mode", "writes can fail", "busy timeout"]);

    execute(&place, "app.db", "PRAGMA journal_mode = WAL");
    assert!(!warnings().contains("WAL"));
}
