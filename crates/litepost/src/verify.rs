//! Checks that a SQLite outbox is consistent. Read-only, and safe while the file is in use.

use litepost_store::verify::VerifyReport;
use rusqlite::Connection;

use crate::error::StoreError;
use crate::snapshot::SqliteSnapshot;

/// Checks the file behind `connection`, which may be read-only. Does not set [`VerifyReport::copy`].
pub fn verify(connection: &Connection) -> Result<VerifyReport, StoreError> {
    litepost_store::verify::verify_snapshot(&SqliteSnapshot::begin(connection)?)
}

#[cfg(test)]
mod tests {
    use litepost_core::pipeline::{DeadLetter, DeliveryCounters, Settlement};
    use litepost_core::{DeadReason, Millis, Seq, SeqRanges};

    use super::*;
    use crate::connection::{self, AccessMode, ConnectionOptions};
    use crate::lanes::LaneStore;
    use crate::{NewEvent, enqueue, schema};
    use litepost_store::lanes::{HolderInfo, LeaseClaim, LeaseResponse, StartPosition};

    /// Ten events, of which a destination has delivered seven and buried one.
    fn file() -> (tempfile::TempDir, Connection) {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("shop.db");
        let mut connection = ConnectionOptions::new(AccessMode::ReadWrite).create(true).open(&path).unwrap();
        schema::migrate(&mut connection).unwrap();
        let tx = connection.transaction().unwrap();
        for n in 0..10 {
            enqueue(&tx, &NewEvent::new("orders", format!("{n}"))).unwrap();
        }
        tx.commit().unwrap();
        let mut store = LaneStore::open(&path).unwrap();
        store.register("shop.audit", 1, StartPosition::Earliest).unwrap();
        let claim = LeaseClaim { owner: "test".into(), holder_json: HolderInfo::current().to_json(), lease_ms: 1_000 };
        let LeaseResponse::Granted(lease) = store.acquire("shop.audit", 0, &claim, None).unwrap() else { panic!() };
        let settlement = Settlement {
            acked: Seq(7),
            acked_above: SeqRanges::parse("9-9").unwrap(),
            added: DeliveryCounters { delivered: 7, dead: 1, ..DeliveryCounters::default() },
            dead: vec![DeadLetter {
                seq: Seq(3),
                reason: DeadReason::Permanent,
                attempts: 1,
                error_code: None,
                error: None,
            }],
            ..Settlement::default()
        };
        store.settle(&[(&lease, &settlement)], Millis(1)).unwrap();
        (folder, connection)
    }

    fn problems(connection: &Connection) -> Vec<String> {
        verify(connection).unwrap().problems.iter().map(ToString::to_string).collect()
    }

    fn damage(connection: &Connection, sql: &str) -> Vec<String> {
        connection.execute_batch("DROP TRIGGER litepost_outbox_delete").unwrap();
        connection.execute_batch(sql).unwrap();
        let trigger = schema::ddl().rsplit("CREATE TRIGGER litepost_outbox_delete").next().map(|rest| {
            let end = rest.find("\nEND;").unwrap() + 5;
            format!("CREATE TRIGGER litepost_outbox_delete{}", &rest[..end])
        });
        connection.execute_batch(&trigger.unwrap()).unwrap();
        problems(connection)
    }

    #[test]
    fn a_healthy_file_passes_and_is_not_touched() {
        let (folder, _keep) = file();
        let connection = connection::open(folder.path().join("shop.db"), AccessMode::ReadOnly).unwrap();
        let found = verify(&connection).unwrap();
        assert_eq!(
            found,
            VerifyReport {
                oldest: Some(Seq(1)),
                newest: Some(Seq(10)),
                events: 10,
                lanes: 1,
                receipts: 0,
                imported_receipts: 0,
                copy: false,
                problems: vec![]
            }
        );
    }

    #[test]
    fn a_hole_is_a_loss() {
        let (_folder, connection) = file();
        let found = damage(&connection, "DELETE FROM litepost_outbox WHERE seq IN (4, 5, 8)");
        assert_eq!(found, ["events 4 to 5 are missing from the log", "event 8 is missing from the log"]);
    }

    #[test]
    fn a_log_that_ends_before_its_cursor_was_restored() {
        let (_folder, connection) = file();
        let found = damage(&connection, "DELETE FROM litepost_outbox WHERE seq > 6");
        assert_eq!(
            found,
            ["shop.audit lane 0 has settled event 9, but the log ends at 6; the database may have been restored"]
        );
    }

    #[test]
    fn events_pruned_before_they_were_delivered_are_missed() {
        let (_folder, connection) = file();
        let found = damage(&connection, "DELETE FROM litepost_outbox WHERE seq <= 8");
        assert_eq!(found, ["shop.audit lane 0 still needs event 8, but the oldest event in the log is 9"]);
    }

    #[test]
    fn books_that_do_not_balance_are_named() {
        let (_folder, connection) = file();
        connection.execute_batch("UPDATE litepost_cursor SET delivered = delivered - 1").unwrap();
        let topics = "shop.audit: the lane counters total 6 delivered events, but the topic counters total 7";
        let passed = "shop.audit lane 0: the cursor has passed 8 events, but 7 are accounted for";
        assert_eq!(problems(&connection), [passed, topics]);
        connection.execute_batch("UPDATE litepost_cursor SET delivered = delivered + 1").unwrap();
        connection.execute_batch("DELETE FROM litepost_dead").unwrap();
        let letters = ["shop.audit: 1 dead letters", "shop.audit, topic \"orders\": 1 dead letters"];
        assert_eq!(problems(&connection), letters.map(|whose| format!("{whose} were counted, but 0 are stored")));
        connection.execute_batch("UPDATE litepost_cursor SET acked_above = '9-5'").unwrap();
        assert_eq!(
            problems(&connection)[0],
            "litepost_cursor.acked_above of shop.audit lane 0 contains a value that litepost did not write"
        );
    }
}
