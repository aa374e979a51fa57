//! Rows that are kept back until the commit.
//!
//! In a table with further unique indexes, two rows may exchange values, and no order of updates would be accepted. Such
//! a table's changed rows are deleted at once and inserted last. They wait in a temporary database, so memory is bounded.

use rusqlite::{Connection, params};

use crate::Error;

pub(super) struct HeldRows(Connection);

impl HeldRows {
    pub(super) fn new() -> Result<Self, Error> {
        let db = Connection::open("").map_err(failed)?;
        let create =
            "PRAGMA journal_mode = OFF; BEGIN; CREATE TABLE held (name, id, encoded, shown, UNIQUE (name, id))";
        db.execute_batch(create).map_err(failed)?;
        Ok(Self(db))
    }

    pub(super) fn put(&self, table: &str, id: &str, encoded: &str, shown: &str) -> Result<(), Error> {
        let mut statement = self.0.prepare_cached("REPLACE INTO held VALUES (?1, ?2, ?3, ?4)").map_err(failed)?;
        statement.execute(params![table, id, encoded, shown]).map(drop).map_err(failed)
    }

    pub(super) fn remove(&self, table: &str, id: &str) -> Result<(), Error> {
        let mut statement = self.0.prepare_cached("DELETE FROM held WHERE name = ?1 AND id = ?2").map_err(failed)?;
        statement.execute([table, id]).map(drop).map_err(failed)
    }

    /// Calls `visit` with each row's table, encoded values and key, table by table.
    pub(super) fn each<E: From<Error>>(
        &self,
        mut visit: impl FnMut(String, String, String) -> Result<(), E>,
    ) -> Result<(), E> {
        let mut statement =
            self.0.prepare("SELECT name, encoded, shown FROM held ORDER BY name, id").map_err(failed)?;
        for row in statement.query_map([], |row| Ok((row.get(0)?, row.get(1)?, row.get(2)?))).map_err(failed)? {
            let (table, encoded, shown) = row.map_err(failed)?;
            visit(table, encoded, shown)?;
        }
        Ok(())
    }
}

pub(super) fn failed(error: rusqlite::Error) -> Error {
    Error::Spool(std::io::Error::other(error))
}

/// Identifies a held row by the literals of its key.
pub(super) fn held_id(literals: Option<Vec<String>>) -> String {
    literals.unwrap_or_default().join(",")
}
