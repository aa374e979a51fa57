//! Reading and pruning the log.

use litepost_core::pipeline::BlockedState;
use litepost_core::{Millis, Seq};
use litepost_store::lanes::RetentionPolicy;

use super::fixture::{Outbox, key, settlement, waits};
use super::{Create, Input};

pub(super) fn reads_end_at_the_limits_and_leave_nothing_out(create: Create) {
    let outbox = Outbox::new(create, 1000, 1);
    let mut log = outbox.store().log().unwrap();
    assert_eq!(log.head().unwrap(), Seq(1000));
    let mut seen = Vec::new();
    for _ in 0..5 {
        let chunk = log.read_stored_after(seen.last().copied().unwrap_or_default(), 300, usize::MAX).unwrap();
        seen.extend(chunk.events().iter().map(|event| event.seq));
    }
    assert_eq!(seen, (1..=1000).map(Seq).collect::<Vec<_>>());
    for most in [1, 300] {
        assert_eq!(log.read_stored_after(Seq(5), most, usize::MAX).unwrap().events().len(), most);
    }
    assert_eq!(log.read_stored_after(Seq::ZERO, 300, 1).unwrap().events().len(), 1, "one event, whatever its size");
    let some = log.fetch(&[Seq(7), Seq(5000), Seq(3), Seq(7)]).unwrap();
    assert_eq!(some.iter().map(|event| event.seq).collect::<Vec<_>>(), [Seq(3), Seq(7)]);
}

pub(super) fn another_connections_commit_changes_the_data_version(create: Create) {
    let outbox = Outbox::empty(create);
    let log = outbox.store().log().unwrap();
    let before = log.data_version().unwrap();
    assert_eq!(log.data_version().unwrap(), before);
    outbox.fill(1);
    assert_ne!(log.data_version().unwrap(), before);
    assert_eq!((log.origin().unwrap().len(), log.epoch().unwrap()), (32, 1));
}

/// Prunes all that may go, and returns the oldest position left in the log.
fn prune(outbox: &mut Outbox, keep: RetentionPolicy, now: Millis) -> i64 {
    while outbox.lanes.prune_some(keep, now).unwrap().rows > 0 {}
    outbox.read(|state| state.bounds()).unwrap().0.0
}

pub(super) fn pruning_keeps_pending_and_retained_events_and_the_newest(create: Create) {
    let mut outbox = Outbox::new(create, 0, 1);
    outbox.harness.enqueue(&vec![Input { created_at: Some(1_000), ..Input::new("orders", "k", "{}") }; 200]);
    assert_eq!(prune(&mut outbox, RetentionPolicy::default(), Millis(1_000)), 1, "nothing is delivered");
    outbox.delivered(200, &[]);
    let young = RetentionPolicy { retain_ms: Some(60_000), ..RetentionPolicy::default() };
    assert_eq!(prune(&mut outbox, young, Millis(1_000)), 1);
    assert_eq!(
        prune(&mut outbox, RetentionPolicy { retain_rows: Some(150), ..RetentionPolicy::default() }, Millis(1_000)),
        51
    );
    assert_eq!(prune(&mut outbox, young, Millis(61_001)), 200);
    outbox.healthy();
}

pub(super) fn blocked_events_stay_readable_after_pruning(create: Create) {
    let mut outbox = Outbox::new(create, 30, 1);
    outbox.settle(0, &settlement(30, &[], vec![(key("k3"), waits(14, 2, BlockedState::Backoff))]));
    prune(&mut outbox, RetentionPolicy::default(), litepost_store::clock::wall());
    let found = outbox.store().log().unwrap().fetch(&[Seq(14), Seq(24)]).unwrap();
    assert_eq!(found.iter().map(|event| event.seq).collect::<Vec<_>>(), [Seq(14), Seq(24)]);
    outbox.healthy();
}

pub(super) fn pruning_does_not_end_a_deduplication_window(create: Create) {
    let mut outbox = Outbox::new(create, 0, 1);
    let event = |dedup_key| Input { dedup_key, created_at: Some(1_000), ..Input::new("orders", "k", "p") };
    outbox.harness.enqueue(&[None, Some("d"), None, None].map(event));
    outbox.delivered(4, &[]);
    let day = 86_400_000;
    assert_eq!(prune(&mut outbox, RetentionPolicy::default(), Millis(day)), 2);
    assert_eq!(prune(&mut outbox, RetentionPolicy::default(), Millis(1_000 + day)), 4);
}
