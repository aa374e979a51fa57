//! Keeps a destination delivering while blocked events rule out its change of `ordering` or `priority`.
//!
//! Invariant: the stored lane assignment applies as a whole meanwhile. Regrouping the blocked events could repeat others after a
//! crash, and rewinding to them could lose pruned ones.

use std::sync::Arc;
use std::time::Duration;

use litepost_core::{LaneAssignment, Millis, Ordering};
use litepost_store::operations::postponement::{SUMMARY, interim_assignment, next_step};
use tokio_util::sync::CancellationToken;

use crate::destination::{DestinationConfig, configured_assignment_of};
use crate::memory::LaneMemory;
use crate::outbox::{OpenOutbox, Outbox};
use crate::running::running_calls;
use crate::{OutboxError, clock};

const CHECK_EVERY: Duration = Duration::from_secs(2);
/// A check reads the blocked keys. With many of them, the pause is this many times as long as the check.
const PAUSE_FACTOR: u32 = 20;

/// The change from a destination's stored lane assignment to its configured one.
pub(super) struct AssignmentChange {
    outbox: Arc<dyn Outbox>,
    destination: DestinationConfig,
}

impl AssignmentChange {
    pub(super) fn new(open_outbox: &OpenOutbox, destination: &DestinationConfig) -> Self {
        Self { outbox: Arc::clone(&open_outbox.outbox), destination: destination.clone() }
    }

    /// Returns the stored lane assignment if blocked events postpone the change to the configured one. Takes no lane.
    async fn read_interim_assignment(&self) -> Result<Option<LaneAssignment>, OutboxError> {
        let outbox = Arc::clone(&self.outbox);
        let name = Arc::clone(&self.destination.name);
        let configured_assignment = configured_assignment_of(&self.destination);

        let query = move || outbox.store().read(|snapshot| interim_assignment(snapshot, &name, &configured_assignment));
        let query_result = tokio::task::spawn_blocking(query).await?;
        query_result.map_err(OutboxError::from)
    }

    /// Checks whether blocked events postpone the change, records that in `memory`, and returns it. Warns once.
    pub(super) async fn update_postponement(&self, memory: &LaneMemory) -> Result<bool, OutboxError> {
        let assignment_to_keep = self.read_interim_assignment().await?;
        let is_postponed = assignment_to_keep.is_some();

        let is_first_postponement =
            memory.with_assignment(&self.destination, |tracker| tracker.set_interim_assignment(assignment_to_keep));
        if is_first_postponement {
            tracing::warn!(destination = %self.destination.name, "{SUMMARY}; {}", next_step().render(self.outbox.hint_scope()));
        }
        Ok(is_postponed)
    }

    /// Polls until no blocked event postpones the change, and then stops the lanes so that the dispatcher makes it.
    pub(super) async fn stop_when_possible(self, stop_lanes: CancellationToken) {
        let mut pause = CHECK_EVERY;
        let mut change_possible_since = None;

        while stop_lanes.run_until_cancelled(tokio::time::sleep(pause)).await.is_some() {
            let began_at = clock::instant();
            let is_change_possible = matches!(self.read_interim_assignment().await, Ok(None));
            change_possible_since = is_change_possible.then(|| change_possible_since.unwrap_or_else(clock::mono));

            // A stop makes all other events wait for the running calls. No operator has asked for it now, so let the
            // older calls, which may be long, finish first.
            if change_possible_since.is_some_and(|since| !self.has_call_started_by(since)) {
                tracing::info!(destination = %self.destination.name, "no event is blocked any more; finishing deliveries to change the order");
                stop_lanes.cancel();
            }

            // A check reads the blocked keys, so a slow one is repeated less often.
            let check_duration = clock::instant().duration_since(began_at);
            pause = CHECK_EVERY.max(check_duration * PAUSE_FACTOR);
        }
    }

    /// Whether a call to this destination that started at or before `time` is still running.
    fn has_call_started_by(&self, time: Millis) -> bool {
        let outbox_id = self.outbox.store().id();
        running_calls()
            .iter()
            .any(|call| *call.outbox == *outbox_id && call.destination == self.destination.name && call.started <= time)
    }
}

/// The settings with which a destination delivers while it must keep its stored lane assignment.
pub(super) fn interim_settings(config: &DestinationConfig, stored_assignment: LaneAssignment) -> DestinationConfig {
    let mut interim_config = config.clone();
    interim_config.lanes = stored_assignment.lanes;
    interim_config.pipeline.ordering = stored_assignment.ordering;
    interim_config.pipeline.priority = stored_assignment.priority;

    // A sink that wants no order must not begin to order its keyless events. `ordering = "keyed"` leaves those
    // unordered, and is stored as `key`.
    if config.pipeline.ordering == Ordering::None && !config.pipeline.statements_only {
        Arc::make_mut(&mut interim_config.settings).is_keyed = true;
    }
    interim_config
}
