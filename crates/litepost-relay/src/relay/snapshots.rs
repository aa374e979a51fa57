//! Writes the snapshots of captured tables, a chunk at a time on the thread that owns the writing connection.
//!
//! Invariant: a run that ends when it is idle reports success only if no snapshot is unfinished.

use std::path::PathBuf;
use std::time::Duration;

use litepost_core::{HintScope, hint};
use litepost_engine::{Dispatcher, DrainOutcome, LaneReport, OutboxError, WriterHandle};
use litepost_replicate::changes::snapshot::SnapshotStepOutcome;
use litepost_store::LaneError;
use tokio_util::sync::CancellationToken;

use super::config::OutboxConfig;
use super::sqlite::SqliteLanes;
use crate::clock;

/// Between two checks for a request.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// Between two attempts while a snapshot waits for room.
const RETRY_INTERVAL: Duration = Duration::from_millis(100);

pub(super) struct SnapshotTask {
    writer: WriterHandle,
    path: PathBuf,
    hint_scope: HintScope,
    stop: CancellationToken,
}

impl SnapshotTask {
    pub(super) fn new(writer: WriterHandle, config: &OutboxConfig, stop: CancellationToken) -> Self {
        Self { writer, path: config.path().to_owned(), hint_scope: config.hint_scope.clone(), stop }
    }

    /// Writes snapshots as they are requested, until the file is closed.
    pub(super) async fn run(self) {
        let mut last_error = String::new();
        while !self.stop.is_cancelled() {
            let (_, last_step) = self.append_chunks().await;
            let is_waiting_for_room = matches!(last_step, Ok(SnapshotStepOutcome::Waiting(_)));
            let pause = if is_waiting_for_room { RETRY_INTERVAL } else { CHECK_INTERVAL };

            let error = last_step.err().map_or_default(|error| error.render(&self.hint_scope));
            if !error.is_empty() && error != last_error {
                tracing::warn!(database = %self.path.display(), %error, "cannot write a snapshot; retrying");
            }
            last_error = error;

            self.stop.run_until_cancelled(tokio::time::sleep(pause)).await;
        }
    }

    /// Writes and delivers the unfinished snapshots, after the lanes have been drained. If a snapshot cannot be
    /// finished, the lanes that had succeeded are reported as failed.
    pub(super) async fn drain(&self, dispatcher: &mut Dispatcher<'_>) {
        let is_drained = |report: &LaneReport| report.drained == DrainOutcome::Everything;
        let error = loop {
            let (has_appended, last_step) = self.append_chunks().await;
            if has_appended {
                let every_destination = |_name: &str| true;
                dispatcher.drain_again(every_destination).await;
            }

            match last_step {
                Ok(SnapshotStepOutcome::Idle) => return,
                // Delivery has made room for more chunks.
                Ok(_) if has_appended && !self.stop.is_cancelled() && dispatcher.reports().iter().all(is_drained) => {}
                Ok(SnapshotStepOutcome::Waiting(table)) => {
                    break hint!("the snapshot of the table {table} is unfinished");
                }
                Ok(_) => break hint!("a snapshot is unfinished"),
                Err(error) => break hint!("cannot write a snapshot: {}", error.explain()),
            }
        };

        for report in dispatcher.reports().iter_mut().filter(|report| is_drained(report)) {
            report.drained = DrainOutcome::Failed { error: LaneError::new(error.clone()) };
        }
    }

    /// Appends chunks for as long as it can. Returns whether there were any, and the step that ended it.
    async fn append_chunks(&self) -> (bool, Result<SnapshotStepOutcome, OutboxError>) {
        let mut has_appended = false;
        loop {
            let began_at = clock::instant();
            let step = self.writer.call_as(|lanes: &mut SqliteLanes| Ok(lanes.continue_snapshot())).await;
            let step = step.and_then(|step| step.map_err(OutboxError::other));
            match &step {
                Ok(SnapshotStepOutcome::Appended) => {}
                Ok(SnapshotStepOutcome::Completed(table)) => {
                    tracing::info!(database = %self.path.display(), %table, "wrote the table's snapshot to the outbox");
                }
                _ => return (has_appended, step),
            }
            has_appended = true;

            // The application gets the write lock for as long as the chunk had it.
            if self.stop.run_until_cancelled(tokio::time::sleep(began_at.elapsed())).await.is_none() {
                return (has_appended, step);
            }
        }
    }
}
