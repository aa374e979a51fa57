//! Keeps the outcomes that a writer has reported after their delivery had timed out.
//!
//! A writer without a journal on disk forgets them when it is restarted. Invariant: an event whose outcome is kept is
//! not sent to the writer again under the same lease.

use std::collections::HashMap;
use std::sync::Arc;

use litepost_core::{EventRef, Outcome, Seq};

/// The final outcomes that no lane has received, by the origin of the lane's lease and the event's position.
#[derive(Default)]
pub(super) struct UnreceivedOutcomes(HashMap<(Arc<str>, Seq), Outcome>);

impl UnreceivedOutcomes {
    pub(super) fn keep(&mut self, origin: &Arc<str>, events: &[EventRef], outcomes: Vec<Outcome>) {
        for (event, outcome) in events.iter().zip(outcomes) {
            if matches!(outcome, Outcome::Delivered | Outcome::Rejected(_)) {
                self.0.insert((Arc::clone(origin), event.seq), outcome);
            }
        }
    }

    /// Removes the outcomes of the first `events`, up to one that has none or is rejected.
    pub(super) fn take_leading(&mut self, origin: &Arc<str>, events: &[EventRef]) -> Vec<Outcome> {
        let mut outcomes = Vec::new();
        for event in events {
            let Some(outcome) = self.0.remove(&(Arc::clone(origin), event.seq)) else { break };
            outcomes.push(outcome);

            // The lane would ignore the later outcomes of a rejected event's key.
            if outcomes.last() != Some(&Outcome::Delivered) {
                break;
            }
        }
        outcomes
    }

    /// How many of the first `events` have no outcome here.
    pub(super) fn count_unknown(&self, origin: &Arc<str>, events: &[EventRef]) -> usize {
        if self.0.is_empty() {
            return events.len();
        }
        events.iter().take_while(|event| !self.0.contains_key(&(Arc::clone(origin), event.seq))).count()
    }
}
