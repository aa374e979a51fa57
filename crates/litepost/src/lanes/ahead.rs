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
    /// Runs `read` on another thread, in one snapshot, and spends `budget` meanwhile. Returns no count if pruning is left to the
    /// caller: after an error, and with a rollback journal, where a reader would hold up every commit.
    pub(super) fn read_while_pruning<T: Send>(
        &mut self,
        read: impl FnOnce(&Connection) -> Result<T, StoreError> + Send,
        budget: Option<PruneBudget>,
        now_wall: Millis,
    ) -> Result<(T, Option<PrunedBatches>), StoreError> {
        let (pruner, reader) = self.pruner()?;
        let is_wal = budget.is_some() && journal_mode(reader)? == "wal";
        let mut round = budget.filter(|_| is_wal).map(|budget| PruneRound::new(pruner, budget, now_wall));
        // A `Transaction` cannot be sent to another thread.
        reader.execute_batch("BEGIN").doing(DOING)?;
        // Writes wait for readers of the newest state, see `write_lock`. A snapshot from just before a commit is not such a reader.
        let has_more = round.as_mut().is_some_and(|round| round.step(&|| schema_version(reader).map(drop)));
        let found = std::thread::scope(|scope| {
            let snapshot = &mut *reader;
            let thread = std::thread::Builder::new().name("litepost-hash".into());
            let reading = thread.spawn_scoped(scope, move || read(snapshot))?;
            if let Some(round) = round.as_mut().filter(|_| has_more) {
                while round.step(&|| Ok(())) {}
            }
            Ok(reading.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic)))
        });
        // An error may have ended the transaction.
        if !reader.is_autocommit() {
            reader.execute_batch("ROLLBACK").doing(DOING)?;
        }
        let no_thread = |error: std::io::Error| StoreError::CannotOpen {
            path: reader.path().unwrap_or_default().into(),
            reason: format!("cannot start a thread: {error}"),
        };
        Ok((found.map_err(no_thread)??, round.and_then(|round| round.done)))
    }
}

/// The pruning that runs during one read.
struct PruneRound<'a> {
    pruner: Pruner<'a>,
    budget: PruneBudget,
    now_wall: Millis,
    /// `None` after an error, which the caller meets and reports when it prunes.
    done: Option<PrunedBatches>,
}

impl<'a> PruneRound<'a> {
    fn new(pruner: Pruner<'a>, budget: PruneBudget, now_wall: Millis) -> Self {
        Self { pruner, budget, now_wall, done: Some(PrunedBatches::default()) }
    }

    /// Prunes in one transaction. True if another should follow.
    fn step(&mut self, before_commit: BeforeCommit<'_>) -> bool {
        let pruned = self
            .pruner
            .batch_rows()
            .and_then(|rows| self.pruner.prune_at_most(self.budget.keep, self.now_wall, rows, before_commit));
        match (pruned, &mut self.done) {
            (Ok(pruned), _) if pruned.rows == 0 => false,
            (Ok(pruned), Some(done)) => {
                self.pruner.pace.held(pruned.held);
                done.add(pruned.rows);
                // Lets a waiting producer take the lock.
                std::thread::yield_now();
                done.batches < self.budget.batches
            }
            _ => {
                self.done = None;
                false
            }
        }
    }
}
