//! Removes the query planner's statistics of litepost's own tables once a table has outgrown them.
//!
//! Called by a relay's housekeeping and before pruning by hand. An application's `ANALYZE` or `PRAGMA optimize` finds a pruned
//! log with one row. From then on SQLite walks the whole table for any range of it, however long it has become, and no hint in a
//! statement changes that (<https://sqlite.org/lang_analyze.html>). Invariant: statistics of other tables, and of ones that were
//! never taken for tiny, stay as they are.

use rusqlite::Connection;

use super::LaneStore;
use crate::error::{ErrorContext as _, StoreError};

const DOING: &str = "removing outdated statistics";

/// The tables that can grow without bound.
const TABLES: [&str; 12] = [
    "litepost_outbox",
    "litepost_receipt",
    "litepost_dead",
    "litepost_blocked",
    "litepost_version",
    "litepost_skip",
    "litepost_aside",
    "litepost_unrouted",
    "litepost_settled",
    "litepost_relay_cancelled",
    "litepost_relay_claimed",
    "litepost_relay_job",
];
/// Statistics of fewer rows than the first mislead, and from the second on that matters.
const ROWS_FEW: i64 = 500;
const ROWS_MANY: i64 = 1_000;

impl LaneStore {
    /// Removes planner statistics that describe a large litepost table as tiny; every connection to the file then plans
    /// its statements again. Returns whether there were any. If there are none, it takes no write lock.
    pub fn drop_stale_statistics(&mut self) -> Result<bool, StoreError> {
        self.note_statistics()?;
        let mut outgrown = Vec::new();
        for table in &self.analyzed_small {
            let many = format!("SELECT 1 FROM main.{table} LIMIT 1 OFFSET {ROWS_MANY}");
            if self.connection.prepare(&many).and_then(|mut many| many.exists([])).doing(DOING)? {
                outgrown.push(*table);
            }
        }
        if outgrown.is_empty() {
            return Ok(false);
        }
        let tx = self.write(DOING)?;
        for statistics in ["sqlite_stat1", "sqlite_stat4"] {
            if has_table(&tx, statistics)? {
                for table in &outgrown {
                    tx.execute(&format!("DELETE FROM main.{statistics} WHERE tbl = ?1"), [table]).doing(DOING)?;
                }
            }
        }
        // A connection reads statistics with the schema: the others when that has changed, this one when it is told to.
        crate::schema::change_own(&tx, "CREATE VIEW main.litepost_replan AS SELECT 1; DROP VIEW main.litepost_replan")
            .doing(DOING)?;
        tx.commit().doing(DOING)?;
        self.connection.execute_batch("PRAGMA writable_schema = RESET").doing(DOING)?;
        self.analyzed_small.retain(|table| !outgrown.contains(table));
        Ok(true)
    }

    /// Remembers the tables that are said to be small: connections go on believing it after a later `ANALYZE` has corrected the file.
    fn note_statistics(&mut self) -> Result<(), StoreError> {
        if !has_table(&self.connection, "sqlite_stat1")? {
            return Ok(());
        }
        // `stat` begins with the rows of the table, or of a partial index.
        let sql = "SELECT 1 FROM main.sqlite_stat1 WHERE tbl = ?1 GROUP BY tbl HAVING max(CAST(stat AS INTEGER)) < ?2";
        let mut small = self.connection.prepare(sql).doing(DOING)?;
        for table in TABLES {
            if small.exists((table, ROWS_FEW)).doing(DOING)? {
                self.analyzed_small.insert(table);
            }
        }
        Ok(())
    }
}

fn has_table(connection: &Connection, name: &str) -> Result<bool, StoreError> {
    let statement = connection.prepare_cached("SELECT 1 FROM main.sqlite_schema WHERE name = ?1");
    statement.and_then(|mut statement| statement.exists([name])).doing(DOING)
}

#[cfg(test)]
mod tests {
    use rusqlite::StatementStatus;

    use super::*;
    use crate::connection::{AccessMode, ConnectionOptions};

    /// Whether a statement that the connection keeps goes through the whole log to find its end.
    fn walks(connection: &Connection) -> bool {
        let mut read = connection.prepare_cached("SELECT id FROM litepost_outbox WHERE seq > ?1 ORDER BY seq").unwrap();
        assert!(!read.exists([i64::MAX]).unwrap());
        read.reset_status(StatementStatus::FullscanStep) > 0
    }

    #[test]
    fn statistics_of_a_pruned_log_go_when_it_has_grown_and_open_connections_forget_them() {
        for later in ["", "ANALYZE"] {
            let folder = tempfile::tempdir().unwrap();
            let path = folder.path().join("shop.db");
            let open = || ConnectionOptions::new(AccessMode::ReadWrite).create(true).open(&path).unwrap();
            let mut app = open();
            crate::schema::migrate(&mut app).unwrap();
            let run = |sql: &str| app.execute_batch(sql).unwrap();
            run(
                "CREATE TABLE orders AS SELECT 1; INSERT INTO litepost_outbox (topic, payload) VALUES ('t', 'p'); ANALYZE",
            );
            let (mut store, reader) = (LaneStore::open(&path).unwrap(), open());
            assert!(!store.drop_stale_statistics().unwrap(), "they still fit");
            run(&"INSERT INTO litepost_outbox (topic, payload) SELECT topic, payload FROM litepost_outbox;".repeat(10));
            run(later);
            assert!(walks(&reader) && walks(&store.connection), "as SQLite is by itself");
            assert!(store.drop_stale_statistics().unwrap());
            assert!(!walks(&reader) && !walks(&store.connection) && !walks(&app));
            assert!(!store.drop_stale_statistics().unwrap(), "once");
            assert!(app.prepare("SELECT 1 FROM sqlite_stat1 WHERE tbl = 'orders'").unwrap().exists([]).unwrap());
        }
    }
}
