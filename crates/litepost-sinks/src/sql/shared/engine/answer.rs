//! The outcomes of one delivery, collected by the engine.

use litepost_core::{Outcome, Unavailable};

/// Returns the outcomes, with `outage` for every event that has none yet.
pub(super) fn give_up(mut outcomes: EventOutcomes, outage: &Unavailable) -> Vec<Outcome> {
    outcomes.fail_remaining(outage);
    outcomes.finish()
}

/// One outcome per event. An event without one is deferred.
pub(super) struct EventOutcomes(Vec<Option<Outcome>>);

impl EventOutcomes {
    pub(super) fn new(event_count: usize) -> Self {
        Self(vec![None; event_count])
    }

    pub(super) fn set(&mut self, index: usize, outcome: Outcome) {
        if let Some(slot) = self.0.get_mut(index) {
            *slot = Some(outcome);
        }
    }

    pub(super) fn fail_remaining(&mut self, outage: &Unavailable) {
        for slot in self.0.iter_mut().filter(|slot| slot.is_none()) {
            *slot = Some(Outcome::Unavailable(outage.clone()));
        }
    }

    pub(super) fn finish(self) -> Vec<Outcome> {
        self.0.into_iter().map(|outcome| outcome.unwrap_or(Outcome::Deferred)).collect()
    }
}
