//! A SQL destination that has lost data stops, whatever happens to the outbox, and can be recovered.

use litepost_testkit::cli::Project;

use crate::recovery::{self, applied, configure, run, write};

pub(crate) fn copy(project: &Project, from: &str, to: &str) {
    std::fs::copy(project.path(from), project.path(to)).unwrap();
}

/// The destination has confirmed 1 to 3, and has only 1. Event 4 is pending.
fn restored() -> Project {
    let project = recovery::shop("");
    copy(&project, "copy.db", "empty.db");
    write(&project, &[("a", 1)]);
    run(&project);
    copy(&project, "copy.db", "backup.db");
    write(&project, &[("a", 2), ("a", 3)]);
    run(&project);
    copy(&project, "backup.db", "copy.db");
    write(&project, &[("a", 4)]);
    project
}

pub(crate) fn adopt(project: &Project) {
    copy(project, "shop.db", "moved.db");
    std::fs::rename(project.path("moved.db"), project.path("shop.db")).unwrap();
    project.good(&["adopt"]);
}

fn assert_stops(project: &Project) {
    let ended = project.litepost(&["run", "--until-idle"]);
    assert!(ended.code == 1 && ended.says("has lost data"), "{ended:#?}");
}

#[test]
fn adoptions_do_not_hide_a_loss() {
    for (command, expected) in [("rewind", "1 2 3 4"), ("skip", "1 4")] {
        let project = restored();
        adopt(&project);
        adopt(&project);
        let verified = project.litepost(&["verify", "--remote"]);
        assert!(verified.code == 1 && verified.says("confirmed events up to 3"), "{verified:#?}");
        assert_stops(&project);
        assert!(project.litepost(&["where", "2"]).says("possibly lost"));
        project.good(&[command, "shop.copy", "--lost"]);
        run(&project);
        assert_eq!(applied(&project), expected);
        project.good(&["verify", "--remote"]);
    }
}

#[test]
fn a_backup_from_before_a_rename_lacks_only_the_later_events() {
    for (is_complete, expected) in [(false, "1 2 3"), (true, "1 3")] {
        let project = recovery::shop("");
        write(&project, &[("a", 1)]);
        run(&project);
        copy(&project, "copy.db", "backup.db");
        for (from, to) in [("copy", "second"), ("second", "third")] {
            let config = project.read("litepost.toml");
            project.configure(&config.replace(&format!("db.{from}]"), &format!("db.{to}]")));
            project.good(&["rename", &format!("shop.{from}"), &format!("shop.{to}")]);
        }
        if !is_complete {
            write(&project, &[("a", 2)]);
            run(&project);
        }
        copy(&project, "backup.db", "copy.db");
        assert_eq!(project.litepost(&["verify", "--remote"]).code == 0, is_complete);
        if !is_complete {
            project.good(&["rewind", "shop.third", "--lost"]);
        }
        write(&project, &[("a", 3)]);
        project.good(&["run", "--until-idle"]);
        assert_eq!(applied(&project), expected);
        project.good(&["verify", "--remote"]);
    }
}

#[test]
fn a_backup_from_before_a_rename_is_refused_once_the_old_name_is_in_use_again() {
    let project = recovery::shop("");
    write(&project, &[("a", 1), ("a", 2)]);
    let other = r#"{"sql":"INSERT INTO applied (n) VALUES (9)","args":[]}"#;
    project.good(&["enqueue", "--topic", "other", "--type", "sql", "--payload", other]);
    write(&project, &[("a", 3)]);
    run(&project);
    copy(&project, "copy.db", "backup.db");
    let config = project.read("litepost.toml").replace("db.copy]", "db.second]");
    project.configure(&config);
    project.good(&["rename", "shop.copy", "shop.second"]);
    let reuse = "[app.shop.db.copy]\ntype = 'sqlite'\ntables = ['other']\nconnection.path = 'copy.db'\n";
    project.configure(&format!("{config}{reuse}"));
    run(&project);
    assert_eq!(applied(&project), "1 2 3 9");
    copy(&project, "backup.db", "copy.db");
    for name in ["shop.copy", "shop.second"] {
        assert!(project.bad(1, &["rewind", name, "--lost"]).contains("a backup older than"), "{name}");
    }
}

#[test]
fn a_destination_that_took_over_a_name_does_not_trust_the_restored_rows_of_its_earlier_owner() {
    let project = recovery::shop("");
    let configure = |first: &str, second: &str| {
        let one = |name, table| {
            format!("[app.shop.db.{name}]\ntype = 'sqlite'\ntables = ['{table}']\nconnection.path = 'copy.db'\n")
        };
        let both = [one(first, "applied"), one(second, "other")].concat();
        project.configure(&format!("[app.shop]\ndatabase = 'shop.db'\nretain = '1h'\n{both}"));
    };
    configure("a", "b");
    run(&project);
    project.good(&["pause", "shop.b"]);
    let other = r#"{"sql":"INSERT INTO applied (n) VALUES (9)","args":[]}"#;
    project.good(&["enqueue", "--topic", "other", "--type", "sql", "--payload", other]);
    write(&project, &[("a", 1)]);
    run(&project);
    copy(&project, "copy.db", "backup.db");
    project.good(&["resume", "shop.b"]);
    run(&project);
    configure("x", "b");
    project.good(&["rename", "shop.a", "shop.x"]);
    configure("x", "a");
    project.good(&["rename", "shop.b", "shop.a"]);
    for _ in 0..2 {
        project.good(&["verify", "--remote"]);
        project.good(&["run", "--until-idle"]);
    }

    copy(&project, "backup.db", "copy.db");
    assert!(project.litepost(&["verify", "--remote"]).says("a name that was in use before"));
    assert!(project.litepost(&["run", "--until-idle"]).says("a name that was in use before"));
    assert!(project.bad(1, &["rewind", "shop.a", "--lost"]).contains("a backup older than"));
    project.good(&["rewind", "shop.a", "--to", "1", "--reapply"]);
    project.good(&["skip", "shop.x", "--lost"]);
    project.good(&["run", "--until-idle"]);
    assert_eq!(applied(&project), "1 9");
}

#[test]
fn an_accepted_loss_skips_nothing_because_of_the_rows_of_a_names_earlier_owner() {
    let one = |name: &str, table: &str| {
        format!("[app.shop.db.{name}]\ntype = 'sqlite'\ntables = ['{table}']\nconnection.path = 'copy.db'\n")
    };
    for (is_forgotten, is_adopted) in [(false, false), (true, false), (false, true)] {
        let project = recovery::shop("");
        let configure = |destinations: String| {
            project.configure(&format!("[app.shop]\ndatabase = 'shop.db'\nretain = '1h'\n{destinations}"));
        };
        let enqueue = |n: i64| {
            let payload = format!(r#"{{"sql":"INSERT INTO applied (n) VALUES ({n})"}}"#);
            project.good(&["enqueue", "--topic", "other", "--type", "sql", "--payload", &payload]);
        };
        configure(one("a", "applied") + &one("b", "other"));
        enqueue(1);
        run(&project);
        project.good(&["pause", "shop.b"]);
        enqueue(2);
        write(&project, &[("a", 3)]);
        run(&project);
        copy(&project, "copy.db", "backup.db");
        if is_adopted {
            adopt(&project);
        }
        if is_forgotten {
            // Its name is free only once its statements are pruned, so event 2 is lost instead of pending.
            project.good(&["resume", "shop.b"]);
            run(&project);
            enqueue(4);
            run(&project);
            enqueue(5);
            project.configure(&format!("[app.shop]\ndatabase = 'shop.db'\n{}", one("b", "other")));
            project.good(&["prune"]);
        }
        let kept = if is_forgotten { String::new() } else { one("x", "applied") };
        configure(kept.clone() + &one("b", "other"));
        project.good(if is_forgotten { &["forget", "shop.a"] } else { &["rename", "shop.a", "shop.x"] });
        configure(kept + &one("a", "other"));
        project.good(&["rename", "shop.b", "shop.a"]);

        copy(&project, "backup.db", "copy.db");
        project.litepost(&["resume", "shop.a"]);
        let case = (is_forgotten, is_adopted);
        assert!(project.litepost(&["run", "--until-idle"]).says("a name that was in use before"), "{case:?}");
        project.good(&["skip", "shop.a", "--lost"]);
        let ended = project.litepost(&["run", "--until-idle"]);
        assert_eq!(applied(&project), if is_forgotten { "1 3 5" } else { "1 3 2" }, "{case:?}");
        assert_eq!(ended.says("rewind shop.x --lost"), !is_forgotten, "its rows are under the reused name: {case:?}");
    }
}

#[test]
fn an_adopted_outbox_delivers_to_an_empty_database_unless_it_was_stopped() {
    let project = restored();
    copy(&project, "empty.db", "copy.db");
    adopt(&project);
    run(&project);
    assert_eq!(applied(&project), "4");
    assert!(is_possibly_lost(&project, "3") && !is_possibly_lost(&project, "4"));

    copy(&project, "empty.db", "copy.db");
    write(&project, &[("a", 5)]);
    assert_stops(&project);
    adopt(&project);
    assert_stops(&project);
}

#[test]
fn nothing_is_pruned_while_the_destination_is_stopped() {
    let project = restored();
    assert_stops(&project);
    let config = project.read("litepost.toml");
    project.configure(&config.replace("retain = '1h'", ""));
    let oldest = || {
        project.good(&["prune"]);
        project.column::<i64>("shop.db", "SELECT min(seq) FROM litepost_outbox")
    };
    assert_eq!(oldest(), [1]);
    project.good(&["rewind", "shop.copy", "--lost"]);
    run(&project);
    assert_eq!((applied(&project).as_str(), oldest()), ("1 2 3 4", vec![4]));
}

fn is_possibly_lost(project: &Project, event: &str) -> bool {
    project.good(&["where", event]).contains("possibly lost")
}

#[test]
fn a_loss_outlasts_an_outage_and_a_change_of_lanes_until_the_data_is_back() {
    let project = recovery::shop("");
    write(&project, &[("a", 1)]);
    run(&project);
    copy(&project, "copy.db", "backup.db");
    write(&project, &[("a", 2), ("a", 3)]);
    run(&project);
    copy(&project, "copy.db", "complete.db");
    copy(&project, "backup.db", "copy.db");
    assert_stops(&project);

    std::fs::remove_file(project.path("copy.db")).unwrap();
    for keys in ["", "lanes = 2"] {
        configure(&project, keys);
        assert!(project.litepost(&["run", "--until-idle"]).says("does not exist"));
        assert!(is_possibly_lost(&project, "2"), "{keys}");
        let status = project.litepost(&["status"]);
        assert!(status.says("has lost data, and is now unavailable") && status.says("does not exist"), "{status:#?}");
        assert!(project.litepost(&["status", "--json"]).says("\"stopped\""));
    }
    let config = project.read("litepost.toml");
    project.configure(&config.replace("retain = '1h'", ""));
    project.good(&["prune"]);
    assert!(is_possibly_lost(&project, "2"), "it is still in the log");

    configure(&project, "lanes = 2");
    copy(&project, "complete.db", "copy.db");
    run(&project);
    assert!(project.good(&["where", "2"]).contains("shop.copy: delivered"));
}

#[test]
fn only_the_events_that_a_rewind_applies_again_are_delivered() {
    for (flags, expected) in [(&["--lost"][..], [false, false]), (&["--to", "3", "--reapply"], [true, false])] {
        let project = restored();
        assert_stops(&project);
        project.good(&[&["rewind", "shop.copy"], flags].concat());
        run(&project);
        assert_eq!(["2", "3"].map(|event| is_possibly_lost(&project, event)), expected, "{flags:?}");
    }
}

#[test]
fn pending_counts_the_lost_events_under_any_number_of_lanes() {
    let project = recovery::shop("lanes = 4");
    let keys = ["a", "b", "c", "d", "e", "f"];
    write(&project, &keys.map(|key| (key, 1)));
    run(&project);
    copy(&project, "copy.db", "backup.db");
    write(&project, &[("a", 2), ("a", 3), ("a", 4), ("a", 5)]);
    run(&project);
    std::fs::remove_file(project.path("copy.db")).unwrap();
    copy(&project, "backup.db", "copy.db");
    project.good(&["rewind", "shop.copy", "--lost"]);
    std::fs::remove_file(project.path("copy.db")).unwrap();
    let pending = ["lanes = 4", "lanes = 8", "lanes = 2"].map(|lanes| {
        configure(&project, lanes);
        project.litepost(&["run", "--until-idle"]);
        project.litepost(&["status", "--json"]).json()["destinations"][0]["pending"].clone()
    });
    assert_eq!(pending, [4, 4, 4]);
}

#[cfg(unix)]
#[test]
fn nothing_is_acknowledged_to_a_file_that_was_replaced() {
    let project = recovery::shop("");
    recovery::target(&project, "PRAGMA journal_mode = WAL");
    copy(&project, "copy.db", "backup.db");
    let mut relay = project.relay();
    write(&project, &[("a", 1)]);
    project.good(&["drain", "shop.copy"]);
    for name in ["copy.db", "copy.db-wal", "copy.db-shm"] {
        std::fs::remove_file(project.path(name)).unwrap();
    }
    write(&project, &[("a", 2)]);
    let acked = || project.column::<i64>("shop.db", "SELECT acked FROM litepost_cursor");
    let is_failing = || project.column::<i64>("shop.db", "SELECT state <> 'closed' FROM litepost_cursor") == [1];
    relay.until("the event is sent", |_| is_failing() || acked() == [2]);
    assert_eq!(acked(), [1]);
    let timed_out = project.litepost(&["drain", "shop.copy", "--timeout", "0"]);
    assert!(timed_out.says("copy.db"), "{timed_out:#?}");
    std::fs::rename(project.path("backup.db"), project.path("copy.db")).unwrap();
    relay.until_logged("has lost data");
}

#[test]
fn a_rewind_that_cannot_ask_the_destination_is_refused() {
    let project = restored();
    std::fs::remove_file(project.path("copy.db")).unwrap();
    assert!(project.bad(1, &["rewind", "shop.copy", "--lost"]).contains("cannot query"));
}

#[test]
fn a_skip_records_only_a_loss_that_has_happened() {
    let project = restored();
    project.good(&["skip", "shop.copy", "--lost"]);
    run(&project);
    assert!(project.good(&["skip", "shop.copy", "--lost"]).contains("nothing to accept"));
    assert_eq!(["2", "4"].map(|event| is_possibly_lost(&project, event)), [true, false]);
}

/// A Redis destination that has confirmed one event.
fn redis() -> (Project, litepost_testkit::servers::Redis) {
    let (project, server) = (Project::new(), litepost_testkit::servers::Redis::start());
    let sink = format!("type = 'redis'\nconnection.url = '{}'", server.url());
    project.configure(&format!("[app.shop]\ndatabase = 'shop.db'\n[app.shop.sink.bus]\n{sink}\n"));
    project.good(&["migrate"]);
    project.good(&ENQUEUE);
    project.good(&["run", "--until-idle"]);
    (project, server)
}

const ENQUEUE: [&str; 5] = ["enqueue", "--topic", "orders", "--payload", "{}"];

/// What a failover to a lagging replica leaves.
const ROLL_BACK: &str = "for _, k in ipairs(redis.call('KEYS', 'litepost:*')) do redis.call('HSET', k, 'seq', 0) end";

#[test]
fn drain_and_skip_ask_redis() {
    let (project, server) = redis();
    project.good(&["drain", "shop.bus"]);
    assert!(project.good(&["skip", "shop.bus", "--lost"]).contains("nothing to accept"));
    server.cli(&["FLUSHALL"]);
    let said = project.bad(1, &["drain", "shop.bus"]);
    assert!(said.contains("has lost data") && said.contains("--to SEQ --reapply"), "{said}");
    project.good(&["skip", "shop.bus", "--lost"]);
    assert!(is_possibly_lost(&project, "1"));
}

#[test]
fn an_adoption_does_not_hide_what_redis_has_lost() {
    for recovery in [&["skip", "shop.bus", "--lost"][..], &["rewind", "shop.bus", "--to", "1", "--reapply"]] {
        let (project, server) = redis();
        server.cli(&["FLUSHALL"]);
        for _ in 0..2 {
            project.good(&["adopt", "--in-place"]);
            for command in [["verify", "--remote"], ["drain", "shop.bus"], ["run", "--until-idle"]] {
                let found = project.litepost(&command);
                assert!(found.code == 1 && found.says("has lost data"), "{found:#?}");
            }
        }
        assert!(is_possibly_lost(&project, "1"));
        project.good(recovery);
        project.good(&["run", "--until-idle"]);
        project.good(&["verify", "--remote"]);
        assert_eq!(server.cli(&["XLEN", "orders"]).trim(), if recovery[0] == "skip" { "0" } else { "1" });
    }
}

#[test]
fn a_restored_copy_may_deliver_to_an_empty_redis() {
    let (project, server) = redis();
    project.good(&["backup", "--database", "shop.db", "backup.db"]);
    std::fs::rename(project.path("backup.db"), project.path("shop.db")).unwrap();
    server.cli(&["FLUSHALL"]);
    project.good(&["adopt"]);
    project.good(&ENQUEUE);
    project.good(&["run", "--until-idle"]);
    assert_eq!(server.cli(&["XLEN", "orders"]).trim(), "1");
}

#[test]
fn verify_asks_redis_and_writes_nothing() {
    let (project, server) = redis();
    let changes =
        || server.cli(&["INFO", "persistence"]).lines().find(|line| line.contains("changes")).map(str::to_owned);
    let before = changes().unwrap();
    assert!(!project.good(&["verify", "--remote"]).contains("not checked"));
    assert_eq!(changes(), Some(before));
    server.cli(&["FLUSHALL"]);
    let found = project.litepost(&["verify", "--remote"]);
    assert!(found.code == 1 && found.says("has lost data") && found.says("rewind shop.bus --to"), "{found:#?}");
    server.kill();
    let found = project.litepost(&["verify", "--remote"]);
    assert!(found.code == 1 && found.says("cannot be read"), "{found:#?}");
}

#[test]
fn verify_asks_each_node_of_a_redis_cluster() {
    let (project, cluster) = (Project::new(), litepost_testkit::servers::RedisCluster::start());
    let sink = format!("type = 'redis'\nconnection.url = '{}'", cluster.nodes[0].url());
    let config = format!("[app.shop]\ndatabase = 'shop.db'\n[app.shop.sink.bus]\n{sink}\n");
    project.configure(&config);
    project.good(&["migrate"]);
    for topic in ["k0", "k1", "k2", "k3", "k4", "k5"] {
        project.good(&["enqueue", "--topic", topic, "--payload", "{}"]);
    }
    project.good(&["run", "--until-idle"]);
    project.good(&["verify", "--remote"]);
    let without_position = cluster.nodes.iter().find(|node| node.cli(&["KEYS", "litepost:shop.bus:*"]).is_empty());
    without_position.unwrap().cli(&["FLUSHALL"]);
    for command in [["verify", "--remote"], ["run", "--until-idle"]] {
        let found = project.litepost(&command);
        assert!(found.code == 1 && found.says("has lost data"), "{found:#?}");
    }
    project.configure(&(config + "connection.on_loss = 'continue'"));
    project.good(&["run", "--until-idle"]);
    project.good(&["verify", "--remote"]);
    assert!(is_possibly_lost(&project, "6"));
}

#[test]
fn a_loss_that_the_configuration_accepts_is_reported() {
    for loss in [&["FLUSHALL"][..], &["EVAL", ROLL_BACK, "0"]] {
        let (project, server) = redis();
        let config = project.read("litepost.toml");
        project.configure(&(config + "connection.on_loss = 'continue'"));
        server.cli(loss);
        for (command, code) in [(["drain", "shop.bus"], 0), (["verify", "--remote"], 1)] {
            let answer = project.litepost(&command);
            assert!(answer.code == code && answer.says("has lost data"), "{loss:?}: {answer:#?}");
        }
        assert!(project.litepost(&["run", "--until-idle"]).says("resuming without the lost entries"), "{loss:?}");
        assert!(is_possibly_lost(&project, "1"));
        for command in [["drain", "shop.bus"], ["verify", "--remote"]] {
            let answer = project.litepost(&command);
            assert!(answer.code == 0 && answer.says("events up to 1 may be missing"), "{loss:?}: {answer:#?}");
        }
    }
}

#[cfg(unix)]
#[test]
fn a_flush_is_not_blamed_on_the_outbox() {
    let (project, server) = redis();
    let mut relay = project.relay();
    project.good(&ENQUEUE);
    project.good(&["drain", "shop.bus"]);
    server.cli(&["FLUSHALL"]);
    project.good(&ENQUEUE);
    relay.until_logged("has lost data");
    assert!(!relay.log().contains("fencing token"), "{}", relay.log());
}
