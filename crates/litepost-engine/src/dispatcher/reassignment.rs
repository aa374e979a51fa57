//! Changes the stored lane assignment of one destination, once [`crate::assignment`] has decided to.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use litepost_store::operations::{AuditAttribution, LaneChangeReport, Operator};
use litepost_store::routing::LanePosition;
use litepost_store::{LaneError, StoreError};
use tokio_util::sync::CancellationToken;

use crate::assignment::AssignmentTracker;
use crate::destination::{DestinationConfig, configured_assignment_of};
use crate::lane_usage::LaneUsage;
use crate::memory::LaneMemory;
use crate::outbox::Outbox;

/// The delay after a temporary failure.
const RETRY_AFTER: Duration = Duration::from_secs(1);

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
    /// Changes the stored lane assignment, unless the handler's `trial` start fails, and records the result. Returns
    /// the error of a temporary failure.
    pub(super) async fn run(self, trial: Option<BoxFuture<'static, bool>>) -> Option<LaneError> {
        if let Some(trial) = trial {
            let has_handler_started = self.stop.run_until_cancelled(trial).await?;
            if !has_handler_started {
                return None;
            }
        }

        // Forget the observed heartbeats: this attempt changes them itself, even if it is interrupted.
        self.memory.with_assignment(&self.destination, |tracker| tracker.usage = LaneUsage::default());

        let destination = &self.destination.name;
        // Unless the lanes were found unused, their holders are asked to hand them over.
        let asks_holders = self.unused_lanes.is_none();
        if asks_holders {
            tracing::info!(%destination, "changing the lanes; all of them wait until the running calls have finished");
        }

        let task = self.clone();
        let change_handle =
            tokio::task::spawn_blocking(move || task.store_assignment().inspect_err(|error| task.store_refusal(error)));
        let panic_to_error =
            |error: tokio::task::JoinError| Err(StoreError::refused(error.to_string(), "report this as a bug"));

        match change_handle.await.unwrap_or_else(panic_to_error) {
            Ok(LaneChangeReport { from: old_lane_count, to: new_lane_count, reordered, .. }) => {
                self.memory.with_assignment(&self.destination, AssignmentTracker::mark_applied);
                // Nothing differs if another relay has made the change, or if an interrupted one was undone.
                if old_lane_count != new_lane_count || reordered {
                    let new_assignment = configured_assignment_of(&self.destination);
                    tracing::info!(%destination, from = old_lane_count, to = new_lane_count, ordering = new_assignment.ordering.as_str(), priority = new_assignment.priority.to_text(), "reassigned lanes");
                }
            }
            // An event was blocked during the handover. The next registration finds that.
            Err(StoreError::Postponed { .. }) => {}
            Err(error) if self.is_refusal(&error) => {
                let error = LaneError::from(&error);
                let is_new_error =
                    self.memory.with_assignment(&self.destination, |tracker| tracker.mark_refused(&error));
                if is_new_error {
                    tracing::error!(%destination, error = error.render(self.outbox.hint_scope()), "cannot register the destination");
                }
            }
            Err(error) => {
                self.stop.run_until_cancelled(tokio::time::sleep(RETRY_AFTER)).await;
                let other_relay_took_lane = !asks_holders && matches!(error, StoreError::LaneHeld { .. });
                return (!other_relay_took_lane).then(|| LaneError::from(&error));
            }
        }
        None
    }

    /// Takes the destination's lanes, and stores the configured assignment. Blocks.
    fn store_assignment(&self) -> Result<LaneChangeReport, StoreError> {
        let attribution = AuditAttribution { actor: "relay".into(), reason: Some("configuration change".into()) };
        let name = &self.destination.name;
        let stop = self.stop.clone();
        let operator = Operator::open(self.outbox.store(), attribution)?.until(move || stop.is_cancelled());

        let mut operator = match &self.unused_lanes {
            Some(lanes) => operator.if_unused(lanes.clone()),
            // Ask the holders, and wait long enough for the lease of a dead one to expire.
            None => operator.outlast_leases(name)?,
        };
        operator.change_lanes(name, configured_assignment_of(&self.destination))
    }

    /// Whether the error is permanent, and caused neither by another holder nor by this relay's stop.
    fn is_refusal(&self, error: &StoreError) -> bool {
        !error.is_transient() && !matches!(error, StoreError::LaneHeld { .. }) && !self.stop.is_cancelled()
    }

    /// Stores a permanent refusal to change the lanes, so that `litepost status` and the dashboard show it too. A
    /// change that blocked events only postpone does not stall the destination. Blocks.
    fn store_refusal(&self, error: &StoreError) {
        if self.is_refusal(error) && !matches!(error, StoreError::Postponed { .. }) {
            let write_result = self
                .outbox
                .store()
                .lanes()
                .and_then(|mut store| store.note_stalled(&self.destination.name, &LaneError::from(error).encode()));
            if let Err(error) = write_result {
                tracing::warn!(%error, "cannot record the destination's state");
            }
        }
    }
}
