//! PgBouncer in transaction mode, shared with other clients.

use litepost_core::{BindValue, Outcome};
use litepost_relay::inspect::FindingKind;
use litepost_testkit::servers::{PgBouncer, Postgres};

use super::{Step, Writer, findings, step, text};

#[tokio::test(flavor = "multi_thread")]
async fn two_relays_run_their_own_statements_and_leave_nothing_in_the_pool() {
    let server = Postgres::start_with(&["default_transaction_isolation=serializable"]);
    server.psql(
        "CREATE TYPE state AS ENUM ('new'); CREATE TABLE stock (id bigint);
         CREATE TABLE payments (id bigint CHECK (id >= 0), s state, pid int DEFAULT pg_backend_pid(),
           settings text DEFAULT current_setting('transaction_isolation') || ' ' || current_setting('statement_timeout'));
         CREATE TABLE refunds (LIKE payments INCLUDING ALL)",
    );
    let pooler = PgBouncer::start_busy(&server);
    let insert = |table: &str, id: i64| {
        step(&format!("INSERT INTO {table} (id, s) VALUES (?, ?)"), [BindValue::Integer(id), text("new")])
    };
    assert_eq!(findings(&pooler.url(), FindingKind::Broken).await.unwrap(), [""; 0]);
    let mut payments = Writer::connect(&pooler.url(), "payments").await.unwrap();
    let mut refunds = Writer::connect(&pooler.url(), "refunds").await.unwrap();
    for count in [1, 40, 1, 2, 40, 1] {
        let rows = |table: &str, id: i64| -> Vec<Step> { vec![insert(table, id); count] };
        let (paid, refunded) = (rows("payments", 1), rows("refunds", 2));
        tokio::join!(payments.deliver(&paid), refunds.deliver(&refunded));
    }
    // Failures leave nothing either: a constraint, a missing table, a changed type.
    assert!(matches!(payments.send(&[insert("payments", -1)]).await[..], [Outcome::Rejected(_)]));
    assert!(matches!(payments.send(&[insert("nowhere", 1)]).await[..], [Outcome::Rejected(_)]));
    server.psql("ALTER TABLE refunds ALTER id TYPE numeric");
    refunds.deliver(&[insert("refunds", 2)]).await;
    let summary = |table: &str| {
        server.psql(&format!("SELECT id, settings, count(*), count(DISTINCT pid) > 1 FROM {table} GROUP BY 1, 2"))
    };
    assert_eq!(
        (summary("payments"), summary("refunds")),
        ("1|read committed 30s|85|t".into(), "2|read committed 30s|86|t".into())
    );
    assert_eq!(pooler.session_state(), [""; 0]);
}

#[tokio::test(flavor = "multi_thread")]
async fn options_apply_and_another_clients_sequence_value_is_never_used() {
    let server = Postgres::start();
    server.psql(
        "CREATE SCHEMA app; CREATE TABLE app.stock (parent bigint, id serial); CREATE TABLE stock (LIKE app.stock)",
    );
    let pooler = PgBouncer::start(&server);
    let (parent, child) =
        (step("INSERT INTO stock DEFAULT VALUES", []), step("INSERT INTO stock (parent) VALUES (lastval())", []));
    for (url, direct) in [(pooler.url(), false), (server.url(), true)] {
        let mut writer = Writer::connect(&format!("{url}?options=-c%20search_path%3Dapp"), &url).await.unwrap();
        writer.deliver(&[parent.clone(), child.clone()]).await;
        // In a later transaction the value is the relay's own only on a direct connection.
        let outcome = writer.send(std::slice::from_ref(&child)).await.remove(0);
        assert_eq!(outcome == Outcome::Delivered, direct, "{outcome:?}");
    }
    assert_eq!(server.psql("SELECT string_agg(id || '<' || parent, ' ' ORDER BY id) FROM app.stock"), "2<1 4<3 5<4");
    assert_eq!(pooler.session_state(), [""; 0]);
}
