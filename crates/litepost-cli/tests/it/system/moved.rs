//! A table moves between SQL destinations, also after a crash: each statement is applied once per database.

use litepost_testkit::until;

use crate::aside::{outbox, repair, route, settle, write};
use crate::daemon::Daemon;
use crate::recovery::{applied, run, shop, target};
use crate::support::{Place, column};

pub(crate) const KEYS: &str = "retain = '1h'\nretry = { first = '1h', cap = '1h' }";

/// `shop.copy` takes the tables `a` and `b`.
pub(crate) fn before(keys: &str) -> Place {
    let place = shop("");
    route(&place, keys, &["a", "b"]);
    place
}

/// `shop.copy` keeps `a`, and `shop.second` takes `b` into `database`.
pub(crate) fn move_b(place: &Place, keys: &str, database: &str) {
    route(place, keys, &["a"]);
    let text = std::fs::read_to_string(place.path("litepost.toml")).unwrap();
    let second = format!("[app.shop.db.second]\ntype = 'sqlite'\ntables = ['b']\nconnection.path = '{database}'\n");
    place.write("litepost.toml", text + &second);
}

pub(crate) fn numbers(place: &Place, database: &str) -> Vec<i64> {
    column(&place.path(database), "SELECT n FROM applied ORDER BY n")
}

fn copy(place: &Place, from: &str, to: &str) {
    std::fs::copy(place.path(from), place.path(to)).unwrap();
}

/// Kills a relay after its first batch is committed and before its cursor is saved.
#[cfg(feature = "failpoints")]
pub(crate) fn crash(place: &Place) {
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
    assert_eq!(applied(&place), "1 3 2");
}

#[cfg(feature = "failpoints")]
fn edit(place: &Place, from: &str, to: &str) {
    let text = std::fs::read_to_string(place.path("litepost.toml")).unwrap();
    assert!(text.contains(from), "{text}");
    place.write("litepost.toml", text.replace(from, to));
}

/// A crash leaves `b` unrouted between two delivered events of `a`; then `b` is added.
#[cfg(feature = "failpoints")]
fn add_a_topic_after_a_crash(sink: &str) -> Place {
    let place = shop("");
    let text = format!("[app.shop]\ndatabase = 'shop.db'\n[app.shop.sink.out]\ntopics = ['a']\n{sink}\n");
    place.write("litepost.toml", text);
    for (topic, n) in [("a", "1"), ("b", "2"), ("a", "3")] {
        place.good(&["enqueue", "--database", "shop.db", "--topic", topic, "--key", "k", "--payload", n]);
    }
    crash(&place);
    edit(&place, "['a']", "['a', 'b']");
    for _ in 0..2 {
        place.good(&["run", "--until-idle"]);
    }
    place.good(&["verify"]);
    place
}

#[test]
#[cfg(feature = "failpoints")]
fn a_file_gets_a_topic_added_after_a_crash() {
    let place = add_a_topic_after_a_crash("type = 'file'\nconnection.path = 'out.jsonl'");
    let lines = std::fs::read_to_string(place.path("out.jsonl")).unwrap();
    let topic = |line| serde_json::from_str::<serde_json::Value>(line).unwrap()["topic"].clone();
    assert_eq!(lines.lines().map(topic).collect::<Vec<_>>(), ["a", "a", "b"]);
}

#[test]
#[cfg(feature = "failpoints")]
fn restarts_while_the_ledger_is_unreachable_lose_and_repeat_nothing() {
    let place = shop("");
    route(&place, KEYS, &["a"]);
    write(&place, &[("a", "k", 1), ("b", "k", 2), ("a", "k", 3)]);
    crash(&place);
    route(&place, KEYS, &["a", "b"]);
    std::fs::create_dir(place.path("folder.db")).unwrap();
    edit(&place, "copy.db", "folder.db");
    for _ in 0..2 {
        assert_ne!(place.litepost(&["run", "--until-idle"]).code, 0);
    }
    edit(&place, "folder.db", "copy.db");
    settle(&place);
    settle(&place);
    assert_eq!(applied(&place), "1 3 2");
}

#[test]
#[cfg(feature = "failpoints")]
fn lanes_and_tables_change_together_after_a_crash() {
    for (from, to) in [(1, 3), (3, 2)] {
        let place = before(&format!("{KEYS}\nlanes = {from}"));
        let events: Vec<_> = (0..24).map(|n| (["a", "b", "c"][n % 3], format!("k{}", n % 8), n)).collect();
        for (topic, key, n) in &events {
            write(&place, &[(*topic, key.as_str(), i64::try_from(*n).unwrap())]);
        }
        crash(&place);
        move_b(&place, &format!("{KEYS}\nlanes = {to}"), "copy.db");
        edit(&place, r#"["a"]"#, r#"["a", "c"]"#);
        settle(&place);
        settle(&place);
        assert_eq!(numbers(&place, "copy.db"), (0..24).collect::<Vec<i64>>(), "{from} to {to} lanes");
    }
}

/// `shop.copy` takes `a` and is paused, while `shop.second` takes `b` into the same database.
fn lagging() -> Place {
    let place = shop("");
    move_b(&place, KEYS, "copy.db");
    write(&place, &[("a", "k", 1), ("b", "k", 2)]);
    settle(&place);
    place.good(&["pause", "shop.copy"]);
    target(&place, "INSERT INTO bad VALUES (4)");
    write(&place, &[("b", "k", 3), ("b", "j", 4), ("a", "k", 5), ("b", "k", 6)]);
    run(&place);
    assert_eq!(numbers(&place, "copy.db"), [1, 2, 3, 6]);
    place
}

/// Gives `b` to `shop.copy`, removes `shop.second`, runs `command`, and expects each statement once.
fn merge(place: &Place, command: &[&str], last: i64) {
    target(place, "DELETE FROM bad");
    write(place, &[("b", "k", last)]);
    route(place, KEYS, &["a", "b"]);
    place.good(command);
    place.good(&["resume", "shop.copy"]);
    place.good(&["run", "--until-idle"]);
    assert_eq!(numbers(place, "copy.db"), (1..=last).collect::<Vec<i64>>(), "{command:?}");
}

#[test]
fn a_lagging_destination_takes_the_table_of_a_removed_one() {
    merge(&lagging(), &["verify"], 7);
    merge(&lagging(), &["forget", "shop.second", "--reapply"], 7);

    let upgraded = lagging();
    outbox(&upgraded).execute("DELETE FROM litepost_meta WHERE name GLOB 'route*'", []).unwrap();
    merge(&upgraded, &["verify"], 7);
}

#[test]
#[cfg(feature = "failpoints")]
fn a_lagging_destination_takes_the_table_of_one_removed_after_a_crash() {
    let place = lagging();
    write(&place, &[("b", "j", 7), ("b", "k", 8)]);
    crash(&place);
    assert_eq!(numbers(&place, "copy.db"), [1, 2, 3, 6, 8]);
    merge(&place, &["verify"], 9);
}

#[test]
#[cfg(feature = "failpoints")]
fn a_table_removed_after_a_crash_and_an_upgrade_repeats_nothing() {
    let place = before(KEYS);
    write(&place, &[("b", "k", 1), ("a", "k", 2)]);
    run(&place);
    write(&place, &[("a", "k", 3), ("b", "k", 4)]);
    crash(&place);
    outbox(&place).execute("DELETE FROM litepost_meta WHERE name GLOB 'route*'", []).unwrap();
    move_b(&place, KEYS, "copy.db");
    settle(&place);
    settle(&place);
    assert_eq!(applied(&place), "1 2 3 4");
}

#[test]
fn a_destination_that_is_ahead_takes_the_backlog_of_a_removed_one() {
    for (lanes, forget) in [(1, false), (3, false), (1, true)] {
        let (place, keys) = (shop(""), format!("{KEYS}\nlanes = {lanes}"));
        move_b(&place, &keys, "copy.db");
        target(&place, "INSERT INTO bad VALUES (2)");
        write(&place, &[("b", "k", 1), ("b", "k", 2), ("b", "j", 3)]);
        run(&place);
        place.good(&["pause", "shop.second"]);
        write(&place, &[("b", "k", 4), ("a", "k", 5), ("b", "j", 6)]);
        run(&place);
        assert_eq!(numbers(&place, "copy.db"), [1, 3, 5]);
        target(&place, "DELETE FROM bad");
        write(&place, &[("b", "k", 7)]);
        route(&place, &keys, &["a", "b"]);
        if forget {
            place.good(&["forget", "shop.second", "--reapply"]);
        }
        place.good(&["run", "--until-idle"]);
        let of_key = column(&place.path("copy.db"), "SELECT n FROM applied WHERE n IN (1, 2, 4, 7) ORDER BY at");
        assert_eq!(of_key, [1, 2, 4, 7], "{lanes} lanes, forget: {forget}");
        if !forget {
            place.good(&["forget", "shop.second"]);
        }
        settle(&place);
        assert_eq!(numbers(&place, "copy.db"), [1, 2, 3, 4, 5, 6, 7], "{lanes} lanes, forget: {forget}");
        assert_eq!(column(&place.path("shop.db"), "SELECT count(*) FROM litepost_unrouted WHERE NOT taken"), [0]);
    }
}

#[test]
fn a_table_with_its_own_file_moves_to_another_destination() {
    let place = shop("");
    let configure = |one: &str, two: &str| {
        let sqlite = "type = 'sqlite'\nconnection.path = 'copy.db'";
        let text = format!(
            "[app.shop]\ndb_dir = 'data'\n[app.shop.db.one]\n{sqlite}\ntables = {one}\n\
             [app.shop.db.two]\n{sqlite}\ntables = {two}\n"
        );
        place.write("litepost.toml", text);
    };
    let enqueue = |table: &str, n: i64| {
        let file = format!("data/{table}.db");
        let payload = format!(r#"{{"sql":"INSERT INTO applied (n) VALUES (?)","args":[{n}]}}"#);
        place.good(&["enqueue", "--database", &file, "--topic", table, "--type", "sql", "--payload", &payload]);
    };
    configure("['a', 'b']", "['c']");
    std::fs::create_dir(place.path("data")).unwrap();
    for file in ["data/a.db", "data/b.db"] {
        place.good(&["migrate", "--database", file]);
    }
    enqueue("a", 1);
    enqueue("b", 2);
    place.good(&["run", "--until-idle"]);
    enqueue("b", 3);
    configure("['a']", "['b', 'c']");
    place.good(&["run", "--until-idle"]);
    assert_eq!(numbers(&place, "copy.db"), [1, 2, 3]);

    assert!(place.good(&["status"]).contains("shop.one: the destination no longer takes"));
    place.good(&["forget", "shop.one"]);
    assert!(place.bad(1, &["forget", "shop.one"]).contains("is still in the configuration"));
    enqueue("a", 4);
    enqueue("b", 5);
    place.good(&["run", "--until-idle"]);
    assert_eq!(numbers(&place, "copy.db"), [1, 2, 3, 4, 5]);
}

#[test]
fn a_destination_that_is_ahead_takes_a_backlog_that_a_sink_also_received() {
    // The destination that is paused applies the move last.
    for last in ["shop.copy", "shop.second"] {
        let place = shop("");
        let configure = |copy: &[&str], second: &[&str]| {
            route(&place, "retain = '0s'", copy);
            let text = std::fs::read_to_string(place.path("litepost.toml")).unwrap();
            let others = format!(
                "[app.shop.db.second]\ntype = 'sqlite'\ntables = {second:?}\nconnection.path = 'copy.db'\n\
                 [app.shop.sink.all]\ntype = 'file'\nconnection.path = 'all.jsonl'\n"
            );
            place.write("litepost.toml", text + &others);
        };
        configure(&["a"], &["b", "c"]);
        write(&place, &[("b", "k", 1)]);
        run(&place);
        place.good(&["pause", "shop.second"]);
        write(&place, &[("b", "k", 2), ("a", "k", 3), ("b", "k", 4)]);
        run(&place);
        assert_eq!(applied(&place), "1 3");

        configure(&["a", "b"], &["c"]);
        place.good(&["resume", "shop.second"]);
        place.good(&["pause", last]);
        run(&place);
        place.good(&["prune"]);
        write(&place, &[("b", "k", 5)]);
        place.good(&["resume", last]);
        place.good(&["run", "--until-idle"]);
        settle(&place);
        assert_eq!(applied(&place), "1 3 2 4 5", "{last} last");
    }
}

#[test]
fn a_skipped_statement_stays_skipped() {
    let place = before(KEYS);
    target(&place, "INSERT INTO bad VALUES (1)");
    write(&place, &[("b", "j", 1), ("b", "j", 2)]);
    settle(&place);
    write(&place, &[("b", "k", 3), ("b", "k", 4)]);
    place.good(&["skip", "shop.copy", "1", "3"]);
    repair(&place);
    move_b(&place, KEYS, "copy.db");
    settle(&place);
    assert_eq!(numbers(&place, "copy.db"), [2, 4]);
    let dead = "SELECT seq FROM litepost_dead WHERE reason = 'skipped' AND destination = 'shop.second' ORDER BY seq";
    assert_eq!(column(&place.path("shop.db"), dead), [1, 3]);
}

#[test]
fn a_paused_table_leaves_no_blocked_key_behind() {
    let place = before(KEYS);
    settle(&place);
    place.good(&["pause", "shop.copy", "--topic", "b"]);
    write(&place, &[("b", "k", 1), ("b", "j", 2), ("a", "j", 3)]);
    run(&place);
    move_b(&place, KEYS, "copy.db");
    settle(&place);
    assert_eq!(numbers(&place, "copy.db"), [1, 2, 3]);
    place.good(&["run", "--until-idle"]);
}

#[test]
#[cfg(feature = "failpoints")]
fn redis_gets_a_topic_added_after_a_crash() {
    let server = litepost_testkit::servers::Redis::start();
    add_a_topic_after_a_crash(&format!("type = 'redis'\nconnection.url = '{}'", server.url()));
    assert_eq!([server.cli(&["XLEN", "a"]), server.cli(&["XLEN", "b"])], ["2", "1"]);
}

#[test]
#[cfg(feature = "failpoints")]
fn a_topic_that_moves_to_a_lagging_redis_destination_repeats_nothing() {
    let (place, server) = (shop(""), litepost_testkit::servers::Redis::start());
    let redis = format!("type = 'redis'\nconnection.url = '{}'", server.url());
    let sinks =
        format!("[app.shop.sink.one]\ntopics = ['a', 'b']\n{redis}\n[app.shop.sink.two]\ntopics = ['c']\n{redis}");
    place.write("litepost.toml", format!("[app.shop]\ndatabase = 'shop.db'\n{sinks}\n"));
    let enqueue = |n| place.good(&["enqueue", "--topic", "b", "--key", "k", "--payload", n]);
    place.good(&["run", "--until-idle"]);
    place.good(&["pause", "shop.two"]);
    enqueue("1");
    crash(&place);
    enqueue("2");
    place.good(&["resume", "shop.two"]);
    edit(&place, "['a', 'b']", "['a']");
    edit(&place, "['c']", "['b', 'c']");
    place.good(&["run", "--until-idle"]);
    assert_eq!(server.cli(&["XLEN", "b"]), "2");
    place.good(&["verify"]);
}
