//! Finds the events that a destination may have applied before the outbox was restored, repaired or failed over.
//!
//! They become dead letters. Invariant: such an event is delivered only after an operator has replayed that dead letter.

use std::collections::HashMap;
use std::sync::Arc;

use litepost_core::pipeline::DeliveryOrder;
use litepost_core::{Rejection, Seq, Unavailable};
use litepost_store::dead::DeadSummary;

use super::moved::in_outbox;
use crate::sink::{Batch, SinkContext};
use crate::stores::Location;

const CODE: &str = "may_be_applied";

/// No index finds a replay's dead letter, so one scan serves this many positions.
const READ_AHEAD: i64 = 10_000;

pub(super) fn rejection() -> Rejection {
    Rejection::never(
        CODE,
        "the destination may have applied this event before the outbox was restored, repaired or failed over; check its \
         data, then discard this dead letter if the change is there, or replay it if not",
    )
}

/// The check for one connection.
pub(super) struct UncertainEvents {
    outbox: Location,
    context: SinkContext,
    /// By the position of a replay: that of its dead letter, and whether the letter was a [`rejection`].
    replays: HashMap<Seq, (Seq, bool)>,
}

impl UncertainEvents {
    pub(super) fn new(outbox: Location, context: SinkContext) -> Self {
        Self { outbox, context, replays: HashMap::new() }
    }

    /// The index of the first event that must be rejected.
    pub(super) async fn first(&mut self, batch: &Batch) -> Result<Option<usize>, Unavailable> {
        let Some(uncertain) = self.context.uncertain() else { return Ok(None) };
        self.read_replays(batch).await?;
        for (at, event) in batch.events.iter().enumerate() {
            let is_suspect = uncertain.contains(event, batch.order)
                || (event.only_for.is_some()
                    && match self.replays.get(&event.seq) {
                        Some(&(original, is_checked)) => {
                            !is_checked && uncertain.contains_original(event, Some(original))
                        }
                        None => uncertain.contains_original(event, None),
                    });
            if is_suspect && !self.was_put_back(batch, at, CODE).await? {
                return Ok(Some(at));
            }
        }
        Ok(None)
    }

    async fn read_replays(&mut self, batch: &Batch) -> Result<(), Unavailable> {
        let replays = || batch.events.iter().filter(|event| event.only_for.is_some()).map(|event| event.seq);
        let (Some(first), Some(last)) = (replays().min(), replays().max()) else { return Ok(()) };
        if replays().all(|seq| self.replays.contains_key(&seq)) {
            return Ok(());
        }
        let (outbox, name, last) =
            (self.outbox.clone(), Arc::clone(&self.context.destination), Seq(last.0 + READ_AHEAD));
        let letters =
            in_outbox(move || outbox.store().read(|state| state.dead_letters_replayed_as(&name, first, last)));
        let entry = |letter: &DeadSummary| {
            Some((letter.replayed_as?, (letter.seq, letter.error_code.as_deref() == Some(CODE))))
        };
        self.replays = letters.await?.iter().filter_map(entry).collect();
        Ok(())
    }

    /// Whether the batch's event at the index `at` was rejected with `code`, and then replayed at its own position.
    pub(super) async fn was_put_back(&self, batch: &Batch, at: usize, code: &str) -> Result<bool, Unavailable> {
        if batch.order == DeliveryOrder::InOrder {
            return Ok(false);
        }
        let (outbox, name, seq) = (self.outbox.clone(), Arc::clone(&self.context.destination), batch.events[at].seq);
        let letters = in_outbox(move || outbox.store().read(|state| state.dead_letters_at(&name, seq))).await?;
        Ok(letters.iter().any(|letter| letter.error_code.as_deref() == Some(code) && letter.replayed_as == Some(seq)))
    }
}
