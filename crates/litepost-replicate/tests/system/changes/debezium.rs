//! Debezium's format, and snapshots.

use std::collections::BTreeMap;

use litepost::lanes::LaneStore;
use litepost::limits::{self, ByteLimit};
use litepost_replicate::changes::snapshot::{self, SnapshotStepOutcome};
use litepost_replicate::changes::{self, CaptureDeclaration, ChangeFormat, SchemaFollower};
use litepost_store::lanes::StartPosition;
use rusqlite::Connection;
use serde_json::{Value, json};

use super::{Shop, body, declaration};

/// Starts the capture of `t` in Debezium's format.
fn follow(shop: &Shop) -> SchemaFollower {
    let connection = Connection::open(shop.folder.path().join("shop.db")).unwrap();
    connection.execute_batch("PRAGMA synchronous = OFF").unwrap();
    let mut follower =
        SchemaFollower::new(connection, CaptureDeclaration { format: ChangeFormat::Debezium, ..declaration(&[]) });
    follower.poll().unwrap();
    follower
}

#[test]
fn values_follow_their_columns_type_in_changes_and_snapshots() {
    for encoding in ["UTF-8", "UTF-16le", "UTF-16be"] {
        let insert = "INSERT INTO t VALUES (NULL, TRUE, 0, 't', NULL, 1, x'00ff', zeroblob(5000), 'é')";
        let mut shop = Shop::new(&format!(
            "PRAGMA encoding = '{encoding}'; CREATE TABLE t (id INTEGER PRIMARY KEY, yes BOOLEAN, no bool, word boolean, \
             unknown BOOLEAN, number INTEGER, small BLOB, large BLOB, text); {insert}"
        ));
        limits::set(&mut shop.app, ByteLimit::Payload, Some(4_000)).unwrap();
        let mut follower = follow(&shop);
        shop.app.execute_batch(insert).unwrap();
        assert_eq!(follower.continue_snapshot().unwrap(), SnapshotStepOutcome::Completed("t".into()));
        let row = |id: i64| {
            json!({
                "id": id, "yes": true, "no": false, "word": true, "unknown": null, "number": 1, "small": "AP8=",
                "large": "X19kZWJleml1bV91bmF2YWlsYWJsZV92YWx1ZQ==", "text": "é"
            })
        };
        assert_eq!(shop.changes(""), json!([["c", null, row(2)], ["r", null, row(1)]]), "{encoding}");
    }
}

#[test]
fn notices_have_their_own_topic_and_a_requested_snapshot_ends_with_one() {
    let mut shop = Shop::new("CREATE TABLE t (id INTEGER PRIMARY KEY, flag BOOLEAN, data BLOB)");
    let mut follower = follow(&shop);
    assert_eq!(follower.continue_snapshot().unwrap(), SnapshotStepOutcome::Completed("t".into()));
    shop.app.execute_batch("ALTER TABLE t DROP flag; ALTER TABLE t DROP data; INSERT INTO t VALUES (1)").unwrap();
    follower.poll().unwrap();
    assert_eq!(follower.continue_snapshot().unwrap(), SnapshotStepOutcome::Idle);
    snapshot::request(&mut shop.app, "T").unwrap();
    follower.continue_snapshot().unwrap();

    let events = shop.events("");
    let seen: Vec<_> = events.iter().map(|event| (&*event.topic, &*event.kind)).collect();
    let (rows, notices) = ("shop.t", "shop.litepost_messages");
    assert_eq!(
        seen,
        [(rows, "row.created"), (notices, "history.missing"), (rows, "row.read"), (notices, "snapshot.completed")]
    );
    assert_eq!((&body(&events[2])["source"]["seq"], &body(&events[3])["message"]["since"]), (&json!(3), &json!(2)));
    assert!(snapshot::request(&mut shop.app, "other").is_err());
}

#[test]
fn a_snapshot_leaves_half_of_the_outbox_to_the_application() {
    let mut shop =
        Shop::new(&format!("CREATE TABLE t (id INTEGER PRIMARY KEY); {} INSERT INTO t SELECT i FROM n", numbers(30)));
    litepost::schema::set_max_pending(&mut shop.app, Some(20)).unwrap();
    let mut follower = follow(&shop);
    assert_eq!(follower.continue_snapshot().unwrap(), SnapshotStepOutcome::Appended);
    assert_eq!(follower.continue_snapshot().unwrap(), SnapshotStepOutcome::Waiting("t".into()));
    assert_eq!(shop.events("DELETE FROM t WHERE id <= 10").len(), 20);
    assert_eq!(snapshot::unfinished(&shop.app).unwrap(), ["t"]);
    changes::remove(&mut shop.app).unwrap();
    assert!(snapshot::unfinished(&shop.app).unwrap().is_empty());
}

#[test]
fn a_snapshot_resumes_among_keys_with_null() {
    for key in ["a", "a, b", "b DESC, a"] {
        let rows = "INSERT INTO t SELECT iif(i % 3, NULL, i), iif(i % 4, NULL, i % 8), i FROM n";
        let mut shop = Shop::new(&format!("CREATE TABLE t (a, b, id, PRIMARY KEY ({key})); {} {rows}", numbers(60)));
        litepost::schema::set_max_pending(&mut shop.app, Some(14)).unwrap();
        LaneStore::open(shop.folder.path().join("shop.db"))
            .unwrap()
            .register("shop.sink", 1, StartPosition::Earliest)
            .unwrap();
        let (mut follower, mut ids) = (follow(&shop), Vec::new());
        while !snapshot::unfinished(&shop.app).unwrap().is_empty() {
            assert_ne!(follower.continue_snapshot().unwrap(), SnapshotStepOutcome::Waiting("t".into()));
            let events = shop.events("UPDATE litepost_cursor SET acked = (SELECT max(seq) FROM litepost_outbox)");
            assert!(events.len() <= 7 && ids.len() <= 60, "{key}: {ids:?}");
            ids.extend(events.iter().map(|event| body(event)["after"]["id"].as_i64().unwrap()));
        }
        ids.sort_unstable();
        assert_eq!(ids, (1..=60).collect::<Vec<_>>(), "{key}");
    }
}

fn numbers(count: u32) -> String {
    format!("WITH RECURSIVE n (i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < {count})")
}

/// Between the chunks, rows change and move across the snapshot's position, the file is vacuumed and the relay restarts.
#[test]
fn a_consumer_that_applies_the_log_in_order_ends_with_the_table() {
    let tables = [
        ("(a INTEGER PRIMARY KEY, b, id, v)", "i", "0"),
        ("(a TEXT COLLATE NOCASE PRIMARY KEY, b, id, v)", "iif(i % 2, 'K', 'k') || i", "0"),
        ("(a, b, id, v, PRIMARY KEY (b DESC, a)) WITHOUT ROWID", "iif(i % 3, i + 0.5, CAST(i AS BLOB))", "i % 7"),
        ("(a, b, id, v, PRIMARY KEY (a, b))", "iif(i % 9, i / 5, NULL)", "iif(i % 5 < 3, NULL, i)"),
    ];
    for (seed, (table, a, b)) in (1..).zip(tables) {
        let insert = |first: u32, count: u32| {
            format!("{} INSERT INTO t SELECT {a}, {b}, i, 0 FROM (SELECT i + {first} AS i FROM n);", numbers(count))
        };
        let mut shop = Shop::new(&format!("CREATE TABLE t {table}; {}", insert(0, 1_700)));
        let mut round = 0;
        while follow(&shop).continue_snapshot().unwrap() != SnapshotStepOutcome::Idle {
            round += 1;
            let (pick, fresh) = (format!("(id * 31 + {seed} * {round}) % 40"), insert(2_000 * round, 30));
            let moved = format!("UPDATE OR IGNORE t SET a = -id - 100000 * {round} WHERE {pick} = 2");
            let sql = format!(
                "UPDATE t SET v = v + 1 WHERE {pick} = 0; DELETE FROM t WHERE {pick} = 1; {moved}; {fresh} VACUUM"
            );
            shop.app.execute_batch(&sql).unwrap();
        }
        assert!(round > 3, "{table}");

        let (mut copy, mut reads) = (BTreeMap::<i64, Value>::new(), 0);
        for change in shop.events("").iter().map(body) {
            let id = change["after"]["id"].as_i64().or(change["before"]["id"].as_i64()).unwrap();
            let old = if change["op"] == "d" { copy.remove(&id) } else { copy.insert(id, change["after"].clone()) };
            if change["op"] == "r" {
                assert!(old.is_none_or(|old| old == change["after"]), "{table}: {change} is out of date");
                reads += 1;
            }
        }
        let mut rows = shop.app.prepare("SELECT id, v FROM t").unwrap();
        let rows: BTreeMap<i64, i64> = rows.query_map([], |row| row.try_into()).unwrap().map(Result::unwrap).collect();
        let copied: BTreeMap<i64, i64> = copy.iter().map(|(id, row)| (*id, row["v"].as_i64().unwrap())).collect();
        assert_eq!(copied, rows, "{table}");
        assert!(reads < 2_000, "{table}: {reads} rows were read");
    }
}

#[test]
fn consumers_hear_of_rows_that_vanish_in_a_rebuild_or_while_a_table_is_not_listed() {
    let mut shop = Shop::new("CREATE TABLE t (id INTEGER PRIMARY KEY); INSERT INTO t VALUES (1), (2)");
    follow(&shop).continue_snapshot().unwrap();
    let sql = "SELECT group_concat(sql, ';') FROM sqlite_schema WHERE type = 'trigger' AND tbl_name = 't'";
    let triggers: String = shop.app.query_row(sql, [], |row| row.get(0)).unwrap();
    shop.events(&format!(
        "CREATE TABLE new (id INTEGER PRIMARY KEY); DROP TABLE t; ALTER TABLE new RENAME TO t; {triggers}"
    ));
    follow(&shop);
    assert_eq!(shop.changes("VACUUM"), json!(["schema_changed"]));
    follow(&shop);
    changes::remove(&mut shop.app).unwrap();
    follow(&shop).continue_snapshot().unwrap();
    assert_eq!(shop.events("").iter().map(|event| &*event.kind).collect::<Vec<_>>(), ["snapshot.completed"]);
}

#[test]
fn a_gap_starts_an_unfinished_snapshot_again() {
    let rows = format!("{} INSERT INTO t SELECT i, i FROM n", numbers(501));
    let mut shop = Shop::new(&format!("CREATE TABLE t (id INTEGER PRIMARY KEY, last); {rows}"));
    let mut follower = follow(&shop);
    assert_eq!(follower.continue_snapshot().unwrap(), SnapshotStepOutcome::Appended);
    shop.events("ALTER TABLE t DROP last; ALTER TABLE t ADD last");
    follower.poll().unwrap();
    while follower.continue_snapshot().unwrap() != SnapshotStepOutcome::Idle {}
    let events: Vec<Value> = shop.events("").iter().map(body).collect();
    assert_eq!((events.len(), &events[1]["after"]), (503, &json!({"id": 1, "last": null})));
    assert_eq!(events[502]["message"]["since"], 501);
}
