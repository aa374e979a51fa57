//! A ledger's records settle the events that a restored outbox has pending. Without them, those events hold their keys.

use litepost_testkit::cli::Project;

use super::epochs::restore_in_place;
use super::ledger::{NO_RECORDS, WAITS, assert_state, back_up, restore, retry};
use crate::recovery::{self, configure, run, target, write};

/// The backup has 2 to 4 pending. The destination has applied them, and 5 and 6.
fn ahead_of_the_backup(keys: &str) -> Project {
    let project = recovery::shop(keys);
    write(&project, &[("a", 1)]);
    run(&project);
    write(&project, &[("a", 2), ("b", 3), ("a", 4)]);
    back_up(&project);
    write(&project, &[("a", 5), ("b", 6)]);
    run(&project);
    project
}

fn count(project: &Project, table: &str) -> i64 {
    project.column::<i64>("copy.db", &format!("SELECT count(*) FROM {table}"))[0]
}

/// Makes the ledger and the lane's horizon three days older.
fn age(project: &Project) {
    let older = "SET applied_at = applied_at - 3 * 86400000";
    target(project, &format!("UPDATE litepost_relay_applied {older}"));
    target(project, &format!("UPDATE litepost_ledger_event {older} WHERE applied_at BETWEEN 1 AND 1e15"));
    let sql = "UPDATE litepost_meta SET value = json_set(value, '$.sampled_at', 1) WHERE name GLOB 'ledger_horizon:*'";
    project.execute("shop.db", sql);
}

#[test]
fn events_that_are_written_before_the_adoption_are_told_from_the_lost_ones() {
    let project = ahead_of_the_backup("");
    restore_in_place(&project);
    write(&project, &[("a", 7), ("b", 8), ("a", 9)]);
    project.good(&["adopt", "--in-place"]);
    run(&project);
    assert_state(&project, ("1 2 3 4 5 6 7 8 9", ""));
}

#[test]
fn an_event_that_was_replayed_after_the_backup_is_not_applied_again() {
    let project = recovery::shop("retry = { max_attempts = 1 }");
    write(&project, &[("a", 1), ("b", 2), ("c", 3)]);
    back_up(&project);
    target(&project, "INSERT INTO bad VALUES (1), (2)");
    run(&project);
    target(&project, "DELETE FROM bad");
    project.good(&["dead", "replay", "--destination", "shop.copy", "--key", "a"]);
    run(&project);
    write(&project, &[("d", 4)]);
    run(&project);
    restore(&project);
    run(&project);
    assert_state(&project, ("3 1 4 2", ""));
}

#[test]
fn a_second_event_with_the_same_id_and_payload_is_applied() {
    let project = recovery::shop("");
    let payload = r#"{"sql":"INSERT INTO applied (n) VALUES (1)"}"#;
    let twin =
        ["enqueue", "--database", "shop.db", "--topic", "applied", "--type", "sql", "--id", "x", "--payload", payload];
    project.good(&twin);
    back_up(&project);
    write(&project, &[("a", 2), ("a", 3)]);
    run(&project);
    restore_in_place(&project);
    project.good(&twin);
    project.good(&["adopt", "--in-place"]);
    run(&project);
    assert_state(&project, ("1 2 3 1", ""));
}

#[test]
fn a_rename_moves_the_records() {
    let project = ahead_of_the_backup("");
    let config = project.read("litepost.toml");
    project.configure(&config.replace("db.copy", "db.warehouse"));
    project.good(&["rename", "shop.copy", "shop.warehouse"]);
    assert_eq!(count(&project, "litepost_relay_applied WHERE destination = 'shop.warehouse'"), 2);
    assert_eq!(count(&project, "litepost_relay_applied"), 2);
}

#[test]
fn a_break_in_the_records_leaves_doubt_about_what_they_lack() {
    let project = recovery::shop("");
    write(&project, &[("a", 1), ("b", 2)]);
    run(&project);
    write(&project, &[("a", 3), ("b", 4)]);
    back_up(&project);
    configure(&project, NO_RECORDS);
    run(&project);
    configure(&project, "");
    write(&project, &[("a", 5)]);
    run(&project);
    restore(&project);
    run(&project);
    assert_state(&project, ("1 2 3 4 5", "3 4"));
}

#[test]
fn a_destination_without_the_table_delivers_and_check_prints_its_ddl() {
    let project = recovery::shop("auto_schema = false");
    let ddl = project.good(&["schema", "--target", "shop.copy"]);
    target(&project, &format!("{ddl}; DROP TABLE litepost_relay_applied"));
    write(&project, &[("a", 1)]);
    run(&project);
    assert_state(&project, ("1", ""));
    let checked = project.good(&["check", "--connect", "--strict"]);
    assert!(checked.contains("CREATE TABLE IF NOT EXISTS litepost_relay_applied"), "{checked}");
}

/// Events 1 and 2 are blocked in the backup. They were applied since, and the ledger has forgotten that.
fn forgotten_since_the_backup() -> Project {
    let project = recovery::shop(WAITS);
    target(&project, "INSERT INTO bad VALUES (1), (2)");
    write(&project, &[("a", 1), ("b", 2), ("c", 3)]);
    run(&project);
    back_up(&project);
    target(&project, "DELETE FROM bad");
    retry(&project);
    for remaining in [2, 1] {
        age(&project);
        run(&project);
        assert_eq!(count(&project, "litepost_ledger_event WHERE seq > 0"), remaining);
    }
    assert_eq!(count(&project, "litepost_relay_applied"), 0);
    project
}

#[test]
fn a_dead_letter_that_is_put_back_before_forgotten_events_is_no_restore() {
    let project = recovery::shop("retry = { max_attempts = 1 }\non_dead = 'hold'");
    target(&project, "INSERT INTO bad VALUES (1)");
    run(&project);
    write(&project, &[("a", 1), ("b", 2), ("b", 3)]);
    project.good(&["pause", "shop.copy", "--key", "b"]);
    run(&project);
    target(&project, "DELETE FROM bad");
    project.good(&["resume", "shop.copy", "--key", "b"]);
    run(&project);
    // As if the key had been held again after the ledger forgot the events 2 and 3.
    target(
        &project,
        "UPDATE litepost_ledger_event SET applied_at = 0 WHERE seq = 3; DELETE FROM litepost_ledger_event WHERE seq = 2",
    );
    let sql =
        "UPDATE litepost_meta SET value = json_set(value, '$.forgettable.lane', 3) WHERE name GLOB 'ledger_horizon:*'";
    project.execute("shop.db", sql);
    project.good(&["dead", "replay", "--destination", "shop.copy", "--key", "a", "--in-order"]);
    run(&project);
    assert_state(&project, ("2 3 1", ""));
}

#[test]
fn a_held_key_without_pending_events_is_listed_by_its_own_name() {
    let project = ahead_of_the_backup(NO_RECORDS);
    restore(&project);
    write(&project, &[("c", 7), ("c", 8)]);
    run(&project);
    let listed = project.json(&["blocked"]);
    let rows = listed["events"].as_array().unwrap().iter().map(|row| (row["key"].as_str(), row["id"].as_str()));
    let holding_id = |key: &str| {
        let sql = format!("SELECT id FROM litepost_dead WHERE key = '{key}' ORDER BY seq DESC");
        project.column::<String>("shop.db", &sql).remove(0)
    };
    let ids = ["b", "a"].map(holding_id);
    assert_eq!(rows.collect::<Vec<_>>(), [(Some("b"), Some(&*ids[0])), (Some("a"), Some(&*ids[1]))]);
}

mod system {
    use super::*;

    #[test]
    fn all_events_in_doubt_become_dead_letters_and_hold_their_keys_until_they_are_resolved() {
        let discard: &[&str] = &["dead", "discard", "--destination", "shop.copy", "--key", "a"];
        let replay: &[&str] = &["dead", "replay", "--destination", "shop.copy", "--key", "a"];
        for (command, expected) in [(discard, "1 2 3 4 5 6 9 7"), (replay, "1 2 3 4 5 6 9 2 4 7")] {
            let project = ahead_of_the_backup(NO_RECORDS);
            restore(&project);
            write(&project, &[("a", 7), ("b", 8), ("c", 9)]);
            run(&project);
            assert_state(&project, ("1 2 3 4 5 6 9", "2 3 4"));
            let status = project.litepost(&["status"]);
            assert!(status.says("discard those that it has") && !status.says("--in-order"), "{status:#?}");
            assert!(project.bad(1, &["dead", "replay", "1"]).contains("discard those that it has"));
            project.good(command);
            run(&project);
            assert_state(&project, (expected, "3"));
        }
    }

    #[test]
    fn a_ledger_that_has_forgotten_a_pending_event_shows_a_restore_in_place() {
        let project = forgotten_since_the_backup();
        restore_in_place(&project);
        project.good(&["retry", "shop.copy"]);
        assert!(project.litepost(&["run", "--until-idle"]).says("[stop: outbox_behind]"));
        project.good(&["adopt"]);
        run(&project);
        assert_state(&project, ("3 1 2", "1"));
    }
}
