//! Tracks events that were sent and not acknowledged, and so may or may not have arrived.
//!
//! This matters if such an event expires before it is sent again, because it may have been delivered in time. A
//! destination with a ledger is asked (see `Pipeline::settle_untried`); for any other, the dead letter records the
//! doubt. Only events that can expire are tracked, and only until their outcome is known.

use std::collections::BTreeSet;

use super::types::DeadLetter;
use crate::{DeadReason, Event, Outcome, Seq};

/// The `error_code` of a dead letter that may have been delivered.
const CODE: &str = "unanswered";

#[derive(Debug, Default)]
pub(super) struct InDoubtEvents {
    seqs: BTreeSet<Seq>,
    /// An earlier relay may have sent events up to this position.
    until: Seq,
    /// Whether the destination's ledger is being read again.
    pub(super) asking: bool,
}

impl InDoubtEvents {
    pub(super) fn new(until: Seq) -> Self {
        Self { until, ..Self::default() }
    }

    /// Records an event's outcome.
    pub(super) fn answered(&mut self, event: &Event, outcome: &Outcome) {
        if event.expires_at.is_none() {
            return;
        }
        match outcome {
            Outcome::Unavailable(trouble) if trouble.may_have_arrived() => {
                self.seqs.insert(event.seq);
            }
            Outcome::Delivered | Outcome::Rejected(_) => {
                self.seqs.remove(&event.seq);
            }
            Outcome::Unavailable(_) | Outcome::Deferred => {}
        }
    }

    /// Clears all doubt, once the destination has reported what it has applied.
    pub(super) fn resolve(&mut self) {
        *self = Self::default();
    }

    /// Whether `letter` is for an expired event that may have been delivered.
    pub(super) fn is_about(&self, letter: &DeadLetter) -> bool {
        letter.reason == DeadReason::Expired && (letter.seq <= self.until || self.seqs.contains(&letter.seq))
    }

    /// Notes on the dead letter that its event may have been delivered, if that is so.
    pub(super) fn note(&mut self, mut letter: DeadLetter) -> DeadLetter {
        if !self.is_about(&letter) {
            return letter;
        }
        let error = if self.seqs.remove(&letter.seq) {
            "the event was sent but expired before it was acknowledged; it may have been delivered"
        } else {
            "the event expired after a relay exited without saving its progress; it may have been delivered"
        };
        letter.error_code = Some(CODE.to_owned());
        letter.error = Some(error.into());
        letter
    }
}
