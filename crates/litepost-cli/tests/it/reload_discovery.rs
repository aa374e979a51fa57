//! Which processes `litepost reload` signals: every relay of the outboxes, with or without a lane, and nothing else.

use litepost_testkit::cli::{Project, Relay};
use serde_json::Value as Json;

const HELD: &str = "SELECT count(*) FROM litepost_cursor WHERE owner IS NOT NULL";

fn config(database: &str, destination: &str) -> String {
    format!("[app.shop]\ndatabase = '{database}'\n[app.shop.sink.{destination}]\ntype = 'blackhole'\n")
}

fn project_with_blackhole() -> Project {
    let project = Project::with_config(&config("shop.db", "a"));
    project.good(&["migrate", "--database", "shop.db"]);
    project
}

fn wait_for_lease(project: &Project, relay: &mut Relay) {
    relay.until("the lane is held", |_| project.column::<i64>("shop.db", HELD) == [1]);
}

/// Reloads, and checks that exactly `relays` answer.
#[track_caller]
fn assert_reloads(project: &Project, relays: &[&Relay]) {
    let answers: Vec<Json> = serde_json::from_str(&project.good(&["reload", "--json"])).unwrap();
    let mut expected: Vec<u64> = relays.iter().map(|relay| relay.id().into()).collect();
    expected.sort_unstable();
    assert_eq!(answers.iter().map(|answer| answer["pid"].as_u64().unwrap()).collect::<Vec<_>>(), expected);
}

#[track_caller]
fn assert_no_relay(project: &Project, config: &str) {
    let error = project.bad(1, &["reload", "--config", config, "--timeout", "0.1"]);
    assert!(error.contains("no relay on this machine"), "{error}");
}

#[test]
fn a_relay_that_never_held_a_lane_is_found() {
    let project = project_with_blackhole();
    project.good(&["run", "--until-idle"]);
    project.good(&["pause", "shop.a"]);
    let relay = project.relay();
    assert_reloads(&project, &[&relay]);
    assert_eq!(project.column::<i64>("shop.db", HELD), [0]);
}

#[test]
fn a_standby_is_found_by_reload_and_by_doctor() {
    let project = project_with_blackhole();
    let mut first = project.relay();
    wait_for_lease(&project, &mut first);
    let standby = project.relay();
    assert_reloads(&project, &[&first, &standby]);

    let sql = "UPDATE litepost_meta SET value = json_set(value, '$.version', '0.0.1') \
               WHERE name GLOB 'relay:*' AND value ->> 'pid' = ?1";
    project.database("shop.db").execute(sql, [standby.id()]).unwrap();
    let report = project.litepost(&["doctor", "--json"]).stdout;
    assert!(report.contains(&format!("the relay (process {} on", standby.id())), "{report}");
}

#[test]
fn a_relay_that_started_before_its_database_is_found() {
    let project = Project::with_config(&config("shop.db", "a"));
    let mut relay = project.relay();
    project.good(&["migrate", "--database", "shop.db"]);
    let registered = "SELECT count(*) FROM litepost_meta WHERE name GLOB 'relay:*'";
    relay.until("the relay is registered", |_| project.column::<i64>("shop.db", registered) == [1]);
    assert_reloads(&project, &[&relay]);
}

#[test]
fn a_relay_without_a_registration_is_found_by_its_lease() {
    let project = project_with_blackhole();
    let mut relay = project.relay();
    wait_for_lease(&project, &mut relay);
    project.execute("shop.db", "DELETE FROM litepost_meta WHERE name GLOB 'relay:*'");
    assert_reloads(&project, &[&relay]);
}

#[test]
fn the_relay_of_another_outbox_is_not_signalled() {
    let project = project_with_blackhole();
    let mut relay = project.relay();
    wait_for_lease(&project, &mut relay);
    // The copy has the relay's registration and its lease.
    project.execute("shop.db", &format!("VACUUM INTO '{}'", project.path("copy.db").display()));
    project.write("copy.toml", config("copy.db", "a"));
    assert_no_relay(&project, "copy.toml");

    project.good(&["migrate", "--database", "new.db"]);
    project.write("old.toml", config("shop.db", "a"));
    project.configure(&config("new.db", "a"));
    project.good(&["reload", "--pid", &relay.id().to_string()]);
    assert_no_relay(&project, "old.toml");
    assert_reloads(&project, &[&relay]);
}

/// SIGHUP would end these commands.
#[test]
fn other_commands_that_hold_a_lane_are_not_signalled() {
    let until_idle = &["run", "--until-idle", "--config", "slow.toml"][..];
    for command in [until_idle, &["replicate", "shop.db", "copy.db"]] {
        let project = project_with_blackhole();
        project.execute("shop.db", "CREATE TABLE orders (id INTEGER PRIMARY KEY)");
        let slow = config("shop.db", "a") + "batch_size = 1\nrate_limit = 1\n";
        project.write("slow.toml", slow);
        let backlog = "WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < 1000) \
                       INSERT INTO litepost_outbox (topic, payload) SELECT 't', 'x' FROM n";
        project.execute("shop.db", backlog);
        let mut running = project.start(command);
        wait_for_lease(&project, &mut running);
        assert_no_relay(&project, "litepost.toml");
        let error = project.bad(1, &["reload", "--pid", &running.id().to_string(), "--timeout", "0.1"]);
        assert!(error.contains("is not litepost's relay"), "{error}");
        assert!(running.is_running(), "{command:?}");
    }
}
