//! A table moves between SQL destinations, also after a crash: each statement is applied once per database.

use litepost_testkit::until;

use crate::aside::{outbox, repair, route, settle, write};
use crate::daemon::Daemon;
use crate::recovery::{applied, run, shop, target};
use crate::support::{Place, column};

const KEYS: &str = "retain = '1h'\nretry = { first = '1h', cap = '1h' }";

/// `shop.copy` takes the tables `a` and `b`.
fn before(keys: &str) -> Place {
    let place = shop("");
    route(&place, keys, &["a", "b"]);
    place
}

/// `shop.copy` keeps `a`, and `shop.second` takes `b` into `database`.
fn move_b(place: &Place, keys: &str, database: &str) {
    route(place, keys, &["a"]);
    let text = std::fs::read_to_string(place.path("litepost.toml")).unwrap();
    let second = format!("[app.shop.db.second]\ntype = 'sqlite'\ntables = ['b']\nconnection.path = '{database}'\n");
    place.write("litepost.toml", text + &second);
}

fn numbers(place: &Place, database: &str) -> Vec<i64> {
    column(&place.path(database), "SELECT n FROM applied ORDER BY n")
}

fn copy(place: &Place, from: &str, to: &str) {
    std::fs::copy(place.path(from), place.path(to)).unwrap();
}

/// Kills a relay after its first batch is committed and before its cursor is saved.
#[cfg(feature = "failpoints")]
fn crash(place: &Place) {
    let ended =
        place.command(&["run", "--until-idle"]).env("LITEPOST_FAILPOINT", "deliver.after=abort").output().unwrap();
    assert_eq!(ended.status.code(), None, "{ended:?}");
}

#[test]
fn the_same_database_gets_only_the_events_that_were_pending() {
    for keys in [KEYS.to_owned(), format!("{KEYS}\nlanes = 3")] {
        let place = before(&keys);
        target(&place, "INSERT INTO bad VALUES (3)");
        write(&place, &[("b", "k", 1), ("a", "k", 2), ("b", "j", 3), ("b", "k", 4), ("b", "j", 5), ("a", "i", 6)]);
        settle(&place);
        write(&place, &[("b", "k", 7), ("a", "k", 8)]);
        repair(&place);
        move_b(&place, &keys, "copy.db");
        for _ in 0..2 {
            settle(&place);
            assert_eq!(numbers(&place, "copy.db"), [1, 2, 3, 4, 5, 6, 7, 8], "{keys}");
        }
        place.good(&["rewind", "shop.second", "--to", "7", "--reapply"]);
        settle(&place);
        assert_eq!(numbers(&place, "copy.db"), [1, 2, 3, 4, 5, 6, 7, 7, 8], "{keys}");
    }
}

#[test]
fn another_database_gets_what_it_lacks() {
    for database in ["empty.db", "older.db"] {
        let place = before(KEYS);
        copy(&place, "copy.db", "empty.db");
        write(&place, &[("b", "k", 1)]);
        settle(&place);
        copy(&place, "copy.db", "older.db");
        write(&place, &[("b", "k", 2), ("a", "k", 3)]);
        settle(&place);
        move_b(&place, KEYS, database);
        settle(&place);
        assert_eq!((numbers(&place, database), applied(&place)), (vec![1, 2], "1 2 3".into()), "{database}");
    }
}

#[test]
fn a_reload_moves_a_table_while_events_arrive() {
    let place = before(KEYS);
    let _relay = Daemon::start(&place, &["--admin", "127.0.0.1:0"], &[], None);
    write(&place, &[("b", "k", 0)]);
    until("the first is applied", || applied(&place) == "0");
    move_b(&place, KEYS, "copy.db");
    std::thread::scope(|scope| {
        scope.spawn(|| (1..200).for_each(|n| write(&place, &[("b", "k", n)])));
        place.good(&["reload"]);
    });
    let cursor = "SELECT coalesce(min(acked), 0) FROM litepost_cursor WHERE destination = 'shop.second'";
    until("all are settled", || column(&place.path("shop.db"), cursor) == [200]);
    assert_eq!(numbers(&place, "copy.db"), (0..200).collect::<Vec<i64>>());
}

/// Earlier versions recorded no routing history. The counters show whether a topic was taken up to the cursor.
#[test]
fn a_table_moves_in_the_first_run_after_an_upgrade() {
    let place = before(KEYS);
    write(&place, &[("b", "k", 1), ("a", "k", 2), ("b", "k", 3)]);
    run(&place);
    outbox(&place).execute("DELETE FROM litepost_meta WHERE name GLOB 'route*'", []).unwrap();
    write(&place, &[("b", "k", 4)]);
    move_b(&place, KEYS, "copy.db");
    settle(&place);
    assert_eq!(applied(&place), "1 2 3 4");
    assert_eq!(column(&place.path("shop.db"), "SELECT count(*) FROM litepost_unrouted"), [0]);
}

#[test]
fn a_database_restored_to_before_the_move_gets_the_lost_events() {
    let place = before(KEYS);
    write(&place, &[("b", "k", 1)]);
    settle(&place);
    copy(&place, "copy.db", "backup.db");
    write(&place, &[("b", "k", 2), ("a", "k", 3)]);
    settle(&place);
    move_b(&place, KEYS, "copy.db");
    write(&place, &[("b", "k", 4)]);
    settle(&place);
    copy(&place, "backup.db", "copy.db");
    for destination in ["shop.copy", "shop.second"] {
        place.good(&["rewind", destination, "--lost"]);
    }
    settle(&place);
    assert_eq!(numbers(&place, "copy.db"), [1, 2, 3, 4]);
}

#[test]
#[cfg(feature = "failpoints")]
fn a_table_moves_after_a_crash() {
    let place = before(KEYS);
    write(&place, &[("b", "k", 1), ("a", "k", 2), ("b", "k", 3)]);
    crash(&place);
    assert_eq!(applied(&place), "1 2 3");
    write(&place, &[("b", "k", 4), ("a", "k", 5)]);
    move_b(&place, KEYS, "copy.db");
    settle(&place);
    assert_eq!(numbers(&place, "copy.db"), [1, 2, 3, 4, 5]);
}

/// Queueing the unrouted event at once would put the applied one into a blocked line, where the watermark does not count.
#[test]
#[cfg(feature = "failpoints")]
fn a_table_added_after_a_crash_repeats_nothing() {
    let place = shop("");
    route(&place, KEYS, &["a"]);
    write(&place, &[("b", "k", 1), ("a", "k", 2)]);
    settle(&place);
    write(&place, &[("a", "k", 3)]);
    crash(&place);
    assert_eq!(applied(&place), "2 3");
    route(&place, KEYS, &["a", "b"]);
    settle(&place);
    settle(&place);
    assert_eq!(applied(&place), "2 3 1");
}

/// The ledger's watermark has passed events that the old filter did not take.
#[test]
#[cfg(feature = "failpoints")]
fn a_table_added_after_a_crash_loses_nothing() {
    let place = shop("");
    route(&place, KEYS, &["a"]);
    write(&place, &[("a", "k", 1), ("b", "k", 2), ("a", "k", 3)]);
    crash(&place);
    assert_eq!(applied(&place), "1 3");
    route(&place, KEYS, &["a", "b"]);
    settle(&place);
    settle(&place);
    assert_eq!(applied(&place), "1 3 2");
}
