//! The fallbacks for systems without `/proc` or inotify, run in Linux namespaces that have neither.

use std::process::Command;

use litepost::{NewEvent, enqueue};
use litepost_store::lanes::HolderInfo;
use litepost_testkit::cli::{Project, Relay};
use rusqlite::Connection;
use serde_json::Value as Json;

/// The limit and the mount apply only inside the new user and mount namespaces.
const BARE: &str = "echo 0 >/proc/sys/user/max_inotify_instances; mount -t tmpfs none /proc; exec \"$0\" \"$@\"";

fn bare(project: &Project, arguments: &[&str]) -> Command {
    let mut command = Command::new("unshare");
    command.args(["--map-root-user", "--mount", "sh", "-ec", BARE, env!("CARGO_BIN_EXE_litepost")]);
    command.args(arguments).current_dir(project.path(""));
    command
}

fn project_with_audit_file() -> (Project, Connection) {
    let project = Project::with_config(
        "[app.shop]\ndatabase = 'shop.db'\n[app.shop.sink.audit]\ntype = 'file'\nconnection = { path = 'audit.jsonl' }\n",
    );
    project.good(&["migrate", "--database", "shop.db"]);
    let connection = project.database("shop.db");
    (project, connection)
}

fn delivered(project: &Project) -> Vec<i64> {
    project.json_lines("audit.jsonl").iter().filter_map(|event| event["seq"].as_i64()).collect()
}

#[test]
fn a_relay_polls_for_commits_and_takes_over_after_the_lease_expires() {
    let (project, mut connection) = project_with_audit_file();
    let mut written = 0;
    for _ in 0..2 {
        let mut relay = Relay::spawn(bare(&project, &["run"]));
        // The second event is committed while the relay is idle.
        for _ in 0..2 {
            let tx = connection.transaction_with_behavior(rusqlite::TransactionBehavior::Immediate).unwrap();
            enqueue(&tx, &NewEvent::new("orders", "placed")).unwrap();
            tx.commit().unwrap();
            written += 1;
            relay.until("the event is delivered", |_| delivered(&project).len() >= written);
        }
        let holder: String = connection.query_row("SELECT holder FROM litepost_cursor", [], |row| row.get(0)).unwrap();
        let holder = HolderInfo::of(&holder).unwrap();
        assert_eq!((holder.pid, holder.boot), (relay.id(), None));
        let log = relay.log();
        assert!(log.contains("500ms"), "the relay warns that it polls: {log}");
    }
    assert_eq!(delivered(&project), [1, 2, 3, 4]);
}

#[test]
fn doctor_reports_the_checks_that_it_cannot_make() {
    let (project, _connection) = project_with_audit_file();
    let output = bare(&project, &["doctor", "--json"]).output().unwrap();
    let report: Json = serde_json::from_slice(&output.stdout).unwrap_or_else(|_| panic!("{output:?}"));
    let found = |name: &str| report["checks"].as_array().unwrap().iter().find(|check| check["check"] == name);
    assert!(found("processes").unwrap()["found"].as_str().unwrap().contains("not checked"));
    assert_eq!(found("schema").unwrap()["level"], "fine");
}
