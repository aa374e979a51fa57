//! What is read from a source's schema, and what a selection leaves of it.

use litepost_replicate::ReplicationOptions;
use litepost_replicate::catalog::{self, Catalog};
use litepost_replicate::table::{Column, Table};
use rusqlite::Connection;

const SCHEMA: &str = r#"
    CREATE TABLE Parent (a TEXT COLLATE nocase, b INT, PRIMARY KEY (b, a DESC)) WITHOUT ROWID;
    CREATE TABLE "or""der" ( -- a comment, with (punctuation) and a CHECK
        secret TEXT UNIQUE CHECK (length(secret) > 2),
        [select] INTEGER PRIMARY KEY,
        `a.b` DECIMAL(10, 2) NOT NULL DEFAULT (1 + 2 /* three */),
        name TEXT DEFAULT 'it''s, (' COLLATE RTRIM REFERENCES nowhere NOT DEFERRABLE INITIALLY DEFERRED,
        hint TEXT GENERATED ALWAYS AS (CAST(substr(secret, 1, 1) AS TEXT)) STORED,
        CONSTRAINT c FOREIGN KEY ("a.b", name) REFERENCES PARENT ON DELETE CASCADE DEFERRABLE INITIALLY DEFERRED
        CHECK (name <> 'secret'));
    CREATE UNIQUE INDEX by_name ON "or""der" (lower(name) COLLATE NOCASE DESC, name) WHERE "a.b" > 0 -- why
    ;
    CREATE TABLE loose (k INTEGER PRIMARY KEY DESC, v ANY) STRICT;
    CREATE TABLE heap (x);
    CREATE TABLE litepost_ledger (x PRIMARY KEY);
    CREATE VIEW everything AS SELECT * FROM heap;
    CREATE VIRTUAL TABLE places USING rtree(id, x0, x1);
    CREATE TABLE vectors_rowids (rowid INTEGER PRIMARY KEY);
    CREATE TABLE vectors_notes (id INTEGER PRIMARY KEY);
    PRAGMA writable_schema = ON;
    INSERT INTO sqlite_master VALUES ('table', 'vectors', 'vectors', 0, 'CREATE VIRTUAL TABLE vectors USING vec0(v float[4])');
    PRAGMA writable_schema = RESET;
"#;

fn read() -> Catalog {
    let connection = Connection::open_in_memory().unwrap();
    connection.execute_batch(SCHEMA).unwrap();
    catalog::read(&connection).unwrap()
}

fn each(table: &Table, part: impl Fn(&Column) -> Option<&str>) -> Vec<&str> {
    table.columns.iter().map(|column| part(column).unwrap_or("-")).collect()
}

#[test]
fn tables_that_cannot_be_captured_are_named() {
    let catalog = read();
    let names: Vec<&str> = catalog.tables.iter().map(|table| table.name.as_str()).collect();
    assert_eq!(names, ["Parent", "loose", "or\"der", "vectors_notes"]);
    let skipped: Vec<String> =
        catalog.skipped.iter().map(|table| format!("{}: {}", table.name, table.reason)).collect();
    let shadow = |name: &str| format!("{name}: it holds the data of a virtual table");
    let expected = [
        "heap: it has no primary key".to_owned(),
        "places: it is a virtual table".to_owned(),
        shadow("places_node"),
        shadow("places_parent"),
        shadow("places_rowid"),
        "vectors: it is a virtual table".to_owned(),
        shadow("vectors_rowids"),
    ];
    assert_eq!(skipped, expected);
}

#[test]
fn columns_keys_and_constraints_are_read() {
    let catalog = read();
    let parent = catalog.table("parent").unwrap();
    assert_eq!((&parent.key, parent.without_rowid, parent.key_is_rowid), (&vec![1, 0], true, false));
    assert_eq!(parent.key_collations, ["BINARY", "NOCASE"]);
    let loose = catalog.table("loose").unwrap();
    assert_eq!((loose.key_is_rowid, loose.columns[1].declared.as_str()), (false, ""));

    let order = catalog.table("or\"der").unwrap();
    assert_eq!((&order.key, order.key_is_rowid), (&vec![1], true));
    assert_eq!(each(order, |column| Some(&column.declared)), ["TEXT", "INTEGER", "DECIMAL(10, 2)", "TEXT", "TEXT"]);
    assert_eq!(each(order, |column| column.default.as_deref()), ["-", "-", "1 + 2", "'it''s, ('", "-"]);
    assert_eq!(each(order, |column| column.collation.as_deref()), ["-", "-", "-", "RTRIM", "-"]);
    assert_eq!(order.columns[4].generated.as_deref(), Some("CAST(substr(secret, 1, 1) AS TEXT)"));
    assert_eq!(order.checks, ["length(secret) > 2", "name <> 'secret'"]);

    let index = &order.indexes[0];
    let parts: Vec<_> = index.parts.iter().map(|part| (&*part.expression, &*part.collation, part.descending)).collect();
    assert_eq!(parts, [("lower(name)", "NOCASE", true), ("\"name\"", "RTRIM", false)]);
    assert_eq!((index.unique, index.predicate.as_deref()), (true, Some("\"a.b\" > 0")));
    let keys: Vec<_> =
        order.foreign_keys.iter().map(|key| (&*key.parent, key.parent_columns.join(","), key.deferred)).collect();
    assert_eq!(keys, [("nowhere", String::new(), false), ("Parent", "b,a".to_owned(), true)]);
}

#[test]
fn an_excluded_column_takes_what_uses_it_along() {
    let types = [("or\"der.A.b".to_owned(), "text".to_owned())].into();
    let options =
        ReplicationOptions { exclude: ["OR\"DER.Secret".to_owned()].into(), types, ..ReplicationOptions::default() };
    let selected = catalog::select(&read(), &options).unwrap();
    let order = selected.table("or\"der").unwrap();
    assert_eq!(each(order, |column| Some(&column.name)), ["select", "a.b", "name", "hint"]);
    assert_eq!(each(order, |column| column.target_type.as_deref()), ["-", "text", "-", "-"]);
    assert_eq!((&order.key, &order.columns[3].generated), (&vec![0], &None));
    assert_eq!((order.indexes.len(), order.foreign_keys.len()), (1, 1));
    assert_eq!(order.checks, ["name <> 'secret'"]);
}

#[test]
fn wrong_names_and_excluded_keys_are_refused() {
    let excluding =
        |path: &str| ReplicationOptions { exclude: [path.to_owned()].into(), ..ReplicationOptions::default() };
    let missing = ReplicationOptions { tables: Some(vec!["lose".to_owned()]), ..ReplicationOptions::default() };
    let catalog = read();
    let refusal = |options: &ReplicationOptions| catalog::select(&catalog, options).unwrap_err().to_string();
    assert_eq!(refusal(&missing), "the source has no table \"lose\"");
    assert_eq!(refusal(&excluding("loose.w")), "the source has no column \"loose.w\"");
    assert_eq!(refusal(&excluding("loose.k")), "cannot exclude loose.k: it is part of the primary key");
    assert_eq!(catalog::select_existing(&catalog, &missing).unwrap(), Catalog::default());
}
