//! Splits a long operation into short transactions, so that producers can write between them.
//!
//! Invariant: the outbox is consistent after every chunk.

use std::time::{Duration, Instant};

use super::pause::find_pause;
use super::types::UNFINISHED_COMMAND;
use super::{OperationScope, Operator, PauseRecord};
use crate::admin::AdminTx;
use crate::{StoreError, clock};

/// How long a chunk works before it commits.
const WORK: Duration = Duration::from_millis(8);
/// A chunk has at least this many rows, so that a small operation is one transaction on any machine.
pub(super) const ROWS_MIN: usize = 100;
/// A chunk ends after this much payload, however few rows it has.
const BYTES_MAX: i64 = 2 << 20;
/// SQLite's `busy_timeout` sleeps for at most 2 ms more than it has waited so far, and never for more than 100 ms. A
/// pause that exceeds the chunk by this margin therefore contains a poll of every waiting producer.
const PAUSE_MARGIN: Duration = Duration::from_millis(3);
const PAUSE_MAX: Duration = Duration::from_millis(110);

/// The work done in one transaction. Start it after taking the write lock.
pub(super) struct TransactionBudget {
    began: Instant,
    rows: usize,
    bytes: i64,
}

impl TransactionBudget {
    pub(super) fn start() -> Self {
        Self { began: clock::instant(), rows: 0, bytes: 0 }
    }

    pub(super) fn add(&mut self, rows: usize, bytes: i64) {
        self.rows += rows;
        self.bytes += bytes;
    }

    pub(super) fn is_full(&self) -> bool {
        self.bytes >= BYTES_MAX || (self.rows >= ROWS_MIN && clock::instant().duration_since(self.began) >= WORK)
    }
}

impl Operator {
    pub(super) fn report(&self, done: i64, total: i64) {
        (self.reporter)(done.min(total), total);
    }

    /// Leaves the write lock to others after `chunk` was committed.
    pub(super) fn pause_after(&self, chunk: &TransactionBudget) {
        if !self.dry_run {
            std::thread::sleep((clock::instant().duration_since(chunk.began) + PAUSE_MARGIN).min(PAUSE_MAX));
        }
    }
}

/// Keeps a destination paused while `command` is `unfinished`, so that no relay delivers from a half-changed state, even
/// after a crash. An operator's own pause is left alone.
pub(super) fn pause_while(
    tx: &dyn AdminTx,
    destination: &str,
    command: &str,
    unfinished: bool,
) -> Result<(), StoreError> {
    let reason = Some(format!("if `{command}` was interrupted, run it again"));
    match find_pause(tx, destination, &OperationScope::Destination)? {
        None if unfinished => tx.save_pause(&PauseRecord {
            destination: destination.into(),
            kind: OperationScope::Destination.kind().into(),
            name: String::new(),
            paused_at: clock::wall(),
            actor: UNFINISHED_COMMAND.into(),
            reason,
        }),
        Some(pause) if !unfinished && pause.is_unfinished_command() && pause.reason == reason => {
            tx.delete_pause(destination, &pause.kind, &pause.name)
        }
        _ => Ok(()),
    }
}
