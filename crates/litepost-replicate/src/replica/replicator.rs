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
use super::rows::BYTES_MAX;
use super::shape::SourceShape;
use super::source::{ChangeBatch, ReadOutcome, SourceDatabase};
use super::state::ReplicaState;
use super::{Replication, capture, fence, history};
use crate::Error;
use crate::catalog::SkippedTable;
use crate::destination::{ReplicaTarget, TargetPlan};

const ROWS_PER_READ: usize = 20_000;
/// Many sources are read at once, so each gets less memory.
const SHARED_ROWS_PER_READ: usize = 5_000;
const READS_PER_COMMIT: usize = 12;
/// How far the target's timeout is extended: from 30 s to about two hours.
const TIMEOUT_FACTOR_MAX: u32 = 256;

/// Replicates without a relay. Dropping it at any moment loses nothing.
pub struct Replicator {
    replication: Replication,
    source: SourceDatabase,
    durable: WalSyncer,
    reporter: ProgressRecorder,
    /// The relay's fencing token; `None` without a relay.
    token: Option<i64>,
    stop: CancellationToken,
    session: Option<ClaimedTarget>,
    /// The place after missing events, until a transaction that copies everything again has committed.
    after_gap: Option<LogPosition>,
    /// The tables that must be copied again although their generation is the same, until that has begun.
    untraceable: BTreeSet<String>,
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
    planned: Option<Arc<SourceShape>>,
    /// The tables that the next transaction empties.
    reset: BTreeSet<String>,
    /// Whether the next transaction is needed even if no row has changed.
    has_work: bool,
}

impl std::fmt::Debug for Replicator {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Replicator").field("replication", &self.replication).finish_non_exhaustive()
    }
}

impl Replicator {
    pub(super) fn open(replication: &Replication, token: Option<i64>, stop: CancellationToken) -> Result<Self, Error> {
        let source = SourceDatabase::open(replication, token.map(|_| stop.clone()))?;
        litepost::schema::require_known(&source.connection)?;
        if incarnation::marked(&source.connection, &replication.database)? == CopyStatus::Copy {
            return Err(StoreError::CopiedFile { path: replication.database.clone() }.into());
        }
        Ok(Self {
            source,
            durable: WalSyncer::default(),
            reporter: ProgressRecorder::new(&replication.destination),
            replication: replication.clone(),
            token,
            stop,
            session: None,
            after_gap: None,
            untraceable: BTreeSet::new(),
            skipped: Vec::new(),
            rows_per_read: if replication.member.is_some() { SHARED_ROWS_PER_READ } else { ROWS_PER_READ },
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
        let mut session = self.planned_session()?;
        let seen = session.state.place.seen;
        // Only tables without readers are committed in parts.
        let is_in_parts = !session.state.is_live;
        let (bytes, reads) = self.replication.shared.commit_size.split(self.reads_per_commit);
        self.source.copy_bytes = if is_in_parts { bytes } else { BYTES_MAX };
        // A new copy passes the events that it makes obsolete, and a live target's transaction must not wait for a backlog.
        let to_end = session.state.is_live || !session.reset.is_empty() || reads <= 1;
        let read = self.source.read(&mut session.state, self.rows_per_read, to_end)?;
        let Some(mut batch) = self.batch_of(read, &session.state) else {
            // Its state may be ahead of the target.
            self.session = Some(session).filter(|_| self.untraceable.is_empty());
            return Ok(false);
        };
        let ends_copy = batch.is_last && !session.state.is_live;
        if session.has_work || ends_copy || !batch.is_empty() || session.state.place.seen != seen || !batch.is_last {
            let committed = self.transact(&mut session, batch, reads);
            match &committed {
                Ok(Some(_)) if is_in_parts => self.replication.shared.commit_size.grow(),
                Err(Error::Target(_)) if is_in_parts => self.replication.shared.commit_size.shrink(),
                _ => {}
            }
            match committed {
                Ok(Some(last)) => batch = last,
                Err(Error::Target(trouble)) if trouble.kind == UnavailableKind::Timeout && self.allow_more_time() => {
                    let (destination, error) = (&self.replication.destination, trouble.message);
                    tracing::warn!(%destination, %error, "the target is slow; trying again with a longer timeout");
                    return Ok(false);
                }
                other => return other.map(|_| false),
            }
        }
        if !self.counts_agree(&mut session, &batch.counts)? {
            return Ok(false);
        }
        let is_last = batch.is_last;
        if let Some(shape) = &session.planned {
            self.reporter.report(
                &self.source.connection,
                shape,
                &session.state,
                !is_last && session.state.is_copying(),
            );
        }
        self.session = Some(session);
        Ok(is_last)
    }

    /// Returns false once the limit is reached. The same transaction would otherwise time out forever.
    fn allow_more_time(&self) -> bool {
        let longer = |factor: u32| (factor < TIMEOUT_FACTOR_MAX).then_some(factor * 4);
        self.replication.shared.timeout_factor.fetch_update(Ordering::Relaxed, Ordering::Relaxed, longer).is_ok()
    }

    /// Connects, and returns whether the target is known to need nothing.
    pub(super) fn is_current(&mut self) -> Result<bool, Error> {
        let session = self.planned_session()?;
        let is_current = !session.has_work
            && session.state.is_complete()
            && session.state.place.seq >= log::head(&self.source.connection)?;
        self.session = Some(session);
        Ok(is_current)
    }

    /// The position up to which the log has been applied, after a step that caught up.
    pub(super) fn position(&self) -> i64 {
        self.session.as_ref().map_or(0, |session| session.state.place.seq)
    }

    pub(super) fn connection(&self) -> &rusqlite::Connection {
        &self.source.connection
    }

    /// Takes the session, connected and planned for the source's current tables.
    fn planned_session(&mut self) -> Result<ClaimedTarget, Error> {
        self.require_running()?;
        let shape = self.source.shape()?;
        let mut session = self.session.take().map_or_else(|| self.connect(&shape), Ok)?;
        let options = &self.replication.options;
        if !session.planned.as_ref().is_some_and(|planned| Arc::ptr_eq(planned, &shape)) {
            let plan = session.target.plan(&shape.schema)?;
            for SkippedTable { name: table, reason } in
                shape.skipped.iter().filter(|table| !self.skipped.contains(table))
            {
                if session.state.tables.contains_key(table) || session.planned.is_some() {
                    tracing::warn!(destination = %self.replication.destination, %table, %reason, "cannot follow a table");
                }
            }
            self.skipped.clone_from(&shape.skipped);
            let (source, target) = (&self.source.connection, session.target.as_mut());
            self.report_notes(target, &plan)?;
            session.has_work |= history::record(source, &shape, target, &plan.histories, &mut session.state.histories)?;
            // Without a ledger entry, tables that exist already may have readers.
            session.state.is_live |= session.state.tables.is_empty() && plan.copy.len() < shape.tables.len();
            session.has_work |= !plan.statements.is_empty() || !session.state.fits(&shape);
            session.state.keep_cut_over(&shape, &plan);
            session.reset.retain(|name| shape.find(name).is_some());
            session.reset.extend(session.state.align(&shape, options, |name| plan.copy.iter().any(|n| n == name))?);
        }
        if let Some(place) = &self.after_gap {
            session.state.place = place.clone();
            session.reset.extend(session.state.align(&shape, options, |_| true)?);
        }
        if !self.untraceable.is_empty() {
            session.reset.extend(session.state.align(&shape, options, |name| self.untraceable.contains(name))?);
        }
        session.has_work |= !session.reset.is_empty();
        if session.reset.is_empty() && !self.replication.shared.has_owned_tables.swap(true, Ordering::Relaxed) {
            session.target.yield_tables();
        }
        session.planned = Some(shape);
        Ok(session)
    }

    /// Reports the local times in the tables that are about to be copied and, once in a process, the excluded values.
    fn report_notes(&self, target: &mut dyn ReplicaTarget, plan: &TargetPlan) -> Result<(), Error> {
        let replication = &self.replication;
        let mut notes = replication.local_times(&self.source.connection, plan, |table| plan.copy.contains(table))?;
        if !replication.shared.has_sought_leftovers.swap(true, Ordering::Relaxed) {
            notes.extend(target.leftovers()?);
        }
        for note in &notes {
            replication.note(note);
        }
        Ok(())
    }

    fn connect(&self, shape: &SourceShape) -> Result<ClaimedTarget, Error> {
        let source = &self.source.connection;
        let mut target = self.replication.connect(source)?;
        // Before the claim, which would only report the outdated token of a restored source.
        ReplicaState::from_ledger(target.position()?.as_ref()).place.require_same_log(source)?;
        // A start that is refused must not bring back litepost's tables, which the claim creates.
        if fence::is_raised(source, &self.replication.destination)? {
            target.plan(&shape.schema)?;
        }
        self.require_running()?;
        let position = match self.token {
            Some(token) => target.claim(token)?,
            None => target.join()?,
        };
        let mut state = ReplicaState::from_ledger(position.as_ref());
        // Shared tables have readers already, so even the first copy is one transaction.
        let has_work = self.replication.member.is_some() && !std::mem::replace(&mut state.is_live, true);
        Ok(ClaimedTarget { target, state, planned: None, reset: BTreeSet::new(), has_work })
    }

    /// Applies `batch` and further ones in one transaction. Returns the last of them, or `None` if the transaction must
    /// be abandoned.
    fn transact(
        &mut self,
        session: &mut ClaimedTarget,
        mut batch: ChangeBatch,
        reads_max: usize,
    ) -> Result<Option<ChangeBatch>, Error> {
        let ClaimedTarget { target, state, planned, reset, has_work } = session;
        let tables: Vec<String> = std::mem::take(reset).into_iter().collect();
        if !tables.is_empty() {
            tracing::info!(destination = %self.replication.destination, tables = tables.join(", "), "copying tables");
        }
        target.set_timeout_factor(self.replication.shared.timeout_factor.load(Ordering::Relaxed))?;
        target.begin(&tables)?;
        let mut reads = 1;
        while !batch.is_last && (state.is_live || reads < reads_max) {
            self.require_running()?;
            if let Some(shape) = planned.as_ref().filter(|_| state.is_copying()) {
                self.reporter.report(&self.source.connection, shape, state, true);
            }
            let (source, rows) = (&mut self.source, self.rows_per_read);
            // Only at the end of the log do the copied rows agree with each other, which the target's unique indexes need.
            let to_end = !state.is_live && reads + 1 >= reads_max;
            let read = overlap(|| source.read(state, rows, to_end), || batch.apply(target.as_mut()))?;
            let Some(next) = self.batch_of(read, state) else { return Ok(None) };
            batch = next;
            reads += 1;
        }
        let (durable, source) = (&mut self.durable, &mut self.source);
        overlap(move || Ok(durable.sync_read(&source.connection)?), || batch.apply(target.as_mut()))?;
        state.is_live |= batch.is_last;
        target.commit(&state.to_ledger())?;
        target.yield_tables();
        self.replication.shared.has_owned_tables.store(true, Ordering::Relaxed);
        (*has_work, self.after_gap) = (false, None);
        self.untraceable.clear();
        // A target that stops answering must still be noticed in time.
        if batch.is_last {
            target.set_timeout_factor(1)?;
            self.replication.shared.timeout_factor.store(1, Ordering::Relaxed);
        }
        Ok(Some(batch))
    }

    /// Compares the source's `counts` with the target. Tables that differ, or cannot be counted, are copied again.
    fn counts_agree(&self, session: &mut ClaimedTarget, counts: &[(String, i64)]) -> Result<bool, Error> {
        if counts.is_empty() {
            return Ok(true);
        }
        let differing = counts.iter().filter(|(table, rows)| session.target.count(table).ok() != Some(*rows));
        let again: BTreeSet<String> = differing.map(|(table, _)| table.clone()).collect();
        if !again.is_empty() {
            return capture::copy_again(&self.source.connection, &again).map(|()| false);
        }
        session.state.to_count.clear();
        session.target.begin(&[])?;
        session.target.commit(&session.state.to_ledger())?;
        Ok(true)
    }

    fn batch_of(&mut self, read: ReadOutcome, state: &ReplicaState) -> Option<ChangeBatch> {
        match read {
            ReadOutcome::Batch(batch) => return Some(batch),
            ReadOutcome::Reshaped => {}
            ReadOutcome::Untraceable(table) => self.untraceable.extend([table]),
            ReadOutcome::Gap => {
                if state.is_live && !state.is_copying() {
                    tracing::warn!(
                        destination = %self.replication.destination,
                        "changes that the target lacks are no longer in the log; copying all tables again"
                    );
                }
                self.after_gap = Some(state.place.clone());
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
fn overlap<T: Send>(
    read: impl FnOnce() -> Result<T, Error> + Send,
    write: impl FnOnce() -> Result<(), Error>,
) -> Result<T, Error> {
    std::thread::scope(|scope| {
        let reading = scope.spawn(read);
        let written = write();
        let read = reading.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic));
        written.and(read)
    })
}
