//! A restored SQL destination has lost events that were applied out of log order. It stops, and gets each of them once.

use litepost_testkit::until;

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
    assert!(place.bad(1, &["rewind", "shop.copy", "--lost"]).contains("--to SEQ"));
    assert_eq!(recover(&place, &["--to", "5"]), "1 4 5");
}

#[test]
fn an_idle_relay_notices_the_loss() {
    let place = retried_after_the_backup();
    let token = || column(&place.path("copy.db"), "SELECT token FROM litepost_ledger");
    let before = token();
    let _relay = Daemon::start(&place, &["--admin", "127.0.0.1:0"], &[], None);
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
    crate::moved::crash(&place);
    configure(&place, "lanes = 2");
    place.good(&["run", "--until-idle"]);
    assert_eq!(applied(&place), "2 1");
    copy(&place, "backup.db", "copy.db");
    assert_eq!(recover(&place, &[]), "2 1");
}
