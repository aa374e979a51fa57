//! Moves of a table that would lose or repeat statements are refused, and succeed once the hint is followed.

use litepost_testkit::cli::Project;

use crate::aside::{outbox, route, settle, write};
use crate::recovery::{self, applied, run};
use crate::system::moved::{KEYS, before, move_b, numbers};

/// Two SQL destinations on one database, and optionally a file that takes every event.
fn configure(project: &Project, keys: &str, copy: &[&str], second: &[&str], sink: bool) {
    route(project, keys, copy);
    let text = project.read("litepost.toml");
    let second = format!("[app.shop.db.second]\ntype = 'sqlite'\ntables = {second:?}\nconnection.path = 'copy.db'\n");
    let sink = if sink { "[app.shop.sink.all]\ntype = 'file'\nconnection.path = 'all.jsonl'\n" } else { "" };
    project.configure(&(text + &second + sink));
}

/// `shop.copy` is past the events 2 and 4 of `b`, which are pending for `shop.second`.
fn fall_behind(project: &Project, keys: &str, sink: bool) {
    configure(project, keys, &["a"], &["b", "c"], sink);
    write(project, &[("b", "k", 1)]);
    run(project);
    project.good(&["pause", "shop.second"]);
    write(project, &[("b", "k", 2), ("a", "k", 3), ("b", "k", 4), ("a", "k", 5)]);
    run(project);
    project.good(&["resume", "shop.second"]);
    assert_eq!(applied(project), "1 3 5");
}

/// Moves `b` to `shop.copy`. The new destination is paused during the first run, and the log is pruned.
fn move_while_paused(project: &Project, keys: &str, sink: bool) {
    configure(project, keys, &["a", "b"], &["c"], sink);
    project.good(&["pause", "shop.copy"]);
    run(project);
    project.good(&["prune"]);
    project.good(&["resume", "shop.copy"]);
}

#[test]
fn a_move_waits_for_a_paused_ledger_and_says_why() {
    let project = recovery::shop("");
    fall_behind(&project, "", true);
    project.good(&["pause", "shop.second"]);
    configure(&project, "", &["a", "b"], &["c"], true);
    write(&project, &[("b", "k", 6)]);
    assert_eq!(project.litepost(&["run", "--until-idle"]).code, 1);
    assert!(project.litepost(&["status"]).says("the change waits until shop.second has been resumed"));
    assert_eq!(applied(&project), "1 3 5");
    project.good(&["resume", "shop.second"]);
    settle(&project);
    assert_eq!(applied(&project), "1 3 5 2 4 6");
}

#[test]
fn a_replay_of_a_held_key_moves_with_its_table() {
    let (project, keys) = (recovery::shop(""), "retry = { max_attempts = 1 }");
    configure(&project, keys, &["a"], &["b"], false);
    recovery::target(&project, "INSERT INTO bad VALUES (1)");
    write(&project, &[("b", "k", 1), ("b", "k", 2)]);
    run(&project);
    recovery::target(&project, "DELETE FROM bad");
    route(&project, keys, &["a", "b"]);
    run(&project);

    project.good(&["dead", "replay", "--destination", "shop.second"]);
    run(&project);
    project.good(&["forget", "shop.second"]);
    assert_eq!(applied(&project), "1 2");
}

#[test]
fn forget_is_refused_while_a_replay_is_pending() {
    let (project, keys) = (recovery::shop(""), "retry = { max_attempts = 1 }\non_dead = 'continue'");
    configure(&project, keys, &["a"], &["b"], false);
    recovery::target(&project, "INSERT INTO bad VALUES (1)");
    write(&project, &[("b", "k", 1)]);
    run(&project);
    route(&project, keys, &["a", "b"]);
    project.good(&["dead", "replay", "--destination", "shop.second"]);
    run(&project);
    assert!(project.bad(1, &["forget", "shop.second"]).contains("event 2 is a replayed dead letter"));
    project.good(&["skip", "shop.second", "2"]);
    project.good(&["forget", "shop.second"]);
}

#[test]
fn a_moved_backlog_is_kept_although_unrouted_events_are_dropped() {
    for sink in [false, true] {
        let (project, keys) = (recovery::shop(""), "retain_unrouted = '0s'");
        fall_behind(&project, keys, sink);
        move_while_paused(&project, keys, sink);
        settle(&project);
        assert_eq!(applied(&project), "1 3 5 2 4", "sink: {sink}");
    }
}

#[test]
fn a_backlog_moves_in_the_first_run_after_an_upgrade() {
    let project = recovery::shop("");
    fall_behind(&project, "", true);
    outbox(&project).execute("DELETE FROM litepost_meta WHERE name GLOB 'route*'", []).unwrap();
    configure(&project, "", &["a", "b"], &["c"], true);
    write(&project, &[("b", "k", 6)]);
    settle(&project);
    assert_eq!(applied(&project), "1 3 5 2 4 6");
}

#[test]
#[cfg(feature = "failpoints")]
fn forget_waits_until_the_successor_has_caught_up() {
    let project = recovery::shop("");
    move_b(&project, KEYS, "copy.db");
    write(&project, &[("a", "k", 1)]);
    settle(&project);
    project.good(&["pause", "shop.copy"]);
    write(&project, &[("b", "k", 2)]);
    crate::system::moved::crash(&project);
    project.good(&["resume", "shop.copy"]);
    route(&project, KEYS, &["a", "b"]);
    let refusal = || project.bad(1, &["forget", "shop.second"]);
    assert!(["shop.copy has not caught up", "let the relay deliver"].iter().all(|part| refusal().contains(part)));
    let stop = "UPDATE litepost_cursor SET state = 'stalled', state_error = 'event 9 is missing'";
    outbox(&project).execute_batch(stop).unwrap();
    assert!(refusal().contains("event 9 is missing") && !refusal().contains("let the relay deliver"), "{}", refusal());
    settle(&project);
    project.good(&["forget", "shop.second"]);
    settle(&project);
    assert_eq!(applied(&project), "1 2");
}

#[test]
fn a_table_moves_again_after_its_first_destination_was_forgotten() {
    for (third, keeps_copy) in [("third", true), ("second", true), ("third", false)] {
        let project = recovery::shop("");
        configure(&project, KEYS, &["a"], &["b"], false);
        write(&project, &[("a", "j", 0)]);
        settle(&project);
        write(&project, &[("b", "k", 1)]);
        settle(&project);
        route(&project, KEYS, &["a", "b"]);
        if keeps_copy {
            write(&project, &[("b", "k", 2)]);
        }
        settle(&project);
        project.good(&["forget", "shop.second"]);

        configure(&project, KEYS, &["a"], &["b"], false);
        let text = project.read("litepost.toml");
        let text = text.replace("db.second", &format!("db.{third}"));
        project.configure(&if keeps_copy {
            text
        } else {
            text.replace("db.copy", "db.other").replace(r#"["a"]"#, r#"["c"]"#)
        });
        if !keeps_copy {
            assert!(project.bad(1, &["forget", "shop.copy"]).contains("has not caught up"));
            continue;
        }
        write(&project, &[("b", "k", 3)]);
        settle(&project);
        assert_eq!(applied(&project), "0 1 2 3", "{third}");
    }
}

/// Configures `NAME:DATABASE:TABLES`, with one letter per table.
fn configure_all(project: &Project, destinations: &str) {
    let one = |text: &str| {
        let [name, database, tables] = text.split(':').collect::<Vec<_>>()[..] else { panic!("{text}") };
        let tables: Vec<String> = tables.chars().map(String::from).collect();
        format!("[app.shop.db.{name}]\ntype = 'sqlite'\ntables = {tables:?}\nconnection.path = '{database}.db'\n")
    };
    let destinations: String = destinations.split(' ').map(one).collect();
    project.configure(&format!("[app.shop]\ndatabase = 'shop.db'\n{KEYS}\n{destinations}"));
}

/// Each step is `forget NAME …`, a configuration that is only written (`!`), or one that also delivers the next number.
fn after_steps(steps: &[&str]) -> [Vec<i64>; 2] {
    let (project, mut next) = (recovery::shop(""), 1..);
    std::fs::copy(project.path("copy.db"), project.path("other.db")).unwrap();
    for step in steps {
        if step.starts_with("forget") {
            project.good(&step.split(' ').collect::<Vec<_>>());
        } else if let Some(configuration) = step.strip_prefix('!') {
            configure_all(&project, configuration);
        } else {
            configure_all(&project, step);
            write(&project, &[("t", "k", next.next().unwrap())]);
            settle(&project);
        }
    }
    ["copy.db", "other.db"].map(|database| numbers(&project, database))
}

#[test]
fn a_reused_name_has_nothing_of_the_forgotten_destination() {
    let elsewhere =
        ["x:copy:t y:copy:u", "y:copy:ut", "forget shop.x", "y:copy:u x:other:v", "y:copy:u x:other:v z:other:t"];
    assert_eq!(after_steps(&elsewhere), [vec![1, 2], vec![1, 2, 3, 4]]);
    let back = ["x:copy:t", "!y:other:u", "forget shop.x", "x:other:t", "z:copy:t"];
    assert_eq!(after_steps(&back), [vec![1, 2, 3], vec![1, 2]]);
}

#[test]
fn a_rename_cannot_replace_the_ledger_of_a_forgotten_destination() {
    let project = recovery::shop("");
    configure_all(&project, "x:copy:t y:copy:u");
    write(&project, &[("t", "k", 1), ("u", "k", 2)]);
    settle(&project);
    configure_all(&project, "y:copy:ut");
    settle(&project);
    project.good(&["forget", "shop.x"]);
    configure_all(&project, "x:copy:ut");
    assert!(project.bad(1, &["rename", "shop.y", "shop.x"]).contains("name of a forgotten destination"));
    configure_all(&project, "y:copy:u z:copy:t");
    settle(&project);
    assert_eq!(numbers(&project, "copy.db").len(), 2);
}

#[test]
fn a_successor_does_not_call_a_skipped_dead_letter_delivered() {
    let project = recovery::shop("");
    configure_all(&project, "x:copy:tu");
    run(&project);
    write(&project, &[("t", "k", 1), ("t", "j", 2)]);
    project.good(&["skip", "shop.x", "1"]);
    settle(&project);
    for (before, after) in [("x:copy:u", "y:copy:t"), ("x:copy:u y:copy:v", "z:copy:t")] {
        configure_all(&project, &format!("{before} {after}"));
        run(&project);
        let name = format!("shop.{}", &after[..1]);
        assert!(project.litepost(&["where", "1"]).says(&format!("{name}: became a dead letter")));
        assert!(project.litepost(&["where", "2"]).says(&format!("{name}: delivered")));
    }
    assert_eq!(numbers(&project, "copy.db"), [2]);
}

#[test]
fn forget_reapplies_after_an_earlier_move() {
    let steps =
        ["y:copy:ut", "y:copy:u z:copy:t", "!y:copy:u w:copy:t", "forget shop.z --reapply", "y:copy:u w:copy:t"];
    assert_eq!(after_steps(&steps)[0], [1, 2, 2, 3]);
}

#[test]
fn a_topic_with_a_pending_replay_waits_before_it_moves_from_a_sink_that_holds() {
    let project = recovery::shop("");
    let configure = |name: &str| {
        let on_dead = if name == "old" { "hold" } else { "continue" };
        let sink =
            format!("[app.shop.sink.{name}]\ntype = 'file'\non_dead = '{on_dead}'\nconnection.path = '{name}.jsonl'\n");
        project.configure(&format!("[app.shop]\ndatabase = 'shop.db'\n{sink}"));
    };
    configure("old");
    run(&project);
    write(&project, &[("b", "k", 1)]);
    project.good(&["skip", "shop.old", "1"]);
    run(&project);
    project.good(&["dead", "replay", "--destination", "shop.old"]);
    write(&project, &[("b", "k", 2)]);
    configure("new");
    assert_eq!(project.litepost(&["run", "--until-idle"]).code, 1);
    assert!(project.litepost(&["status"]).says("event 2 is a replay that shop.old must receive"));
    project.good(&["skip", "shop.old", "2"]);
    run(&project);
    assert!(project.read("new.jsonl").contains(r#""seq":3"#));
}

#[test]
fn a_topic_with_a_held_key_waits_before_it_moves_between_sinks() {
    for (before, after) in [("'a', 'b'", "'a'"), ("'b*'", "'a'"), ("'b'", "")] {
        let project = recovery::shop("");
        let configure = |old: &str, new: &str| {
            let sink = |(name, topics): (&str, &str)| {
                format!(
                    "[app.shop.sink.{name}]\ntype = 'file'\ntopics = [{topics}]\nconnection.path = '{name}.jsonl'\n"
                )
            };
            let sinks: String =
                [("old", old), ("new", new)].into_iter().filter(|s| !s.1.is_empty()).map(sink).collect();
            project.configure(&format!("[app.shop]\ndatabase = 'shop.db'\n{sinks}"));
        };
        configure(before, "'c'");
        run(&project);
        project.good(&["pause", "shop.old", "--key", "k"]);
        write(&project, &[("b", "k", 1)]);
        project.litepost(&["run", "--until-idle"]);
        // A file rejects nothing, so the pause is turned into a hold.
        outbox(&project)
            .execute_batch("DELETE FROM litepost_pause; UPDATE litepost_blocked SET error_code = 'x'")
            .unwrap();
        configure(after, "'b', 'c'");
        let lines = || project.read("new.jsonl").lines().count();
        assert_eq!((project.litepost(&["run", "--until-idle"]).code, lines()), (1, 0), "{before}");
        assert!(project.litepost(&["status"]).says("behind a dead letter, and moving"), "{before}");
        assert!(project.litepost(&["status"]).says("litepost resume shop.old --key=k"), "{before}");
        project.good(&["resume", "shop.old", "--key=k"]);
        litepost_testkit::until("the topic has moved", || project.litepost(&["run", "--until-idle"]).code == 0);
        assert_eq!(lines(), 1, "{before}");
    }
}

#[test]
fn forget_is_refused_only_for_a_successor_on_the_same_database() {
    for (database, expected) in [("copy.db", vec![1, 1]), ("other.db", vec![1])] {
        let project = before(KEYS);
        std::fs::copy(project.path("copy.db"), project.path("other.db")).unwrap();
        write(&project, &[("b", "k", 1)]);
        settle(&project);
        let text = project.read("litepost.toml");
        project.configure(&text.replace("db.copy", "db.new").replace("copy.db", database));
        if database == "copy.db" {
            assert!(project.bad(1, &["forget", "shop.copy"]).contains("--reapply"));
            project.good(&["forget", "shop.copy", "--reapply"]);
        } else {
            project.good(&["forget", "shop.copy"]);
        }
        settle(&project);
        assert_eq!(numbers(&project, database), expected);
    }
}

/// The lane applies its new filter before anything has found the event of `b` unrouted, and stops behind the ledger.
#[test]
#[cfg(feature = "failpoints")]
fn an_event_found_unrouted_after_the_filter_changed_repeats_nothing() {
    let project = recovery::shop("");
    configure(&project, KEYS, &["a"], &["c"], false);
    run(&project);
    project.good(&["pause", "shop.second"]);
    write(&project, &[("b", "k", 1), ("a", "k", 2)]);
    outbox(&project).execute("DELETE FROM litepost_meta WHERE name GLOB 'routes:shop.second*'", []).unwrap();
    crate::system::moved::crash(&project);
    assert_eq!(applied(&project), "2");

    configure(&project, KEYS, &["a", "b"], &["c"], false);
    let mut relay = project.command(&["run", "--until-idle"]);
    assert_eq!(relay.env("LITEPOST_FAILPOINT", "settle.before-commit=abort").output().unwrap().status.code(), None);
    // As after an error or a handover, which release the lease.
    outbox(&project).execute("UPDATE litepost_cursor SET owner = NULL, holder = NULL", []).unwrap();
    project.good(&["pause", "shop.copy"]);
    project.good(&["resume", "shop.second"]);
    run(&project);
    project.good(&["resume", "shop.copy"]);
    settle(&project);
    assert_eq!(applied(&project), "2 1");
}

#[test]
#[cfg(feature = "failpoints")]
fn an_unrouted_event_is_pending_while_a_destination_may_gain_it() {
    let sink = |name: &str, topics: &str| {
        format!("[app.shop.sink.{name}]\ntype = 'file'\ntopics = [{topics}]\nconnection.path = '{name}.jsonl'\n")
    };
    for (name, sinks) in [("new", sink("old", "'a'") + &sink("new", "'b'")), ("old", sink("old", "'a', 'b'"))] {
        let project = recovery::shop("");
        let configure = |sinks: &str| project.configure(&format!("[app.shop]\ndatabase = 'shop.db'\n{sinks}"));
        configure(&sink("old", "'a'"));
        write(&project, &[("b", "k", 1), ("a", "k", 2)]);
        run(&project);
        project.good(&["prune"]);
        configure(&sinks);
        if name == "new" {
            let mut relay = project.command(&["run", "--until-idle"]);
            relay.env("LITEPOST_FAILPOINT", "register.after-commit=abort").output().unwrap();
        }
        let found = project.good(&["where", "1"]);
        assert!(found.contains(&format!("shop.{name}: pending")), "{found}");
        run(&project);
        assert!(project.read(&format!("{name}.jsonl")).contains(r#""topic":"b""#));
    }
}

#[test]
fn superseded_statements_hold_no_key() {
    let project = recovery::shop("");
    write(&project, &[("b", "k", 1), ("b", "k", 2)]);
    route(&project, "retain = '1h'\nstart = 'now'", &["a", "b"]);
    run(&project);
    write(&project, &[("b", "k", 3)]);
    run(&project);
    configure(&project, "retain = '1h'\non_dead = 'hold'", &["a"], &["b"], false);
    write(&project, &[("b", "k", 4)]);
    run(&project);
    assert_eq!(applied(&project), "3 4");
    assert_eq!(project.good(&["dead", "list", "--json"]).matches("\"superseded\"").count(), 2);
}
