//! A closed file keeps a deadline that passes while the file is being checked.
//!
//! Each check takes three seconds here, so the second one lasts from four to seven seconds after the turn. Without a -wal, the next
//! regular check is an hour later.

use std::sync::atomic::AtomicBool;

use super::*;

fn deliver_with_slow_checks(hook: &Hook, flags: &[&str]) {
    let place = Place::new();
    place.write("litepost.toml", format!("[app.shop]\ndatabase = 'shop.db'\n{}", hook.sink));
    place.good(&["migrate"]);
    Connection::open(place.path("shop.db")).unwrap().execute_batch("PRAGMA journal_mode = DELETE").unwrap();
    place.good(&[&["enqueue", "--topic", "t", "--id", "late", "--payload", "{}"], flags].concat());
    let variables = [("LITEPOST_CLOSE_IDLE", "1"), ("LITEPOST_SLOW_PROBES", "1")];
    let _relay = Daemon::start(&place, &["--admin", "127.0.0.1:0"], &variables, None);
    hook.wait_for("late");
}

#[test]
fn a_retry_that_falls_due_during_a_check_is_sent() {
    let has_failed = AtomicBool::new(false);
    let hook = Hook::start(move |_| if has_failed.swap(true, Ordering::Relaxed) { 200 } else { 502 });
    deliver_with_slow_checks(&hook, &[]);
    assert_eq!(hook.requests("late"), 2);
}

#[test]
fn a_scheduled_event_that_falls_due_during_a_check_is_sent() {
    let hook = Hook::start(|_| 200);
    let due = jiff::Timestamp::from_millisecond(litepost_store::clock::wall().0 + 6_900).unwrap();
    deliver_with_slow_checks(&hook, &["--deliver-after", &due.to_string()]);
    assert_eq!(hook.requests("late"), 1);
}
