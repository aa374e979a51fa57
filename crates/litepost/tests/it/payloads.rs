//! Reading the start of a payload from a SQLite file.

use litepost::{dead, search};
use litepost_core::Seq;
use rusqlite::limits::Limit;
use rusqlite::types::Value;

use crate::support::{File, file_with, open};

/// Event 1 and dead letter 1 are 10,000 times `é`; event 2 is 20,000 zero bytes.
fn large_payloads(pragmas: &str) -> File {
    let file = file_with(pragmas);
    open(&file.path)
        .execute_batch(
            "INSERT INTO litepost_outbox (topic, payload) VALUES ('t', replace(hex(zeroblob(5000)), '0', 'é')), ('t', zeroblob(20000));
             INSERT INTO litepost_dead (destination, lane, reason, attempts, dead_at, seq, id, topic, type, payload, created_at)
               SELECT 'a.x', 0, 'permanent', 1, 1, seq, id, topic, type, payload, 0 FROM litepost_outbox WHERE seq = 1",
        )
        .unwrap();
    file
}

#[test]
fn the_start_is_read_without_loading_the_payload() {
    let file = large_payloads("");
    let db = open(&file.path);
    litepost::schema::require_current(&db).unwrap();
    db.set_limit(Limit::SQLITE_LIMIT_LENGTH, 10_000).unwrap();
    assert!(search::body(&db, Seq(1)).is_err(), "the limit must prevent loading it");
    let start = |seq| search::body_start(&db, Seq(seq), 5).unwrap().unwrap().payload;
    assert_eq!([start(1), start(2)], [Value::Text("éé".into()), Value::Blob(vec![0; 5])]);
    let (letter, size) = dead::show_start(&db, 1, 5).unwrap().unwrap();
    assert_eq!((letter.payload, size), (Value::Text("éé".into()), 20_000));
}

#[test]
fn the_start_of_utf16_text_is_returned_as_utf8() {
    let file = large_payloads("PRAGMA encoding = 'UTF-16le'");
    let start = search::body_start(&open(&file.path), Seq(1), 5).unwrap().unwrap();
    assert_eq!(start.payload, Value::Text("éé".into()));
}

#[test]
fn a_read_inside_a_transaction_leaves_it_open() {
    let file = large_payloads("");
    let mut db = open(&file.path);
    let tx = db.transaction().unwrap();
    tx.execute_batch("INSERT INTO litepost_outbox (topic, payload) VALUES ('t', 'uncommitted')").unwrap();
    assert_eq!(search::body_start(&tx, Seq(3), 2).unwrap().unwrap().payload, Value::Text("un".into()));
    tx.rollback().unwrap();
    assert_eq!(search::body(&db, Seq(3)).unwrap(), None);
}
