//! The outcomes of one delivery, collected by the engine.

use litepost_core::{Outcome, Unavailable};

/// Answers what is not settled yet with `why`.
pub(super) fn give_up(mut answer: EventOutcomes, why: &Unavailable) -> Vec<Outcome> {
    answer.fail(why);
    answer.finish()
}

/// One outcome per event. An event without one is deferred.
pub(super) struct EventOutcomes(Vec<Option<Outcome>>);

impl EventOutcomes {
    pub(super) fn new(events: usize) -> Self {
        Self(vec![None; events])
    }

    pub(super) fn set(&mut self, at: usize, outcome: Outcome) {
        if let Some(place) = self.0.get_mut(at) {
            *place = Some(outcome);
        }
    }

    pub(super) fn fail(&mut self, why: &Unavailable) {
        for place in self.0.iter_mut().filter(|place| place.is_none()) {
            *place = Some(Outcome::Unavailable(why.clone()));
        }
    }

    pub(super) fn finish(self) -> Vec<Outcome> {
        self.0.into_iter().map(|outcome| outcome.unwrap_or(Outcome::Deferred)).collect()
    }
}
