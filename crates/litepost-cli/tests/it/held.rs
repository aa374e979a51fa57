//! Lines that are held behind a dead letter, under the hands of an operator: what holds them, and what lets them flow.

use crate::recovery::{HOLD, applied, configure, lose, run, shop, target, write};

/// An old letter of the key, long dealt with, holds nothing.
#[test]
fn a_line_is_held_by_the_last_letter_before_it() {
    let place = shop(HOLD);
    target(&place, "INSERT INTO bad VALUES (1), (2)");
    write(&place, &[("k", 1)]);
    run(&place);
    place.good(&["dead", "discard", "1"]);
    place.good(&["resume", "shop.copy", "--key", "k"]);
    write(&place, &[("k", 2), ("k", 3)]);
    run(&place);
    assert_eq!(applied(&place), "");
    target(&place, "DELETE FROM bad");
    place.good(&["rewind", "shop.copy", "--to", "2", "--reapply"]);
    run(&place);
    assert_eq!(applied(&place), "2 3");
}

/// The one that was taken out stands before what waits, and comes back with the rest.
#[test]
fn what_was_skipped_behind_a_letter_waits_behind_it_again_after_a_rewind() {
    let place = shop(HOLD);
    target(&place, "INSERT INTO bad VALUES (1)");
    write(&place, &[("k", 1), ("k", 2), ("j", 3), ("k", 4)]);
    run(&place);
    place.good(&["skip", "shop.copy", "2"]);
    run(&place);
    place.good(&["rewind", "shop.copy", "--to", "2", "--reapply"]);
    run(&place);
    assert_eq!(applied(&place), "3 3");
    target(&place, "DELETE FROM bad");
    place.good(&["dead", "replay", "--destination", "shop.copy", "--key", "k", "--in-order"]);
    run(&place);
    assert_eq!(applied(&place), "3 3 1 2 4");
}

#[test]
fn a_pause_that_ends_lets_nothing_past_a_dead_letter() {
    let place = shop(HOLD);
    target(&place, "INSERT INTO bad VALUES (1)");
    write(&place, &[("k", 1), ("k", 2)]);
    run(&place);
    for _ in 0..2 {
        place.good(&["pause", "shop.copy", "--key", "k"]);
        place.good(&["resume", "shop.copy", "--key", "k"]);
        run(&place);
        assert_eq!(applied(&place), "");
    }
    assert!(place.litepost(&["status"]).stdout.contains("held behind a dead letter"));
    place.good(&["resume", "shop.copy", "--key", "k"]);
    run(&place);
    assert_eq!(applied(&place), "2");
}

#[test]
fn what_an_event_waits_for_is_told_where_one_looks() {
    let place = shop("");
    target(&place, "ALTER TABLE applied RENAME TO other");
    write(&place, &[("k", 1)]);
    let said = place.litepost(&["run", "--until-idle"]).stderr;
    assert!(
        said.contains("requires something that is missing at the destination") && said.contains("no such table"),
        "{said}"
    );
    assert!(place.litepost(&["status"]).stdout.contains("no such table"));
}

/// No word of a limit leaves the one that the file has.
#[test]
fn never_lifts_the_limit_of_a_file() {
    let place = shop("");
    let limited = |place: &crate::support::Place, keys: &str| {
        let text = std::fs::read_to_string(place.path("litepost.toml")).unwrap();
        place.write("litepost.toml", text.replace("retain = '1h'", &format!("retain = '1h'\n{keys}")));
        run(place);
        configure(place, "");
        let told = place.good(&["migrate", "--json", "--database", "shop.db"]);
        serde_json::from_str::<serde_json::Value>(&told).unwrap()["databases"][0]["max_pending"].as_i64()
    };
    assert_eq!(limited(&place, "max_pending = 3"), Some(3));
    assert_eq!(limited(&place, ""), Some(3));
    assert_eq!(limited(&place, "max_pending = 'never'"), None);
}

#[test]
fn a_replay_for_which_there_is_no_room_is_refused_and_what_was_done_is_told() {
    let place = shop("max_attempts = 1\non_dead = 'continue'");
    target(&place, "INSERT INTO bad VALUES (1), (2)");
    write(&place, &[("a", 1), ("b", 2)]);
    run(&place);
    place.good(&["migrate", "--database", "shop.db", "--max-pending", "1"]);
    let answer = place.litepost(&["dead", "replay", "--all", "--rate", "100/s"]);
    assert!(answer.code == 1 && answer.stdout.contains("replayed dead letter 1"), "{answer:?}");
    assert!(answer.stderr.contains("the outbox is full"), "{answer:?}");
}

/// Letters are named by numbers, and destinations by whoever asks for the trail.
#[test]
fn the_trail_of_a_destination_has_what_was_done_with_its_letters() {
    let place = shop(HOLD);
    target(&place, "INSERT INTO bad VALUES (1), (2)");
    write(&place, &[("a", 1), ("b", 2)]);
    run(&place);
    place.good(&["dead", "replay", "1"]);
    place.good(&["dead", "discard", "2"]);
    place.good(&["dead", "purge", "--older-than", "0s"]);
    let trail = place.good(&["audit", "--destination", "shop.copy"]);
    assert!(["replay", "discard", "purge"].iter().all(|deed| trail.contains(deed)), "{trail}");
}

#[test]
fn a_letter_is_exported_whole() {
    let place = shop("");
    let event = ["enqueue", "--database", "shop.db", "--topic", "applied", "--type", "sql", "--payload", "1"];
    let rare =
        ["--dedup-key", "once", "--deliver-after", "2020-01-01T00:00:00Z", "--expires-at", "2100-01-01T00:00:00Z"];
    place.good(&[&event[..], &rare].concat());
    run(&place);
    let letter: serde_json::Value = serde_json::from_str(&place.good(&["dead", "export"])).unwrap();
    assert_eq!(letter["dedup_key"], "once");
    assert_eq!(letter["deliver_after"], 1_577_836_800_000_i64);
    assert_eq!(letter["expires_at"], 4_102_444_800_000_i64);
}

#[test]
fn a_database_is_a_file_to_every_command() {
    let place = shop("");
    for name in [":memory:", "file:shop.db?mode=memory"] {
        for command in ["migrate", "status", "tail"] {
            let answer = place.litepost(&[command, "--database", name]);
            assert!(answer.code != 0 && answer.stderr.contains("file"), "{answer:?}");
        }
    }
    assert!(!place.path("file:shop.db?mode=memory").exists());
}

/// In strict order the topic is the line, whatever the keys are.
#[test]
fn a_topic_that_is_held_stays_held_after_a_rewind_and_what_waits_in_it_can_be_skipped() {
    let place = shop(&format!("{HOLD}\nordering = 'strict'"));
    target(&place, "INSERT INTO bad VALUES (1)");
    write(&place, &[("k", 1), ("j", 2), ("i", 3)]);
    run(&place);
    place.good(&["rewind", "shop.copy", "--to", "2", "--reapply"]);
    run(&place);
    assert_eq!(applied(&place), "");
    place.good(&["skip", "shop.copy", "2"]);
    place.good(&["resume", "shop.copy", "--topic", "applied"]);
    run(&place);
    assert_eq!(applied(&place), "3");
}

#[test]
fn what_a_target_lacks_is_applied_and_what_is_held_behind_it_stays_held() {
    let place = shop(HOLD);
    run(&place);
    let copy = |from: &str, to: &str| std::fs::copy(place.path(from), place.path(to)).unwrap();
    copy("copy.db", "backup.db");
    target(&place, "INSERT INTO bad VALUES (2)");
    write(&place, &[("k", 1), ("k", 2), ("k", 3)]);
    run(&place);
    copy("backup.db", "copy.db");
    place.good(&["rewind", "shop.copy", "--lost"]);
    run(&place);
    assert_eq!(applied(&place), "1");
    place.good(&["dead", "replay", "--destination", "shop.copy", "--key", "k", "--in-order"]);
    run(&place);
    assert_eq!(applied(&place), "1 2 3");
}

mod system {
    use super::*;

    #[test]
    fn the_books_balance_when_an_event_that_waited_is_accepted_as_lost() {
        for (lost, rest) in [(2, "1 4 3"), (3, "1 4 2")] {
            let place = shop("");
            write(&place, &[("a", 1)]);
            run(&place);
            place.good(&["pause", "shop.copy", "--key", "k"]);
            write(&place, &[("k", 2), ("k", 3), ("b", 4)]);
            run(&place);
            lose(&place, lost);
            place.good(&["skip", "shop.copy", "--hole"]);
            run(&place);
            place.good(&["verify"]);
            place.good(&["resume", "shop.copy", "--key", "k"]);
            run(&place);
            assert_eq!(applied(&place), rest);
            place.good(&["verify"]);
        }
    }
}
