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
use crate::OutboxError;
use crate::sink::{LedgerSelector, SinkContext, SinkFactory};

/// Asks a destination for its ledger, on a connection of its own; `None` if it keeps none. `with_events` also reads the
/// events that the selected epoch has passed, or applied out of log order.
pub async fn read_ledger(
    factory: &dyn SinkFactory,
    selector: &LedgerSelector,
    outbox: &OutboxEvidence<'_>,
    with_events: bool,
) -> Result<Option<Ledger>, Unavailable> {
    // The positions that the destination confirmed in an earlier epoch may still have to be checked.
    let earlier_epoch = outbox.carried_over.map(|carryover| carryover.epoch);
    let Some(access) = factory.ledger() else { return Ok(None) };
    let mut ledger = access.read(selector, with_events).await?;

    // The destination's former names can supply the rows of a ledger that was restored to before a rename, and proof
    // (`is_known`) that an earlier epoch delivered to this database.
    let has_earlier_rows = |ledger: &Ledger| ledger.rows.iter().any(|row| Some(row.epoch) <= earlier_epoch);
    let mut needs_rows = ledger.rows.is_empty();
    for former_name in &outbox.lineage.former_names {
        let needs_proof = earlier_epoch.is_some() && !ledger.is_known && !has_earlier_rows(&ledger);
        if !needs_rows && !needs_proof {
            break;
        }

        let former_selector = LedgerSelector { destination: former_name.name.clone(), ..selector.clone() };
        let former_ledger = access.read(&former_selector, with_events).await?;
        ledger.is_known |= has_earlier_rows(&former_ledger);

        if needs_rows && !former_ledger.rows.is_empty() {
            ledger.former_name = Some(former_name.clone());
            needs_rows = false;
            // Rows under a name that is in use may be another destination's.
            if !former_name.is_reused {
                ledger.rows = former_ledger.rows;
            }
        }
    }
    Ok(Some(ledger))
}

/// Reads the events that a command compares with the ledger: all that it names in the present epoch, and each row's
/// watermark, which is the last event that the row has applied in order.
pub fn read_log(
    snapshot: &dyn Snapshot,
    outbox: &OutboxEvidence<'_>,
    ledger: &Ledger,
) -> Result<LogEvidence, StoreError> {
    let head = operations::head(snapshot)?;
    let mut log = LogEvidence::new(Some(head), clock::wall());
    // A failover may have given unconfirmed positions to other events.
    log.may_be_forked = snapshot.has_failed_over()?;

    let compared_events = events_to_compare(outbox, ledger).into_iter().flatten();
    let watermark_events = ledger.rows.iter().filter_map(LaneLedgerRow::watermark_event);
    for (seq, _) in compared_events.chain(watermark_events) {
        let event = snapshot.event(Seq(seq))?;
        log.insert(seq, event.as_deref());
    }
    Ok(log)
}

/// For a lane that connects: reads the log's head and the events to compare with the ledger. It also reads the lane's
/// saved cursor if the ledger cannot show which events it has applied.
pub(super) async fn peek_log(
    context: &SinkContext,
    outbox: &OutboxEvidence<'_>,
    ledger: &Ledger,
) -> Result<LogEvidence, Unavailable> {
    let read_error = |error: OutboxError| error.to_outage(UnavailableKind::Server, "the log cannot be read");
    let head = context.log.head().await.transpose().map_err(read_error)?;
    let mut log = LogEvidence::new(head, clock::wall());

    // Each list is newest first, and only its newest match is needed.
    for candidates in events_to_compare(outbox, ledger) {
        for (seq, hash) in candidates {
            let event = context.log.event(Seq(seq)).await.map_err(read_error)?;
            log.insert(seq, event.as_deref());
            if log.hash_matches(seq, hash) == Some(true) {
                break;
            }
        }
    }

    if let VerdictScope::Lane(lane) = &outbox.scope
        && !rows_with_unknown_progress(outbox, lane, ledger).is_empty()
    {
        let saved_progress = context.log.saved().await;
        log.cursor = Some(saved_progress.map_or(Seq::ZERO, |progress| progress.cursor()));
    }
    Ok(log)
}

/// Reads the lane's horizon: how far its ledger row may forget events. `None` if the context has no access to the
/// outbox, or no horizon is stored for the current epoch and lane assignment.
pub(super) async fn read_horizon(context: &SinkContext) -> Result<Option<LaneHorizon>, Unavailable> {
    let Some(writer) = &context.writer else { return Ok(None) };

    let destination = Arc::clone(&context.destination);
    let lane = context.lane.index;
    let stored_horizon = writer
        .call(move |store| store.horizon(&destination, lane))
        .await
        .map_err(|error: OutboxError| error.to_outage(UnavailableKind::Busy, "the outbox cannot be read"))?;

    let current_ledger_row = (context.epoch, context.generation);
    Ok(stored_horizon.filter(|horizon| horizon.row == current_ledger_row))
}
