//! What relays ask each other for, and what registering a destination leaves alone.

use litepost::lanes::LaneStore;
use litepost_core::Seq;
use litepost_core::pipeline::Settlement;
use litepost_store::lanes::{Lease, LeaseClaim, LeaseHeartbeat, LeaseResponse, StartPosition};

use crate::support::{file, fill, open};

const D: &str = "shop.audit";

fn claim(owner: &str) -> LeaseClaim {
    LeaseClaim { owner: owner.into(), holder_json: format!("{{\"host\":\"{owner}\"}}"), lease_ms: 70 }
}

fn granted(answer: LeaseResponse) -> Lease {
    match answer {
        LeaseResponse::Granted(lease) => lease,
        other => panic!("not granted: {other:?}"),
    }
}

#[test]
fn a_pulse_is_the_same_only_when_token_and_beat_are() {
    let beat = LeaseHeartbeat { token: 3, beat: 8, lease_ms: 1, owner: "a".into(), holder: None };
    assert!(beat.is_same(&LeaseHeartbeat { lease_ms: 2, owner: "b".into(), ..beat.clone() }));
    assert!(
        !beat.is_same(&LeaseHeartbeat { token: 4, ..beat.clone() })
            && !beat.is_same(&LeaseHeartbeat { beat: 9, ..beat.clone() })
    );
}

#[test]
fn registering_makes_what_is_missing_and_leaves_what_is_there() {
    let file = file();
    fill(&file.path, 30);
    let mut store = LaneStore::open(&file.path).unwrap();
    for lanes in [0, 1_025] {
        assert_eq!(
            store.register("shop.x", lanes, StartPosition::Now).unwrap_err().to_string(),
            "lanes must be between 1 and 1024"
        );
    }
    store.register("shop.x", 1_024, StartPosition::Now).unwrap();
    store.register(D, 3, StartPosition::Earliest).unwrap();
    let lease = granted(store.acquire(D, 0, &claim("a"), None).unwrap());
    let settlement = Settlement { acked: Seq(9), ..Settlement::default() };
    store.settle(&[(&lease, &settlement)], litepost_core::Millis(1)).unwrap();
    let app = open(&file.path);
    let rows = || -> Vec<String> {
        let sql = "SELECT lane || ' ' || start_after || ' ' || acked || ' ' || ledger FROM litepost_cursor \
                   WHERE destination = 'shop.audit' ORDER BY lane";
        let mut statement = app.prepare(sql).unwrap();
        statement.query_map([], |row| row.get(0)).unwrap().map(Result::unwrap).collect()
    };
    assert_eq!(rows(), ["0 0 9 0", "1 0 0 0", "2 0 0 0"]);
    app.execute_batch("DELETE FROM litepost_cursor WHERE destination = 'shop.audit' AND lane = 1").unwrap();
    // From its beginning on, whatever is asked for now: rather twice than never.
    store.register(D, 3, StartPosition::Now).unwrap();
    assert_eq!(rows(), ["0 0 9 0", "1 0 0 0", "2 0 0 0"]);
    store.note_ledger(D, true).unwrap();
    assert_eq!(rows(), ["0 0 9 1", "1 0 0 1", "2 0 0 1"]);
    store.note_ledger(D, true).unwrap();
    store.note_ledger("shop.x", false).unwrap();
    assert_eq!(rows(), ["0 0 9 1", "1 0 0 1", "2 0 0 1"]);
    store.note_ledger(D, false).unwrap();
    assert_eq!(rows(), ["0 0 9 0", "1 0 0 0", "2 0 0 0"]);
    assert_eq!(
        app.query_row("SELECT max(start_after) FROM litepost_cursor", [], |row| row.get::<_, i64>(0)).unwrap(),
        30
    );
}
