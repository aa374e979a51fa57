//! When a settlement is synced. What it writes is in the conformance suite.

use litepost::lanes::LaneStore;
use litepost_core::pipeline::Settlement;
use litepost_core::{Millis, Seq};
use litepost_store::lanes::{Lease, LeaseClaim, LeaseResponse, SettlementOutcome, StartPosition};
use rusqlite::Connection;

use crate::support::{File, file, fill, open};

const D: &str = "shop.audit";

fn claim(owner: &str) -> LeaseClaim {
    LeaseClaim { owner: owner.into(), holder_json: "{}".into(), lease_ms: 1000 }
}

fn granted(answer: LeaseResponse) -> Lease {
    match answer {
        LeaseResponse::Granted(lease) => lease,
        other => panic!("not granted: {other:?}"),
    }
}

/// Two lanes and thirty events.
fn store() -> (File, LaneStore, Connection) {
    let file = file();
    fill(&file.path, 30);
    let mut store = LaneStore::open(&file.path).unwrap();
    store.register(D, 2, StartPosition::Earliest).unwrap();
    let app = open(&file.path);
    (file, store, app)
}

#[test]
#[ignore = "the process whose syncs the test above refuses; does nothing by itself"]
fn settle_once() {
    let Ok(path) = std::env::var("LITEPOST_TEST_FILE") else { return };
    let mut store = LaneStore::open(path).unwrap();
    let lease = granted(store.acquire(D, 0, &claim("a"), None).unwrap());
    let durable = std::env::var("LITEPOST_TEST_DURABLE").unwrap().parse().unwrap();
    let one = Settlement { acked: Seq(5), durable, ..Settlement::default() };
    let settled = store.settle(&[(&lease, &one)], Millis(1)).unwrap();
    assert_eq!(settled, [if durable { SettlementOutcome::Unsynced } else { SettlementOutcome::Committed }]);
}

mod system {
    use super::*;

    /// What is marked durable is synced, and nothing else; and it is told when that failed. On a disk whose every sync fails.
    #[test]
    #[cfg(target_os = "linux")]
    fn what_must_be_durable_is_synced_and_called_unsynced_when_the_disk_refuses() {
        for durable in [true, false] {
            // Other connections stay open: neither a new WAL nor the end of the last one is synced by SQLite itself.
            let (file, _store, _app) = store();
            let output = std::process::Command::new("strace")
                .args(["-f", "-e", "trace=fsync,fdatasync", "-e", "inject=fsync,fdatasync:error=EIO"])
                .arg(std::env::current_exe().unwrap())
                .args(["settle::settle_once", "--exact", "--ignored"])
                .env("LITEPOST_TEST_FILE", &file.path)
                .env("LITEPOST_TEST_DURABLE", durable.to_string())
                .output()
                .expect("strace is needed for this test (apt install strace)");
            // A name that matches no test also exits with 0.
            let passed = String::from_utf8_lossy(&output.stdout).contains(" 1 passed");
            assert!(output.status.success() && passed, "durable: {durable}: {output:?}");
        }
    }
}
