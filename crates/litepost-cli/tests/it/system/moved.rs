//! A table moves between SQL destinations, also after a crash: each statement is applied once per database.

use litepost_testkit::cli::Project;

use crate::aside::{outbox, repair, route, settle, write};
use crate::recovery::{self, applied, run, target};
use crate::system::lost_data::copy;

pub(crate) const KEYS: &str = "retain = '1h'\nretry = { first = '1h', cap = '1h' }";

/// `shop.copy` takes the tables `a` and `b`.
pub(crate) fn before(keys: &str) -> Project {
    let project = recovery::shop("");
    route(&project, keys, &["a", "b"]);
    project
}

/// `shop.copy` keeps `a`, and `shop.second` takes `b` into `database`.
pub(crate) fn move_b(project: &Project, keys: &str, database: &str) {
    route(project, keys, &["a"]);
    let text = project.read("litepost.toml");
    let second = format!("[app.shop.db.second]\ntype = 'sqlite'\ntables = ['b']\nconnection.path = '{database}'\n");
    project.configure(&(text + &second));
}

pub(crate) fn numbers(project: &Project, database: &str) -> Vec<i64> {
    project.column(database, "SELECT n FROM applied ORDER BY n")
}

/// Kills a relay after its first batch is committed and before its cursor is saved.
#[cfg(feature = "failpoints")]
pub(crate) fn crash(project: &Project) {
    let ended =
        project.command(&["run", "--until-idle"]).env("LITEPOST_FAILPOINT", "deliver.after=abort").output().unwrap();
    assert_eq!(ended.status.code(), None, "{ended:?}");
}

#[test]
fn the_same_database_gets_only_the_events_that_were_pending() {
    for keys in [KEYS.to_owned(), format!("{KEYS}\nlanes = 3")] {
        let project = before(&keys);
        target(&project, "INSERT INTO bad VALUES (3)");
        write(&project, &[("b", "k", 1), ("a", "k", 2), ("b", "j", 3), ("b", "k", 4), ("b", "j", 5), ("a", "i", 6)]);
        settle(&project);
        write(&project, &[("b", "k", 7), ("a", "k", 8)]);
        repair(&project);
        move_b(&project, &keys, "copy.db");
        for _ in 0..2 {
            settle(&project);
            assert_eq!(numbers(&project, "copy.db"), [1, 2, 3, 4, 5, 6, 7, 8], "{keys}");
        }
        project.good(&["rewind", "shop.second", "--to", "7", "--reapply"]);
        settle(&project);
        assert_eq!(numbers(&project, "copy.db"), [1, 2, 3, 4, 5, 6, 7, 7, 8], "{keys}");
    }
}

#[test]
fn another_database_gets_what_it_lacks() {
    for database in ["empty.db", "older.db"] {
        let project = before(KEYS);
        copy(&project, "copy.db", "empty.db");
        write(&project, &[("b", "k", 1)]);
        settle(&project);
        copy(&project, "copy.db", "older.db");
        write(&project, &[("b", "k", 2), ("a", "k", 3)]);
        settle(&project);
        move_b(&project, KEYS, database);
        settle(&project);
        assert_eq!((numbers(&project, database), applied(&project)), (vec![1, 2], "1 2 3".into()), "{database}");
    }
}

#[test]
fn a_reload_moves_a_table_while_events_arrive() {
    let project = before(KEYS);
    let mut relay = project.relay();
    write(&project, &[("b", "k", 0)]);
    relay.until("the first is applied", |_| applied(&project) == "0");
    move_b(&project, KEYS, "copy.db");
    std::thread::scope(|scope| {
        scope.spawn(|| (1..200).for_each(|n| write(&project, &[("b", "k", n)])));
        project.good(&["reload"]);
    });
    let cursor = "SELECT coalesce(min(acked), 0) FROM litepost_cursor WHERE destination = 'shop.second'";
    relay.until("all are settled", |_| project.column::<i64>("shop.db", cursor) == [200]);
    assert_eq!(numbers(&project, "copy.db"), (0..200).collect::<Vec<i64>>());
}

/// Earlier versions recorded no routing history. The counters show whether a topic was taken up to the cursor.
#[test]
fn a_table_moves_in_the_first_run_after_an_upgrade() {
    let project = before(KEYS);
    write(&project, &[("b", "k", 1), ("a", "k", 2), ("b", "k", 3)]);
    run(&project);
    outbox(&project).execute("DELETE FROM litepost_meta WHERE name GLOB 'route*'", []).unwrap();
    write(&project, &[("b", "k", 4)]);
    move_b(&project, KEYS, "copy.db");
    settle(&project);
    assert_eq!(applied(&project), "1 2 3 4");
    assert_eq!(project.column::<i64>("shop.db", "SELECT count(*) FROM litepost_unrouted"), [0]);
}

#[test]
fn a_database_restored_to_before_the_move_gets_the_lost_events() {
    let project = before(KEYS);
    write(&project, &[("b", "k", 1)]);
    settle(&project);
    copy(&project, "copy.db", "backup.db");
    write(&project, &[("b", "k", 2), ("a", "k", 3)]);
    settle(&project);
    move_b(&project, KEYS, "copy.db");
    write(&project, &[("b", "k", 4)]);
    settle(&project);
    copy(&project, "backup.db", "copy.db");
    for destination in ["shop.copy", "shop.second"] {
        project.good(&["rewind", destination, "--lost"]);
    }
    settle(&project);
    assert_eq!(numbers(&project, "copy.db"), [1, 2, 3, 4]);
}

#[test]
#[cfg(feature = "failpoints")]
fn a_table_moves_after_a_crash() {
    let project = before(KEYS);
    write(&project, &[("b", "k", 1), ("a", "k", 2), ("b", "k", 3)]);
    crash(&project);
    assert_eq!(applied(&project), "1 2 3");
    write(&project, &[("b", "k", 4), ("a", "k", 5)]);
    move_b(&project, KEYS, "copy.db");
    settle(&project);
    assert_eq!(numbers(&project, "copy.db"), [1, 2, 3, 4, 5]);
}

/// Queueing the unrouted event at once would put the applied one into a blocked line, where the watermark does not count.
#[test]
#[cfg(feature = "failpoints")]
fn a_table_added_after_a_crash_repeats_nothing() {
    let project = recovery::shop("");
    route(&project, KEYS, &["a"]);
    write(&project, &[("b", "k", 1), ("a", "k", 2)]);
    settle(&project);
    write(&project, &[("a", "k", 3)]);
    crash(&project);
    assert_eq!(applied(&project), "2 3");
    route(&project, KEYS, &["a", "b"]);
    settle(&project);
    assert_eq!(applied(&project), "2 3 1");
}

/// The ledger's watermark has passed events that the old filter did not take.
#[test]
#[cfg(feature = "failpoints")]
fn a_table_added_after_a_crash_loses_nothing() {
    let project = recovery::shop("");
    route(&project, KEYS, &["a"]);
    write(&project, &[("a", "k", 1), ("b", "k", 2), ("a", "k", 3)]);
    crash(&project);
    assert_eq!(applied(&project), "1 3");
    route(&project, KEYS, &["a", "b"]);
    settle(&project);
    assert_eq!(applied(&project), "1 3 2");
}

#[cfg(feature = "failpoints")]
fn edit(project: &Project, from: &str, to: &str) {
    let text = project.read("litepost.toml");
    assert!(text.contains(from), "{text}");
    project.configure(&text.replace(from, to));
}

/// A crash leaves `b` unrouted between two delivered events of `a`; then `b` is added.
#[cfg(feature = "failpoints")]
fn add_a_topic_after_a_crash(sink: &str) -> Project {
    let project = recovery::shop("");
    let text = format!("[app.shop]\ndatabase = 'shop.db'\n[app.shop.sink.out]\ntopics = ['a']\n{sink}\n");
    project.configure(&text);
    for (topic, n) in [("a", "1"), ("b", "2"), ("a", "3")] {
        project.good(&["enqueue", "--database", "shop.db", "--topic", topic, "--key", "k", "--payload", n]);
    }
    crash(&project);
    edit(&project, "['a']", "['a', 'b']");
    for _ in 0..2 {
        project.good(&["run", "--until-idle"]);
    }
    project.good(&["verify"]);
    project
}

#[test]
#[cfg(feature = "failpoints")]
fn a_file_gets_a_topic_added_after_a_crash() {
    let project = add_a_topic_after_a_crash("type = 'file'\nconnection.path = 'out.jsonl'");
    let topics: Vec<_> = project.json_lines("out.jsonl").iter().map(|event| event["topic"].clone()).collect();
    assert_eq!(topics, ["a", "a", "b"]);
}

#[test]
#[cfg(feature = "failpoints")]
fn restarts_while_the_ledger_is_unreachable_lose_and_repeat_nothing() {
    let project = recovery::shop("");
    route(&project, KEYS, &["a"]);
    write(&project, &[("a", "k", 1), ("b", "k", 2), ("a", "k", 3)]);
    crash(&project);
    route(&project, KEYS, &["a", "b"]);
    std::fs::create_dir(project.path("folder.db")).unwrap();
    edit(&project, "copy.db", "folder.db");
    for _ in 0..2 {
        assert_ne!(project.litepost(&["run", "--until-idle"]).code, 0);
    }
    edit(&project, "folder.db", "copy.db");
    settle(&project);
    settle(&project);
    assert_eq!(applied(&project), "1 3 2");
}

#[test]
#[cfg(feature = "failpoints")]
fn lanes_and_tables_change_together_after_a_crash() {
    for (from, to) in [(1, 3), (3, 2)] {
        let project = before(&format!("{KEYS}\nlanes = {from}"));
        let events: Vec<_> = (0..24).map(|n| (["a", "b", "c"][n % 3], format!("k{}", n % 8), n)).collect();
        for (topic, key, n) in &events {
            write(&project, &[(*topic, key.as_str(), i64::try_from(*n).unwrap())]);
        }
        crash(&project);
        move_b(&project, &format!("{KEYS}\nlanes = {to}"), "copy.db");
        edit(&project, r#"["a"]"#, r#"["a", "c"]"#);
        settle(&project);
        settle(&project);
        assert_eq!(numbers(&project, "copy.db"), (0..24).collect::<Vec<i64>>(), "{from} to {to} lanes");
    }
}

/// `shop.copy` takes `a` and is paused, while `shop.second` takes `b` into the same database.
fn lagging() -> Project {
    let project = recovery::shop("");
    move_b(&project, KEYS, "copy.db");
    write(&project, &[("a", "k", 1), ("b", "k", 2)]);
    settle(&project);
    project.good(&["pause", "shop.copy"]);
    target(&project, "INSERT INTO bad VALUES (4)");
    write(&project, &[("b", "k", 3), ("b", "j", 4), ("a", "k", 5), ("b", "k", 6)]);
    run(&project);
    assert_eq!(numbers(&project, "copy.db"), [1, 2, 3, 6]);
    project
}

/// Gives `b` to `shop.copy`, removes `shop.second`, runs `command`, and expects each statement once.
fn merge(project: &Project, command: &[&str], last: i64) {
    target(project, "DELETE FROM bad");
    write(project, &[("b", "k", last)]);
    route(project, KEYS, &["a", "b"]);
    project.good(command);
    project.good(&["resume", "shop.copy"]);
    project.good(&["run", "--until-idle"]);
    assert_eq!(numbers(project, "copy.db"), (1..=last).collect::<Vec<i64>>(), "{command:?}");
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
    let project = lagging();
    write(&project, &[("b", "j", 7), ("b", "k", 8)]);
    crash(&project);
    assert_eq!(numbers(&project, "copy.db"), [1, 2, 3, 6, 8]);
    merge(&project, &["verify"], 9);
}

#[test]
#[cfg(feature = "failpoints")]
fn a_table_removed_after_a_crash_and_an_upgrade_repeats_nothing() {
    let project = before(KEYS);
    write(&project, &[("b", "k", 1), ("a", "k", 2)]);
    run(&project);
    write(&project, &[("a", "k", 3), ("b", "k", 4)]);
    crash(&project);
    outbox(&project).execute("DELETE FROM litepost_meta WHERE name GLOB 'route*'", []).unwrap();
    move_b(&project, KEYS, "copy.db");
    settle(&project);
    settle(&project);
    assert_eq!(applied(&project), "1 2 3 4");
}

#[test]
fn a_destination_that_is_ahead_takes_the_backlog_of_a_removed_one() {
    for (lanes, forget) in [(1, false), (3, false), (1, true)] {
        let (project, keys) = (recovery::shop(""), format!("{KEYS}\nlanes = {lanes}"));
        move_b(&project, &keys, "copy.db");
        target(&project, "INSERT INTO bad VALUES (2)");
        write(&project, &[("b", "k", 1), ("b", "k", 2), ("b", "j", 3)]);
        run(&project);
        project.good(&["pause", "shop.second"]);
        write(&project, &[("b", "k", 4), ("a", "k", 5), ("b", "j", 6)]);
        run(&project);
        assert_eq!(numbers(&project, "copy.db"), [1, 3, 5]);
        target(&project, "DELETE FROM bad");
        write(&project, &[("b", "k", 7)]);
        route(&project, &keys, &["a", "b"]);
        if forget {
            project.good(&["forget", "shop.second", "--reapply"]);
        }
        project.good(&["run", "--until-idle"]);
        let of_key = project.column::<i64>("copy.db", "SELECT n FROM applied WHERE n IN (1, 2, 4, 7) ORDER BY at");
        assert_eq!(of_key, [1, 2, 4, 7], "{lanes} lanes, forget: {forget}");
        if !forget {
            project.good(&["forget", "shop.second"]);
        }
        settle(&project);
        assert_eq!(numbers(&project, "copy.db"), [1, 2, 3, 4, 5, 6, 7], "{lanes} lanes, forget: {forget}");
        assert_eq!(project.column::<i64>("shop.db", "SELECT count(*) FROM litepost_unrouted WHERE NOT taken"), [0]);
    }
}

#[test]
fn a_table_with_its_own_file_moves_to_another_destination() {
    let project = recovery::shop("");
    let configure = |one: &str, two: &str| {
        let sqlite = "type = 'sqlite'\nconnection.path = 'copy.db'";
        let text = format!(
            "[app.shop]\ndb_dir = 'data'\n[app.shop.db.one]\n{sqlite}\ntables = {one}\n\
             [app.shop.db.two]\n{sqlite}\ntables = {two}\n"
        );
        project.configure(&text);
    };
    let enqueue = |table: &str, n: i64| {
        let file = format!("data/{table}.db");
        let payload = format!(r#"{{"sql":"INSERT INTO applied (n) VALUES (?)","args":[{n}]}}"#);
        project.good(&["enqueue", "--database", &file, "--topic", table, "--type", "sql", "--payload", &payload]);
    };
    configure("['a', 'b']", "['c']");
    std::fs::create_dir(project.path("data")).unwrap();
    for file in ["data/a.db", "data/b.db"] {
        project.good(&["migrate", "--database", file]);
    }
    enqueue("a", 1);
    enqueue("b", 2);
    project.good(&["run", "--until-idle"]);
    enqueue("b", 3);
    configure("['a']", "['b', 'c']");
    project.good(&["run", "--until-idle"]);
    assert_eq!(numbers(&project, "copy.db"), [1, 2, 3]);

    assert!(project.good(&["status"]).contains("shop.one: the destination no longer takes"));
    project.good(&["forget", "shop.one"]);
    assert!(project.bad(1, &["forget", "shop.one"]).contains("is still in the configuration"));
    enqueue("a", 4);
    enqueue("b", 5);
    project.good(&["run", "--until-idle"]);
    assert_eq!(numbers(&project, "copy.db"), [1, 2, 3, 4, 5]);
}

#[test]
fn a_destination_that_is_ahead_takes_a_backlog_that_a_sink_also_received() {
    // The destination that is paused applies the move last.
    for last in ["shop.copy", "shop.second"] {
        let project = recovery::shop("");
        let configure = |copy: &[&str], second: &[&str]| {
            route(&project, "retain = '0s'", copy);
            let text = project.read("litepost.toml");
            let others = format!(
                "[app.shop.db.second]\ntype = 'sqlite'\ntables = {second:?}\nconnection.path = 'copy.db'\n\
                 [app.shop.sink.all]\ntype = 'file'\nconnection.path = 'all.jsonl'\n"
            );
            project.configure(&(text + &others));
        };
        configure(&["a"], &["b", "c"]);
        write(&project, &[("b", "k", 1)]);
        run(&project);
        project.good(&["pause", "shop.second"]);
        write(&project, &[("b", "k", 2), ("a", "k", 3), ("b", "k", 4)]);
        run(&project);
        assert_eq!(applied(&project), "1 3");

        configure(&["a", "b"], &["c"]);
        project.good(&["resume", "shop.second"]);
        project.good(&["pause", last]);
        run(&project);
        project.good(&["prune"]);
        write(&project, &[("b", "k", 5)]);
        project.good(&["resume", last]);
        project.good(&["run", "--until-idle"]);
        settle(&project);
        assert_eq!(applied(&project), "1 3 2 4 5", "{last} last");
    }
}

#[test]
fn a_skipped_statement_stays_skipped() {
    let project = before(KEYS);
    target(&project, "INSERT INTO bad VALUES (1)");
    write(&project, &[("b", "j", 1), ("b", "j", 2)]);
    settle(&project);
    write(&project, &[("b", "k", 3), ("b", "k", 4)]);
    project.good(&["skip", "shop.copy", "1", "3"]);
    repair(&project);
    move_b(&project, KEYS, "copy.db");
    settle(&project);
    assert_eq!(numbers(&project, "copy.db"), [2, 4]);
    let dead = "SELECT seq FROM litepost_dead WHERE reason = 'skipped' AND destination = 'shop.second' ORDER BY seq";
    assert_eq!(project.column::<i64>("shop.db", dead), [1, 3]);
}

#[test]
fn a_paused_table_leaves_no_blocked_key_behind() {
    let project = before(KEYS);
    settle(&project);
    project.good(&["pause", "shop.copy", "--topic", "b"]);
    write(&project, &[("b", "k", 1), ("b", "j", 2), ("a", "j", 3)]);
    run(&project);
    move_b(&project, KEYS, "copy.db");
    settle(&project);
    assert_eq!(numbers(&project, "copy.db"), [1, 2, 3]);
    project.good(&["run", "--until-idle"]);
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
    let (project, server) = (recovery::shop(""), litepost_testkit::servers::Redis::start());
    let redis = format!("type = 'redis'\nconnection.url = '{}'", server.url());
    let sinks =
        format!("[app.shop.sink.one]\ntopics = ['a', 'b']\n{redis}\n[app.shop.sink.two]\ntopics = ['c']\n{redis}");
    project.configure(&format!("[app.shop]\ndatabase = 'shop.db'\n{sinks}\n"));
    let enqueue = |n| project.good(&["enqueue", "--topic", "b", "--key", "k", "--payload", n]);
    project.good(&["run", "--until-idle"]);
    project.good(&["pause", "shop.two"]);
    enqueue("1");
    crash(&project);
    enqueue("2");
    project.good(&["resume", "shop.two"]);
    edit(&project, "['a', 'b']", "['a']");
    edit(&project, "['c']", "['b', 'c']");
    project.good(&["run", "--until-idle"]);
    assert_eq!(server.cli(&["XLEN", "b"]), "2");
    project.good(&["verify"]);
}
