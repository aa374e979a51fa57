//! Monitoring and `status` with many files.

use std::time::SystemTime;

use super::*;

fn metric(relay: &mut Relay, name: &str) -> Vec<f64> {
    let (_, text) = relay.get("/metrics");
    let prefix = format!("litepost_{name}{{");
    text.lines()
        .filter(|line| line.starts_with(&prefix))
        .map(|line| line.rsplit(' ').next().unwrap().parse().unwrap())
        .collect()
}

fn total(relay: &mut Relay, name: &str) -> f64 {
    metric(relay, name).iter().sum()
}

/// Makes the last write look old, as it is two seconds later.
fn age(tenants: &Tenants, tenant: usize) {
    let file = std::fs::File::options().write(true).open(tenants.path(tenant)).unwrap();
    file.set_modified(SystemTime::UNIX_EPOCH + Duration::from_secs(1_000_000)).unwrap();
}

#[test]
#[allow(clippy::float_cmp, reason = "the values are small integers")]
fn a_scrape_reads_only_changed_files_and_stays_true() {
    let tenants = Tenants::new(&Hook::start(|_| 200).sink);
    let mut relay = tenants.start(&[]);
    tenants.0.good(&["pause", "shop.hook", "--database", "tenants/0.db"]);
    age(&tenants, 0);
    assert_eq!(total(&mut relay, "pending_events"), 0.0);
    tenants.send(0, "k", "pending");
    assert_eq!(total(&mut relay, "pending_events"), 1.0);

    // Only a new read could notice this damage.
    relay.until("the other file is closed", |_| {
        !tenants.0.path("tenants/1.db-wal").metadata().is_ok_and(|wal| wal.len() > 0)
    });
    age(&tenants, 1);
    assert_eq!(metric(&mut relay, "outbox_readable"), [1.0; TENANTS]);
    let mut file = std::fs::File::options().write(true).open(tenants.path(1)).unwrap();
    file.write_all(b"no database at all").unwrap();
    age(&tenants, 1);
    assert_eq!(metric(&mut relay, "outbox_readable"), [1.0; TENANTS]);
    assert!(relay.get("/ready").0 == 200 && !relay.get("/").1.contains("cannot be read"));

    relay.until("the age grows without a write", |relay| total(relay, "oldest_pending_age_seconds") > 4.0);
    file.write_all(b".").unwrap();
    assert!(metric(&mut relay, "outbox_readable").contains(&0.0));
}

#[test]
fn a_scheduled_event_of_an_unchanged_file_starts_to_age_when_it_is_due() {
    let tenants = Tenants::new(&Hook::start(|_| 200).sink);
    let mut relay = tenants.start(&[]);
    tenants.0.good(&["pause", "shop.hook", "--database", "tenants/0.db"]);
    let sql =
        "INSERT INTO litepost_outbox (topic, payload, deliver_after) VALUES ('t', '{}', (unixepoch() + 5) * 1000)";
    tenants.connect(0).execute_batch(sql).unwrap();
    relay.until("it has an age", |relay| total(relay, "oldest_pending_age_seconds") > 0.0);
}

#[test]
fn status_prints_totals_and_a_bounded_list_of_files() {
    let tenants = Tenants::new(&Hook::start(|_| 200).sink);
    (TENANTS..30).for_each(|tenant| tenants.create(tenant));
    let _relay = tenants.start(&[]);
    (TENANTS..30).for_each(|tenant| tenants.wait_until_closed(tenant, "true"));
    for arguments in [&["status"][..], &["status", "--database", "tenants/*.db"]] {
        let text = tenants.0.good(arguments);
        assert!(text.contains("shop.hook: 30 files: 30 delivering\n") && text.contains("\ntenants/*.db "), "{text}");
        assert!(text.lines().count() < 10 && !text.contains("NEEDS ATTENTION"), "{text}");
    }

    tenants.0.good(&["pause", "shop.hook", "--database", "tenants/7.db"]);
    let text = tenants.0.good(&["status"]);
    assert!(text.contains("30 files: 29 delivering, 1 paused\n"), "{text}");
    assert_eq!(text.lines().filter(|line| line.starts_with("tenants/7.db") && line.ends_with("paused")).count(), 1);

    tenants.0.good(&["pause", "shop.hook"]);
    let text = tenants.0.good(&["status"]);
    assert!(text.contains("and 10 more; see `litepost status --json`") && text.lines().count() < 35, "{text}");
    let json = tenants.0.json(&["status"]);
    let files = json["destinations"][0]["outboxes"].as_array().unwrap();
    assert_eq!(files.iter().filter(|file| file["problems"] == serde_json::json!(["paused"])).count(), 30);
}
