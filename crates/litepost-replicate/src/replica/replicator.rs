//! Moves a target towards its source, one target transaction at a time.
//!
//! Invariants: once the first copy has ended, a transaction commits only when the target equals a state of the source; it
//! commits only what the source has synced; and it does not depend on the relay's cursor, only on the target's ledger.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use litepost::incarnation::{self, CopyStatus};
use litepost::log::WalSyncer;
use litepost_core::{Unavailable, UnavailableKind};
use litepost_store::StoreError;
use tokio_util::sync::CancellationToken;

use super::log::{self, LogPosition};
use super::progress::ProgressRecorder;
use super::rows::MAX_READ_BYTES;
use super::shape::SourceShape;
use super::source::{ChangeBatch, ReadOutcome, SourceDatabase};
use super::state::ReplicaState;
use super::{Replication, capture, fence, history};
use crate::Error;
use crate::catalog::SkippedTable;
use crate::destination::{Obstacle, ReplicaTarget, TargetPlan};

const ROWS_PER_READ: usize = 20_000;
/// Many sources are read at once, so each gets less memory.
const SHARED_ROWS_PER_READ: usize = 5_000;
const READS_PER_COMMIT: usize = 12;
/// How far the target's timeout is extended: from 30 s to about two hours.
const MAX_TIMEOUT_FACTOR: u32 = 256;

/// Replicates without a relay. Dropping it at any moment loses nothing.
pub struct Replicator {
    replication: Replication,
    source: SourceDatabase,
    wal_syncer: WalSyncer,
    progress_recorder: ProgressRecorder,
    /// The relay's fencing token; `None` without a relay.
    fencing_token: Option<i64>,
    stop: CancellationToken,
    session: Option<ClaimedTarget>,
    /// The log position after missing events, until a transaction that copies everything again has committed.
    position_after_gap: Option<LogPosition>,
    /// The tables that must be copied again although their generation is the same, until that has begun.
    tables_to_recopy: BTreeSet<String>,
    /// The tables that are known to be skipped.
    skipped: Vec<SkippedTable>,
    rows_per_read: usize,
    reads_per_commit: usize,
}

/// Dropped after any failure, which rolls back its transaction.
struct ClaimedTarget {
    target: Box<dyn ReplicaTarget>,
    state: ReplicaState,
    /// The shape that the target was last planned for.
    planned_shape: Option<Arc<SourceShape>>,
    /// The tables that the next transaction empties.
    tables_to_reset: BTreeSet<String>,
    /// Whether the next transaction is needed even if no row has changed.
    needs_commit: bool,
    /// Whether the source's times have been sampled for this connection.
    has_time_samples: bool,
}

impl std::fmt::Debug for Replicator {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Replicator").field("replication", &self.replication).finish_non_exhaustive()
    }
}

impl Replicator {
    /// Opens the source, unless it is a copy of another outbox's file. Only a relay has a `fencing_token`.
    pub(super) fn open(
        replication: &Replication,
        fencing_token: Option<i64>,
        stop: CancellationToken,
    ) -> Result<Self, Error> {
        let relay_stop = fencing_token.map(|_| stop.clone());
        let source = SourceDatabase::open(replication, relay_stop)?;
        litepost::schema::require_known(&source.connection)?;
        let copy_status = incarnation::marked(&source.connection, &replication.database)?;
        if copy_status == CopyStatus::Copy {
            return Err(StoreError::CopiedFile { path: replication.database.clone() }.into());
        }

        Ok(Self {
            source,
            wal_syncer: WalSyncer::default(),
            progress_recorder: ProgressRecorder::new(&replication.destination),
            replication: replication.clone(),
            fencing_token,
            stop,
            session: None,
            position_after_gap: None,
            tables_to_recopy: BTreeSet::new(),
            skipped: Vec::new(),
            rows_per_read: if replication.shared_source.is_some() { SHARED_ROWS_PER_READ } else { ROWS_PER_READ },
            reads_per_commit: READS_PER_COMMIT,
        })
    }

    /// Sets how many rows one read transaction of the source takes.
    #[must_use]
    pub fn rows_per_read(self, rows_per_read: usize) -> Self {
        Self { rows_per_read, ..self }
    }

    /// Sets how many reads of the first copy share a transaction of the target.
    #[must_use]
    pub fn reads_per_commit(self, reads_per_commit: usize) -> Self {
        Self { reads_per_commit, ..self }
    }

    /// Steps until the target equals a state that the source had during this call.
    pub fn catch_up(&mut self) -> Result<(), Error> {
        while !self.step()? {}
        Ok(())
    }

    /// Commits at most one transaction. Returns whether the target has caught up. May be called again after an error.
    pub fn step(&mut self) -> Result<bool, Error> {
        // A session that is not put back is dropped, which rolls back its transaction. The next step then reconnects.
        let mut session = self.take_planned_session()?;
        let previous_event_count = session.state.place.replication_event_count;

        // Only the first copy is committed in parts. After it the target is live: it may have readers.
        let is_first_copy = !session.state.is_live;
        let (bytes_per_read, max_reads) = self.replication.runtime.commit_size.split_into_reads(self.reads_per_commit);
        self.source.max_copy_bytes = if is_first_copy { bytes_per_read } else { MAX_READ_BYTES };
        // Read the whole log at once if the target is live, so that its transaction does not wait for a backlog; if a
        // copy starts, which makes the table's earlier events obsolete; or if this read is the commit's only one.
        let read_to_log_end = session.state.is_live || !session.tables_to_reset.is_empty() || max_reads <= 1;
        let read_outcome = self.source.read_next(&mut session.state, self.rows_per_read, read_to_log_end)?;
        let Some(mut batch) = self.accept_read(read_outcome, &session.state) else {
            // After a change that could not be traced to its row, the session's state may be ahead of the target.
            self.session = self.tables_to_recopy.is_empty().then_some(session);
            return Ok(false);
        };

        let ends_first_copy = batch.is_caught_up && !session.state.is_live;
        let has_read_events = session.state.place.replication_event_count != previous_event_count;
        if session.needs_commit || ends_first_copy || !batch.is_empty() || has_read_events || !batch.is_caught_up {
            let commit_result = self.apply_in_transaction(&mut session, batch, max_reads);
            // Smaller commits get a first copy through a link that keeps dropping.
            match &commit_result {
                Ok(Some(_)) if is_first_copy => self.replication.runtime.commit_size.grow(),
                Err(Error::Target(_)) if is_first_copy => self.replication.runtime.commit_size.shrink(),
                Err(Error::Unfit { .. }) => self.replication.runtime.has_checked_times.store(false, Ordering::Relaxed),
                _ => {}
            }
            match commit_result {
                Ok(Some(last_batch)) => batch = last_batch,
                Err(Error::Target(outage)) if outage.kind == UnavailableKind::Timeout && self.try_extend_timeout() => {
                    let destination = &self.replication.destination;
                    let error = outage.message;
                    tracing::warn!(%destination, %error, "the target is slow; trying again with a longer timeout");
                    return Ok(false);
                }
                // The error's advice depends on a sample, which the next step takes.
                Err(Error::Unfit { .. }) if !session.has_time_samples => return Ok(false),
                // The transaction was abandoned.
                Ok(None) => return Ok(false),
                Err(error) => return Err(error),
            }
        }

        if !self.verify_row_counts(&mut session, &batch.row_counts)? {
            return Ok(false);
        }

        let is_caught_up = batch.is_caught_up;
        if let Some(shape) = &session.planned_shape {
            let is_copying = !is_caught_up && session.state.is_copying();
            self.progress_recorder.report(&self.source.connection, shape, &session.state, is_copying);
        }
        self.session = Some(session);
        Ok(is_caught_up)
    }

    /// Quadruples the target's timeout, because the same transaction would otherwise time out forever. Returns false
    /// once the limit is reached.
    fn try_extend_timeout(&self) -> bool {
        let next_factor = |factor: u32| (factor < MAX_TIMEOUT_FACTOR).then_some(factor * 4);
        self.replication.runtime.timeout_factor.try_update(Ordering::Relaxed, Ordering::Relaxed, next_factor).is_ok()
    }

    /// Connects, and returns whether the target is known to need nothing.
    pub(super) fn is_target_current(&mut self) -> Result<bool, Error> {
        let session = self.take_planned_session()?;
        let applied_seq = session.state.place.seq;
        let is_current =
            !session.needs_commit && session.state.is_complete() && applied_seq >= log::head(&self.source.connection)?;
        self.session = Some(session);
        Ok(is_current)
    }

    /// The position up to which the log has been applied, after a step that caught up.
    pub(super) fn applied_seq(&self) -> i64 {
        self.session.as_ref().map_or(0, |session| session.state.place.seq)
    }

    pub(super) fn source_connection(&self) -> &rusqlite::Connection {
        &self.source.connection
    }

    /// Takes the connection to the target out of `self`, or opens one. Plans again if the source's shape (its
    /// replicated tables and their definitions) has changed, and marks the tables that must be emptied and copied.
    fn take_planned_session(&mut self) -> Result<ClaimedTarget, Error> {
        self.require_running()?;
        let shape = self.source.current_shape()?;
        let mut session = self.session.take().map_or_else(|| self.claim_target(&shape), Ok)?;
        let options = &self.replication.options;

        let is_plan_current = session.planned_shape.as_ref().is_some_and(|planned| Arc::ptr_eq(planned, &shape));
        if !is_plan_current {
            let plan = session.target.plan(&shape.schema)?;
            let newly_skipped = shape.skipped.iter().filter(|table| !self.skipped.contains(table));
            for SkippedTable { name: table, reason } in newly_skipped {
                // A table that was skipped from the start gets no warning here.
                if session.state.tables.contains_key(table) || session.planned_shape.is_some() {
                    tracing::warn!(destination = %self.replication.destination, %table, %reason, "cannot follow a table");
                }
            }
            self.skipped.clone_from(&shape.skipped);

            let source = &self.source.connection;
            let target = session.target.as_mut();
            self.report_notes(target, &plan)?;
            // Record how the migration histories compare now, to notice later if only the source is migrated.
            session.needs_commit |= history::record_missing_baselines(
                source,
                &shape,
                target,
                &plan.histories,
                &mut session.state.histories,
            )?;

            // Without a ledger entry, tables that exist already may have readers. Such a live target gets no partial
            // copy.
            session.state.is_live |= session.state.tables.is_empty() && plan.copy.len() < shape.tables.len();
            session.needs_commit |= !plan.statements.is_empty() || !session.state.matches_shape(&shape);
            // A table that was cut over needs no new copy, unless its definition or triggers have changed.
            session.state.keep_cut_over_copies(&shape, &plan);
            session.tables_to_reset.retain(|name| shape.table_index(name).is_some());
            let needs_copy = |name: &str| plan.copy.iter().any(|table| table == name);
            let restarted_tables = session.state.restart_outdated_copies(&shape, options, needs_copy)?;
            session.tables_to_reset.extend(restarted_tables);

            // A file of a pattern plans at each turn, which must not read its tables each time.
            let has_checked_times = &self.replication.runtime.has_checked_times;
            let has_work = session.needs_commit || !session.tables_to_reset.is_empty() || !session.state.is_complete();
            session.has_time_samples = has_work || !has_checked_times.load(Ordering::Relaxed);
            if session.has_time_samples {
                self.replication.report_time_units(source, session.target.as_mut(), &session.tables_to_reset)?;
                has_checked_times.store(true, Ordering::Relaxed);
            }
        }

        // Events are missing from the log, so continue after them and copy every table again.
        if let Some(log_position) = &self.position_after_gap {
            session.state.place = log_position.clone();
            let restarted_tables = session.state.restart_outdated_copies(&shape, options, |_| true)?;
            session.tables_to_reset.extend(restarted_tables);
        }
        if !self.tables_to_recopy.is_empty() {
            let needs_copy = |name: &str| self.tables_to_recopy.contains(name);
            let restarted_tables = session.state.restart_outdated_copies(&shape, options, needs_copy)?;
            session.tables_to_reset.extend(restarted_tables);
        }

        session.needs_commit |= !session.tables_to_reset.is_empty();
        // With nothing to reset, the tables are this source's already. From here on, `overwrite` must not take them
        // back from another source.
        if session.tables_to_reset.is_empty()
            && !self.replication.runtime.has_owned_tables.swap(true, Ordering::Relaxed)
        {
            session.target.yield_tables();
        }
        session.planned_shape = Some(shape);
        Ok(session)
    }

    /// Tells the user about times without an offset in the tables that are about to be copied. Once in a process, also
    /// reports values that remain in the target although their table or column is now excluded.
    fn report_notes(&self, target: &mut dyn ReplicaTarget, plan: &TargetPlan) -> Result<(), Error> {
        let replication = &self.replication;
        let mut notes =
            replication.local_time_notes(&self.source.connection, plan, |table| plan.copy.contains(table))?;
        let was_checked = replication.runtime.has_checked_excluded_values.swap(true, Ordering::Relaxed);
        if !was_checked {
            let excluded_value_notes = target.leftovers()?;
            notes.extend(excluded_value_notes);
        }

        for note in &notes {
            replication.note(note);
        }
        Ok(())
    }

    /// Connects to the target, gets the right to write, and reads the replica's state from its ledger.
    fn claim_target(&self, shape: &SourceShape) -> Result<ClaimedTarget, Error> {
        let source = &self.source.connection;
        let mut target = self.replication.connect_target(source)?;

        // Check for a restored source before the claim, which would only report its outdated token.
        let applied_state = ReplicaState::from_ledger(target.position()?.as_ref());
        applied_state.place.require_same_log(source)?;
        // A first copy may be refused, and so may a start after a cutover. Find that out first, because the claim would
        // create litepost's tables in the target.
        if applied_state.tables.is_empty() {
            target.plan(&shape.schema)?;
            target.check_times(source, &BTreeSet::new())?;
            Obstacle::require_none(target.first_copy_obstacles()?)?;
        } else if fence::has_any(source)? {
            target.plan(&shape.schema)?;
        }

        self.require_running()?;
        // A claim fences off earlier connections; joining disturbs none.
        let ledger_entry = match self.fencing_token {
            Some(fencing_token) => target.claim(fencing_token)?,
            None => target.join()?,
        };
        let mut state = ReplicaState::from_ledger(ledger_entry.as_ref());
        target.set_copied_columns(state.copied_columns());

        // Shared tables have readers already (they are live), so even the first copy is one transaction.
        let mut needs_commit = false;
        if self.replication.shared_source.is_some() {
            needs_commit = !state.is_live;
            state.is_live = true;
        }
        Ok(ClaimedTarget {
            target,
            state,
            planned_shape: None,
            tables_to_reset: BTreeSet::new(),
            needs_commit,
            has_time_samples: false,
        })
    }

    /// Applies `batch` and further ones in one transaction. Returns the last of them, or `None` if the transaction must
    /// be abandoned.
    fn apply_in_transaction(
        &mut self,
        session: &mut ClaimedTarget,
        mut batch: ChangeBatch,
        max_reads: usize,
    ) -> Result<Option<ChangeBatch>, Error> {
        let ClaimedTarget { target, state, planned_shape, tables_to_reset, needs_commit, .. } = session;
        let tables: Vec<String> = std::mem::take(tables_to_reset).into_iter().collect();
        if !tables.is_empty() {
            tracing::info!(destination = %self.replication.destination, tables = tables.join(", "), "copying tables");
        }
        target.set_timeout_factor(self.replication.runtime.timeout_factor.load(Ordering::Relaxed))?;
        target.begin(&tables)?;

        // A live target may have readers, so it commits only when it has caught up. A first copy commits after
        // `max_reads`.
        let mut read_count = 1;
        while !batch.is_caught_up && (state.is_live || read_count < max_reads) {
            self.require_running()?;
            if let Some(shape) = planned_shape.as_ref().filter(|_| state.is_copying()) {
                let is_copying = true;
                self.progress_recorder.report(&self.source.connection, shape, state, is_copying);
            }

            let source = &mut self.source;
            let max_rows = self.rows_per_read;
            // Only at the end of the log do the copied rows agree with each other, which the target's unique indexes need.
            let read_to_log_end = !state.is_live && read_count + 1 >= max_reads;
            let read_outcome = run_concurrently(
                || source.read_next(state, max_rows, read_to_log_end),
                || batch.apply(target.as_mut()),
            )?;
            let Some(next_batch) = self.accept_read(read_outcome, state) else { return Ok(None) };
            batch = next_batch;
            read_count += 1;
        }

        // The target may commit only what is durable in the source.
        let wal_syncer = &mut self.wal_syncer;
        let source = &mut self.source;
        run_concurrently(move || Ok(wal_syncer.sync_read(&source.connection)?), || batch.apply(target.as_mut()))?;
        state.is_live |= batch.is_caught_up;
        target.commit(&state.to_ledger())?;

        // The tables are this source's now. From here on, `overwrite` must not take them back from another source.
        target.yield_tables();
        self.replication.runtime.has_owned_tables.store(true, Ordering::Relaxed);
        *needs_commit = false;
        self.position_after_gap = None;
        self.tables_to_recopy.clear();

        // Return to the normal timeout, so that a target that stops answering is noticed in time.
        if batch.is_caught_up {
            target.set_timeout_factor(1)?;
            self.replication.runtime.timeout_factor.store(1, Ordering::Relaxed);
        }
        Ok(Some(batch))
    }

    /// Returns whether the target has as many rows as the source in each counted table. Tables that differ, or cannot
    /// be counted, are copied again.
    fn verify_row_counts(&self, session: &mut ClaimedTarget, source_counts: &[(String, i64)]) -> Result<bool, Error> {
        if source_counts.is_empty() {
            return Ok(true);
        }

        let mismatches =
            source_counts.iter().filter(|(table, row_count)| session.target.count(table).ok() != Some(*row_count));
        let tables_to_recopy: BTreeSet<String> = mismatches.map(|(table, _)| table.clone()).collect();
        if !tables_to_recopy.is_empty() {
            return capture::request_recopy(&self.source.connection, &tables_to_recopy).map(|()| false);
        }

        // Record in the ledger that no table is left to count, in a transaction that resets no table.
        session.state.to_count.clear();
        session.target.begin(&[])?;
        session.target.commit(&session.state.to_ledger())?;
        Ok(true)
    }

    /// Returns the batch of a read. If it has none, records what the next step must copy again.
    fn accept_read(&mut self, read_outcome: ReadOutcome, state: &ReplicaState) -> Option<ChangeBatch> {
        match read_outcome {
            ReadOutcome::Batch(batch) => return Some(batch),
            ReadOutcome::SchemaChanged => {}
            ReadOutcome::UntraceableChange(table) => self.tables_to_recopy.extend([table]),
            ReadOutcome::Gap => {
                // Warn only if the target had a complete copy.
                if state.is_live && !state.is_copying() {
                    tracing::warn!(
                        destination = %self.replication.destination,
                        "changes that the target lacks are no longer in the log; copying all tables again"
                    );
                }
                self.position_after_gap = Some(state.place.clone());
            }
        }
        None
    }

    fn require_running(&self) -> Result<(), Error> {
        if self.stop.is_cancelled() {
            return Err(Error::Target(Unavailable::new(UnavailableKind::Connect, "replication was stopped")));
        }
        Ok(())
    }
}

/// Runs `read` on another thread while `write` runs on this one.
fn run_concurrently<T: Send>(
    read: impl FnOnce() -> Result<T, Error> + Send,
    write: impl FnOnce() -> Result<(), Error>,
) -> Result<T, Error> {
    std::thread::scope(|scope| {
        let reader_thread = scope.spawn(read);
        let write_result = write();
        let read_result = reader_thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic));
        write_result.and(read_result)
    })
}
