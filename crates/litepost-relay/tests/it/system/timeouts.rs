//! A statement that always times out becomes a dead letter; a lock or a slow database costs no attempt.

use std::time::Duration;

use litepost_testkit::hrana::{HranaFault, HranaOptions, HranaServer};
use mysql_async::prelude::Queryable as _;

use crate::desk::Desk;
use crate::system::mysql_deployed::multiplexer;
use crate::targets::Target;

const ADD: &str = "UPDATE stock SET n = n + 1 WHERE id = ?";
const DEAD: &str = "SELECT count(*) FROM litepost_dead";
const BLOCKED: &str = "SELECT count(*) FROM litepost_blocked";

/// MySQL needs three seconds to end a lock wait by itself.
fn desk(target: &Target, keys: &str) -> Desk {
    let ms = if matches!(target, Target::MariaDb(server) if server.is_mysql()) { 3_000 } else { 1_500 };
    desk_with(target, keys, ms, &target.connection())
}

/// The relay's own timeout comes before the server's.
fn desk_with(target: &Target, keys: &str, ms: u32, connection: &str) -> Desk {
    target.sql("CREATE TABLE stock (id int PRIMARY KEY, n int)");
    target.sql("INSERT INTO stock VALUES (1, 0), (2, 0), (3, 0)");
    let batch = if target.kind() == "sqlite" { String::new() } else { format!(", batch_timeout_ms = {}", ms + 500) };
    let keys = format!(
        "timeout = '{ms}ms'\nretry = {{ first = '5ms', cap = '20ms', max_attempts = 1 }}\non_dead = 'continue'\n{keys}"
    );
    let desk = Desk::new();
    target.config_with(&desk, &keys, &format!("{connection}{batch}"));
    desk
}

fn rows(target: &Target) -> String {
    target.rows("SELECT n FROM stock ORDER BY id")
}

/// `slow` stands in the middle of a batch, and has the key "a".
async fn becomes_a_dead_letter(target: &Target, mut desk: Desk, slow: &str, other_key: &str) {
    for n in 0..40 {
        if n == 20 {
            desk.statement("a", slow, &[]);
        }
        desk.statement("a", ADD, &[1]);
        desk.statement(other_key, ADD, &[2]);
    }
    let relay = desk.start();
    desk.until("the others are delivered", |d| {
        d.number("SELECT coalesce(sum(delivered), 0) FROM litepost_cursor") == 80
    })
    .await;
    relay.stop().await;
    let dead = "SELECT group_concat(seq || ' ' || reason || ' ' || error_code) FROM litepost_dead";
    assert_eq!(desk.text(dead), "41 max_attempts statement_timeout");
    assert_eq!(rows(target), "40 40 0");
    desk.verify();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_slow_statement_is_a_dead_letter_in_postgres() {
    let target = Target::postgres();
    becomes_a_dead_letter(&target, desk(&target, ""), "UPDATE stock SET n = 9 FROM pg_sleep(600) WHERE id = 3", "b")
        .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_slow_statement_is_a_dead_letter_behind_a_pooler_with_one_key_and_no_ledger() {
    let target = Target::pooled_postgres();
    becomes_a_dead_letter(&target, desk(&target, "dedupe = 'none'"), "SELECT pg_sleep(600)", "a").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_slow_statement_is_a_dead_letter_in_mariadb() {
    let target = Target::mariadb();
    becomes_a_dead_letter(&target, desk(&target, ""), "UPDATE stock SET n = 9 + sleep(8) WHERE id = 3", "b").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_slow_statement_is_a_dead_letter_in_sqlite() {
    let target = Target::sqlite();
    let endless = "WITH RECURSIVE c(x) AS (SELECT 1 UNION ALL SELECT x + 1 FROM c) SELECT max(x) FROM c";
    becomes_a_dead_letter(&target, desk(&target, ""), &format!("UPDATE stock SET n = ({endless})"), "b").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_slow_statement_is_a_dead_letter_in_mysql_with_a_short_timeout_behind_a_proxy() {
    let target = Target::mariadb();
    let port = target.port().unwrap();
    let connection = target.connection().replace(&port.to_string(), &multiplexer(port, "DO 0").0.to_string());
    let desk = desk_with(&target, "", 1_500, &connection);
    becomes_a_dead_letter(&target, desk, "UPDATE stock SET n = 9 + sleep(8) WHERE id = 3", "b").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_slow_statement_is_a_dead_letter_in_libsql_and_its_delayed_request_cannot_commit() {
    let Target::Sqlite(path, folder) = Target::sqlite() else { unreachable!() };
    let server =
        HranaServer::start(&path, HranaOptions { expiry: Duration::from_secs(600), ..HranaOptions::default() });
    server.inject("RECURSIVE", HranaFault::Delay);
    let target = Target::Libsql(path, server, folder);
    let Target::Libsql(_, server, _) = &target else { unreachable!() };
    let mut desk = desk(&target, "");
    target.sql("CREATE TABLE work (steps); INSERT INTO work VALUES (1e18)");
    let count =
        "WITH RECURSIVE c(x) AS (SELECT 1 UNION ALL SELECT x + 1 FROM c, work WHERE x < steps) SELECT max(x) FROM c";
    desk.statement("a", &format!("UPDATE stock SET n = ({count})"), &[]);
    let relay = desk.start();
    desk.until("it is a dead letter", |d| d.number(DEAD) == 1).await;
    target.sql("UPDATE work SET steps = 9");
    assert_eq!((server.execute_delayed(), &*rows(&target)), (1, "0 0 0"));
    desk.statement("a", ADD, &[1]);
    desk.until("the key flows again", |_| rows(&target) == "1 0 0").await;
    relay.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_slow_statement_is_a_dead_letter_in_libsql() {
    let target = Target::libsql();
    let endless = "WITH RECURSIVE c(x) AS (SELECT 1 UNION ALL SELECT x + 1 FROM c) SELECT max(x) FROM c";
    becomes_a_dead_letter(&target, desk(&target, ""), &format!("UPDATE stock SET n = ({endless})"), "b").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_lock_wait_costs_no_attempt_in_libsql() {
    let target = Target::libsql();
    let Target::Libsql(path, ..) = &target else { unreachable!() };
    // With a ledger, the lock would already stop the relay from connecting.
    let mut desk = desk(&target, "dedupe = 'none'");
    let other = rusqlite::Connection::open(path).unwrap();
    other.execute_batch("BEGIN IMMEDIATE").unwrap();
    desk.statement("a", ADD, &[1]);
    let relay = desk.start();
    let error = "SELECT coalesce(max(state_error), '') FROM litepost_cursor";
    for seen in [true, false, true, false, true] {
        desk.until_transient("a trial meets the lock", |d| d.text(error).contains("write lock") == seen).await;
    }
    assert_eq!((desk.number(BLOCKED), desk.number(DEAD)), (0, 0));
    relay.stop().await;
}

/// Row 1 is locked until `unlock` is awaited. Only a trial waits briefly enough to get the server's `code`.
async fn waits_for_the_lock(target: &Target, mut desk: Desk, code: &str, unlock: impl Future<Output = ()>) {
    desk.statement("b", ADD, &[2]);
    desk.statement("a", ADD, &[1]);
    let relay = desk.start();
    let error = "SELECT coalesce(max(state_error), '') FROM litepost_cursor";
    for seen in [true, false, true] {
        desk.until_transient("a trial meets the lock", |d| d.text(error).contains(code) == seen).await;
    }
    assert_eq!((desk.number(BLOCKED), desk.number(DEAD)), (0, 0));
    unlock.await;
    desk.until("it is applied", |_| rows(target) == "1 1 0").await;
    relay.stop().await;
    assert_eq!(desk.number(DEAD), 0);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_lock_wait_costs_no_attempt_in_postgres() {
    let target = Target::postgres();
    let Target::Postgres(server) = &target else { unreachable!() };
    let desk = desk(&target, "");
    let (client, connection) = tokio_postgres::connect(&server.url(), tokio_postgres::NoTls).await.unwrap();
    tokio::spawn(connection);
    client.batch_execute("BEGIN; UPDATE stock SET n = 7 WHERE id = 1").await.unwrap();
    waits_for_the_lock(&target, desk, "(55P03)", async { client.batch_execute("ROLLBACK").await.unwrap() }).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_lock_wait_costs_no_attempt_in_mariadb() {
    let target = Target::mariadb();
    let Target::MariaDb(server) = &target else { unreachable!() };
    let desk = desk(&target, "");
    let mut conn = mysql_async::Conn::from_url(server.url()).await.unwrap();
    conn.query_drop("BEGIN; UPDATE stock SET n = 7 WHERE id = 1").await.unwrap();
    waits_for_the_lock(&target, desk, "(1205)", async { conn.query_drop("ROLLBACK").await.unwrap() }).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_lock_wait_costs_no_attempt_in_mysql_with_a_short_timeout() {
    let target = Target::mariadb();
    let Target::MariaDb(server) = &target else { unreachable!() };
    let desk = desk_with(&target, "", 1_000, &target.connection());
    let mut conn = mysql_async::Conn::from_url(server.url()).await.unwrap();
    conn.query_drop("BEGIN; UPDATE stock SET n = 7 WHERE id = 1").await.unwrap();
    let error = if server.is_mysql() { "waiting for a lock" } else { "(1205)" };
    waits_for_the_lock(&target, desk, error, async { conn.query_drop("ROLLBACK").await.unwrap() }).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_database_that_is_slow_for_every_key_costs_no_attempt() {
    let target = Target::postgres();
    let mut desk = desk(&target, "");
    target.sql(
        "CREATE SEQUENCE tries;
         CREATE FUNCTION slow() RETURNS trigger LANGUAGE plpgsql AS
           'BEGIN IF nextval(''tries'') <= 11 THEN PERFORM pg_sleep(600); END IF; RETURN NEW; END';
         CREATE TRIGGER slow BEFORE UPDATE ON stock FOR EACH ROW EXECUTE FUNCTION slow()",
    );
    desk.statement("a", ADD, &[1]);
    desk.statement("b", ADD, &[2]);
    let relay = desk.start();
    desk.until("both are settled", |d| d.number("SELECT coalesce(sum(delivered + dead), 0) FROM litepost_cursor") == 2)
        .await;
    relay.stop().await;
    assert_eq!((rows(&target).as_str(), desk.number(DEAD)), ("1 1 0", 0));
}
