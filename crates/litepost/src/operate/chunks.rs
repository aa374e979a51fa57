//! Splits a long operation into short transactions, so that producers can write between them.
//!
//! Invariant: the file is consistent after every chunk, and running the operation again finishes it.

use std::time::{Duration, Instant};

use rusqlite::{Connection, params};

use super::Operator;
use crate::clock;
use crate::error::{Doing as _, StoreError};

/// How long a chunk works before it commits.
const WORK: Duration = Duration::from_millis(8);
/// A chunk has at least this many rows, so that a small operation is one transaction on any machine.
const ROWS_MIN: usize = 100;
/// A chunk ends after this much payload, however few rows it has.
const BYTES_MAX: i64 = 2 << 20;
/// SQLite's `busy_timeout` sleeps for at most 2 ms more than it has waited so far, and never for more than 100 ms. A
/// pause that exceeds the chunk by this margin therefore contains a poll of every waiting producer.
const PAUSE_MARGIN: Duration = Duration::from_millis(3);
const PAUSE_MAX: Duration = Duration::from_millis(110);

/// The work done in one transaction. Start it after taking the write lock.
pub(super) struct Chunk {
    began: Instant,
    rows: usize,
    bytes: i64,
}

impl Chunk {
    pub(super) fn start() -> Self {
        Self { began: clock::mono(), rows: 0, bytes: 0 }
    }

    pub(super) fn add(&mut self, rows: usize, bytes: i64) {
        self.rows += rows;
        self.bytes += bytes;
    }

    pub(super) fn is_full(&self) -> bool {
        self.bytes >= BYTES_MAX || (self.rows >= ROWS_MIN && clock::mono().duration_since(self.began) >= WORK)
    }
}

/// Receives the work done and the total.
pub(super) struct Reporter(Box<dyn Fn(i64, i64) + Send>);

impl std::fmt::Debug for Reporter {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Reporter")
    }
}

impl Operator {
    /// Calls `report` with the work done and the total during long operations. Both are equal when a step has ended.
    #[must_use]
    pub fn on_progress(mut self, report: impl Fn(i64, i64) + Send + 'static) -> Self {
        self.reporter = Some(Reporter(Box::new(report)));
        self
    }

    pub(super) fn report(&self, done: i64, total: i64) {
        if let Some(Reporter(report)) = &self.reporter {
            report(done.min(total), total);
        }
    }

    /// Leaves the write lock to others after `chunk` was committed.
    pub(super) fn pause_after(&self, chunk: &Chunk) {
        if !self.dry_run {
            std::thread::sleep((clock::mono().duration_since(chunk.began) + PAUSE_MARGIN).min(PAUSE_MAX));
        }
    }
}

/// The actor of the pauses that [`pause_while`] creates.
pub(super) const PAUSED_BY: &str = "litepost (unfinished command)";

/// Keeps a destination paused while `command` is `unfinished`, so that no relay delivers from a half-changed state, even
/// after a crash. An operator's own pause is left alone.
pub(super) fn pause_while(
    tx: &Connection,
    destination: &str,
    command: &str,
    unfinished: bool,
) -> Result<(), StoreError> {
    let reason = format!("if `{command}` was interrupted, run it again");
    let changed = if unfinished {
        tx.execute(
            "INSERT OR IGNORE INTO main.litepost_pause (destination, kind, name, actor, reason, paused_at) \
             VALUES (?1, 'destination', '', ?2, ?3, ?4)",
            params![destination, PAUSED_BY, reason, clock::wall().0],
        )
    } else {
        tx.execute(
            "DELETE FROM main.litepost_pause WHERE destination = ?1 AND kind = 'destination' AND actor = ?2 AND reason = ?3",
            params![destination, PAUSED_BY, reason],
        )
    };
    changed.map(drop).doing("pausing a destination during a command")
}
