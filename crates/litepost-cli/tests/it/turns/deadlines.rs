//! A closed file keeps a deadline that passes while the file is being checked, or in a jump of the clock.
//!
//! Without a -wal, a file is checked twice after its turn, and then an hour later.

use std::sync::atomic::AtomicBool;

use super::*;

fn outbox_without_wal(hook: &Hook, flags: &[&str]) -> Project {
    let project = Project::with_config(&format!("[app.shop]\ndatabase = 'shop.db'\n{}", hook.sink));
    project.good(&["migrate"]);
    project.execute("shop.db", "PRAGMA journal_mode = DELETE");
    project.good(&[&["enqueue", "--topic", "t", "--id", "late", "--payload", "{}"], flags].concat());
    project
}

/// Each check takes three seconds, so the second one lasts from four to seven seconds after the turn.
fn deliver_with_slow_checks(hook: &Hook, flags: &[&str]) {
    let project = outbox_without_wal(hook, flags);
    let variables = [("LITEPOST_CLOSE_IDLE", "1"), ("LITEPOST_SLOW_PROBES", "1")];
    let _relay = project.relay_with(&variables);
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

#[test]
fn a_scheduled_event_is_sent_after_the_clock_jumps_past_its_time() {
    let hook = Hook::start(|_| 200);
    let due = jiff::Timestamp::from_millisecond(litepost_store::clock::wall().0 + 1_800_000).unwrap();
    let project = outbox_without_wal(&hook, &["--deliver-after", &due.to_string()]);
    let variables = [("LITEPOST_CLOSE_IDLE", "1"), ("LITEPOST_CLOCK", "clock")];
    let mut relay = project.relay_with(&variables);

    let outbox = project.database("shop.db");
    let closed_lanes = "SELECT 1 FROM litepost_cursor WHERE owner IS NULL AND holder IS NOT NULL";
    relay.until("the file is closed", |_| outbox.query_row(closed_lanes, [], |_| Ok(())).is_ok());
    // The check that follows a second after the turn would notice the jump anyway.
    std::thread::sleep(Duration::from_secs(3));
    assert_eq!(hook.requests("late"), 0);

    project.write("clock", "3600000");
    hook.wait_for("late");
}
