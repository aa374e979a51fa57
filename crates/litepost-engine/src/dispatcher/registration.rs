//! Registers one destination, or finds out what must happen first.

use std::sync::Arc;

use litepost_store::routing::ConfiguredDestination;
use litepost_store::{LaneWrite, StoreError, future_start};

use crate::OutboxError;
use crate::assignment::{AssignmentStep, AssignmentTracker, is_served_with_other_filter};
use crate::destination::DestinationConfig;

pub(super) struct RegistrationRequest {
    pub(super) destination: DestinationConfig,
    pub(super) tracker: AssignmentTracker,
    pub(super) configured: Arc<[ConfiguredDestination]>,
    pub(super) is_drain: bool,
    /// Whether the outbox has had the destination since it was opened.
    pub(super) was_registered: bool,
}

pub(super) enum RegistrationOutcome {
    /// After [`AssignmentStep::Join`], the destination is registered.
    Step(AssignmentStep),
    /// An operator has forgotten the destination. Registering it again would repeat its events.
    Forgotten,
    /// The outbox has the destination, and another attempt would fail in the same way.
    Refused(OutboxError),
}

impl RegistrationRequest {
    /// Registers the destination if this relay can deliver under the stored lane assignment. Otherwise returns the step
    /// that must come first, or why it cannot be registered. Blocks.
    pub(super) fn try_register(&mut self, store: &mut dyn LaneWrite) -> Result<RegistrationOutcome, StoreError> {
        let DestinationConfig { name, factory, start, settings, .. } = &self.destination;
        let mut lanes = store.lane_positions()?;
        lanes.retain(|lane| *lane.destination == **name);

        let is_registered = !lanes.is_empty();
        if self.was_registered && !is_registered {
            // An operator has run `litepost forget`. Registering the destination again would repeat its events.
            return Ok(RegistrationOutcome::Forgotten);
        }

        // Changing the assignment may need other relays to hand over their lanes. A drain never requests that, and
        // neither does a relay whose filter differs from that of a working holder.
        let may_request_handover =
            !self.is_drain && !is_served_with_other_filter(store.stored(), &self.configured, &lanes)?;
        self.tracker.usage.observe(store, lanes)?;
        let step = self.tracker.next_step(may_request_handover);

        if step == AssignmentStep::Join {
            // Both precede the registration, because any relay may deliver as soon as the lanes exist.
            if let Some(time) = settings.start_time {
                future_start::record(store.stored(), name, time, !is_registered)?;
            }
            if let Some(siblings) = settings.siblings.as_ref().filter(|_| !is_registered) {
                siblings.inherit_pauses(name)?;
            }

            // While blocked events postpone the configured assignment, the stored one applies in the interim.
            let configured_assignment = &self.tracker.configured_assignment;
            let assignment = self.tracker.interim_assignment.as_ref().unwrap_or(configured_assignment);
            let result = store.register(name, assignment.clone(), *start).and_then(|()| {
                let has_ledger = factory.capabilities().remembers;
                store.note_ledger(name, has_ledger)
            });
            match result {
                Ok(()) => self.tracker.mark_joined(),
                Err(error @ (StoreError::Refused { .. } | StoreError::Postponed { .. })) if is_registered => {
                    return Ok(RegistrationOutcome::Refused(error.into()));
                }
                Err(error) => return Err(error),
            }
        }
        Ok(RegistrationOutcome::Step(step))
    }
}
