//! Finds the first statement that the file of a `db_dir`'s table has yet to send. Later tables wait for it.
//!
//! Invariant: one transaction reads the log and sqloutbox's queue, so a row that moves between them is not missed.

use std::path::Path;

use litepost_core::{Millis, OrderingGroup, OrderingGroupKind, Rejection, Seq};
use litepost_store::snapshot::{Cursor, CursorRead as _, EventRead as _};
use rusqlite::Connection;

use super::layout::SqloutboxTables;
use crate::cached::CachedStatements as _;
use crate::connection::{self, AccessMode};
use crate::error::StoreError;
use crate::schema;
use crate::snapshot::SqliteSnapshot;

const DOING: &str = "reading an earlier table's backlog";

/// A table's pending statements for one destination. Those that are held or scheduled do not count.
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct TableBacklog {
    /// When the first pending statement of the log was created, without rejected ones.
    pub first_in_log: Option<Millis>,
    /// When the first row was created that is still in sqloutbox's queue.
    pub first_unimported: Option<Millis>,
    /// When the next statement after the cursor was created.
    pub first_unread: Option<Millis>,
    /// The group that was released and is furthest behind, and when its next statement was created.
    pub first_released: Option<(OrderingGroup, Millis)>,
    /// When the statement without a key that blocks the table was created, unless it has violated a foreign key.
    pub first_rejected: Option<Millis>,
    /// The destination's lanes.
    pub cursors: Vec<Cursor>,
    /// Whether the destination is paused in this file.
    pub is_paused: bool,
}

impl TableBacklog {
    /// When the first pending statement was created.
    #[must_use]
    pub fn first_created_at(&self) -> Option<Millis> {
        self.first_in_log.or(self.first_unimported)
    }

    /// When the oldest of the statements that are next was created, including a rejected one.
    #[must_use]
    pub fn oldest_created_at(&self) -> Option<Millis> {
        let first_released = self.first_released.as_ref().map(|(_, created_at)| *created_at);
        let first_new = self.first_unread.or(self.first_unimported);
        [first_new, first_released, self.first_rejected].into_iter().flatten().min()
    }
}

/// A read-only connection to a table's file.
#[derive(Debug)]
pub struct TableBacklogReader {
    connection: Connection,
    /// Checking the schema costs more than the rest of a read.
    has_known_schema: bool,
}

impl TableBacklogReader {
    /// The file need not have litepost's tables yet.
    pub fn open(path: &Path) -> Result<Self, StoreError> {
        Ok(Self { connection: connection::open(path, AccessMode::ReadOnly)?, has_known_schema: false })
    }

    /// Finds when `table`'s first unsent statement was created, both in the log and among the rows that are not yet
    /// imported from sqloutbox's queue.
    ///
    /// `unsaved_cursor` returns a lane's position in memory, which may be ahead of the saved one.
    pub fn read(
        &mut self,
        table: &str,
        destination: &str,
        unsaved_cursor: impl Fn(u32) -> Option<Seq>,
    ) -> Result<TableBacklog, StoreError> {
        let connection = &self.connection;
        let snapshot = SqliteSnapshot::begin(connection)?;
        let mut backlog =
            TableBacklog { first_unimported: first_unimported_time(connection, table)?, ..TableBacklog::default() };
        if !self.has_known_schema {
            match schema::require_known(connection) {
                Err(StoreError::NotMigrated) => return Ok(backlog),
                result => result?,
            }
            self.has_known_schema = true;
        }

        backlog.cursors = snapshot.cursors()?;
        backlog.cursors.retain(|cursor| cursor.destination == destination);
        backlog.is_paused =
            snapshot.pauses()?.iter().any(|pause| pause.destination == destination && pause.kind == "destination");

        let position_of = |cursor: &Cursor| cursor.acked.max(unsaved_cursor(cursor.lane).unwrap_or_default());
        let next_unsent = match backlog.cursors.iter().map(position_of).min() {
            Some(position) => Some(position.next()),
            None => snapshot.bounds()?.map(|(oldest, _)| oldest),
        };
        let created_at = |seq: Option<Seq>| match seq {
            Some(seq) => snapshot.envelope(seq).map(|event| event.map(|event| event.created_at)),
            None => Ok(None),
        };
        let (released_group, released_seq) = first_released_group(connection, destination)?.unzip();
        backlog.first_unread = created_at(next_unsent)?;
        backlog.first_released = released_group.zip(created_at(released_seq)?);
        backlog.first_rejected = created_at(first_rejected_seq(connection, table, destination)?)?;

        // An event that was blocked and is released lies before the cursor, so it comes first.
        backlog.first_in_log = backlog.first_released.as_ref().map(|(_, time)| *time).or(backlog.first_unread);

        // `max_pending` can keep a blocked table's rows from being imported. They count as blocked too.
        if backlog.first_unimported.is_some() && is_table_blocked(connection, table, destination)? {
            backlog.first_unimported = None;
        }
        Ok(backlog)
    }
}

/// The first event that is no longer blocked, and is still to be sent, with its group. The cursor has passed it.
fn first_released_group(
    connection: &Connection,
    destination: &str,
) -> Result<Option<(OrderingGroup, Seq)>, StoreError> {
    let sql = "SELECT line_kind, line, first_seq FROM main.litepost_cursor CROSS JOIN main.litepost_blocked AS blocked \
               USING (destination, lane) WHERE destination = ?1 AND blocked.state = 'releasing' AND waiting > 0 \
               ORDER BY +first_seq LIMIT 1";
    let row: Option<(String, String, i64)> = connection.row(DOING, sql, [destination], |row| row.try_into())?;

    let to_group =
        |kind: &str, name: String| Some(OrderingGroup { kind: OrderingGroupKind::parse(kind)?, name: name.into() });
    Ok(row.and_then(|(kind, name, seq)| Some((to_group(&kind, name)?, Seq(seq)))))
}

/// The statement without a key that waits for a retry, unless it has violated a foreign key.
fn first_rejected_seq(connection: &Connection, table: &str, destination: &str) -> Result<Option<Seq>, StoreError> {
    let sql = "SELECT first_seq, coalesce(error_code, ''), coalesce(error, '') FROM main.litepost_blocked \
               WHERE line_kind = 'topic' AND line = ?1 AND +destination = ?2 AND +state = 'backoff'";
    let row: Option<(i64, String, String)> = connection.row(DOING, sql, [table, destination], |row| row.try_into())?;
    Ok(row.filter(|(_, code, message)| !Rejection::violates_foreign_key(code, message)).map(|(seq, ..)| Seq(seq)))
}

fn is_table_blocked(connection: &Connection, table: &str, destination: &str) -> Result<bool, StoreError> {
    let sql = "SELECT EXISTS (SELECT 1 FROM main.litepost_blocked \
               WHERE line_kind = 'topic' AND line = ?1 AND destination = ?2 AND state != 'releasing')";
    connection.value(DOING, sql, [table, destination])
}

/// When the table's first row was created that is still in sqloutbox's queue.
fn first_unimported_time(connection: &Connection, table: &str) -> Result<Option<Millis>, StoreError> {
    if SqloutboxTables::read(connection)?.is_none() {
        return Ok(None);
    }

    // From a Julian day to Unix milliseconds, rounded as by the import. An invalid time counts as the oldest.
    let sql = "SELECT coalesce(CAST((julianday(created_at) - 2440587.5) * 86400000.0 + 0.5 AS INTEGER), 0) \
               FROM main.outbox_queue WHERE namespace = ?1 AND synced = 0 ORDER BY seq LIMIT 1";
    connection.row(DOING, sql, [table], |row| row.get(0).map(Millis))
}
