//! Migration, repair and privileges.

use litepost_core::Seq;
use litepost_postgres::{EnqueueLimit, PostgresStore, SchemaState};
use litepost_store::{Store as _, StoreError};
use litepost_testkit::servers::Postgres;
use sha2::{Digest as _, Sha256};

use crate::session::{Session, events, eventually};
use crate::support::{Outbox, connect};

#[test]
fn a_new_tenants_schema_is_not_migrated_whatever_the_others_have() {
    let server = Postgres::start_with(&["fsync=off"]);
    server.psql(&format!("CREATE SCHEMA other; SET search_path = other; {}", litepost_postgres::schema::ddl()));
    let store = PostgresStore::new("test", connect(&server.url()));
    assert!(matches!(store.log().err(), Some(StoreError::NotMigrated)));
}

#[test]
fn concurrent_migrations_through_a_pooler_install_once_and_repair() {
    let server = Postgres::start_pooled();
    let store = PostgresStore::new("test", connect(&server.url()));
    assert!(matches!(store.log().err(), Some(StoreError::NotMigrated)));
    server.psql("CREATE TABLE litepost_outbox (mine integer)");
    assert!(matches!(store.migrate(), Err(StoreError::ForeignObject { object }) if object == "litepost_outbox"));
    server.psql("DROP TABLE litepost_outbox");
    let mut before = std::thread::scope(|scope| {
        [(); 3].map(|()| scope.spawn(|| store.migrate().unwrap().from)).map(|thread| thread.join().unwrap())
    });
    before.sort_unstable();
    assert_eq!(before, [None, Some(2), Some(2)]);

    for (damage, missing) in [
        ("ALTER TABLE litepost_outbox DISABLE TRIGGER litepost_outbox_insert", "litepost_outbox_insert"),
        ("DROP FUNCTION litepost_refuse CASCADE", "litepost_refuse"),
        ("DROP FUNCTION litepost_cancel CASCADE", "litepost_cancel"),
    ] {
        server.psql(damage);
        assert_eq!(store.schema_state().unwrap(), SchemaState::Damaged { missing: missing.into() });
        store.migrate().unwrap();
    }
    server.psql("DROP TABLE litepost_hole");
    assert!(matches!(store.migrate(), Err(StoreError::SchemaDamaged { missing }) if missing == "litepost_hole"));
    server.psql("INSERT INTO litepost_schema VALUES (3, 0, 'future')");
    assert!(matches!(store.migrate(), Err(StoreError::SchemaNewer { found: 3, known: 2 })));
}

#[test]
fn least_privileges_suffice_in_another_schema() {
    let outbox = Outbox::start();
    outbox.sql(r#"CREATE ROLE owner LOGIN; CREATE ROLE relay LOGIN; CREATE ROLE app LOGIN; CREATE SCHEMA "My Events" AUTHORIZATION owner"#);
    let url = |role: &str| {
        outbox.sql(&format!(r#"ALTER ROLE {role} SET search_path = "My Events", public"#));
        outbox.server.url().replace("postgres@", &format!("{role}@"))
    };
    let store = PostgresStore::new("events", connect(&url("relay")));
    Session::open(&url("owner")).run(&format!(
        r#"{} GRANT USAGE ON SCHEMA "My Events" TO app, relay; GRANT INSERT ON litepost_outbox TO app;
           GRANT SELECT, INSERT, UPDATE, DELETE ON ALL TABLES IN SCHEMA "My Events" TO relay;
           GRANT USAGE, UPDATE ON ALL SEQUENCES IN SCHEMA "My Events" TO relay;
           GRANT EXECUTE ON ALL FUNCTIONS IN SCHEMA "My Events" TO relay"#,
        litepost_postgres::schema::ddl()
    ));
    assert_eq!(store.migrate().unwrap().from, Some(2));
    store.set_limit(EnqueueLimit::Pending, Some(10)).unwrap();
    store.claim().unwrap();

    let app = Session::open(&url("app"));
    app.run("SET search_path = ''; CREATE TEMP TABLE litepost_version (topic text)");
    app.run(r#"INSERT INTO "My Events".litepost_outbox (topic, key, version, dedup_key, payload) VALUES ('t', 'k', 1, 'd', 'a')"#);
    let enqueue =
        r#"SELECT event_version FROM "My Events".litepost_enqueue('t', 'b', false, key => 'k', next_version => true)"#;
    assert_eq!(app.run(enqueue), "2");
    for denied in ["TABLE $outbox", "DELETE FROM $outbox", "TABLE $log", "SELECT $move(1, 1)", "SELECT $reclaim(1)"] {
        assert_eq!(app.code(&denied.replace('$', r#""My Events".litepost_"#)), "42501", "{denied}");
    }

    let _sequencer = store.start_sequencer(|_| {}).unwrap();
    let mut log = store.log().unwrap();
    eventually(|| log.head().unwrap() == Seq(2));
    assert_eq!(events(&mut *log).len(), 2);
    outbox.sql(r#"UPDATE "My Events".litepost_head SET pruned = 2"#);
    eventually(|| store.reclaim().is_ok() && outbox.sql(r#"TABLE "My Events".litepost_log_data"#).is_empty());
    assert_eq!(outbox.sequence(), 0, "the outbox in the schema public is another one");
}

/// A released migration must not change: databases that have had it would differ from new ones.
#[test]
fn the_migration_is_unchanged() {
    // The seed only inserts the same first rows earlier.
    let ddl = litepost_postgres::schema::ddl().replacen(concat!(include_str!("../../sql/0001_seed.sql"), "\n"), "", 1);
    let digest = Sha256::digest(ddl.split("\n-- Migration 2:").next().unwrap());
    assert_eq!(digest[..8].iter().fold(0_u64, |all, byte| all << 8 | u64::from(*byte)), 0x127b_7735_ccfa_6b47);
}

#[test]
fn a_newer_outbox_refuses_relays_and_admits_producers_of_the_same_contract() {
    let outbox = Outbox::start();
    let (store, own) = (&outbox.store, litepost_postgres::schema::VERSION);
    let newer = own + 1;
    outbox.sql(&format!(
        "DROP FUNCTION litepost_refuse CASCADE; INSERT INTO litepost_schema VALUES ({newer}, 0, 'later'); \
         INSERT INTO litepost_meta VALUES ('min_producer_version_{newer}', '{own}')"
    ));
    let migrated = store.migrate().unwrap();
    assert_eq!((migrated.from, migrated.to), (Some(newer), newer));
    assert_eq!(outbox.sql("SELECT count(*) FROM pg_proc WHERE proname = 'litepost_refuse'"), "0", "it was repaired");
    store.set_limit(EnqueueLimit::Pending, Some(10)).unwrap();
    let is_refused = |error: &Option<StoreError>| matches!(error, Some(StoreError::SchemaNewer { .. }));
    let relay = [store.log().err(), store.lanes().err(), store.import("other", |_| Ok(())).err()];
    assert!(relay.iter().all(is_refused), "{relay:?}");

    outbox.sql(&format!("UPDATE litepost_meta SET value = '{newer}' WHERE name ^@ 'min_producer'"));
    let producer = [store.migrate().err(), store.set_limit(EnqueueLimit::Pending, None).err()];
    assert!(producer.iter().all(is_refused), "{producer:?}");
}
