//! A ledger whose watermark has passed events, with or without a record of them: none is skipped, and none is repeated.

use rusqlite::Connection;
use rusqlite::config::DbConfig;

use super::epochs::restore_in_place;
use super::ledger::{WAITS, back_up, released_after_the_backup, replay_all, restore, retry, shop, uncertain};
use crate::recovery::{applied, configure, run, target, write};
use crate::support::Place;

const ONCE: &str = "retry = { max_attempts = 1 }";
const RECENT: &str = r#"{"sql":"INSERT INTO applied (n) VALUES (3)","args":[]}"#;

/// Makes the ledger look as if version 0.1.1 had applied the events from `first` on.
fn applied_by_0_1_1(place: &Place, first: i64) {
    target(place, &format!("DELETE FROM litepost_ledger_event WHERE seq <= -{first}"));
    target(place, "UPDATE litepost_ledger SET updated_at = updated_at / 1000");
}

/// Makes the backup look as if only version 0.1.1 had run on it.
fn backed_up_by_0_1_1(place: &Place) {
    in_backup(place, "DELETE FROM litepost_meta WHERE name = 'idle_before_upgrade'");
}

fn in_backup(place: &Place, sql: &str) {
    Connection::open(place.path("backup.db")).unwrap().execute_batch(sql).unwrap();
}

/// Makes the backup and its events two days older.
pub(super) fn age_backup(place: &Place) {
    let backup = Connection::open(place.path("backup.db")).unwrap();
    backup.set_db_config(DbConfig::SQLITE_DBCONFIG_ENABLE_TRIGGER, false).unwrap();
    let older = "UPDATE litepost_cursor SET updated_at = updated_at - 2 * 86400000;
        UPDATE litepost_outbox SET created_at = created_at - 2 * 86400000";
    backup.execute_batch(older).unwrap();
}

/// The backup shows a lease of a relay that has ended since.
const HELD: &str = "UPDATE litepost_cursor SET owner = 'old', lease_ms = 300";

/// Makes the ledger look as if one relay had been running since before the backup.
fn under_one_lease(place: &Place) {
    target(place, "UPDATE litepost_ledger SET token = 1");
}

#[track_caller]
fn assert_state(place: &Place, expected: (&str, &str)) {
    assert_eq!((&*applied(place), &*uncertain(place)), expected);
}

/// A backup in which events 2 to 4 are pending, and a destination that has refused 2 and applied the others since.
fn passed_after_the_backup(keys: &str) -> Place {
    let place = shop(keys);
    write(&place, &[("a", 1)]);
    run(&place);
    write(&place, &[("b", 2), ("c", 3), ("c", 4)]);
    back_up(&place);
    target(&place, "INSERT INTO bad VALUES (2)");
    run(&place);
    target(&place, "DELETE FROM bad");
    place
}

#[test]
fn an_event_that_was_passed_after_the_backup_is_delivered() {
    let place = passed_after_the_backup(ONCE);
    restore(&place);
    run(&place);
    assert_state(&place, ("1 3 4 2", ""));
}

#[test]
fn a_ledger_without_passed_events_proves_all_that_it_has_applied() {
    let place = shop("lanes = 2");
    run(&place);
    write(&place, &[("a", 1), ("b", 2), ("c", 3), ("d", 4), ("e", 5), ("f", 6)]);
    back_up(&place);
    run(&place);
    let before = applied(&place);
    restore(&place);
    run(&place);
    assert_state(&place, (&before, ""));
}

#[test]
fn a_restore_in_place_to_before_the_upgrade_stops_the_destination() {
    let place = shop(ONCE);
    target(&place, "INSERT INTO bad VALUES (2)");
    write(&place, &[("a", 1)]);
    run(&place);
    write(&place, &[("b", 2), ("c", 3), ("c", 4)]);
    back_up(&place);
    run(&place);
    // The last event is the first that the new version applied.
    target(&place, "DELETE FROM litepost_ledger_event; DELETE FROM bad");
    target(
        &place,
        "INSERT INTO litepost_ledger_event SELECT origin, epoch, destination, 0, 0, -4, '4 0 0', 1 FROM litepost_ledger",
    );
    restore_in_place(&place);
    assert!(place.litepost(&["run", "--until-idle"]).says("run `litepost adopt`"));
    place.good(&["adopt"]);
    run(&place);
    assert_state(&place, ("1 3 4", "2 3"));
}

#[test]
fn an_upgrade_continues_if_both_versions_are_killed_before_they_save() {
    let place = shop(ONCE);
    write(&place, &[("a", 1)]);
    run(&place);
    for (event, is_old) in [(2, true), (4, false)] {
        write(&place, &[("b", event), ("c", event + 1)]);
        back_up(&place);
        run(&place);
        if is_old {
            applied_by_0_1_1(&place, 1);
        }
        // The outbox is as if the relay had saved nothing.
        under_one_lease(&place);
        restore_in_place(&place);
        std::fs::remove_file(place.path("backup.db")).unwrap();
    }
    write(&place, &[("a", 6)]);
    run(&place);
    assert_state(&place, ("1 2 3 4 5 6", ""));
}

/// Restores in place a backup in which event 1 blocks its key. Since then, the key was released and its event 3 applied in order.
fn lose_a_release() -> Place {
    let place = released_after_the_backup();
    for database in ["shop.db", "backup.db"] {
        for (key, n) in [("a", "3"), ("b", "4")] {
            let payload = format!(r#"{{"sql":"INSERT INTO applied (n) VALUES ({n})","args":[]}}"#);
            let event = ["--topic", "applied", "--type", "sql", "--key", key, "--id", n, "--payload", &payload];
            place.good(&[&["enqueue", "--database", database], &event[..]].concat());
        }
    }
    run(&place);
    under_one_lease(&place);
    restore_in_place(&place);
    place
}

#[test]
fn a_key_that_is_blocked_again_in_place_repeats_nothing_under_a_later_relay() {
    let place = lose_a_release();
    run(&place);
    retry(&place);
    assert_state(&place, ("2 1 3 4", ""));
}

#[test]
fn a_pending_event_whose_retry_version_0_1_1_may_have_forgotten_becomes_a_dead_letter() {
    let place = shop(WAITS);
    write(&place, &[("a", 1)]);
    run(&place);
    write(&place, &[("b", 2)]);
    back_up(&place);
    target(&place, "INSERT INTO bad VALUES (2)");
    run(&place);
    target(&place, "DELETE FROM bad");
    retry(&place);
    target(&place, "DELETE FROM litepost_ledger_event");
    applied_by_0_1_1(&place, 1);
    age_backup(&place);
    place.good(&["enqueue", "--database", "backup.db", "--topic", "applied", "--type", "sql", "--payload", RECENT]);
    restore(&place);
    run(&place);
    assert_state(&place, ("1 2 3", "2"));
}

mod system {
    use super::*;

    #[test]
    fn an_event_that_version_0_1_1_may_have_passed_becomes_a_dead_letter() {
        for keys in [ONCE, WAITS] {
            let place = passed_after_the_backup(keys);
            applied_by_0_1_1(&place, 1);
            restore(&place);
            run(&place);
            assert_state(&place, ("1 3 4", "2 3"));
        }
    }

    #[test]
    fn an_event_that_was_passed_before_a_restore_in_place_stops_the_destination() {
        let place = passed_after_the_backup(ONCE);
        restore_in_place(&place);
        assert!(place.litepost(&["run", "--until-idle"]).says("later events than 2"));
        let found = place.litepost(&["verify", "--remote"]);
        assert!(found.code == 1 && found.says("later events than 2"), "{found:#?}");
        place.good(&["adopt"]);
        place.good(&["verify", "--remote"]);
        run(&place);
        assert_state(&place, ("1 3 4 2", ""));
    }

    #[test]
    fn an_event_that_was_passed_before_a_restore_in_place_is_not_skipped_by_a_later_relay() {
        let place = shop(ONCE);
        run(&place);
        write(&place, &[("a", 1), ("b", 2), ("c", 3)]);
        back_up(&place);
        target(&place, "INSERT INTO bad VALUES (2)");
        run(&place);
        target(&place, "DELETE FROM bad");
        // A relay that connects saves the watermark, also if it then stops.
        in_backup(&place, "UPDATE litepost_cursor SET reached = 3");
        restore_in_place(&place);
        assert!(place.litepost(&["run", "--until-idle"]).says("later events than 2"));
        configure(&place, "lanes = 2");
        run(&place);
        assert_state(&place, ("1 3 2", ""));
    }

    #[test]
    fn a_restore_in_place_stops_the_destination_if_version_0_1_1_delivered_after_the_last_lease() {
        for is_held in [false, true] {
            let place = passed_after_the_backup(ONCE);
            applied_by_0_1_1(&place, 1);
            backed_up_by_0_1_1(&place);
            if is_held {
                under_one_lease(&place);
                in_backup(&place, &format!("{HELD}, renewed_at = renewed_at - 1000"));
            }
            restore_in_place(&place);
            for _ in 0..2 {
                assert!(place.litepost(&["run", "--until-idle"]).says("run `litepost adopt`"));
            }
            place.good(&["adopt"]);
            run(&place);
            assert_state(&place, ("1 3 4", "2 3"));
        }
    }

    #[test]
    fn an_upgrade_continues_if_version_0_1_1_delivered_under_the_last_lease() {
        for before_start in ["nothing", "retry", "lanes", "a command of 0.1.1"] {
            let place = shop(ONCE);
            write(&place, &[("a", 1)]);
            run(&place);
            write(&place, &[("b", 2), ("c", 3)]);
            back_up(&place);
            run(&place);
            applied_by_0_1_1(&place, 1);
            under_one_lease(&place);
            backed_up_by_0_1_1(&place);
            let copy = Connection::open(place.path("copy.db")).unwrap();
            let at: i64 = copy.query_row("SELECT updated_at FROM litepost_ledger", [], |row| row.get(0)).unwrap();
            in_backup(&place, &format!("{HELD}, renewed_at = {at} - 100"));
            if before_start == "a command of 0.1.1" {
                let audit = format!(
                    "INSERT INTO litepost_audit (at, actor, action, detail) VALUES ({at} + 50, '', 'retry', '{{}}')"
                );
                in_backup(&place, &format!("UPDATE litepost_cursor SET owner = NULL; {audit}"));
            }
            restore_in_place(&place);
            match before_start {
                "retry" => _ = place.litepost(&["retry", "shop.copy"]),
                "lanes" => configure(&place, "lanes = 2"),
                _ => {}
            }
            write(&place, &[("a", 4)]);
            run(&place);
            assert_eq!(applied(&place), "1 2 3 4", "{before_start}");
        }
    }

    #[test]
    fn a_key_that_version_0_1_1_went_on_with_repeats_nothing_after_an_adoption() {
        let place = lose_a_release();
        applied_by_0_1_1(&place, 1);
        place.good(&["adopt", "--in-place"]);
        run(&place);
        retry(&place);
        assert_state(&place, ("2 1 3 4", "3"));
    }

    #[test]
    fn an_adoption_that_loses_nothing_delivers_what_version_0_1_1_has_passed() {
        // From 3 on, as after a return to that version.
        for first in [1, 3] {
            let place = shop(WAITS);
            target(&place, "INSERT INTO bad VALUES (1), (3), (4)");
            write(&place, &[("a", 1), ("b", 2), ("c", 3), ("d", 4), ("b", 5)]);
            run(&place);
            place.good(&["skip", "shop.copy", "--key", "d"]);
            run(&place);
            applied_by_0_1_1(&place, first);
            write(&place, &[("b", 6)]);
            place.good(&["adopt", "--in-place"]);
            run(&place);
            target(&place, "DELETE FROM bad");
            retry(&place);
            replay_all(&place);
            assert_state(&place, ("2 5 6 1 3 4", ""));
        }
    }
}
