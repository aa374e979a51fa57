//! What 0.1.2 first stored: cancellations, and ledgers with gaps, stamps and adoptions.
//!
//! `tests/release/record-0.1.2.sh` shows what each installation holds.

use litepost_testkit::cli::Project;

use super::data::{deliver, ids, text};
use super::{installation, mark};

const ALL_ROWS: &str = "blocked1 blocked2 bolt1 bolt2 bolt3 bolt4 late1";

const LEDGER: &str = "0.1.2/TYPE-ledger";

/// The SQL destination of an installation.
pub(super) trait Warehouse {
    /// A new copy of an installation, whose destination is restored from `warehouse` or `warehouse-backup`. `TYPE` in the
    /// installation's name stands for the destination's type.
    fn install(&self, name: &str, backup: &str) -> Project;
    fn execute(&self, project: &Project, sql: &str);
    /// The rows of `stock` by item, each item's in the order they were applied.
    fn rows(&self, project: &Project) -> String;
}

/// Delivery continues, and each kind of record still has its effect after a restore.
pub(super) fn check_history(warehouse: &impl Warehouse) {
    let unblock = |project: &Project| warehouse.execute(project, "INSERT INTO items VALUES ('blocked')");

    // bolt 3 was applied after the cursor was last saved.
    let project = warehouse.install(LEDGER, "warehouse");
    assert_eq!(warehouse.rows(&project), "bolt1 bolt2 bolt3 late1");
    unblock(&project);
    project.good(&["run", "--until-idle"]);
    assert_eq!(warehouse.rows(&project), ALL_ROWS);
    project.good(&["verify", "--remote"]);

    // The destination's position is the cursor's, so only the stamp shows that it lacks late 1.
    let project = warehouse.install(LEDGER, "warehouse-backup");
    warehouse.execute(&project, "INSERT INTO items VALUES ('blocked'), ('late')");
    assert!(project.bad(1, &["run", "--until-idle"]).contains("rewind shop.stock --lost"));
    assert_eq!(warehouse.rows(&project), "bolt1 bolt2");
    project.good(&["rewind", "shop.stock", "--lost"]);
    project.good(&["run", "--until-idle"]);
    assert_eq!(warehouse.rows(&project), ALL_ROWS);

    // The outbox goes back to before the adoption. The ledger has passed the blocked events without applying them.
    for was_opened_by_a_relay in [true, false] {
        let project = warehouse.install(LEDGER, "warehouse");
        unblock(&project);
        std::fs::copy(project.path("shop-backup.db"), project.path("shop.db")).unwrap();
        // Otherwise it gets its origin now, and has no adoption to miss.
        if was_opened_by_a_relay {
            project.execute("shop.db", "INSERT INTO litepost_meta VALUES ('file_mark', '')");
            mark(&project.path("shop.db"));
            assert!(project.bad(1, &["run", "--until-idle"]).contains("litepost adopt"));
            project.good(&["adopt", "--in-place"]);
        }
        deliver(&project);
        assert_eq!(warehouse.rows(&project), "bolt1 bolt2 bolt3 late1");
        project.good(&["dead", "replay", "--key", "blocked"]);
        project.good(&["run", "--until-idle"]);
        assert_eq!(warehouse.rows(&project), "blocked1 blocked2 bolt1 bolt2 bolt3 late1");
    }
}

/// Finishes the delivery of the script's `cancelled` installation, in either store.
pub(super) fn finish_cancelled(project: &Project) {
    project.good(&["run", "--until-idle"]);
    assert_eq!(ids(project, "reminders"), ["kept"]);
    project.good(&["cancel", "future"]);
    project.good(&["verify"]);
}

pub(super) struct Sqlite;

impl Warehouse for Sqlite {
    fn install(&self, name: &str, backup: &str) -> Project {
        let project = installation(&name.replace("TYPE", "sqlite"));
        std::fs::rename(project.path(&format!("{backup}.db")), project.path("warehouse.db")).unwrap();
        project
    }

    fn execute(&self, project: &Project, sql: &str) {
        project.execute("warehouse.db", sql);
    }

    fn rows(&self, project: &Project) -> String {
        text(project, "warehouse.db", "SELECT group_concat(item || n, ' ' ORDER BY item, id) FROM stock")
    }
}

#[test]
fn a_sqlite_ledger_keeps_its_history() {
    check_history(&Sqlite);
}

#[test]
fn a_stored_stop_remains_until_the_loss_is_recovered() {
    let project = installation("0.1.2/stopped");
    assert!(project.litepost(&["status"]).says("rewind shop.stock --lost"));
    Sqlite.execute(&project, "INSERT INTO items VALUES ('blocked'), ('late')");
    project.good(&["rewind", "shop.stock", "--lost"]);
    project.good(&["run", "--until-idle"]);
    assert_eq!(Sqlite.rows(&project), ALL_ROWS);
}

#[test]
fn a_cancelled_event_is_not_delivered() {
    finish_cancelled(&installation("0.1.2/sqlite-cancelled"));
}
