//! Implements the read traits of `litepost-store` for SQLite. Only SQL and decoding are here; the rules are in that crate.

mod aside;
mod cancelled;
mod cursors;
mod dead;
mod events;
mod inspect;
mod payload;
mod state;
mod triggers;
mod types;

use std::path::Path;

use litepost_core::Millis;
use litepost_store::meta;
use litepost_store::snapshot::{OutboxIdentity, ScanDirection, VerifiableSnapshot};
use litepost_store::status::OutboxSize;
use litepost_store::{Snapshot, StoreReader};
use rusqlite::{Connection, DropBehavior, Row, Transaction};

pub(crate) use self::state::key_conditions;
use crate::aside::SqliteState;
use crate::cached::CachedStatements as _;
use crate::connection::{self, AccessMode};
use crate::error::{ErrorContext as _, StoreError};
use crate::incarnation::{CopyStatus, marked};
use crate::log::meta;
use crate::schema;

const DOING: &str = "reading the status";

/// A read-only connection.
#[derive(Debug)]
pub(crate) struct SqliteReader(Connection);

impl SqliteReader {
    pub(crate) fn open(path: &Path) -> Result<Self, StoreError> {
        connection::open(path, AccessMode::ReadOnly).map(Self)
    }
}

impl StoreReader for SqliteReader {
    fn snapshot(&mut self) -> Result<Box<dyn Snapshot + '_>, StoreError> {
        Ok(Box::new(SqliteSnapshot::begin_checked(&self.0)?))
    }

    fn inspect(&mut self) -> Result<Box<dyn VerifiableSnapshot + '_>, StoreError> {
        Ok(Box::new(SqliteSnapshot::begin(&self.0)?))
    }
}

/// Reads within one transaction. By default that is a read transaction, or `None` if it is the caller's.
pub(crate) struct SqliteSnapshot<'a, Tx = Option<Transaction<'a>>> {
    pub(crate) connection: &'a Connection,
    pub(crate) stored: SqliteState<&'a Connection>,
    pub(crate) transaction: Tx,
}

impl<'a> SqliteSnapshot<'a> {
    /// Begins a read transaction, unless the connection is already in a transaction.
    pub(crate) fn begin(connection: &'a Connection) -> Result<Self, StoreError> {
        let mut transaction = None;
        if connection.is_autocommit() {
            let mut read_transaction = connection.unchecked_transaction().doing("starting a read")?;
            // A rollback would call the application's rollback hook.
            read_transaction.set_drop_behavior(DropBehavior::Commit);
            transaction = Some(read_transaction);
        }
        Ok(Self { connection, stored: SqliteState(connection), transaction })
    }

    /// As [`Self::begin`], and fails unless the schema is complete and supported.
    pub(crate) fn begin_checked(connection: &'a Connection) -> Result<Self, StoreError> {
        let snapshot = Self::begin(connection)?;
        schema::require_known(connection)?;
        Ok(snapshot)
    }
}

impl<Tx> Snapshot for SqliteSnapshot<'_, Tx> {
    fn identity(&self) -> Result<OutboxIdentity, StoreError> {
        let epoch = meta(self.connection, meta::EPOCH)?.parse();
        let epoch = epoch.map_err(|_| StoreError::BadState { table: "litepost_meta", column: "value" })?;
        Ok(OutboxIdentity { origin: meta(self.connection, meta::ORIGIN)?, epoch })
    }

    fn is_copy(&self) -> bool {
        self.connection.path().is_some_and(|path| matches!(marked(self.connection, path), Ok(CopyStatus::Copy)))
    }

    /// Whether the file is certainly no copy: it is the one that was delivered from (`Same`), or none was yet (`Not`).
    fn is_original(&self) -> Result<bool, StoreError> {
        let Some(path) = self.connection.path() else { return Ok(true) };
        Ok(matches!(marked(self.connection, path)?, CopyStatus::Same | CopyStatus::Not))
    }

    /// The sizes of the database file and its WAL. Rows are not counted here, so `log_rows` is 0.
    fn disk_usage(&self) -> Result<OutboxSize, StoreError> {
        let page_bytes = connection::page_bytes(self.connection)?;
        // Opening and closing the WAL would drop this process's locks; reading its metadata does not.
        let wal_metadata = self.connection.path().and_then(|path| std::fs::metadata(format!("{path}-wal")).ok());

        Ok(OutboxSize {
            log_rows: 0,
            file_bytes: self.connection.value::<i64>(DOING, "PRAGMA main.page_count", [])?.saturating_mul(page_bytes),
            free_bytes: self
                .connection
                .value::<i64>(DOING, "PRAGMA main.freelist_count", [])?
                .saturating_mul(page_bytes),
            wal_bytes: wal_metadata.map_or(0, |metadata| i64::try_from(metadata.len()).unwrap_or(i64::MAX)),
        })
    }

    fn free_disk_bytes(&self) -> Option<u64> {
        crate::platform::free_bytes(Path::new(self.connection.path()?).parent()?)
    }

    fn max_pending(&self) -> Result<Option<i64>, StoreError> {
        schema::max_pending(self.connection)
    }

    fn schema_authors(&self) -> Result<Vec<String>, StoreError> {
        let sql = "SELECT DISTINCT applied_by FROM main.litepost_schema WHERE applied_by IS NOT NULL ORDER BY 1";
        self.connection.rows(DOING, sql, [], |row| text(row, 0))
    }
}

/// A text column, with invalid UTF-8 replaced.
fn optional_text(row: &Row<'_>, column: usize) -> rusqlite::Result<Option<String>> {
    Ok(row.get_ref(column)?.as_bytes_or_null()?.map(|bytes| String::from_utf8_lossy(bytes).into_owned()))
}

fn text(row: &Row<'_>, column: usize) -> rusqlite::Result<String> {
    optional_text(row, column).map(Option::unwrap_or_default)
}

/// A time that litepost wrote, so it is in milliseconds.
fn optional_millis(row: &Row<'_>, column: usize) -> rusqlite::Result<Option<Millis>> {
    Ok(row.get::<_, Option<i64>>(column)?.map(Millis))
}

fn order_keyword(direction: ScanDirection) -> &'static str {
    match direction {
        ScanDirection::Ascending => "ASC",
        ScanDirection::Descending => "DESC",
    }
}
