//! What a ledger remembers, and what of it is believed: an event that stands in the log as it was applied is passed over, and
//! where another one stands nothing is applied at all.

use std::sync::Arc;

use litepost_core::pipeline::DeliveryOrder;
use litepost_core::{EventRef, Lane, LogChunk, Outcome, Seq, Unavailable, UnavailableKind};
use litepost_relay::config::{Config, LoadPurpose};
use litepost_relay::sink::ledger_rows;
use litepost_relay::sink::{Batch, LedgerSelector, LogPeek, Sink, SinkContext, SinkFactory};
use litepost_relay::sinks::ledger_ddl;
use litepost_store::lanes::FormerAssignment;

use crate::desk::Desk;
use crate::lanes::{batch, context};
use crate::targets::Target;

const STOCK: &str = "CREATE TABLE stock (n INTEGER)";

/// A file, and the engine that all servers share.
fn targets() -> impl Iterator<Item = (Target, Arc<dyn SinkFactory>)> {
    [Target::sqlite, Target::libsql].into_iter().map(|start| {
        let target = start();
        target.sql(STOCK);
        let factory = factory(&target, "");
        (target, factory)
    })
}

pub(crate) fn factory(target: &Target, keys: &str) -> Arc<dyn SinkFactory> {
    let desk = Desk::new();
    target.config(&desk, keys);
    Config::load(&desk.path("litepost.toml"), LoadPurpose::Deliver).unwrap().apps[0].destinations[0].factory.clone()
}

/// The event of `batch` at `seq`, or another one in its place.
fn event(seq: i64, same: bool) -> EventRef {
    let mut event = (*batch(seq..=seq).events[0]).clone();
    if !same {
        event.id = "another".into();
    }
    EventRef::new(&LogChunk::new(vec![event]), 0).unwrap()
}

/// A log that ends at `newest`, with another event at `changed`.
fn log(newest: i64, changed: i64) -> LogPeek {
    LogPeek::new(move |Seq(seq)| Box::pin(async move { Ok((seq <= newest).then(|| event(seq, seq != changed))) }))
}

async fn connect(factory: &Arc<dyn SinkFactory>, context: &SinkContext) -> Result<Box<dyn Sink>, Unavailable> {
    factory.connect(context).await
}

/// Delivers one event, which may be another than the one that was applied.
async fn deliver(sink: &mut Box<dyn Sink>, order: DeliveryOrder, seq: i64, same: bool) -> Outcome {
    let one = Batch { order, events: vec![event(seq, same)], begin_until: None };
    sink.deliver(&one).await.remove(0)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_ledger_is_believed_only_beside_the_log_that_it_speaks_of() {
    for (target, factory) in targets() {
        let mut sink = connect(&factory, &context(0, Lane::ONLY, 1, &[])).await.unwrap();
        assert_eq!(sink.deliver(&batch(1..=3)).await, vec![Outcome::Delivered; 3]);
        assert_eq!(deliver(&mut sink, DeliveryOrder::OutOfOrder, 7, true).await, Outcome::Delivered);
        let (other, short) = ("the log has a different event at that position", "the log ends before that position");
        let applied = connect(&factory, &context(0, Lane::ONLY, 2, &[])).await.unwrap().applied().unwrap();
        assert_eq!((applied.in_order, applied.one_by_one), (Seq(3), [Seq(7)].into()), "{}", target.kind());
        // Out of order, too: the newest of them is looked for.
        let lane = SinkContext { log: log(9, 7), ..context(0, Lane::ONLY, 2, &[]) };
        let refused = connect(&factory, &lane).await.err().map(|refused| refused.message);
        assert!(refused.is_some_and(|said| said.contains(other)), "{}", target.kind());
        let former = [FormerAssignment { generation: 0, split: 1.into(), counts: true, reached: Vec::new() }];
        // By the lane itself, then by the one that follows it in another split and goes by its mark.
        for (generation, former) in [(0, &[][..]), (1, &former[..])] {
            for (acked, log, says) in [
                (0, log(9, 0), None),
                (2, log(9, 3), Some(other)),
                (2, log(2, 0), Some(short)),
                // What is settled may be pruned.
                (9, log(0, 0), None),
            ] {
                let lane = SinkContext { acked, log, ..context(generation, Lane::ONLY, 2, former) };
                let said = connect(&factory, &lane).await.err().map(|refused| refused.message);
                let told = said.as_deref().is_some_and(|said| says.is_some_and(|says| said.contains(says)));
                assert!(told || (said.is_none() && says.is_none()), "{}: {says:?}, {said:?}", target.kind());
            }
        }
        assert_eq!(target.rows("SELECT n FROM stock ORDER BY n"), "1 2 3 7");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn an_event_is_passed_over_only_if_it_is_the_one_that_was_applied() {
    use DeliveryOrder::{InOrder, OutOfOrder};
    for (target, factory) in targets() {
        let reconnected = async |acked: i64| {
            let lane = SinkContext { acked, ..context(0, Lane::ONLY, 1, &[]) };
            connect(&factory, &lane).await.unwrap()
        };
        // Up to where the file had settled before there was a ledger, nothing is known of the events, and nothing is applied.
        let mut sink = reconnected(2).await;
        assert_eq!(deliver(&mut sink, InOrder, 2, true).await, Outcome::Delivered);
        assert_eq!(target.rows("SELECT count(*) FROM stock"), "0", "{}", target.kind());
        assert_eq!(deliver(&mut sink, InOrder, 3, true).await, Outcome::Delivered);
        assert_eq!(deliver(&mut sink, OutOfOrder, 7, true).await, Outcome::Delivered);
        for (order, seq) in [(InOrder, 3), (OutOfOrder, 7)] {
            assert_eq!(deliver(&mut sink, order, seq, true).await, Outcome::Delivered);
            let other = deliver(&mut sink, order, seq, false).await;
            let told =
                matches!(&other, Outcome::Unavailable(u) if u.stop == Some(litepost_core::StopReason::OutboxBehind));
            assert!(told, "{}: {other:?}", target.kind());
            sink = reconnected(2).await;
        }
        // The mark says nothing about an event that waited while others passed it.
        assert_eq!(deliver(&mut sink, OutOfOrder, 3, true).await, Outcome::Delivered);
        assert_eq!(target.rows("SELECT n FROM stock ORDER BY n"), "3 3 7", "{}", target.kind());
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn each_lane_of_a_ledger_is_shown_with_what_it_remembers_itself() {
    for (target, factory) in targets() {
        let who = LedgerSelector { origin: "o".into(), epoch: 1, destination: "shop.copy".into() };
        assert_eq!(ledger_rows(&*factory, &who).await.unwrap(), [], "{}: there is none yet", target.kind());
        // As a crash between the two leaves it on a server.
        let (first_table, _) = ledger_ddl(target.kind()).unwrap().0.split_once(';').unwrap();
        target.sql(first_table);
        let found = ledger_rows(&*factory, &who).await;
        assert!(matches!(&found, Ok(lanes) if lanes.is_empty()), "{}: {found:?}", target.kind());
        for (index, seq) in [(0, 5), (1, 6)] {
            let lane = context(0, Lane { index, count: 2 }, 1, &[]);
            let mut sink = connect(&factory, &lane).await.unwrap();
            assert_eq!(deliver(&mut sink, DeliveryOrder::OutOfOrder, seq, true).await, Outcome::Delivered);
        }
        let mut lanes = ledger_rows(&*factory, &who).await.unwrap();
        lanes.sort_by_key(|lane| lane.lane);
        let remembered: Vec<(u32, Vec<i64>)> =
            lanes.iter().map(|lane| (lane.lane, lane.events.iter().map(|event| event.0).collect())).collect();
        assert_eq!(remembered, [(0, vec![5]), (1, vec![6])], "{}", target.kind());
    }
}

/// A ledger that is there and cannot be read is none that is missing: nothing is created, and nobody is told that all is well.
#[tokio::test(flavor = "multi_thread")]
async fn a_server_whose_ledger_cannot_be_read_is_not_taken_for_one_without() {
    let target = Target::libsql();
    target.sql(STOCK);
    let lane = context(0, Lane::ONLY, 1, &[]);
    let who = LedgerSelector { origin: "o".into(), epoch: 1, destination: "shop.copy".into() };
    let said = async |keys: &str| match factory(&target, keys).connect(&lane).await {
        Ok(_) => panic!("{keys}: it connects"),
        Err(refused) => refused.message,
    };
    let missing = said("auto_schema = false").await;
    assert!(missing.contains("the destination has no ledger"), "{missing}");
    assert_eq!(target.rows("SELECT count(*) FROM sqlite_master"), "1", "nothing was made");
    target.sql(
        "CREATE VIEW litepost_ledger AS SELECT 'o' AS origin, 1 AS epoch, 'shop.copy' AS destination, 0 AS generation, 0 AS lane,
           1 AS lanes, abs(-9223372036854775807 - 1) AS seq, 1 AS token, '' AS last_hash, 0 AS updated_at",
    );
    target.sql(ledger_ddl(target.kind()).unwrap().0.split(';').nth(1).unwrap());
    let objects = target.rows("SELECT count(*) FROM sqlite_master");
    for keys in ["", "auto_schema = false"] {
        let unreadable = said(keys).await;
        assert!(unreadable.contains("rejected a ledger statement"), "{keys}: {unreadable}");
    }
    assert!(ledger_rows(&*factory(&target, ""), &who).await.is_err());
    assert_eq!(target.rows("SELECT count(*) FROM sqlite_master"), objects, "nothing was made");
}

#[tokio::test(flavor = "multi_thread")]
async fn the_token_of_an_earlier_split_never_falls() {
    for (target, factory) in targets() {
        connect(&factory, &context(0, Lane::ONLY, 9, &[])).await.unwrap();
        let former = [FormerAssignment { generation: 0, split: 1.into(), counts: true, reached: Vec::new() }];
        connect(&factory, &context(1, Lane::ONLY, 3, &former)).await.unwrap();
        let tokens = target.rows("SELECT token FROM litepost_ledger ORDER BY generation");
        assert_eq!(tokens, "9 3", "{}", target.kind());
    }
}

mod system {
    use super::*;

    /// A newer relay ends the lane; a copy at work, or a commit whose answer was lost, is found out by looking again.
    #[tokio::test(flavor = "multi_thread")]
    async fn a_ledger_that_has_moved_says_under_whose_hand() {
        use DeliveryOrder::{InOrder, OutOfOrder};
        let postgres = || {
            let target = Target::postgres();
            target.sql(STOCK);
            let factory = factory(&target, "");
            (target, factory)
        };
        for (target, factory) in targets().chain(std::iter::once_with(postgres)) {
            for (order, change, kind) in [
                (InOrder, "token = token + 1", UnavailableKind::Fenced),
                (OutOfOrder, "token = token + 1", UnavailableKind::Fenced),
                (InOrder, "seq = seq + 1", UnavailableKind::Busy),
                (OutOfOrder, "seq = seq + 1", UnavailableKind::Busy),
            ] {
                target.sql("DELETE FROM stock");
                let mut lane = context(0, Lane::ONLY, 1, &[]);
                // Each time another outbox.
                lane.origin = format!("{order:?} {change}").into();
                let mut sink = connect(&factory, &lane).await.unwrap();
                assert_eq!(deliver(&mut sink, InOrder, 1, true).await, Outcome::Delivered);
                target.sql(&format!("UPDATE litepost_ledger SET {change}"));
                let outcome = deliver(&mut sink, order, 3, true).await;
                let told = matches!(&outcome, Outcome::Unavailable(u) if u.kind == kind);
                assert!(told, "{}: {order:?}, {change}: {outcome:?}", target.kind());
                assert_eq!(target.rows("SELECT n FROM stock"), "1", "{}: {order:?}, {change}", target.kind());
            }
        }
    }
}
