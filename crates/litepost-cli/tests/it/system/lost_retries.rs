//! A restored SQL destination has lost events that were applied out of log order. It stops, and gets each of them once.

use litepost_testkit::until;
use rusqlite::Connection;

use crate::daemon::{Daemon, log_of};
use crate::recovery::{applied, configure, run, shop, target, write};
use crate::support::{Place, column};

const WAITS: &str = "retry = { first = '1h', cap = '1h' }";

fn copy(place: &Place, from: &str, to: &str) {
    std::fs::copy(place.path(from), place.path(to)).unwrap();
}

fn retry(place: &Place) {
    place.good(&["retry", "shop.copy"]);
    run(place);
}

fn assert_stops(place: &Place) {
    let verified = place.litepost(&["verify", "--remote"]);
    assert!(verified.code == 1 && verified.says("rewind shop.copy --lost"), "{verified:#?}");
    let ended = place.litepost(&["run", "--until-idle"]);
    assert!(ended.code == 1 && ended.says("has lost data"), "{ended:#?}");
}

fn recover(place: &Place, flags: &[&str]) -> String {
    place.good(&[&["rewind", "shop.copy", "--lost"], flags].concat());
    place.good(&["run", "--until-idle"]);
    place.good(&["verify", "--remote"]);
    applied(place)
}

/// Events 2 and 3 are blocked when `backup.db` is made, and are applied afterwards.
fn retried_after_the_backup() -> Place {
    let place = shop(WAITS);
    target(&place, "INSERT INTO bad VALUES (2)");
    write(&place, &[("a", 1), ("b", 2), ("b", 3), ("a", 4)]);
    run(&place);
    target(&place, "DELETE FROM bad");
    copy(&place, "copy.db", "backup.db");
    retry(&place);
    assert_eq!(applied(&place), "1 4 2 3");
    place
}

/// Event 5 is pending, so that a relay connects.
fn restored() -> Place {
    let place = retried_after_the_backup();
    copy(&place, "backup.db", "copy.db");
    write(&place, &[("b", 5)]);
    place
}

#[test]
fn retries_that_were_blocked_in_the_backup_are_applied_before_their_keys_continue() {
    for change in [&["adopt", "--in-place"][..], &["verify"]] {
        for lanes in [1, 3] {
            let place = restored();
            place.good(change);
            configure(&place, &format!("lanes = {lanes}"));
            assert_stops(&place);
            assert!(place.good(&["where", "2"]).contains("possibly lost"));
            assert_eq!(recover(&place, &[]), "1 4 2 3 5", "{change:?} {lanes}");
            assert!(place.good(&["where", "2"]).contains("delivered"));
        }
    }
}

#[test]
fn they_are_recovered_together_with_later_events_as_often_as_they_are_lost() {
    let place = retried_after_the_backup();
    write(&place, &[("b", 5)]);
    run(&place);
    for _ in 0..2 {
        copy(&place, "backup.db", "copy.db");
        assert_eq!(recover(&place, &[]), "1 4 2 3 5");
    }
}

#[test]
fn a_retry_that_the_ledger_has_forgotten_is_not_repeated() {
    let place = shop(WAITS);
    target(&place, "INSERT INTO bad VALUES (2)");
    write(&place, &[("a", 1), ("b", 2), ("b", 3)]);
    run(&place);
    target(&place, "DELETE FROM bad");
    retry(&place);
    target(&place, "DELETE FROM litepost_ledger_event WHERE seq > 0");
    copy(&place, "copy.db", "backup.db");
    write(&place, &[("b", 4)]);
    run(&place);
    copy(&place, "backup.db", "copy.db");
    assert_eq!(recover(&place, &[]), "1 2 3 4");
}

#[test]
fn an_accepted_loss_is_reported() {
    let place = restored();
    assert_stops(&place);
    place.good(&["skip", "shop.copy", "--lost"]);
    place.good(&["run", "--until-idle"]);
    assert_eq!(applied(&place), "1 4 5");
    assert!(place.good(&["where", "2"]).contains("possibly lost"));
}

#[test]
fn pruned_retries_are_left_out_only_on_request() {
    let place = restored();
    let config = std::fs::read_to_string(place.path("litepost.toml")).unwrap();
    place.write("litepost.toml", config.replace("retain = '1h'", ""));
    place.good(&["prune"]);
    assert_stops(&place);
    assert!(place.bad(1, &["rewind", "shop.copy", "--lost"]).contains("--lost --to 5"));
    assert_eq!(recover(&place, &["--to", "5"]), "1 4 5");
}

#[test]
fn an_idle_relay_notices_the_loss() {
    let place = retried_after_the_backup();
    let token = || column(&place.path("copy.db"), "SELECT token FROM litepost_ledger");
    let before = token();
    let _relay = Daemon::start(&place, &["--admin", "127.0.0.1:0"], &[("LITEPOST_SHORT_TIMERS", "1")], None);
    until("it has connected", || token() != before);
    target(&place, "DELETE FROM litepost_ledger_event WHERE seq > 0 OR applied_at = 9223372036854775807");
    until("the destination stops", || log_of(&place).contains("has lost data"));
}

#[test]
#[cfg(feature = "failpoints")]
fn a_retry_that_committed_just_before_a_crash_is_covered() {
    let place = shop(WAITS);
    target(&place, "INSERT INTO bad VALUES (1)");
    write(&place, &[("a", 1), ("b", 2)]);
    run(&place);
    target(&place, "DELETE FROM bad");
    copy(&place, "copy.db", "backup.db");
    place.good(&["retry", "shop.copy"]);
    crate::system::moved::crash(&place);
    configure(&place, "lanes = 2");
    place.good(&["run", "--until-idle"]);
    assert_eq!(applied(&place), "2 1");
    copy(&place, "backup.db", "copy.db");
    assert_eq!(recover(&place, &[]), "2 1");
}

/// Removes what version 0.1.1 would not have written to the outbox and to `ledgers`.
fn as_if_by_0_1_1(place: &Place, ledgers: &[&str]) {
    let execute = |file, sql| Connection::open(place.path(file)).unwrap().execute_batch(sql).unwrap();
    execute("shop.db", "DELETE FROM litepost_meta WHERE name GLOB 'out_of_order*'");
    for ledger in ledgers {
        execute(
            ledger,
            "DELETE FROM litepost_ledger_event WHERE seq < 0;
             UPDATE litepost_ledger SET updated_at = updated_at / 1000 WHERE last_hash <> ''",
        );
    }
}

#[test]
fn a_backup_made_under_0_1_1_is_recovered_only_from_a_given_position() {
    for is_upgraded_first in [false, true] {
        let place = retried_after_the_backup();
        write(&place, &[("a", 5)]);
        run(&place);
        as_if_by_0_1_1(&place, &["copy.db", "backup.db"]);
        write(&place, &[("a", 6)]);
        if is_upgraded_first {
            run(&place);
        }
        copy(&place, "backup.db", "copy.db");
        assert!(place.bad(1, &["rewind", "shop.copy", "--lost"]).contains("made under version 0.1.1"));
        assert!(place.litepost(&["rewind", "shop.copy", "--lost", "--to", "1"]).says("up to 4 may be missing"));
        place.good(&["run", "--until-idle"]);
        place.good(&["verify", "--remote"]);
        assert_eq!(applied(&place), "1 4 5 6");
        assert!(place.good(&["where", "2"]).contains("possibly lost"));
        assert!(place.good(&["where", "5"]).contains("delivered"));
    }
}

#[test]
fn a_backup_that_lacks_only_retries_of_0_1_1_stops_the_destination() {
    let place = retried_after_the_backup();
    as_if_by_0_1_1(&place, &["copy.db", "backup.db"]);
    target(&place, "INSERT INTO bad VALUES (5)");
    write(&place, &[("c", 5)]);
    run(&place);
    copy(&place, "backup.db", "copy.db");
    place.good(&["retry", "shop.copy"]);
    assert_stops(&place);
    assert_eq!(recover(&place, &["--to", "5"]), "1 4 5");
    assert!(place.good(&["where", "3"]).contains("possibly lost"));
}

#[test]
fn an_upgraded_ledger_and_an_empty_one_are_recovered_without_a_position() {
    let place = shop(WAITS);
    copy(&place, "copy.db", "empty.db");
    write(&place, &[("a", 1)]);
    run(&place);
    as_if_by_0_1_1(&place, &["copy.db"]);
    target(&place, "INSERT INTO bad VALUES (2)");
    write(&place, &[("b", 2)]);
    run(&place);
    target(&place, "DELETE FROM bad");
    copy(&place, "copy.db", "backup.db");
    retry(&place);
    write(&place, &[("b", 3)]);
    run(&place);
    for backup in ["backup.db", "empty.db"] {
        copy(&place, backup, "copy.db");
        assert_eq!(recover(&place, &[]), "1 2 3", "{backup}");
    }
}

#[test]
fn a_gained_event_is_recovered_without_the_later_events_of_its_key() {
    let place = shop("lanes = 2");
    let gained = r#"{"sql":"INSERT INTO applied (n) VALUES (1)"}"#;
    place.good(&["enqueue", "--topic", "other", "--key", "k", "--type", "sql", "--payload", gained]);
    write(&place, &[("k", 2)]);
    run(&place);
    copy(&place, "copy.db", "backup.db");
    let config =
        std::fs::read_to_string(place.path("litepost.toml")).unwrap().replace("['applied']", "['applied', 'other']");
    for (lanes, n) in [("lanes = 2", 3), ("lanes = 3", 4)] {
        place.write("litepost.toml", config.replace("lanes = 2", lanes));
        write(&place, &[("k", n)]);
        run(&place);
    }
    assert_eq!(applied(&place), "2 1 3 4");
    copy(&place, "backup.db", "copy.db");
    assert_eq!(recover(&place, &[]), "2 1 3 4");
}

#[test]
fn the_given_position_may_follow_the_log() {
    let place = retried_after_the_backup();
    as_if_by_0_1_1(&place, &["copy.db", "backup.db"]);
    run(&place);
    copy(&place, "backup.db", "copy.db");
    assert_eq!(recover(&place, &["--to", "5"]), "1 4");
    assert!(place.good(&["where", "3"]).contains("possibly lost"));
}

#[test]
fn events_that_a_restored_outbox_has_skipped_as_applied_are_missed_when_they_are_lost() {
    for is_retried in [true, false] {
        let place = shop(WAITS);
        copy(&place, "copy.db", "empty.db");
        target(&place, "INSERT INTO bad VALUES (1)");
        write(&place, &[("b", 1), ("a", 2)]);
        run(&place);
        write(&place, if is_retried { &[] } else { &[("a", 3)] });
        place.good(&["backup", "--database", "shop.db", "outbox.db"]);
        if is_retried {
            target(&place, "DELETE FROM bad");
        }
        copy(&place, "copy.db", "backup.db");
        retry(&place);
        place.good(&["restore", "outbox.db", "--database", "shop.db", "--replace"]);
        retry(&place);
        assert_eq!(applied(&place), if is_retried { "2 1" } else { "2 3" });
        copy(&place, "backup.db", "copy.db");
        assert_stops(&place);
        assert!(place.bad(1, &["rewind", "shop.copy", "--lost"]).contains("--to SEQ"));
        if is_retried {
            for _ in 0..2 {
                assert_eq!(recover(&place, &["--to", "3"]), "2");
                copy(&place, "backup.db", "copy.db");
                assert_stops(&place);
            }
        } else {
            copy(&place, "empty.db", "copy.db");
            place.good(&["retry", "shop.copy"]);
            assert_eq!(recover(&place, &[]), "2 3 1");
        }
    }
}

#[test]
fn a_backup_that_a_recovery_has_superseded_is_not_taken_for_complete() {
    for is_retried_first in [true, false] {
        let place = shop(WAITS);
        write(&place, &[("b", 1)]);
        run(&place);
        copy(&place, "copy.db", "first.db");
        target(&place, "INSERT INTO bad VALUES (3)");
        write(&place, &[("b", 2), ("b", 3), ("a", 4)]);
        run(&place);
        target(&place, "DELETE FROM bad");
        copy(&place, "copy.db", "second.db");
        if is_retried_first {
            retry(&place);
        }
        for _ in 0..2 {
            copy(&place, "first.db", "copy.db");
            assert_eq!(recover(&place, &[]), "1 2 3 4");
        }
        copy(&place, "second.db", "copy.db");
        assert_stops(&place);
        assert!(place.bad(1, &["rewind", "shop.copy", "--lost"]).contains("an earlier recovery"));
        assert_eq!(recover(&place, &["--to", "5"]), "1 2 4");
        assert!(place.good(&["where", "3"]).contains("possibly lost"));
    }
}

#[test]
fn a_new_database_is_not_said_to_have_the_retries_of_the_old_one() {
    for (events, last) in [(&[("b", 2)][..], "1"), (&[("a", 1), ("b", 2)], "2")] {
        let place = shop(WAITS);
        copy(&place, "copy.db", "empty.db");
        target(&place, "INSERT INTO bad VALUES (2)");
        write(&place, events);
        run(&place);
        target(&place, "DELETE FROM bad");
        retry(&place);
        place.good(&["adopt", "--in-place"]);
        copy(&place, "empty.db", "copy.db");
        write(&place, &[("a", 3)]);
        run(&place);
        assert!(place.good(&["where", last]).contains("possibly lost"), "{events:?}");
    }
}

#[test]
fn an_outbox_that_is_restored_to_before_a_recovery_still_reports_the_loss() {
    for command in ["skip", "rewind"] {
        let place = restored();
        place.good(&["backup", "--database", "shop.db", "outbox.db"]);
        place.good(&[command, "shop.copy", "--lost"]);
        target(&place, "INSERT INTO bad VALUES (2), (5)");
        write(&place, &[("c", 6)]);
        run(&place);
        place.good(&["restore", "outbox.db", "--database", "shop.db", "--replace"]);
        place.litepost(&["run", "--until-idle"]);
        assert_eq!(applied(&place), "1 4 6");
        assert!(place.good(&["where", "2"]).contains("possibly lost"), "{command}");
    }
}
