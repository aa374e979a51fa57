//! A recently active file keeps one connection between its turns.

use super::*;

/// The names of the relay's open files that belong to this tenant.
fn descriptors(relay: &Relay, tenant: usize) -> Vec<String> {
    let entries = std::fs::read_dir(format!("/proc/{}/fd", relay.id())).unwrap();
    let names = entries.filter_map(|entry| Some(std::fs::read_link(entry.ok()?.path()).ok()?.display().to_string()));
    names.filter(|name| name.contains(&format!("tenants/{tenant}.db"))).collect()
}

/// Delivers an event, and waits until the file is closed with an empty -wal.
fn warm_up(tenants: &Tenants, hook: &Hook, relay: &Relay, tenant: usize) {
    let id = format!("old-{tenant}");
    tenants.send(tenant, "k", &id);
    hook.wait_for(&id);
    let wal = tenants.0.path(&format!("tenants/{tenant}.db-wal"));
    until("the -wal is emptied and kept", || wal.metadata().is_ok_and(|found| found.len() == 0));
    assert_ne!(descriptors(relay, tenant), [""; 0]);
}

#[test]
fn a_warm_file_can_be_deleted_replaced_or_overwritten() {
    let hook = Hook::start(|_| 200);
    let tenants = Tenants::new(&hook.sink);
    let mut relay = tenants.start(&[]);
    // Its tables are stored elsewhere than the template's, and it is larger.
    let other = tenants.0.path("other.db");
    let rows =
        "WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < 500) SELECT zeroblob(900) FROM n";
    tenants.0.execute("other.db", &format!("PRAGMA journal_mode = WAL; CREATE TABLE big AS {rows}"));
    tenants.0.good(&["migrate", "--database", "other.db"]);
    tenants.0.good(&["enqueue", "--database", "other.db", "--topic", "t", "--id", "new", "--payload", "{}"]);

    for tenant in 0..3 {
        warm_up(&tenants, &hook, &relay, tenant);
        let path = tenants.path(tenant);
        if tenant == 0 {
            std::fs::remove_file(&path).unwrap();
            relay.until("the deleted file is closed", |relay| descriptors(relay, tenant).is_empty());
            assert!(!tenants.0.path("tenants/0.db-wal").exists() && !tenants.0.path("tenants/0.db-shm").exists());
        }
        if tenant == 2 {
            std::fs::write(&path, std::fs::read(&other).unwrap()).unwrap();
        } else {
            std::fs::copy(&other, tenants.0.path("new.db")).unwrap();
            std::fs::rename(tenants.0.path("new.db"), &path).unwrap();
        }
        relay.until("the new file's event arrives", |_| hook.requests("new") > tenant);
        tenants.wait_until_closed(tenant, "delivered = 1");
        assert_eq!(tenants.number(tenant, "SELECT count(*) FROM big"), 500);
        assert_eq!(tenants.number(tenant, "SELECT min(integrity_check = 'ok') FROM pragma_integrity_check"), 1);
        assert!(descriptors(&relay, tenant).iter().all(|name| !name.contains("deleted")));
    }
    assert_eq!(hook.taken().len(), 6);
}

#[test]
fn a_warm_file_does_not_keep_the_commits_of_a_closed_application_in_its_wal() {
    let hook = Hook::start(|_| 200);
    let tenants = Tenants::new(&hook.sink);
    let mut relay = tenants.start(&[]);
    warm_up(&tenants, &hook, &relay, 0);
    tenants.connect(0).execute_batch("INSERT INTO orders VALUES (1)").unwrap();
    relay.until("the relay closes the file", |relay| descriptors(relay, 0).is_empty());
    std::fs::copy(tenants.path(0), tenants.0.path("tenants/99.copy")).unwrap();
    assert_eq!(tenants.0.column::<i64>("tenants/99.copy", "SELECT count(*) FROM orders"), [1]);
}

#[test]
fn warm_files_leave_most_descriptors_free() {
    let hook = Hook::start(|_| 200);
    let tenants = Tenants::new(&hook.sink);
    let command = tenants.0.shell("ulimit -n 256; exec \"$LITEPOST\" run --admin 127.0.0.1:0");
    (0..TENANTS).for_each(|tenant| tenants.send(tenant, "k", &tenant.to_string()));
    let mut relay = Relay::spawn(command).listening();
    (0..TENANTS).for_each(|tenant| tenants.wait_until_closed(tenant, "delivered = 1"));
    let open = |relay: &Relay| (0..TENANTS).map(|tenant| descriptors(relay, tenant).len()).sum::<usize>();
    relay.until("at most a quarter is in use", |relay| open(relay) <= 64);
    assert!(open(&relay) > 0, "no file is warm");
}
