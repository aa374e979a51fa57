//! Change events, from an application's write to the event that the log reader returns.

mod debezium;
mod displacement;

use litepost::lanes::LaneStore;
use litepost::limits::{self, ByteLimit};
use litepost::log::LogReader;
use litepost_core::{Event, HintScope, Millis, Seq};
use litepost_replicate::changes::{self, CaptureDeclaration, DeclaredTable, SchemaFollower};
use litepost_store::lanes::{RetentionPolicy, StartPosition};
use rusqlite::Connection;
use serde_json::{Value, json};

struct Shop {
    app: Connection,
    read: Seq,
    folder: tempfile::TempDir,
}

fn declaration(exclude: &[&str]) -> CaptureDeclaration {
    let table =
        DeclaredTable { name: "t".into(), topic: None, exclude: exclude.iter().map(ToString::to_string).collect() };
    CaptureDeclaration {
        app: "shop".into(),
        database: "main;db".into(),
        tables: vec![table],
        ..CaptureDeclaration::default()
    }
}

impl Shop {
    fn new(schema: &str) -> Self {
        let folder = tempfile::tempdir().unwrap();
        let mut app = Connection::open(folder.path().join("shop.db")).unwrap();
        app.execute_batch(&format!("PRAGMA synchronous = OFF; PRAGMA trusted_schema = OFF; {schema}")).unwrap();
        litepost::schema::migrate(&mut app).unwrap();
        Self { app, read: Seq::ZERO, folder }
    }

    fn capturing(schema: &str) -> Self {
        let mut shop = Self::new(schema);
        assert_eq!(changes::apply(&mut shop.app, &declaration(&[])).unwrap().installed, ["t"]);
        shop
    }

    fn follower(&self, exclude: &[&str]) -> SchemaFollower {
        SchemaFollower::new(Connection::open(self.folder.path().join("shop.db")).unwrap(), declaration(exclude))
    }

    /// Runs `sql`, and returns the events since the last call.
    fn events(&mut self, sql: &str) -> Vec<Event> {
        self.app.execute_batch(sql).unwrap();
        let mut log = LogReader::open(self.folder.path().join("shop.db")).unwrap();
        let mut events: Vec<Event> = Vec::new();
        while self.read < log.head().unwrap() {
            events.extend_from_slice(log.read_after(self.read, 1_000, 1 << 20).unwrap().events());
            self.read = events.last().unwrap().seq;
        }
        assert!(events.iter().all(|event| event.defect.is_none()), "{events:?}");
        events
    }

    /// Like `events`, as `[op, before, after]`, or the reason of a gap.
    fn changes(&mut self, sql: &str) -> Value {
        let short = |body: Value| match body["op"].as_str() {
            Some("m") => body["message"]["reason"].clone(),
            _ => json!([body["op"], body["before"], body["after"]]),
        };
        self.events(sql).iter().map(body).map(short).collect()
    }

    fn keys(&mut self, sql: &str) -> Vec<String> {
        self.events(sql).iter().map(|event| event.key.as_ref().unwrap().as_str().to_owned()).collect()
    }
}

fn body(event: &Event) -> Value {
    serde_json::from_str(event.payload.as_str().unwrap()).unwrap()
}

#[test]
fn an_event_has_debeziums_envelope() {
    let mut shop =
        Shop::capturing(r#"CREATE TABLE t (id INTEGER PRIMARY KEY, "a;'""b" TEXT); INSERT INTO t VALUES (7, 'old')"#);
    let events = shop.events(r#"UPDATE t SET "a;'""b" = 'new'"#);
    let [event] = events.as_slice() else { panic!("{events:?}") };
    assert_eq!((&*event.topic, &*event.kind, event.key.as_ref().unwrap().as_str()), ("shop.t", "row.updated", "7"));
    let time = event.created_at.0;
    let source = json!({
        "version": "1", "connector": "sqlite", "name": "shop", "db": "main;db", "table": "t", "snapshot": "false", "ts_ms": time, "seq": 1
    });
    let (before, after) = (json!({"id": 7, "a;'\"b": "old"}), json!({"id": 7, "a;'\"b": "new"}));
    assert_eq!(body(event), json!({"before": before, "after": after, "source": source, "op": "u", "ts_ms": time}));
}

#[test]
fn a_new_key_is_a_delete_and_a_create() {
    let mut shop = Shop::capturing("CREATE TABLE t (id INTEGER PRIMARY KEY); INSERT INTO t VALUES (1)");
    assert_eq!(shop.changes("UPDATE t SET rowid = 2"), json!([["d", {"id": 1}, null], ["c", null, {"id": 2}]]));
    assert_eq!(
        shop.keys("UPDATE t SET id = 3; BEGIN; DELETE FROM t; ROLLBACK; UPDATE t SET id = 3; DELETE FROM t"),
        ["2", "3", "3", "3"]
    );

    let mut shop = Shop::capturing("CREATE TABLE t (a TEXT COLLATE NOCASE, b, PRIMARY KEY (a, b)) WITHOUT ROWID");
    let keys = shop.keys(r#"INSERT INTO t VALUES ('x"\', 1); UPDATE t SET a = upper(a); UPDATE t SET b = 1.0"#);
    assert_eq!(keys, [r#"["x\"\\",1]"#, r#"["x\"\\",1]"#, r#"["X\"\\",1]"#, r#"["X\"\\",1]"#, r#"["X\"\\",1.0]"#]);
}

#[test]
fn every_key_gives_a_deliverable_event() {
    let mut shop = Shop::capturing("CREATE TABLE t (id PRIMARY KEY)");
    let keys = shop.keys(
        "INSERT INTO t VALUES ('a b'), ('é\u{10348}'), (x'00FF'), (CAST(x'61ff' AS TEXT)), (CAST(x'c3' AS TEXT)), (char(97, 0)), (char(10)), (NULL), (-1.5)",
    );
    assert_eq!(keys, ["a b", "é\u{10348}", "00ff", "61ff", "c3", "6100", "0a", "null", "-1.5"]);
}

#[test]
fn values_are_exact_in_every_text_encoding() {
    for encoding in ["UTF-8", "UTF-16le", "UTF-16be"] {
        let columns = "id INTEGER PRIMARY KEY, big, digits TEXT, text, blob, empty, whole REAL, huge, cap AS (whole / 4), column1";
        let mut shop = Shop::capturing(&format!("PRAGMA encoding = '{encoding}'; CREATE TABLE t ({columns})"));
        let row = json!({
            "id": i64::MIN, "big": i64::MAX, "digits": "007", "text": "é\0;\u{10348}\"", "blob": "AP87", "empty": "", "whole": 3.0,
            "huge": "-Infinity", "cap": 0.75, "column1": null
        });
        let sql = "INSERT INTO t VALUES (-9223372036854775808, 9223372036854775807, '007', 'é' || char(0) || ';\u{10348}\"', x'00ff3b', x'', 3, -9e999, NULL); \
            DELETE FROM t";
        assert_eq!(shop.changes(sql), json!([["c", null, row], ["d", row, null]]), "{encoding}");
    }
    let mut shop = Shop::capturing("CREATE TABLE t (id INTEGER PRIMARY KEY, v)");
    assert_eq!(shop.changes("INSERT INTO t VALUES (1, CAST(x'ff3b' AS TEXT))")[0][2]["v"], json!({"$blob": "/zs="}));
}

#[test]
fn floats_keep_every_bit() {
    let mut shop = Shop::capturing("CREATE TABLE t (id INTEGER PRIMARY KEY, v REAL)");
    let spread = (1..3_000_u64)
        .map(|n| f64::from_bits(n.wrapping_mul(0x9e37_79b9_7f4a_7c15)))
        .filter(|number| number.is_finite());
    let numbers: Vec<f64> = spread.chain([0.1 + 0.2, f64::MAX, f64::MIN_POSITIVE, 5e-324]).collect();
    shop.app.execute_batch("BEGIN").unwrap();
    for number in &numbers {
        shop.app.prepare_cached("INSERT INTO t (v) VALUES (?1)").unwrap().execute([number]).unwrap();
    }
    // serde_json does not parse floats exactly.
    let bits = |event: &Event| {
        let digits = event.payload.as_str().unwrap().split_once("\"v\":").unwrap().1.split_once('}').unwrap().0;
        digits.parse::<f64>().unwrap().to_bits()
    };
    let delivered: Vec<u64> = shop.events("COMMIT").iter().map(bits).collect();
    assert_eq!(delivered, numbers.iter().map(|number| number.to_bits()).collect::<Vec<_>>());
}

#[test]
fn a_table_may_have_2000_columns() {
    let columns: Vec<String> = (1..2_000).map(|n| format!("c{n} DEFAULT {n}")).collect();
    let mut shop = Shop::capturing(&format!(
        "CREATE TABLE t (id INTEGER PRIMARY KEY, {}); INSERT INTO t (id) VALUES (0)",
        columns.join(", ")
    ));
    let mut row: Value = (1..2_000).map(|n| (format!("c{n}"), n)).chain([("id".to_owned(), 0)]).collect();
    let before = row.clone();
    row["c1999"] = json!("last");
    assert_eq!(shop.changes("UPDATE t SET c1999 = 'last'"), json!([["u", before, row]]));
    limits::set(&mut shop.app, ByteLimit::Payload, Some(1_024)).unwrap();
    assert_eq!(shop.changes("DELETE FROM t"), json!([["d", {}, null]]));
}

#[test]
fn a_row_above_the_payload_limit_loses_only_its_large_values() {
    let mut shop = Shop::capturing("CREATE TABLE t (id INTEGER PRIMARY KEY, small, large)");
    limits::set(&mut shop.app, ByteLimit::Payload, Some(2_000)).unwrap();
    let gone = json!({"id": 1, "small": "s", "large": "__debezium_unavailable_value"});
    let whole = json!({"id": 1, "small": "s", "large": "0".repeat(1_500)});
    let changes =
        shop.changes("INSERT INTO t VALUES (1, 's', hex(zeroblob(750))); UPDATE t SET large = zeroblob(1000)");
    assert_eq!(changes, json!([["c", null, whole], ["u", gone, gone]]));
    for size in 0..1_100 {
        shop.app
            .prepare_cached("UPDATE t SET small = zeroblob(?1), large = hex(zeroblob(?1))")
            .unwrap()
            .execute([size])
            .unwrap();
    }
}

#[test]
fn migrations_succeed_and_consumers_hear_of_them() {
    let mut shop = Shop::new("CREATE TABLE t (id INTEGER PRIMARY KEY, a, b)");
    let mut follower = shop.follower(&[]);
    assert_eq!(follower.poll().unwrap().installed, ["t"]);
    assert_eq!(shop.changes("CREATE INDEX by_a ON t (a); CREATE TABLE other (x); VACUUM"), json!([]));
    assert!(follower.poll().unwrap().is_empty());

    let changes = shop.changes(
        "ALTER TABLE t DROP COLUMN b; ALTER TABLE t RENAME a TO c; INSERT INTO t VALUES (1, 2); UPDATE t SET id = 3",
    );
    let row = |id: i64| json!({"id": id, "a": 2, "b": null});
    assert_eq!(changes, json!([["c", null, row(1)], ["d", row(1), null], ["c", null, row(3)]]));
    follower.poll().unwrap();
    assert_eq!(shop.changes("DELETE FROM t"), json!(["schema_changed", ["d", {"id": 3, "c": 2}, null]]));

    let rebuild = "CREATE TABLE new (id INTEGER PRIMARY KEY, c); DROP TABLE t; ALTER TABLE new RENAME TO t; INSERT INTO t VALUES (4, 0)";
    assert_eq!(shop.changes(rebuild), json!([]));
    assert!(!changes::is_applied(&mut shop.app, &declaration(&[])).unwrap());
    follower.poll().unwrap();
    assert_eq!(shop.changes("DELETE FROM t"), json!(["triggers_dropped", ["d", {"id": 4, "c": 0}, null]]));

    shop.changes("ALTER TABLE t RENAME TO away");
    follower.poll().unwrap();
    assert_eq!(
        shop.changes("INSERT INTO away VALUES (5, 0); ALTER TABLE away RENAME TO t"),
        json!(["capture_stopped"])
    );
    follower.poll().unwrap();
    assert_eq!(shop.changes("DELETE FROM t"), json!(["capture_resumed", ["d", {"id": 5, "c": 0}, null]]));
    assert!(changes::is_applied(&mut shop.app, &declaration(&[])).unwrap());
}

#[test]
fn consumers_hear_of_migrations_that_leave_the_schema_as_it_was() {
    const TABLE: &str = "CREATE TABLE t (id INTEGER PRIMARY KEY, last);";
    let migrations = [
        format!("DROP TABLE t; {TABLE} {{own}}"),
        "CREATE TABLE new (id INTEGER PRIMARY KEY, last); DROP TABLE t; ALTER TABLE new RENAME TO t; {own}; VACUUM"
            .into(),
        "{drop all}; DELETE FROM t; {all}".into(),
        "{drop all}; DELETE FROM t; {all}; VACUUM".into(),
        "ALTER TABLE t DROP last; ALTER TABLE t ADD last".into(),
        "ALTER TABLE t DROP last; ALTER TABLE t ADD last; CREATE INDEX i ON t (last)".into(),
    ];
    for migration in migrations {
        let mut shop = Shop::new("");
        shop.changes(&format!("{TABLE} INSERT INTO t VALUES (1, 1)"));
        shop.follower(&[]).poll().unwrap();
        let list = |each: &str, table: &str| -> String {
            let sql = format!(
                "SELECT group_concat({each}, ';') FROM sqlite_schema WHERE type = 'trigger' AND tbl_name LIKE '{table}'"
            );
            shop.app.query_row(&sql, [], |row| row.get(0)).unwrap()
        };
        let sql = (migration.replace("{own}", &list("sql", "t")).replace("{all}", &list("sql", "%")))
            .replace("{drop all}", &list("'DROP TRIGGER ' || name", "%"));
        assert_eq!(shop.changes(&sql), json!([]));
        assert_eq!(changes::unfinished(&shop.app).unwrap().len(), 1, "{migration}");
        let mut follower = shop.follower(&[]);
        follower.poll().unwrap();
        assert_eq!(shop.changes("VACUUM"), json!(["schema_changed"]), "{migration}");
        assert!(follower.poll().unwrap().is_empty());
    }
}

#[test]
fn consumers_hear_of_a_column_that_was_filled_under_another_name() {
    let mut shop = Shop::capturing("CREATE TABLE t (id INTEGER PRIMARY KEY,last); INSERT INTO t VALUES (1, 1)");
    shop.changes("ALTER TABLE t ADD n; UPDATE t SET n = 2; ALTER TABLE t DROP last; ALTER TABLE t RENAME n TO last");
    shop.follower(&[]).poll().unwrap();
    assert_eq!(shop.changes(""), json!(["schema_changed"]));
}

#[test]
fn pruning_does_not_hide_a_replaced_column() {
    let mut shop =
        Shop::capturing("CREATE TABLE t (id INTEGER PRIMARY KEY, last); INSERT INTO t VALUES (1, 1), (2, 2)");
    let mut lanes = LaneStore::open(shop.folder.path().join("shop.db")).unwrap();
    lanes.register("shop.sink", 1, StartPosition::Earliest).unwrap();
    let mut notices_after = |migration: &str| {
        shop.events(&format!(
            "{migration}; UPDATE t SET last = 3 WHERE id = 1;
            INSERT INTO litepost_outbox (topic, payload) VALUES ('other', '1');
            UPDATE litepost_cursor SET acked = (SELECT max(seq) FROM litepost_outbox)"
        ));
        assert!(lanes.prune(RetentionPolicy::default(), Millis(0), 500).unwrap() > 0);
        shop.follower(&[]).poll().unwrap();
        shop.changes("")
    };
    assert_eq!(notices_after("ALTER TABLE t DROP last; ALTER TABLE t ADD last"), json!(["schema_changed"]));
    assert_eq!(notices_after(""), json!([]));

    shop.events("CREATE TABLE scratch (x); DROP TABLE scratch");
    shop.follower(&[]).poll().unwrap();
    assert_eq!(shop.changes(""), json!([]), "the next audit has the log again");
}

#[test]
fn a_table_gets_no_notice_for_migrations_that_cannot_have_touched_it() {
    let rebuilds = "CREATE TABLE n (x); DROP TABLE o; ALTER TABLE n RENAME TO o;".repeat(5);
    let migrations = [
        "CREATE TABLE scratch (x); DROP TABLE scratch",
        "ALTER TABLE o ADD a; ALTER TABLE o ADD b; ALTER TABLE o ADD c",
        &rebuilds,
        "VACUUM; VACUUM; VACUUM",
    ];
    // The last number is how many of the migrations the table's own evidence rules out.
    for (columns, value, count) in [
        (", last)", "1", 4),
        (", last UNIQUE)", "NULL", 4),
        (", last NOT NULL)", "0", 4),
        (", last); CREATE INDEX i ON t (last)", "NULL", 3),
        (",\n last)", "NULL", 1),
    ] {
        let mut shop = Shop::capturing(&format!(
            "CREATE TABLE o (x); CREATE TABLE t (id INTEGER PRIMARY KEY{columns}; INSERT INTO t VALUES (1, {value})"
        ));
        let mut follower = shop.follower(&[]);
        for migration in &migrations[..count] {
            shop.events(&format!(
                "INSERT INTO litepost_outbox (topic, type, payload) VALUES ('o', 'row.created', '1'); {migration}"
            ));
            follower.poll().unwrap();
            assert_eq!(shop.changes(""), json!([]), "{columns}; {migration}");
        }
    }
}

#[test]
fn litepost_does_not_suspect_its_own_schema_changes() {
    let mut shop = Shop::capturing("CREATE TABLE t (id INTEGER PRIMARY KEY)");
    for limit in [10_000, 20_000] {
        litepost::schema::set_max_pending(&mut shop.app, Some(limit)).unwrap();
        limits::set(&mut shop.app, ByteLimit::Pending, Some(limit * 1_000)).unwrap();
    }
    assert!(changes::is_applied(&mut shop.app, &declaration(&[])).unwrap());
}

#[test]
fn an_excluded_column_stays_out_when_it_is_misspelled_or_renamed() {
    let mut shop = Shop::new("CREATE TABLE t (id INTEGER PRIMARY KEY, a, secret)");
    for wrong in ["secrt", "id"] {
        let report = changes::apply(&mut shop.app, &declaration(&[wrong])).unwrap();
        assert_eq!((report.installed.len(), report.errors.len()), (0, 1), "{report:?}");
    }
    let mut follower = shop.follower(&["SECRET"]);
    follower.poll().unwrap();
    let changes = shop.changes("INSERT INTO t VALUES (1, 2, 3); ALTER TABLE t RENAME secret TO hash");
    assert_eq!(changes, json!(["capture_resumed", ["c", null, {"id": 1, "a": 2}]]));
    assert_eq!(follower.poll().unwrap().errors.len(), 1);
    assert_eq!(shop.changes("DELETE FROM t"), json!(["schema_changed", ["d", {"id": 1, "a": 2}, null]]));
}

#[test]
fn a_trigger_that_updates_its_own_table_is_named_and_runs_last() {
    let mut shop = Shop::capturing("CREATE TABLE t (id INTEGER PRIMARY KEY, stamp); CREATE TABLE log (id)");
    shop.changes(
        "CREATE TRIGGER audit AFTER UPDATE ON t BEGIN INSERT INTO log SELECT id FROM t; END;
         CREATE TRIGGER touch AFTER INSERT ON t BEGIN UPDATE OR FAIL [T] SET stamp = 9 WHERE id = NEW.id; END",
    );
    let warnings = changes::apply(&mut shop.app, &declaration(&[])).unwrap().warnings;
    assert!(
        warnings.len() == 2
            && warnings[0].render(&HintScope::default()).starts_with("the trigger touch writes to its own table t"),
        "{warnings:?}"
    );
    let (first, last) = (json!({"id": 1, "stamp": null}), json!({"id": 1, "stamp": 9}));
    assert_eq!(
        shop.changes("INSERT INTO t (id) VALUES (1)"),
        json!(["schema_changed", ["c", null, first], ["u", first, last]])
    );
}

#[test]
fn an_app_removes_only_its_own_capture() {
    let mut shop = Shop::capturing("CREATE TABLE t (id INTEGER PRIMARY KEY)");
    let nothing = |app: &str| CaptureDeclaration { app: app.into(), ..CaptureDeclaration::default() };
    assert!(changes::apply(&mut shop.app, &nothing("other")).unwrap().is_empty());
    let mut moved = declaration(&[]);
    moved.tables[0].topic = Some("it's".into());
    changes::apply(&mut shop.app, &moved).unwrap();
    let topics: Vec<String> =
        shop.events("INSERT INTO t VALUES (1)").iter().map(|event| event.topic.to_string()).collect();
    assert_eq!(topics, ["it's"]);
    assert_eq!(changes::apply(&mut shop.app, &nothing("shop")).unwrap().removed, ["t"]);
    assert_eq!(shop.changes("INSERT INTO t VALUES (2)"), json!([]));
    changes::apply(&mut shop.app, &moved).unwrap();
    assert_eq!(changes::remove(&mut shop.app).unwrap(), ["t"]);
    assert_eq!(shop.changes("INSERT INTO t VALUES (3)"), json!([]));
}
