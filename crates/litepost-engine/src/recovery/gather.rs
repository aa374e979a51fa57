//! Reads the evidence that [`super::decide()`] needs.
//!
//! Invariant: nothing is written, in the outbox or at the destination.

use std::sync::Arc;

use litepost_core::{Seq, Unavailable, UnavailableKind};
use litepost_store::horizon::LaneHorizon;
use litepost_store::{Snapshot, StoreError, clock, operations};

use super::decide::{events_to_compare, rows_with_unknown_progress};
use super::ledger::{LaneLedgerRow, Ledger};
use super::outbox::{LogEvidence, OutboxEvidence, VerdictScope};
use crate::sink::{LedgerSelector, SinkContext, SinkFactory};

/// Asks a destination for its ledger, on a connection of its own; `None` if it keeps none. See [`SinkFactory::whole_ledger`] for
/// `with_events`.
pub async fn read_ledger(
    factory: &dyn SinkFactory,
    owner: &LedgerSelector,
    outbox: &OutboxEvidence<'_>,
    with_events: bool,
) -> Result<Option<Ledger>, Unavailable> {
    let earlier = outbox.carried_over.map(|earlier| earlier.epoch);
    let Some(mut ledger) = factory.whole_ledger(owner, with_events).await? else {
        return read_custom(factory, owner, earlier).await;
    };
    let has_earlier = |ledger: &Ledger| ledger.rows.iter().any(|row| Some(row.epoch) <= earlier);
    let mut may_be_restored = ledger.rows.is_empty();
    for former in &outbox.lineage.former_names {
        if !may_be_restored && (earlier.is_none() || ledger.is_known || has_earlier(&ledger)) {
            break;
        }
        let old = LedgerSelector { destination: former.name.clone(), ..owner.clone() };
        let old = factory.whole_ledger(&old, with_events).await?.unwrap_or_default();
        ledger.is_known |= has_earlier(&old);
        if may_be_restored && !old.rows.is_empty() {
            (ledger.former_name, may_be_restored) = (Some(former.clone()), false);
            // Rows under a name that is in use may be another destination's.
            if !former.is_reused {
                ledger.rows = old.rows;
            }
        }
    }
    Ok(Some(ledger))
}

/// A destination that only answers [`SinkFactory::ledger`].
async fn read_custom(
    factory: &dyn SinkFactory,
    owner: &LedgerSelector,
    earlier: Option<i64>,
) -> Result<Option<Ledger>, Unavailable> {
    let mut rows = Vec::new();
    for epoch in earlier.into_iter().chain([owner.epoch]) {
        let Some(found) = factory.ledger(&LedgerSelector { epoch, ..owner.clone() }).await? else { return Ok(None) };
        rows.extend(found.into_iter().map(|row| LaneLedgerRow::from_custom(epoch, row)));
    }
    Ok(Some(Ledger { is_partial: true, ..Ledger::new(rows) }))
}

/// For a command: reads every event that the ledger names in the present epoch, and those of all watermarks.
pub fn read_log(
    snapshot: &dyn Snapshot,
    outbox: &OutboxEvidence<'_>,
    ledger: &Ledger,
) -> Result<LogEvidence, StoreError> {
    let mut log = LogEvidence::new(Some(operations::head(snapshot)?), clock::wall());
    log.may_be_forked = snapshot.has_failed_over()?;
    for (seq, _) in events_to_compare(outbox, ledger)
        .into_iter()
        .flatten()
        .chain(ledger.rows.iter().filter_map(LaneLedgerRow::watermark_event))
    {
        log.insert(seq, snapshot.event(Seq(seq))?.as_deref());
    }
    Ok(log)
}

/// For a lane that connects.
pub(super) async fn peek_log(
    context: &SinkContext,
    outbox: &OutboxEvidence<'_>,
    ledger: &Ledger,
) -> Result<LogEvidence, Unavailable> {
    let unreadable = |error| Unavailable::new(UnavailableKind::Server, format!("the log cannot be read: {error}"));
    let mut log = LogEvidence::new(context.log.head().await.transpose().map_err(unreadable)?, clock::wall());
    for candidates in events_to_compare(outbox, ledger) {
        for (seq, hash) in candidates {
            log.insert(seq, context.log.event(Seq(seq)).await.map_err(unreadable)?.as_deref());
            if log.hash_matches(seq, hash) == Some(true) {
                break;
            }
        }
    }
    if let VerdictScope::Lane(lane) = &outbox.scope
        && !rows_with_unknown_progress(outbox, lane, ledger).is_empty()
    {
        log.cursor = Some(context.log.saved().await.map_or(Seq::ZERO, |saved| saved.cursor()));
    }
    Ok(log)
}

/// The horizon of the lane's present row.
pub(super) async fn read_horizon(context: &SinkContext) -> Result<Option<LaneHorizon>, Unavailable> {
    let Some(writer) = &context.log.context.writer else { return Ok(None) };
    let (destination, lane) = (Arc::clone(&context.destination), context.lane.index);
    let stored = writer.call(move |store| store.horizon(&destination, lane)).await;
    let stored = stored
        .map_err(|error| Unavailable::new(UnavailableKind::Busy, format!("the outbox cannot be read: {error}")))?;
    Ok(stored.filter(|horizon| horizon.row == (context.epoch, context.generation)))
}
