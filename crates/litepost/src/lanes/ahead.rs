//! Hashes events on a second thread, while the writer's thread prunes those of earlier receipts.
//!
//! The thread borrows the connection that pruning does not use. Invariant: the thread and its snapshot end within the call, so
//! they are never in the way of a settlement or a checkpoint.

use litepost_core::Millis;
use litepost_store::receipts::{PruneBudget, PrunedBatches};
use rusqlite::Connection;

use super::LaneStore;
use super::prune::{BeforeCommit, Pruner};
use super::sweep::schema_version;
use crate::connection::journal_mode;
use crate::error::{ErrorContext as _, StoreError};

const DOING: &str = "writing receipts";

impl LaneStore {
    /// Runs `read` on another thread, in one snapshot, while this thread prunes as much as `budget` allows. Returns the
    /// result of `read` and the pruned totals. There are no totals if pruning is left to the caller: after an error,
    /// and with a rollback journal, where a reader would hold up every commit.
    pub(super) fn read_while_pruning<T: Send>(
        &mut self,
        read: impl FnOnce(&Connection) -> Result<T, StoreError> + Send,
        budget: Option<PruneBudget>,
        now_wall: Millis,
    ) -> Result<(T, Option<PrunedBatches>), StoreError> {
        let (pruner, reader) = self.pruner()?;
        let can_prune = budget.is_some() && journal_mode(reader)? == "wal";
        let mut prune_round = budget.filter(|_| can_prune).map(|budget| PruneRound::new(pruner, budget, now_wall));

        // A `Transaction` cannot be sent to another thread.
        reader.execute_batch("BEGIN").doing(DOING)?;
        // Writes wait for readers of the newest state, see `write_lock`. A snapshot from just before a commit is not such a reader.
        // So the snapshot is started, by a first read, right before the first batch commits.
        let start_snapshot = || schema_version(reader).map(drop);
        let has_more = prune_round.as_mut().is_some_and(|prune_round| prune_round.prune_batch(&start_snapshot));

        let spawn_result = std::thread::scope(|scope| {
            let snapshot = &mut *reader;
            let builder = std::thread::Builder::new().name("litepost-hash".into());
            let reader_thread = builder.spawn_scoped(scope, move || read(snapshot))?;
            if let Some(prune_round) = prune_round.as_mut().filter(|_| has_more) {
                let before_commit = || Ok(());
                while prune_round.prune_batch(&before_commit) {}
            }
            Ok(reader_thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic)))
        });

        // An error may have ended the transaction.
        if !reader.is_autocommit() {
            reader.execute_batch("ROLLBACK").doing(DOING)?;
        }

        let spawn_error = |error: std::io::Error| StoreError::CannotOpen {
            path: reader.path().unwrap_or_default().into(),
            reason: format!("cannot start a thread: {error}"),
        };
        let read_result = spawn_result.map_err(spawn_error)?;
        Ok((read_result?, prune_round.and_then(|prune_round| prune_round.totals)))
    }
}

/// The pruning that runs during one read.
struct PruneRound<'a> {
    pruner: Pruner<'a>,
    budget: PruneBudget,
    now_wall: Millis,
    /// `None` after an error, which the caller meets and reports when it prunes.
    totals: Option<PrunedBatches>,
}

impl<'a> PruneRound<'a> {
    fn new(pruner: Pruner<'a>, budget: PruneBudget, now_wall: Millis) -> Self {
        Self { pruner, budget, now_wall, totals: Some(PrunedBatches::default()) }
    }

    /// Prunes in one transaction. True if another should follow.
    fn prune_batch(&mut self, before_commit: BeforeCommit<'_>) -> bool {
        let retention_policy = self.budget.keep;
        let result = self
            .pruner
            .batch_rows()
            .and_then(|max_rows| self.pruner.prune_at_most(retention_policy, self.now_wall, max_rows, before_commit));

        match (result, &mut self.totals) {
            (Ok(report), _) if report.rows == 0 => false,
            (Ok(report), Some(totals)) => {
                // The size of the next batch depends on how long this one held the write lock.
                let lock_duration = report.held;
                self.pruner.pace.held(lock_duration);
                totals.add(report.rows);
                // Lets a waiting producer take the lock.
                std::thread::yield_now();
                totals.batches < self.budget.batches
            }
            _ => {
                // The error is dropped here. Without totals, the caller prunes again and reports it.
                self.totals = None;
                false
            }
        }
    }
}
