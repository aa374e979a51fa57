//! Decides how many of a lane's statements the earlier tables admit.
//!
//! Invariant: only a table that is delivering, is unavailable or has lost data is awaited without a time limit.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Instant;

use litepost_core::{Millis, UnavailableKind};
use litepost_engine::DrainOutcome;
use parking_lot::Mutex;
use tokio::sync::watch;

use super::earlier_table::{PendingTable, TableState};
use super::file::{FileProgress, TableFile};

/// A command such as `adopt` reaches the files one by one, and each lane notices it at its next attempt. The first table to
/// continue must not overtake the others.
const STOPPED_WAIT_MS: i64 = 5_000;
/// Well above the time that it takes to open a file, or to hand a lane over.
const UNSERVED_WAIT_MS: i64 = 60_000;

/// The earlier tables that a gate considers.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum WaitScope {
    AllTables,
    /// A writer's host waits for the others itself, because they can share a call.
    FinishedTables,
    /// The same outside a drain, where no table finishes. The gate only passes on flush requests.
    Nothing,
}

#[derive(Clone)]
pub(super) struct OfferedStatements {
    pub(super) creation_times: Vec<Millis>,
    /// Any read of an earlier table that begins later sees all that was pushed before these statements.
    pub(super) committed_by: Instant,
}

pub(super) enum Admission {
    /// The first `count` statements may be sent: at least one.
    Granted {
        count: usize,
        finished_tables: Vec<String>,
    },
    Blocked(Blocker),
}

/// An earlier table that the first statement waits for.
pub(super) struct Blocker {
    pub(super) table: String,
    pub(super) state: TableState,
    pub(super) changes: watch::Receiver<FileProgress>,
    /// Whether another relay delivers the table, so that `changes` shows no progress.
    pub(super) is_remote: bool,
}

/// How long a lane has waited for one statement of a table that was stopped or unserved.
#[derive(Default)]
struct Stall {
    created_at: Millis,
    waited_ms: i64,
    is_logged: bool,
}

/// The earlier tables of one lane.
pub(super) struct EarlierTables {
    destination: Arc<str>,
    later_table: String,
    files: Vec<Arc<TableFile>>,
    scope: WaitScope,
    stalls: Mutex<HashMap<String, Stall>>,
}

impl EarlierTables {
    pub(super) fn new(
        destination: Arc<str>,
        later_table: String,
        files: Vec<Arc<TableFile>>,
        scope: WaitScope,
    ) -> Self {
        Self { destination, later_table, files, scope, stalls: Mutex::default() }
    }

    pub(super) fn admits_everything(&self) -> bool {
        self.scope == WaitScope::Nothing
    }

    pub(super) fn request_flush(&self) {
        for file in &self.files {
            file.flush_requests(&self.destination).notify_waiters();
        }
    }

    /// Decides how many of `statements` may be sent: the leading ones that are older than every earlier table's first
    /// pending statement. They have waited for `waited_ms` since the last check. Blocks.
    pub(super) fn check(&self, statements: &OfferedStatements, waited_ms: i64) -> Admission {
        let OfferedStatements { creation_times, committed_by } = statements;
        let newest_created_at = creation_times.iter().copied().max().unwrap_or_default();
        let mut admitted_count = creation_times.len();
        let mut finished_tables = Vec::new();
        let mut stalled_blocker = None;

        for file in &self.files {
            let mut changes = file.progress.subscribe();
            let progress = changes.borrow_and_update().clone();
            let drain_outcome = progress.drain_outcome(&self.destination);
            finished_tables.extend(drain_outcome.is_some().then(|| file.table.clone()));

            // A cached read will do, if it began after the statements were committed and found nothing as old pending.
            if file.is_known_clear_through(&self.destination, *committed_by, newest_created_at) {
                continue;
            }

            let Some(pending) = self.read_pending(file, &progress, drain_outcome) else { continue };
            let older_count = creation_times.iter().take_while(|time| **time < pending.first_created_at).count();
            if older_count > 0 {
                admitted_count = admitted_count.min(older_count);
                continue;
            }

            // A lane has a cursor here only while this relay delivers it.
            let is_remote = pending.state == TableState::Delivering
                && progress.lanes_of(&self.destination).any(|lane| lane.cursor.is_none());
            let blocker = Blocker { table: file.table.clone(), state: pending.state.clone(), changes, is_remote };
            let max_wait_ms = match pending.state {
                TableState::Stopped => STOPPED_WAIT_MS,
                TableState::Unserved => UNSERVED_WAIT_MS,
                _ => return Admission::Blocked(blocker),
            };
            // The loop continues, so that the waits for several such tables overlap.
            if self.extend_stall(&file.table, &pending, waited_ms, max_wait_ms) {
                stalled_blocker.get_or_insert(blocker);
            }
        }

        stalled_blocker.map_or(Admission::Granted { count: admitted_count, finished_tables }, Admission::Blocked)
    }

    /// Reads the pending statements of an earlier table. `None` if this lane need not wait for that table. Blocks.
    fn read_pending(
        &self,
        file: &TableFile,
        progress: &FileProgress,
        drain_outcome: Option<DrainOutcome>,
    ) -> Option<PendingTable> {
        if self.scope == WaitScope::FinishedTables {
            // The host of a `writer_class` orders the running tables itself, so only those whose drain has ended count.
            // `Denied` from it means that only the earlier table refuses writes, which must not stop this one.
            let mut outages = progress.lanes_of(&self.destination).filter_map(|lane| lane.outage.as_ref());
            if drain_outcome.is_none() || outages.any(|outage| outage.kind == UnavailableKind::Denied) {
                return None;
            }
        }
        PendingTable::read(file, &self.destination, progress, drain_outcome)
    }

    /// Adds `waited_ms` to the wait for a stalled table's first pending statement. Returns whether to keep waiting.
    fn extend_stall(&self, earlier_table: &str, pending: &PendingTable, waited_ms: i64, max_wait_ms: i64) -> bool {
        let mut stalls = self.stalls.lock();
        let stall = stalls.entry(earlier_table.to_owned()).or_default();
        if stall.created_at != pending.first_created_at {
            *stall = Stall { created_at: pending.first_created_at, ..Stall::default() };
        }

        stall.waited_ms += waited_ms;
        if stall.waited_ms < max_wait_ms {
            return true;
        }

        if !stall.is_logged {
            stall.is_logged = true;
            tracing::warn!(destination = %self.destination, table = self.later_table, earlier_table, "continuing without an earlier table that is paused or stopped");
        }
        false
    }
}
