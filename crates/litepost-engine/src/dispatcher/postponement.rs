//! Keeps a destination delivering while blocked events rule out its change of `ordering` or `priority`.
//!
//! Invariant: the stored lane assignment applies as a whole meanwhile. Regrouping the blocked events could repeat others after a
//! crash, and rewinding to them could lose pruned ones.

use std::sync::Arc;
use std::time::Duration;

use litepost_core::{LaneAssignment, Millis, Ordering};
use litepost_store::operations::postponement::{NEXT_STEP, SUMMARY, interim_assignment};
use tokio_util::sync::CancellationToken;

use crate::destination::{DestinationConfig, split_of};
use crate::extra::ExtraSettings;
use crate::memory::LaneMemory;
use crate::outbox::{OpenOutbox, Outbox};
use crate::running::running_calls;
use crate::{clock, explain};

const CHECK_EVERY: Duration = Duration::from_secs(2);
/// A check reads the blocked keys. With many of them, the pause is this many times as long as the check.
const PAUSE_FACTOR: u32 = 20;

/// The change from a destination's stored lane assignment to its configured one.
pub(super) struct AssignmentChange {
    outbox: Arc<dyn Outbox>,
    destination: DestinationConfig,
}

impl AssignmentChange {
    pub(super) fn new(open: &OpenOutbox, destination: &DestinationConfig) -> Self {
        Self { outbox: Arc::clone(&open.outbox), destination: destination.clone() }
    }

    /// The stored assignment, if the change is postponed. Takes no lane.
    async fn read_interim(&self) -> Result<Option<LaneAssignment>, String> {
        let outbox = Arc::clone(&self.outbox);
        let name = Arc::clone(&self.destination.name);
        let configured = split_of(&self.destination);

        let read = move || outbox.store().read(|snapshot| interim_assignment(snapshot, &name, &configured));
        let interim = tokio::task::spawn_blocking(read).await.map_err(|error| error.to_string())?;
        interim.map_err(|error| explain(&error))
    }

    /// Records in `memory` whether the change is postponed, and returns that.
    pub(super) async fn update_postponement(&self, memory: &LaneMemory) -> Result<bool, String> {
        let interim = self.read_interim().await?;
        let is_postponed = interim.is_some();

        let is_first = memory.with_assignment(&self.destination, |assignment| assignment.set_interim(interim));
        if is_first {
            tracing::warn!(destination = %self.destination.name, "{SUMMARY}; {NEXT_STEP}");
        }
        Ok(is_postponed)
    }

    /// Stops the lanes when the change is no longer postponed. The dispatcher then makes it.
    pub(super) async fn stop_when_possible(self, lanes: CancellationToken) {
        let mut pause = CHECK_EVERY;
        let mut possible_since = None;

        while lanes.run_until_cancelled(tokio::time::sleep(pause)).await.is_some() {
            let began_at = clock::instant();
            let is_possible = self.read_interim().await == Ok(None);
            possible_since = is_possible.then(|| possible_since.unwrap_or_else(clock::mono));

            // Nobody has chosen this moment, so other events should not wait for a long call that is already running.
            if possible_since.is_some_and(|since| !self.has_call_from_before(since)) {
                tracing::info!(destination = %self.destination.name, "no event is blocked any more; finishing deliveries to change the order");
                lanes.cancel();
            }
            pause = CHECK_EVERY.max(clock::instant().duration_since(began_at) * PAUSE_FACTOR);
        }
    }

    fn has_call_from_before(&self, time: Millis) -> bool {
        let outbox = self.outbox.store().id();
        running_calls()
            .iter()
            .any(|call| *call.outbox == *outbox && call.destination == self.destination.name && call.started <= time)
    }
}

/// The settings with which a destination delivers under the `stored` assignment.
pub(super) fn interim_settings(configured: &DestinationConfig, stored: LaneAssignment) -> DestinationConfig {
    let mut interim = configured.clone();
    interim.lanes = stored.lanes;
    interim.pipeline.ordering = stored.ordering;
    interim.pipeline.priority = stored.priority;

    // `keyed` is stored as `key`. A sink that wants no order must not begin to order its keyless events.
    if configured.pipeline.ordering == Ordering::None && !configured.pipeline.statements_only {
        interim.factory = ExtraSettings::attach(interim.factory, |extra| extra.is_keyed = true);
    }
    interim
}
