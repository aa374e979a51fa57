//! Lanes with many scheduled events.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::atomic::{AtomicU32, Ordering};

use litepost_core::pipeline::{BlockedGroup, BlockedState, ScheduledRows};
use litepost_core::{LaneAssignment, Millis, OrderingGroup, Seq, TopicFilter};
use litepost_store::lanes::LeaseResponse;

use super::Create;
use super::fixture::{D, Outbox, claim, key, settlement, waits};

/// The row of an event that is due at ten times its position.
fn scheduled(seq: i64) -> (OrderingGroup, BlockedGroup) {
    (
        OrderingGroup::event(Seq(seq)),
        BlockedGroup { next_attempt: Millis(seq * 10), ..waits(seq, 1, BlockedState::Scheduled) },
    )
}

pub(super) fn a_lane_loads_scheduled_events_by_due_time_and_by_position(create: Create) {
    let mut outbox = Outbox::new(create, 9, 1);
    let failing = (key("k7"), waits(8, 1, BlockedState::Backoff));
    outbox.settle(0, &settlement(9, &[], [2, 3, 4, 5].map(scheduled).into_iter().chain([failing]).collect()));
    let sorted = |rows: Vec<BlockedGroup>| {
        let mut firsts: Vec<i64> = rows.iter().map(|row| row.first.0).collect();
        firsts.sort_unstable();
        firsts
    };
    for (horizon, firsts, first_blocked) in
        [(19, vec![8], Some(Seq(2))), (30, vec![2, 3, 8], Some(Seq(2))), (50, vec![2, 3, 4, 5, 8], None)]
    {
        let loaded = outbox.lanes.load_until(D, 0, Some(Millis(horizon))).unwrap();
        assert_eq!((loaded.settled(), loaded.row.settled_by_all), (Seq(1), Seq(1)));
        assert_eq!(
            (sorted(loaded.state.blocked.into_values().collect()), loaded.first_blocked),
            (firsts, first_blocked)
        );
    }
    let log = outbox.store().log().unwrap();
    let read = |which| sorted(log.scheduled(D, 0, &which).unwrap());
    assert_eq!(read(ScheduledRows::Due(Millis(20), Millis(40))), [3, 4]);
    assert_eq!(read(ScheduledRows::Cancelled(vec![Seq(1), Seq(5), Seq(8)])), [5]);
    assert_eq!([19, 30, 50].map(|due_by| log.count_blocked(D, 0, Millis(due_by)).unwrap()), [1, 3, 5]);
}

pub(super) fn an_interrupted_change_of_lanes_is_finished_or_undone(create: Create) {
    const EVENTS: i64 = 1_100;
    let mut outbox = Outbox::new(create, 1_100, 1);
    outbox.settle(0, &settlement(EVENTS, &[], (1..=EVENTS).map(scheduled).collect()));
    let with_priority = LaneAssignment { priority: TopicFilter::exact(["other"]), ..3.into() };
    let (splits, mut interrupted) = ([4.into(), 2.into(), with_priority, 1.into()], 0);
    let rows = |outbox: &Outbox| outbox.keys(|blocked| (blocked.row.first.0, blocked.lane));
    let owned = |split: &LaneAssignment| -> Vec<(i64, u32)> {
        (1..=EVENTS).map(|seq| (seq, split.shared_lane_of(&OrderingGroup::event(Seq(seq))))).collect()
    };
    for (steps, to) in (2..10).zip(splits.iter().cycle()) {
        let left = AtomicU32::new(0);
        let mut operator = outbox.operator().until(move || left.fetch_add(1, Ordering::Relaxed) >= steps);
        if operator.change_lanes(D, to.clone()).is_err() {
            interrupted += 1;
            assert!(matches!(outbox.lanes.acquire(D, 0, &claim("relay"), None), Ok(LeaseResponse::Paused) | Err(_)));
        }
        let (split, found) = (outbox.read(|state| state.split(D)), rows(&outbox));
        assert!(owned(&split).iter().all(|row| found.contains(row)), "after {steps} steps");
        outbox.healthy();
        let last = if steps % 3 == 0 { split } else { to.clone() };
        outbox.operator().change_lanes(D, last.clone()).unwrap();
        assert_eq!((rows(&outbox), outbox.read(|state| state.pauses()).len()), (owned(&last), 0));
        outbox.healthy();
    }
    assert!(interrupted >= 4);
}

pub(super) fn forgetting_many_scheduled_events_takes_several_transactions(create: Create) {
    // No machine deletes this many rows within one chunk.
    const EVENTS: i64 = 10_000;
    let mut outbox = Outbox::new(create, 10_000, 1);
    outbox.settle(0, &settlement(EVENTS, &[], (1..=EVENTS).map(scheduled).collect()));
    let mut interrupted = outbox.operator().on_progress(|_, _| std::panic::resume_unwind(Box::new(())));
    assert!(catch_unwind(AssertUnwindSafe(|| interrupted.forget(D))).is_err());
    assert_eq!(outbox.read(|state| state.pauses()).len(), 1);
    assert!(!outbox.keys(|_| ()).is_empty());
    outbox.healthy();
    let forgotten = outbox.operator().forget(D).unwrap();
    assert_eq!((forgotten.acked, forgotten.events), (Seq::ZERO, EVENTS));
    assert_eq!((outbox.keys(|_| ()).len(), outbox.cursors(|_| ()).len()), (0, 0));
}
