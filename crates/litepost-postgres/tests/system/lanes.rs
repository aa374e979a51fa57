//! What is particular to delivery state in PostgreSQL: the intake, lost connections, crashes and the hash in SQL.

use litepost_core::pipeline::{BlockedGroup, BlockedState, DeadLetter, DeliveryCounters, Settlement};
use litepost_core::{DeadReason, Millis, OrderingGroup, Seq};
use litepost_postgres::PostgresStore;
use litepost_store::lanes::{Lease, LeaseClaim, LeaseResponse, RetentionPolicy, SettlementOutcome, StartPosition};
use litepost_store::{LaneWrite, Store as _, StoreError};
use litepost_testkit::proxy::Proxy;
use litepost_testkit::servers::Postgres;
use litepost_testkit::until;

use crate::support::{Outbox, connect};

const D: &str = "shop.audit";

fn insert(outbox: &Outbox, events: i64) {
    outbox.sql(&format!(
        "INSERT INTO litepost_outbox (topic, key, payload) SELECT 'orders', 'k' || n % 100, repeat('x', 256) \
         FROM generate_series(1, {events}) n"
    ));
}

fn acquire(lanes: &mut dyn LaneWrite, destination: &str) -> Result<Lease, StoreError> {
    lanes.register(destination, 1.into(), StartPosition::Earliest)?;
    let claim = LeaseClaim { owner: "relay".into(), holder_json: "{}".into(), lease_ms: 1_000 };
    match lanes.acquire(destination, 0, &claim, None)? {
        LeaseResponse::Granted(lease) => Ok(lease),
        other => panic!("not granted: {other:?}"),
    }
}

/// An outbox with a log of `events`, and a connection that holds the lane of [`D`].
fn holding(outbox: &Outbox, store: &PostgresStore, events: i64) -> (Box<dyn LaneWrite>, Lease) {
    insert(outbox, events);
    outbox.sequence();
    let mut lanes = store.lanes().unwrap();
    let lease = acquire(&mut *lanes, D).unwrap();
    (lanes, lease)
}

fn delivered(acked: i64, delivered: i64) -> Settlement {
    Settlement {
        acked: Seq(acked),
        added: DeliveryCounters { delivered, ..DeliveryCounters::default() },
        ..Settlement::default()
    }
}

#[test]
fn starting_now_passes_over_events_in_the_intake() {
    let outbox = Outbox::start();
    insert(&outbox, 5);
    let mut lanes = outbox.store.lanes().unwrap();
    lanes.register(D, 2.into(), StartPosition::Now).unwrap();
    assert_eq!(outbox.sql("SELECT lane, start_after, acked FROM litepost_cursor ORDER BY lane"), "0|5|5\n1|5|5");
}

#[test]
fn events_have_the_hashes_that_they_have_in_sqlite() {
    let outbox = Outbox::start();
    outbox.sql(
        "SELECT litepost_append('a', 'orders', NULL, '', '\\x00ff', true, NULL, NULL, NULL, NULL, 1700000000000, NULL, NULL, NULL);
         SELECT litepost_append('b', 'orders', 'k', 'T', repeat('x', 5000)::bytea, false, '{}', 7, 'd', 's', 2, 3, 4, 'shop.audit');
         SELECT litepost_append('c', 'orders', NULL, '', 'p', false, NULL, NULL, NULL, NULL, 5, 6, NULL, NULL)",
    );
    let (mut lanes, lease) = holding(&outbox, &outbox.store, 0);
    lanes.settle(&[(&lease, &delivered(3, 3))], Millis(1)).unwrap();
    // An hour apart, so that each event gets a receipt of its own.
    for hour in 0..3 {
        lanes.write_receipts(i64::MAX, Millis(hour * 3_600_000), 1).unwrap();
    }
    // The values of the test in litepost's digest.rs.
    let expected =
        "d811c463c8476a2d473e92edae5838c3\n0ced7167c2e821f27c911d909e8276f1\nb4d849aa599949463a4ba6e8994cf7b3";
    assert_eq!(outbox.sql("SELECT digest FROM litepost_receipt ORDER BY first_seq"), expected);
}

#[test]
fn error_texts_with_nul_are_stored_through_a_pooler() {
    let outbox = Outbox::start_pooled();
    let (mut lanes, lease) = holding(&outbox, &outbox.store, 2);
    let (error_code, error) = (Some("5\0".to_owned()), Some("a\0'\"\\u0000".into()));
    let letter = DeadLetter { seq: Seq(1), reason: DeadReason::Permanent, attempts: 1, error_code, error };
    let (error_code, error) = (letter.error_code.clone(), letter.error.clone());
    let (first, state, blocked_at, next_attempt) = (Seq(2), BlockedState::Backoff, Millis(1), Millis(2));
    let waits = BlockedGroup { first, waiting: 1, state, attempts: 1, error_code, error, blocked_at, next_attempt };
    let settlement =
        Settlement { dead: vec![letter], blocked: vec![(OrderingGroup::event(first), waits)], ..delivered(2, 0) };
    assert_eq!(lanes.settle(&[(&lease, &settlement)], Millis(1)).unwrap(), [SettlementOutcome::Committed]);
    for table in ["litepost_dead", "litepost_blocked"] {
        assert_eq!(outbox.sql(&format!("SELECT error_code, error FROM {table}")), "5\u{fffd}|a\u{fffd}'\"\\u0000");
    }
    assert!(lanes.set_health(&lease, "open", Some("\0"), Millis(1)).unwrap());
    assert!(lanes.release(&lease).unwrap());
    lanes.note_stalled(D, "no\0").unwrap();
    assert_eq!(lanes.load(D, 0).unwrap().1.state_error.as_deref(), Some("no\u{fffd}"));
}

#[test]
fn error_texts_are_escaped_in_a_database_that_is_not_utf8() {
    let server = Postgres::start_with(&["fsync=off"]);
    server.psql("CREATE DATABASE latin ENCODING 'LATIN1' LC_COLLATE 'C' LC_CTYPE 'C' TEMPLATE template0");
    let store = PostgresStore::new("test", connect(&format!("postgres://postgres@127.0.0.1:{}/latin", server.port())));
    store.migrate().unwrap();
    let mut lanes = store.lanes().unwrap();
    let lease = acquire(&mut *lanes, D).unwrap();
    assert!(lanes.set_health(&lease, "open", Some("5 €"), Millis(1)).unwrap());
    assert_eq!(lanes.load(D, 0).unwrap().1.state_error.as_deref(), Some("5 \\u{20ac}"));
}

#[test]
fn a_settlement_whose_answer_is_lost_is_counted_once() {
    let outbox = Outbox::start();
    let proxy = Proxy::start(outbox.server.port());
    let url = format!("postgres://postgres@127.0.0.1:{}/postgres", proxy.port());
    let (mut lanes, lease) = holding(&outbox, &PostgresStore::new("test", connect(&url)), 9);
    let cursor = || outbox.sql("SELECT acked, delivered, beat FROM litepost_cursor");
    let lose_answer = |written: &str, write: &mut (dyn FnMut() -> StoreError + Send)| {
        proxy.swallow_replies(true);
        std::thread::scope(|scope| {
            let writer = scope.spawn(write);
            until("the commit", || cursor() == written);
            proxy.cut();
            assert!(writer.join().unwrap().is_transient());
        });
        proxy.swallow_replies(false);
    };

    lose_answer("0|0|2", &mut || lanes.renew_all(&[&lease]).unwrap_err());
    proxy.away(true);
    assert!(lanes.settle(&[(&lease, &delivered(3, 3))], Millis(1)).unwrap_err().is_transient());
    proxy.away(false);
    assert_eq!(lanes.settle(&[(&lease, &delivered(3, 3))], Millis(1)).unwrap(), [SettlementOutcome::Committed]);

    lose_answer("5|5|4", &mut || lanes.settle(&[(&lease, &delivered(5, 2))], Millis(1)).unwrap_err());
    assert_eq!(lanes.settle(&[(&lease, &delivered(5, 2))], Millis(1)).unwrap(), [SettlementOutcome::LeaseLost]);
    assert_eq!(cursor(), "5|5|4");
}

#[test]
fn grants_and_durable_settlements_are_flushed_although_synchronous_commit_is_off() {
    let outbox = Outbox::on(Postgres::start_with(&["fsync=off", "synchronous_commit=off"]));
    outbox.sql(
        "CREATE TABLE commits (n serial, mode text);
         CREATE FUNCTION note() RETURNS trigger LANGUAGE plpgsql AS
           $$ BEGIN INSERT INTO commits (mode) VALUES (current_setting('synchronous_commit')); RETURN NULL; END $$;
         CREATE CONSTRAINT TRIGGER note AFTER UPDATE ON litepost_cursor INITIALLY DEFERRED FOR EACH ROW EXECUTE FUNCTION note()",
    );
    let (mut lanes, lease) = holding(&outbox, &outbox.store, 2);
    for (acked, durable) in [(1, false), (2, true)] {
        lanes.settle(&[(&lease, &Settlement { durable, ..delivered(acked, 1) })], Millis(1)).unwrap();
    }
    lanes.release(&lease).unwrap();
    assert_eq!(outbox.sql("SELECT string_agg(mode, ' ' ORDER BY n) FROM commits"), "on off on on");
}

#[test]
fn no_lease_holds_on_a_copy() {
    let outbox = Outbox::start();
    outbox.store.claim().unwrap();
    let (mut lanes, lease) = holding(&outbox, &outbox.store, 2);
    outbox.sql("UPDATE litepost_meta SET value = 'another server' WHERE name = 'file_mark'");
    assert_eq!(lanes.settle(&[(&lease, &delivered(2, 2))], Millis(1)).unwrap(), [SettlementOutcome::LeaseLost]);
    assert_eq!(lanes.renew_all(&[&lease]).unwrap(), [false]);
    assert!(matches!(acquire(&mut *lanes, D), Err(StoreError::CopiedFile { .. })));
    assert_eq!(outbox.sql("SELECT acked, token, beat FROM litepost_cursor"), "0|1|1");
}

#[test]
fn relays_that_write_receipts_and_prune_at_once_count_each_event_once() {
    let outbox = Outbox::start();
    let (mut lanes, lease) = holding(&outbox, &outbox.store, 12_000);
    let blocked = BlockedGroup {
        first: Seq(7),
        waiting: 120,
        state: BlockedState::Held,
        attempts: 1,
        error_code: None,
        error: None,
        blocked_at: Millis(1),
        next_attempt: Millis(1),
    };
    let line = OrderingGroup { kind: litepost_core::OrderingGroupKind::Key, name: "k7".into() };
    lanes
        .settle(&[(&lease, &Settlement { blocked: vec![(line, blocked)], ..delivered(12_000, 11_880) })], Millis(1))
        .unwrap();
    let keep = RetentionPolicy { retain_receipts_ms: Some(1_000), ..RetentionPolicy::default() };
    let tend = || {
        let (mut lanes, mut pruned) = (outbox.store.lanes().unwrap(), 0);
        loop {
            let more = lanes.write_receipts(1_000, Millis(1), 700).unwrap();
            let rows = lanes.prune_some(keep, Millis(1)).unwrap().rows;
            pruned += rows;
            if more == 0 && rows == 0 {
                return pruned;
            }
        }
    };
    let pruned: u32 =
        std::thread::scope(|scope| [(); 3].map(|()| scope.spawn(tend)).map(|relay| relay.join().unwrap())).iter().sum();
    assert_eq!(pruned, 11_999);
    let receipts = outbox.sql("SELECT first_seq, last_seq, events FROM litepost_receipt ORDER BY 1");
    assert_eq!(receipts, "1|10000|10000\n10001|12000|2000");
    let left =
        "SELECT pruned, (SELECT events FROM litepost_pruned), (SELECT count(*) FROM litepost_aside) FROM litepost_head";
    assert_eq!(outbox.sql(left), "11999|11999|120");
}

#[test]
fn envelopes_continue_after_a_page_that_is_full_of_headers() {
    let outbox = Outbox::start();
    outbox.sql(
        "INSERT INTO litepost_outbox (topic, payload, headers) \
         SELECT 't', '', json_build_object('h', repeat('x', 1000000)) FROM generate_series(1, 12)",
    );
    outbox.sequence();
    let (mut reader, mut seen) = (outbox.store.reader().unwrap(), Vec::new());
    reader.snapshot().unwrap().each_envelope(Seq(0), Seq(99), &mut |event| seen.push(event.seq.0)).unwrap();
    assert_eq!(seen, (1..=12).collect::<Vec<_>>());
}
