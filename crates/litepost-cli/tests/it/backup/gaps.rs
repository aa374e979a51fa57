//! A ledger whose watermark has passed events, with or without a record of them: none is skipped, and none is repeated.

use litepost_testkit::cli::Project;
use rusqlite::config::DbConfig;

use super::epochs::restore_in_place;
use super::ledger::{
    WAITS, assert_state, back_up, project_with_old_ledger, released_after_the_backup, replay_all, restore, retry,
};
use crate::recovery::{applied, configure, run, target, write};

const ONCE: &str = "retry = { max_attempts = 1 }";
const RECENT: &str = r#"{"sql":"INSERT INTO applied (n) VALUES (3)","args":[]}"#;

/// Makes the ledger look as if version 0.1.1 had applied the events from `first` on.
fn applied_by_0_1_1(project: &Project, first: i64) {
    target(project, &format!("DELETE FROM litepost_ledger_event WHERE seq <= -{first}"));
    target(project, "UPDATE litepost_ledger SET updated_at = updated_at / 1000");
}

/// Makes the backup look as if only version 0.1.1 had run on it.
fn backed_up_by_0_1_1(project: &Project) {
    in_backup(project, "DELETE FROM litepost_meta WHERE name = 'idle_before_upgrade'");
}

fn in_backup(project: &Project, sql: &str) {
    project.execute("backup.db", sql);
}

/// Makes the backup and its events two days older.
pub(super) fn age_backup(project: &Project) {
    let backup = project.database("backup.db");
    backup.set_db_config(DbConfig::SQLITE_DBCONFIG_ENABLE_TRIGGER, false).unwrap();
    let older = "UPDATE litepost_cursor SET updated_at = updated_at - 2 * 86400000;
        UPDATE litepost_outbox SET created_at = created_at - 2 * 86400000";
    backup.execute_batch(older).unwrap();
}

/// The backup shows a lease of a relay that has ended since.
const HELD: &str = "UPDATE litepost_cursor SET owner = 'old', lease_ms = 300";

/// Makes the ledger look as if one relay had been running since before the backup.
fn under_one_lease(project: &Project) {
    target(project, "UPDATE litepost_ledger SET token = 1");
}

/// A backup in which events 2 to 4 are pending, and a destination that has refused 2 and applied the others since.
fn passed_after_the_backup(keys: &str) -> Project {
    let project = project_with_old_ledger(keys);
    write(&project, &[("a", 1)]);
    run(&project);
    write(&project, &[("b", 2), ("c", 3), ("c", 4)]);
    back_up(&project);
    target(&project, "INSERT INTO bad VALUES (2)");
    run(&project);
    target(&project, "DELETE FROM bad");
    project
}

#[test]
fn an_event_that_was_passed_after_the_backup_is_delivered() {
    let project = passed_after_the_backup(ONCE);
    restore(&project);
    run(&project);
    assert_state(&project, ("1 3 4 2", ""));
}

#[test]
fn a_ledger_without_passed_events_proves_all_that_it_has_applied() {
    let project = project_with_old_ledger("lanes = 2");
    run(&project);
    write(&project, &[("a", 1), ("b", 2), ("c", 3), ("d", 4), ("e", 5), ("f", 6)]);
    back_up(&project);
    run(&project);
    let before = applied(&project);
    restore(&project);
    run(&project);
    assert_state(&project, (&before, ""));
}

#[test]
fn a_restore_in_place_to_before_the_upgrade_stops_the_destination() {
    let project = project_with_old_ledger(ONCE);
    target(&project, "INSERT INTO bad VALUES (2)");
    write(&project, &[("a", 1)]);
    run(&project);
    write(&project, &[("b", 2), ("c", 3), ("c", 4)]);
    back_up(&project);
    run(&project);
    // The last event is the first that the new version applied.
    target(&project, "DELETE FROM litepost_ledger_event; DELETE FROM bad");
    target(
        &project,
        "INSERT INTO litepost_ledger_event SELECT origin, epoch, destination, 0, 0, -4, '4 0 0', 1 FROM litepost_ledger",
    );
    restore_in_place(&project);
    assert!(project.litepost(&["run", "--until-idle"]).says("run `litepost adopt`"));
    project.good(&["adopt"]);
    run(&project);
    assert_state(&project, ("1 3 4", "2 3"));
}

#[test]
fn an_upgrade_continues_if_both_versions_are_killed_before_they_save() {
    let project = project_with_old_ledger(ONCE);
    write(&project, &[("a", 1)]);
    run(&project);
    for (event, is_old) in [(2, true), (4, false)] {
        write(&project, &[("b", event), ("c", event + 1)]);
        back_up(&project);
        run(&project);
        if is_old {
            applied_by_0_1_1(&project, 1);
        }
        // The outbox is as if the relay had saved nothing.
        under_one_lease(&project);
        restore_in_place(&project);
        std::fs::remove_file(project.path("backup.db")).unwrap();
    }
    write(&project, &[("a", 6)]);
    run(&project);
    assert_state(&project, ("1 2 3 4 5 6", ""));
}

/// Restores in place a backup in which event 1 blocks its key. Since then, the key was released and its event 3 applied in order.
fn lose_a_release() -> Project {
    let project = released_after_the_backup();
    for database in ["shop.db", "backup.db"] {
        for (key, n) in [("a", "3"), ("b", "4")] {
            let payload = format!(r#"{{"sql":"INSERT INTO applied (n) VALUES ({n})","args":[]}}"#);
            let event = ["--topic", "applied", "--type", "sql", "--key", key, "--id", n, "--payload", &payload];
            project.good(&[&["enqueue", "--database", database], &event[..]].concat());
        }
    }
    run(&project);
    under_one_lease(&project);
    restore_in_place(&project);
    project
}

#[test]
fn a_key_that_is_blocked_again_in_place_repeats_nothing_under_a_later_relay() {
    let project = lose_a_release();
    run(&project);
    retry(&project);
    assert_state(&project, ("2 1 3 4", ""));
}

#[test]
fn a_pending_event_whose_retry_version_0_1_1_may_have_forgotten_becomes_a_dead_letter() {
    let project = project_with_old_ledger(WAITS);
    write(&project, &[("a", 1)]);
    run(&project);
    write(&project, &[("b", 2)]);
    back_up(&project);
    target(&project, "INSERT INTO bad VALUES (2)");
    run(&project);
    target(&project, "DELETE FROM bad");
    retry(&project);
    target(&project, "DELETE FROM litepost_ledger_event");
    applied_by_0_1_1(&project, 1);
    age_backup(&project);
    project.good(&["enqueue", "--database", "backup.db", "--topic", "applied", "--type", "sql", "--payload", RECENT]);
    restore(&project);
    run(&project);
    assert_state(&project, ("1 2 3", "2"));
}

mod system {
    use super::*;

    #[test]
    fn an_event_that_version_0_1_1_may_have_passed_becomes_a_dead_letter() {
        for keys in [ONCE, WAITS] {
            let project = passed_after_the_backup(keys);
            applied_by_0_1_1(&project, 1);
            restore(&project);
            run(&project);
            assert_state(&project, ("1 3 4", "2 3"));
        }
    }

    #[test]
    fn an_event_that_was_passed_before_a_restore_in_place_stops_the_destination() {
        let project = passed_after_the_backup(ONCE);
        restore_in_place(&project);
        assert!(project.litepost(&["run", "--until-idle"]).says("later events than 2"));
        let found = project.litepost(&["verify", "--remote"]);
        assert!(found.code == 1 && found.says("later events than 2"), "{found:#?}");
        project.good(&["adopt"]);
        project.good(&["verify", "--remote"]);
        run(&project);
        assert_state(&project, ("1 3 4 2", ""));
    }

    #[test]
    fn an_event_that_was_passed_before_a_restore_in_place_is_not_skipped_by_a_later_relay() {
        let project = project_with_old_ledger(ONCE);
        run(&project);
        write(&project, &[("a", 1), ("b", 2), ("c", 3)]);
        back_up(&project);
        target(&project, "INSERT INTO bad VALUES (2)");
        run(&project);
        target(&project, "DELETE FROM bad");
        // A relay that connects saves the watermark, also if it then stops.
        in_backup(&project, "UPDATE litepost_cursor SET reached = 3");
        restore_in_place(&project);
        assert!(project.litepost(&["run", "--until-idle"]).says("later events than 2"));
        configure(&project, "lanes = 2");
        run(&project);
        assert_state(&project, ("1 3 2", ""));
    }

    #[test]
    fn a_restore_in_place_stops_the_destination_if_version_0_1_1_delivered_after_the_last_lease() {
        for is_held in [false, true] {
            let project = passed_after_the_backup(ONCE);
            applied_by_0_1_1(&project, 1);
            backed_up_by_0_1_1(&project);
            if is_held {
                under_one_lease(&project);
                in_backup(&project, &format!("{HELD}, renewed_at = renewed_at - 1000"));
            }
            restore_in_place(&project);
            for _ in 0..2 {
                assert!(project.litepost(&["run", "--until-idle"]).says("run `litepost adopt`"));
            }
            project.good(&["adopt"]);
            run(&project);
            assert_state(&project, ("1 3 4", "2 3"));
        }
    }

    #[test]
    fn an_upgrade_continues_if_version_0_1_1_delivered_under_the_last_lease() {
        for before_start in ["nothing", "retry", "lanes", "a command of 0.1.1"] {
            let project = project_with_old_ledger(ONCE);
            write(&project, &[("a", 1)]);
            run(&project);
            write(&project, &[("b", 2), ("c", 3)]);
            back_up(&project);
            run(&project);
            applied_by_0_1_1(&project, 1);
            under_one_lease(&project);
            backed_up_by_0_1_1(&project);
            let copy = project.database("copy.db");
            let at: i64 = copy.query_row("SELECT updated_at FROM litepost_ledger", [], |row| row.get(0)).unwrap();
            in_backup(&project, &format!("{HELD}, renewed_at = {at} - 100"));
            if before_start == "a command of 0.1.1" {
                let audit = format!(
                    "INSERT INTO litepost_audit (at, actor, action, detail) VALUES ({at} + 50, '', 'retry', '{{}}')"
                );
                in_backup(&project, &format!("UPDATE litepost_cursor SET owner = NULL; {audit}"));
            }
            restore_in_place(&project);
            match before_start {
                "retry" => _ = project.litepost(&["retry", "shop.copy"]),
                "lanes" => configure(&project, "lanes = 2"),
                _ => {}
            }
            write(&project, &[("a", 4)]);
            run(&project);
            assert_eq!(applied(&project), "1 2 3 4", "{before_start}");
        }
    }

    #[test]
    fn a_key_that_version_0_1_1_went_on_with_repeats_nothing_after_an_adoption() {
        let project = lose_a_release();
        applied_by_0_1_1(&project, 1);
        project.good(&["adopt", "--in-place"]);
        run(&project);
        retry(&project);
        assert_state(&project, ("2 1 3 4", "3"));
    }

    #[test]
    fn an_adoption_that_loses_nothing_delivers_what_version_0_1_1_has_passed() {
        // From 3 on, as after a return to that version.
        for first in [1, 3] {
            let project = project_with_old_ledger(WAITS);
            target(&project, "INSERT INTO bad VALUES (1), (3), (4)");
            write(&project, &[("a", 1), ("b", 2), ("c", 3), ("d", 4), ("b", 5)]);
            run(&project);
            project.good(&["skip", "shop.copy", "--key", "d"]);
            run(&project);
            applied_by_0_1_1(&project, first);
            write(&project, &[("b", 6)]);
            project.good(&["adopt", "--in-place"]);
            run(&project);
            target(&project, "DELETE FROM bad");
            retry(&project);
            replay_all(&project);
            assert_state(&project, ("2 5 6 1 3 4", ""));
        }
    }
}
