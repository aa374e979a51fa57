//! A restored outbox and a SQL destination without records that has moved on: no statement is applied twice unless an operator asks for it.

use rusqlite::Connection;

use crate::recovery::{self, HOLD, applied, run, target, write};
use crate::support::Place;

pub(super) const WAITS: &str = "retry = { first = '1h', cap = '1h' }";

pub(super) const NO_RECORDS: &str = "retain_ledger = '0s'";

/// Its ledger is like that of version 0.1.2.
pub(super) fn shop(keys: &str) -> Place {
    recovery::shop(&format!("{keys}\n{NO_RECORDS}"))
}

pub(super) fn back_up(place: &Place) {
    place.good(&["backup", "--database", "shop.db", "backup.db"]);
}

pub(super) fn restore(place: &Place) {
    place.good(&["restore", "backup.db", "--database", "shop.db", "--replace"]);
}

/// The positions of the open dead letters that the destination may have applied.
pub(super) fn uncertain(place: &Place) -> String {
    let sql = "SELECT coalesce(group_concat(seq, ' '), '') FROM litepost_dead \
        WHERE error_code = 'may_be_applied' AND replayed_at IS NULL AND discarded_at IS NULL";
    Connection::open(place.path("shop.db")).unwrap().query_row(sql, [], |row| row.get(0)).unwrap()
}

pub(super) fn replay_all(place: &Place) {
    place.good(&["dead", "replay", "--destination", "shop.copy"]);
    run(place);
}

/// A backup in which event 1 blocks the key `a`, and a destination that has applied it since.
pub(super) fn released_after_the_backup() -> Place {
    let place = shop(WAITS);
    target(&place, "INSERT INTO bad VALUES (1)");
    write(&place, &[("a", 1), ("b", 2)]);
    run(&place);
    back_up(&place);
    target(&place, "DELETE FROM bad");
    retry(&place);
    place
}

pub(super) fn retry(place: &Place) {
    place.good(&["retry", "shop.copy"]);
    run(place);
}

#[test]
fn a_backup_from_before_the_first_run_repeats_nothing() {
    let place = shop(HOLD);
    write(&place, &[("a", 1)]);
    back_up(&place);
    write(&place, &[("a", 2)]);
    run(&place);
    restore(&place);
    write(&place, &[("a", 3)]);
    run(&place);
    assert_eq!((applied(&place), uncertain(&place)), ("1 2".into(), "1".into()));
    place.good(&["dead", "replay", "--destination", "shop.copy", "--key", "a", "--in-order"]);
    run(&place);
    assert_eq!(applied(&place), "1 2 1 3");
}

#[test]
fn a_key_that_is_blocked_in_the_backup_skips_what_was_applied_after_its_release() {
    let place = released_after_the_backup();
    for database in ["shop.db", "backup.db"] {
        for n in ["3", "4"] {
            let payload = format!(r#"{{"sql":"INSERT INTO applied (n) VALUES ({n})","args":[]}}"#);
            let event = ["--topic", "applied", "--type", "sql", "--key", "a", "--id", n, "--payload", &payload];
            place.good(&[&["enqueue", "--database", database], &event[..]].concat());
        }
    }
    run(&place);
    restore(&place);
    run(&place);
    retry(&place);
    assert_eq!((applied(&place), uncertain(&place)), ("2 1 3 4".into(), String::new()));
}

#[test]
fn a_retry_that_the_ledger_has_forgotten_becomes_a_dead_letter() {
    let place = shop(WAITS);
    target(&place, "INSERT INTO bad VALUES (1), (2)");
    write(&place, &[("a", 1), ("b", 2), ("c", 3)]);
    run(&place);
    back_up(&place);
    target(&place, "DELETE FROM bad; INSERT INTO bad VALUES (4)");
    retry(&place);
    target(&place, "UPDATE litepost_ledger_event SET applied_at = 1 WHERE seq > 0");
    write(&place, &[("d", 4)]);
    run(&place);
    restore(&place);
    retry(&place);
    assert_eq!((applied(&place), uncertain(&place)), ("3 1 2".into(), "1".into()));
}

#[test]
fn a_retry_that_version_0_1_1_may_have_forgotten_becomes_a_dead_letter() {
    let place = released_after_the_backup();
    target(&place, "DELETE FROM litepost_ledger_event");
    super::gaps::age_backup(&place);
    restore(&place);
    retry(&place);
    assert_eq!((applied(&place), uncertain(&place)), ("2 1".into(), "1".into()));
}

#[test]
fn a_dead_letter_that_may_have_been_replayed_after_the_backup_needs_a_second_replay() {
    let place = shop("retry = { max_attempts = 1 }");
    target(&place, "INSERT INTO bad VALUES (1), (2)");
    write(&place, &[("a", 1), ("b", 2), ("c", 3)]);
    run(&place);
    back_up(&place);
    target(&place, "DELETE FROM bad");
    replay_all(&place);
    restore(&place);
    replay_all(&place);
    // The watermark's hash proves the second replay.
    assert_eq!((applied(&place), uncertain(&place)), ("3 1 2".into(), "4".into()));
    replay_all(&place);
    assert_eq!(applied(&place), "3 1 2 1");
}

#[test]
fn an_adoption_that_loses_nothing_keeps_blocked_events_and_dead_letters_deliverable() {
    let place = shop(WAITS);
    target(&place, "INSERT INTO bad VALUES (1), (2)");
    write(&place, &[("a", 1), ("b", 2), ("c", 3)]);
    run(&place);
    place.good(&["skip", "shop.copy", "--key", "b"]);
    run(&place);
    place.good(&["adopt", "--in-place"]);
    target(&place, "DELETE FROM bad");
    retry(&place);
    replay_all(&place);
    assert_eq!((applied(&place), uncertain(&place)), ("3 1 2".into(), String::new()));
}

mod system {
    use super::*;

    #[test]
    fn pending_events_become_dead_letters_if_the_ledger_is_ahead_of_the_backup() {
        let place = shop("");
        write(&place, &[("a", 1)]);
        run(&place);
        write(&place, &[("a", 2), ("b", 3)]);
        back_up(&place);
        write(&place, &[("a", 4), ("a", 5)]);
        run(&place);
        restore(&place);
        write(&place, &[("a", 6)]);
        place.good(&["adopt", "--in-place"]);
        run(&place);
        assert_eq!((applied(&place), uncertain(&place)), ("1 2 3 4 5".into(), "2 3".into()));
        replay_all(&place);
        assert_eq!((applied(&place), uncertain(&place)), ("1 2 3 4 5 2 3 6".into(), String::new()));
    }
}
