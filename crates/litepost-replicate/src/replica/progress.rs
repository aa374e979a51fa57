//! Copy progress and lag, which any process can read from the source.

use std::collections::HashMap;

use litepost_core::Millis;
use litepost_store::clock;
use litepost_store::health::HealthFinding;
use litepost_store::meta;
use rusqlite::Connection;
use serde::{Deserialize, Serialize};

use super::log::{self, TOPIC};
use super::shape::SourceShape;
use super::state::{CopyProgress, ReplicaState};
use super::{SharedTableSource, backlog, fence, member, rows, settings};
use crate::Error;
use crate::catalog::SkippedTable;

/// The pause between two reports of a running copy, each of which takes the application's write lock.
const REPORT_INTERVAL_MS: i64 = 500;

/// Pending events that are read. Any further ones are assumed to be changes.
const MAX_COUNTED_EVENTS: i64 = 10_000;

/// How far a replica is.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ReplicaProgress {
    /// The replica's destination name.
    pub destination: String,
    /// Whether a table is being copied, for the first time or again.
    pub copying: bool,
    /// The number of replicated tables.
    pub tables: usize,
    /// The number of those that are completely copied.
    pub tables_copied: usize,
    /// The rows that the current copy has read; afterwards, those of each table's last copy.
    pub rows_copied: u64,
    /// An estimate of the rows of that copy; at least `rows_copied`.
    pub rows_total: u64,
    /// The logged changes that the relay has not recorded as applied.
    pub pending_changes: u64,
    /// The age of the oldest of them; 0 if there is none.
    pub lag_ms: i64,
    /// The tables that cannot be replicated.
    pub skipped: Vec<SkippedTable>,
}

impl ReplicaProgress {
    /// Adds the progress of another source of the same replica.
    pub fn add(&mut self, other: &Self) {
        self.destination.clone_from(&other.destination);
        self.copying |= other.copying;
        self.tables += other.tables;
        self.tables_copied += other.tables_copied;
        self.rows_copied += other.rows_copied;
        self.rows_total += other.rows_total;
        self.pending_changes += other.pending_changes;
        self.lag_ms = self.lag_ms.max(other.lag_ms);
        for table in &other.skipped {
            if !self.skipped.contains(table) {
                self.skipped.push(table.clone());
            }
        }
    }
}

/// What a source records about one of its replicas.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct ReplicaSummary {
    /// How far it is.
    pub progress: ReplicaProgress,
    /// Set if the source is one of many.
    pub member: Option<SharedTableSource>,
    /// Whether a cutover has made the source's tables read-only.
    pub is_cut_over: bool,
    /// Whether that cutover is still running or was interrupted, so that the target is not ready for the application.
    pub is_cutover_unfinished: bool,
    /// Whether its backlog was dropped, and it has not caught up since.
    pub needs_recopy: bool,
}

impl ReplicaSummary {
    /// What it is doing, for people.
    #[must_use]
    pub fn phase(&self) -> &'static str {
        match self {
            Self { is_cutover_unfinished: true, .. } => "cutover unfinished",
            Self { is_cut_over: true, .. } => "cut over",
            Self { progress: ReplicaProgress { copying: true, .. }, .. } => "copying",
            Self { needs_recopy: true, .. } => "needs a new copy",
            _ => "following",
        }
    }

    /// What `status`, `doctor` and the dashboard say about an unfinished cutover of `database`.
    #[must_use]
    pub fn unfinished_cutover_finding(database: &str) -> HealthFinding {
        let summary =
            format!("the cutover of {database} is unfinished, so the target is not ready for the application");
        let next_step = "unless the cutover is still running, repeat the same command, with --cutover";
        HealthFinding::warning("cutover_unfinished", summary, next_step.into())
    }
}

/// As [`progress`], with the rest of each replica's state.
pub fn summaries(connection: &Connection) -> Result<Vec<ReplicaSummary>, Error> {
    let summarize = |progress: ReplicaProgress| {
        Ok(ReplicaSummary {
            member: member::load_shared_source(connection, &progress.destination)?,
            is_cut_over: fence::is_source_read_only(connection, &progress.destination)?,
            is_cutover_unfinished: fence::is_unfinished(connection, &progress.destination)?,
            needs_recopy: backlog::pending_recopy(connection, &progress.destination)?.is_some(),
            progress,
        })
    };
    progress(connection)?.into_iter().map(summarize).collect()
}

/// The progress of every replica of a database. It only reads, and a bounded amount.
pub fn progress(connection: &Connection) -> Result<Vec<ReplicaProgress>, Error> {
    let progress_of = |destination: String| {
        let stored_progress = settings::get(connection, &meta::replica_progress(&destination))?.unwrap_or_default();
        let (pending_changes, lag_ms) = read_lag(connection, &destination)?;
        Ok(ReplicaProgress { destination, pending_changes, lag_ms, ..stored_progress })
    };
    settings::list_replicas(connection)?.into_iter().map(|(destination, _)| progress_of(destination)).collect()
}

/// The number of pending changes, and the age of the oldest in milliseconds.
pub(super) fn read_lag(connection: &Connection, destination: &str) -> Result<(u64, i64), Error> {
    // A replication event has its keys in `source`. One without keys is only a marker.
    let sql = "SELECT count(*) FILTER (WHERE is_change), min(created_at) FILTER (WHERE is_change), max(seq) FROM \
               (SELECT seq, topic = ?2 AND source IS NOT NULL AS is_change, iif(topic = ?2, created_at, NULL) AS created_at \
                FROM main.litepost_outbox NOT INDEXED WHERE seq > \
                coalesce((SELECT min(acked) FROM main.litepost_cursor WHERE destination = ?1), 0) ORDER BY seq LIMIT ?3)";
    let (counted_changes, oldest_created_at, last_read_seq): (i64, Option<i64>, Option<i64>) = connection
        .prepare_cached(sql)?
        .query_row((destination, TOPIC, MAX_COUNTED_EVENTS), |row| Ok((row.get(0)?, row.get(1)?, row.get(2)?)))?;

    // The events beyond the query's limit are assumed to be changes.
    let unread_events = match last_read_seq {
        Some(last_read_seq) => (log::head(connection)? - last_read_seq).max(0),
        None => 0,
    };

    // A backlog that was dropped in favour of a new copy counts as one change, until the replica has caught up.
    let dropped_backlog_since = backlog::pending_recopy(connection, destination)?.map(|recopy| recopy.since.0);
    let pending_changes = counted_changes + unread_events + i64::from(dropped_backlog_since.is_some());
    let pending_since = dropped_backlog_since.or(oldest_created_at);
    let lag_ms = pending_since.map_or(0, |since_ms| clock::wall().0.saturating_sub(since_ms).max(0));
    Ok((pending_changes.unsigned_abs(), lag_ms))
}

/// Stores the progress of one replicator.
pub(super) struct ProgressRecorder {
    destination: String,
    last_stored: Option<(ReplicaProgress, Millis)>,
    /// The estimated rows of each table in the current copy.
    row_estimates: HashMap<String, u64>,
}

impl ProgressRecorder {
    pub(super) fn new(destination: &str) -> Self {
        Self { destination: destination.to_owned(), last_stored: None, row_estimates: HashMap::new() }
    }

    /// Stores the progress in the source. A failure does not stop replication; the next call tries again.
    pub(super) fn report(
        &mut self,
        connection: &Connection,
        shape: &SourceShape,
        state: &ReplicaState,
        is_copying: bool,
    ) {
        if let Err(error) = self.store_progress(connection, shape, state, is_copying) {
            tracing::debug!(destination = %self.destination, %error, "cannot store the progress of the copy");
        }
    }

    /// Writes the progress if it has changed. During a copy that is throttled, because it takes the write lock.
    fn store_progress(
        &mut self,
        connection: &Connection,
        shape: &SourceShape,
        state: &ReplicaState,
        is_copying: bool,
    ) -> Result<(), Error> {
        let now = clock::mono();
        let is_throttled = self.last_stored.as_ref().is_some_and(|(previous, stored_at)| {
            is_copying && previous.copying && now.since(*stored_at) < REPORT_INTERVAL_MS
        });
        if is_throttled {
            return Ok(());
        }

        let estimated_rows = if is_copying { self.estimate_total_rows(connection, shape, state)? } else { 0 };
        if !is_copying {
            self.row_estimates.clear();
        }
        let rows_copied =
            if is_copying { state.rows_copied } else { state.tables.values().map(|table| table.rows).sum() };
        let progress = ReplicaProgress {
            copying: is_copying,
            tables: shape.tables.len(),
            tables_copied: shape.tables.iter().filter(|table| state.has_complete_copy(table)).count(),
            rows_copied,
            rows_total: estimated_rows.max(rows_copied),
            skipped: shape.skipped.clone(),
            ..ReplicaProgress::default()
        };

        let setting_name = meta::replica_progress(&self.destination);
        if self.last_stored.as_ref().is_some_and(|(previous, _)| *previous == progress) {
            return Ok(());
        }
        if settings::get(connection, &setting_name)?.as_ref() != Some(&progress) {
            let tx = litepost::write_lock::begin(connection)?;
            let replica_still_exists = settings::get_text(&tx, &meta::replica(&self.destination))?.is_some();
            if replica_still_exists {
                settings::set(&tx, &setting_name, &progress)?;
            }
            tx.commit()?;
        }
        self.last_stored = Some((progress, now));
        Ok(())
    }

    /// Estimates the rows of all tables in the current copy. Each table is estimated once.
    fn estimate_total_rows(
        &mut self,
        connection: &Connection,
        shape: &SourceShape,
        state: &ReplicaState,
    ) -> Result<u64, Error> {
        let is_first_copy = !state.is_live;
        for table in &shape.tables {
            // The first copy includes every table, also those that an earlier process finished.
            let is_part_of_copy = is_first_copy
                || state.tables.get(table.name()).is_some_and(|table_state| table_state.copy != CopyProgress::All);
            if is_part_of_copy && !self.row_estimates.contains_key(table.name()) {
                self.row_estimates
                    .insert(table.name().to_owned(), rows::estimate_rows(connection, &table.reader.table)?);
            }
        }
        Ok(self.row_estimates.values().sum())
    }
}
