//! Runs statements through the connection's cache, and names what was being done in their errors.

use rusqlite::types::FromSql;
use rusqlite::{Connection, OptionalExtension as _, Params, Row};

use crate::error::{ErrorContext as _, StoreError};

/// Each method prepares `sql` once per connection.
pub(crate) trait CachedStatements: std::borrow::Borrow<Connection> {
    /// Returns the number of rows changed.
    fn run(&self, doing: &'static str, sql: &str, params: impl Params) -> Result<usize, StoreError> {
        self.borrow().prepare_cached(sql).and_then(|mut s| s.execute(params)).doing(doing)
    }

    /// Whether the query has a row.
    fn exists(&self, doing: &'static str, sql: &str, params: impl Params) -> Result<bool, StoreError> {
        self.borrow().prepare_cached(sql).and_then(|mut s| s.exists(params)).doing(doing)
    }

    /// The first column of the first row, which must exist.
    fn value<T: FromSql>(&self, doing: &'static str, sql: &str, params: impl Params) -> Result<T, StoreError> {
        self.one(doing, sql, params, |row| row.get(0))
    }

    /// The first row, which must exist.
    fn one<T>(
        &self,
        doing: &'static str,
        sql: &str,
        params: impl Params,
        read: impl FnOnce(&Row<'_>) -> rusqlite::Result<T>,
    ) -> Result<T, StoreError> {
        self.borrow().prepare_cached(sql).and_then(|mut s| s.query_row(params, read)).doing(doing)
    }

    /// The first row, if there is one.
    fn row<T>(
        &self,
        doing: &'static str,
        sql: &str,
        params: impl Params,
        read: impl FnOnce(&Row<'_>) -> rusqlite::Result<T>,
    ) -> Result<Option<T>, StoreError> {
        self.borrow().prepare_cached(sql).and_then(|mut s| s.query_row(params, read).optional()).doing(doing)
    }

    /// All rows.
    fn rows<T>(
        &self,
        doing: &'static str,
        sql: &str,
        params: impl Params,
        read: impl FnMut(&Row<'_>) -> rusqlite::Result<T>,
    ) -> Result<Vec<T>, StoreError> {
        self.borrow().prepare_cached(sql).and_then(|mut s| s.query_map(params, read)?.collect()).doing(doing)
    }
}

impl CachedStatements for Connection {}
