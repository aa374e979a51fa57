//! Cancellations beside concurrent transactions, and the upgrade that adds them.

use litepost_core::Seq;
use litepost_postgres::{Cancellation, EnqueueError, PostgresStore, SchemaState, cancel, schema};
use litepost_store::Store as _;
use litepost_testkit::servers::Postgres;

use crate::session::Session;
use crate::support::{Outbox, client, connect};

const SCHEDULE: &str = "INSERT INTO litepost_outbox (id, topic, dedup_key, payload, deliver_after) VALUES ('a', 't', 'k', 'p', 4102444800)";
const CANCEL: &str = "INSERT INTO litepost_relay_cancel (topic, dedup_key) VALUES ('t', 'k') RETURNING 1";

#[test]
fn an_open_cancellation_holds_up_the_claim_and_not_the_sequencer() {
    let outbox = Outbox::start();
    let (app, mut lanes) = (Session::open(&outbox.server.url()), outbox.store.lanes().unwrap());
    for (end, seq, cancelled) in [("COMMIT", 1, vec![Seq(1)]), ("ROLLBACK", 2, vec![])] {
        app.run(SCHEDULE);
        assert_eq!(app.run(&format!("BEGIN; {CANCEL}")), "1");
        assert_eq!(outbox.sequence(), seq);
        assert_eq!(lanes.claim_scheduled("d", &[Seq(seq)]).unwrap(), None);
        app.run(end);
        assert_eq!(lanes.claim_scheduled("d", &[Seq(seq)]).unwrap(), Some(cancelled));
    }
    assert_eq!(app.run(CANCEL), "", "it is claimed, whatever the server's clock says");
    assert_eq!(app.code("INSERT INTO litepost_relay_cancel (topic) VALUES ('t')"), "23L11");
}

#[test]
fn concurrent_reschedulings_of_a_key_take_turns() {
    let outbox = Outbox::start();
    let [first, second] = [(); 2].map(|()| Session::open(&outbox.server.url()));
    first.run(SCHEDULE);
    first.run(&format!("BEGIN; {CANCEL}; {SCHEDULE}"));
    std::thread::scope(|scope| {
        let waiting = scope.spawn(|| second.run(&format!("{CANCEL}; {SCHEDULE}")));
        first.await_waiter();
        first.run("COMMIT");
        assert_eq!(waiting.join().unwrap(), "1");
    });
    assert_eq!(outbox.sequence(), 3);
    assert_eq!(outbox.store.log().unwrap().cancelled_after(Seq::ZERO, 10).unwrap(), [Seq(1), Seq(2)]);
}

#[tokio::test]
async fn an_upgrade_keeps_a_relay_role_working_and_makes_earlier_events_cancellable() {
    let server = Postgres::start_with(&["fsync=off"]);
    let mut app = client(&server.url()).await;
    let format_1 = schema::ddl().split("-- Migration 2:").next().unwrap().to_owned();
    let setup = format!(
        "{format_1} CREATE ROLE relay LOGIN; GRANT SELECT, INSERT, UPDATE, DELETE ON ALL TABLES IN SCHEMA public TO relay;
         GRANT EXECUTE ON ALL FUNCTIONS IN SCHEMA public TO relay; {SCHEDULE}"
    );
    app.batch_execute(&setup).await.unwrap();
    let relay = PostgresStore::new("relay", connect(&server.url().replace("postgres@", "relay@")));
    assert_eq!(relay.schema_state().unwrap(), SchemaState::Older(1));
    assert!(matches!(relay.lanes().err(), Some(litepost_store::StoreError::SchemaOlder { found: 1, known: 2 })));
    app.batch_execute("SELECT litepost_move(1, 1000000)").await.unwrap();
    app.batch_execute(&SCHEDULE.replace("'a'", "'b'").replace("'k'", "NULL")).await.unwrap();
    let tx = app.transaction().await.unwrap();
    assert_eq!(cancel(&tx, &Cancellation::by_id("a")).await, Err(EnqueueError::CancelNotMigrated));
    tx.rollback().await.unwrap();

    let migrated = PostgresStore::new("owner", connect(&server.url())).migrate().unwrap();
    assert_eq!((migrated.from, migrated.to), (Some(1), 2));
    let tx = app.transaction().await.unwrap();
    assert_eq!(cancel(&tx, &Cancellation::by_dedup_key("t", "k")).await, Ok(true));
    assert_eq!(cancel(&tx, &Cancellation::by_id("b")).await, Ok(true));
    assert_eq!(cancel(&tx, &Cancellation::by_id("a")).await, Ok(false));
    tx.commit().await.unwrap();
    assert_eq!(relay.sequence_all().unwrap(), Seq(2));
    assert_eq!(relay.lanes().unwrap().claim_scheduled("d", &[Seq(1), Seq(2)]).unwrap(), Some(vec![Seq(1), Seq(2)]));
}
