//! Makes one lane wait for other tables.

use std::sync::Arc;
use std::time::{Duration, Instant};

use futures_util::future::BoxFuture;
use litepost_core::pipeline::{Delivery, DeliveryOrder};
use litepost_core::{Seq, Unavailable, UnavailableKind};
use litepost_engine::table_gate::TableGate;
use litepost_engine::{DrainOutcome, LaneId};
use litepost_store::LaneError;
use parking_lot::Mutex;
use tokio_util::sync::CancellationToken;

use super::admission::{Admission, Blocker, OfferedStatements, OtherTables, TableNames};
use super::earlier_table::TableState;
use super::file::{LaneProgress, TableFile};
use crate::clock;

const LOG_AFTER_MS: i64 = 10_000;
/// The progress of another relay is polled, at an interval that grows with the wait.
const POLL_MIN_MS: i64 = 20;
const POLL_MAX_MS: i64 = 500;

pub(super) struct LaneGate {
    file: Arc<TableFile>,
    lane: LaneId,
    is_drain: bool,
    other_tables: Arc<OtherTables>,
    /// The newest event that was offered, and when it first was.
    newest_offered: Mutex<Option<(Seq, Instant)>>,
    /// The earlier table's error during the last wait.
    awaited_error: Mutex<Option<LaneError>>,
    finished_tables: Mutex<Vec<String>>,
}

impl LaneGate {
    /// Creates the gate of `lane`, and resets the progress that `file` reports for that lane to later tables.
    pub(super) fn new(file: Arc<TableFile>, lane: LaneId, other_tables: OtherTables, is_drain: bool) -> Self {
        file.update_lane(&lane, |progress| *progress = LaneProgress::default());

        Self {
            file,
            lane,
            is_drain,
            other_tables: Arc::new(other_tables),
            newest_offered: Mutex::default(),
            awaited_error: Mutex::default(),
            finished_tables: Mutex::default(),
        }
    }

    fn lane_progress(&self) -> LaneProgress {
        self.file.progress.borrow().lanes.get(&self.lane).cloned().unwrap_or_default()
    }

    /// Describes the events of `delivery` for the admission check. They were all committed by the time that the newest event so far
    /// was first offered, so that time is remembered.
    fn record_offer(&self, delivery: &Delivery, named_tables: Vec<TableNames>) -> OfferedStatements {
        let events = &delivery.events;
        let newest_seq = events.iter().map(|event| event.seq).max().unwrap_or_default();
        let mut newest_offered = self.newest_offered.lock();
        newest_offered.take_if(|(seq, _)| *seq < newest_seq);
        let (_, committed_by) = *newest_offered.get_or_insert_with(|| (newest_seq, clock::instant()));

        OfferedStatements {
            creation_times: events.iter().map(|event| event.created_at).collect(),
            named_tables,
            first_retry: events.first().filter(|_| delivery.order == DeliveryOrder::OutOfOrder).cloned(),
            committed_by,
        }
    }

    async fn check_admission(&self, statements: &OfferedStatements, waited_ms: i64) -> Result<Admission, Unavailable> {
        let other_tables = Arc::clone(&self.other_tables);
        let statements = statements.clone();
        let admission = tokio::task::spawn_blocking(move || other_tables.check(&statements, waited_ms)).await;
        admission.map_err(|_| unsent_outage(LaneError::new("cannot read the earlier tables")))
    }

    /// Waits until the first statement is admitted or left for the next run, or the lane stops. Also returns when an
    /// earlier table's outage begins, changes or ends, so that this lane reports the same.
    async fn wait_for_admission(
        &self,
        mut blocker: Blocker,
        mut statements: OfferedStatements,
        stop: &CancellationToken,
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
                TableState::GaveUp(error) => return Err(unsent_outage(error)),
                TableState::Unavailable(error) => Some(error),
                TableState::Delivering | TableState::Stopped | TableState::Unserved => None,
            };

            // Returning reports an outage or its end, once. After that the lane waits here, and not for its circuit
            // breaker, so that a chain of tables resumes at once.
            let previous_error = std::mem::replace(&mut *self.awaited_error.lock(), error.clone());
            let is_reported = error == previous_error && error.is_some() == self.lane_progress().outage.is_some();
            if !is_reported || stop.is_cancelled() {
                return error.map(unsent_outage).map_or(Ok(()), Err);
            }

            self.other_tables.request_flush(Some(&blocker.table));
            let paused_at = clock::mono();
            let total_waited_ms = paused_at.since(began_at);
            // If another relay delivers the earlier table, `changes` shows no progress, so it has to be polled.
            let interval_ms =
                if blocker.is_remote { (total_waited_ms / 4).clamp(POLL_MIN_MS, POLL_MAX_MS) } else { POLL_MAX_MS };
            let interval = Duration::from_millis(interval_ms.unsigned_abs());
            stop.run_until_cancelled(tokio::time::timeout(interval, blocker.changes.changed())).await;
            // Time during which this process was suspended does not count.
            let waited_ms = clock::mono().since(paused_at).min(2 * POLL_MAX_MS);

            if error.is_none() && total_waited_ms >= LOG_AFTER_MS && !is_logged {
                is_logged = true;
                let (destination, _) = &self.lane;
                tracing::info!(%destination, table = self.file.table, earlier_table = blocker.table, "waiting for an earlier table");
            }

            match self.check_admission(&statements, waited_ms).await? {
                Admission::Granted { .. } => return Ok(()),
                Admission::Blocked(next_blocker) => blocker = next_blocker,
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
        *self.newest_offered.lock() = None;
    }

    fn report_end(&self, outcome: &DrainOutcome) {
        if self.is_drain {
            self.file.update_lane(&self.lane, |progress| progress.drain_end = Some((outcome.clone(), clock::mono())));
        }
    }

    /// Returns how many events may be sent now. If none may, it waits for the earlier tables and then returns 0:
    /// the events may have expired meanwhile, so the pipeline must offer them again.
    fn admit<'a>(
        &'a self,
        delivery: &'a Delivery,
        stop: &'a CancellationToken,
    ) -> BoxFuture<'a, Result<usize, Unavailable>> {
        Box::pin(async move {
            let Some(named_tables) = self.other_tables.prepare_check(&delivery.events) else {
                return Ok(delivery.events.len());
            };

            let statements = self.record_offer(delivery, named_tables);
            match self.check_admission(&statements, /* waited_ms */ 0).await? {
                Admission::Granted { count, finished_tables } => {
                    *self.finished_tables.lock() = finished_tables;
                    Ok(count)
                }
                Admission::Blocked(blocker) => self.wait_for_admission(blocker, statements, stop).await.map(|()| 0),
            }
        })
    }

    fn request_flush(&self) {
        self.other_tables.request_flush(None);
    }

    fn flush_requested(&self) -> BoxFuture<'_, ()> {
        let (destination, _) = &self.lane;
        Box::pin(self.file.flush_requests(destination).notified_owned())
    }

    fn ends_drain(&self) -> bool {
        self.lane_progress().leaves_statements
    }

    fn finished_tables(&self) -> Vec<String> {
        self.finished_tables.lock().clone()
    }
}

fn unsent_outage(error: LaneError) -> Unavailable {
    let (message, hint) = error.cause.split_prose();
    Unavailable::new(UnavailableKind::Server, message).with_hint(hint).unsent()
}
