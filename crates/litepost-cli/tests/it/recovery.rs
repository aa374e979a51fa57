//! Going back, with targets that were restored, letters that were dealt with and lines that are held: nothing is lost, doubled or let
//! past its predecessor.

use rusqlite::Connection;

use crate::support::Place;

/// A target that refuses what stands in its table `bad`, and remembers the order.
pub(crate) fn shop(keys: &str) -> Place {
    let place = Place::new();
    configure(&place, keys);
    place.good(&["migrate", "--database", "shop.db"]);
    let target = "CREATE TABLE applied (at INTEGER PRIMARY KEY AUTOINCREMENT, n INTEGER); CREATE TABLE bad (n INTEGER);
        CREATE TRIGGER refuse BEFORE INSERT ON applied WHEN EXISTS (SELECT 1 FROM bad WHERE n = new.n)
        BEGIN SELECT raise(ABORT, 'refused'); END";
    Connection::open(place.path("copy.db")).unwrap().execute_batch(target).unwrap();
    place
}

pub(crate) fn configure(place: &Place, keys: &str) {
    let text = format!(
        "[app.shop]\ndatabase = 'shop.db'\nretain = '1h'\n[app.shop.db.copy]\ntype = 'sqlite'\ntables = ['applied']\n{keys}\n\
         connection = {{ path = 'copy.db' }}\n"
    );
    place.write("litepost.toml", text);
}

const ONCE: &str = "retry = { max_attempts = 1 }";
pub(crate) const HOLD: &str = "retry = { max_attempts = 1 }\non_dead = 'hold'";

/// Writes events, each its key and its number; without a key when that is empty.
pub(crate) fn write(place: &Place, events: &[(&str, i64)]) {
    for (key, n) in events {
        let payload = format!(r#"{{"sql":"INSERT INTO applied (n) VALUES (?)","args":[{n}]}}"#);
        let mut arguments =
            vec!["enqueue", "--database", "shop.db", "--topic", "applied", "--type", "sql", "--payload", &payload];
        if !key.is_empty() {
            arguments.extend(["--key", key]);
        }
        place.good(&arguments);
    }
}

pub(crate) fn run(place: &Place) {
    let ended = place.litepost(&["run", "--until-idle"]);
    assert!(!ended.stderr.contains("lost data"), "{ended:?}");
}

pub(crate) fn target(place: &Place, sql: &str) {
    Connection::open(place.path("copy.db")).unwrap().execute_batch(sql).unwrap();
}

/// The numbers in the order in which they were applied.
pub(crate) fn applied(place: &Place) -> String {
    let target = Connection::open(place.path("copy.db")).unwrap();
    let sql = "SELECT coalesce(group_concat(n, ' '), '') FROM (SELECT n FROM applied ORDER BY at)";
    target.query_row(sql, [], |row| row.get(0)).unwrap()
}

fn copy(place: &Place, from: &str, to: &str) {
    std::fs::copy(place.path(from), place.path(to)).unwrap();
}

fn letters(place: &Place) -> i64 {
    let sql = "SELECT count(*) FROM litepost_dead WHERE replayed_at IS NULL AND discarded_at IS NULL";
    Connection::open(place.path("shop.db")).unwrap().query_row(sql, [], |row| row.get(0)).unwrap()
}

#[test]
fn what_an_operator_took_out_and_what_is_held_stays_so_when_a_target_is_put_back() {
    let place = shop(HOLD);
    write(&place, &[("k", 1)]);
    run(&place);
    copy(&place, "copy.db", "backup.db");
    target(&place, "INSERT INTO bad VALUES (3)");
    write(&place, &[("s", 2), ("k", 3), ("j", 4), ("k", 5)]);
    place.good(&["skip", "shop.copy", "2"]);
    run(&place);
    assert_eq!((applied(&place).as_str(), letters(&place)), ("1 4", 2));
    copy(&place, "backup.db", "copy.db");
    place.good(&["rewind", "shop.copy", "--lost"]);
    run(&place);
    assert_eq!(
        (applied(&place).as_str(), letters(&place)),
        ("1 4", 2),
        "one was skipped, one is dead, one behind it held"
    );
    place.good(&["dead", "replay", "--destination", "shop.copy", "--key", "k", "--in-order"]);
    run(&place);
    assert_eq!(applied(&place), "1 4 3 5");
    place.good(&["verify", "--remote"]);
}

#[test]
fn a_line_that_is_held_stays_held_when_what_is_behind_it_is_wanted_again() {
    let place = shop(HOLD);
    target(&place, "INSERT INTO bad VALUES (1)");
    write(&place, &[("k", 1), ("j", 2), ("k", 3)]);
    run(&place);
    place.good(&["rewind", "shop.copy", "--to", "2", "--reapply"]);
    run(&place);
    assert_eq!((applied(&place).as_str(), letters(&place)), ("2 2", 1));
    place.good(&["verify"]);
    target(&place, "DELETE FROM bad");
    place.good(&["dead", "replay", "--destination", "shop.copy", "--key", "k", "--in-order"]);
    run(&place);
    assert_eq!(applied(&place), "2 2 1 3");
}

/// Events without a key are a line of their topic.
#[test]
fn a_letter_goes_back_into_its_own_line_and_none_of_its_topic() {
    let place = shop(&format!("{HOLD}\nlanes = 2"));
    target(&place, "INSERT INTO bad VALUES (1), (2)");
    write(&place, &[("", 1), ("b", 2), ("", 3), ("b", 4)]);
    run(&place);
    target(&place, "DELETE FROM bad");
    let settled = place.bad(1, &["skip", "shop.copy", "2"]);
    assert!(settled.contains("has already settled event 2"), "{settled}");
    place.good(&["dead", "replay", "--destination", "shop.copy", "--key", "b", "--in-order"]);
    run(&place);
    assert_eq!((applied(&place).as_str(), letters(&place)), ("2 4", 1));
    place.good(&["verify"]);
}

/// In strict order the topic is the line, whatever the keys are.
#[test]
fn a_replay_releases_the_topic_that_its_dead_letter_holds() {
    let place = shop(&format!("{HOLD}\nordering = 'strict'"));
    target(&place, "INSERT INTO bad VALUES (1)");
    write(&place, &[("k", 1), ("j", 2)]);
    run(&place);
    target(&place, "DELETE FROM bad");
    place.good(&["dead", "replay", "1"]);
    place.good(&["dead", "purge", "--older-than", "0s"]);
    run(&place);
    assert_eq!(applied(&place), "1 2");
}

#[test]
fn in_strict_order_a_letter_goes_back_before_everything_of_its_topic() {
    let place = shop(&format!("{HOLD}\nordering = 'strict'"));
    target(&place, "INSERT INTO bad VALUES (1)");
    write(&place, &[("k", 1), ("j", 2), ("k", 3)]);
    run(&place);
    target(&place, "DELETE FROM bad");
    place.good(&["dead", "replay", "--destination", "shop.copy", "--key", "k", "--in-order"]);
    run(&place);
    assert_eq!(applied(&place), "1 2 3");
}

#[test]
fn what_was_written_before_a_destination_began_is_nothing_that_it_lacks() {
    let place = shop("start = 'now'");
    write(&place, &[("a", 1), ("b", 2)]);
    copy(&place, "copy.db", "backup.db");
    run(&place);
    write(&place, &[("a", 3)]);
    run(&place);
    copy(&place, "backup.db", "copy.db");
    place.good(&["rewind", "shop.copy", "--lost"]);
    run(&place);
    assert_eq!(applied(&place), "3");
}

/// Delivered events leave the log, and a backup may be older than its oldest.
#[test]
fn what_a_target_lacks_and_the_log_has_no_more_is_told_and_the_rest_applied_when_that_is_wanted() {
    let place = shop(ONCE);
    run(&place);
    copy(&place, "copy.db", "backup.db");
    write(&place, &[("a", 1), ("b", 2), ("a", 3)]);
    run(&place);
    Connection::open(place.path("shop.db")).unwrap().execute("DELETE FROM litepost_outbox WHERE seq = 1", []).unwrap();
    copy(&place, "backup.db", "copy.db");
    let refused = place.bad(1, &["rewind", "shop.copy", "--lost"]);
    assert!(refused.contains("from 1 onward, but the oldest event in the log is 2"), "{refused}");
    place.good(&["rewind", "shop.copy", "--lost", "--to", "3"]);
    run(&place);
    assert_eq!(applied(&place), "3");
}

#[test]
fn a_letter_that_was_replayed_and_purged_is_applied_once_by_a_rewind() {
    let place = shop(&format!("{ONCE}\non_dead = 'continue'"));
    target(&place, "INSERT INTO bad VALUES (2)");
    write(&place, &[("a", 1), ("a", 2), ("b", 3)]);
    run(&place);
    target(&place, "DELETE FROM bad");
    place.good(&["dead", "replay", "1"]);
    run(&place);
    place.good(&["dead", "purge", "--older-than", "0s"]);
    target(&place, "DELETE FROM applied");
    place.good(&["rewind", "shop.copy", "--to", "1", "--reapply"]);
    run(&place);
    assert_eq!(applied(&place), "1 3 2");
    // Nobody took anything out of its line.
    let outbox = Connection::open(place.path("shop.db")).unwrap();
    let letters: i64 = outbox.query_row("SELECT count(*) FROM litepost_dead", [], |row| row.get(0)).unwrap();
    assert_eq!(letters, 0);
}

#[test]
fn a_hole_behind_an_event_that_waits_is_told_and_can_be_accepted() {
    let place = shop("retry = { first = '1h', cap = '1h' }");
    target(&place, "INSERT INTO bad VALUES (2)");
    write(&place, &[("a", 1), ("b", 2), ("c", 3), ("d", 4)]);
    run(&place);
    lose(&place, 3);
    write(&place, &[("e", 5)]);
    let stopped = place.litepost(&["run", "--until-idle"]);
    assert!(stopped.code != 0 && stopped.stderr.contains("event 3 is missing"), "{stopped:?}");
    assert!(place.good(&["skip", "shop.copy", "--hole"]).contains("events 3 to 3"));
    run(&place);
    assert_eq!(applied(&place), "1 3 4 5");
}

/// Deletes an event behind the back of the guard.
pub(crate) fn lose(place: &Place, seq: i64) {
    let outbox = Connection::open(place.path("shop.db")).unwrap();
    let guard: String = outbox
        .query_row("SELECT sql FROM sqlite_schema WHERE name = 'litepost_outbox_delete'", [], |row| row.get(0))
        .unwrap();
    outbox
        .execute_batch(&format!(
            "DROP TRIGGER litepost_outbox_delete; DELETE FROM litepost_outbox WHERE seq = {seq}; {guard}"
        ))
        .unwrap();
}

fn try_now(place: &Place) {
    Connection::open(place.path("shop.db"))
        .unwrap()
        .execute("UPDATE litepost_blocked SET next_attempt = 0", [])
        .unwrap();
}

#[test]
fn what_is_applied_again_and_refused_waits_before_its_successors() {
    let place = shop("retry = { first = '1h', cap = '1h' }");
    run(&place);
    copy(&place, "copy.db", "backup.db");
    target(&place, "INSERT INTO bad VALUES (2)");
    write(&place, &[("k", 1), ("k", 2), ("k", 3)]);
    run(&place);
    assert_eq!(applied(&place), "1");
    copy(&place, "backup.db", "copy.db");
    target(&place, "INSERT INTO bad VALUES (1)");
    place.good(&["rewind", "shop.copy", "--lost"]);
    run(&place);
    assert_eq!(applied(&place), "");
    target(&place, "DELETE FROM bad");
    try_now(&place);
    run(&place);
    assert_eq!(applied(&place), "1 2 3");
    place.good(&["verify", "--remote"]);
}

#[test]
fn a_dead_letter_is_delivered_by_its_replay_alone() {
    let place = shop(HOLD);
    run(&place);
    copy(&place, "copy.db", "backup.db");
    target(&place, "INSERT INTO bad VALUES (2)");
    write(&place, &[("k", 1), ("k", 2), ("k", 3)]);
    run(&place);
    copy(&place, "backup.db", "copy.db");
    target(&place, "INSERT INTO bad VALUES (1)");
    place.good(&["rewind", "shop.copy", "--lost"]);
    run(&place);
    target(&place, "DELETE FROM bad");
    place.good(&["resume", "shop.copy", "--key", "k"]);
    run(&place);
    assert_eq!((applied(&place).as_str(), letters(&place)), ("3", 2));
    place.good(&["verify", "--remote"]);
    place.good(&["dead", "replay", "--all", "--out-of-order"]);
    run(&place);
    assert_eq!(applied(&place), "3 1 2");
}

#[test]
fn a_line_that_is_resumed_waits_for_what_is_applied_again_before_it() {
    let place = shop("batch_size = 1");
    run(&place);
    copy(&place, "copy.db", "backup.db");
    write(&place, &[("x", 1), ("x", 2), ("x", 3), ("k", 4)]);
    run(&place);
    place.good(&["pause", "shop.copy", "--key", "k"]);
    write(&place, &[("k", 5)]);
    run(&place);
    copy(&place, "backup.db", "copy.db");
    place.good(&["rewind", "shop.copy", "--lost"]);
    place.good(&["resume", "shop.copy", "--key", "k"]);
    run(&place);
    assert_eq!(applied(&place), "1 2 3 4 5");
}

#[test]
fn what_stands_alone_is_held_behind_nothing() {
    let place = shop(&format!("{HOLD}\nordering = 'none'"));
    target(&place, "INSERT INTO bad VALUES (1)");
    write(&place, &[("k", 1), ("j", 2)]);
    run(&place);
    let held = "SELECT count(*) FROM litepost_blocked";
    let held: i64 = Connection::open(place.path("shop.db")).unwrap().query_row(held, [], |row| row.get(0)).unwrap();
    assert_eq!((applied(&place).as_str(), letters(&place), held), ("2", 1, 0));
}

#[test]
fn a_target_may_remember_splits_that_are_long_forgotten() {
    let place = shop("");
    write(&place, &[("a", 1)]);
    run(&place);
    place.good(&["rewind", "shop.copy", "--to", "1", "--reapply"]);
    write(&place, &[("a", 2)]);
    run(&place);
    copy(&place, "copy.db", "backup.db");
    configure(&place, "lanes = 2");
    write(&place, &[("a", 3), ("a", 4)]);
    run(&place);
    copy(&place, "backup.db", "copy.db");
    place.good(&["rewind", "shop.copy", "--lost"]);
    run(&place);
    assert_eq!(applied(&place), "1 1 2 3 4");
}

/// What its rows mean is not known any more.
#[test]
fn a_target_that_remembers_nothing_but_a_forgotten_split_is_not_guessed_at() {
    let place = shop("");
    write(&place, &[("a", 1)]);
    run(&place);
    copy(&place, "copy.db", "backup.db");
    configure(&place, "lanes = 2");
    write(&place, &[("a", 2), ("b", 3)]);
    run(&place);
    copy(&place, "backup.db", "copy.db");
    Connection::open(place.path("shop.db")).unwrap().execute("DELETE FROM litepost_split", []).unwrap();
    let refused = place.bad(1, &["rewind", "shop.copy", "--lost"]);
    assert!(refused.contains("was restored from a backup older than its current lane assignment"), "{refused}");
    assert!(refused.contains("--to SEQ --reapply"), "{refused}");
}

#[test]
fn a_letter_that_was_discarded_is_delivered_by_a_rewind_and_not_lost_on_the_way() {
    let place = shop(ONCE);
    target(&place, "INSERT INTO bad VALUES (2)");
    write(&place, &[("k", 1), ("k", 2), ("k", 3)]);
    run(&place);
    place.good(&["dead", "discard", "--all"]);
    target(&place, "DELETE FROM applied");
    configure(&place, "retry = { first = '1h', cap = '1h' }");
    place.good(&["rewind", "shop.copy", "--to", "1", "--reapply"]);
    run(&place);
    run(&place);
    target(&place, "DELETE FROM bad");
    try_now(&place);
    run(&place);
    assert_eq!(applied(&place), "1 2 3");
    place.good(&["verify"]);
}

#[test]
fn what_was_held_when_its_target_was_backed_up_is_still_delivered_after_it_was_put_back() {
    let place = shop(HOLD);
    target(&place, "INSERT INTO bad VALUES (1)");
    write(&place, &[("a", 1), ("a", 2), ("b", 3)]);
    run(&place);
    copy(&place, "copy.db", "backup.db");
    write(&place, &[("b", 4)]);
    run(&place);
    copy(&place, "backup.db", "copy.db");
    place.good(&["rewind", "shop.copy", "--lost"]);
    run(&place);
    assert_eq!(applied(&place), "3 4");
    target(&place, "DELETE FROM bad");
    place.good(&["dead", "replay", "--destination", "shop.copy", "--key", "a", "--in-order"]);
    run(&place);
    assert_eq!(applied(&place), "3 4 1 2");
}

#[test]
fn a_restore_delivers_the_events_of_a_table_that_was_dropped_from_the_filter_after_the_backup() {
    let place = shop("");
    let only_applied = std::fs::read_to_string(place.path("litepost.toml")).unwrap();
    let both = only_applied.replace("['applied']", "['applied', 'other']");
    place.write("litepost.toml", both.clone());
    run(&place);
    write(&place, &[("a", 1)]);
    let payload = r#"{"sql":"INSERT INTO applied (n) VALUES (2)","args":[]}"#;
    place.good(&["enqueue", "--database", "shop.db", "--topic", "other", "--type", "sql", "--payload", payload]);
    write(&place, &[("a", 3)]);
    place.good(&["backup", "--database", "shop.db", "backup.db"]);
    place.write("litepost.toml", only_applied);
    run(&place);
    assert_eq!(applied(&place), "1 3");

    place.good(&["restore", "backup.db", "--database", "shop.db", "--replace"]);
    place.write("litepost.toml", both);
    run(&place);
    assert_eq!(applied(&place), "1 3 2");
}

mod system {
    use super::*;

    #[test]
    fn what_waits_when_its_target_is_put_back_goes_on_waiting_and_is_applied_once() {
        let waits = "retry = { first = '1h', cap = '1h' }";
        let place = shop(waits);
        target(&place, "INSERT INTO bad VALUES (2)");
        write(&place, &[("a", 1), ("b", 2), ("c", 3)]);
        run(&place);
        copy(&place, "copy.db", "backup.db");
        configure(&place, &format!("{waits}\nlanes = 2"));
        write(&place, &[("a", 4), ("c", 5), ("b", 6)]);
        run(&place);
        assert_eq!(applied(&place), "1 3 4 5");
        copy(&place, "backup.db", "copy.db");
        target(&place, "DELETE FROM bad");
        place.good(&["rewind", "shop.copy", "--lost"]);
        run(&place);
        place.good(&["verify", "--remote"]);
        assert_eq!(applied(&place), "1 3 4 5");
        Connection::open(place.path("shop.db"))
            .unwrap()
            .execute("UPDATE litepost_blocked SET next_attempt = 0", [])
            .unwrap();
        run(&place);
        assert_eq!(applied(&place), "1 3 4 5 2 6");
        place.good(&["verify", "--remote"]);
    }

    #[test]
    fn an_older_backup_is_noticed_behind_another_one() {
        let place = shop(ONCE);
        for (n, backup) in [(1, "old.db"), (2, "new.db"), (3, "now.db")] {
            write(&place, &[("a", n)]);
            run(&place);
            copy(&place, "copy.db", backup);
        }
        copy(&place, "new.db", "copy.db");
        place.good(&["rewind", "shop.copy", "--lost"]);
        copy(&place, "old.db", "copy.db");
        assert!(place.litepost(&["run", "--until-idle"]).stderr.contains("has lost data"));
        place.good(&["rewind", "shop.copy", "--lost"]);
        run(&place);
        assert_eq!(applied(&place), "1 2 3");
    }

    #[test]
    fn several_that_are_applied_again_and_refused_keep_their_order_before_a_resumed_line() {
        let place = shop("retry = { first = '1h', cap = '1h' }");
        run(&place);
        copy(&place, "copy.db", "backup.db");
        write(&place, &[("k", 1), ("k", 2), ("k", 3)]);
        run(&place);
        place.good(&["pause", "shop.copy", "--key", "k"]);
        write(&place, &[("k", 4)]);
        run(&place);
        copy(&place, "backup.db", "copy.db");
        target(&place, "INSERT INTO bad VALUES (1)");
        place.good(&["rewind", "shop.copy", "--lost"]);
        place.good(&["resume", "shop.copy", "--key", "k"]);
        run(&place);
        assert_eq!(applied(&place), "");
        target(&place, "DELETE FROM bad");
        try_now(&place);
        run(&place);
        assert_eq!(applied(&place), "1 2 3 4");
        place.good(&["verify", "--remote"]);
    }
}
