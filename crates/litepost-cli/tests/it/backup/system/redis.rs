//! A Redis destination whose outbox is restored in place: no event is skipped, and none is repeated without an adoption.

use litepost_testkit::cli::Project;
use litepost_testkit::servers::Redis;

use crate::backup::epochs::restore_in_place;
use crate::backup::ledger::{WAITS, back_up};
use crate::recovery::run;

const ONCE: &str = "retry = { max_attempts = 1 }";

fn configure(project: &Project, server: &Redis, keys: &str) {
    let sink = format!("type = 'redis'\n{keys}\nconnection.url = '{}'", server.url());
    project.configure(&format!("[app.shop]\ndatabase = 'shop.db'\n[app.shop.sink.bus]\n{sink}\n"));
}

fn project_with_redis(keys: &str) -> (Project, Redis) {
    let (project, server) = (Project::new(), Redis::start());
    configure(&project, &server, keys);
    project.good(&["migrate"]);
    run(&project);
    (project, server)
}

fn write(project: &Project, topics: &[&str]) {
    for topic in topics {
        project.good(&["enqueue", "--topic", topic, "--payload", "{}"]);
    }
}

fn lengths(server: &Redis) -> [String; 3] {
    ["a", "b", "c"].map(|stream| server.cli(&["XLEN", stream]).trim().to_owned())
}

/// Runs the relay while the stream `b` refuses its events.
fn run_without_b(project: &Project, server: &Redis) {
    server.cli(&["SET", "b", "no stream"]);
    run(project);
    server.cli(&["DEL", "b"]);
}

/// Redis has refused event 2 and added 1 and 3. The outbox is restored to when all were pending.
fn passed_after_the_backup() -> (Project, Redis) {
    let (project, server) = project_with_redis(ONCE);
    write(&project, &["a", "b", "c"]);
    back_up(&project);
    run_without_b(&project, &server);
    restore_in_place(&project);
    (project, server)
}

#[test]
fn a_passed_event_stops_the_destination() {
    for is_old in [false, true] {
        let (project, server) = passed_after_the_backup();
        // Version 0.1.1 stores neither field.
        for state in server.cli(&["KEYS", "litepost:*"]).lines().filter(|_| is_old) {
            server.cli(&["HDEL", state, "gaps", "gaps_token"]);
        }
        for _ in 0..2 {
            assert!(project.litepost(&["run", "--until-idle"]).says("run `litepost adopt`"));
        }
        project.good(&["adopt"]);
        project.good(&["run", "--until-idle"]);
        assert_eq!(lengths(&server)[1], "1");
    }
}

#[test]
fn a_passed_event_is_delivered_by_new_lanes() {
    let (project, server) = passed_after_the_backup();
    configure(&project, &server, "lanes = 2");
    project.good(&["run", "--until-idle"]);
    assert_eq!(lengths(&server), ["1"; 3]);
}

#[test]
fn a_key_that_is_blocked_again_repeats_nothing() {
    let (project, server) = project_with_redis(WAITS);
    write(&project, &["b", "a"]);
    run_without_b(&project, &server);
    back_up(&project);
    project.good(&["retry", "shop.bus"]);
    run(&project);
    for database in ["shop.db", "backup.db"] {
        for topic in ["b", "c"] {
            project.good(&["enqueue", "--database", database, "--topic", topic, "--id", topic, "--payload", "{}"]);
        }
    }
    run(&project);
    restore_in_place(&project);
    run(&project);
    project.good(&["retry", "shop.bus"]);
    run(&project);
    assert_eq!(lengths(&server), ["1", "2", "1"]);
}

#[test]
fn an_event_that_was_passed_as_unrouted_is_delivered_when_its_topic_is_added() {
    let (project, server) = project_with_redis("topics = ['a', 'c']");
    write(&project, &["a", "b", "c"]);
    run(&project);
    configure(&project, &server, "");
    project.good(&["run", "--until-idle"]);
    assert_eq!(lengths(&server), ["1"; 3]);
}
