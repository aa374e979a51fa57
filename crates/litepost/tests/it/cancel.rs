//! Cancelling scheduled events in SQLite: the contract, older formats, the cost, and repairs.

use litepost::{Cancellation, EnqueueError, SqliteStore, cancel, schema};
use litepost_core::Seq;
use litepost_store::Store as _;
use rusqlite::Connection;

use crate::support::{file, open};

fn schedule(app: &Connection, events: u32) {
    let sql = "WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < ?1) \
        INSERT INTO litepost_outbox (id, topic, dedup_key, payload, deliver_after) \
        SELECT 'e' || i, 't', 'k' || i, 'p', 4102444800 FROM n";
    app.execute(sql, [events]).unwrap();
}

fn commit(app: &mut Connection, cancellation: &Cancellation) -> Result<bool, EnqueueError> {
    let tx = app.transaction().unwrap();
    let cancelled = cancel(&tx, cancellation);
    tx.commit().unwrap();
    cancelled
}

#[test]
fn a_cancellation_and_a_claim_exclude_each_other() {
    let file = file();
    let mut app = open(&file.path);
    schedule(&app, 2);
    let tx = app.transaction().unwrap();
    assert_eq!(cancel(&tx, &Cancellation::by_id("e2")), Ok(true));
    tx.rollback().unwrap();
    assert_eq!(commit(&mut app, &Cancellation::by_dedup_key("other", "k1")), Ok(false));
    assert_eq!(commit(&mut app, &Cancellation::by_dedup_key("t", "k1")), Ok(true));
    let mut lanes = SqliteStore::new(&file.path).lanes().unwrap();
    assert_eq!(lanes.claim_scheduled("d", &[Seq(1), Seq(2)]).unwrap(), Some(vec![Seq(1)]));
    assert_eq!(commit(&mut app, &Cancellation::by_id("e2")), Ok(false), "it is claimed, although it is not due");
}

#[test]
fn an_incomplete_selection_is_refused() {
    let file = file();
    let app = open(&file.path);
    for values in ["NULL, NULL, NULL", "'', NULL, NULL", "NULL, 't', NULL", "NULL, 't', ''", "'e', 't', 'k'"] {
        let error = app.execute(&format!("INSERT OR IGNORE INTO litepost_relay_cancel VALUES ({values})"), []);
        assert!(error.unwrap_err().to_string().contains("either an id, or a topic and a dedup_key"), "{values}");
    }
}

#[test]
fn an_older_format_refuses_until_it_is_migrated() {
    let mut app = Connection::open_in_memory().unwrap();
    app.execute_batch(litepost_testkit::FORMAT_1).unwrap();
    schedule(&app, 1);
    assert_eq!(commit(&mut app, &Cancellation::by_id("e1")), Err(EnqueueError::CancelNotMigrated));
    schema::migrate(&mut app).unwrap();
    assert_eq!(commit(&mut app, &Cancellation::by_id("e1")), Ok(true));
}

#[test]
fn its_work_does_not_grow_with_the_number_of_scheduled_events() {
    let steps = |events| {
        let file = file();
        let app = open(&file.path);
        schedule(&app, events);
        app.execute_batch("INSERT INTO litepost_aside SELECT * FROM litepost_outbox WHERE seq > 5").unwrap();
        let mut statement = app.prepare(litepost::contract::CANCEL).unwrap();
        for cancellation in [Cancellation::by_id("e1"), Cancellation::by_dedup_key("t", "k2")] {
            assert_eq!(statement.execute(cancellation.columns()), Ok(1));
        }
        statement.get_status(rusqlite::StatementStatus::VmStep)
    };
    assert_eq!(steps(10), steps(5_000));
}

#[test]
fn a_repair_of_an_emptied_log_revives_no_cancelled_event_and_cancels_no_other() {
    let file = file();
    let mut app = open(&file.path);
    schedule(&app, 2);
    assert_eq!(commit(&mut app, &Cancellation::by_id("e1")), Ok(true));
    app.execute_batch("INSERT INTO litepost_aside SELECT * FROM litepost_outbox; DROP TABLE litepost_outbox").unwrap();
    schema::repair(&mut app).unwrap();
    let ids: String = app.query_row("SELECT group_concat(id) FROM litepost_outbox", [], |row| row.get(0)).unwrap();
    assert_eq!(ids, "e2");
    assert_eq!(commit(&mut app, &Cancellation::by_id("e2")), Ok(true));
}

#[test]
fn the_status_view_leaves_out_a_cancelled_event() {
    let file = file();
    let mut app = open(&file.path);
    litepost::views::create(&mut app).unwrap();
    schedule(&app, 2);
    assert_eq!(commit(&mut app, &Cancellation::by_id("e1")), Ok(true));
    let ids: String = app.query_row("SELECT group_concat(EventID) FROM OutboxEvents", [], |row| row.get(0)).unwrap();
    assert_eq!(ids, "e2");
}
