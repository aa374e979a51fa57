//! What `status`, `doctor`, the metrics and the log say about closed files.

use litepost_store::lanes::HolderInfo;

use super::*;

const SINK: &str = "[app.shop.sink.hook]\ntype = 'blackhole'\n";

fn status(tenants: &Tenants) -> Value {
    tenants.0.json(&["status"])["destinations"][0].take()
}

/// The level and text of each of `doctor`'s findings about delivery.
fn doctor(tenants: &Tenants) -> String {
    let report = tenants.0.litepost(&["doctor", "--watch", "100"]).stdout;
    report.lines().filter(|line| line.contains(" delivery ")).map(str::trim).collect::<Vec<_>>().join("\n")
}

#[test]
fn a_file_is_named_when_a_due_event_outwaits_the_lease() {
    let tenants = Tenants::new(SINK);
    tenants.0.good(&["run", "--until-idle"]);

    // This process stands in for a relay that watches the files and gives them no turn.
    for tenant in 0..TENANTS {
        let sql = "UPDATE litepost_cursor SET holder = ?1";
        tenants.connect(tenant).execute(sql, [HolderInfo::current().to_json()]).unwrap();
    }
    for (tenant, deliver_after) in [(13, None), (14, Some(4_000_000_000_000_i64)), (15, None)] {
        let sql = "INSERT INTO litepost_outbox (topic, key, payload, created_at, deliver_after) \
                   VALUES ('t', 'k', '{}', (unixepoch() - 90) * 1000, ?1)";
        tenants.connect(tenant).execute(sql, [deliver_after]).unwrap();
    }
    let pause_key = "UPDATE litepost_cursor SET acked = 1; \
                     INSERT INTO litepost_blocked VALUES ('shop.hook', 0, 'key', 'k', 1, 1, 'held', 0, 'paused', NULL, 1, 1)";
    tenants.connect(15).execute_batch(pause_key).unwrap();

    let report = doctor(&tenants);
    assert!(report.starts_with("ok") && report.lines().count() == 1, "{report}");
    for text in [report, tenants.0.good(&["status"])] {
        assert!(text.contains("waits for its turn or for a write lock"), "{text}");
        assert_eq!(["13.db", "14.db", "15.db"].map(|file| text.contains(file)), [true, false, false], "{text}");
    }
}

#[test]
fn an_outage_is_only_a_notice_until_the_closed_file_has_an_event() {
    let tenants = Tenants::new(&Hook::start(|_| 503).sink);
    let mut relay = tenants.start(&[]);
    let is_alerting =
        |relay: &mut Relay| relay.get("/metrics").1.contains("state{destination=\"shop.hook\",state=\"open\"} 1");

    tenants.connect(3).execute_batch("UPDATE litepost_cursor SET state = 'open', state_error = 'refused'").unwrap();
    let idle = status(&tenants);
    assert_eq!([&idle["condition"], &idle["state"]], ["delivering", "open"]);
    assert_eq!([&idle["problems"][0]["kind"], &idle["problems"][0]["severity"]], ["past_outage", "notice"]);
    assert!(!is_alerting(&mut relay));

    tenants.send(3, "k", "refused");
    assert_eq!(status(&tenants)["condition"], "unavailable");
    relay.until("the metric alerts", is_alerting);
}

#[test]
fn another_relays_outage_is_shown_until_the_webhook_answers() {
    let requests = Arc::new(AtomicUsize::new(0));
    let hanging = Arc::clone(&requests);
    let hook = Hook::start(move |_| {
        hanging.fetch_add(1, Ordering::SeqCst);
        until("the webhook is repaired", || hanging.load(Ordering::SeqCst) == 0);
        200
    });
    let tenants = Tenants::new(&hook.sink);
    let mut relay = tenants.start(&[]);

    tenants.connect(3).execute_batch("UPDATE litepost_cursor SET state = 'open', state_error = 'no answer'").unwrap();
    tenants.send(3, "k", "slow");
    relay.until("the request hangs", |_| requests.load(Ordering::SeqCst) > 0);
    assert_eq!(status(&tenants)["condition"], "unavailable");

    requests.store(0, Ordering::SeqCst);
    relay.until("the outage has ended", |_| status(&tenants)["state"] == "closed");
}

#[test]
fn a_file_that_fills_up_while_it_is_closed_is_reported() {
    let tenants = Tenants::new(&format!("max_pending = 2\n{SINK}"));
    let mut relay = tenants.start(&[]);
    tenants.0.good(&["pause", "shop.hook", "--database", "tenants/7.db"]);

    tenants.send(7, "k", "first");
    assert!(!tenants.0.good(&["status"]).contains("is full"));

    tenants.send(7, "k", "second");
    let names_file = |line: &str| line.contains("the outbox is full") && line.contains("tenants/7.db");
    assert!(tenants.0.good(&["status"]).lines().any(names_file));
    assert!(doctor(&tenants).lines().any(|line| line.starts_with("warning") && names_file(line)));
    relay.until("it is logged", |relay| relay.log().lines().any(names_file));
}
