//! Shares the connection of a SQL destination between retries and new events.
//!
//! A rejection costs such a destination a transaction, so it ends the turn and defers the other retries. Invariant: every retry of one
//! fetch gets its turn before another fetch begins. Otherwise the oldest keys, which are sent first, could take every turn.

use std::collections::HashSet;

use super::Pipeline;
use super::types::{BlockedGroup, DeliveryOrder};
use crate::{EventRef, Outcome, Rejection};

/// Whether a statement has violated a foreign key. If the constraint is deferred, the retry needs the later statements
/// of its group.
pub(super) fn has_foreign_key_error(row: &BlockedGroup) -> bool {
    let error = row.error_code.as_deref().zip(row.error.as_ref());
    error.is_some_and(|(code, error)| Rejection::violates_foreign_key(code, &error.message))
}

impl Pipeline {
    /// Makes retries and new events take turns on the connection, as for a SQL database, although the destination has
    /// no ledger and takes no statements.
    #[doc(hidden)]
    pub fn retry_in_turns(&mut self) {
        self.retries_in_turns = true;
    }

    /// Whether any retry from the last fetch is still queued, or is in flight and may be deferred back to the queue.
    pub(super) fn has_unfinished_retries(&self) -> bool {
        self.slots.iter().any(|slot| {
            let has_retry_in_flight = || slot.in_flight.iter().any(|batch| batch.order == DeliveryOrder::OutOfOrder);
            !slot.due.is_empty() || (self.retries_in_turns && has_retry_in_flight())
        })
    }

    /// Handles the outcomes of a batch of retries. Where retries and new events take turns on a connection, puts the
    /// deferred retries back into the slot's queue, with the later events of their groups. Returns the other events.
    pub(super) fn end_retry_turn(
        &mut self,
        slot_index: usize,
        events: Vec<EventRef>,
        outcomes: Vec<Outcome>,
    ) -> Vec<(EventRef, Outcome)> {
        let has_rejection = outcomes.iter().any(|outcome| matches!(outcome, Outcome::Rejected(_)));
        let has_outage = outcomes.iter().any(|outcome| matches!(outcome, Outcome::Unavailable(_)));
        let has_progress = has_rejection || outcomes.contains(&Outcome::Delivered);
        let answers = events.into_iter().zip(outcomes);
        // Requeued events are sent again without a backoff, which is useful only if the destination makes progress.
        if !self.retries_in_turns || has_outage || !has_progress {
            return answers.collect();
        }

        // A rejection costs a SQL destination a transaction, so new events get the next turn.
        if has_rejection {
            self.slots[slot_index].prefer_new_events();
        }

        let mut deferred_groups = HashSet::new();
        let (deferred_answers, final_answers): (Vec<_>, Vec<_>) = answers.partition(|(event, outcome)| {
            let group = self.group_of(event);
            let is_deferred = *outcome == Outcome::Deferred || deferred_groups.contains(&group);
            if is_deferred {
                deferred_groups.insert(group);
            }
            is_deferred
        });

        for (event, _) in deferred_answers.into_iter().rev() {
            self.slots[slot_index].due.put_back(event);
        }
        final_answers
    }
}
