//! Tracks the running lanes of one outbox, and the destinations whose lanes are being reassigned.
//!
//! Owned by the outbox's task. Invariants: a reassignment, which may wait for a lease to expire, runs concurrently with the other
//! destinations; a temporary failure is retried, and a permanent one is reported once.

use std::collections::HashMap;
use std::sync::Arc;

use futures_util::future::BoxFuture;
use litepost_core::HintScope;
use litepost_store::LaneError;
use tokio::task::{Id, JoinError, JoinSet};
use tokio_util::sync::CancellationToken;
use tracing::Instrument as _;

use super::reassignment::ReassignmentTask;
use crate::OutboxError;
use crate::destination::DestinationConfig;
use crate::report::{DrainOutcome, LaneReport};

#[derive(Default)]
pub(crate) struct LaneTasks {
    pub(crate) lanes: JoinSet<LaneReport>,
    pub(crate) destination_of: HashMap<Id, Arc<str>>,
    pub(crate) running: Vec<RunningDestination>,
    /// The destinations that could not be registered. They are not retried until the next reload.
    pub(crate) failed: Vec<Arc<str>>,
    /// The destinations that the outbox lacks and that could not be registered, with the error. They are retried until that succeeds.
    pub(crate) unknown: Vec<(DestinationConfig, OutboxError)>,
    pub(crate) reports: Vec<LaneReport>,
    splitting: JoinSet<ReassignmentResult>,
    /// The names of the destinations in `splitting`.
    split_now: Vec<Arc<str>>,
    /// The last reassignment error that was logged.
    told: LaneError,
    pub(crate) hint_scope: HintScope,
}

pub(crate) struct RunningDestination {
    pub(crate) config: DestinationConfig,
    pub(crate) stop: CancellationToken,
    pub(crate) lanes: u32,
    /// Waits until a postponed change is possible. Dropping it ends that.
    pub(crate) _postponement: JoinSet<()>,
}

/// The destination of a reassignment that has ended, and the error of a temporary failure.
type ReassignmentResult = (DestinationConfig, Option<LaneError>);

impl LaneTasks {
    pub(crate) fn new(hint_scope: HintScope) -> Self {
        Self { hint_scope, ..Self::default() }
    }

    pub(crate) async fn all_ended(&mut self) {
        while let Some(done) = self.lanes.join_next_with_id().await {
            self.ended(done);
        }
    }

    /// Merges the report into the lane's earlier one.
    pub(crate) fn record(&mut self, report: LaneReport) {
        let same = |before: &&mut LaneReport| before.destination == report.destination && before.lane == report.lane;
        match self.reports.iter_mut().find(same) {
            Some(before) => before.goes_on(report),
            None => self.reports.push(report),
        }
    }

    /// Counts a lane that has ended.
    pub(crate) fn ended(&mut self, done: Result<(Id, LaneReport), JoinError>) {
        let id = match done {
            Ok((id, report)) => {
                self.record(report);
                id
            }
            Err(error) => {
                tracing::error!(%error, "a lane ended unexpectedly");
                error.id()
            }
        };
        let Some(name) = self.destination_of.remove(&id) else { return };
        if let Some(running) = self.running.iter_mut().find(|running| running.config.name == name) {
            running.lanes -= 1;
        }
        self.running.retain(|running| running.lanes > 0);
    }

    /// Stops the destinations that were removed, or whose settings have changed.
    pub(crate) fn stop_unwanted(&self, wanted: &[DestinationConfig]) {
        for running in &self.running {
            if !wanted.iter().any(|wanted| wanted.is_same(&running.config)) {
                tracing::info!(destination = %running.config.name, "the configuration changed; finishing deliveries and stopping");
                running.stop.cancel();
            }
        }
    }

    /// Whether the destination is neither running, nor being reassigned, nor failed.
    pub(crate) fn misses(&self, name: &Arc<str>) -> bool {
        !self.is_active(name) && !self.failed.contains(name)
    }

    /// Whether its lanes run, or are being reassigned.
    pub(crate) fn is_active(&self, name: &str) -> bool {
        self.running.iter().map(|running| &running.config.name).chain(&self.split_now).any(|own| **own == *name)
    }

    /// Whether nothing is about to stop or to start.
    pub(crate) fn is_steady(&self) -> bool {
        self.split_now.is_empty() && self.running.iter().all(|running| !running.stop.is_cancelled())
    }

    pub(crate) fn is_changing(&self) -> bool {
        !self.splitting.is_empty()
    }

    /// Starts to change a registered destination's lane count, ordering or priority topics.
    pub(super) fn change_lanes(&mut self, change: ReassignmentTask, trial: Option<BoxFuture<'static, bool>>) {
        self.split_now.push(Arc::clone(&change.destination.name));
        self.splitting.spawn(async move { (change.destination.clone(), change.run(trial).await) }.in_current_span());
    }

    /// Waits until a lane ends, or a reassignment succeeds or fails. Never returns if neither is running.
    pub(crate) async fn changed(&mut self) {
        tokio::select! {
            Some(done) = self.lanes.join_next_with_id(), if !self.lanes.is_empty() => self.ended(done),
            Some(done) = self.splitting.join_next(), if !self.splitting.is_empty() => self.was_split(done, false),
            else => std::future::pending().await,
        }
    }

    /// Handles the result of a reassignment. A temporary failure is retried, unless this was the `last_try`.
    fn was_split(&mut self, done: Result<ReassignmentResult, JoinError>, last_try: bool) {
        let Ok((destination, error)) = done else { return };
        self.split_now.retain(|known| *known != destination.name);
        match error {
            Some(error) if last_try => self.fail(&destination, &error),
            Some(error) if self.told != error => {
                tracing::warn!(destination = %destination.name, error = error.render(&self.hint_scope), "cannot reassign lanes; retrying");
                self.told = error;
            }
            _ => {}
        }
    }

    /// Gives the destination up until the next reload.
    pub(crate) fn fail(&mut self, destination: &DestinationConfig, error: &LaneError) {
        tracing::error!(destination = %destination.name, error = error.render(&self.hint_scope), "cannot register the destination");
        self.reports.extend(failed_lanes(destination, error));
        self.failed.push(Arc::clone(&destination.name));
    }

    /// Waits for all reassignments. True if there were any.
    pub(crate) async fn finish_changes(&mut self) -> bool {
        let any = self.is_changing();
        while let Some(done) = self.splitting.join_next().await {
            self.was_split(done, true);
        }
        any
    }
}

/// Reports `error` for every lane of a destination.
#[must_use]
pub fn failed_lanes(destination: &DestinationConfig, error: &LaneError) -> Vec<LaneReport> {
    unstarted_lanes(destination, &DrainOutcome::Failed { error: error.clone() })
}

pub(crate) fn unstarted_lanes(destination: &DestinationConfig, reason: &DrainOutcome) -> Vec<LaneReport> {
    let report = |lane| LaneReport { drained: reason.clone(), ..LaneReport::new(&destination.name, lane) };
    (0..destination.lanes.max(1)).map(report).collect()
}
