//! Runs the periodic calls of a login's idle outboxes in one transaction.
//!
//! Invariants: a batch is one message, so a frozen client keeps no lock; it gives way to any lock, and after a failure each caller
//! runs its call alone, so one outbox cannot stop another.

use std::collections::HashMap;
use std::fmt::Write as _;
use std::sync::mpsc::{self, Sender};
use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};

use super::{Db, TextRow};

/// How long the first caller waits for the others. Callers wake at the same tick of the clock.
const GATHER_TIME: Duration = Duration::from_millis(50);
/// Bounds the locks that one transaction holds.
const CALLS_MAX: usize = 32;

/// The calls that wait for a batch, by login and kind. Kinds are not mixed, because they commit with different durability.
#[derive(Default)]
pub(super) struct CallBatches(Mutex<HashMap<(u64, &'static str), Vec<BatchedCall>>>);

struct BatchedCall {
    sql: String,
    row_sender: Sender<TextRow>,
}

impl CallBatches {
    fn lock_waiting_calls(&self) -> MutexGuard<'_, HashMap<(u64, &'static str), Vec<BatchedCall>>> {
        self.0.lock()
    }
}

impl Db {
    /// Runs `sql` in one transaction with the calls of other outboxes that have the same login and `doing`, and returns
    /// its last row as text. `None` if the batch has failed; it may have committed.
    pub(crate) fn call_in_batch(&self, doing: &'static str, sql: &str) -> Option<TextRow> {
        let batches = &self.access.pool.batches;
        let batch_key = (self.access.login, doing);
        let (row_sender, row_receiver) = mpsc::channel();

        let is_first_caller = {
            let mut waiting_calls = batches.lock_waiting_calls();
            let calls = waiting_calls.entry(batch_key).or_default();
            // The settings select this outbox's schema. The timeout keeps one locked outbox from stopping the others.
            calls.push(BatchedCall {
                sql: format!("{}; SET LOCAL lock_timeout = '100ms'; {sql}", self.access.settings_sql()),
                row_sender,
            });
            calls.len() == 1
        };

        // The first caller waits for the others, and then runs everyone's calls.
        if is_first_caller {
            std::thread::sleep(GATHER_TIME);
            let mut calls = batches.lock_waiting_calls().remove(&batch_key).unwrap_or_default();
            // The text begins with the schema, so all relays take their locks in the same order.
            calls.sort_by(|a, b| a.sql.cmp(&b.sql));
            calls.chunks(CALLS_MAX).for_each(|calls| self.run_batch(doing, calls));
        }

        row_receiver.recv().ok()
    }

    /// Runs `calls` in one message, and sends each caller its last row. Sends nothing if the message fails.
    fn run_batch(&self, doing: &'static str, calls: &[BatchedCall]) {
        let mut sql = String::new();
        for call in calls {
            // A row without columns ends each answer.
            let _ = write!(sql, "{}; SELECT; ", call.sql);
        }

        let Ok(rows) = self.query_text_rows(doing, &sql) else { return };
        for (call, call_rows) in calls.iter().zip(rows.split(Vec::is_empty)) {
            let _ = call.row_sender.send(call_rows.last().cloned().unwrap_or_default());
        }
    }
}
