//! Limits the log that a source keeps for a replica which is failing, paused or not running.
//!
//! Invariants: only that replica's cursor moves, so other destinations lose nothing. A replica that is at work is left alone,
//! because it could otherwise never finish a copy.

use std::path::{Path, PathBuf};

use litepost::SqliteStore;
use litepost::connection::{self, AccessMode};
use litepost_core::{Millis, Seq};
use litepost_store::clock;
use litepost_store::operations::{AuditAttribution, Operator, RecopyRecord};
use litepost_store::{LaneError, meta};
use rusqlite::{Connection, OptionalExtension as _};
use serde::{Deserialize, Serialize};

use super::{fence, lease, log, progress, settings};
use crate::Error;

/// The default limit is this many times the size of the source's tables, and at least [`MIN_DEFAULT_LIMIT_BYTES`].
const DEFAULT_LIMIT_FACTOR: i64 = 3;
const MIN_DEFAULT_LIMIT_BYTES: i64 = 8 << 20;

/// The size of a part of the log is estimated from this many events.
const SAMPLED_EVENTS: i64 = 200;
/// What SQLite stores for an event besides its text: the cell, the record's header and the time.
const EVENT_OVERHEAD_BYTES: i64 = 30;

/// How much log a source keeps for a replica that does not follow it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum MaxBacklog {
    /// About this many bytes.
    Bytes(i64),
    /// All of it.
    Unlimited,
}

/// The limit with which a replica was last started; `None` for the default.
pub fn stored_max_backlog(database: &Path, destination: &str) -> Result<Option<MaxBacklog>, Error> {
    settings::get_if_installed(
        &connection::open(database, AccessMode::ReadOnly)?,
        &meta::replica_max_backlog(destination),
    )
}

/// The record of a replica that has lost its backlog, until it has caught up.
pub(super) fn pending_recopy(source: &Connection, destination: &str) -> Result<Option<RecopyRecord>, Error> {
    let Some(recopy) = settings::get::<RecopyRecord>(source, &meta::replica_recopy(destination))? else {
        return Ok(None);
    };

    // The marker is the event that was appended when the backlog was dropped.
    let is_pending = read_cursor(source, destination)?.is_some_and(|(acked_seq, _)| acked_seq < recopy.marker.0);
    Ok(is_pending.then_some(recopy))
}

/// A replica's position and its last error.
fn read_cursor(source: &Connection, destination: &str) -> Result<Option<(i64, Option<String>)>, Error> {
    let sql = "SELECT acked, state_error FROM main.litepost_cursor WHERE destination = ?1";
    Ok(source.prepare_cached(sql)?.query_row([destination], |row| row.try_into()).optional()?)
}

/// The backlogs of all replicas of one database.
#[derive(Debug)]
pub struct ReplicaBacklogs {
    database: PathBuf,
    source: Connection,
}

impl ReplicaBacklogs {
    /// A shorter log need not be checked.
    pub const EVENTS_MIN: i64 = 1_000;

    /// Opens the database.
    pub fn open(database: &Path) -> Result<Self, Error> {
        Ok(Self { database: database.to_owned(), source: connection::open(database, AccessMode::ReadWrite)? })
    }

    /// Whether a backlog has to be dropped, or a dropped one is not pruned yet. Only reads.
    pub fn need_relay(&self) -> Result<bool, Error> {
        for (destination, _) in settings::list_replicas(&self.source)? {
            // After a drop, the replica must copy its tables again. `marker` is the position where the backlog ended.
            let dropped_up_to_seq = pending_recopy(&self.source, &destination)?.map_or(0, |recopy| recopy.marker.0);
            let unpruned_events = dropped_up_to_seq - self.last_pruned_seq()?;
            if unpruned_events > Self::EVENTS_MIN || self.must_drop_backlog(&destination)? {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Drops each backlog that exceeds its limit. Waits until any relay has released that replica's lease.
    pub fn limit(&self) -> Result<(), Error> {
        for (destination, _) in settings::list_replicas(&self.source)? {
            if !self.must_drop_backlog(&destination)? {
                continue;
            }

            let Millis(now_ms) = clock::wall();
            let (_, lag_ms) = progress::read_lag(&self.source, &destination)?;
            let oldest_change_at = Millis(now_ms - lag_ms);

            let attribution =
                AuditAttribution { actor: "relay".into(), reason: Some("the backlog exceeds max_backlog".into()) };
            let mut operator = Operator::open(&SqliteStore::new(&self.database), attribution)?;
            // The marker is an empty event that stays pending, so that the relay calls the replica again.
            let marker_seq = Seq(log::commit_marker(&self.source)?);
            operator.drop_backlog(&destination, marker_seq, oldest_change_at)?;

            let database = self.database.display();
            tracing::warn!(%destination, %database, "the backlog exceeds max_backlog and is dropped; the tables will be copied again");
        }
        Ok(())
    }

    /// Whether a replica's backlog exceeds its limit and may be dropped. It is kept for a replica that is stopped, is
    /// being worked on, or has been cut over.
    fn must_drop_backlog(&self, destination: &str) -> Result<bool, Error> {
        let snapshot = self.source.unchecked_transaction()?;
        let Some((acked_seq, last_error)) = read_cursor(&snapshot, destination)? else { return Ok(false) };

        // A stopped replica keeps its log, which is the evidence that the source was restored.
        let is_stopped = last_error.is_some_and(|error| LaneError::decode(&error).stop.is_some());
        // A backlog of fewer than `EVENTS_MIN` events is not worth measuring.
        if is_stopped
            || log::head(&snapshot)? - acked_seq < Self::EVENTS_MIN
            || lease::is_leased_by_working_relay(&snapshot, destination)?
            || fence::is_source_read_only(&snapshot, destination)?
        {
            return Ok(false);
        }

        let limit_bytes = match settings::get(&snapshot, &meta::replica_max_backlog(destination))? {
            Some(MaxBacklog::Unlimited) => return Ok(false),
            Some(MaxBacklog::Bytes(bytes)) => bytes,
            None => {
                // The default limit is a multiple of the size of the application's own data.
                let database_bytes = self.database_used_bytes()?;
                let log_bytes = self.estimate_log_bytes_after(self.last_pruned_seq()?)?;
                (DEFAULT_LIMIT_FACTOR * (database_bytes - log_bytes)).max(MIN_DEFAULT_LIMIT_BYTES)
            }
        };
        Ok(self.estimate_log_bytes_after(acked_seq)? > limit_bytes)
    }

    /// The position before the oldest event.
    fn last_pruned_seq(&self) -> Result<i64, Error> {
        Ok(self.source.query_row("SELECT coalesce(min(seq) - 1, 0) FROM main.litepost_outbox", [], |row| row.get(0))?)
    }

    fn database_used_bytes(&self) -> Result<i64, Error> {
        let read_pragma = |pragma| self.source.pragma_query_value(Some("main"), pragma, |row| row.get::<_, i64>(0));
        Ok((read_pragma("page_count")? - read_pragma("freelist_count")?) * read_pragma("page_size")?)
    }

    /// Estimates the size of the events after `seq`, from a sample that is spread evenly over them.
    fn estimate_log_bytes_after(&self, seq: i64) -> Result<i64, Error> {
        let sql = "WITH RECURSIVE sample(n) AS (SELECT 1 UNION ALL SELECT n + 1 FROM sample WHERE n < ?3) \
                   SELECT coalesce(sum(length(CAST(id || topic || type || coalesce(source, '') || coalesce(headers, '') || \
                   coalesce(key, '') AS BLOB)) + length(payload)) / count(*), 0) \
                   FROM sample CROSS JOIN main.litepost_outbox ON seq = ?1 + ?2 * n / ?3";
        let event_count = log::head(&self.source)? - seq;
        let average_bytes: i64 = self.source.query_row(sql, [seq, event_count, SAMPLED_EVENTS], |row| row.get(0))?;
        Ok(event_count.saturating_mul(average_bytes + EVENT_OVERHEAD_BYTES))
    }
}
