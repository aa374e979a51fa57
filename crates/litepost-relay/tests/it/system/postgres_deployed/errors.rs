//! Only a wrong event uses up attempts, and `inspect` reports what keeps a relay from delivering.

use litepost_core::{BindValue, Outcome, RetryHint};
use litepost_relay::inspect::FindingKind;
use litepost_testkit::servers::Postgres;

use super::{Writer, findings, step};

#[tokio::test(flavor = "multi_thread")]
async fn an_event_is_held_when_the_database_is_not_ready_for_it() {
    let server = Postgres::start();
    server.psql(
        "CREATE TABLE stock (id int CHECK (id <> 1)) PARTITION BY RANGE (id);
         CREATE TABLE low PARTITION OF stock FOR VALUES FROM (0) TO (10);
         CREATE SEQUENCE used MAXVALUE 2; SELECT setval('used', 2);
         CREATE TABLE published (id int); INSERT INTO published VALUES (1);
         SET client_min_messages = error; CREATE PUBLICATION p FOR TABLE published",
    );
    let mut writer = Writer::connect(&server.url(), "o").await.unwrap();
    for (sql, code, retry) in [
        ("INSERT INTO stock VALUES (? + 10)", "23514", RetryHint::Hold),
        ("INSERT INTO stock VALUES (? + nextval('used'))", "2200H", RetryHint::Hold),
        ("UPDATE published SET id = ?", "55000", RetryHint::Hold),
        ("INSERT INTO stock VALUES (?)", "23514", RetryHint::Policy),
        ("INSERT INTO low VALUES (? + 10)", "23514", RetryHint::Policy),
        ("INSERT INTO stock VALUE (?)", "42601", RetryHint::Never),
    ] {
        let outcomes = writer.send(&[step(sql, [BindValue::Integer(1)])]).await;
        assert!(
            matches!(&outcomes[..], [Outcome::Rejected(r)] if r.code == code && r.retry == retry),
            "{sql}: {outcomes:?}"
        );
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn inspect_fails_exactly_while_nothing_can_be_delivered() {
    let server = Postgres::start();
    server.psql("CREATE TABLE stock (id int); CREATE ROLE app LOGIN; GRANT SELECT ON stock TO app");
    // Before version 15, every role has this privilege.
    server.psql("REVOKE CREATE ON SCHEMA public FROM PUBLIC");
    let url = server.url().replace("postgres@", "app@");
    let write = async |origin: &str| match Writer::connect(&url, origin).await {
        Ok(mut writer) => writer.send(&[step("INSERT INTO stock VALUES (1)", [])]).await == [Outcome::Delivered],
        Err(_) => false,
    };
    for (change, broken) in [
        ("GRANT INSERT ON stock TO app", "the ledger cannot be created: the user lacks CREATE on the schema public"),
        ("GRANT CREATE ON SCHEMA public TO app", ""),
        ("REVOKE INSERT ON stock FROM app", "the user lacks INSERT, UPDATE, DELETE on stock"),
        (
            "GRANT INSERT ON stock TO app; REVOKE UPDATE ON litepost_ledger FROM app",
            "the user lacks UPDATE on litepost_ledger",
        ),
        ("GRANT UPDATE ON litepost_ledger TO app", ""),
        (
            "ALTER ROLE app SET default_transaction_read_only = on",
            "default_transaction_read_only is on: nothing can be written",
        ),
    ] {
        server.psql(change);
        assert_eq!(findings(&url, FindingKind::Broken).await.unwrap().join("; "), broken, "{change}");
        assert_eq!(write(change).await, broken.is_empty(), "{change}");
    }
}
