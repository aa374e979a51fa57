//! Makes one lane wait for the earlier tables.
//!
//! Invariant: only a table that is delivering or unavailable is awaited without a time limit.

use std::collections::HashMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use futures_util::future::BoxFuture;
use litepost_core::{EventRef, Millis, Seq, Unavailable, UnavailableKind};
use litepost_engine::table_gate::TableGate;
use litepost_engine::{DrainOutcome, LaneId};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use super::earlier_table::{PendingTable, TableState};
use super::file::{FileProgress, LaneProgress, TableFile};
use crate::clock;

/// A command such as `adopt` reaches the files one by one, and each lane notices it at its next attempt. The first table to
/// continue must not overtake the others.
const STOPPED_WAIT_MS: i64 = 5_000;
/// Well above the time that it takes to open a file, or to hand a lane over.
const UNSERVED_WAIT_MS: i64 = 60_000;
const LOG_AFTER_MS: i64 = 10_000;
/// The progress of another relay is polled, at an interval that grows with the wait.
const POLL_MIN_MS: i64 = 10;
const POLL_MAX_MS: i64 = 500;

/// The earlier tables that a gate considers.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum WaitScope {
    AllTables,
    /// A writer's host waits for the others itself, because they can share a call.
    FinishedTables,
}

pub(super) struct LaneGate {
    file: Arc<TableFile>,
    lane: LaneId,
    is_drain: bool,
    earlier: Arc<EarlierTables>,
    /// The earlier table's error during the last wait.
    awaited_error: Mutex<Option<String>>,
    finished_tables: Mutex<Vec<String>>,
}

impl LaneGate {
    pub(super) fn new(
        file: Arc<TableFile>,
        lane: LaneId,
        earlier_files: Vec<Arc<TableFile>>,
        scope: WaitScope,
        is_drain: bool,
    ) -> Self {
        file.update_lane(&lane, |progress| *progress = LaneProgress::default());

        let earlier = EarlierTables {
            destination: Arc::clone(&lane.0),
            later_table: file.table.clone(),
            files: earlier_files,
            scope,
            stalls: Mutex::default(),
        };
        Self {
            file,
            lane,
            is_drain,
            earlier: Arc::new(earlier),
            awaited_error: Mutex::default(),
            finished_tables: Mutex::default(),
        }
    }

    fn own_progress(&self) -> LaneProgress {
        self.file.progress.borrow().lanes.get(&self.lane).cloned().unwrap_or_default()
    }

    async fn check(&self, creation_times: &Arc<[Millis]>, waited_ms: i64) -> Result<Admission, Unavailable> {
        let earlier = Arc::clone(&self.earlier);
        let creation_times = Arc::clone(creation_times);
        let checked = tokio::task::spawn_blocking(move || earlier.check(&creation_times, waited_ms)).await;
        checked.map_err(|_| outage("cannot read the earlier tables".to_owned()))
    }

    /// Returns when the first statement is admitted, or the lane's health must change.
    async fn wait(
        &self,
        mut blocker: Blocker,
        creation_times: &Arc<[Millis]>,
        stopping: &CancellationToken,
    ) -> Result<(), Unavailable> {
        let mut total_ms: i64 = 0;
        loop {
            let error = match blocker.state {
                TableState::LeftForNextRun => {
                    self.file.update_lane(&self.lane, |progress| progress.leaves_statements = true);
                    return Ok(());
                }
                TableState::GaveUp(error) => return Err(outage(error)),
                TableState::Unavailable(error) => Some(error),
                TableState::Delivering | TableState::Stopped | TableState::Unserved => None,
            };

            // An outage is reported once. Waiting here, and not for the breaker, lets a chain of tables resume at once.
            let previous_error = std::mem::replace(&mut *lock(&self.awaited_error), error.clone());
            let is_reported = error == previous_error && error.is_some() == self.own_progress().outage.is_some();
            if !is_reported || stopping.is_cancelled() {
                return error.map(outage).map_or(Ok(()), Err);
            }

            let paused_at = clock::mono();
            let interval = Duration::from_millis((total_ms / 4).clamp(POLL_MIN_MS, POLL_MAX_MS).unsigned_abs());
            stopping.run_until_cancelled(tokio::time::timeout(interval, blocker.changes.changed())).await;
            // Time during which this process was suspended does not count.
            let waited_ms = clock::mono().since(paused_at).min(2 * POLL_MAX_MS);

            if error.is_none() && (total_ms..total_ms + waited_ms).contains(&LOG_AFTER_MS) {
                tracing::info!(destination = %self.lane.0, table = self.file.table, earlier_table = blocker.table, "waiting for an earlier table");
            }
            total_ms += waited_ms;

            match self.check(creation_times, waited_ms).await? {
                Admission::Granted { .. } => return Ok(()),
                Admission::Blocked(next) => blocker = next,
            }
        }
    }
}

impl TableGate for LaneGate {
    fn report_progress(&self, cursor: Seq, outage: Option<Unavailable>) {
        self.file.update_lane(&self.lane, |progress| {
            progress.cursor = Some(cursor);
            progress.outage = outage;
        });
    }

    fn report_release(&self) {
        self.file.update_lane(&self.lane, |progress| progress.cursor = None);
    }

    fn report_end(&self, outcome: &DrainOutcome) {
        if self.is_drain {
            self.file.update_lane(&self.lane, |progress| progress.end = Some((outcome.clone(), clock::mono())));
        }
    }

    fn admit<'a>(
        &'a self,
        events: &'a [EventRef],
        stopping: &'a CancellationToken,
    ) -> BoxFuture<'a, Result<usize, Unavailable>> {
        Box::pin(async move {
            let creation_times = events.iter().map(|event| event.created_at).collect();
            match self.check(&creation_times, 0).await? {
                Admission::Granted { count, finished_tables } => {
                    *lock(&self.finished_tables) = finished_tables;
                    Ok(count)
                }
                Admission::Blocked(blocker) => self.wait(blocker, &creation_times, stopping).await.map(|()| 0),
            }
        })
    }

    fn ends_drain(&self) -> bool {
        self.own_progress().leaves_statements
    }

    fn finished_tables(&self) -> Vec<String> {
        lock(&self.finished_tables).clone()
    }
}

enum Admission {
    /// The first `count` statements may be sent: at least one.
    Granted {
        count: usize,
        finished_tables: Vec<String>,
    },
    Blocked(Blocker),
}

/// An earlier table that the first statement waits for.
struct Blocker {
    table: String,
    state: TableState,
    changes: watch::Receiver<FileProgress>,
}

/// How long a lane has waited for one statement of a table that was stopped or unserved.
#[derive(Default)]
struct Stall {
    created_at: Millis,
    waited_ms: i64,
    is_logged: bool,
}

/// The earlier tables of one lane.
struct EarlierTables {
    destination: Arc<str>,
    later_table: String,
    files: Vec<Arc<TableFile>>,
    scope: WaitScope,
    stalls: Mutex<HashMap<String, Stall>>,
}

impl EarlierTables {
    /// Decides about statements with these creation times, which have waited for `waited_ms` since the last check. Blocks.
    fn check(&self, creation_times: &[Millis], waited_ms: i64) -> Admission {
        let mut count = creation_times.len();
        let mut finished_tables = Vec::new();
        let mut stalled_blocker = None;

        for file in &self.files {
            let mut changes = file.progress.subscribe();
            let progress = changes.borrow_and_update().clone();
            let drained = progress.drain_outcome(&self.destination);
            finished_tables.extend(drained.is_some().then(|| file.table.clone()));

            let Some(pending) = self.read_pending(file, &progress, drained) else { continue };
            let older = creation_times.iter().take_while(|time| **time < pending.first_created_at).count();
            if older > 0 {
                count = count.min(older);
                continue;
            }

            let blocker = Blocker { table: file.table.clone(), state: pending.state.clone(), changes };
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

        stalled_blocker.map_or(Admission::Granted { count, finished_tables }, Admission::Blocked)
    }

    fn read_pending(
        &self,
        file: &TableFile,
        progress: &FileProgress,
        drained: Option<DrainOutcome>,
    ) -> Option<PendingTable> {
        if self.scope == WaitScope::FinishedTables {
            // A writer reports this kind for a table that alone takes no writes.
            let mut outages = progress.lanes_of(&self.destination).filter_map(|lane| lane.outage.as_ref());
            if drained.is_none() || outages.any(|outage| outage.kind == UnavailableKind::Denied) {
                return None;
            }
        }
        PendingTable::read(file, &self.destination, progress, drained)
    }

    /// Counts `waited_ms` towards the table's limit. Returns whether to keep waiting.
    fn extend_stall(&self, earlier_table: &str, pending: &PendingTable, waited_ms: i64, max_wait_ms: i64) -> bool {
        let mut stalls = lock(&self.stalls);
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

fn outage(error: String) -> Unavailable {
    Unavailable::new(UnavailableKind::Server, error).unsent()
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
