//! One event of a batch is refused: what the destination says of the others, and what it takes afterwards.

use litepost_core::pipeline::DeliveryOrder;
use litepost_core::{Event, EventRef, Lane, LogChunk, Outcome, Seq};
use litepost_relay::sink::Batch;

use crate::lanes::context;
use crate::memory::factory;
use crate::targets::Target;

const STOCK: &str = "CREATE TABLE stock (n INTEGER CHECK (n < 100))";

/// An event per number and key: the number is inserted. Nothing can be made of a negative one.
fn batch(order: DeliveryOrder, events: &[(i64, &str)]) -> Batch {
    let event = |(&(n, key), seq): (&(i64, &str), i64)| {
        let sql = if n < 0 { String::new() } else { format!("INSERT INTO stock (n) VALUES ({n})") };
        let payload = format!("{{\"sql\":\"{sql}\",\"args\":[]}}");
        let mut event = Event::new(Seq(seq), &format!("id-{seq}"), "stock", &payload);
        (event.kind, event.key) = ("sql".into(), Some(key.into()));
        event
    };
    let chunk = LogChunk::new(events.iter().zip(1..).map(event).collect());
    let events = (0..events.len()).filter_map(|at| EventRef::new(&chunk, at)).collect();
    Batch { order, events, begin_until: None }
}

#[tokio::test(flavor = "multi_thread")]
async fn out_of_order_a_refused_event_stops_its_own_line_and_no_other() {
    let cases = [
        // What can be tried is tried together, and goes through.
        (&[(-1, "k"), (2, "k"), (3, "l")][..], "rejected deferred delivered", "3"),
        (
            &[(-1, "k"), (2, "k"), (3, "l"), (400, "l"), (5, "l"), (6, "m")],
            "rejected deferred delivered rejected deferred delivered",
            "3 6",
        ),
    ];
    for (events, expected, rows) in cases {
        for target in [Target::sqlite(), Target::libsql()] {
            target.sql(STOCK);
            let mut sink = factory(&target, "").connect(&context(0, Lane::ONLY, 1, &[])).await.unwrap();
            let mut retries = batch(DeliveryOrder::OutOfOrder, events);
            let mut outcomes = sink.deliver(&retries).await;
            // A server's rejection leaves the last key for the next turn.
            if target.kind() == "libsql" && events.len() > 3 {
                assert_eq!(outcomes.pop(), Some(Outcome::Deferred));
                retries.events.drain(..outcomes.len());
                outcomes.extend(sink.deliver(&retries).await);
            }
            let said = outcomes.iter().map(|outcome| match outcome {
                Outcome::Delivered => "delivered",
                Outcome::Rejected(_) => "rejected",
                Outcome::Deferred => "deferred",
                Outcome::Unavailable(_) => "unavailable",
            });
            assert_eq!(said.collect::<Vec<_>>().join(" "), expected, "{}", target.kind());
            assert_eq!(target.rows("SELECT n FROM stock ORDER BY n"), rows, "{}", target.kind());
        }
    }
}

/// After a refusal fewer events are tried at once, then more and more again.
#[tokio::test(flavor = "multi_thread")]
async fn after_a_refusal_everything_is_taken_for_as_long_as_the_connection_lives() {
    for target in [Target::sqlite(), Target::libsql()] {
        target.sql(STOCK);
        let mut sink = factory(&target, "dedupe = \"none\"").connect(&context(0, Lane::ONLY, 1, &[])).await.unwrap();
        let refused = sink.deliver(&batch(DeliveryOrder::InOrder, &[(400, "k")])).await;
        assert!(matches!(refused[..], [Outcome::Rejected(_)]), "{}: {refused:?}", target.kind());
        for n in 0..80 {
            let outcomes = sink.deliver(&batch(DeliveryOrder::InOrder, &[(n, "k")])).await;
            assert_eq!(outcomes, [Outcome::Delivered], "{}: {n}", target.kind());
        }
    }
}
