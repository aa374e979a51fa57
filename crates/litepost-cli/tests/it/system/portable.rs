//! The fallbacks for systems without `/proc` or inotify, run in Linux namespaces that have neither.

use std::process::{Child, Command, Stdio};

use litepost::lanes::HolderInfo;
use litepost::{NewEvent, enqueue};
use litepost_testkit::until;
use rusqlite::Connection;
use serde_json::Value as Json;

use crate::support::Place;

/// The limit and the mount apply only inside the new user and mount namespaces.
const BARE: &str = "echo 0 >/proc/sys/user/max_inotify_instances; mount -t tmpfs none /proc; exec \"$0\" \"$@\"";

struct Relay(Child);

impl Drop for Relay {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

fn bare(place: &Place, arguments: &[&str]) -> Command {
    let mut command = Command::new("unshare");
    command.args(["--map-root-user", "--mount", "sh", "-ec", BARE, env!("CARGO_BIN_EXE_litepost")]);
    command.args(arguments).current_dir(place.path(""));
    command
}

fn shop() -> (Place, Connection) {
    let place = Place::new();
    place.write(
        "litepost.toml",
        "[app.shop]\ndatabase = 'shop.db'\n[app.shop.sink.audit]\ntype = 'file'\nconnection = { path = 'audit.jsonl' }\n",
    );
    place.good(&["migrate", "--database", "shop.db"]);
    let connection = Connection::open(place.path("shop.db")).unwrap();
    (place, connection)
}

fn delivered(place: &Place) -> Vec<i64> {
    let text = std::fs::read_to_string(place.path("audit.jsonl")).unwrap_or_default();
    text.lines().filter_map(|line| serde_json::from_str::<Json>(line).ok()?["seq"].as_i64()).collect()
}

#[test]
fn a_relay_polls_for_commits_and_takes_over_after_the_lease_expires() {
    let (place, mut connection) = shop();
    let mut written = 0;
    for _ in 0..2 {
        let log = std::fs::File::create(place.path("relay.log")).unwrap();
        let relay = Relay(bare(&place, &["run"]).stdout(Stdio::null()).stderr(log).spawn().unwrap());
        // The second event is committed while the relay is idle.
        for _ in 0..2 {
            let tx = connection.transaction_with_behavior(rusqlite::TransactionBehavior::Immediate).unwrap();
            enqueue(&tx, &NewEvent::new("orders", "placed")).unwrap();
            tx.commit().unwrap();
            written += 1;
            until("the event is delivered", || delivered(&place).len() >= written);
        }
        let holder: String = connection.query_row("SELECT holder FROM litepost_cursor", [], |row| row.get(0)).unwrap();
        let holder = HolderInfo::of(&holder).unwrap();
        assert_eq!((holder.pid, holder.boot), (relay.0.id(), None));
        let log = std::fs::read_to_string(place.path("relay.log")).unwrap();
        assert!(log.contains("500ms"), "the relay warns that it polls: {log}");
    }
    assert_eq!(delivered(&place), [1, 2, 3, 4]);
}

#[test]
fn doctor_reports_the_checks_that_it_cannot_make() {
    let (place, _connection) = shop();
    let output = bare(&place, &["doctor", "--json"]).output().unwrap();
    let report: Json = serde_json::from_slice(&output.stdout).unwrap_or_else(|_| panic!("{output:?}"));
    let found = |name: &str| report["checks"].as_array().unwrap().iter().find(|check| check["check"] == name);
    assert!(found("processes").unwrap()["found"].as_str().unwrap().contains("not checked"));
    assert_eq!(found("schema").unwrap()["level"], "fine");
}
