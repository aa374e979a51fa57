//! Reading a payload from a SQLite file.

use litepost::search;
use litepost_core::Seq;
use rusqlite::types::Value;

use crate::support::{file_with, open};

#[test]
fn a_read_inside_a_transaction_leaves_it_open() {
    let file = file_with("");
    let mut db = open(&file.path);
    let tx = db.transaction().unwrap();
    tx.execute_batch("INSERT INTO litepost_outbox (topic, payload) VALUES ('t', 'uncommitted')").unwrap();
    assert_eq!(search::body(&tx, Seq(1)).unwrap().unwrap().payload, Value::Text("uncommitted".into()));
    tx.rollback().unwrap();
    assert_eq!(search::body(&db, Seq(1)).unwrap(), None);
}
