//! What 0.1.3 first stored: the ledger's records, stops with a code, and left-out events.
//!
//! `tests/release/record-0.1.3.sh` shows what each installation holds. Receivers, time zones and shared tables are in `system.rs`.

use litepost_core::{DeliveryStop, StopReason};

use super::data::{deliver, ids, text};
use super::third::{Sqlite, Warehouse};
use super::{installation, mark};
use crate::support::{Place, column};

const RECORDS: &str = "0.1.3/TYPE-records";
const UNBLOCK: &str = "INSERT INTO items VALUES ('blocked')";

/// Delivery continues, and after a restore of the outbox the records show which of its pending events were applied.
pub(super) fn check_records(warehouse: &impl Warehouse) {
    let place = warehouse.install(RECORDS, "warehouse");
    assert_eq!(warehouse.rows(&place), "bolt1 bolt2 bolt3 late1");
    warehouse.execute(&place, UNBLOCK);
    place.good(&["run", "--until-idle"]);
    assert_eq!(warehouse.rows(&place), "blocked1 bolt1 bolt2 bolt3 bolt4 late1");
    place.good(&["verify", "--remote"]);

    for has_records in [true, false] {
        let place = warehouse.install(RECORDS, "warehouse");
        warehouse.execute(&place, UNBLOCK);
        if !has_records {
            warehouse.execute(&place, "DELETE FROM litepost_relay_applied");
        }
        std::fs::copy(place.path("shop-backup.db"), place.path("shop.db")).unwrap();
        mark(&place.path("shop.db"));
        place.good(&["adopt", "--in-place"]);
        deliver(&place);
        let in_doubt = column(&place.path("shop.db"), "SELECT count(*) FROM litepost_dead")[0];
        let rows = if has_records { "blocked1 bolt1 bolt2 bolt3 late1" } else { "bolt1 bolt2 bolt3 late1" };
        assert_eq!((warehouse.rows(&place).as_str(), in_doubt == 0), (rows, has_records));
    }
}

/// Finishes the delivery of the script's `left_out` installation without its `where`, in either store.
pub(super) fn finish_left_out(place: &Place) {
    let config = std::fs::read_to_string(place.path("litepost.toml")).unwrap();
    place.write("litepost.toml", config.replace("where =", "# where ="));
    assert_eq!(ids(place, "orders"), ["large-1", "large-2"]);
    place.good(&["run", "--until-idle"]);
    assert_eq!(ids(place, "orders"), ["large-1", "large-2", "small-3", "large-3"]);
    let left_out =
        ["small-1", "large-1", "small-2", "small-3"].map(|id| place.good(&["where", id]).contains("left out"));
    assert_eq!(left_out, [true, false, true, false]);
    place.good(&["verify"]);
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
        let place = installation(&format!("0.1.3/{name}"));
        let stored = text(&place, "shop.db", "SELECT state_error FROM litepost_cursor");
        let stop = DeliveryStop::read(&stored).unwrap();
        assert!(stop.reason == reason && !stop.cause.contains("[stop"), "{stop:?}");
        assert!(place.litepost(&["status"]).says(command.split(" --").next().unwrap()));
        Sqlite.execute(&place, "INSERT OR IGNORE INTO items VALUES ('blocked'), ('late')");
        place.good(&command.split(' ').collect::<Vec<_>>());
        place.good(&["run", "--until-idle"]);
        assert_eq!(Sqlite.rows(&place), rows, "{name}");
    }
}
