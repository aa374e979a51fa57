//! The first batch after DDL is right, whoever has run the DDL.

use litepost_core::{BindValue, Outcome};
use litepost_testkit::servers::Postgres;
use litepost_testkit::until;

use super::{Step, Writer, step, text};

fn insert(id: i64, value: BindValue) -> Step {
    step("INSERT INTO stock (id, v) VALUES (?, ?)", [BindValue::Integer(id), value])
}

#[tokio::test(flavor = "multi_thread")]
async fn the_first_batch_after_another_sessions_ddl_uses_the_new_type() {
    let server = Postgres::start();
    let mut writer = Writer::connect(&server.url(), "o").await.unwrap();
    let changes = [
        ("integer", BindValue::Integer(1), "bigint", BindValue::Integer(5_000_000_000), "5000000000"),
        ("integer", BindValue::Integer(1), "text", text("007"), "007"),
        ("real", BindValue::Real(1.5), "float8", BindValue::Real(1_234_567.891), "1234567.891"),
        ("date", text("2026-01-01"), "timestamp", text("2026-03-04 15:16:17"), "2026-03-04 15:16:17"),
        ("numeric(9,1)", BindValue::Real(1.5), "numeric(9,3)", BindValue::Real(1.125), "1.125"),
        ("varchar", text("a"), "bytea USING v::bytea", BindValue::Blob(vec![1]), "\\x01"),
    ];
    // Statements alone, and in a block.
    for count in [1, 20] {
        for (old, first, new, value, stored) in &changes {
            server.psql(&format!("DROP TABLE IF EXISTS stock; CREATE TABLE stock (id int, v {old})"));
            writer.deliver(&vec![insert(1, first.clone()); count]).await;
            server.psql(&format!("ALTER TABLE stock ALTER v TYPE {new}"));
            writer.deliver(&vec![insert(2, value.clone()); count]).await;
            assert_eq!(
                server.psql("SELECT v, count(*) FROM stock WHERE id = 2 GROUP BY v"),
                format!("{stored}|{count}")
            );
        }
    }
    // Only the type modifier changes, so that the server would round.
    server.psql("DROP TABLE stock; CREATE TABLE stock (id int, v numeric(9,3))");
    writer.deliver(&[insert(1, BindValue::Real(1.125))]).await;
    server.psql("ALTER TABLE stock ALTER v TYPE numeric(9,1)");
    let outcomes = writer.send(&[insert(2, BindValue::Real(1.125))]).await;
    assert!(matches!(&outcomes[..], [Outcome::Rejected(rejection)] if rejection.code == "22023"), "{outcomes:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_batch_that_waits_for_ddl_uses_the_new_type() {
    let server = Postgres::start();
    server.psql("CREATE TABLE stock (id int, v integer)");
    let mut writer = Writer::connect(&server.url(), "o").await.unwrap();
    writer.deliver(&vec![insert(1, text("007")); 20]).await;
    let url = server.url();
    // It commits once the batch waits for its lock.
    let migration = "ALTER TABLE stock ALTER v TYPE text; DO $$ BEGIN
        WHILE NOT EXISTS (SELECT FROM pg_locks WHERE NOT granted) LOOP PERFORM pg_sleep(0.01); END LOOP; END $$";
    let mut migrating = std::process::Command::new("psql").args(["-Xq", &url, "-c", migration]).spawn().unwrap();
    let locked = "SELECT count(*) FROM pg_locks WHERE relation = 'stock'::regclass AND mode = 'AccessExclusiveLock'";
    until("the table is locked", || server.psql(locked) == "1");
    writer.deliver(&vec![insert(2, text("007")); 20]).await;
    assert!(migrating.wait().unwrap().success());
    assert_eq!(server.psql("SELECT id, v, count(*) FROM stock GROUP BY 1, 2 ORDER BY 1"), "1|7|20\n2|007|20");
}

#[tokio::test(flavor = "multi_thread")]
async fn ddl_inside_a_batch_applies_to_the_statements_after_it() {
    let server = Postgres::start();
    server.psql(
        "CREATE FUNCTION widen() RETURNS int LANGUAGE plpgsql AS $$ BEGIN ALTER TABLE stock ALTER v TYPE text; RETURN 1; END $$;
         CREATE TABLE migrations (n int)",
    );
    let mut writer = Writer::connect(&server.url(), "o").await.unwrap();
    for ddl in ["ALTER TABLE stock ALTER v TYPE text", "SELECT widen()", "INSERT INTO migrations VALUES (widen())"] {
        let create = [step("DROP TABLE IF EXISTS stock", []), step("CREATE TABLE stock (id int, v integer)", [])];
        writer.deliver(&[&create[..], &[insert(1, text("007"))]].concat()).await;
        let rows = |id: i64| vec![insert(id, text("007")); 20];
        // A boolean is encoded by the column's type, before it is sent.
        writer.deliver(&[rows(1), vec![step(ddl, []), insert(2, BindValue::Bool(true))], rows(3)].concat()).await;
        let stored = server.psql("SELECT id, v, count(*) FROM stock GROUP BY 1, 2 ORDER BY 1");
        assert_eq!(stored, "1|7|21\n2|true|1\n3|007|20", "{ddl}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_role_without_plpgsql_still_delivers() {
    let server = Postgres::start();
    server.psql(
        "CREATE TABLE stock (id int, v text); REVOKE USAGE ON LANGUAGE plpgsql FROM PUBLIC; CREATE ROLE app LOGIN;
         GRANT ALL ON stock TO app; GRANT CREATE ON SCHEMA public TO app",
    );
    let mut writer = Writer::connect(&server.url().replace("postgres@", "app@"), "o").await.unwrap();
    for id in 0..6 {
        writer.deliver(&vec![insert(id, text("007")); 20]).await;
    }
    assert_eq!(server.psql("SELECT v, count(*) FROM stock GROUP BY v"), "007|120");
}
