//! Reading a payload from a SQLite file.

use litepost::SqliteStore;
use litepost_core::Seq;
use litepost_store::StoredValue;
use litepost_store::search;

use crate::support::{file_with, open};

#[test]
fn a_read_inside_a_transaction_leaves_it_open() {
    let first_event = |connection: &rusqlite::Connection| {
        SqliteStore::read_through(connection, |snapshot| search::body(snapshot, Seq(1), usize::MAX))
    };
    let file = file_with("");
    let mut db = open(&file.path);
    let tx = db.transaction().unwrap();
    tx.execute_batch("INSERT INTO litepost_outbox (topic, payload) VALUES ('t', 'uncommitted')").unwrap();
    assert_eq!(first_event(&tx).unwrap().unwrap().payload, StoredValue::Text("uncommitted".into()));
    tx.rollback().unwrap();
    assert_eq!(first_event(&db).unwrap(), None);
}
