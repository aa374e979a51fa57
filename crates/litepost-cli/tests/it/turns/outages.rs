//! A file remembers an outage between its turns.

use std::sync::atomic::AtomicBool;

use super::*;

#[test]
fn a_pause_outlasts_other_destinations_and_new_files_but_not_retry_or_new_settings() {
    let hook = Hook::start(|id| if id.starts_with("refused") { 503 } else { 200 });
    let audit = "[app.shop.sink.audit]\ntype = 'file'\nconnection.path = 'audit.jsonl'\n";
    let tenants = Tenants::new(&format!("{audit}{}", hook.sink));
    let mut relay = tenants.start(&[]);
    let mut pauses_after = |requests| {
        relay.until("the event is sent", |_| hook.requests("refused") >= requests);
        tenants.wait_until_closed(0, "(state = 'open' OR destination = 'shop.audit')");
    };
    let opens_for_audit = |events: i64| {
        tenants.send(0, "k", &format!("behind-{events}"));
        tenants.wait_until_closed(0, &format!("(delivered = {events} OR destination = 'shop.hook')"));
    };
    tenants.send(0, "k", "refused");
    pauses_after(1);
    opens_for_audit(2);
    tenants.create(TENANTS);
    tenants.send(TENANTS, "k", "of a new file");
    hook.wait_for("of a new file");
    opens_for_audit(3);
    assert_eq!(hook.requests("refused"), 1);
    assert!(tenants.0.good(&["status"]).contains("delivery waits until"));

    tenants.0.good(&["retry", "shop.hook"]);
    pauses_after(2);
    tenants.configure(&format!("{audit}{}timeout = '20s'", hook.sink));
    tenants.0.good(&["reload"]);
    pauses_after(3);
    opens_for_audit(4);
    assert_eq!(hook.requests("refused"), 3);
}

#[test]
fn an_event_that_always_fails_holds_up_only_its_own_key() {
    let hook = Hook::start(|id| if id == "bad" { 500 } else { 200 });
    let tenants = Tenants::new(&hook.sink);
    let mut relay = tenants.start(&[]);
    tenants.send(0, "a", "bad");
    relay.until("it has failed in several turns", |_| hook.requests("bad") >= 4);
    tenants.send(0, "a", "behind");
    tenants.send(0, "b", "other");
    hook.wait_for("other");
    relay.until("it is set aside", |_| tenants.number(0, "SELECT count(*) FROM litepost_blocked") == 1);
    assert_eq!(hook.taken(), ["other"]);
}

#[test]
fn at_most_four_files_retry_at_once() {
    let (is_down, held) = (Arc::new(AtomicBool::new(true)), Arc::new(AtomicUsize::new(0)));
    let (seen, flag, count) = (Mutex::new(std::collections::HashSet::new()), Arc::clone(&is_down), Arc::clone(&held));
    // The first attempt fails at once, and a retry hangs for as long as the outage lasts.
    let hook = Hook::start(move |id| {
        if id != "healthy" && seen.lock().unwrap().insert(id.to_owned()) {
            return 500;
        }
        if id != "healthy" {
            count.fetch_add(1, Ordering::Relaxed);
            until("the outage ends", || !flag.load(Ordering::Relaxed));
        }
        200
    });
    let tenants = Tenants::new(&format!("{}timeout = '5m'", hook.sink));
    let mut relay = tenants.start(&[]);
    for tenant in 1..TENANTS {
        tenants.send(tenant, "k", &tenant.to_string());
        relay.until("the first attempt fails", |_| hook.requests(&tenant.to_string()) == 1);
    }
    relay.until("files retry", |_| held.load(Ordering::Relaxed) >= 4);
    tenants.send(0, "k", "healthy");
    hook.wait_for("healthy");
    assert_eq!(held.load(Ordering::Relaxed), 4);
    is_down.store(false, Ordering::Relaxed);
    relay.until("all events arrive", |_| hook.taken().len() == TENANTS);
}

#[test]
fn a_single_timeout_is_logged_although_other_events_succeed() {
    let attempts = Arc::new(AtomicUsize::new(0));
    let counter = Arc::clone(&attempts);
    let hook = Hook::start(move |id| {
        if id == "slow" && counter.fetch_add(1, Ordering::Relaxed) == 0 {
            until("it is sent again", || counter.load(Ordering::Relaxed) > 1);
        }
        200
    });
    let tenants = Tenants::new(&format!("{}timeout = '2s'", hook.sink));
    let mut relay = tenants.start(&[]);

    tenants.send(0, "a", "slow");
    relay.until("it is sent", |_| attempts.load(Ordering::Relaxed) > 0);
    tenants.send(0, "b", "quick");
    hook.wait_for("slow");

    let names_event = |line: &str| line.contains("WARN") && line.contains("\"slow\"");
    relay.until("it is logged", |relay| relay.log().lines().any(names_event));
}
