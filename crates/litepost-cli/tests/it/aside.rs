//! Events that wait long, events that no destination takes, and changes of routing: nothing is lost, repeated or reordered.

use litepost_testkit::cli::Project;
use rusqlite::Connection;
use serde_json::json;

use crate::recovery::{self, applied, run, target};

/// A rejected statement waits until the test makes it due.
const WAITS: &str = "retry = { first = '1h', cap = '1h' }";
const HOLDS: &str = "retry = { max_attempts = 1 }\non_dead = 'hold'";

/// Configures the default retention and a SQLite destination that takes `tables`.
pub(crate) fn route(project: &Project, keys: &str, tables: &[&str]) {
    let text = format!(
        "[app.shop]\ndatabase = 'shop.db'\n{keys}\n[app.shop.db.copy]\ntype = 'sqlite'\ntables = {tables:?}\n\
         connection = {{ path = 'copy.db' }}\n"
    );
    project.configure(&text);
}

fn routed(keys: &str, tables: &[&str]) -> Project {
    let project = recovery::shop("");
    route(&project, keys, tables);
    project
}

pub(crate) fn outbox(project: &Project) -> Connection {
    project.database("shop.db")
}

/// Writes statements that record a number: topic, key, number.
pub(crate) fn write(project: &Project, events: &[(&str, &str, i64)]) {
    write_after(project, events, None);
}

fn write_after(project: &Project, events: &[(&str, &str, i64)], deliver_after: Option<i64>) {
    let outbox = outbox(project);
    for (topic, key, n) in events {
        let payload = json!({ "sql": "INSERT INTO applied (n) VALUES (?)", "args": [n] }).to_string();
        let insert =
            "INSERT INTO litepost_outbox (topic, key, type, payload, deliver_after) VALUES (?, ?, 'sql', ?, ?)";
        outbox.execute(insert, (topic, key, payload, deliver_after)).unwrap();
    }
}

fn seqs(project: &Project, table: &str) -> Vec<i64> {
    project.column("shop.db", &format!("SELECT seq FROM litepost_{table} ORDER BY seq"))
}

/// Delivers, prunes, and checks the file and the ledger.
pub(crate) fn settle(project: &Project) {
    run(project);
    project.good(&["prune"]);
    project.good(&["verify", "--remote"]);
}

pub(crate) fn repair(project: &Project) {
    target(project, "DELETE FROM bad");
    outbox(project).execute("UPDATE litepost_blocked SET next_attempt = 0", []).unwrap();
}

/// Topic and count of the unrouted events in `status --json`.
fn unrouted(project: &Project) -> Vec<(String, i64)> {
    let status = project.json(&["status"]);
    let topics = status["set_aside"][0]["unrouted"].as_array().into_iter().flatten();
    topics.map(|topic| (topic["topic"].as_str().unwrap().into(), topic["events"].as_i64().unwrap())).collect()
}

#[test]
fn a_topic_that_is_configured_already_needs_a_reload() {
    let project = routed("", &["a"]);
    write(&project, &[("a", "k", 1), ("b", "k", 2), ("c", "k", 3)]);
    settle(&project);
    let config = project.read("litepost.toml");
    let added = "[app.shop.sink.new]\ntype = 'stdout'\ntopics = ['b']";
    for changed in [config.replace("[\"a\"]", "['a', 'b']"), config + added] {
        project.configure(&changed);
        for command in ["status", "doctor"] {
            let said = project.litepost(&[command]).stdout;
            let (waiting, other) = said.split_once("1 event: c (1)").expect(&said);
            assert!(waiting.contains("b (1)") && waiting.contains("litepost reload"), "{said}");
            assert!(!waiting.contains("add the topics") && other.contains("add the topics"), "{said}");
        }
    }
}

#[test]
fn scheduled_and_blocked_events_do_not_stop_pruning() {
    let project = routed(WAITS, &["a"]);
    target(&project, "INSERT INTO bad VALUES (2)");
    write_after(&project, &[("a", "later", 1)], Some(4_000_000_000_000));
    write(&project, &[("a", "k", 2), ("a", "j", 3), ("a", "k", 4), ("a", "j", 5), ("a", "j", 6), ("a", "k", 7)]);
    settle(&project);
    assert_eq!((seqs(&project, "aside"), seqs(&project, "outbox")), (vec![1, 2, 4], vec![7]));
    // The ledger's watermark, 6, is pruned and lies after a blocked event.
    repair(&project);
    outbox(&project)
        .execute("UPDATE litepost_blocked SET next_attempt = 4000000000000 WHERE first_seq = 1", [])
        .unwrap();
    settle(&project);
    assert_eq!((applied(&project), seqs(&project, "aside")), ("3 5 6 2 4 7".into(), vec![1]));
    let id: String = outbox(&project).query_row("SELECT id FROM litepost_aside", [], |row| row.get(0)).unwrap();
    assert!(project.good(&["where", &id, "--json"]).contains("scheduled"));
    project.good(&["skip", "shop.copy", "1"]);
    settle(&project);
    assert_eq!((seqs(&project, "aside"), seqs(&project, "dead")), (vec![], vec![1]));
}

#[test]
fn a_rewind_keeps_the_events_that_are_set_aside() {
    let project = routed(&format!("{WAITS}\nretain_rows = 2"), &["a"]);
    target(&project, "INSERT INTO bad VALUES (1)");
    write(&project, &[("a", "k", 1), ("a", "j", 2), ("a", "k", 3), ("a", "j", 4)]);
    settle(&project);
    project.good(&["rewind", "shop.copy", "--to", "3", "--reapply"]);
    project.good(&["verify"]);
    settle(&project);
    repair(&project);
    settle(&project);
    assert_eq!(applied(&project), "2 4 4 1 3");
}

#[test]
fn verify_finds_a_lost_event_that_was_set_aside() {
    let project = routed(WAITS, &["a"]);
    target(&project, "INSERT INTO bad VALUES (1)");
    write(&project, &[("a", "k", 1), ("b", "k2", 2), ("a", "j", 3)]);
    settle(&project);
    let outbox = outbox(&project);
    assert!(outbox.execute("DELETE FROM litepost_aside", []).is_err());
    outbox.set_db_config(rusqlite::config::DbConfig::SQLITE_DBCONFIG_ENABLE_TRIGGER, false).unwrap();
    assert_eq!(outbox.execute("DELETE FROM litepost_aside", []), Ok(2));
    let found = project.litepost(&["verify"]);
    let text = format!("{}{}", found.stdout, found.stderr);
    assert!(found.code == 1 && text.contains("event 2 is missing") && text.contains("key \"k\""), "{found:?}");
}

/// The second destination passed the events while the first one still took them.
#[test]
fn blocked_events_follow_their_topic_to_another_destination() {
    let project = recovery::shop("");
    let configure = |tables: &[&str], topics: &[&str]| {
        route(&project, WAITS, tables);
        let text = project.read("litepost.toml");
        let sink = format!("[app.shop.sink.log]\ntype = 'file'\ntopics = {topics:?}\nconnection.path = 'log'\n");
        project.configure(&(text + &sink));
    };
    target(&project, "INSERT INTO bad VALUES (2)");
    write(&project, &[("b", "k", 1), ("b", "k", 2), ("b", "k", 3), ("a", "j", 4)]);
    for (tables, topics) in [(&["a", "b"], &["c"][..]), (&["a", "b"], &["b", "c"])] {
        configure(tables, topics);
        settle(&project);
    }
    let mut relay = project.relay();
    configure(&["a"], &["b", "c"]);
    project.good(&["reload"]);
    relay.until("the file has the two", |_| project.read("log").lines().count() == 2);
    assert_eq!(applied(&project), "1 4");
    project.good(&["verify"]);
}

#[test]
fn a_renamed_destination_keeps_its_routing_history() {
    let project = routed("retain = '1h'", &["a"]);
    write(&project, &[("b", "k", 1), ("a", "k", 2)]);
    settle(&project);
    route(&project, "retain = '1h'", &["b"]);
    let text = project.read("litepost.toml");
    project.configure(&text.replace("db.copy]", "db.renamed]"));
    project.good(&["rename", "shop.copy", "shop.renamed"]);
    settle(&project);
    assert_eq!((applied(&project), unrouted(&project)), ("2 1".into(), vec![]));
}

mod system {
    use super::*;

    #[test]
    fn unrouted_events_arrive_once_and_before_later_events_of_their_key() {
        for keys in ["", "lanes = 3", "ordering = 'strict'", "retain = '1h'"] {
            let project = routed(keys, &["a"]);
            write(&project, &[("b", "k", 1), ("a", "k", 2), ("b", "k", 3), ("a", "k", 4), ("b", "k", 5)]);
            settle(&project);
            assert_eq!((applied(&project), unrouted(&project)), ("2 4".into(), vec![("b".into(), 3)]), "{keys}");
            write(&project, &[("b", "k", 6)]);
            for tables in [&["a", "b"][..], &["a"], &["a", "b"]] {
                route(&project, keys, tables);
                settle(&project);
                assert_eq!(
                    (applied(&project), unrouted(&project)),
                    ("2 4 1 3 5 6".into(), vec![]),
                    "{keys} {tables:?}"
                );
            }
        }
    }

    #[test]
    fn narrowing_keeps_blocked_events_and_the_counters() {
        let project = routed(WAITS, &["a", "b"]);
        target(&project, "INSERT INTO bad VALUES (2)");
        write(&project, &[("b", "k", 1), ("b", "k", 2), ("a", "k", 3), ("b", "k", 4), ("a", "j", 5)]);
        settle(&project);
        route(&project, WAITS, &["a"]);
        settle(&project);
        assert_eq!((applied(&project), unrouted(&project)), ("1 5 3".into(), vec![("b".into(), 2)]));
        repair(&project);
        route(&project, &format!("{WAITS}\nlanes = 2"), &["a", "b"]);
        settle(&project);
        assert_eq!((applied(&project), unrouted(&project)), ("1 5 3 2 4".into(), vec![]));
    }

    #[test]
    fn unrouted_events_are_dropped_only_by_their_retention() {
        for (keys, left) in [("", vec![1]), ("retain_unrouted = '7d'", vec![]), ("retain_unrouted = 'never'", vec![1])]
        {
            let project = routed(keys, &["a"]);
            write(&project, &[("b", "k", 1), ("a", "k", 2)]);
            settle(&project);
            assert_eq!(seqs(&project, "aside"), [1]);
            outbox(&project).execute("UPDATE litepost_unrouted SET since = since - 7 * 86400000", []).unwrap();
            settle(&project);
            assert_eq!(seqs(&project, "aside"), left);
            assert_eq!(project.good(&["audit"]).contains("drop unrouted"), left.is_empty());
        }
        let project = routed("retain_unrouted = '0s'", &["a"]);
        write(&project, &[("b", "k", 1), ("a", "k", 2)]);
        settle(&project);
        assert_eq!((seqs(&project, "aside"), seqs(&project, "outbox"), unrouted(&project)), (vec![], vec![2], vec![]));
    }

    #[test]
    fn a_running_relay_shows_unrouted_events_and_gives_them_to_every_new_destination() {
        let project = routed("", &["a"]);
        write(&project, &[("<b>", "k", 1), ("<b>", "k", 2), ("a", "k", 3)]);
        let mut relay = project.relay();
        relay.until("they are set aside", |_| seqs(&project, "aside") == [1, 2]);
        let (_, metrics) = relay.get("/metrics");
        assert!(metrics.lines().any(|line| line.starts_with("litepost_unrouted_events{") && line.ends_with(" 2")));
        assert!(relay.get("/").1.contains("&lt;b&gt;"));
        let status = project.good(&["status"]);
        assert!(status.contains("no destination takes 2 events: <b> (2); "), "{status}");
        assert!(status.contains(" B in all, and they are kept without a time limit"), "{status}");
        let sink = |name: &str, start: &str| {
            format!(
                "[app.shop.sink.{name}]\ntype = 'file'\ntopics = ['<b>']\nstart = '{start}'\nconnection.path = '{name}'\n"
            )
        };
        let before = project.read("litepost.toml");
        project.configure(&(before + &sink("one", "earliest") + &sink("two", "earliest") + &sink("new", "now")));
        project.good(&["reload"]);
        let lines = |name: &str| project.read(name).lines().count();
        relay.until("both get them", |_| (lines("one"), lines("two")) == (2, 2));
        assert_eq!((lines("new"), unrouted(&project)), (0, vec![]));
        project.good(&["verify"]);
    }

    #[test]
    fn a_held_key_is_replayed_in_order_after_pruning() {
        let project = routed(HOLDS, &["a"]);
        target(&project, "INSERT INTO bad VALUES (1)");
        write(&project, &[("a", "k", 1), ("a", "j", 2), ("b", "k", 0), ("a", "k", 3), ("a", "k", 4), ("a", "j", 5)]);
        settle(&project);
        repair(&project);
        project.good(&["dead", "replay", "--destination", "shop.copy", "--key", "k", "--in-order"]);
        settle(&project);
        assert_eq!(applied(&project), "2 5 1 3 4");
    }
}
