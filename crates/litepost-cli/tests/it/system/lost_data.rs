//! A SQL destination that has lost data stops, whatever happens to the outbox, and can be recovered.

use litepost_testkit::until;

use crate::daemon::{Daemon, log_of};
use crate::recovery::{applied, configure, run, shop, write};
use crate::support::{Place, column};

pub(crate) fn copy(place: &Place, from: &str, to: &str) {
    std::fs::copy(place.path(from), place.path(to)).unwrap();
}

/// The destination has confirmed 1 to 3, and has only 1. Event 4 is pending.
fn restored() -> Place {
    let place = shop("");
    copy(&place, "copy.db", "empty.db");
    write(&place, &[("a", 1)]);
    run(&place);
    copy(&place, "copy.db", "backup.db");
    write(&place, &[("a", 2), ("a", 3)]);
    run(&place);
    copy(&place, "backup.db", "copy.db");
    write(&place, &[("a", 4)]);
    place
}

pub(crate) fn adopt(place: &Place) {
    copy(place, "shop.db", "moved.db");
    std::fs::rename(place.path("moved.db"), place.path("shop.db")).unwrap();
    place.good(&["adopt"]);
}

fn assert_stops(place: &Place) {
    let ended = place.litepost(&["run", "--until-idle"]);
    assert!(ended.code == 1 && ended.says("has lost data"), "{ended:#?}");
}

#[test]
fn adoptions_do_not_hide_a_loss() {
    for (command, expected) in [("rewind", "1 2 3 4"), ("skip", "1 4")] {
        let place = restored();
        adopt(&place);
        adopt(&place);
        let verified = place.litepost(&["verify", "--remote"]);
        assert!(verified.code == 1 && verified.says("confirmed events up to 3"), "{verified:#?}");
        assert_stops(&place);
        assert!(place.litepost(&["where", "2"]).says("possibly lost"));
        place.good(&[command, "shop.copy", "--lost"]);
        run(&place);
        assert_eq!(applied(&place), expected);
        place.good(&["verify", "--remote"]);
    }
}

#[test]
fn a_backup_from_before_a_rename_lacks_only_the_later_events() {
    for (is_complete, expected) in [(false, "1 2 3"), (true, "1 3")] {
        let place = shop("");
        write(&place, &[("a", 1)]);
        run(&place);
        copy(&place, "copy.db", "backup.db");
        for (from, to) in [("copy", "second"), ("second", "third")] {
            let config = std::fs::read_to_string(place.path("litepost.toml")).unwrap();
            place.write("litepost.toml", config.replace(&format!("db.{from}]"), &format!("db.{to}]")));
            place.good(&["rename", &format!("shop.{from}"), &format!("shop.{to}")]);
        }
        if !is_complete {
            write(&place, &[("a", 2)]);
            run(&place);
        }
        copy(&place, "backup.db", "copy.db");
        assert_eq!(place.litepost(&["verify", "--remote"]).code == 0, is_complete);
        if !is_complete {
            place.good(&["rewind", "shop.third", "--lost"]);
        }
        write(&place, &[("a", 3)]);
        place.good(&["run", "--until-idle"]);
        assert_eq!(applied(&place), expected);
        place.good(&["verify", "--remote"]);
    }
}

#[test]
fn a_backup_from_before_a_rename_is_refused_once_the_old_name_is_in_use_again() {
    let place = shop("");
    write(&place, &[("a", 1), ("a", 2)]);
    let other = r#"{"sql":"INSERT INTO applied (n) VALUES (9)","args":[]}"#;
    place.good(&["enqueue", "--topic", "other", "--type", "sql", "--payload", other]);
    write(&place, &[("a", 3)]);
    run(&place);
    copy(&place, "copy.db", "backup.db");
    let config = std::fs::read_to_string(place.path("litepost.toml")).unwrap().replace("db.copy]", "db.second]");
    place.write("litepost.toml", &config);
    place.good(&["rename", "shop.copy", "shop.second"]);
    let reuse = "[app.shop.db.copy]\ntype = 'sqlite'\ntables = ['other']\nconnection.path = 'copy.db'\n";
    place.write("litepost.toml", format!("{config}{reuse}"));
    run(&place);
    assert_eq!(applied(&place), "1 2 3 9");
    copy(&place, "backup.db", "copy.db");
    for name in ["shop.copy", "shop.second"] {
        assert!(place.bad(1, &["rewind", name, "--lost"]).contains("a backup older than"), "{name}");
    }
}

#[test]
fn a_destination_that_took_over_a_name_does_not_trust_the_restored_rows_of_its_earlier_owner() {
    let place = shop("");
    let configure = |first: &str, second: &str| {
        let one = |name, table| {
            format!("[app.shop.db.{name}]\ntype = 'sqlite'\ntables = ['{table}']\nconnection.path = 'copy.db'\n")
        };
        let both = [one(first, "applied"), one(second, "other")].concat();
        place.write("litepost.toml", format!("[app.shop]\ndatabase = 'shop.db'\nretain = '1h'\n{both}"));
    };
    configure("a", "b");
    run(&place);
    place.good(&["pause", "shop.b"]);
    let other = r#"{"sql":"INSERT INTO applied (n) VALUES (9)","args":[]}"#;
    place.good(&["enqueue", "--topic", "other", "--type", "sql", "--payload", other]);
    write(&place, &[("a", 1)]);
    run(&place);
    copy(&place, "copy.db", "backup.db");
    place.good(&["resume", "shop.b"]);
    run(&place);
    configure("x", "b");
    place.good(&["rename", "shop.a", "shop.x"]);
    configure("x", "a");
    place.good(&["rename", "shop.b", "shop.a"]);
    for _ in 0..2 {
        place.good(&["verify", "--remote"]);
        place.good(&["run", "--until-idle"]);
    }

    copy(&place, "backup.db", "copy.db");
    assert!(place.litepost(&["verify", "--remote"]).says("a name that was in use before"));
    assert!(place.litepost(&["run", "--until-idle"]).says("a name that was in use before"));
    assert!(place.bad(1, &["rewind", "shop.a", "--lost"]).contains("a backup older than"));
    place.good(&["rewind", "shop.a", "--to", "1", "--reapply"]);
    place.good(&["skip", "shop.x", "--lost"]);
    place.good(&["run", "--until-idle"]);
    assert_eq!(applied(&place), "1 9");
}

#[test]
fn an_accepted_loss_skips_nothing_because_of_the_rows_of_a_names_earlier_owner() {
    let one = |name: &str, table: &str| {
        format!("[app.shop.db.{name}]\ntype = 'sqlite'\ntables = ['{table}']\nconnection.path = 'copy.db'\n")
    };
    for (is_forgotten, is_adopted) in [(false, false), (true, false), (false, true)] {
        let place = shop("");
        let configure = |destinations: String| {
            place.write("litepost.toml", format!("[app.shop]\ndatabase = 'shop.db'\nretain = '1h'\n{destinations}"));
        };
        let enqueue = |n: i64| {
            let payload = format!(r#"{{"sql":"INSERT INTO applied (n) VALUES ({n})"}}"#);
            place.good(&["enqueue", "--topic", "other", "--type", "sql", "--payload", &payload]);
        };
        configure(one("a", "applied") + &one("b", "other"));
        enqueue(1);
        run(&place);
        place.good(&["pause", "shop.b"]);
        enqueue(2);
        write(&place, &[("a", 3)]);
        run(&place);
        copy(&place, "copy.db", "backup.db");
        if is_adopted {
            adopt(&place);
        }
        if is_forgotten {
            // Its name is free only once its statements are pruned, so event 2 is lost instead of pending.
            place.good(&["resume", "shop.b"]);
            run(&place);
            enqueue(4);
            run(&place);
            enqueue(5);
            place.write("litepost.toml", format!("[app.shop]\ndatabase = 'shop.db'\n{}", one("b", "other")));
            place.good(&["prune"]);
        }
        let kept = if is_forgotten { String::new() } else { one("x", "applied") };
        configure(kept.clone() + &one("b", "other"));
        place.good(if is_forgotten { &["forget", "shop.a"] } else { &["rename", "shop.a", "shop.x"] });
        configure(kept + &one("a", "other"));
        place.good(&["rename", "shop.b", "shop.a"]);

        copy(&place, "backup.db", "copy.db");
        place.litepost(&["resume", "shop.a"]);
        let case = (is_forgotten, is_adopted);
        assert!(place.litepost(&["run", "--until-idle"]).says("a name that was in use before"), "{case:?}");
        place.good(&["skip", "shop.a", "--lost"]);
        let ended = place.litepost(&["run", "--until-idle"]);
        assert_eq!(applied(&place), if is_forgotten { "1 3 5" } else { "1 3 2" }, "{case:?}");
        assert_eq!(ended.says("rewind shop.x --lost"), !is_forgotten, "its rows are under the reused name: {case:?}");
    }
}

#[test]
fn an_adopted_outbox_delivers_to_an_empty_database_unless_it_was_stopped() {
    let place = restored();
    copy(&place, "empty.db", "copy.db");
    adopt(&place);
    run(&place);
    assert_eq!(applied(&place), "4");
    assert!(is_possibly_lost(&place, "3") && !is_possibly_lost(&place, "4"));

    copy(&place, "empty.db", "copy.db");
    write(&place, &[("a", 5)]);
    assert_stops(&place);
    adopt(&place);
    assert_stops(&place);
}

#[test]
fn nothing_is_pruned_while_the_destination_is_stopped() {
    let place = restored();
    assert_stops(&place);
    let config = std::fs::read_to_string(place.path("litepost.toml")).unwrap();
    place.write("litepost.toml", config.replace("retain = '1h'", ""));
    let oldest = || {
        place.good(&["prune"]);
        column(&place.path("shop.db"), "SELECT min(seq) FROM litepost_outbox")
    };
    assert_eq!(oldest(), [1]);
    place.good(&["rewind", "shop.copy", "--lost"]);
    run(&place);
    assert_eq!((applied(&place).as_str(), oldest()), ("1 2 3 4", vec![4]));
}

fn is_possibly_lost(place: &Place, event: &str) -> bool {
    place.good(&["where", event]).contains("possibly lost")
}

#[test]
fn a_loss_outlasts_an_outage_and_a_change_of_lanes_until_the_data_is_back() {
    let place = shop("");
    write(&place, &[("a", 1)]);
    run(&place);
    copy(&place, "copy.db", "backup.db");
    write(&place, &[("a", 2), ("a", 3)]);
    run(&place);
    copy(&place, "copy.db", "complete.db");
    copy(&place, "backup.db", "copy.db");
    assert_stops(&place);

    std::fs::remove_file(place.path("copy.db")).unwrap();
    for keys in ["", "lanes = 2"] {
        configure(&place, keys);
        assert!(place.litepost(&["run", "--until-idle"]).says("does not exist"));
        assert!(is_possibly_lost(&place, "2"), "{keys}");
        let status = place.litepost(&["status"]);
        assert!(status.says("has lost data, and is now unavailable") && status.says("does not exist"), "{status:#?}");
        assert!(place.litepost(&["status", "--json"]).says("\"stopped\""));
    }
    let config = std::fs::read_to_string(place.path("litepost.toml")).unwrap();
    place.write("litepost.toml", config.replace("retain = '1h'", ""));
    place.good(&["prune"]);
    assert!(is_possibly_lost(&place, "2"), "it is still in the log");

    configure(&place, "lanes = 2");
    copy(&place, "complete.db", "copy.db");
    run(&place);
    assert!(place.good(&["where", "2"]).contains("shop.copy: delivered"));
}

#[test]
fn only_the_events_that_a_rewind_applies_again_are_delivered() {
    for (flags, expected) in [(&["--lost"][..], [false, false]), (&["--to", "3", "--reapply"], [true, false])] {
        let place = restored();
        assert_stops(&place);
        place.good(&[&["rewind", "shop.copy"], flags].concat());
        run(&place);
        assert_eq!(["2", "3"].map(|event| is_possibly_lost(&place, event)), expected, "{flags:?}");
    }
}

#[test]
fn pending_counts_the_lost_events_under_any_number_of_lanes() {
    let place = shop("lanes = 4");
    let keys = ["a", "b", "c", "d", "e", "f"];
    write(&place, &keys.map(|key| (key, 1)));
    run(&place);
    copy(&place, "copy.db", "backup.db");
    write(&place, &[("a", 2), ("a", 3), ("a", 4), ("a", 5)]);
    run(&place);
    std::fs::remove_file(place.path("copy.db")).unwrap();
    copy(&place, "backup.db", "copy.db");
    place.good(&["rewind", "shop.copy", "--lost"]);
    std::fs::remove_file(place.path("copy.db")).unwrap();
    let pending = ["lanes = 4", "lanes = 8", "lanes = 2"].map(|lanes| {
        configure(&place, lanes);
        place.litepost(&["run", "--until-idle"]);
        let status = place.litepost(&["status", "--json"]).stdout;
        let status: serde_json::Value = serde_json::from_str(&status).unwrap();
        status["destinations"][0]["pending"].clone()
    });
    assert_eq!(pending, [4, 4, 4]);
}

#[cfg(unix)]
#[test]
fn nothing_is_acknowledged_to_a_file_that_was_replaced() {
    let place = shop("");
    crate::recovery::target(&place, "PRAGMA journal_mode = WAL");
    copy(&place, "copy.db", "backup.db");
    let _relay = Daemon::start(&place, &["--admin", "127.0.0.1:0"], &[], None);
    write(&place, &[("a", 1)]);
    place.good(&["drain", "shop.copy"]);
    for name in ["copy.db", "copy.db-wal", "copy.db-shm"] {
        std::fs::remove_file(place.path(name)).unwrap();
    }
    write(&place, &[("a", 2)]);
    let acked = || column(&place.path("shop.db"), "SELECT acked FROM litepost_cursor");
    let is_failing = || column(&place.path("shop.db"), "SELECT state <> 'closed' FROM litepost_cursor") == [1];
    until("the event is sent", || is_failing() || acked() == [2]);
    assert_eq!(acked(), [1]);
    let timed_out = place.litepost(&["drain", "shop.copy", "--timeout", "0"]);
    assert!(timed_out.says("copy.db"), "{timed_out:#?}");
    std::fs::rename(place.path("backup.db"), place.path("copy.db")).unwrap();
    until("the loss is found", || log_of(&place).contains("has lost data"));
}

#[test]
fn a_rewind_that_cannot_ask_the_destination_is_refused() {
    let place = restored();
    std::fs::remove_file(place.path("copy.db")).unwrap();
    assert!(place.bad(1, &["rewind", "shop.copy", "--lost"]).contains("cannot query"));
}

#[test]
fn a_skip_records_only_a_loss_that_has_happened() {
    let place = restored();
    place.good(&["skip", "shop.copy", "--lost"]);
    run(&place);
    assert!(place.good(&["skip", "shop.copy", "--lost"]).contains("nothing to accept"));
    assert_eq!(["2", "4"].map(|event| is_possibly_lost(&place, event)), [true, false]);
}

/// A Redis destination that has confirmed one event.
fn redis() -> (Place, litepost_testkit::servers::Redis) {
    let (place, server) = (Place::new(), litepost_testkit::servers::Redis::start());
    let sink = format!("type = 'redis'\nconnection.url = '{}'", server.url());
    place.write("litepost.toml", format!("[app.shop]\ndatabase = 'shop.db'\n[app.shop.sink.bus]\n{sink}\n"));
    place.good(&["migrate"]);
    place.good(&ENQUEUE);
    place.good(&["run", "--until-idle"]);
    (place, server)
}

const ENQUEUE: [&str; 5] = ["enqueue", "--topic", "orders", "--payload", "{}"];

/// What a failover to a lagging replica leaves.
const ROLL_BACK: &str = "for _, k in ipairs(redis.call('KEYS', 'litepost:*')) do redis.call('HSET', k, 'seq', 0) end";

#[test]
fn drain_and_skip_ask_redis() {
    let (place, server) = redis();
    place.good(&["drain", "shop.bus"]);
    assert!(place.good(&["skip", "shop.bus", "--lost"]).contains("nothing to accept"));
    server.cli(&["FLUSHALL"]);
    let said = place.bad(1, &["drain", "shop.bus"]);
    assert!(said.contains("has lost data") && said.contains("--to SEQ --reapply"), "{said}");
    place.good(&["skip", "shop.bus", "--lost"]);
    assert!(is_possibly_lost(&place, "1"));
}

#[test]
fn an_adoption_does_not_hide_what_redis_has_lost() {
    for recovery in [&["skip", "shop.bus", "--lost"][..], &["rewind", "shop.bus", "--to", "1", "--reapply"]] {
        let (place, server) = redis();
        server.cli(&["FLUSHALL"]);
        for _ in 0..2 {
            place.good(&["adopt", "--in-place"]);
            for command in [["verify", "--remote"], ["drain", "shop.bus"], ["run", "--until-idle"]] {
                let found = place.litepost(&command);
                assert!(found.code == 1 && found.says("has lost data"), "{found:#?}");
            }
        }
        assert!(is_possibly_lost(&place, "1"));
        place.good(recovery);
        place.good(&["run", "--until-idle"]);
        place.good(&["verify", "--remote"]);
        assert_eq!(server.cli(&["XLEN", "orders"]).trim(), if recovery[0] == "skip" { "0" } else { "1" });
    }
}

#[test]
fn a_restored_copy_may_deliver_to_an_empty_redis() {
    let (place, server) = redis();
    place.good(&["backup", "--database", "shop.db", "backup.db"]);
    std::fs::rename(place.path("backup.db"), place.path("shop.db")).unwrap();
    server.cli(&["FLUSHALL"]);
    place.good(&["adopt"]);
    place.good(&ENQUEUE);
    place.good(&["run", "--until-idle"]);
    assert_eq!(server.cli(&["XLEN", "orders"]).trim(), "1");
}

#[test]
fn verify_asks_redis_and_writes_nothing() {
    let (place, server) = redis();
    let changes =
        || server.cli(&["INFO", "persistence"]).lines().find(|line| line.contains("changes")).map(str::to_owned);
    let before = changes().unwrap();
    assert!(!place.good(&["verify", "--remote"]).contains("not checked"));
    assert_eq!(changes(), Some(before));
    server.cli(&["FLUSHALL"]);
    let found = place.litepost(&["verify", "--remote"]);
    assert!(found.code == 1 && found.says("has lost data") && found.says("rewind shop.bus --to"), "{found:#?}");
    server.kill();
    let found = place.litepost(&["verify", "--remote"]);
    assert!(found.code == 1 && found.says("cannot be read"), "{found:#?}");
}

#[test]
fn verify_asks_each_node_of_a_redis_cluster() {
    let (place, cluster) = (Place::new(), litepost_testkit::servers::RedisCluster::start());
    let sink = format!("type = 'redis'\nconnection.url = '{}'", cluster.nodes[0].url());
    let config = format!("[app.shop]\ndatabase = 'shop.db'\n[app.shop.sink.bus]\n{sink}\n");
    place.write("litepost.toml", &config);
    place.good(&["migrate"]);
    for topic in ["k0", "k1", "k2", "k3", "k4", "k5"] {
        place.good(&["enqueue", "--topic", topic, "--payload", "{}"]);
    }
    place.good(&["run", "--until-idle"]);
    place.good(&["verify", "--remote"]);
    let without_position = cluster.nodes.iter().find(|node| node.cli(&["KEYS", "litepost:shop.bus:*"]).is_empty());
    without_position.unwrap().cli(&["FLUSHALL"]);
    for command in [["verify", "--remote"], ["run", "--until-idle"]] {
        let found = place.litepost(&command);
        assert!(found.code == 1 && found.says("has lost data"), "{found:#?}");
    }
    place.write("litepost.toml", config + "connection.on_loss = 'continue'");
    place.good(&["run", "--until-idle"]);
    place.good(&["verify", "--remote"]);
    assert!(is_possibly_lost(&place, "6"));
}

#[test]
fn a_loss_that_the_configuration_accepts_is_reported() {
    for loss in [&["FLUSHALL"][..], &["EVAL", ROLL_BACK, "0"]] {
        let (place, server) = redis();
        let config = std::fs::read_to_string(place.path("litepost.toml")).unwrap();
        place.write("litepost.toml", config + "connection.on_loss = 'continue'");
        server.cli(loss);
        for (command, code) in [(["drain", "shop.bus"], 0), (["verify", "--remote"], 1)] {
            let answer = place.litepost(&command);
            assert!(answer.code == code && answer.says("has lost data"), "{loss:?}: {answer:#?}");
        }
        assert!(place.litepost(&["run", "--until-idle"]).says("resuming without the lost entries"), "{loss:?}");
        assert!(is_possibly_lost(&place, "1"));
        for command in [["drain", "shop.bus"], ["verify", "--remote"]] {
            let answer = place.litepost(&command);
            assert!(answer.code == 0 && answer.says("events up to 1 may be missing"), "{loss:?}: {answer:#?}");
        }
    }
}

#[cfg(unix)]
#[test]
fn a_flush_is_not_blamed_on_the_outbox() {
    let (place, server) = redis();
    let _relay = Daemon::start(&place, &["--admin", "127.0.0.1:0"], &[], None);
    place.good(&ENQUEUE);
    place.good(&["drain", "shop.bus"]);
    server.cli(&["FLUSHALL"]);
    place.good(&ENQUEUE);
    until("the loss is found", || log_of(&place).contains("has lost data"));
    assert!(!log_of(&place).contains("fencing token"), "{}", log_of(&place));
}
