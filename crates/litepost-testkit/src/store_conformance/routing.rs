//! Where a destination starts, changed filters, and the events that outlive pruning.

use litepost_core::pipeline::{BlockedState, DeliveryCounters, Settlement};
use litepost_core::{
    AppliedEvents, HeaderFilter, LaneAssignment, Millis, Ordering, OrderingGroup, OrderingGroupKind, Seq, SeqRanges,
    TopicFilter,
};
use litepost_store::lanes::{DestinationFilter, RetentionPolicy, StartPosition};
use litepost_store::routing::{self, ConfiguredDestination, FilterChangeOutcome, UnroutedRetention};

use super::fixture::{D, Outbox, key, settlement, waits};
use super::{Create, Input};

const WEEK: i64 = 7 * 86_400_000;

fn takes(topics: &[&str]) -> DestinationFilter {
    let topics = TopicFilter::parse(topics).unwrap();
    DestinationFilter { destination: D.into(), topics, headers: HeaderFilter::default(), statements_only: true }
}

fn configured(topics: &[&str]) -> Vec<ConfiguredDestination> {
    ConfiguredDestination::list(&takes(topics), StartPosition::Earliest, &[])
}

/// Acquires the lane with this filter, and returns the number of queued events.
fn route(outbox: &mut Outbox, topics: &[&str]) -> usize {
    let lease = outbox.acquire(0, 1_000);
    let routed = outbox.lanes.set_routing(&lease, &configured(topics), true, Millis(1)).unwrap();
    let FilterChangeOutcome::Applied(queued) = routed else { panic!("{routed:?}") };
    assert!(outbox.lanes.release(&lease).unwrap());
    queued
}

/// Returns the positions that are still stored.
fn prune(outbox: &mut Outbox) -> Vec<i64> {
    while outbox.lanes.prune_some(RetentionPolicy::default(), Millis(1)).unwrap().rows > 0 {}
    let mut stored = Vec::new();
    outbox.read(|state| state.each_envelope(Seq::ZERO, Seq(i64::MAX), &mut |event| stored.push(event.seq.0)));
    stored
}

/// The destination has passed five events, and not taken 2 and 4.
fn with_unrouted(create: Create) -> Outbox {
    let mut outbox = Outbox::new(create, 0, 1);
    let events = [("orders", "k"), ("other", "k"), ("orders", "z"), ("other", "j"), ("orders", "k")];
    outbox.harness.enqueue(&events.map(|(topic, key)| Input::new(topic, key, "{}")));
    assert_eq!(route(&mut outbox, &["orders"]), 0);
    let added = DeliveryCounters { delivered: 3, unrouted: 2, ..DeliveryCounters::default() };
    outbox.settle(
        0,
        &Settlement { acked: Seq(5), added, delivered: vec![("orders".into(), 3)], ..Settlement::default() },
    );
    assert_eq!(prune(&mut outbox), [2, 4, 5]);
    outbox
}

pub(super) fn a_wider_filter_queues_unrouted_events_before_the_settled_ones(create: Create) {
    let mut outbox = with_unrouted(create);
    assert_eq!(route(&mut outbox, &["orders", "other"]), 2);
    assert_eq!(route(&mut outbox, &["orders", "other"]), 0);
    let lines = outbox.keys(|blocked| (blocked.line, blocked.row.first.0, blocked.row.waiting, blocked.row.state));
    assert_eq!(lines, [(key("k"), 2, 1, BlockedState::Releasing), (key("j"), 4, 1, BlockedState::Releasing)]);
    let (state, row) = outbox.lanes.load(D, 0).unwrap();
    assert_eq!((state.decisions.buried.into_iter().collect::<Vec<_>>(), row.counters.unrouted), (vec![Seq(5)], 0));
    assert_eq!(outbox.read(|state| state.count_unrouted(None)), 0);
    let tended = outbox.lanes.tend_aside(20, Millis(2 * WEEK)).unwrap();
    assert_eq!((tended.dropped, tended.deleted), (0, 0), "queued events outlive their retention");
    outbox.healthy();
}

pub(super) fn unrouted_events_are_deleted_when_their_retention_ends(create: Create) {
    let mut outbox = with_unrouted(create);
    outbox.harness.retain_unrouted(UnroutedRetention::For(WEEK));
    for (now, gone) in [(WEEK, 0), (WEEK + 1, 2)] {
        let tended = outbox.lanes.tend_aside(20, Millis(now)).unwrap();
        assert_eq!((tended.dropped, tended.deleted as usize), (gone, gone), "at {now}");
    }
    assert_eq!(prune(&mut outbox), [5]);
    assert_eq!(outbox.audit(), ["litepost drop unrouted - retain_unrouted has passed"]);
    assert_eq!(route(&mut outbox, &["*"]), 0);
    outbox.healthy();
}

pub(super) fn by_default_only_taken_events_expire(create: Create) {
    let mut outbox = with_unrouted(create);
    let count_records = |outbox: &mut Outbox| {
        let tended = outbox.lanes.tend_aside(20, Millis(50 * WEEK)).unwrap();
        assert_eq!((tended.dropped, tended.deleted), (0, 0));
        outbox.harness.count_unrouted_records()
    };
    outbox.harness.retain_unrouted(UnroutedRetention::For(WEEK));
    outbox.harness.retain_unrouted(UnroutedRetention::UntilTaken);
    assert_eq!(count_records(&mut outbox), 2);
    assert_eq!(outbox.read(|state| state.unrouted_bytes()), [("other".to_owned(), 4)].into());

    assert_eq!(route(&mut outbox, &["orders", "other"]), 2);
    assert_eq!(count_records(&mut outbox), 0);
    assert_eq!(outbox.audit(), [""; 0]);
    outbox.healthy();
}

pub(super) fn what_a_ledger_applied_under_the_old_filter_is_remembered(create: Create) {
    let mut outbox = Outbox::new(create, 0, 1);
    outbox.harness.enqueue(&["other", "orders", "orders"].map(|topic| Input::new(topic, "k", "{}")));
    outbox.lanes.note_ledger(D, true).unwrap();
    route(&mut outbox, &["orders"]);
    let (lease, new) = (outbox.acquire(0, 1_000), takes(&["other"]));
    let mut change = |topics, ledger_is_read| {
        outbox.lanes.set_routing(&lease, &configured(topics), ledger_is_read, Millis(1)).unwrap()
    };
    assert_eq!(
        [change(&["orders"], false), change(&["other"], false)],
        [FilterChangeOutcome::Applied(0), FilterChangeOutcome::NeedsLedger]
    );
    outbox.lanes.record_applied(&lease, &AppliedEvents { in_order: Seq(2), ..AppliedEvents::default() }).unwrap();
    assert_eq!(outbox.cursors(|lane| (lane.acked, lane.counters.unrouted, lane.counters.delivered)), [(Seq(2), 1, 1)]);
    assert_eq!(
        outbox.lanes.set_routing(&lease, &configured(&["other"]), true, Millis(1)).unwrap(),
        FilterChangeOutcome::Applied(1)
    );
    outbox.healthy();
    let found = routing::predecessors(&*outbox.store().stored_state().unwrap(), "shop.next", &[new]).unwrap();
    let settled_in = |seq| found[0].settled_in(&outbox.read(|state| state.envelope(Seq(seq))).unwrap());
    assert_eq!([1, 2, 3].map(settled_in), [None, Some(0), None]);
}

pub(super) fn pruning_sets_aside_exactly_the_events_of_blocked_lines(create: Create) {
    let topic = OrderingGroup { kind: OrderingGroupKind::Topic, name: "orders".into() };
    for (ordering, needed) in [(Ordering::Key, vec![2, 4, 5, 7]), (Ordering::Strict, vec![2, 3, 4, 5, 6, 7])] {
        let mut outbox = Outbox::new(create, 0, LaneAssignment { ordering, ..1.into() });
        outbox.harness.enqueue(&["a", "", "b", "a", "c", "c", "d"].map(|key| Input::new("orders", key, "{}")));
        let lines = [(topic.clone(), 2), (key("a"), 4), (OrderingGroup::event(Seq(5)), 5)];
        let blocked = lines.clone().map(|(line, first)| (line, waits(first, 1, BlockedState::Backoff)));
        outbox.settle(0, &settlement(7, &[], blocked.into()));
        outbox.write(|tx| [1, 4].into_iter().try_for_each(|seq| tx.mark_skipped(D, Seq(seq)).map(drop)));
        let marks = |outbox: &Outbox| [1, 4].map(|seq| outbox.read(|state| state.is_skipped(D, Seq(seq))));
        assert_eq!((prune(&mut outbox), marks(&outbox)), (needed.clone(), [false, true]));
        assert_eq!(outbox.lanes.tend_aside(20, Millis(1)).unwrap().deleted, 0);
        outbox.settle(
            0,
            &Settlement { acked: Seq(7), released: lines.map(|(line, _)| line).into(), ..Settlement::default() },
        );
        assert_eq!(outbox.lanes.tend_aside(20, Millis(1)).unwrap().deleted as usize, needed.len() - 1);
        assert_eq!((prune(&mut outbox), marks(&outbox)), (vec![7], [false, false]));
    }
}

pub(super) fn pruning_stops_at_a_blocked_line_while_a_gap_follows(create: Create) {
    let mut outbox = Outbox::new(create, 8, 1);
    outbox.settle(0, &settlement(8, &[], vec![(key("k2"), waits(3, 1, BlockedState::Backoff))]));
    outbox.harness.lose(&[5]);
    assert_eq!(prune(&mut outbox), [3, 4, 6, 7, 8]);
    outbox
        .write(|tx| tx.accept_gap(Seq(5), Seq(5), &litepost_store::operations::AuditAttribution::default(), Millis(1)));
    assert_eq!(prune(&mut outbox), [3, 8]);
}

pub(super) fn a_destination_starts_where_it_is_told(create: Create) {
    let mut outbox = Outbox::empty(create);
    outbox.harness.enqueue(&[10, 30, 20].map(|at| Input { created_at: Some(at), ..Input::new("orders", "k", "{}") }));
    let starts =
        [StartPosition::Earliest, StartPosition::At(Millis(20)), StartPosition::At(Millis(31)), StartPosition::Now];
    for (n, start) in starts.into_iter().enumerate() {
        outbox.lanes.register(&format!("shop.d{n}"), 1.into(), start).unwrap();
    }
    assert_eq!(outbox.cursors(|lane| (lane.start_after.0, lane.acked.0)), [(0, 0), (1, 1), (3, 3), (3, 3)]);
}

/// An interrupted `forget` leaves a cursor with closed routes, and may have deleted its blocked keys.
pub(super) fn closed_routes_still_show_what_a_destination_has_taken(create: Create) {
    let mut outbox = Outbox::new(create, 0, 1);
    outbox.harness.enqueue(&[Input::new("orders", "k", "{}"), Input::new("orders", "j", "{}")]);
    route(&mut outbox, &["orders"]);
    outbox.settle(0, &settlement(2, &[], vec![(key("j"), waits(2, 1, BlockedState::Backoff))]));
    let lanes = [routing::FinalLaneState { lane: 0, settled: SeqRanges::parse("1-1").unwrap(), unsettled: None }];
    outbox.write(|tx| routing::close(tx.stored(), D, &lanes));
    let has_taken =
        |seq| outbox.read(|state| routing::has_taken(state.stored(), D, &state.envelope(Seq(seq))?.unwrap()));
    assert_eq!([has_taken(1), has_taken(2)], [Some(true), Some(false)]);
}
