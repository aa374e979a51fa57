//! `retain` counts from the settlement. Every step opens a new connection, as after a restart.

use litepost_core::pipeline::{BlockedState, Settlement};
use litepost_core::{HeaderFilter, Millis, Seq, TopicFilter};
use litepost_store::lanes::{DestinationFilter, RetentionPolicy, StartPosition};
use litepost_store::operations::RewindTo;

use super::Create;
use super::fixture::{D, Outbox, key, settlement, waits};

const DAY: i64 = 86_400_000;

/// Does the housekeeping of `retain = "7d"` on the given day, and returns the positions that are still stored.
fn stored_on(outbox: &Outbox, day: i64) -> Vec<i64> {
    let (keep, now) = (RetentionPolicy { retain_ms: Some(7 * DAY), ..RetentionPolicy::default() }, Millis(day * DAY));
    let mut lanes = outbox.store().lanes().unwrap();
    while lanes.prune_some(keep, now).unwrap().rows > 0 {}
    lanes.tend_aside(20, now).unwrap();
    let mut stored = Vec::new();
    outbox.read(|state| state.each_envelope(Seq::ZERO, Seq(i64::MAX), &mut |event| stored.push(event.seq.0)));
    stored
}

fn passing(acked: i64) -> Settlement {
    Settlement { acked: Seq(acked), ..Settlement::default() }
}

pub(super) fn retention_counts_from_the_last_destination_while_events_keep_coming(create: Create) {
    let mut outbox = Outbox::new(create, 30, 1);
    outbox.lanes.register("shop.slow", 1.into(), StartPosition::Earliest).unwrap();
    outbox.settle(0, &passing(30));
    assert_eq!([1, 20].map(|day| stored_on(&outbox, day)[0]), [1, 1]);
    for event in 1..=20 {
        outbox.settle_for("shop.slow", 0, &passing(event));
        assert_eq!(stored_on(&outbox, 20 + event)[0], (event - 6).max(1));
    }
}

pub(super) fn retention_starts_again_after_a_rewind(create: Create) {
    let mut outbox = Outbox::new(create, 10, 1);
    outbox.delivered(10, &[]);
    stored_on(&outbox, 1);
    outbox.operator().rewind(D, RewindTo::Seq(Seq(4))).unwrap();
    let lease = outbox.acquire(0, 1_000);
    let (topics, headers) = (TopicFilter::all(), HeaderFilter::default());
    let routing = DestinationFilter { destination: D.into(), topics, headers, statements_only: false };
    let configured = litepost_store::routing::ConfiguredDestination::list(&routing, StartPosition::Earliest, &[]);
    outbox.lanes.set_routing(&lease, &configured, false, Millis(1)).unwrap();
    outbox.settle(0, &passing(10));
    assert_eq!([5, 8, 11, 12].map(|day| stored_on(&outbox, day)[0]), [1, 4, 4, 10]);
}

pub(super) fn blocked_events_are_retained_from_their_own_settlement(create: Create) {
    // Before and after the other events of their range are pruned.
    for settled_on in [5, 20] {
        let mut outbox = Outbox::new(create, 30, 1);
        let blocked = |first, waiting| vec![(key("k3"), waits(first, waiting, BlockedState::Backoff))];
        outbox.settle(0, &settlement(30, &[], blocked(14, 2)));
        for day in 1..settled_on {
            stored_on(&outbox, day);
        }
        outbox.settle(0, &Settlement { blocked: blocked(24, 1), ..passing(30) });
        for day in settled_on..settled_on + 7 {
            assert!(stored_on(&outbox, day).contains(&14), "day {day}");
        }
        outbox.settle(0, &Settlement { released: vec![key("k3")], ..passing(30) });
        for day in settled_on + 7..settled_on + 14 {
            let stored = stored_on(&outbox, day);
            assert_eq!(stored, [24, 30], "day {day}");
        }
        assert_eq!(stored_on(&outbox, settled_on + 14), [30]);
    }
}
