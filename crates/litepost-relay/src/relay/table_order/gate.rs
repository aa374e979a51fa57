//! Makes one lane wait for the earlier tables.

use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use futures_util::future::BoxFuture;
use litepost_core::{EventRef, Seq, Unavailable, UnavailableKind};
use litepost_engine::table_gate::TableGate;
use litepost_engine::{DrainOutcome, LaneId};
use tokio_util::sync::CancellationToken;

use super::admission::{Admission, Blocker, EarlierTables, OfferedStatements, WaitScope};
use super::earlier_table::TableState;
use super::file::{LaneProgress, TableFile};
use super::lock;
use crate::clock;

const LOG_AFTER_MS: i64 = 10_000;
/// The progress of another relay is polled, at an interval that grows with the wait.
const POLL_MIN_MS: i64 = 20;
const POLL_MAX_MS: i64 = 500;

pub(super) struct LaneGate {
    file: Arc<TableFile>,
    lane: LaneId,
    is_drain: bool,
    earlier: Arc<EarlierTables>,
    /// The newest event that was offered, and when it first was.
    newest_offered: Mutex<Option<(Seq, Instant)>>,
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

        let earlier = EarlierTables::new(Arc::clone(&lane.0), file.table.clone(), earlier_files, scope);
        Self {
            file,
            lane,
            is_drain,
            earlier: Arc::new(earlier),
            newest_offered: Mutex::default(),
            awaited_error: Mutex::default(),
            finished_tables: Mutex::default(),
        }
    }

    fn own_progress(&self) -> LaneProgress {
        self.file.progress.borrow().lanes.get(&self.lane).cloned().unwrap_or_default()
    }

    fn note_offer(&self, events: &[EventRef]) -> OfferedStatements {
        let newest = events.iter().map(|event| event.seq).max().unwrap_or_default();
        let mut newest_offered = lock(&self.newest_offered);
        newest_offered.take_if(|(seq, _)| *seq < newest);
        let (_, committed_by) = *newest_offered.get_or_insert_with(|| (newest, clock::instant()));

        OfferedStatements { creation_times: events.iter().map(|event| event.created_at).collect(), committed_by }
    }

    async fn check(&self, statements: &OfferedStatements, waited_ms: i64) -> Result<Admission, Unavailable> {
        let earlier = Arc::clone(&self.earlier);
        let statements = statements.clone();
        let checked = tokio::task::spawn_blocking(move || earlier.check(&statements, waited_ms)).await;
        checked.map_err(|_| outage("cannot read the earlier tables".to_owned()))
    }

    /// Returns when the first statement is admitted, or the lane's health must change.
    async fn wait(
        &self,
        mut blocker: Blocker,
        mut statements: OfferedStatements,
        stopping: &CancellationToken,
    ) -> Result<(), Unavailable> {
        statements.creation_times.truncate(1);
        let began_at = clock::mono();
        let mut is_logged = false;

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
            let total_ms = paused_at.since(began_at);
            let interval_ms =
                if blocker.is_remote { (total_ms / 4).clamp(POLL_MIN_MS, POLL_MAX_MS) } else { POLL_MAX_MS };
            let interval = Duration::from_millis(interval_ms.unsigned_abs());
            stopping.run_until_cancelled(tokio::time::timeout(interval, blocker.changes.changed())).await;
            // Time during which this process was suspended does not count.
            let waited_ms = clock::mono().since(paused_at).min(2 * POLL_MAX_MS);

            if error.is_none() && total_ms >= LOG_AFTER_MS && !is_logged {
                is_logged = true;
                tracing::info!(destination = %self.lane.0, table = self.file.table, earlier_table = blocker.table, "waiting for an earlier table");
            }

            match self.check(&statements, waited_ms).await? {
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
        // A command may rewind the tables now.
        *lock(&self.newest_offered) = None;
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
            let statements = self.note_offer(events);
            match self.check(&statements, 0).await? {
                Admission::Granted { count, finished_tables } => {
                    *lock(&self.finished_tables) = finished_tables;
                    Ok(count)
                }
                Admission::Blocked(blocker) => self.wait(blocker, statements, stopping).await.map(|()| 0),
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

fn outage(error: String) -> Unavailable {
    Unavailable::new(UnavailableKind::Server, error).unsent()
}
