//! Which processes `litepost reload` signals: every relay of the outboxes, with or without a lane, and nothing else.

use std::process::{Child, Stdio};

use litepost_testkit::until;
use serde_json::Value as Json;

use crate::daemon::Daemon;
use crate::support::{Place, column};

const HELD: &str = "SELECT count(*) FROM litepost_cursor WHERE owner IS NOT NULL";

fn config(database: &str, destination: &str) -> String {
    format!("[app.shop]\ndatabase = '{database}'\n[app.shop.sink.{destination}]\ntype = 'blackhole'\n")
}

fn shop() -> Place {
    let place = Place::new();
    place.write("litepost.toml", config("shop.db", "a"));
    place.good(&["migrate", "--database", "shop.db"]);
    place
}

fn start(place: &Place) -> Daemon {
    Daemon::start(place, &["--admin", "127.0.0.1:0"], &[], None)
}

fn wait_for_lease(place: &Place) {
    until("the lane is held", || column(&place.path("shop.db"), HELD) == [1]);
}

/// Reloads, and checks that exactly `relays` answer.
#[track_caller]
fn assert_reloads(place: &Place, relays: &[&Daemon]) {
    let answers: Vec<Json> = serde_json::from_str(&place.good(&["reload", "--json"])).unwrap();
    let mut expected: Vec<u64> = relays.iter().map(|relay| relay.child.id().into()).collect();
    expected.sort_unstable();
    assert_eq!(answers.iter().map(|answer| answer["pid"].as_u64().unwrap()).collect::<Vec<_>>(), expected);
}

#[track_caller]
fn assert_no_relay(place: &Place, config: &str) {
    let error = place.bad(1, &["reload", "--config", config, "--timeout", "0.1"]);
    assert!(error.contains("no relay on this machine"), "{error}");
}

struct Running(Child);

impl Drop for Running {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

#[test]
fn a_relay_that_never_held_a_lane_is_found() {
    let place = shop();
    place.good(&["run", "--until-idle"]);
    place.good(&["pause", "shop.a"]);
    let relay = start(&place);
    assert_reloads(&place, &[&relay]);
    assert_eq!(column(&place.path("shop.db"), HELD), [0]);
}

#[test]
fn a_standby_is_found_by_reload_and_by_doctor() {
    let place = shop();
    let first = start(&place);
    wait_for_lease(&place);
    // Both relays would write to the same log.
    std::fs::remove_file(place.path("relay.log")).unwrap();
    let standby = start(&place);
    assert_reloads(&place, &[&first, &standby]);

    let sql = "UPDATE litepost_meta SET value = json_set(value, '$.version', '0.0.1') \
               WHERE name GLOB 'relay:*' AND value ->> 'pid' = ?1";
    rusqlite::Connection::open(place.path("shop.db")).unwrap().execute(sql, [standby.child.id()]).unwrap();
    let report = place.litepost(&["doctor", "--json"]).stdout;
    assert!(report.contains(&format!("the relay (process {} on", standby.child.id())), "{report}");
}

#[test]
fn a_relay_that_started_before_its_database_is_found() {
    let place = Place::new();
    place.write("litepost.toml", config("shop.db", "a"));
    let relay = start(&place);
    place.good(&["migrate", "--database", "shop.db"]);
    let registered = "SELECT count(*) FROM litepost_meta WHERE name GLOB 'relay:*'";
    until("the relay is registered", || column(&place.path("shop.db"), registered) == [1]);
    assert_reloads(&place, &[&relay]);
}

#[test]
fn a_relay_without_a_registration_is_found_by_its_lease() {
    let place = shop();
    let relay = start(&place);
    wait_for_lease(&place);
    column(&place.path("shop.db"), "DELETE FROM litepost_meta WHERE name GLOB 'relay:*'");
    assert_reloads(&place, &[&relay]);
}

#[test]
fn the_relay_of_another_outbox_is_not_signalled() {
    let place = shop();
    let relay = start(&place);
    wait_for_lease(&place);
    // The copy has the relay's registration and its lease.
    column(&place.path("shop.db"), &format!("VACUUM INTO '{}'", place.path("copy.db").display()));
    place.write("copy.toml", config("copy.db", "a"));
    assert_no_relay(&place, "copy.toml");

    place.good(&["migrate", "--database", "new.db"]);
    place.write("old.toml", config("shop.db", "a"));
    place.write("litepost.toml", config("new.db", "a"));
    place.good(&["reload", "--pid", &relay.child.id().to_string()]);
    assert_no_relay(&place, "old.toml");
    assert_reloads(&place, &[&relay]);
}

/// SIGHUP would end these commands.
#[test]
fn other_commands_that_hold_a_lane_are_not_signalled() {
    let until_idle = &["run", "--until-idle", "--config", "slow.toml"][..];
    for command in [until_idle, &["replicate", "shop.db", "copy.db"]] {
        let place = shop();
        column(&place.path("shop.db"), "CREATE TABLE orders (id INTEGER PRIMARY KEY)");
        let slow = config("shop.db", "a") + "batch_size = 1\nrate_limit = 1\n";
        place.write("slow.toml", slow);
        let backlog = "WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < 1000) \
                       INSERT INTO litepost_outbox (topic, payload) SELECT 't', 'x' FROM n";
        column(&place.path("shop.db"), backlog);
        let mut running = Running(place.command(command).stdout(Stdio::null()).spawn().unwrap());
        wait_for_lease(&place);
        assert_no_relay(&place, "litepost.toml");
        let error = place.bad(1, &["reload", "--pid", &running.0.id().to_string(), "--timeout", "0.1"]);
        assert!(error.contains("is not litepost's relay"), "{error}");
        assert_eq!(running.0.try_wait().unwrap(), None, "{command:?}");
    }
}
