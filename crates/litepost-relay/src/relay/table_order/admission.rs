//! Decides how many of a lane's statements the other tables admit.
//!
//! Invariant: only a table that is delivering, is unavailable, has lost data or retries a statement is awaited without a time limit.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Instant;

use litepost_core::pipeline::NamedTables;
use litepost_core::{EventRef, Millis, Ordering, OrderingGroup, OrderingGroupKind, UnavailableKind};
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

pub(super) type TableNames = Arc<[Arc<str>]>;

/// The tables that a gate considers.
pub(super) enum WaitScope {
    /// Those that a statement names, earlier or later. A rejected statement of theirs is awaited too.
    NamedTables(Arc<dyn NamedTables>),
    /// All earlier ones.
    AllTables,
    /// A writer's host waits for the others itself, because they can share a call.
    FinishedTables,
    /// The same outside a drain, where no table finishes. The gate only passes on flush requests.
    Nothing,
}

#[derive(Clone)]
pub(super) struct OfferedStatements {
    pub(super) creation_times: Vec<Millis>,
    /// The tables that each names, under [`WaitScope::NamedTables`].
    pub(super) named_tables: Vec<TableNames>,
    /// The first, if they come from blocked groups.
    pub(super) first_retry: Option<EventRef>,
    /// Any read of another table that begins later sees all that was pushed before these statements.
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

/// A table that the first statement waits for.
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

/// The tables that one lane may wait for.
pub(super) struct OtherTables {
    destination: Arc<str>,
    ordering: Ordering,
    /// All tables of the destination, in their configured order.
    files: Vec<Arc<TableFile>>,
    own_index: usize,
    scope: WaitScope,
    stalls: Mutex<HashMap<String, Stall>>,
}

impl OtherTables {
    pub(super) fn new(
        (destination, ordering): (Arc<str>, Ordering),
        files: Vec<Arc<TableFile>>,
        own_index: usize,
        scope: WaitScope,
    ) -> Self {
        Self { destination, ordering, files, own_index, scope, stalls: Mutex::default() }
    }

    fn follows_names(&self) -> bool {
        matches!(self.scope, WaitScope::NamedTables(_))
    }

    /// `None` if all of `events` may be sent without a check. Otherwise [`OfferedStatements::named_tables`].
    pub(super) fn prepare_check(&self, events: &[EventRef]) -> Option<Vec<TableNames>> {
        match &self.scope {
            WaitScope::Nothing => None,
            WaitScope::AllTables | WaitScope::FinishedTables => Some(Vec::new()),
            WaitScope::NamedTables(named_tables) => {
                let names_any_table = events.iter().any(|event| !named_tables.of(event).is_empty());
                names_any_table.then(|| events.iter().map(|event| named_tables.of(event)).collect())
            }
        }
    }

    /// Asks the earlier tables for a flush, or only `awaited_table` if the lane waits for the tables that it names.
    pub(super) fn request_flush(&self, awaited_table: Option<&str>) {
        for (index, file) in self.files.iter().enumerate() {
            let is_awaited =
                if self.follows_names() { awaited_table == Some(&file.table) } else { index < self.own_index };
            if is_awaited {
                file.flush_requests(&self.destination).notify_waiters();
            }
        }
    }

    /// Decides how many of `statements` may be sent: the leading ones that are older than the first pending statement of every
    /// table that they wait for. They have waited for `waited_ms` since the last check. Blocks.
    pub(super) fn check(&self, statements: &OfferedStatements, waited_ms: i64) -> Admission {
        let OfferedStatements { creation_times, named_tables, committed_by, .. } = statements;
        let mut admitted_count = creation_times.len();
        let mut finished_tables = Vec::new();
        let mut stalled_blocker = None;

        for (table_index, file) in self.files.iter().enumerate() {
            let waits_for_table = |index: &usize| match named_tables.get(*index) {
                Some(tables) => tables.iter().any(|table| **table == *file.table),
                None => table_index < self.own_index,
            };
            let waiting_indexes = || (0..creation_times.len()).filter(waits_for_table);
            let Some(newest_created_at) = waiting_indexes().map(|index| creation_times[index]).max() else { continue };

            let mut changes = file.progress.subscribe();
            let progress = changes.borrow_and_update().clone();
            let drain_outcome = progress.drain_outcome(&self.destination);
            finished_tables.extend(drain_outcome.is_some().then(|| file.table.clone()));

            // A cached read will do, if it began after the statements were committed and found nothing as old pending.
            if file.is_known_clear_through(&self.destination, *committed_by, newest_created_at) {
                continue;
            }

            let Some(pending) = self.read_pending(file, &progress, drain_outcome) else { continue };
            let follows_pending = |time: Millis| (time, self.own_index) > (pending.first_created_at, table_index);
            let Some(mut older_count) = waiting_indexes().find(|index| follows_pending(creation_times[*index])) else {
                continue;
            };
            // That table may be waiting for another statement of this one, which needs this connection.
            if older_count == 0 && self.oldest_other_statement(statements).is_some_and(|time| !follows_pending(time)) {
                older_count = 1;
            }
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

    /// When the oldest statement of this table was created that other tables can wait for, and that does not share its queue
    /// with the first of `statements`. Blocks.
    fn oldest_other_statement(&self, statements: &OfferedStatements) -> Option<Millis> {
        let own_file = self.files.get(self.own_index).filter(|_| self.follows_names())?;
        let backlog = own_file.read_backlog(&self.destination).ok()?;
        let retried_group = statements.first_retry.as_ref().map(|event| OrderingGroup::of(event, self.ordering));

        let is_table_retried = retried_group.as_ref().is_some_and(|group| group.kind == OrderingGroupKind::Topic);
        let first_released = backlog.first_released.as_ref().filter(|(group, _)| Some(group) != retried_group.as_ref());
        let other_times = [
            backlog.first_unread.filter(|_| retried_group.is_some()),
            backlog.first_rejected.filter(|_| !is_table_retried),
            first_released.map(|(_, created_at)| *created_at),
        ];
        other_times.into_iter().flatten().min()
    }

    /// Reads the pending statements of another table. `None` if this lane need not wait for that table. Blocks.
    fn read_pending(
        &self,
        file: &TableFile,
        progress: &FileProgress,
        drain_outcome: Option<DrainOutcome>,
    ) -> Option<PendingTable> {
        if matches!(self.scope, WaitScope::FinishedTables) {
            // The host of a `writer_class` orders the running tables itself, so only those whose drain has ended count.
            // `Denied` from it means that only the earlier table refuses writes, which must not stop this one.
            let mut outages = progress.lanes_of(&self.destination).filter_map(|lane| lane.outage.as_ref());
            if drain_outcome.is_none() || outages.any(|outage| outage.kind == UnavailableKind::Denied) {
                return None;
            }
        }
        PendingTable::read(file, &self.destination, progress, drain_outcome, self.follows_names())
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
            tracing::warn!(destination = %self.destination, table = self.files[self.own_index].table, earlier_table, "continuing without an earlier table that is paused or stopped");
        }
        false
    }
}
