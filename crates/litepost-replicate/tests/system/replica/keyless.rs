//! Tables without a primary key, and tables that are left out.

use litepost_replicate::ReplicationOptions;

use super::{NAME, Pair, failure, fill, rows};

fn columns(pair: &Pair) -> Vec<String> {
    rows(&pair.target(), "SELECT name FROM pragma_table_info('t')")
}

#[test]
fn a_unique_index_is_the_key_until_it_holds_null() {
    let (pair, mut replicator) =
        Pair::replicated("CREATE TABLE t (k TEXT UNIQUE, v INT); INSERT INTO t VALUES ('a', 1)");
    pair.follow(
        &mut replicator,
        &["REPLACE INTO t VALUES ('a', 2), ('b', 3)", "VACUUM; UPDATE t SET k = 'c' WHERE v = 2"],
    );
    pair.run("INSERT INTO t VALUES (NULL, 4), (NULL, 4)");
    assert!(!pair.replication().verify().unwrap().is_equal());
    for sql in ["", "REPLACE INTO t VALUES ('b', 5)", "DELETE FROM t WHERE k IS NULL; CREATE VIEW v AS SELECT 1"] {
        pair.run(sql);
        replicator.catch_up().unwrap();
        pair.assert_equal("t");
        assert_eq!(columns(&pair), ["'k'", "'litepost_rowid'", "'v'"]);
    }
    pair.run("DROP TABLE t; CREATE TABLE t (k TEXT NOT NULL UNIQUE, v INT); INSERT INTO t VALUES ('z', 9)");
    replicator.catch_up().unwrap();
    assert_eq!(rows(&pair.target(), "SELECT * FROM t"), ["'z' 9"]);
}

#[test]
fn only_a_vacuum_copies_a_table_without_any_key_again() {
    let (pair, mut replicator) = Pair::replicated(&format!("CREATE TABLE t (v INT); {}", fill("t", 9, "i / 2")));
    for between in ["VACUUM", "CREATE VIEW a AS SELECT 1", "VACUUM", "CREATE TABLE b (x); VACUUM", "VACUUM; VACUUM"] {
        let before = pair.generations().pop();
        pair.run(&format!(
            "DELETE FROM t WHERE rowid = (SELECT min(rowid) FROM t); {between};
             UPDATE t SET v = v + 10 WHERE rowid = (SELECT max(rowid) FROM t)"
        ));
        assert!(pair.replication().verify().unwrap().tables.iter().all(|table| table.examples.is_empty()), "{between}");
        replicator.catch_up().unwrap();
        pair.assert_equal("t");
        assert_eq!(pair.generations().pop() != before, between.contains("VACUUM"), "{between}");
    }
}

#[test]
fn the_column_of_a_borrowed_key_can_be_renamed_and_dropped() {
    let (pair, mut replicator) = Pair::replicated(
        "CREATE TABLE t (k TEXT NOT NULL, v INT); CREATE UNIQUE INDEX i ON t (k); INSERT INTO t VALUES ('a', 1)",
    );
    for sql in [
        "ALTER TABLE t RENAME k TO z; UPDATE t SET z = 'b'; ALTER TABLE t RENAME z TO k",
        "ALTER TABLE t RENAME k TO z; DROP INDEX i; ALTER TABLE t DROP z; INSERT INTO t VALUES (1), (2);
         UPDATE t SET v = v + 1; DELETE FROM t WHERE v = 3",
    ] {
        pair.run(sql);
        replicator.catch_up().unwrap();
        pair.assert_equal("t");
    }
}

#[test]
fn excluded_columns_and_tables_stay_out() {
    let pair = Pair::new("CREATE TABLE t (token TEXT NOT NULL UNIQUE, v INT); CREATE TABLE secrets (v)");
    let options = ReplicationOptions {
        exclude: ["t.token".to_owned(), "Secrets".to_owned()].into(),
        ..ReplicationOptions::default()
    };
    let mut replicator = pair.to(NAME, "copy.db", options).replicator().unwrap();
    replicator.catch_up().unwrap();
    pair.run("INSERT INTO t VALUES ('a', 1); REPLACE INTO t VALUES ('a', 2)");
    replicator.catch_up().unwrap();
    assert_eq!(rows(&pair.target(), "SELECT * FROM t"), ["2 2"]);
    pair.run("ALTER TABLE secrets RENAME TO hidden");
    assert!(failure(replicator.catch_up()).ends_with("is gone, and hidden may be its new name"));
    assert!(rows(&pair.target(), "SELECT 1 FROM sqlite_schema WHERE name IN ('secrets', 'hidden')").is_empty());
}
