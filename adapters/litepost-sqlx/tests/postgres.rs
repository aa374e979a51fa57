//! The adapter on a real PostgreSQL, behind PgBouncer in transaction mode.

#![allow(clippy::unwrap_used, reason = "a test that cannot go on should stop there")]

// The servers of the main workspace's tests. The crate itself links rusqlite, which would be a second SQLite here.
#[path = "../../../crates/litepost-testkit/src/clock.rs"]
mod clock;
#[path = "../../../crates/litepost-testkit/src/patience.rs"]
#[allow(dead_code, unreachable_pub, reason = "a part of another crate")]
mod patience;
#[path = "../../../crates/litepost-testkit/src/servers/mod.rs"]
#[allow(dead_code, unreachable_pub, unused_imports, clippy::pedantic, reason = "a part of another crate")]
mod servers;
#[path = "../../../crates/litepost-testkit/src/tls.rs"]
#[allow(dead_code, unreachable_pub, clippy::pedantic, reason = "a part of another crate")]
mod tls;

use litepost_sqlx::postgres::{Enqueued, cancel, enqueue, enqueue_many};
use litepost_sqlx::{Cancellation, EnqueueError, NewEvent};
use servers::Postgres;
use sqlx::postgres::PgConnectOptions;
use sqlx::{Connection as _, Executor as _, PgConnection, raw_sql};

/// Runs `test` on another thread, which also shows that the futures are `Send`.
fn run<F: Future<Output = ()> + Send + 'static>(server: &Postgres, test: impl FnOnce(PgConnection) -> F) {
    let runtime = tokio::runtime::Runtime::new().unwrap();
    // PgBouncer refuses this startup parameter.
    let options = server.url().parse::<PgConnectOptions>().unwrap().extra_float_digits(None);
    let connection = runtime.block_on(PgConnection::connect_with(&options)).unwrap();
    runtime.block_on(runtime.spawn(test(connection))).unwrap();
}

fn migrate(server: &Postgres) {
    server.psql(&litepost_postgres::schema::ddl());
}

#[test]
fn every_value_reaches_the_log_and_nothing_stays_on_the_pooler() {
    let server = Postgres::start_pooled();
    migrate(&server);
    run(&server, |mut connection| async move {
        let mut tx = connection.begin().await.unwrap();
        enqueue(&mut tx, &NewEvent::new("t", "rolled back")).await.unwrap();
        tx.rollback().await.unwrap();

        let mut tx = connection.begin().await.unwrap();
        let full = NewEvent::new("topic", "").key("key").kind("type").header("h", 1).version(i64::MAX - 1);
        let full =
            full.dedup_key("dedup").source("source").deliver_after(1_893_456_000_000).expires_at(i64::MAX).id("id");
        let written = enqueue(&mut tx, &full).await.unwrap();
        assert_eq!(written, Enqueued::Written { id: "id".into(), version: Some(i64::MAX - 1) });
        let payloads =
            [NewEvent::new("t", r"\x00"), NewEvent::new("t", vec![0_u8, 255]), NewEvent::new("t", Vec::<u8>::new())];
        assert_eq!(enqueue_many(&mut tx, &payloads).await.unwrap().len(), 3);
        tx.commit().await.unwrap();
    });
    server.psql("SELECT litepost_move(100, 100000)");
    assert_eq!(
        server.psql("SELECT string_agg(concat(payload, is_binary), ' ' ORDER BY seq) FROM litepost_log").trim(),
        r"\xf \x5c783030f \x00fft \xt"
    );
    let columns = "topic, key, type, headers, dedup_key, source, deliver_after, expires_at";
    assert_eq!(
        server.psql(&format!("SELECT concat_ws(' ', {columns}) FROM litepost_log WHERE id = 'id'")).trim(),
        r#"topic key type {"h":1} dedup source 1893456000000 9223372036854775807"#
    );
    let mut state = server.pooler().unwrap().session_state();
    // sqlx sends these at startup, and PgBouncer sets them for each client.
    state.retain(|item| !["setting DateStyle", "setting TimeZone"].contains(&item.as_str()));
    assert_eq!(state, Vec::<String>::new());
}

#[test]
fn a_refusal_is_typed_and_keeps_the_transaction() {
    let server = Postgres::start();
    run(&server, |mut connection| async move {
        let mut tx = connection.begin().await.unwrap();
        assert_eq!(enqueue(&mut tx, &NewEvent::new("t", "x")).await, Err(EnqueueError::NotMigrated));
    });
    migrate(&server);
    server.psql("INSERT INTO litepost_meta VALUES ('max_pending', '2')");
    run(&server, |mut connection| async move {
        let event = |payload: &str| NewEvent::new("t", payload).key("7");
        let mut tx = connection.begin().await.unwrap();
        let first = event("1").next_version().dedup_key("d");
        assert_eq!(enqueue(&mut tx, &first).await.unwrap().version(), Some(1));
        assert_eq!(enqueue(&mut tx, &first).await, Ok(Enqueued::Duplicate));
        let clash = [event("undone").version(2), event("x").version(2)];
        assert_eq!(enqueue_many(&mut tx, &clash).await, Err(EnqueueError::DuplicateVersion));
        assert_eq!(enqueue(&mut tx, &NewEvent::new("", "x")).await, Err(EnqueueError::BadTopic));
        assert!(enqueue(&mut tx, &event("a\0b")).await.is_err());
        assert_eq!(enqueue(&mut tx, &event("2").next_version()).await.unwrap().version(), Some(2));
        assert_eq!(enqueue(&mut tx, &event("x")).await, Err(EnqueueError::Full { max_pending: 2 }));
        tx.execute(raw_sql("COMMIT")).await.unwrap();
        assert_eq!(enqueue(&mut tx, &event("x")).await, Err(EnqueueError::NoTransaction));
    });
    assert_eq!(server.psql("SELECT string_agg(payload, ' ' ORDER BY arrival) FROM litepost_outbox").trim(), "1 2");
}

#[test]
fn a_cancellation_holds_only_if_its_transaction_commits() {
    const SCHEDULE: &str = "INSERT INTO litepost_outbox (id, topic, dedup_key, payload, deliver_after) \
        VALUES ('e1', 't', 'k', 'p', 4102444800000)";
    let server = Postgres::start_pooled();
    migrate(&server);
    server.psql(SCHEDULE);
    run(&server, |mut connection| async move {
        let mut tx = connection.begin().await.unwrap();
        assert_eq!(cancel(&mut tx, &Cancellation::by_id("e1")).await, Ok(true));
        tx.rollback().await.unwrap();
        for expected in [true, false] {
            let mut tx = connection.begin().await.unwrap();
            assert_eq!(cancel(&mut tx, &Cancellation::by_dedup_key("t", "k")).await, Ok(expected));
            tx.commit().await.unwrap();
        }
    });
}
