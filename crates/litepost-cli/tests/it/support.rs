//! The test kit's project folder under its earlier name, and a query on any SQLite file.

use std::path::Path;

pub(crate) use litepost_testkit::cli::{Answer, Project as Place};

/// The numbers that a query answers.
#[allow(dead_code, reason = "only some builds ask")]
pub(crate) fn column(database: &Path, sql: &str) -> Vec<i64> {
    let connection = rusqlite::Connection::open(database).unwrap();
    let mut statement = connection.prepare(sql).unwrap();
    statement.query_map([], |row| row.get(0)).unwrap().map(Result::unwrap).collect()
}
