//! Registers one destination, or finds out what must happen first.

use std::sync::Arc;

use litepost_store::routing::ConfiguredDestination;
use litepost_store::{LaneWrite, StoreError};

use crate::assignment::{AssignmentStep, AssignmentTracker, is_served_with_other_filter};
use crate::destination::DestinationConfig;
use crate::explain;

pub(super) struct RegistrationRequest {
    pub(super) destination: DestinationConfig,
    pub(super) assignment: AssignmentTracker,
    pub(super) configured: Arc<[ConfiguredDestination]>,
    pub(super) is_drain: bool,
    /// Whether the outbox has had the destination since it was opened.
    pub(super) was_known: bool,
}

pub(super) enum RegistrationOutcome {
    /// After [`AssignmentStep::Join`], the destination is registered.
    Step(AssignmentStep),
    /// An operator has forgotten the destination. Registering it again would repeat its events.
    Forgotten,
    /// The outbox has the destination, and another attempt would fail in the same way.
    Refused(String),
}

impl RegistrationRequest {
    /// Blocks.
    pub(super) fn attempt(&mut self, store: &mut dyn LaneWrite) -> Result<RegistrationOutcome, StoreError> {
        let DestinationConfig { name, factory, start, .. } = &self.destination;
        let mut lanes = store.lane_positions()?;
        lanes.retain(|at| *at.destination == **name);
        let is_known = !lanes.is_empty();
        if self.was_known && !is_known {
            return Ok(RegistrationOutcome::Forgotten);
        }
        let may_ask = !self.is_drain && !is_served_with_other_filter(store.stored(), &self.configured, &lanes)?;
        self.assignment.usage.observe(store, lanes)?;
        let step = self.assignment.next_step(may_ask);
        if step == AssignmentStep::Join {
            let assignment = self.assignment.interim.as_ref().unwrap_or(&self.assignment.split);
            let registered = store.register(name, assignment.clone(), *start);
            match registered.and_then(|()| store.note_ledger(name, factory.remembers())) {
                Ok(()) => self.assignment.joined(),
                Err(error @ StoreError::Refused { .. }) if is_known => {
                    return Ok(RegistrationOutcome::Refused(explain(&error)));
                }
                Err(error) => return Err(error),
            }
        }
        Ok(RegistrationOutcome::Step(step))
    }
}
