//! Schema changes, each made while no replicator looks.

use litepost_replicate::{ReplicationOptions, SchemaWatcher};

use super::{NAME, Pair, failure, number, only, open, rows};

const TABLES: &str = "CREATE TABLE t (id INTEGER PRIMARY KEY, name TEXT UNIQUE, n INT);
    CREATE TABLE other (id INTEGER PRIMARY KEY, v INT);
    INSERT INTO t VALUES (1, 'a', 1), (2, 'b', 2); INSERT INTO other VALUES (1, 1);";

#[test]
fn every_migration_is_followed_and_copies_only_its_table() {
    let (pair, mut replicator) = Pair::replicated(TABLES);
    let migrations = [
        "ALTER TABLE t ADD c TEXT NOT NULL DEFAULT 'new'",
        "UPDATE t SET c = 'set'",
        "ALTER TABLE t DROP c; ALTER TABLE t ADD c TEXT NOT NULL DEFAULT 'new'",
        "ALTER TABLE t RENAME name TO title; ALTER TABLE t RENAME id TO pk; REPLACE INTO t VALUES (3, 'a', 3, 'c')",
        "ALTER TABLE t DROP c; INSERT INTO t VALUES (4, 'd', 4)",
        "CREATE UNIQUE INDEX by_n ON t (n); REPLACE INTO t VALUES (5, 'e', 4)",
        "REPLACE INTO t VALUES (6, 'f', 4)",
        "BEGIN; CREATE TABLE new__t (pk INTEGER PRIMARY KEY, title TEXT, n INT); INSERT INTO new__t SELECT pk, title, n * 2 FROM t;
         DROP TABLE t; ALTER TABLE new__t RENAME TO t; COMMIT; DELETE FROM t WHERE pk = 2",
        "INSERT INTO t VALUES (7, 'g', 7); DROP TABLE t; CREATE TABLE t (title TEXT, n INT, PRIMARY KEY (title, n));
         INSERT INTO t VALUES ('h', 8)",
        "INSERT INTO t VALUES ('i', 9)",
        // The application's SQLite may be old enough to allow ADD COLUMN with this name. The target's is not.
        "DROP TABLE t; CREATE TABLE t (title TEXT, n INT, oid TEXT, PRIMARY KEY (title, n)); INSERT INTO t VALUES ('j', 1, 'o')",
    ];
    let other = pair.generations()[0].clone();
    for sql in migrations {
        pair.run(sql);
        replicator.catch_up().unwrap_or_else(|error| panic!("{sql}: {error}"));
        pair.assert_equal("t");
        assert_eq!(pair.generations()[0], other, "{sql}");
    }
}

#[test]
fn tables_can_be_added_renamed_swapped_and_dropped() {
    for legacy in ["OFF", "ON"] {
        let (pair, mut replicator) = Pair::replicated(TABLES);
        pair.run(&format!(
            "PRAGMA legacy_alter_table = {legacy};
             CREATE TABLE added (id INTEGER PRIMARY KEY, v INT); INSERT INTO added VALUES (5, 5);
             ALTER TABLE t RENAME TO renamed; DELETE FROM renamed WHERE id = 1"
        ));
        replicator.catch_up().unwrap();
        // After a legacy rename the probes name the old table, until they are replaced and this connection has read.
        pair.assert_equal("renamed");
        pair.run(
            "REPLACE INTO renamed VALUES (3, 'b', 3);
             ALTER TABLE added RENAME TO x; ALTER TABLE other RENAME TO added; ALTER TABLE x RENAME TO other;
             INSERT INTO other VALUES (6, 6)",
        );
        replicator.catch_up().unwrap();
        for table in ["added", "other", "renamed"] {
            pair.assert_equal(table);
        }
        pair.run("DROP TABLE added");
        replicator.catch_up().unwrap();
        assert_eq!(rows(&pair.target(), "SELECT id FROM added UNION ALL SELECT id FROM t"), ["1", "1", "2"], "kept");
    }
}

#[test]
fn a_rebuild_that_puts_the_triggers_back_is_detected() {
    let (pair, mut replicator) =
        Pair::replicated("CREATE TABLE t (id INTEGER PRIMARY KEY, n INT); INSERT INTO t VALUES (1, 1)");
    let sql = "SELECT group_concat(sql, ';') FROM sqlite_schema WHERE type = 'trigger' AND tbl_name = 't'";
    let triggers: String = pair.app.query_row(sql, [], |row| row.get(0)).unwrap();
    for (id, after) in [(2, ""), (3, "VACUUM")] {
        pair.run(&format!(
            "DROP TABLE t; CREATE TABLE t (id INTEGER PRIMARY KEY, n INT); INSERT INTO t VALUES ({id}, 2); {triggers}; {after}"
        ));
        replicator.catch_up().unwrap();
        pair.assert_equal("t");
    }
}

#[test]
fn writes_while_all_triggers_were_dropped_are_copied() {
    let (pair, mut replicator) = Pair::replicated(TABLES);
    let [drop, create] = ["'DROP TRIGGER ' || name", "sql"].map(|each| -> String {
        let sql = format!("SELECT group_concat({each}, ';') FROM sqlite_schema WHERE type = 'trigger'");
        pair.app.query_row(&sql, [], |row| row.get(0)).unwrap()
    });
    pair.run(&format!("{drop}; UPDATE t SET n = 9; {create}"));
    replicator.catch_up().unwrap();
    pair.assert_equal("t");
}

#[test]
fn a_last_column_that_is_added_again_is_copied() {
    const FILL: &str =
        "WITH n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < 1001) INSERT INTO t (last) SELECT i FROM n";
    const AGAIN: &str = "ALTER TABLE t DROP last; ALTER TABLE t ADD last INT";
    for (more, migration) in [
        ("", format!("DROP TABLE other; {AGAIN}")),
        ("", format!("{AGAIN}; UPDATE t SET last = 0 WHERE id <= 1000")),
        (", g INT AS (id)", format!("ALTER TABLE t DROP g; {AGAIN}; ALTER TABLE t ADD g INT AS (id)")),
    ] {
        let (pair, mut replicator) = Pair::replicated(&format!(
            "CREATE TABLE t (id INTEGER PRIMARY KEY, last INT{more}); CREATE TABLE other (id INTEGER PRIMARY KEY); {FILL}"
        ));
        pair.run(&migration);
        replicator.catch_up().unwrap();
        assert_eq!(rows(&pair.target(), "SELECT id FROM t WHERE id = 1001 AND last IS NULL"), ["1001"], "{migration}");
    }
}

#[test]
fn harmless_schema_changes_copy_nothing() {
    let (pair, mut replicator) = Pair::replicated(&format!("{TABLES} INSERT INTO t VALUES (3, 'c', NULL)"));
    let harmless =
        ["VACUUM", "CREATE INDEX i ON t (n); CREATE VIEW v AS SELECT 1", "DROP INDEX i; DROP VIEW v", "ANALYZE"];
    pair.follow(&mut replicator, &harmless);
    pair.follow(&mut replicator, &["DELETE FROM t WHERE id = 1; VACUUM; INSERT INTO t VALUES (9, 'z', 9)"]);
}

#[test]
fn the_capture_task_reinstalls_triggers_once() {
    let (pair, _) = Pair::replicated(TABLES);
    let mut capture = SchemaWatcher::default();
    let connection = rusqlite::Connection::open(pair.path("app.db")).unwrap();
    assert!(!capture.poll(&connection).unwrap());
    pair.run("DROP TABLE other; CREATE TABLE other (id INTEGER PRIMARY KEY, v INT)");
    let events = || number(&pair.app, "SELECT count(*) FROM litepost_outbox");
    let before = events();
    assert!(!capture.poll(&connection).unwrap(), "the migration may continue");
    litepost_testkit::until("the triggers are back", || capture.poll(&connection).unwrap());
    assert!(!capture.poll(&connection).unwrap());
    pair.run("INSERT INTO other VALUES (2, 2)");
    assert_eq!(events(), before + 2, "a marker and a key");
}

#[test]
fn an_excluded_column_can_be_dropped_but_does_not_leak_under_a_new_name() {
    let pair =
        Pair::new("CREATE TABLE t (id INTEGER PRIMARY KEY, secret TEXT, pin TEXT); INSERT INTO t VALUES (1, 's', 'p')");
    let options = ReplicationOptions { exclude: ["t.secret".to_owned(), "t.pin".to_owned()].into(), ..only(&["T"]) };
    let replication = pair.to(NAME, "copy.db", options);
    replication.replicator().unwrap().catch_up().unwrap();
    pair.run("ALTER TABLE t DROP pin; INSERT INTO t VALUES (2, 's')");
    replication.replicator().unwrap().catch_up().unwrap();
    pair.run("ALTER TABLE t RENAME secret TO password");
    let error = failure(replication.replicator().unwrap().catch_up());
    assert!(error.ends_with("is gone, and t.password may be its new name"), "{error}");
    assert_eq!(rows(&open(pair.path("copy.db")), "SELECT * FROM t"), ["1", "2"]);
}

#[test]
fn rows_evicted_through_a_short_lived_unique_index_are_deleted() {
    let (pair, _) = Pair::replicated(TABLES);
    let other = pair.generations()[0].clone();
    pair.run(
        "CREATE UNIQUE INDEX by_n ON t (n); REPLACE INTO t VALUES (3, 'c', 1); DROP INDEX by_n;
         INSERT INTO other VALUES (2, 2)",
    );
    // The first replicator ends between its commit and the new copy.
    assert!(!pair.replicator().step().unwrap());
    pair.replicator().catch_up().unwrap();
    assert_eq!(rows(&pair.target(), "SELECT id FROM t"), ["2", "3"]);
    assert_eq!(pair.generations()[0], other);
}

#[test]
fn an_excluded_column_stays_out_of_a_rebuilds_working_table() {
    let pair = Pair::new("CREATE TABLE users (id INTEGER PRIMARY KEY, secret TEXT)");
    let options = ReplicationOptions { exclude: ["users.secret".to_owned()].into(), ..ReplicationOptions::default() };
    let working = ["new_users", "Users_Old", "new__users", "_alembic_tmp_users", "ausers", "__temp__users", "users_v2"];
    for table in working.iter().chain(&["users_notes", "newsusers"]) {
        pair.run(&format!("CREATE TABLE {table} (id INTEGER PRIMARY KEY, secret TEXT)"));
    }
    pair.to(NAME, "copy.db", options).replicator().unwrap().catch_up().unwrap();
    let sql = "SELECT t.name FROM sqlite_schema t, pragma_table_info(t.name) c WHERE c.name = 'secret'";
    assert_eq!(rows(&pair.target(), sql), ["'newsusers'", "'users_notes'"]);
}

#[test]
fn a_renamed_column_of_a_unique_index_can_be_dropped_at_once() {
    for index in ["(a)", "(a, b)", "(lower(a))", "(b) WHERE a <> '' AND oid > 0"] {
        let (pair, mut replicator) = Pair::replicated(&format!(
            "CREATE TABLE t (id INTEGER PRIMARY KEY, a TEXT, b TEXT, c TEXT UNIQUE); CREATE UNIQUE INDEX i ON t {index};
             INSERT INTO t VALUES (1, 'a', 'b', 'c')"
        ));
        pair.follow(&mut replicator, &["REPLACE INTO t VALUES (2, 'a', 'b', 'd')"]);
        pair.run(
            "ALTER TABLE t RENAME TO s; ALTER TABLE s RENAME a TO z; ALTER TABLE s RENAME TO t;
             REPLACE INTO t VALUES (3, 'a', 'b', 'e'); DROP INDEX i; ALTER TABLE t DROP z; INSERT INTO t VALUES (4, 'b', 'f')",
        );
        replicator.catch_up().unwrap();
        assert_eq!(rows(&pair.target(), "SELECT id FROM t"), ["3", "4"], "{index}");
    }
}

#[test]
fn a_row_evicted_while_its_column_had_another_name_is_deleted() {
    let (pair, mut replicator) = Pair::replicated(TABLES);
    pair.run("ALTER TABLE t RENAME name TO z; REPLACE INTO t VALUES (3, 'a', 3); ALTER TABLE t RENAME z TO name");
    replicator.catch_up().unwrap();
    assert_eq!(rows(&pair.target(), "SELECT id FROM t"), ["2", "3"]);
}

#[test]
fn a_trigger_that_is_created_again_cannot_hide_changes() {
    const CANCELS: &str = "CREATE TRIGGER cancels AFTER UPDATE ON t BEGIN SELECT RAISE(IGNORE); END;";
    let (pair, mut replicator) = Pair::replicated(&format!("{TABLES} {CANCELS}"));
    for sql in [format!("DROP TRIGGER cancels; {CANCELS} UPDATE t SET n = 5"), "UPDATE t SET n = 6".to_owned()] {
        pair.run(&sql);
        replicator.catch_up().unwrap();
        pair.assert_equal("t");
    }
}
