//! Replication beside an application that uses deferred transactions.

use std::cell::RefCell;

use litepost::connection::{self, AccessMode};
use litepost::write_lock;
use litepost_testkit::cli::Project;
use rusqlite::Connection;
use rusqlite::trace::{TraceEvent, TraceEventCodes};

use crate::site::{SHOP, has, query};

/// A database with a rollback journal and a replica.
fn replicated() -> Project {
    let project = Project::new();
    project.execute("app.db", SHOP);
    project.good(&["replicate", "app.db", "copy.db", "--until-idle"]);
    project
}

/// The application, in a transaction that has read.
fn reading(project: &Project) -> Connection {
    let application = project.database("app.db");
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
    let project = replicated();
    APPLICATION.set(Some((reading(&project), false)));
    let mut relay = connection::open(project.path("app.db"), AccessMode::ReadWrite).unwrap();
    relay.trace_v2(TraceEventCodes::SQLITE_TRACE_STMT, Some(interleave)).unwrap();

    let tx = write_lock::begin(&relay).unwrap();
    tx.execute_batch("INSERT INTO orders (total) VALUES (7)").unwrap();
    tx.commit().unwrap();
    assert_eq!(query(&project, "app.db", "SELECT name, min(total) FROM users, orders WHERE users.id = 1"), "eve|7");
}

#[test]
fn a_reader_that_never_pauses_does_not_keep_the_lock_from_the_relay() {
    let project = replicated();
    let application = reading(&project);
    let relay = connection::open(project.path("app.db"), AccessMode::ReadWrite).unwrap();

    let tx = write_lock::begin(&relay).unwrap();
    tx.execute_batch("INSERT INTO orders (total) VALUES (7)").unwrap();
    drop(application);
    tx.commit().unwrap();
    assert_eq!(query(&project, "app.db", "SELECT min(total) FROM orders"), "7");
}

#[test]
fn only_a_django_application_is_told_about_transaction_mode() {
    let output = |schema: &str| {
        let project = Project::new();
        project.execute("app.db", schema);
        let mut running = project.start(&["replicate", "app.db", "copy.db", "--until-idle"]);
        assert_eq!(running.wait().code(), Some(0), "{}", running.log());
        running.log()
    };
    let django = output("PRAGMA journal_mode = WAL; CREATE TABLE django_migrations (id INTEGER PRIMARY KEY)");
    has(&django, &[r#""transaction_mode": "IMMEDIATE""#]);
    let other = output(SHOP);
    has(&other, &["not in WAL mode"]);
    assert!(!other.contains("transaction_mode") && !django.contains("not in WAL mode"), "{other}{django}");
}

#[test]
fn a_dry_run_warns_that_writes_can_fail_without_wal() {
    let project = Project::new();
    project.execute("app.db", SHOP);
    let warnings = || project.litepost(&["replicate", "app.db", "copy.db", "--dry-run"]).stderr;
    has(&warnings(), &["not in WAL mode", "writes can fail", "busy timeout"]);

    project.execute("app.db", "PRAGMA journal_mode = WAL");
    assert!(!warnings().contains("WAL"));
}
