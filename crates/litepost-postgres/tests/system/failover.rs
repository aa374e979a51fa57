//! Restarts, promotion and restores.

use std::process::Command;

use litepost_core::Seq;
use litepost_postgres::PostgresStore;
use litepost_store::{LogRead, Store as _, StoreError};
use litepost_testkit::servers::Postgres;

use crate::session::{INSERT, Session, events};
use crate::support::{Outbox, connect};

fn shell(script: &str, arguments: &[&str]) {
    assert!(Command::new("sh").args(["-ec", script, "sh"]).args(arguments).status().unwrap().success(), "{script}");
}

fn append(outbox: &Outbox, payload: &str) -> i64 {
    outbox.sql(&format!("{INSERT} VALUES ('t', '{payload}')"));
    outbox.sequence()
}

/// The next result after a lost connection and a change of the server.
fn read(log: &mut dyn LogRead) -> Result<usize, StoreError> {
    let mut attempt = || log.read_stored_after(Seq(2), 10, usize::MAX).map(|chunk| chunk.events().len());
    attempt().or_else(|_| attempt()).or_else(|_| attempt())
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

const LAST_FORK: &str = "SELECT value::json -> -1 ->> 'head' FROM litepost_meta WHERE name = 'forks'";
const RESTORE: &str = r#"rm -r "$1"; mv "$1.old" "$1""#;

/// The same outbox, as a relay with another address sees it.
fn elsewhere(outbox: &Outbox) -> PostgresStore {
    PostgresStore::new("elsewhere", connect(&outbox.server.url()))
}

#[test]
fn a_promoted_standby_is_read_again_at_its_address_and_is_a_copy_elsewhere() {
    let (mut outbox, mut log, data) = with_older_copy();
    outbox.server.stop();
    shell(&format!(r#"{RESTORE}; cp -p "$1/PG_VERSION" "$1/standby.signal""#), &[&data]);
    outbox.server.start_again();
    assert!(outbox.store.claim().unwrap_err().is_transient(), "a standby");
    outbox.sql("SELECT pg_promote()");
    assert_eq!([append(&outbox, "reuses a position"), append(&outbox, "next")], [2, 3]);
    assert!(matches!(read(&mut *log), Err(StoreError::ServerChanged)), "until a relay has resumed");
    assert!(matches!(elsewhere(&outbox).claim(), Err(StoreError::CopiedFile { .. })));
    assert!(!outbox.store.is_copy().unwrap());

    outbox.store.claim().unwrap();
    assert_eq!(read(&mut *log).unwrap(), 1);
    elsewhere(&outbox).claim().expect("the original may have several addresses");
    assert_eq!(outbox.sql(LAST_FORK), "0", "the log was extended before the fork was recorded");
}

#[test]
fn an_older_snapshot_of_the_data_directory_is_not_extended_until_its_fork_is_recorded() {
    let (mut outbox, mut log, data) = with_older_copy();
    outbox.server.stop();
    shell(RESTORE, &[&data]);
    outbox.server.start_again();
    outbox.sql(&format!("{INSERT} VALUES ('t', 'reuses a position'), ('t', 'next')"));
    assert_eq!(outbox.sql("SELECT newest, is_copy FROM litepost_sequence(NULL, 'test', 0, 10, 1000)"), "1|t");
    outbox.store.claim().unwrap();
    assert_eq!(outbox.sql(LAST_FORK), "1");
    let mut results = std::iter::repeat_with(|| log.recognise());
    let answer = results.find(|result| !matches!(result, Err(StoreError::Unavailable { .. })));
    assert!(matches!(answer, Some(Err(StoreError::ServerChanged))), "what was read is discarded");
    assert_eq!(read(&mut *log).unwrap(), 1);
}

#[test]
fn a_migration_keeps_an_original_original_and_a_copy_a_copy() {
    let server = Postgres::start_with(&["fsync=off"]);
    let store = PostgresStore::new("test", connect(&server.url()));
    let ddl = litepost_postgres::schema::ddl();
    for is_copy in [false, true] {
        let db = Session::open(&server.url());
        db.run(&format!(
            "DROP SCHEMA public CASCADE; CREATE SCHEMA public; {}",
            ddl.split("-- Migration 2:").next().unwrap()
        ));
        // The mark that a relay of 0.1.1 leaves.
        db.run("INSERT INTO litepost_meta VALUES ('file_mark', litepost_mark())");
        db.run(&format!("UPDATE litepost_meta SET value = '1' || value WHERE name = 'file_mark' AND {is_copy}"));
        store.migrate().unwrap();
        assert_eq!(store.is_copy().unwrap(), is_copy);
        assert_eq!(db.run("SELECT is_copy::text FROM litepost_identity()"), is_copy.to_string());
    }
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
