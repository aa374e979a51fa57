//! A SQL destination whose ledger records an adoption that the outbox does not know.

use rusqlite::Connection;

use super::ledger::uncertain;
use crate::recovery::{applied, run, shop, target, write};
use crate::support::Place;

/// A backup in which event 1 is delivered and `pending` is not.
fn backed_up(keys: &str, pending: &[(&str, i64)]) -> Place {
    let place = shop(keys);
    write(&place, &[("a", 1)]);
    run(&place);
    write(&place, pending);
    place.good(&["backup", "--database", "shop.db", "backup.db"]);
    place
}

pub(super) fn restore_in_place(place: &Place) {
    let mut outbox = Connection::open(place.path("shop.db")).unwrap();
    outbox.restore("main", place.path("backup.db"), None::<fn(rusqlite::backup::Progress)>).unwrap();
}

/// Adopts a copy of the backup, and delivers the statement `n` from it. Returns its configuration.
fn deliver_from_clone(place: &Place, n: i64) -> &'static str {
    let config = std::fs::read_to_string(place.path("litepost.toml")).unwrap();
    place.write("clone.toml", config.replace("'shop.db'", "'clone.db'"));
    place.good(&["restore", "backup.db", "--database", "clone.db"]);
    write_to_clone(place, n);
    place.good(&["run", "--until-idle", "--config", "clone.toml"]);
    "clone.toml"
}

fn write_to_clone(place: &Place, n: i64) {
    let payload = format!(r#"{{"sql":"INSERT INTO applied (n) VALUES ({n})","args":[]}}"#);
    place.good(&["enqueue", "--database", "clone.db", "--topic", "applied", "--type", "sql", "--payload", &payload]);
}

#[track_caller]
fn stops_until_adopted(place: &Place, epoch: i64) {
    let before = applied(place);
    let verified = place.litepost(&["verify", "--remote"]);
    assert!(verified.says("an adoption that this outbox lacks"), "{verified:?}");
    assert!(place.litepost(&["run", "--until-idle"]).says("run `litepost adopt`"));
    assert_eq!(applied(place), before);
    // The adoption does not depend on the wording of the stop.
    let reworded = "UPDATE litepost_cursor SET state_error = 'stopped'";
    Connection::open(place.path("shop.db")).unwrap().execute_batch(reworded).unwrap();
    assert!(place.good(&["adopt"]).contains(&format!("was adopted as epoch {epoch}")));
    run(place);
    place.good(&["verify", "--remote"]);
}

#[test]
fn a_backup_that_is_restored_twice_gets_an_epoch_of_its_own() {
    let place = backed_up("", &[("a", 2)]);
    for n in [3, 4] {
        std::fs::remove_file(place.path("shop.db")).unwrap();
        place.good(&["restore", "backup.db", "--database", "shop.db"]);
        write(&place, &[("a", n)]);
        if n == 3 {
            run(&place);
        }
    }
    run(&place);
    assert_eq!((applied(&place), uncertain(&place)), ("1 2 3 4".into(), String::new()));
}

#[test]
fn an_idle_epoch_of_a_newer_backup_does_not_make_an_older_one_skip_events() {
    let place = backed_up("", &[]);
    write(&place, &[("a", 2)]);
    run(&place);
    place.good(&["adopt", "--in-place"]);
    run(&place);
    std::fs::remove_file(place.path("shop.db")).unwrap();
    place.good(&["restore", "backup.db", "--database", "shop.db"]);
    write(&place, &[("a", 3)]);
    run(&place);
    assert_eq!(applied(&place), "1 2 3");
}

#[test]
fn an_original_and_its_clone_both_continue_if_they_share_only_dead_letters() {
    let place = shop("retry = { max_attempts = 1 }");
    target(&place, "INSERT INTO bad VALUES (1)");
    write(&place, &[("a", 1), ("b", 2)]);
    run(&place);
    target(&place, "DELETE FROM bad");
    place.good(&["backup", "--database", "shop.db", "backup.db"]);
    let clone = deliver_from_clone(&place, 3);
    place.good(&["dead", "replay", "--destination", "shop.copy", "--config", clone]);
    place.good(&["run", "--until-idle", "--config", clone]);
    write(&place, &[("a", 4)]);
    place.good(&["dead", "replay", "--destination", "shop.copy"]);
    run(&place);
    place.good(&["verify", "--remote"]);
    assert_eq!((applied(&place), uncertain(&place)), ("2 3 1 4".into(), "4".into()));
}

mod system {
    use super::*;

    #[test]
    fn an_outbox_that_has_lost_its_adoptions_stops_until_it_is_adopted_once() {
        for (pending, expected) in [(&[("a", 2)][..], ("1 2 3 4", "")), (&[], ("1 3 4", ""))] {
            let place = backed_up("", pending);
            place.good(&["adopt", "--in-place"]);
            place.good(&["adopt", "--in-place"]);
            write(&place, &[("a", 3)]);
            run(&place);
            restore_in_place(&place);
            stops_until_adopted(&place, 4);
            write(&place, &[("a", 4)]);
            run(&place);
            assert_eq!((&*applied(&place), &*uncertain(&place)), expected);
        }
    }

    #[test]
    fn an_outbox_that_has_lost_an_adoption_by_version_0_1_1_stops() {
        let place = backed_up("", &[("a", 2)]);
        place.good(&["adopt", "--in-place"]);
        write(&place, &[("a", 3)]);
        run(&place);
        target(&place, "DELETE FROM litepost_ledger_event WHERE seq <= 0");
        restore_in_place(&place);
        stops_until_adopted(&place, 3);
        assert_eq!((applied(&place), uncertain(&place)), ("1 2 3".into(), String::new()));
    }

    #[test]
    fn an_original_stops_if_its_clone_may_have_applied_its_pending_events() {
        let place = backed_up("", &[("a", 2)]);
        let clone = deliver_from_clone(&place, 3);
        stops_until_adopted(&place, 3);
        write_to_clone(&place, 4);
        place.good(&["run", "--until-idle", "--config", clone]);
        assert_eq!((applied(&place), uncertain(&place)), ("1 2 3 4".into(), String::new()));
    }
}
