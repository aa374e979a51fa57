//! Writing and deleting receipts.

use litepost_core::{Millis, Seq};
use litepost_store::lanes::RetentionPolicy;

use super::Create;
use super::fixture::Outbox;

const HOUR: i64 = 3_600_000;

/// The first position, last position and number of events of each receipt.
fn ranges(outbox: &Outbox) -> Vec<(i64, i64, i64)> {
    let receipts = outbox.store().reader().unwrap().inspect().unwrap().receipts_from(Seq::ZERO).unwrap();
    receipts.iter().map(|receipt| (receipt.first.0, receipt.last.0, receipt.digest.unwrap().events)).collect()
}

pub(super) fn receipts_grow_for_an_hour_limit_pruning_and_expire_except_the_last(create: Create) {
    let mut outbox = Outbox::new(create, 30, 1);
    outbox.delivered(30, &[]);
    let write = |outbox: &mut Outbox, now, limit| outbox.lanes.write_receipts(10 * HOUR, Millis(now), limit).unwrap();
    assert_eq!([(0, 4), (HOUR - 1, 6), (HOUR, 10)].map(|(now, limit)| write(&mut outbox, now, limit)), [1, 1, 1]);
    assert_eq!(ranges(&outbox), [(1, 10, 10), (11, 20, 10)]);
    outbox.healthy();

    let keep = RetentionPolicy { retain_receipts_ms: Some(10 * HOUR), ..RetentionPolicy::default() };
    while outbox.lanes.prune_some(keep, Millis(HOUR)).unwrap().rows > 0 {}
    assert_eq!(outbox.read(|state| state.bounds()), Some((Seq(21), Seq(30))));

    assert_eq!(write(&mut outbox, 11 * HOUR, 100), 0);
    assert_eq!(ranges(&outbox), [(11, 20, 10), (21, 30, 10)]);
    assert_eq!(write(&mut outbox, 100 * HOUR, 100), 0);
    assert_eq!(ranges(&outbox), [(21, 30, 10)]);
    outbox.healthy();
}
