//! The adapter against SQLite. examples/quickstart/rusqlite-0.32 runs the same tests on the oldest supported version.

#![allow(clippy::unwrap_used, reason = "a test that cannot continue should stop")]

use litepost_rusqlite::{Cancellation, EnqueueError, Enqueued, NewEvent, cancel, enqueue, enqueue_many};
use rusqlite::Connection;

fn migrated() -> Connection {
    let connection = Connection::open_in_memory().unwrap();
    connection.execute_batch(&litepost::schema::ddl()).unwrap();
    connection
}

fn count(connection: &Connection) -> i64 {
    connection.query_row("SELECT count(*) FROM litepost_outbox", [], |row| row.get(0)).unwrap()
}

#[test]
fn an_event_is_stored_only_if_its_transaction_commits() {
    let mut connection = migrated();
    let event = NewEvent::new("orders", vec![0u8, 255]).key("k'\0k").kind("OrderCreated");
    let tx = connection.transaction().unwrap();
    enqueue(&tx, &event).unwrap();
    tx.rollback().unwrap();
    assert_eq!(count(&connection), 0);

    let tx = connection.transaction().unwrap();
    assert_eq!(enqueue(&tx, &event).unwrap().seq().map(|seq| seq.0), Some(1));
    tx.commit().unwrap();
    let sql = "SELECT topic, key, type, payload FROM litepost_outbox";
    let stored: (String, String, String, Vec<u8>) = connection.query_row(sql, [], |row| row.try_into()).unwrap();
    assert_eq!(stored, ("orders".into(), "k'\0k".into(), "OrderCreated".into(), vec![0, 255]));
}

#[test]
fn versions_and_duplicates_are_reported() {
    let mut connection = migrated();
    let tx = connection.transaction().unwrap();
    let event = || NewEvent::new("orders", "{}").key("501");
    assert_eq!(enqueue(&tx, &event().version(4)).unwrap().version(), Some(4));
    assert_eq!(enqueue(&tx, &event().next_version().dedup_key("a")).unwrap().version(), Some(5));
    assert!(matches!(enqueue(&tx, &event().version(5)), Err(EnqueueError::DuplicateVersion)));
    assert_eq!(enqueue(&tx, &event().dedup_key("a")).unwrap(), Enqueued::Duplicate);
    assert_eq!(enqueue(&tx, &event().next_version().dedup_key("a")).unwrap(), Enqueued::Duplicate);
    assert_eq!(count(&tx), 2);
}

#[test]
fn a_batch_is_all_or_nothing() {
    let mut connection = migrated();
    let tx = connection.transaction().unwrap();
    let (good, bad) = (NewEvent::new("orders", "{}"), NewEvent::new("", "{}"));
    assert_eq!(enqueue_many(&tx, [&good, &good]).unwrap().len(), 2);
    assert!(matches!(enqueue_many(&tx, [&good, &bad]), Err(EnqueueError::BadTopic)));
    tx.commit().unwrap();
    assert_eq!(count(&connection), 2);
}

#[test]
fn a_transaction_and_the_tables_are_required() {
    let (connection, event) = (migrated(), NewEvent::new("orders", "{}"));
    assert!(matches!(enqueue(&connection, &event), Err(EnqueueError::NoTransaction)));
    assert!(matches!(enqueue_many(&connection, [&event]), Err(EnqueueError::NoTransaction)));
    assert_eq!(count(&connection), 0);
    let mut empty = Connection::open_in_memory().unwrap();
    assert!(matches!(enqueue(&empty.transaction().unwrap(), &event), Err(EnqueueError::NotMigrated)));
}

#[test]
fn a_cancellation_holds_only_if_its_transaction_commits() {
    const SCHEDULE: &str = "INSERT INTO litepost_outbox (id, topic, dedup_key, payload, deliver_after) \
        VALUES ('e1', 't', 'k', 'p', 4102444800000)";
    let mut connection = migrated();
    connection.execute_batch(SCHEDULE).unwrap();
    assert_eq!(cancel(&connection, &Cancellation::by_id("e1")), Err(EnqueueError::NoTransaction));
    let tx = connection.transaction().unwrap();
    assert_eq!(cancel(&tx, &Cancellation::by_id("e1")), Ok(true));
    tx.rollback().unwrap();
    for expected in [true, false] {
        let tx = connection.transaction().unwrap();
        assert_eq!(cancel(&tx, &Cancellation::by_dedup_key("t", "k")), Ok(expected));
        tx.commit().unwrap();
    }
}
