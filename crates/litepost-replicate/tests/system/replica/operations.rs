//! Plan, verify, repair, cutover and remove.

use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};

use litepost_core::HintScope;
use litepost_replicate::{ReplicationOptions, UninstallOutcome, progress, remove, stored_options, uninstall};

use super::{NAME, Pair, failure, fill, number, only, open, rows};

fn tables() -> String {
    let tables =
        "CREATE TABLE t (id INTEGER PRIMARY KEY AUTOINCREMENT, v TEXT UNIQUE); CREATE TABLE u (k TEXT PRIMARY KEY);";
    format!("{tables} {} INSERT INTO u VALUES ('a');", fill("t", 20, "i, 'v' || i"))
}

#[test]
fn a_plan_changes_nothing() {
    let pair = Pair::new(&format!("{} CREATE TABLE keyless (rowid, _rowid_, oid)", tables()));
    let schema = rows(&pair.app, "SELECT * FROM sqlite_schema");
    let plan = pair.replication().plan().unwrap();
    let tables: Vec<_> = plan.tables.iter().map(|table| (&*table.name, table.rows, table.copy)).collect();
    assert_eq!((plan.migrates_outbox, tables), (true, vec![("t", 20, true), ("u", 1, true)]));
    assert_eq!(plan.skipped[0].name, "keyless");
    assert_eq!(failure(pair.to(NAME, "copy.db", only(&["nope"])).prepare()), "the source has no table \"nope\"");
    assert!(failure(pair.replication().verify()).ends_with("has no replica in this target"));
    assert_eq!(rows(&pair.app, "SELECT * FROM sqlite_schema"), schema);
    assert!(!pair.path("copy.db").exists());
    pair.replicator().catch_up().unwrap();
    let plan = pair.replication().plan().unwrap();
    assert!(!plan.migrates_outbox && plan.statements.is_empty() && plan.tables.iter().all(|table| !table.copy));
}

#[test]
fn verify_finds_and_repair_fixes_each_kind_of_difference() {
    let (pair, _) = Pair::replicated(&format!("{} {}", tables(), fill("t", 10_000, "i + 20, i")));
    let damage =
        "DELETE FROM t WHERE id IN (3, 5001); UPDATE t SET v = 'x' WHERE id = 10020; INSERT INTO t VALUES (20000, 'y')";
    pair.target().execute_batch(damage).unwrap();
    pair.run("DELETE FROM t WHERE id = 7; UPDATE t SET v = 'pending' WHERE id = 8");
    let found = pair.replication().verify().unwrap();
    let t = &found.tables[0];
    assert_eq!((t.rows, t.missing, t.changed, t.extra, t.pending), (10_019, 2, 1, 1, 2));
    assert_eq!(
        t.examples,
        ["key 3: missing", "key 5001: missing", "key 10020: differs in v", "key 20000: only in the target"]
    );
    assert!(!found.is_equal() && found.tables[1].is_equal());
    assert!(found.is_stalled);
    let count =
        "CREATE TABLE written (id); CREATE TRIGGER i AFTER INSERT ON t BEGIN INSERT INTO written VALUES (NEW.id); END";
    pair.target().execute_batch(count).unwrap();
    assert_eq!(pair.replication().repair().unwrap().tables, found.tables);
    assert_eq!(rows(&pair.target(), "SELECT id FROM written"), ["3", "5001"], "other rows are left alone");
    pair.assert_equal("t");
    assert!(pair.replication().verify().unwrap().is_verified());
}

#[test]
fn verify_reports_nothing_beside_live_writes() {
    let (pair, mut replicator) = Pair::replicated(&format!("PRAGMA journal_mode = WAL; {}", tables()));
    let (app, done) = (open(pair.path("app.db")), AtomicBool::new(false));
    let writes = AtomicU32::new(0);
    let found = std::thread::scope(|scope| {
        let (done, writes) = (&done, &writes);
        let writer = scope.spawn(move || {
            while !done.load(Ordering::SeqCst) {
                app.execute_batch(
                    "REPLACE INTO t (v) VALUES ('v' || (random() & 15)); UPDATE u SET k = hex(randomblob(4))",
                )
                .unwrap();
                replicator.step().unwrap();
                writes.fetch_add(1, Ordering::SeqCst);
            }
        });
        let mut found = Vec::new();
        while (found.len() < 30 || writes.load(Ordering::SeqCst) < 30) && !writer.is_finished() {
            found.push(pair.replication().verify());
        }
        done.store(true, Ordering::SeqCst);
        found
    });
    for comparison in found {
        let comparison = comparison.unwrap();
        // The writer never changes the rows 16 to 20.
        assert!(comparison.is_equal() && comparison.tables[0].rows >= 5, "{comparison:?}");
    }
}

#[test]
fn a_cutover_catches_up_first() {
    let (pair, _) = Pair::replicated(&tables());
    pair.run("INSERT INTO t VALUES (21, 'late'), (50, 'gone'); DELETE FROM t WHERE id = 50");
    let planned = pair.replication().cutover(true).unwrap();
    assert_eq!(number(&pair.target(), "SELECT count(*) FROM t"), 20);
    assert_eq!(pair.replication().cutover(false).unwrap(), planned);
    pair.assert_equal("t");
    assert!(pair.target().execute("INSERT INTO t (v) VALUES ('late')", []).is_err(), "v is unique");
}

#[test]
fn a_cutover_is_recorded_as_finished_in_the_released_form() {
    let (pair, _) = Pair::replicated(&tables());
    pair.replication().cutover(false).unwrap();
    let sql = "SELECT count(*) FROM litepost_meta WHERE name GLOB 'replica_fence:*' AND value = 'true'";
    assert_eq!(number(&pair.app, sql), 1);
}

#[test]
fn a_cutover_refuses_a_target_whose_rows_differ() {
    let (pair, _) = Pair::replicated(&tables());
    for damage in ["DELETE FROM t WHERE id = 3", "UPDATE t SET v = 'x' WHERE id = 4", "INSERT INTO t VALUES (99, 'y')"]
    {
        pair.target().execute_batch(damage).unwrap();
        assert!(failure(pair.replication().cutover(false)).ends_with("in these tables: t"), "{damage}");
        pair.run("UPDATE t SET v = v WHERE id = 1");
        pair.replication().repair().unwrap();
    }
    pair.replication().cutover(false).unwrap();
    pair.assert_equal("t");
}

#[test]
fn a_cutover_fences_its_tables_until_the_replica_is_removed() {
    let pair = Pair::new(&format!("{} CREATE TABLE free (v); CREATE VIRTUAL TABLE r USING rtree(id, a, b)", tables()));
    pair.replicator().catch_up().unwrap();
    assert!(!pair.replication().verify().unwrap().is_verified());
    assert!(failure(pair.replication().cutover(false)).contains("r (it is a virtual table)"));
    let options =
        ReplicationOptions { exclude: ["R".to_owned(), "free".to_owned()].into(), ..ReplicationOptions::default() };
    let replication = pair.to(NAME, "copy.db", options);
    replication.replicator().unwrap().catch_up().unwrap();
    assert!(replication.verify().unwrap().is_verified());

    // A cutover that the target refuses leaves the source writable.
    let refuse = "CREATE TRIGGER no BEFORE INSERT ON litepost_target_table BEGIN SELECT RAISE(ABORT, 'no'); END";
    pair.target().execute_batch(refuse).unwrap();
    replication.cutover(false).unwrap_err();
    pair.target().execute_batch("DROP TRIGGER no").unwrap();
    pair.run("DELETE FROM t WHERE id = 20");

    replication.cutover(false).unwrap();
    let writes = ["INSERT OR IGNORE INTO u VALUES ('b')", "UPDATE t SET v = id", "DELETE FROM t"];
    for write in writes {
        let refusal = pair.app.execute_batch(write).unwrap_err().to_string();
        assert!(refusal.contains("read-only since the cutover") && refusal.contains("--remove"), "{refusal}");
    }
    pair.run("INSERT INTO free VALUES (1)");
    assert!(replication.verify().unwrap().is_verified());
    remove(&pair.path("app.db"), NAME).unwrap();
    for write in writes {
        pair.run(write);
    }
}

#[test]
fn the_outbox_is_dropped_only_if_nothing_else_uses_it() {
    let uses = [
        "",
        "INSERT INTO litepost_outbox (topic, payload) VALUES ('orders', '')",
        "CREATE TRIGGER announce AFTER DELETE ON u BEGIN INSERT INTO LITEPOST_OUTBOX (topic, payload) VALUES ('u', ''); END",
        "CREATE TABLE django_migrations (app); INSERT INTO django_migrations VALUES ('litepost')",
    ];
    for sql in uses {
        let pair = Pair::new(&tables());
        let schema = || rows(&pair.app, "SELECT name, sql FROM sqlite_schema");
        let before = schema();
        pair.replicator().catch_up().unwrap();
        assert!(matches!(uninstall(&pair.path("app.db"), true).unwrap(), UninstallOutcome::InUse(_)));
        pair.run(sql);
        remove(&pair.path("app.db"), NAME).unwrap();
        let outcome = uninstall(&pair.path("app.db"), !sql.is_empty()).unwrap();
        assert_eq!(
            (outcome == UninstallOutcome::Dropped, schema() == before),
            (sql.is_empty(), sql.is_empty()),
            "{sql}"
        );
    }
}

#[test]
fn tables_of_unknown_origin_are_kept_in_a_form_that_xorm_reads() {
    let pair = Pair::new(&format!("{} {}", tables(), litepost::schema::ddl().replace(" default (", " DEFAULT (")));
    let unreadable = || number(&pair.app, "SELECT count(*) FROM sqlite_schema WHERE sql GLOB '* DEFAULT (*'");
    assert_eq!(unreadable(), 1);
    assert_eq!(uninstall(&pair.path("app.db"), false).unwrap(), UninstallOutcome::Unclaimed);
    assert_eq!(unreadable(), 0);
    assert_eq!(uninstall(&pair.path("app.db"), true).unwrap(), UninstallOutcome::Dropped);
}

#[test]
fn replicas_with_different_tables_coexist_and_are_removed_one_by_one() {
    let pair = Pair::new(&tables());
    let mut first = pair.to(NAME, "copy.db", only(&["t"])).replicator().unwrap();
    first.catch_up().unwrap();
    let captured =
        || rows(&pair.app, "SELECT DISTINCT tbl_name FROM sqlite_schema WHERE name GLOB 'litepost_replica_*'");
    assert_eq!(captured(), ["'litepost_meta'", "'litepost_relay_changed'", "'t'"]);
    let mut second = pair.to("app.second", "second.db", ReplicationOptions::default()).replicator().unwrap();
    pair.follow(&mut first, &["DELETE FROM t WHERE id > 1; INSERT INTO u VALUES ('b')"]);
    second.catch_up().unwrap();
    assert_eq!(
        rows(&open(pair.path("second.db")), "SELECT v FROM t UNION ALL SELECT k FROM u"),
        ["'a'", "'b'", "'v1'"]
    );
    assert_eq!(number(&pair.target(), "SELECT count(*) FROM sqlite_schema WHERE name = 'u'"), 0);
    assert_eq!(stored_options(&pair.path("app.db"), NAME).unwrap(), Some(only(&["t"])));

    assert!(remove(&pair.path("app.db"), "app.second").unwrap());
    assert_eq!(captured(), ["'litepost_meta'", "'litepost_relay_changed'", "'t'"]);
    assert!(failure(second.step()).contains("was removed"));
    pair.follow(&mut first, &["INSERT INTO t VALUES (2, 'w')"]);
    assert_eq!([(); 2].map(|()| remove(&pair.path("app.db"), NAME).unwrap()), [true, false]);
    assert!(captured().is_empty() && progress(&pair.app).unwrap().is_empty());
    assert_eq!(
        number(
            &pair.app,
            "SELECT count(*) FROM litepost_meta WHERE name GLOB 'replica*' AND name <> 'replica_created_outbox'"
        ),
        0
    );
    pair.assert_equal("t");

    pair.run("DELETE FROM t WHERE id = 1");
    pair.replicator().catch_up().unwrap();
    pair.assert_equal("t");
}

#[test]
fn replications_events_are_never_unrouted() {
    let (pair, _) = Pair::replicated(&tables());
    pair.run("DELETE FROM t");
    let mut store = litepost::lanes::LaneStore::open(pair.path("app.db")).unwrap();
    store.register("app.other", 1, litepost_store::lanes::StartPosition::Earliest).unwrap();
    pair.prune();
    assert_eq!(number(&pair.app, "SELECT (SELECT count(*) FROM litepost_unrouted) + count(*) FROM litepost_aside"), 0);
}

#[test]
fn a_schema_that_was_loaded_without_its_settings_asks_for_a_migration() {
    let (pair, _) = Pair::replicated("CREATE TABLE t (id INTEGER PRIMARY KEY)");
    pair.run("DELETE FROM litepost_meta");
    let error = pair.replication().plan().unwrap_err();
    assert!(
        error.hint().render(&HintScope::default()).contains("litepost migrate"),
        "{error}: {}",
        error.hint().render(&HintScope::default())
    );
}
