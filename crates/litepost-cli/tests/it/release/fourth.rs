//! What 0.1.3 first stored: the ledger's records, stops with a code, and left-out events.
//!
//! `tests/release/record-0.1.3.sh` shows what each installation holds. Receivers, time zones and shared tables are in `system.rs`.

use litepost_core::StopReason;
use litepost_testkit::cli::Project;

use super::data::{deliver, ids, text};
use super::third::{Sqlite, Warehouse};
use super::{installation, mark};

const RECORDS: &str = "0.1.3/TYPE-records";
const UNBLOCK: &str = "INSERT INTO items VALUES ('blocked')";

/// Delivery continues, and after a restore of the outbox the records show which of its pending events were applied.
pub(super) fn check_records(warehouse: &impl Warehouse) {
    let project = warehouse.install(RECORDS, "warehouse");
    assert_eq!(warehouse.rows(&project), "bolt1 bolt2 bolt3 late1");
    warehouse.execute(&project, UNBLOCK);
    project.good(&["run", "--until-idle"]);
    assert_eq!(warehouse.rows(&project), "blocked1 bolt1 bolt2 bolt3 bolt4 late1");
    project.good(&["verify", "--remote"]);

    for has_records in [true, false] {
        let project = warehouse.install(RECORDS, "warehouse");
        warehouse.execute(&project, UNBLOCK);
        if !has_records {
            warehouse.execute(&project, "DELETE FROM litepost_relay_applied");
        }
        std::fs::copy(project.path("shop-backup.db"), project.path("shop.db")).unwrap();
        mark(&project.path("shop.db"));
        project.good(&["adopt", "--in-place"]);
        deliver(&project);
        let in_doubt = project.column::<i64>("shop.db", "SELECT count(*) FROM litepost_dead")[0];
        let rows = if has_records { "blocked1 bolt1 bolt2 bolt3 late1" } else { "bolt1 bolt2 bolt3 late1" };
        assert_eq!((warehouse.rows(&project).as_str(), in_doubt == 0), (rows, has_records));
    }
}

/// Finishes the delivery of the script's `left_out` installation without its `where`, in either store.
pub(super) fn finish_left_out(project: &Project) {
    let config = project.read("litepost.toml");
    project.configure(&config.replace("where =", "# where ="));
    assert_eq!(ids(project, "orders"), ["large-1", "large-2"]);
    project.good(&["run", "--until-idle"]);
    assert_eq!(ids(project, "orders"), ["large-1", "large-2", "small-3", "large-3"]);
    let left_out =
        ["small-1", "large-1", "small-2", "small-3"].map(|id| project.good(&["where", id]).contains("left out"));
    assert_eq!(left_out, [true, false, true, false]);
    project.good(&["verify"]);
}

#[test]
fn a_sqlite_ledger_keeps_its_records() {
    check_records(&Sqlite);
}

#[test]
fn left_out_events_stay_left_out() {
    finish_left_out(&installation("0.1.3/sqlite-left-out"));
}

#[test]
fn a_stored_stop_keeps_its_reason_and_ends_with_its_command() {
    for (name, reason, command, rows) in [
        ("outbox-behind", StopReason::OutboxBehind, "adopt --in-place", "blocked1 bolt1 bolt2 bolt3 late1"),
        (
            "destination-behind",
            StopReason::DestinationBehind,
            "rewind shop.stock --lost",
            "blocked1 bolt1 bolt2 bolt3 bolt4 late1",
        ),
    ] {
        let project = installation(&format!("0.1.3/{name}"));
        let stored = text(&project, "shop.db", "SELECT state_error FROM litepost_cursor");
        let error = litepost_store::LaneError::decode(&stored);
        let cause = error.cause.render(&litepost_core::HintScope::default());
        assert!(error.stop.is_some_and(|stop| stop.reason == reason) && !cause.contains("[stop"), "{stored}");
        assert!(project.litepost(&["status"]).says(command.split(" --").next().unwrap()));
        Sqlite.execute(&project, "INSERT OR IGNORE INTO items VALUES ('blocked'), ('late')");
        project.good(&command.split(' ').collect::<Vec<_>>());
        project.good(&["run", "--until-idle"]);
        assert_eq!(Sqlite.rows(&project), rows, "{name}");
    }
}
