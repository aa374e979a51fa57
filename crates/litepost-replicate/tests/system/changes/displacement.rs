//! The deletions of rows that REPLACE displaces.

use std::collections::BTreeMap;

use litepost_replicate::changes;
use proptest::prelude::*;
use serde_json::{Value, json};

use super::{Shop, body, declaration};

const SCHEMAS: [&str; 6] = [
    "CREATE TABLE t (id INTEGER PRIMARY KEY, a UNIQUE, b UNIQUE)",
    "CREATE TABLE t (id INTEGER PRIMARY KEY, a UNIQUE ON CONFLICT REPLACE, b); CREATE UNIQUE INDEX i ON t (lower(b)) WHERE a > 1",
    "CREATE TABLE t (id TEXT PRIMARY KEY, a, b COLLATE NOCASE UNIQUE)",
    "CREATE TABLE t (id, a UNIQUE, b TEXT COLLATE NOCASE, PRIMARY KEY (id, b)) WITHOUT ROWID",
    "CREATE TABLE t (id, a, b TEXT COLLATE NOCASE PRIMARY KEY)",
    "PRAGMA encoding = 'UTF-16le'; PRAGMA foreign_keys = ON;
     CREATE TABLE t (id INTEGER PRIMARY KEY, a UNIQUE REFERENCES t ON DELETE SET NULL, b UNIQUE)",
];

fn statement() -> impl Strategy<Value = String> {
    let verb = prop::sample::select(&["", "OR REPLACE", "OR REPLACE", "OR IGNORE", "OR FAIL"][..]);
    let text = prop::sample::select(&["x", "X", "y", "z"][..]);
    (0..8, verb, 1..6, 1..6, text).prop_map(|(form, verb, id, number, text)| match form {
        0 => format!("INSERT {verb} INTO t VALUES ({id}, {number}, '{text}'), ({number}, {id}, 'z')"),
        1 => format!("INSERT INTO t VALUES ({id}, {number}, '{text}') ON CONFLICT DO UPDATE SET b = 'y'"),
        2 => format!("UPDATE {verb} t SET a = {number}, b = '{text}' WHERE id = {id}"),
        3 => format!("UPDATE {verb} t SET id = {number} WHERE id = {id}"),
        4 => format!("DELETE FROM t WHERE id = {id}"),
        _ => format!("INSERT {verb} INTO t VALUES ({id}, {number}, '{text}')"),
    })
}

fn sorted(rows: impl Iterator<Item = Value>) -> Vec<Value> {
    let mut rows: Vec<Value> = rows.collect();
    rows.sort_by_key(Value::to_string);
    rows
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(96))]

    #[test]
    fn a_consumer_ends_with_the_tables_rows_and_gets_each_deletion_once(
        schema in prop::sample::select(&SCHEMAS[..]),
        is_recursive: bool,
        statements in prop::collection::vec(statement(), 1..25),
    ) {
        let mut shop = Shop::capturing(schema);
        shop.app.pragma_update(None, "recursive_triggers", is_recursive).unwrap();
        for sql in &statements {
            // A conflict may refuse the statement.
            let _ = shop.app.execute_batch(sql);
        }

        let mut copy = BTreeMap::new();
        for event in shop.events("") {
            let (key, change) = (event.key.clone().unwrap().as_str().to_owned(), body(&event));
            if change["op"] == "d" {
                prop_assert!(copy.remove(&key).is_some(), "{key} is deleted twice");
            } else {
                copy.insert(key, change["after"].clone());
            }
        }

        let mut select = shop.app.prepare("SELECT json_object('id', id, 'a', a, 'b', b) FROM t").unwrap();
        let rows = select.query_map([], |row| row.get::<_, String>(0)).unwrap();
        prop_assert_eq!(sorted(copy.into_values()), sorted(rows.map(|row| serde_json::from_str(&row.unwrap()).unwrap())));
    }
}

#[test]
fn the_triggers_follow_a_unique_index_without_a_gap() {
    let mut shop =
        Shop::capturing("CREATE TABLE t (id INTEGER PRIMARY KEY, a, b); INSERT INTO t VALUES (1, 'x', 'old')");
    let mut follower = shop.follower(&[]);
    follower.poll().unwrap();
    let count_objects = |shop: &Shop| -> i64 {
        let sql = "SELECT count(*) FROM sqlite_schema WHERE name GLOB 'litepost_*place*'";
        shop.app.query_row(sql, [], |row| row.get(0)).unwrap()
    };
    assert_eq!(count_objects(&shop), 0);

    shop.changes("CREATE UNIQUE INDEX by_a ON t (a)");
    follower.poll().unwrap();
    assert_eq!(
        shop.changes("REPLACE INTO t VALUES (2, 'x', 'new')"),
        json!([["d", {"id": 1, "a": "x", "b": "old"}, null], ["c", null, {"id": 2, "a": "x", "b": "new"}]])
    );
    assert!(changes::is_applied(&mut shop.app, &declaration(&[])).unwrap());

    shop.changes("ALTER TABLE t DROP b; DROP INDEX by_a; ALTER TABLE t DROP a; INSERT INTO t VALUES (3)");
    follower.poll().unwrap();
    assert_eq!(count_objects(&shop), 0);
}
