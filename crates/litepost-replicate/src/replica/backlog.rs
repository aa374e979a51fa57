//! Limits the log that a source keeps for a replica which is failing, paused or not running.
//!
//! Invariants: only that replica's cursor moves, so other destinations lose nothing. A replica that is at work is left alone,
//! because it could otherwise never finish a copy.

use std::path::{Path, PathBuf};

use litepost::SqliteStore;
use litepost::connection::{self, AccessMode};
use litepost_core::{DeliveryStop, Millis, Seq};
use litepost_store::meta;
use litepost_store::operations::{AuditAttribution, Operator, RecopyRecord};
use litepost_store::{breaker, clock};
use rusqlite::{Connection, OptionalExtension as _};
use serde::{Deserialize, Serialize};

use super::{fence, lease, log, progress, settings};
use crate::Error;

/// The default limit is this many times the size of the source's tables, and at least [`DEFAULT_BYTES_MIN`].
const TABLES_FACTOR: i64 = 3;
const DEFAULT_BYTES_MIN: i64 = 8 << 20;

/// The size of a part of the log is estimated from this many events.
const SAMPLES: i64 = 200;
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
    Ok(cursor(source, destination)?.is_some_and(|(acked, _)| acked < recopy.marker.0).then_some(recopy))
}

/// A replica's position and its last error.
fn cursor(source: &Connection, destination: &str) -> Result<Option<(i64, Option<String>)>, Error> {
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
        for (destination, _) in settings::replicas(&self.source)? {
            let marker = pending_recopy(&self.source, &destination)?.map_or(0, |recopy| recopy.marker.0);
            if marker - self.pruned()? > Self::EVENTS_MIN || self.is_too_large(&destination)? {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Drops each backlog that exceeds its limit. Waits until a relay has handed that replica over.
    pub fn limit(&self) -> Result<(), Error> {
        for (destination, _) in settings::replicas(&self.source)? {
            if !self.is_too_large(&destination)? {
                continue;
            }
            let since = Millis(clock::wall().0 - progress::lag(&self.source, &destination)?.1);
            let who =
                AuditAttribution { actor: "relay".into(), reason: Some("the backlog exceeds max_backlog".into()) };
            let mut operator = Operator::open(&SqliteStore::new(&self.database), who)?;
            operator.drop_backlog(&destination, Seq(log::commit_marker(&self.source)?), since)?;
            let database = self.database.display();
            tracing::warn!(%destination, %database, "the backlog exceeds max_backlog and is dropped; the tables will be copied again");
        }
        Ok(())
    }

    fn is_too_large(&self, destination: &str) -> Result<bool, Error> {
        let snapshot = self.source.unchecked_transaction()?;
        let Some((acked, error)) = cursor(&snapshot, destination)? else { return Ok(false) };
        // The log is the evidence that a source was restored.
        let is_stopped = breaker::message(error.as_deref()).is_some_and(|error| DeliveryStop::read(&error).is_some());
        if is_stopped
            || log::head(&snapshot)? - acked < Self::EVENTS_MIN
            || lease::is_at_work(&snapshot, destination)?
            || fence::is_raised(&snapshot, destination)?
        {
            return Ok(false);
        }
        let limit = match settings::get(&snapshot, &meta::replica_max_backlog(destination))? {
            Some(MaxBacklog::Unlimited) => return Ok(false),
            Some(MaxBacklog::Bytes(bytes)) => bytes,
            None => (TABLES_FACTOR * (self.used_bytes()? - self.bytes_after(self.pruned()?)?)).max(DEFAULT_BYTES_MIN),
        };
        Ok(self.bytes_after(acked)? > limit)
    }

    /// The position before the oldest event.
    fn pruned(&self) -> Result<i64, Error> {
        Ok(self.source.query_row("SELECT coalesce(min(seq) - 1, 0) FROM main.litepost_outbox", [], |row| row.get(0))?)
    }

    fn used_bytes(&self) -> Result<i64, Error> {
        let read = |pragma| self.source.pragma_query_value(Some("main"), pragma, |row| row.get::<_, i64>(0));
        Ok((read("page_count")? - read("freelist_count")?) * read("page_size")?)
    }

    /// Estimates the size of the events after `seq`.
    fn bytes_after(&self, seq: i64) -> Result<i64, Error> {
        let sql = "WITH RECURSIVE sample(n) AS (SELECT 1 UNION ALL SELECT n + 1 FROM sample WHERE n < ?3) \
                   SELECT coalesce(sum(length(CAST(id || topic || type || coalesce(source, '') || coalesce(headers, '') || \
                   coalesce(key, '') AS BLOB)) + length(payload)) / count(*), 0) \
                   FROM sample CROSS JOIN main.litepost_outbox ON seq = ?1 + ?2 * n / ?3";
        let events = log::head(&self.source)? - seq;
        let average: i64 = self.source.query_row(sql, [seq, events, SAMPLES], |row| row.get(0))?;
        Ok(events.saturating_mul(average + EVENT_OVERHEAD_BYTES))
    }
}
