//! What a rejection costs: it ends a turn of retries, and its rollback is not awaited.

use litepost_core::pipeline::DeliveryOrder;
use litepost_core::{BindValue, Event, EventRef, LogChunk, Outcome, Seq, Statement};
use litepost_relay::sink::Batch;
use litepost_testkit::proxy::Proxy;
use litepost_testkit::servers::{PgBouncer, Postgres};

use super::{Step, Writer, step};

const TABLES: &str = "CREATE TABLE stock (id bigint CHECK (id >= 0)); CREATE TABLE parent (id bigint PRIMARY KEY);
    CREATE TABLE child (parent bigint REFERENCES parent INITIALLY DEFERRED)";

fn insert(id: i64) -> Step {
    step("INSERT INTO stock VALUES (?)", [BindValue::Integer(id)])
}

/// Sends a row for each key, table and value as retries, and then the deferred ones again. Returns the outcomes of each turn:
/// `+` for delivered, `x` for rejected and `.` for deferred.
async fn retry_turns(writer: &mut Writer, rows: &[(&str, &str, i64)]) -> Vec<String> {
    let to_event = |&(key, table, value): &(&str, &str, i64)| {
        writer.seq += 1;
        let sql = format!("INSERT INTO {table} VALUES (?)");
        let payload = Statement::new(&sql, vec![BindValue::Integer(value)]).to_payload();
        let event = Event::new(Seq(writer.seq), &format!("id-{}", writer.seq), "stock", &payload);
        Event { kind: "sql".into(), key: Some(key.into()), ..event }
    };
    let chunk = LogChunk::new(rows.iter().map(to_event).collect());
    let mut events: Vec<_> = (0..rows.len()).filter_map(|index| EventRef::new(&chunk, index)).collect();

    let mut turns = Vec::new();
    while !events.is_empty() && turns.len() < rows.len() {
        let batch = Batch { order: DeliveryOrder::OutOfOrder, events, begin_until: None };
        let outcomes = writer.sink.deliver(&batch).await;
        let symbols = outcomes.iter().map(|outcome| match outcome {
            Outcome::Delivered => '+',
            Outcome::Rejected(_) => 'x',
            Outcome::Deferred => '.',
            Outcome::Unavailable(outage) => panic!("{outage:?}"),
        });
        turns.push(symbols.collect());

        let deferred = batch.events.into_iter().zip(outcomes).filter(|(_, outcome)| *outcome == Outcome::Deferred);
        events = deferred.map(|(event, _)| event).collect();
    }
    turns
}

#[tokio::test(flavor = "multi_thread")]
async fn a_turn_of_retries_ends_at_its_first_rejection_and_separates_no_child_from_its_parent() {
    let server = Postgres::start();
    server.psql(TABLES);
    let mut writer = Writer::connect(&server.url(), "shop").await.unwrap();

    let rows = [("a", 1), ("b", -1), ("c", -1), ("d", 2), ("e", 3), ("f", 4)].map(|(key, id)| (key, "stock", id));
    assert_eq!(retry_turns(&mut writer, &rows).await, ["+x....", "x...", "+++"]);
    let transactions = "SELECT string_agg(ids, ' ' ORDER BY ids)
        FROM (SELECT string_agg(id::text, '+' ORDER BY id) AS ids FROM stock GROUP BY xmin::text) AS t";
    assert_eq!(server.psql(transactions), "1 2 3+4");

    // Another key fails at its statement, at the commit or before it is sent, in every position.
    let mut parents = 0;
    for failing_table in ["stock", "child", "stock (?)"] {
        for position in 0..=3 {
            parents += 1;
            let mut rows = ["child", "child", "parent"].map(|table| ("family", table, parents)).to_vec();
            rows.insert(position, ("other", failing_table, -1));

            let turns = retry_turns(&mut writer, &rows).await;
            assert_eq!(turns.concat().matches('x').count(), 1, "{rows:?}: {turns:?}");
            assert_eq!(server.psql("SELECT count(*) FROM child"), (2 * parents).to_string(), "{rows:?}: {turns:?}");
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_rejection_behind_a_pooler_leaves_no_transaction_open() {
    let server = Postgres::start();
    server.psql(TABLES);
    let pooler = PgBouncer::start_busy(&server);
    let mut writer = Writer::connect(&pooler.url(), "shop").await.unwrap();

    for id in 1..=50 {
        let outcomes = writer.send(&[insert(id), insert(-1)]).await;
        assert!(matches!(outcomes[..], [Outcome::Delivered, Outcome::Rejected(_)]), "{outcomes:?}");
        assert!(matches!(writer.send(&[insert(-1)]).await[..], [Outcome::Rejected(_)]));
    }

    let open = "SELECT count(*) FROM pg_stat_activity WHERE state LIKE 'idle in transaction%'";
    litepost_testkit::until("the last rollback has arrived", || server.psql(open) == "0");
    assert_eq!(server.psql("SELECT count(*), count(DISTINCT id) FROM stock"), "50|50");
    assert_eq!(pooler.session_state(), [""; 0]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_connection_that_drops_during_the_rollback_loses_and_repeats_nothing() {
    let server = Postgres::start();
    server.psql(TABLES);
    let proxy = Proxy::start(server.port());
    let url = server.url().replace(&format!(":{}/", server.port()), &format!(":{}/", proxy.port()));
    let mut writer = Writer::connect(&url, "shop").await.unwrap();

    // After the first one, each rejection sends the same bytes, and the rollback is the last of them.
    let mut sent = Vec::new();
    for _ in 0..2 {
        writer.send(&[insert(-1)]).await;
        let rolled_back = "SELECT count(*) FROM pg_stat_activity WHERE state = 'idle' AND query = 'ROLLBACK'";
        litepost_testkit::until("the rollback has arrived", || server.psql(rolled_back) == "1");
        sent.push(proxy.sent());
    }
    proxy.cut_after(u32::try_from(sent[1] - sent[0]).unwrap() - 4);

    let outcomes = writer.send(&[insert(-1)]).await;
    assert!(matches!(outcomes[..], [Outcome::Rejected(_)]), "{outcomes:?}");
    litepost_testkit::until("the connection is cut", || proxy.cuts() == 1);
    assert!(matches!(writer.send(&[insert(1)]).await[..], [Outcome::Unavailable(_)]));

    let mut next = Writer { seq: writer.seq - 1, ..Writer::connect(&url, "shop").await.unwrap() };
    next.deliver(&[insert(1)]).await;
    assert_eq!(server.psql("SELECT id FROM stock"), "1");
}
