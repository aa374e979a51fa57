//! Changes the stored lane assignment of one destination, once [`crate::assignment`] has decided to.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use litepost_store::StoreError;
use litepost_store::operations::postponement::is_postponement;
use litepost_store::operations::{AuditAttribution, LaneChangeReport, Operator};
use litepost_store::routing::LanePosition;
use tokio_util::sync::CancellationToken;

use crate::assignment::AssignmentTracker;
use crate::destination::{DestinationConfig, split_of};
use crate::explain;
use crate::lane_usage::LaneUsage;
use crate::memory::LaneMemory;
use crate::outbox::Outbox;

/// The delay after a temporary failure.
const RETRY_AFTER: Duration = Duration::from_secs(1);

/// Log filters select these messages by this name.
const LOG_TARGET: &str = "litepost_engine::dispatcher::tasks";

#[derive(Clone)]
pub(super) struct ReassignmentTask {
    pub(super) outbox: Arc<dyn Outbox>,
    pub(super) destination: DestinationConfig,
    pub(super) memory: LaneMemory,
    pub(super) stop: CancellationToken,
    /// The lanes as they were found unused. Without them, their holders are asked.
    pub(super) unused_lanes: Option<Vec<LanePosition>>,
}

impl ReassignmentTask {
    /// Makes the change if the handler's `trial` start succeeds, and records the result. Returns the error of a temporary failure.
    pub(super) async fn run(self, trial: Option<BoxFuture<'static, bool>>) -> Option<String> {
        if let Some(trial) = trial {
            self.stop.run_until_cancelled(trial).await.filter(|has_started| *has_started)?;
        }
        // The attempt changes the heartbeats itself, also if it is interrupted.
        self.memory.with_assignment(&self.destination, |assignment| assignment.usage = LaneUsage::default());
        let (blocking, destination) = (self.clone(), &self.destination.name);
        if self.unused_lanes.is_none() {
            tracing::info!(target: LOG_TARGET, %destination, "changing the lanes; all of them wait until the running calls have finished");
        }
        let changed =
            tokio::task::spawn_blocking(move || blocking.change().inspect_err(|error| blocking.note_refusal(error)));
        let panicked = |error: tokio::task::JoinError| {
            Err(StoreError::Refused { message: error.to_string(), way_out: "report this as a bug" })
        };
        match changed.await.unwrap_or_else(panicked) {
            Ok(LaneChangeReport { from, to, reordered, .. }) => {
                self.memory.with_assignment(&self.destination, AssignmentTracker::applied);
                // Otherwise another relay has made the change, or an interrupted one was undone.
                if from != to || reordered {
                    let split = split_of(&self.destination);
                    tracing::info!(target: LOG_TARGET, %destination, from, to, ordering = split.ordering.as_str(), priority = split.priority.to_text(), "reassigned lanes");
                }
            }
            // An event was blocked during the handover. The next registration finds that.
            Err(error) if is_postponement(&error) => {}
            Err(error) if self.is_refusal(&error) => {
                let error = explain(&error);
                if self.memory.with_assignment(&self.destination, |assignment| assignment.refused(&error)) {
                    tracing::error!(target: LOG_TARGET, %destination, %error, "cannot register the destination");
                }
            }
            Err(error) => {
                self.stop.run_until_cancelled(tokio::time::sleep(RETRY_AFTER)).await;
                let was_overtaken = self.unused_lanes.is_some() && matches!(error, StoreError::LaneHeld { .. });
                return (!was_overtaken).then(|| explain(&error));
            }
        }
        None
    }

    /// Blocks.
    fn change(&self) -> Result<LaneChangeReport, StoreError> {
        let who = AuditAttribution { actor: "relay".into(), reason: Some("configuration change".into()) };
        let (name, stop) = (&self.destination.name, self.stop.clone());
        let operator = Operator::open(self.outbox.store(), who)?.until(move || stop.is_cancelled());
        let mut operator = match &self.unused_lanes {
            Some(lanes) => operator.if_unused(lanes.clone()),
            None => operator.outlast_leases(name)?,
        };
        operator.change_lanes(name, split_of(&self.destination))
    }

    fn is_refusal(&self, error: &StoreError) -> bool {
        !error.is_transient() && !matches!(error, StoreError::LaneHeld { .. }) && !self.stop.is_cancelled()
    }

    /// Stores a refusal, so that `litepost status` and the dashboard show it too. Blocks.
    fn note_refusal(&self, error: &StoreError) {
        if self.is_refusal(error) && !is_postponement(error) {
            let noted = self
                .outbox
                .store()
                .lanes()
                .and_then(|mut store| store.note_stalled(&self.destination.name, &explain(error)));
            noted.unwrap_or_else(
                |error| tracing::warn!(target: LOG_TARGET, %error, "cannot record the destination's state"),
            );
        }
    }
}
