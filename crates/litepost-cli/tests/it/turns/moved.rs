//! An application copies or archives a file that the relay has open.

use super::*;

/// A pattern with one file, so that the relay keeps it open.
fn open_tenant(hook: &Hook) -> (Tenants, Relay) {
    let tenants = Tenants::new(&hook.sink);
    (1..TENANTS).for_each(|tenant| std::fs::remove_file(tenants.path(tenant)).unwrap());
    let relay = tenants.0.relay();
    (tenants, relay)
}

fn contains(path: PathBuf, text: &str) -> bool {
    String::from_utf8_lossy(&std::fs::read(path).unwrap_or_default()).contains(text)
}

#[test]
fn a_closed_file_becomes_complete() {
    let hook = Hook::start(|_| 200);
    let (tenants, mut relay) = open_tenant(&hook);
    tenants.send(0, "k", "first");
    hook.wait_for("first");
    tenants.connect(0).execute_batch("INSERT INTO orders VALUES ('last invoice')").unwrap();
    relay.until("the file itself has the row", |_| contains(tenants.path(0), "last invoice"));
}

#[test]
fn a_new_tenant_inherits_nothing_and_each_earlier_wal_is_kept() {
    let hook = Hook::start(|_| 200);
    let (tenants, mut relay) = open_tenant(&hook);
    for kept in ["0.db.replaced-wal", "0.db.2.replaced-wal"] {
        tenants.send(0, "k", kept);
        hook.wait_for(kept);
        tenants.connect(0).execute_batch("INSERT INTO orders VALUES ('last invoice')").unwrap();
        std::fs::rename(tenants.path(0), tenants.0.path(&format!("archive-{}.db", kept.len()))).unwrap();
        relay.until("the -wal is set aside", |_| contains(tenants.0.path("tenants").join(kept), "last invoice"));
        tenants.create(0);
        assert_eq!(tenants.number(0, "SELECT count(*) FROM orders"), 0);
    }
}

#[test]
fn a_warm_file_leaves_no_wal_under_its_name() {
    let tenants = Tenants::new(&Hook::start(|_| 200).sink);
    let mut relay = tenants.start(&[]);
    tenants.send(0, "k", "first");
    tenants.wait_until_closed(0, "delivered = 1");
    std::fs::rename(tenants.path(0), tenants.0.path("archive.db")).unwrap();
    relay.until("the -wal is gone", |_| !tenants.0.path("tenants/0.db-wal").exists());
}
