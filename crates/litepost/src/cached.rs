//! Runs statements through the connection's cache, and names what was being done in their errors.

use rusqlite::types::FromSql;
use rusqlite::{Connection, OptionalExtension as _, Params, Row};

use crate::error::{ErrorContext as _, StoreError};

/// Each method prepares `sql` once per connection.
pub(crate) trait CachedStatements: std::borrow::Borrow<Connection> {
    /// Returns the number of rows changed.
    fn run(&self, doing: &'static str, sql: &str, params: impl Params) -> Result<usize, StoreError> {
        self.borrow().prepare_cached(sql).and_then(|mut statement| statement.execute(params)).doing(doing)
    }

    /// Whether the query has a row.
    fn exists(&self, doing: &'static str, sql: &str, params: impl Params) -> Result<bool, StoreError> {
        self.borrow().prepare_cached(sql).and_then(|mut statement| statement.exists(params)).doing(doing)
    }

    /// The first column of the first row, which must exist.
    fn value<T: FromSql>(&self, doing: &'static str, sql: &str, params: impl Params) -> Result<T, StoreError> {
        self.required_row(doing, sql, params, |row| row.get(0))
    }

    /// The first row, which must exist.
    fn required_row<T>(
        &self,
        doing: &'static str,
        sql: &str,
        params: impl Params,
        decode_row: impl FnOnce(&Row<'_>) -> rusqlite::Result<T>,
    ) -> Result<T, StoreError> {
        self.borrow().prepare_cached(sql).and_then(|mut statement| statement.query_row(params, decode_row)).doing(doing)
    }

    /// The first row, if there is one.
    fn row<T>(
        &self,
        doing: &'static str,
        sql: &str,
        params: impl Params,
        decode_row: impl FnOnce(&Row<'_>) -> rusqlite::Result<T>,
    ) -> Result<Option<T>, StoreError> {
        self.borrow()
            .prepare_cached(sql)
            .and_then(|mut statement| statement.query_row(params, decode_row).optional())
            .doing(doing)
    }

    /// All rows.
    fn rows<T>(
        &self,
        doing: &'static str,
        sql: &str,
        params: impl Params,
        decode_row: impl FnMut(&Row<'_>) -> rusqlite::Result<T>,
    ) -> Result<Vec<T>, StoreError> {
        self.borrow()
            .prepare_cached(sql)
            .and_then(|mut statement| statement.query_map(params, decode_row)?.collect())
            .doing(doing)
    }
}

impl CachedStatements for Connection {}
