//! Splits a long operation into short transactions, so that producers can write between them.
//!
//! Invariant: the outbox is consistent after every chunk.

use std::time::{Duration, Instant};

use litepost_core::Seq;

use super::pause::find_pause;
use super::types::{UNFINISHED_COMMAND, unfinished_reason};
use super::{OperationScope, Operator, PauseRecord};
use crate::admin::AdminTx;
use crate::{StoreError, clock};

/// How long a chunk works before it commits.
const CHUNK_DURATION: Duration = Duration::from_millis(8);
/// A chunk has at least this many rows, so that a small operation is one transaction on any machine.
pub(super) const CHUNK_ROWS_MIN: usize = 100;
/// A search of this many positions of the log takes about as long as the change of one row.
const POSITIONS_PER_ROW: i64 = 1_000;
/// A chunk ends after this much payload, however few rows it has.
const CHUNK_BYTES_MAX: i64 = 2 << 20;
/// SQLite's `busy_timeout` sleeps for at most 2 ms more than it has waited so far, and never for more than 100 ms. A
/// pause that exceeds the chunk by this margin therefore contains a poll of every waiting producer.
const PAUSE_MARGIN: Duration = Duration::from_millis(3);
const PAUSE_MAX: Duration = Duration::from_millis(110);

/// The work done in one transaction. Start it after taking the write lock.
pub(super) struct TransactionBudget {
    started_at: Instant,
    rows: usize,
    bytes: i64,
}

impl TransactionBudget {
    pub(super) fn start() -> Self {
        Self { started_at: clock::instant(), rows: 0, bytes: 0 }
    }

    pub(super) fn add_rows(&mut self, rows: usize) {
        self.rows += rows;
    }

    /// Counts a search of the log from `first` to `last`.
    pub(super) fn add_scan(&mut self, first: Seq, last: Seq) {
        self.rows += usize::try_from((last.0 - first.0) / POSITIONS_PER_ROW).unwrap_or(0);
    }

    pub(super) fn add_bytes(&mut self, bytes: i64) {
        self.bytes += bytes;
    }

    /// Whether the transaction has done enough work, and should commit.
    pub(super) fn is_full(&self) -> bool {
        self.bytes >= CHUNK_BYTES_MAX
            || (self.rows >= CHUNK_ROWS_MIN && clock::instant().duration_since(self.started_at) >= CHUNK_DURATION)
    }
}

impl Operator {
    pub(super) fn report_progress(&self, work_done: i64, work_total: i64) {
        (self.progress_reporter)(work_done.min(work_total), work_total);
    }

    /// Sleeps after a chunk was committed, for about as long as the chunk took, so that others get the write lock.
    pub(super) fn yield_write_lock(&self, budget: &TransactionBudget) {
        if !self.dry_run {
            let chunk_duration = clock::instant().duration_since(budget.started_at);
            std::thread::sleep((chunk_duration + PAUSE_MARGIN).min(PAUSE_MAX));
        }
    }
}

/// Pauses a destination if `command` is unfinished, and otherwise ends that pause, so that no relay delivers from a
/// half-changed state, even after a crash. An operator's own pause is left alone.
pub(super) fn pause_while_unfinished(
    tx: &dyn AdminTx,
    destination: &str,
    command: &str,
    is_unfinished: bool,
) -> Result<(), StoreError> {
    let reason = Some(unfinished_reason(command));
    match find_pause(tx, destination, &OperationScope::Destination)? {
        None if is_unfinished => tx.save_pause(&PauseRecord {
            destination: destination.into(),
            kind: OperationScope::Destination.kind().into(),
            name: String::new(),
            paused_at: clock::wall(),
            actor: UNFINISHED_COMMAND.into(),
            reason,
        }),
        Some(pause) if !is_unfinished && pause.is_unfinished_command() && pause.reason == reason => {
            tx.delete_pause(destination, &pause.kind, &pause.name)
        }
        _ => Ok(()),
    }
}
