//! Row-level security, renamed and cloned schemas, and emptied tables.

use litepost_core::Seq;
use litepost_postgres::{PostgresStore, schema};
use litepost_store::{Store as _, StoreError};
use litepost_testkit::servers::Postgres;

use crate::session::{INSERT, Session, events};
use crate::support::{Outbox, connect, format_1};

#[test]
fn a_role_sees_every_row_or_fails() {
    let outbox = Outbox::start();
    let db = Session::open(&outbox.server.url());
    db.run(
        "CREATE ROLE relay LOGIN; GRANT SELECT, INSERT, UPDATE, DELETE ON ALL TABLES IN SCHEMA public TO relay; \
         CREATE TABLE litepost_inbox (); ALTER TABLE litepost_inbox ENABLE ROW LEVEL SECURITY",
    );
    let relay = PostgresStore::new("relay", connect(&outbox.server.url().replace("postgres@", "relay@")));
    let is_refused =
        || matches!(relay.lanes(), Err(StoreError::Refused { message, .. }) if message.contains("security"));
    let tables =
        db.run("SELECT tablename FROM pg_tables WHERE tablename ^@ 'litepost_' AND tablename <> 'litepost_inbox'");
    let log = relay.log().unwrap();
    for table in tables.lines() {
        db.run(&format!("ALTER TABLE {table} ENABLE ROW LEVEL SECURITY"));
        if table == "litepost_wanted" {
            assert!(log.wishes().is_err());
        }
        assert!(is_refused(), "{table}");
        db.run(&format!("ALTER TABLE {table} DISABLE ROW LEVEL SECURITY"));
    }
    db.run("ALTER TABLE litepost_outbox ENABLE ROW LEVEL SECURITY");
    db.enqueue("a");
    for (policy, shows_all) in [
        ("others ON litepost_outbox TO postgres USING (true)", false),
        ("some_rows ON litepost_outbox USING (topic = 't')", false),
        ("reading ON litepost_outbox FOR SELECT TO relay USING (true)", false),
        ("everything ON litepost_outbox TO relay USING (true)", true),
        ("tenant ON litepost_outbox AS RESTRICTIVE USING (topic = 'other')", false),
    ] {
        db.run(&format!("CREATE POLICY {policy}"));
        assert_eq!((is_refused(), relay.sequence_all().ok()), (!shows_all, shows_all.then_some(Seq(1))), "{policy}");
    }
}

#[test]
fn a_renamed_schema_is_refused_until_it_is_migrated() {
    let server = Postgres::start_with(&["fsync=off"]);
    let db = Session::open(&server.url());
    for (name, ddl) in [("New Name", schema::ddl()), ("released", format_1())] {
        db.run(&format!("CREATE SCHEMA shop; SET search_path = shop; {ddl}; ALTER SCHEMA shop RENAME TO \"{name}\""));
        // The old name now belongs to another outbox.
        db.run(&format!("CREATE SCHEMA shop; {}", schema::ddl()));
        let producer = Session::open(&server.url());
        producer.run(&format!("SET search_path = \"{name}\""));
        let writes = [
            format!("{INSERT} VALUES ('t', 'a')"),
            "SELECT litepost_enqueue('t', 'b', false, dedup_key => 'd')".to_owned(),
        ];
        if name != "released" {
            assert_eq!(writes.each_ref().map(|sql| producer.code(sql)), ["55000", "55000"]);
        }
        let path = format!("\"{name}\"");
        let store = PostgresStore::pooled(name, connect(&server.url()), &server.url(), 0, Some(&path));
        assert!(matches!(store.log().err(), Some(StoreError::StaleLink { .. })));
        let heir = PostgresStore::pooled("shop", connect(&server.url()), &server.url(), 0, Some("shop"));
        let refusal = heir.log().err().map(|error| error.to_string());
        assert_eq!(refusal.is_some_and(|error| error.contains("the schema released")), name == "released");
        store.migrate().unwrap();
        heir.log().unwrap();
        producer.run(&writes.join("; "));
        assert_eq!((store.sequence_all().unwrap(), producer.log().as_str()), (Seq(2), "a b"));
        assert_eq!(db.run("SELECT FROM litepost_outbox UNION ALL SELECT FROM litepost_dedup; SELECT is_called FROM litepost_arrival"), "f");
        db.run("DROP SCHEMA shop CASCADE");
    }
}

#[test]
fn a_clone_gets_its_own_triggers_and_view() {
    let outbox = Outbox::start();
    let db = Session::open(&outbox.server.url());
    db.run(&format!(
        "CREATE SCHEMA clone; SET search_path = clone; {}; DROP TRIGGER litepost_outbox_insert ON litepost_outbox; \
         CREATE TRIGGER litepost_outbox_insert BEFORE INSERT ON litepost_outbox FOR EACH ROW EXECUTE FUNCTION public.litepost_guard()",
        schema::ddl()
    ));
    assert_eq!(db.code(&format!("{INSERT} VALUES ('t', 'a')")), "55000");
    let store =
        PostgresStore::pooled("clone", connect(&outbox.server.url()), &outbox.server.url(), 0, Some("Clone, public"));
    store.migrate().unwrap();
    db.run("CREATE OR REPLACE VIEW litepost_log AS TABLE public.litepost_log_data");
    assert!(store.log().is_err());
    store.migrate().unwrap();
    db.enqueue("a");
    assert_eq!((store.sequence_all().unwrap(), db.log().as_str(), outbox.sequence()), (Seq(1), "a", 0));
}

#[test]
fn emptied_tables_deliver_after_a_migration() {
    let outbox = Outbox::of_format_1();
    let db = Session::open(&outbox.server.url());
    let empty = |kept: &str| {
        let tables = db.run(&format!(
            "SELECT string_agg(tablename, ', ') FROM pg_tables WHERE tablename ^@ 'litepost_' AND tablename !~ '_({kept})$'"
        ));
        db.run(&format!("SET session_replication_role = replica; TRUNCATE {tables} RESTART IDENTITY; RESET ALL"));
    };
    db.enqueue("old");
    outbox.sequence_in_any_format();
    for kept in ["schema", "nothing", "schema|meta", "head", "schema|meta|head"] {
        let before = db.run("SELECT value FROM litepost_meta WHERE name = 'origin'");
        empty(kept);
        outbox.store.migrate().unwrap();
        db.enqueue(kept);
        let (head, mut log) = (outbox.sequence(), outbox.store.log().unwrap());
        assert_eq!(
            (events(&mut *log).len(), db.run("SELECT events FROM litepost_pending()").as_str()),
            (1, "1"),
            "{kept}"
        );
        assert_eq!(log.origin().unwrap() != before, head == 1, "{kept}: positions begin again only in a new outbox");
    }
    empty("log_data");
    assert!(matches!(outbox.store.migrate(), Err(StoreError::Refused { .. })), "events are left");
}
