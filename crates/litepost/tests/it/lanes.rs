//! Leases and pruning, as far as they depend on SQLite. The rest is in the conformance suite.

use litepost::lanes::{CheckpointMode, LaneStore};
use litepost_core::pipeline::{DeliveryCounters, Settlement};
use litepost_core::{Millis, Seq};
use litepost_store::LaneWrite as _;
use litepost_store::lanes::{Lease, LeaseClaim, LeaseResponse, RetentionPolicy, SettlementOutcome, StartPosition};

use crate::support::{File, count, file, fill, open, write_over};

const D: &str = "shop.audit";

fn claim(owner: &str) -> LeaseClaim {
    LeaseClaim { owner: owner.into(), holder_json: "{}".into(), lease_ms: 1000 }
}

fn store(file: &File) -> LaneStore {
    let mut store = LaneStore::open(&file.path).unwrap();
    store.register(D, 1, StartPosition::Earliest).unwrap();
    store
}

fn granted(answer: LeaseResponse) -> Lease {
    match answer {
        LeaseResponse::Granted(lease) => lease,
        other => panic!("not granted: {other:?}"),
    }
}

fn acked(seq: i64) -> Settlement {
    Settlement {
        acked: Seq(seq),
        added: DeliveryCounters { delivered: seq, ..DeliveryCounters::default() },
        ..Settlement::default()
    }
}

#[test]
fn a_lease_is_gone_when_an_older_copy_is_written_over_the_file() {
    let file = file();
    fill(&file.path, 30);
    let mut store = store(&file);
    let lease = granted(store.acquire(D, 0, &claim("a"), None).unwrap());
    assert_eq!(store.settle(&[(&lease, &acked(10))], Millis(9)).unwrap(), [SettlementOutcome::Committed]);
    let mut kept = rusqlite::Connection::open_in_memory().unwrap();
    write_over(&open(&file.path), &mut kept);
    assert_eq!(
        store.settle(&[(&lease, &acked(11)), (&lease, &acked(12))], Millis(9)).unwrap(),
        [SettlementOutcome::Committed; 2]
    );
    assert!(store.renew(&lease).unwrap());
    write_over(&kept, &mut open(&file.path));
    assert_eq!(store.settle(&[(&lease, &acked(20))], Millis(9)).unwrap(), [SettlementOutcome::LeaseLost]);
    assert!(!store.renew(&lease).unwrap());
    assert_eq!(store.load(D, 0).unwrap().0.acked, Seq(10), "the cursor is the older copy's");
    assert!(store.release(&lease).unwrap(), "the lane is free for whoever reads the file anew");
    let again = granted(store.acquire(D, 0, &claim("a"), None).unwrap());
    assert_eq!(store.settle(&[(&again, &acked(11))], Millis(9)).unwrap(), [SettlementOutcome::Committed]);
}

#[test]
fn pruning_keeps_what_anybody_needs() {
    let file = file();
    fill(&file.path, 1200);
    let mut store = store(&file);
    assert_eq!(store.prune(RetentionPolicy::default(), Millis(i64::MAX), 500).unwrap(), 0, "nothing is delivered");
    let lease = granted(store.acquire(D, 0, &claim("a"), None).unwrap());
    store.settle(&[(&lease, &acked(1200))], Millis(0)).unwrap();
    let now =
        Millis(open(&file.path).query_row("SELECT max(created_at) FROM litepost_outbox", [], |r| r.get(0)).unwrap());
    let young = RetentionPolicy { retain_ms: Some(60_000), ..RetentionPolicy::default() };
    assert_eq!(store.prune(young, now, 500).unwrap(), 0, "too young");
    assert_eq!(
        store.prune(RetentionPolicy { retain_rows: Some(1150), ..RetentionPolicy::default() }, now, 500).unwrap(),
        50
    );
    assert_eq!(store.prune(young, now.plus(60_001), 9_999).unwrap(), 500, "never more than 500 at once");
    assert_eq!(store.prune(RetentionPolicy::default(), now, 500).unwrap(), 500);
    assert_eq!(store.prune(RetentionPolicy::default(), now, 500).unwrap(), 149);
    assert_eq!(
        (count(&file.path), store.prune(RetentionPolicy::default(), now, 500).unwrap()),
        (1, 0),
        "the newest stays"
    );
    let result = store.checkpoint(CheckpointMode::Truncate).unwrap();
    assert!(!result.busy, "{result:?}");
}
