//! Rows that are kept back until the commit.
//!
//! In a table with further unique indexes, two rows may exchange values, and no order of updates would be accepted. Such
//! a table's changed rows are deleted at once and inserted last. They wait in a temporary database, so memory is bounded.

use rusqlite::{Connection, params};

use crate::Error;

pub(super) struct HeldRows {
    db: Connection,
}

impl HeldRows {
    pub(super) fn new() -> Result<Self, Error> {
        // An empty path opens a temporary database on disk.
        let db = Connection::open("").map_err(spool_error)?;
        let create_sql =
            "PRAGMA journal_mode = OFF; BEGIN; CREATE TABLE held (name, id, encoded, shown, UNIQUE (name, id))";
        db.execute_batch(create_sql).map_err(spool_error)?;
        Ok(Self { db })
    }

    pub(super) fn put(&self, table: &str, row_id: &str, encoded_row: &str, display_key: &str) -> Result<(), Error> {
        let mut statement = self.db.prepare_cached("REPLACE INTO held VALUES (?1, ?2, ?3, ?4)").map_err(spool_error)?;
        statement.execute(params![table, row_id, encoded_row, display_key]).map(drop).map_err(spool_error)
    }

    pub(super) fn remove(&self, table: &str, row_id: &str) -> Result<(), Error> {
        let mut statement =
            self.db.prepare_cached("DELETE FROM held WHERE name = ?1 AND id = ?2").map_err(spool_error)?;
        statement.execute([table, row_id]).map(drop).map_err(spool_error)
    }

    /// Calls `visit` with each row's table, encoded values and key, table by table.
    pub(super) fn for_each_row<E: From<Error>>(
        &self,
        mut visit: impl FnMut(String, String, String) -> Result<(), E>,
    ) -> Result<(), E> {
        let mut statement =
            self.db.prepare("SELECT name, encoded, shown FROM held ORDER BY name, id").map_err(spool_error)?;
        for row in statement.query_map([], |row| Ok((row.get(0)?, row.get(1)?, row.get(2)?))).map_err(spool_error)? {
            let (table, encoded_row, display_key) = row.map_err(spool_error)?;
            visit(table, encoded_row, display_key)?;
        }
        Ok(())
    }
}

pub(super) fn spool_error(error: rusqlite::Error) -> Error {
    Error::Spool(std::io::Error::other(error))
}

/// Identifies a held row by the literals of its key.
pub(super) fn held_row_id(literals: Option<Vec<String>>) -> String {
    literals.unwrap_or_default().join(",")
}
