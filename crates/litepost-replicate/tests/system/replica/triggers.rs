//! Every way to change a row is logged, and no write fails because of it.

use litepost::limits::{self, ByteLimit};

use super::{Pair, failure, fill, number, rows};

#[test]
fn keys_of_every_type_are_logged_exactly() {
    let keys = "(1), (-9223372036854775808), (0.1), (-0.30000000000000004), (4.9406564584124654e-324), (1.7976931348623157e308), \
                (9e999), (-9e999), (9223372036854775808.0), (2.0), (''), ('1'), ('a,b'), ('a' || char(0) || 'b'), \
                (CAST(x'ff61' AS TEXT)), (x''), (x'31'), (x'00ff')";
    for layout in ["", "WITHOUT ROWID"] {
        let (pair, mut replicator) =
            Pair::replicated(&format!("CREATE TABLE t (a BLOB, b INT, v, PRIMARY KEY (a, b DESC)) {layout}"));
        let insert = format!("INSERT INTO t SELECT column1, column1, 0 FROM (VALUES {keys})");
        pair.follow(
            &mut replicator,
            &[
                "PRAGMA trusted_schema = OFF",
                &insert,
                "UPDATE t SET v = 1",
                "UPDATE t SET b = 7",
                "UPDATE t SET a = 1.0 WHERE typeof(a) = 'integer' AND a = 1",
                "REPLACE INTO t VALUES (2, 7, 'the integer replaces the float')",
                "DELETE FROM t",
                &insert,
            ],
        );
        // The same keys as copy positions.
        let mut paged = pair
            .to("app.paged", "paged.db", litepost_replicate::ReplicationOptions::default())
            .replicator()
            .unwrap()
            .rows_per_read(1);
        paged.catch_up().unwrap();
        assert_eq!(rows(&super::open(pair.path("paged.db")), "SELECT * FROM t"), rows(&pair.app, "SELECT * FROM t"));
    }
}

#[test]
fn random_float_keys_are_deleted_in_the_target() {
    let (pair, mut replicator) = Pair::replicated("CREATE TABLE t (k REAL PRIMARY KEY)");
    let mut bits = 0x9e37_79b9_7f4a_7c15_u64;
    pair.run("BEGIN");
    for _ in 0..2_000 {
        bits = bits.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        pair.app.execute("INSERT INTO t SELECT ?1 WHERE ?1 NOTNULL", [f64::from_bits(bits)]).unwrap();
    }
    pair.follow(&mut replicator, &["COMMIT", "DELETE FROM t"]);
}

#[test]
fn text_keys_of_a_utf_16_database_are_logged() {
    for encoding in ["UTF-16le", "UTF-16be"] {
        let (pair, mut replicator) =
            Pair::replicated(&format!("PRAGMA encoding = '{encoding}'; CREATE TABLE t (k TEXT PRIMARY KEY, v INT)"));
        pair.follow(
            &mut replicator,
            &["INSERT INTO t VALUES (char(233, 128512), 1), ('b', 2)", "DELETE FROM t WHERE v = 1"],
        );
    }
}

#[test]
fn a_changed_key_leaves_the_target() {
    let (pair, mut replicator) = Pair::replicated("CREATE TABLE t (id INTEGER PRIMARY KEY, v INT)");
    let changes =
        ["UPDATE t SET id = id + 10", "UPDATE t SET rowid = id + 10", "UPDATE OR REPLACE t SET oid = 22 WHERE v = 1"];
    pair.follow(&mut replicator, &[&fill("t", 3, "i, i")]);
    pair.follow(&mut replicator, &changes);
    let (pair, mut replicator) = Pair::replicated("CREATE TABLE t (k TEXT COLLATE NOCASE PRIMARY KEY, v INT)");
    pair.follow(
        &mut replicator,
        &[
            "INSERT INTO t VALUES ('a', 1), ('b', 2), ('c', 3)",
            "UPDATE t SET k = 'A' WHERE k = 'a'",
            "REPLACE INTO t VALUES ('B', 4)",
            "UPDATE OR REPLACE t SET k = 'C' WHERE k = 'a'",
            "REPLACE INTO t (rowid, k, v) SELECT rowid, 'd', 5 FROM t WHERE k = 'b'",
            "UPDATE OR REPLACE t SET rowid = (SELECT rowid FROM t WHERE k = 'c') WHERE k = 'd'",
        ],
    );
    assert_eq!(rows(&pair.target(), "SELECT * FROM t"), ["'d' 5"]);
}

#[test]
fn a_row_that_replace_evicts_leaves_the_target() {
    // The index, then a row that conflicts with row 1, and an update that makes row 2 conflict with that row.
    let cases = [
        ("(a)", "(9, 'x', 5, 'p')", "a = 'x'"),
        ("(a COLLATE NOCASE DESC, n)", "(9, 'X', '1', 'p')", "a = 'x', n = 1"),
        ("(n / 100) WHERE t.n >= .5 AND \"t\".a <> 'y'", "(9, 'q', 5, 'p')", "a = 'r'"),
        ("(lower(a) || abs(n))", "(9, 'X', -1, 'p')", "n = 1, a = 'x'"),
        ("(g)", "(9, 'X', 2, 'p')", "a = 'x'"),
        ("(d)", "(9, 'q', 5, NULL)", "d = NULL"),
        ("(json_extract(d, '$')) WHERE json_valid(d)", "(9, 'q', 5, ' 7')", "d = '7 '"),
    ];
    for (index, row, update) in cases {
        let (pair, mut replicator) = Pair::replicated(&format!(
            "CREATE TABLE t (id INTEGER PRIMARY KEY, a TEXT, n INT, d TEXT NOT NULL DEFAULT \"7\", g TEXT AS (upper(a) || (n > 0)));
             CREATE UNIQUE INDEX u ON t {index};
             INSERT INTO t VALUES (1, 'x', 1, '7'), (2, 'y', 2, 'not JSON')"
        ));
        let (insert, update) =
            (format!("REPLACE INTO t VALUES {row}"), format!("UPDATE OR REPLACE t SET {update} WHERE id = 2"));
        pair.follow(&mut replicator, &[&format!("INSERT OR IGNORE INTO t VALUES {row}"), &insert, &update]);
        assert_eq!(rows(&pair.target(), "SELECT id FROM t"), ["2"], "{index}");
        pair.follow(&mut replicator, &["REPLACE INTO t VALUES (3, 'z', 300, 'no JSON either')"]);
        // A migration can drop the columns before the triggers are updated.
        pair.run(
            "DROP INDEX u; ALTER TABLE t DROP g; ALTER TABLE t DROP a; ALTER TABLE t DROP d; ALTER TABLE t DROP n",
        );
        pair.run("INSERT INTO t VALUES (4); UPDATE t SET id = 5 WHERE id = 4");
        replicator.catch_up().unwrap();
        pair.assert_equal("t");
    }
}

#[test]
fn one_replace_can_evict_a_row_for_each_index() {
    let (pair, mut replicator) = Pair::replicated(
        "CREATE TABLE t (k TEXT, n REAL, a INT UNIQUE ON CONFLICT REPLACE, b INT UNIQUE ON CONFLICT REPLACE, PRIMARY KEY (k, n)) WITHOUT ROWID;
         INSERT INTO t VALUES ('p', 0.1, 1, 1), ('q', 2, 2, 2), ('r', 3, 3, 3)",
    );
    let upsert = "INSERT INTO t VALUES ('z', 9, 3, 9) ON CONFLICT (a) DO UPDATE SET k = excluded.k, b = 8";
    pair.follow(&mut replicator, &["INSERT INTO t VALUES ('s', 4, 1, 2)", upsert]);
    assert_eq!(rows(&pair.target(), "SELECT k FROM t"), ["'s'", "'z'"]);
}

#[test]
fn the_applications_triggers_and_cascades_are_followed() {
    let (pair, mut replicator) = Pair::replicated(
        "CREATE TABLE \"o'\"\"p\" (id INTEGER PRIMARY KEY);
         CREATE TABLE t (id INTEGER PRIMARY KEY, parent INT REFERENCES \"o'\"\"p\" ON DELETE CASCADE, edits INT DEFAULT 0);
         PRAGMA foreign_keys = ON; INSERT INTO \"o'\"\"p\" VALUES (1), (2)",
    );
    pair.run(
        "CREATE TRIGGER counted AFTER UPDATE OF parent ON t BEGIN UPDATE t SET edits = edits + 1 WHERE id = NEW.id; END;
         CREATE TRIGGER cancels AFTER INSERT ON t BEGIN SELECT RAISE(IGNORE); END;
         INSERT INTO t (id, parent) VALUES (1, 1)",
    );
    replicator.catch_up().unwrap();
    let changes = [
        "INSERT INTO t (id, parent) VALUES (70, 1)",
        "UPDATE t SET parent = 2 WHERE id = 1",
        "DELETE FROM \"o'\"\"p\" WHERE id = 1",
    ];
    pair.follow(&mut replicator, &changes);
    assert_eq!(pair.app.last_insert_rowid(), 70);
    assert_eq!(rows(&pair.target(), "SELECT * FROM t"), ["1 2 1"]);
    pair.assert_equal("o'\"p");
}

#[test]
fn a_null_key_holds_the_replica_until_it_is_corrected() {
    let (pair, mut replicator) = Pair::replicated("CREATE TABLE t (a TEXT, b TEXT, PRIMARY KEY (a, b))");
    pair.run("INSERT INTO t VALUES ('w', 'x'), ('x', NULL)");
    let expected = "table t, key ('x', NULL), column b: a primary key with NULL does not identify a row";
    assert_eq!(failure(replicator.catch_up()), expected);
    assert_eq!(number(&pair.target(), "SELECT count(*) FROM t"), 0);
    pair.follow(&mut replicator, &["UPDATE t SET b = 'y' WHERE b IS NULL"]);
}

#[test]
fn the_outboxs_limits_do_not_fail_a_write_to_a_table() {
    let (mut pair, mut replicator) = Pair::replicated("CREATE TABLE t (k TEXT PRIMARY KEY)");
    litepost::schema::set_max_pending(&mut pair.app, Some(3)).unwrap();
    limits::set(&mut pair.app, ByteLimit::Payload, Some(1024)).unwrap();
    limits::set(&mut pair.app, ByteLimit::Pending, Some(1024)).unwrap();
    pair.run("INSERT INTO litepost_outbox (topic, payload) VALUES ('orders', zeroblob(1024))");
    pair.follow(&mut replicator, &[&fill("t", 10, "printf('%.*c', 2000 + i, 'k')")]);
    let refused = pair.app.execute("INSERT INTO litepost_outbox (topic, payload) VALUES ('orders', '')", []);
    assert!(refused.unwrap_err().to_string().contains("outbox is full"));
}

#[test]
fn the_triggers_go_when_the_outbox_is_dropped() {
    let (pair, mut replicator) = Pair::replicated("CREATE TABLE t (id INTEGER PRIMARY KEY)");
    pair.run("DROP TABLE litepost_outbox");
    assert!(failure(replicator.step()).contains("litepost_outbox"));
    // A connection notices a new schema only when a statement runs, and the INSERT would fail before that.
    pair.run("SELECT * FROM t; INSERT INTO t VALUES (1)");
}

#[test]
fn a_change_is_logged_although_the_applications_trigger_then_fails() {
    let (pair, mut replicator) =
        Pair::replicated("CREATE TABLE t (id INTEGER PRIMARY KEY, v); INSERT INTO t VALUES (1, 'old')");
    pair.run("CREATE TRIGGER fails AFTER UPDATE ON t BEGIN INSERT INTO t VALUES (1, 'twice'); END");
    replicator.catch_up().unwrap();
    pair.app.execute_batch("UPDATE OR FAIL t SET v = 'new'").unwrap_err();
    replicator.catch_up().unwrap();
    assert_eq!(rows(&pair.target(), "SELECT v FROM t"), ["'new'"]);
}

#[test]
fn invalid_json_that_a_check_ignores_does_not_fail_the_write() {
    let (pair, mut replicator) = Pair::replicated(
        "CREATE TABLE t (id INTEGER PRIMARY KEY, doc TEXT CHECK (json_valid(doc) OR doc IS NULL));
         CREATE UNIQUE INDEX by_name ON t (json_extract(doc, '$.name')); INSERT INTO t VALUES (1, '{\"name\": 1}')",
    );
    let writes = [
        "INSERT OR IGNORE INTO t VALUES (2, 'plain')",
        "UPDATE OR IGNORE t SET doc = 'plain'",
        "REPLACE INTO t VALUES (3, '{\"name\": 1}')",
    ];
    pair.follow(&mut replicator, &writes);
    assert_eq!(rows(&pair.target(), "SELECT id FROM t"), ["3"]);
}
