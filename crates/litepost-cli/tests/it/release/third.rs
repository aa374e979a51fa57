//! What 0.1.2 first stored: cancellations, and ledgers with gaps, stamps and adoptions.
//!
//! `tests/release/record-0.1.2.sh` shows what each installation holds.

use super::data::{deliver, ids, text};
use super::{execute, installation, mark};
use crate::support::Place;

const ALL_ROWS: &str = "blocked1 blocked2 bolt1 bolt2 bolt3 bolt4 late1";

const LEDGER: &str = "0.1.2/TYPE-ledger";

/// The SQL destination of an installation.
pub(super) trait Warehouse {
    /// A new copy of an installation, whose destination is restored from `warehouse` or `warehouse-backup`. `TYPE` in the
    /// installation's name stands for the destination's type.
    fn install(&self, name: &str, backup: &str) -> Place;
    fn execute(&self, place: &Place, sql: &str);
    /// The rows of `stock` by item, each item's in the order they were applied.
    fn rows(&self, place: &Place) -> String;
}

/// Delivery continues, and each kind of record still has its effect after a restore.
pub(super) fn check_history(warehouse: &impl Warehouse) {
    let unblock = |place: &Place| warehouse.execute(place, "INSERT INTO items VALUES ('blocked')");

    // bolt 3 was applied after the cursor was last saved.
    let place = warehouse.install(LEDGER, "warehouse");
    assert_eq!(warehouse.rows(&place), "bolt1 bolt2 bolt3 late1");
    unblock(&place);
    place.good(&["run", "--until-idle"]);
    assert_eq!(warehouse.rows(&place), ALL_ROWS);
    place.good(&["verify", "--remote"]);

    // The destination's position is the cursor's, so only the stamp shows that it lacks late 1.
    let place = warehouse.install(LEDGER, "warehouse-backup");
    warehouse.execute(&place, "INSERT INTO items VALUES ('blocked'), ('late')");
    assert!(place.bad(1, &["run", "--until-idle"]).contains("rewind shop.stock --lost"));
    assert_eq!(warehouse.rows(&place), "bolt1 bolt2");
    place.good(&["rewind", "shop.stock", "--lost"]);
    place.good(&["run", "--until-idle"]);
    assert_eq!(warehouse.rows(&place), ALL_ROWS);

    // The outbox goes back to before the adoption. The ledger has passed the blocked events without applying them.
    for was_opened_by_a_relay in [true, false] {
        let place = warehouse.install(LEDGER, "warehouse");
        unblock(&place);
        std::fs::copy(place.path("shop-backup.db"), place.path("shop.db")).unwrap();
        // Otherwise it gets its origin now, and has no adoption to miss.
        if was_opened_by_a_relay {
            execute(&place, "shop.db", "INSERT INTO litepost_meta VALUES ('file_mark', '')");
            mark(&place.path("shop.db"));
            assert!(place.bad(1, &["run", "--until-idle"]).contains("litepost adopt"));
            place.good(&["adopt", "--in-place"]);
        }
        deliver(&place);
        assert_eq!(warehouse.rows(&place), "bolt1 bolt2 bolt3 late1");
        place.good(&["dead", "replay", "--all"]);
        place.good(&["run", "--until-idle"]);
        assert_eq!(warehouse.rows(&place), "blocked1 blocked2 bolt1 bolt2 bolt3 late1");
    }
}

/// Finishes the delivery of the script's `cancelled` installation, in either store.
pub(super) fn finish_cancelled(place: &Place) {
    place.good(&["run", "--until-idle"]);
    assert_eq!(ids(place, "reminders"), ["kept"]);
    place.good(&["cancel", "future"]);
    place.good(&["verify"]);
}

pub(super) struct Sqlite;

impl Warehouse for Sqlite {
    fn install(&self, name: &str, backup: &str) -> Place {
        let place = installation(&name.replace("TYPE", "sqlite"));
        std::fs::rename(place.path(&format!("{backup}.db")), place.path("warehouse.db")).unwrap();
        place
    }

    fn execute(&self, place: &Place, sql: &str) {
        execute(place, "warehouse.db", sql);
    }

    fn rows(&self, place: &Place) -> String {
        text(place, "warehouse.db", "SELECT group_concat(item || n, ' ' ORDER BY item, id) FROM stock")
    }
}

#[test]
fn a_sqlite_ledger_keeps_its_history() {
    check_history(&Sqlite);
}

#[test]
fn a_stored_stop_remains_until_the_loss_is_recovered() {
    let place = installation("0.1.2/stopped");
    assert!(place.litepost(&["status"]).says("rewind shop.stock --lost"));
    Sqlite.execute(&place, "INSERT INTO items VALUES ('blocked'), ('late')");
    place.good(&["rewind", "shop.stock", "--lost"]);
    place.good(&["run", "--until-idle"]);
    assert_eq!(Sqlite.rows(&place), ALL_ROWS);
}

#[test]
fn a_cancelled_event_is_not_delivered() {
    finish_cancelled(&installation("0.1.2/sqlite-cancelled"));
}
