//! Restarts, promotion and restores.

use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use litepost_core::Seq;
use litepost_postgres::PostgresStore;
use litepost_store::{LogRead, Store as _, StoreError};
use litepost_testkit::servers::Postgres;

use crate::session::{INSERT, Session, events, eventually};
use crate::support::{Outbox, connect};

fn shell(script: &str, arguments: &[&str]) {
    assert!(Command::new("sh").args(["-ec", script, "sh"]).args(arguments).status().unwrap().success(), "{script}");
}

fn append(outbox: &Outbox, payload: &str) -> i64 {
    outbox.sql(&format!("{INSERT} VALUES ('t', '{payload}')"));
    outbox.sequence()
}

/// The next result that is not a lost connection.
fn read(log: &mut dyn LogRead) -> Result<usize, StoreError> {
    let mut attempt = || log.read_stored_after(Seq(2), 10, usize::MAX).map(|chunk| chunk.events().len());
    attempt().or_else(|error| if error.is_transient() { attempt() } else { Err(error) })
}

/// An outbox with two events, a reader that has read them, and a copy of the data directory that has only the first.
fn with_older_copy() -> (Outbox, Box<dyn LogRead>, String) {
    let mut outbox = Outbox::start();
    outbox.store.claim().unwrap();
    append(&outbox, "kept");
    let (mut log, data) = (outbox.store.log().unwrap(), outbox.sql("SHOW data_directory"));
    assert_eq!(events(&mut *log).len(), 1);
    outbox.server.stop();
    shell(r#"cp -a "$1" "$1.old""#, &[&data]);
    outbox.server.start_again();
    outbox.store.claim().expect("a restart needs no operator");
    append(&outbox, "lost");
    assert_eq!(read(&mut *log).unwrap(), 0);
    assert_eq!(events(&mut *log).len(), 2);
    (outbox, log, data)
}

const RESTORE: &str = r#"rm -r "$1"; mv "$1.old" "$1""#;

#[test]
fn a_promoted_standby_that_lagged_is_not_read() {
    let (mut outbox, mut log, data) = with_older_copy();
    outbox.server.stop();
    shell(&format!(r#"{RESTORE}; cp -p "$1/PG_VERSION" "$1/standby.signal""#), &[&data]);
    outbox.server.start_again();
    assert!(outbox.store.claim().unwrap_err().is_transient(), "a standby");
    outbox.sql("SELECT pg_promote()");
    assert_eq!([append(&outbox, "reuses a position"), append(&outbox, "next")], [2, 3]);
    assert!(matches!(read(&mut *log), Err(StoreError::Restored { seq: Seq(2) })));
    assert!(matches!(read(&mut *log), Err(StoreError::CopiedFile { .. })));
    assert!(matches!(outbox.store.claim(), Err(StoreError::CopiedFile { .. })), "a relay that starts afterwards");
    outbox.sql("DELETE FROM litepost_meta WHERE name = 'file_mark'");
    assert!(matches!(outbox.store.claim(), Err(StoreError::CopiedFile { .. })), "a standby older than the first relay");

    outbox.sql("INSERT INTO litepost_meta VALUES ('file_mark', litepost_mark())");
    assert_eq!(read(&mut *log).unwrap(), 1, "once it is adopted");
}

#[test]
fn an_older_snapshot_of_the_data_directory_is_noticed_by_a_reader() {
    let (mut outbox, mut log, data) = with_older_copy();
    outbox.server.stop();
    shell(RESTORE, &[&data]);
    outbox.server.start_again();
    assert_eq!([append(&outbox, "reuses a position"), append(&outbox, "next")], [2, 3]);
    assert!(matches!(read(&mut *log), Err(StoreError::Restored { seq: Seq(2) })));
    assert!(outbox.store.is_copy().unwrap(), "other relays stop too");
}

#[test]
fn an_older_snapshot_of_the_data_directory_stops_the_sequencer() {
    let (mut outbox, _, data) = with_older_copy();
    let [polled, stopped] = [(); 2].map(|()| Arc::new(AtomicBool::new(false)));
    let flags = (Arc::clone(&polled), Arc::clone(&stopped));
    let _sequencer = outbox.store.start_sequencer(move |head| match head {
        Ok(_) => flags.0.store(true, Ordering::SeqCst),
        Err(error) => flags.1.store(matches!(error, StoreError::CopiedFile { .. }), Ordering::SeqCst),
    });
    eventually(|| polled.load(Ordering::SeqCst));
    outbox.server.stop();
    shell(RESTORE, &[&data]);
    outbox.server.start_again();
    eventually(|| stopped.load(Ordering::SeqCst));
    outbox.sql(&format!("{INSERT} VALUES ('t', 'new')"));
    assert_eq!(outbox.sql("SELECT newest, is_copy FROM litepost_sequence(NULL, 'test', 0, 10, 1000)"), "1|t");
}

#[test]
fn a_restored_dump_is_a_copy_and_loses_no_event() {
    let outbox = Outbox::start();
    outbox.store.claim().unwrap();
    // The other cluster's transaction ids are lower than the hint.
    outbox.sql("DO $$ BEGIN FOR n IN 1 .. 3000 LOOP PERFORM pg_current_xact_id(); COMMIT; END LOOP; END $$");
    append(&outbox, "sequenced");
    outbox.sql(
        "INSERT INTO litepost_outbox (topic, key, version, dedup_key, payload) VALUES ('t', 'k', 1, 'd', 'pending')",
    );
    let (other, programs) =
        (Postgres::start_with(&["fsync=off"]), outbox.sql("SELECT setting FROM pg_config WHERE name = 'BINDIR'"));
    let script = r#""$1/pg_dump" "$2" | "$1/psql" -Xq -v ON_ERROR_STOP=1 -o /dev/null "$3""#;
    shell(script, &[&programs, &outbox.server.url(), &other.url()]);

    let (store, db) = (PostgresStore::new("restored", connect(&other.url())), Session::open(&other.url()));
    assert!(matches!(store.claim(), Err(StoreError::CopiedFile { .. })));
    assert_eq!(db.run("SELECT duplicate FROM litepost_enqueue('t', 'p', false, dedup_key => 'd')"), "t");
    assert_eq!(
        db.run("SELECT event_version FROM litepost_enqueue('t', 'new', false, key => 'k', next_version => true)"),
        "2"
    );
    assert_eq!(store.sequence_all().unwrap(), Seq(3));
    assert_eq!(db.log(), "sequenced pending new");

    // Frameworks build their test databases from a dump without data.
    db.run("DROP SCHEMA public CASCADE");
    db.run("CREATE SCHEMA public");
    shell(&script.replacen(r#"pg_dump""#, r#"pg_dump" -s"#, 1), &[&programs, &outbox.server.url(), &other.url()]);
    store.migrate().unwrap();
    store.claim().unwrap();
}
