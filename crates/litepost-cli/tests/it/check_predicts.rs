//! `litepost check --connect` exits with 1, and says why, whenever `litepost run` would deliver nothing.

use std::os::unix::fs::PermissionsExt;

use rusqlite::Connection;

use crate::recovery::{applied, configure, run, shop, target, write};
use crate::support::Place;

/// Two events are delivered, one is pending, and the check passes.
fn delivering() -> Place {
    let place = shop("");
    write(&place, &[("a", 1), ("b", 2)]);
    run(&place);
    write(&place, &[("c", 3)]);
    place.good(&["check", "--connect"]);
    place
}

fn outbox(place: &Place, sql: &str) {
    Connection::open(place.path("shop.db")).unwrap().execute_batch(sql).unwrap();
}

/// Deletes events as somebody would who goes around the trigger.
fn delete(place: &Place, which: &str) {
    let connection = Connection::open(place.path("shop.db")).unwrap();
    let sql = "SELECT sql FROM sqlite_schema WHERE name = 'litepost_outbox_delete'";
    let trigger: String = connection.query_row(sql, [], |row| row.get(0)).unwrap();
    let script = format!("DROP TRIGGER litepost_outbox_delete; DELETE FROM litepost_outbox WHERE {which}; {trigger}");
    connection.execute_batch(&script).unwrap();
}

#[track_caller]
fn assert_both_fail(place: &Place, why: &str) {
    let check = place.litepost(&["check", "--connect"]);
    let says_why = check.stdout.lines().any(|line| line.contains("broken: ") && line.contains(why));
    assert!(check.code == 1 && says_why, "{why}: {check:#?}");
    let before = applied(place);
    let run = place.litepost(&["run", "--until-idle", "--timeout", "3"]);
    assert_ne!(run.code, 0, "{why}: {run:#?}");
    assert_eq!(applied(place), before, "{why}");
}

#[track_caller]
fn assert_both_pass(place: &Place) {
    place.good(&["check", "--connect"]);
    place.good(&["run", "--until-idle"]);
    place.good(&["check", "--connect"]);
}

#[test]
fn a_copied_database() {
    let place = delivering();
    place.good(&["backup", "--database", "shop.db", "backup.db"]);
    for name in ["shop.db-wal", "shop.db-shm"] {
        let _ = std::fs::remove_file(place.path(name));
    }
    std::fs::rename(place.path("backup.db"), place.path("shop.db")).unwrap();
    assert_both_fail(&place, "copy");
    place.good(&["adopt", "--database", "shop.db"]);
    assert_both_pass(&place);
}

#[test]
fn a_gap_in_the_log_until_it_is_accepted() {
    let place = delivering();
    write(&place, &[("d", 4)]);
    delete(&place, "seq = 3");
    assert_both_fail(&place, "events 3 to 3 are missing");
    place.good(&["skip", "shop.copy", "--hole"]);
    assert_both_pass(&place);
}

#[test]
fn a_log_that_ends_before_its_cursor() {
    let place = delivering();
    delete(&place, "seq > 1");
    assert_both_fail(&place, "has settled event 2, but the log ends at 1");
}

#[test]
fn a_target_may_be_created_unless_it_has_confirmed_events() {
    for (place, code) in [(shop(""), 0), (delivering(), 1)] {
        let config = std::fs::read_to_string(place.path("litepost.toml")).unwrap();
        place.write("litepost.toml", config.replace("'copy.db'", "'new.db', create = true"));
        let check = place.litepost(&["check", "--connect"]);
        assert_eq!(check.code, code, "{check:#?}");
    }
}

#[test]
fn a_paused_destination() {
    let place = delivering();
    place.good(&["pause", "shop.copy"]);
    assert_both_fail(&place, "shop.copy is paused");
}

#[test]
fn a_database_that_is_missing_or_has_no_tables_and_a_configuration_without_destinations() {
    let place = shop("");
    std::fs::remove_file(place.path("shop.db")).unwrap();
    assert_both_fail(&place, "shop.db");
    outbox(&place, "CREATE TABLE orders (id)");
    assert_both_fail(&place, "litepost");
    place.good(&["check"]);
    place.good(&["migrate"]);
    place.write("litepost.toml", "[app.shop]\ndatabase = 'shop.db'\n");
    assert_both_fail(&place, "no destination");
}

#[test]
fn a_database_that_cannot_be_written() {
    let place = delivering();
    std::fs::set_permissions(place.path("shop.db"), PermissionsExt::from_mode(0o444)).unwrap();
    let answer = place.unprivileged(&["check", "--connect"]);
    assert!(answer.code == 1 && answer.stdout.contains("shop.db cannot be written"), "{answer:#?}");
}

mod system {
    use super::*;

    #[test]
    fn a_redis_that_has_lost_confirmed_events() {
        let (place, server) = (Place::new(), litepost_testkit::servers::Redis::start());
        let sink = format!("type = 'redis'\nconnection = {{ url = '{}', stream = 'orders' }}", server.url());
        place.write("litepost.toml", format!("[app.shop]\ndatabase = 'shop.db'\n[app.shop.sink.bus]\n{sink}\n"));
        place.good(&["migrate"]);
        let enqueue = ["enqueue", "--topic", "orders", "--payload", "{}"];
        place.good(&enqueue);
        assert_both_pass(&place);
        server.cli(&["FLUSHALL"]);
        place.good(&enqueue);
        let check = place.litepost(&["check", "--connect"]);
        assert!(check.code == 1 && check.stdout.contains("the server has lost data"), "{check:#?}");
        place.bad(1, &["run", "--until-idle", "--timeout", "3"]);
        assert_eq!(server.cli(&["EXISTS", "orders"]), "0");
    }

    #[test]
    fn a_ledger_that_disagrees_with_the_file() {
        for (change, why) in [
            ("UPDATE litepost_ledger SET seq = 9", "has applied event 9"),
            ("UPDATE litepost_ledger SET last_hash = 'other'", "a different event"),
            ("DELETE FROM litepost_ledger", "its ledger is at 0"),
            ("UPDATE litepost_ledger SET lanes = 4", "written with lanes = 4"),
            ("INSERT INTO litepost_ledger SELECT * FROM later", "a newer lane assignment"),
        ] {
            let place = delivering();
            target(&place, "CREATE TABLE later AS SELECT * FROM litepost_ledger; UPDATE later SET generation = 5");
            target(&place, change);
            assert_both_fail(&place, why);
        }
    }

    #[test]
    fn a_change_of_lanes_is_no_obstacle_and_one_of_ordering_is_while_keys_are_blocked() {
        let place = delivering();
        for keys in ["lanes = 3", "priority = ['urgent']", ""] {
            configure(&place, keys);
            assert_both_pass(&place);
        }
        place.good(&["pause", "shop.copy", "--key", "d"]);
        write(&place, &[("d", 4)]);
        run(&place);
        write(&place, &[("e", 5)]);
        configure(&place, "ordering = 'strict'");
        assert_both_fail(&place, "are blocked by a failed or paused event");
    }
}
