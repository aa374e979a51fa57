//! Migrations, and what is refused instead of migrated; opening files that are something else.

use std::sync::Barrier;

use litepost::connection::{self, AccessMode, ConnectionOptions};
use litepost::schema::{self, SchemaState};
use litepost::{NewEvent, StoreError};
use litepost_core::HintScope;
use rusqlite::Connection;

use crate::support::{file_with, fill, open};

#[test]
fn ten_connections_migrate_a_new_file_at_once() {
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("new.db");
    let start = Barrier::new(10);
    let firsts: Vec<_> = std::thread::scope(|scope| {
        let threads: Vec<_> = (0..10)
            .map(|_| {
                scope.spawn(|| {
                    start.wait();
                    let mut own = ConnectionOptions::new(AccessMode::ReadWrite).create(true).open(&path).unwrap();
                    schema::migrate(&mut own).unwrap().from
                })
            })
            .collect();
        threads.into_iter().map(|thread| thread.join().unwrap()).collect()
    });
    assert_eq!(firsts.iter().filter(|from| from.is_none()).count(), 1, "one does it, the others find it done");
    let own = open(&path);
    assert_eq!(schema::version(&own).unwrap(), SchemaState::Current(3));
    let rows: i64 = own.query_row("SELECT count(*) FROM litepost_schema", [], |row| row.get(0)).unwrap();
    assert_eq!(rows, 3);
}

#[test]
fn the_ddl_text_makes_the_same_schema() {
    let dump = |connection: &Connection| -> Vec<(String, String)> {
        let mut statement = connection.prepare("SELECT name, coalesce(sql, '') FROM sqlite_schema ORDER BY 1").unwrap();
        statement.query_map([], |r| Ok((r.get(0)?, r.get(1)?))).unwrap().map(Result::unwrap).collect()
    };
    let mut migrated = Connection::open_in_memory().unwrap();
    schema::migrate(&mut migrated).unwrap();
    let by_hand = Connection::open_in_memory().unwrap();
    by_hand.execute_batch(&format!("BEGIN; {} COMMIT;", schema::ddl())).unwrap();
    assert_eq!(dump(&migrated), dump(&by_hand));
    assert_eq!(schema::version(&by_hand).unwrap(), SchemaState::Current(3));
}

#[test]
fn schema_json_is_current() {
    let mut file = Connection::open_in_memory().unwrap();
    let root = std::path::Path::new(env!("CARGO_MANIFEST_DIR")).join("../..");
    let quoted = |statements: &[String], margin: &str| {
        statements.iter().map(|sql| format!("{margin}{}", serde_json::json!(sql))).collect::<Vec<_>>().join(",\n")
    };
    let wanted = format!(
        "{{\n  \"version\": {},\n  \"install\": [\n{}\n  ],\n  \"upgrade\": {{\n    \"1\": [\n{}\n    ],\n    \"2\": [\n{}\n    ]\n  }},\n  \"jobs\": [\n{}\n  ]\n}}\n",
        schema::VERSION,
        quoted(&schema::statements(), "    "),
        quoted(&schema::upgrade_statements(1), "      "),
        quoted(&schema::upgrade_statements(2), "      "),
        quoted(&schema::job_statements(), "    ")
    );
    for directory in ["crates/litepost/sql", "clients/python/src/litepost/sql", "clients/node"] {
        let path = root.join(directory).join("schema.json");
        if std::env::var_os("LITEPOST_UPDATE").is_some() {
            std::fs::write(&path, &wanted).unwrap();
        }
        assert!(std::fs::read_to_string(path).unwrap() == wanted, "{directory}: run with LITEPOST_UPDATE=1");
    }
    file.execute_batch(litepost_testkit::FORMAT_1).unwrap();
    for statement in schema::upgrade_statements(1) {
        file.execute(&statement, []).unwrap();
    }
    assert!(schema::repair(&mut file).unwrap().1.is_empty());
}

#[test]
fn an_upgraded_file_equals_a_new_one_and_keeps_its_log_in_place() {
    let dump = |connection: &Connection| -> Vec<String> {
        let sql = "SELECT name || ': ' || sql FROM sqlite_schema WHERE sql NOT NULL AND name <> 'litepost_schema' \
                   UNION ALL SELECT name FROM litepost_meta UNION ALL SELECT '' || version FROM litepost_schema ORDER BY 1";
        connection.prepare(sql).unwrap().query_map([], |row| row.get(0)).unwrap().map(Result::unwrap).collect()
    };
    let root = |connection: &Connection| -> i64 {
        connection
            .query_row("SELECT rootpage FROM sqlite_schema WHERE name = 'litepost_outbox'", [], |r| r.get(0))
            .unwrap()
    };
    let fresh = open_new();
    assert!(dump(&fresh).iter().all(|sql| !sql.contains("--") && !sql.contains("VIEW")));
    for repair in [false, true] {
        let mut old = Connection::open_in_memory().unwrap();
        old.execute_batch(litepost_testkit::FORMAT_1).unwrap();
        let before = root(&old);
        if repair {
            assert!(schema::repair(&mut old).unwrap().1.is_empty());
        } else {
            schema::migrate(&mut old).unwrap();
        }
        assert_eq!((dump(&old), root(&old)), (dump(&fresh), before));
        old.execute_batch("ALTER TABLE litepost_outbox ADD COLUMN tenant TEXT").unwrap();
        assert!(schema::repair(&mut old).unwrap().1.is_empty());
        assert!(litepost::verify(&old).unwrap().is_healthy());
    }
}

fn open_new() -> Connection {
    let mut connection = Connection::open_in_memory().unwrap();
    schema::migrate(&mut connection).unwrap();
    connection
}

#[test]
fn verify_ignores_formatting_but_not_a_changed_rule() {
    let is_healthy = |edits: &[(&str, &str)]| {
        let connection = Connection::open_in_memory().unwrap();
        connection.execute_batch(&edits.iter().fold(schema::ddl(), |sql, (from, to)| sql.replace(from, to))).unwrap();
        litepost::verify(&connection).unwrap().is_healthy()
    };
    assert!(is_healthy(&[
        ("\n", " /* it's */\r\n\t-- \"a\n"),
        ("SELECT", "select"),
        (" <> ", "<>"),
        ("NEW.topic", "\"new\".[Topic]"),
        ("UPDATE ON litepost_outbox", "UPDATE ON `litepost_outbox` FOR EACH ROW"),
    ]));
    for edit in
        [("OLD.seq >", "OLD.seq >="), ("'text'", "'TEXT'"), ("value, ' '", "value, '  '"), ("OR NEW.headers", "-- ")]
    {
        assert!(!is_healthy(&[edit]), "{edit:?}");
    }
}

#[test]
fn a_missing_setting_turns_off_no_guarantee() {
    let insert = "INSERT INTO litepost_outbox (topic, payload, dedup_key) VALUES ('t', 'p', ?)";
    let mut app = open_new();
    schema::set_max_pending(&mut app, Some(2)).unwrap();
    app.execute_batch("DELETE FROM litepost_meta WHERE name IN ('dedup_window_ms', 'max_pending')").unwrap();
    assert_eq!(["a", "a", "b", "c"].map(|key| app.execute(insert, [key]).ok()), [Some(1), Some(0), Some(1), None]);
    assert_eq!(schema::max_pending(&app).unwrap(), Some(2));
    assert_eq!(
        schema::repair(&mut app).unwrap().1.recreated,
        ["litepost_meta.dedup_window_ms", "litepost_meta.max_pending"]
    );
    for damage in [
        "DROP TRIGGER litepost_outbox_max_pending",
        "DELETE FROM litepost_meta WHERE name = 'origin'",
        "DELETE FROM litepost_meta WHERE name = 'epoch'",
        "DELETE FROM litepost_schema",
    ] {
        app.execute_batch(damage).unwrap();
        assert!(
            schema::require_current(&app)
                .unwrap_err()
                .hint()
                .render(&HintScope::default())
                .contains("litepost migrate"),
            "{damage}"
        );
        assert_eq!(schema::repair(&mut app).unwrap().1.recreated.len(), 1, "{damage}");
        assert!(app.execute(insert, ["c"]).is_err(), "{damage}");
    }
    let old = Connection::open_in_memory().unwrap();
    old.execute_batch(litepost_testkit::FORMAT_1).unwrap();
    old.execute_batch("DELETE FROM litepost_meta WHERE name = 'dedup_window_ms'").unwrap();
    assert!(schema::require_current(&old).is_err());
}

#[test]
fn repair_keeps_the_rows_and_additions_of_a_copied_table() {
    let mut app = Connection::open_in_memory().unwrap();
    app.execute_batch(&schema::ddl().replace(" STRICT,", "").replace(" STRICT", "")).unwrap();
    app.execute_batch(
        "ALTER TABLE litepost_outbox ADD COLUMN tenant TEXT; CREATE INDEX by_tenant ON litepost_outbox (tenant);
         CREATE TABLE notes (seq REFERENCES litepost_outbox ON DELETE CASCADE);
         CREATE TRIGGER note AFTER INSERT ON litepost_outbox BEGIN INSERT INTO notes VALUES (NEW.seq); END;
         INSERT INTO litepost_outbox (topic, payload, tenant) VALUES ('t', x'00', 'a'), ('t', 'text', 'b')",
    )
    .unwrap();
    let (_, repair) = schema::repair(&mut app).unwrap();
    assert_eq!((repair.recreated.len(), repair.lost), (25, vec![]));
    app.execute_batch("INSERT INTO litepost_outbox (topic, payload, tenant) VALUES ('t', '007', 'c')").unwrap();
    let rows = "SELECT group_concat(quote(payload) || tenant ORDER BY seq) FROM litepost_outbox INDEXED BY by_tenant \
                JOIN notes USING (seq)";
    assert_eq!(app.query_row(rows, [], |row| row.get::<_, String>(0)).unwrap(), "X'00'a,'text'b,'007'c");
}

#[test]
fn repair_refuses_the_applications_own_objects() {
    let beside = format!("{} DROP TABLE litepost_audit; CREATE TABLE litepost_audit (who, what)", schema::ddl());
    for sql in ["CREATE TABLE litepost_meta (name, value)", "CREATE VIEW litepost_outbox AS SELECT 1", &beside] {
        let mut app = Connection::open_in_memory().unwrap();
        app.execute_batch(sql).unwrap();
        assert!(matches!(schema::repair(&mut app), Err(StoreError::ForeignObject { .. })), "{sql}");
    }
}

#[test]
fn only_migrate_upgrades_a_format_1_file() {
    let mut connection = Connection::open_in_memory().unwrap();
    connection.execute_batch(litepost_testkit::FORMAT_1).unwrap();
    assert_eq!(schema::install(&mut connection).unwrap().to, 1);
    schema::require_current(&connection).unwrap();
    assert!(matches!(schema::require_known(&connection), Err(StoreError::SchemaOlder { found: 1, known: 3 })));
    assert_eq!(schema::migrate(&mut connection).unwrap(), schema::MigrationReport { from: Some(1), to: 3 });
    assert!(!connection.prepare("SELECT 1 FROM sqlite_schema WHERE type = 'view'").unwrap().exists([]).unwrap());
}

#[test]
fn headers_must_be_strict_json() {
    let file = file_with("PRAGMA journal_mode = WAL");
    let app = open(&file.path);
    let insert = |headers| {
        app.execute("INSERT OR IGNORE INTO litepost_outbox (topic, payload, headers) VALUES ('t', 'p', ?)", [headers])
    };
    for valid in ["{}", " {\n\t\"a b\": [1.0e3, -0, \"\\u00e9\\/é \\n\"], \"a b\": null}\r\n"] {
        assert_eq!(insert(valid), Ok(1), "{valid}");
    }
    for invalid in [" ", "{a:1}", "{'a':1}", "{\"a\":1,}", "{\"a\":0x1}", "{/**/}", "{\"a\":\"\t\"}", "{\"a\"}", "{}{}"]
    {
        assert!(insert(invalid).is_err(), "{invalid}");
    }
}

#[test]
fn foreign_newer_and_damaged_files_are_refused_and_left_alone() {
    let state = |sql: &str| {
        let mut connection = Connection::open_in_memory().unwrap();
        connection.execute_batch(sql).unwrap();
        let before: i64 = connection.query_row("PRAGMA schema_version", [], |r| r.get(0)).unwrap();
        let error = schema::migrate(&mut connection).unwrap_err().to_string();
        let after: i64 = connection.query_row("PRAGMA schema_version", [], |r| r.get(0)).unwrap();
        assert_eq!(before, after, "{sql} was changed");
        error
    };
    let ours = schema::ddl();
    assert_eq!(
        state("CREATE TABLE LitePost_Outbox (x)"),
        "the database has an object named litepost_outbox that litepost did not create"
    );
    assert_eq!(
        state("CREATE TABLE litepost_schema (a, b)"),
        "the database has an object named litepost_schema that litepost did not create"
    );
    assert_eq!(
        state(&format!("{ours} INSERT INTO litepost_schema VALUES (7, 0, 'later')")),
        "the litepost tables have schema version 7, but this program supports up to 3"
    );
    assert_eq!(
        state(&format!("{ours} DROP TRIGGER litepost_outbox_delete")),
        "the litepost schema is incomplete: litepost_outbox_delete is missing"
    );
    let mut beside = Connection::open_in_memory().unwrap();
    beside.execute_batch("CREATE TABLE litepost_stamps (x)").unwrap();
    assert_eq!(schema::migrate(&mut beside).unwrap().from, None, "only our own names count");
}

#[test]
fn what_is_no_database_is_named() {
    let folder = tempfile::tempdir().unwrap();
    let missing = folder.path().join("missing.db");
    let error = connection::open(&missing, AccessMode::ReadWrite).unwrap_err();
    assert_eq!(error.to_string(), format!("{} does not exist", missing.display()));
    assert!(!missing.exists());
    let error = connection::open(folder.path(), AccessMode::ReadOnly).unwrap_err();
    assert_eq!(error.to_string(), format!("{} is not a file", folder.path().display()));
    let text = folder.path().join("notes.txt");
    std::fs::write(&text, "x".repeat(5000)).unwrap();
    let error = connection::open(&text, AccessMode::ReadWrite).unwrap_err();
    assert_eq!(error.to_string(), format!("{} is not a SQLite database, or it is encrypted", text.display()));
    assert!(!error.hint().is_empty());
    assert_eq!(std::fs::read(&text).unwrap().len(), 5000);
    let plain = folder.path().join("plain.db");
    Connection::open(&plain).unwrap().execute_batch("CREATE TABLE t (x)").unwrap();
    let error = litepost::log::LogReader::open(&plain).unwrap_err();
    assert!(matches!(error, StoreError::NotMigrated), "{error}");
}

/// What an application may have set, and what must be as it was after litepost has done all it does.
#[test]
fn the_applications_pragmas_stay_as_they_are() {
    const PRAGMAS: [&str; 8] = [
        "journal_mode",
        "page_size",
        "user_version",
        "application_id",
        "auto_vacuum",
        "encoding",
        "journal_size_limit",
        "max_page_count",
    ];
    let read = |path: &std::path::Path| -> Vec<String> {
        let connection = Connection::open(path).unwrap();
        let one = |name: &&str| {
            connection
                .query_row(&format!("PRAGMA {name}"), [], |r| r.get::<_, rusqlite::types::Value>(0))
                .map(|value| format!("{name} {value:?}"))
                .unwrap()
        };
        PRAGMAS.iter().map(one).collect()
    };
    for mode in ["WAL", "DELETE", "TRUNCATE", "PERSIST"] {
        for page in [512, 1024, 4096, 65536] {
            for encoding in ["UTF-8", "UTF-16le"] {
                let file = file_with(&format!(
                    "PRAGMA page_size = {page}; PRAGMA encoding = '{encoding}'; PRAGMA auto_vacuum = INCREMENTAL; \
                     PRAGMA user_version = 42; PRAGMA application_id = 7; PRAGMA journal_mode = {mode}"
                ));
                let before = read(&file.path);
                assert!(before.contains(&format!("page_size Integer({page})")), "{before:?}");
                fill(&file.path, 20);
                let mut store = litepost::lanes::LaneStore::open(&file.path).unwrap();
                store.register("a.b", 1, litepost_store::lanes::StartPosition::Earliest).unwrap();
                let mut log = litepost::log::LogReader::open(&file.path).unwrap();
                log.make_durable().unwrap();
                let chunk = log.read_after(litepost_core::Seq::ZERO, 100, usize::MAX).unwrap();
                assert_eq!(chunk.events().len(), 20);
                assert_eq!(chunk.events()[3].payload.as_str(), Some("{\"n\":3}"));
                store.checkpoint(litepost::lanes::CheckpointMode::Truncate).unwrap();
                crate::support::read_status(&file.path, litepost_core::Millis(0)).unwrap();
                drop((store, log));
                assert_eq!(read(&file.path), before, "{mode} {page} {encoding}");
            }
        }
    }
}

#[test]
fn status_looks_without_touching() {
    let file = file_with("PRAGMA journal_mode = DELETE");
    fill(&file.path, 5);
    let mut store = litepost::lanes::LaneStore::open(&file.path).unwrap();
    store.register("shop.audit", 2, litepost_store::lanes::StartPosition::Earliest).unwrap();
    drop(store);
    let before = std::fs::read(&file.path).unwrap();
    let at: i64 = open(&file.path).query_row("SELECT created_at FROM litepost_outbox", [], |r| r.get(0)).unwrap();
    let status = crate::support::read_status(&file.path, litepost_core::Millis(at + 1500)).unwrap();
    assert_eq!(std::fs::read(&file.path).unwrap(), before);
    let [one] = status.destinations.as_slice() else { panic!("{status:?}") };
    assert_eq!((one.destination.as_str(), one.pending, one.oldest_age_ms), ("shop.audit", 5, Some(1500)));
    assert_eq!((one.state.as_str(), one.dead, one.blocked_keys, one.lanes.len()), ("closed", 0, 0, 2));
}

#[test]
fn an_unmigrated_database_is_told_to_the_producer() {
    let mut plain = Connection::open_in_memory().unwrap();
    let tx = plain.transaction().unwrap();
    let error = litepost::enqueue(&tx, &NewEvent::new("t", "p")).unwrap_err();
    assert_eq!(error.to_string(), "the database has no litepost_outbox table");
    assert!(error.hint().render(&HintScope::default()).contains("litepost migrate"));
}

/// A file after the next migration, which replaces an index of the relay and records `setting`.
fn newer_file(setting: &str) -> (tempfile::TempDir, std::path::PathBuf) {
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("newer.db");
    let migration = format!(
        "{} DROP INDEX litepost_blocked_by_first; CREATE TABLE litepost_later (x); \
         INSERT INTO litepost_schema VALUES ({}, 0, 'later'); INSERT OR REPLACE INTO litepost_meta VALUES ({setting})",
        schema::ddl(),
        schema::VERSION + 1
    );
    Connection::open(&path).unwrap().execute_batch(&migration).unwrap();
    (folder, path)
}

#[test]
fn a_newer_file_with_the_same_contract_admits_producers_but_no_relay() {
    let newer = schema::VERSION + 1;
    let (_folder, path) = newer_file(&format!("'min_producer_version_{newer}', '{}'", schema::VERSION));
    let mut app = Connection::open(&path).unwrap();
    let before = std::fs::read(&path).unwrap();
    let unchanged = schema::MigrationReport { from: Some(newer), to: newer };
    assert_eq!([schema::migrate(&mut app).unwrap(), schema::install(&mut app).unwrap()], [unchanged; 2]);
    schema::require_current(&app).unwrap();
    let refusals = [
        schema::repair(&mut app).err(),
        litepost::views::create(&mut app).err(),
        litepost::lanes::LaneStore::open(&path).err(),
    ];
    assert!(refusals.iter().all(|error| matches!(error, Some(StoreError::SchemaNewer { .. }))), "{refusals:?}");
    assert!(std::fs::read(&path).unwrap() == before, "the file was changed");

    schema::set_max_pending(&mut app, Some(10)).unwrap();
    let written = litepost::Outbox::open(&path).unwrap().enqueue(&NewEvent::new("orders", "{}")).unwrap();
    assert!(written.seq().is_some());
    app.execute_batch("DROP TRIGGER litepost_outbox_insert").unwrap();
    assert!(matches!(schema::migrate(&mut app), Err(StoreError::SchemaDamaged { .. })));
}

#[test]
fn a_newer_file_without_this_contract_refuses_producers() {
    let (own, newer) = (schema::VERSION, schema::VERSION + 1);
    for (version, value) in [(newer, newer.to_string()), (own, own.to_string()), (newer, "any".to_owned())] {
        let (_folder, path) = newer_file(&format!("'min_producer_version_{version}', '{value}'"));
        let mut app = Connection::open(&path).unwrap();
        let refusals = [
            schema::migrate(&mut app).err(),
            schema::require_current(&app).err(),
            schema::set_max_pending(&mut app, Some(10)).err(),
            litepost::Outbox::open(&path).err(),
        ];
        assert!(refusals.iter().all(|error| matches!(error, Some(StoreError::SchemaNewer { .. }))), "{refusals:?}");
    }
}
