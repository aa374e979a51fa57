//! A ledger's records settle the events that a restored outbox has pending. Without them, those events hold their keys.

use rusqlite::Connection;

use super::epochs::restore_in_place;
use super::ledger::{NO_RECORDS, WAITS, back_up, restore, retry, uncertain};
use crate::recovery::{applied, configure, run, shop, target, write};
use crate::support::{Place, column};

/// The backup has 2 to 4 pending. The destination has applied them, and 5 and 6.
fn ahead_of_the_backup(keys: &str) -> Place {
    let place = shop(keys);
    write(&place, &[("a", 1)]);
    run(&place);
    write(&place, &[("a", 2), ("b", 3), ("a", 4)]);
    back_up(&place);
    write(&place, &[("a", 5), ("b", 6)]);
    run(&place);
    place
}

#[track_caller]
fn assert_state(place: &Place, expected: (&str, &str)) {
    assert_eq!((&*applied(place), &*uncertain(place)), expected);
}

fn count(place: &Place, table: &str) -> i64 {
    column(&place.path("copy.db"), &format!("SELECT count(*) FROM {table}"))[0]
}

/// Makes the ledger and the lane's horizon three days older.
fn age(place: &Place) {
    let older = "SET applied_at = applied_at - 3 * 86400000";
    target(place, &format!("UPDATE litepost_relay_applied {older}"));
    target(place, &format!("UPDATE litepost_ledger_event {older} WHERE applied_at BETWEEN 1 AND 1e15"));
    let sql = "UPDATE litepost_meta SET value = json_set(value, '$.sampled_at', 1) WHERE name GLOB 'ledger_horizon:*'";
    Connection::open(place.path("shop.db")).unwrap().execute_batch(sql).unwrap();
}

#[test]
fn events_that_are_written_before_the_adoption_are_told_from_the_lost_ones() {
    let place = ahead_of_the_backup("");
    restore_in_place(&place);
    write(&place, &[("a", 7), ("b", 8), ("a", 9)]);
    place.good(&["adopt", "--in-place"]);
    run(&place);
    assert_state(&place, ("1 2 3 4 5 6 7 8 9", ""));
}

#[test]
fn an_event_that_was_replayed_after_the_backup_is_not_applied_again() {
    let place = shop("retry = { max_attempts = 1 }");
    write(&place, &[("a", 1), ("b", 2), ("c", 3)]);
    back_up(&place);
    target(&place, "INSERT INTO bad VALUES (1), (2)");
    run(&place);
    target(&place, "DELETE FROM bad");
    place.good(&["dead", "replay", "--destination", "shop.copy", "--key", "a"]);
    run(&place);
    write(&place, &[("d", 4)]);
    run(&place);
    restore(&place);
    run(&place);
    assert_state(&place, ("3 1 4 2", ""));
}

#[test]
fn a_second_event_with_the_same_id_and_payload_is_applied() {
    let place = shop("");
    let payload = r#"{"sql":"INSERT INTO applied (n) VALUES (1)"}"#;
    let twin =
        ["enqueue", "--database", "shop.db", "--topic", "applied", "--type", "sql", "--id", "x", "--payload", payload];
    place.good(&twin);
    back_up(&place);
    write(&place, &[("a", 2), ("a", 3)]);
    run(&place);
    restore_in_place(&place);
    place.good(&twin);
    place.good(&["adopt", "--in-place"]);
    run(&place);
    assert_state(&place, ("1 2 3 1", ""));
}

#[test]
fn a_rename_moves_the_records() {
    let place = ahead_of_the_backup("");
    let config = std::fs::read_to_string(place.path("litepost.toml")).unwrap();
    place.write("litepost.toml", config.replace("db.copy", "db.warehouse"));
    place.good(&["rename", "shop.copy", "shop.warehouse"]);
    assert_eq!(count(&place, "litepost_relay_applied WHERE destination = 'shop.warehouse'"), 2);
    assert_eq!(count(&place, "litepost_relay_applied"), 2);
}

#[test]
fn a_break_in_the_records_leaves_doubt_about_what_they_lack() {
    let place = shop("");
    write(&place, &[("a", 1), ("b", 2)]);
    run(&place);
    write(&place, &[("a", 3), ("b", 4)]);
    back_up(&place);
    configure(&place, NO_RECORDS);
    run(&place);
    configure(&place, "");
    write(&place, &[("a", 5)]);
    run(&place);
    restore(&place);
    run(&place);
    assert_state(&place, ("1 2 3 4 5", "3 4"));
}

#[test]
fn a_destination_without_the_table_delivers_and_check_prints_its_ddl() {
    let place = shop("auto_schema = false");
    let ddl = place.good(&["schema", "--target", "shop.copy"]);
    target(&place, &format!("{ddl}; DROP TABLE litepost_relay_applied"));
    write(&place, &[("a", 1)]);
    run(&place);
    assert_state(&place, ("1", ""));
    let checked = place.good(&["check", "--connect", "--strict"]);
    assert!(checked.contains("CREATE TABLE IF NOT EXISTS litepost_relay_applied"), "{checked}");
}

/// Events 1 and 2 are blocked in the backup. They were applied since, and the ledger has forgotten that.
fn forgotten_since_the_backup() -> Place {
    let place = shop(WAITS);
    target(&place, "INSERT INTO bad VALUES (1), (2)");
    write(&place, &[("a", 1), ("b", 2), ("c", 3)]);
    run(&place);
    back_up(&place);
    target(&place, "DELETE FROM bad");
    retry(&place);
    for remaining in [2, 1] {
        age(&place);
        run(&place);
        assert_eq!(count(&place, "litepost_ledger_event WHERE seq > 0"), remaining);
    }
    assert_eq!(count(&place, "litepost_relay_applied"), 0);
    place
}

#[test]
fn a_dead_letter_that_is_put_back_before_forgotten_events_is_no_restore() {
    let place = shop("retry = { max_attempts = 1 }\non_dead = 'hold'");
    target(&place, "INSERT INTO bad VALUES (1)");
    run(&place);
    write(&place, &[("a", 1), ("b", 2), ("b", 3)]);
    place.good(&["pause", "shop.copy", "--key", "b"]);
    run(&place);
    target(&place, "DELETE FROM bad");
    place.good(&["resume", "shop.copy", "--key", "b"]);
    run(&place);
    // As if the key had been held again after the ledger forgot the events 2 and 3.
    target(
        &place,
        "UPDATE litepost_ledger_event SET applied_at = 0 WHERE seq = 3; DELETE FROM litepost_ledger_event WHERE seq = 2",
    );
    let sql =
        "UPDATE litepost_meta SET value = json_set(value, '$.forgettable.lane', 3) WHERE name GLOB 'ledger_horizon:*'";
    Connection::open(place.path("shop.db")).unwrap().execute_batch(sql).unwrap();
    place.good(&["dead", "replay", "--destination", "shop.copy", "--key", "a", "--in-order"]);
    run(&place);
    assert_state(&place, ("2 3 1", ""));
}

#[test]
fn a_held_key_without_pending_events_is_listed_by_its_own_name() {
    let place = ahead_of_the_backup(NO_RECORDS);
    restore(&place);
    write(&place, &[("c", 7), ("c", 8)]);
    run(&place);
    let listed: serde_json::Value = serde_json::from_str(&place.good(&["blocked", "--json"])).unwrap();
    let rows = listed["events"].as_array().unwrap().iter().map(|row| (row["key"].as_str(), row["id"].as_str()));
    let holding_id = |key: &str| {
        let sql = format!("SELECT id FROM litepost_dead WHERE key = '{key}' ORDER BY seq DESC");
        place.column::<String>("shop.db", &sql).remove(0)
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
            let place = ahead_of_the_backup(NO_RECORDS);
            restore(&place);
            write(&place, &[("a", 7), ("b", 8), ("c", 9)]);
            run(&place);
            assert_state(&place, ("1 2 3 4 5 6 9", "2 3 4"));
            let status = place.litepost(&["status"]);
            assert!(status.says("discard those that it has") && !status.says("--in-order"), "{status:#?}");
            assert!(place.bad(1, &["dead", "replay", "1"]).contains("must keep their order"));
            place.good(command);
            run(&place);
            assert_state(&place, (expected, "3"));
        }
    }

    #[test]
    fn a_ledger_that_has_forgotten_a_pending_event_shows_a_restore_in_place() {
        let place = forgotten_since_the_backup();
        restore_in_place(&place);
        place.good(&["retry", "shop.copy"]);
        assert!(place.litepost(&["run", "--until-idle"]).says("[stop: outbox_behind]"));
        place.good(&["adopt"]);
        run(&place);
        assert_state(&place, ("3 1 2", "1"));
    }
}
