//! Adapts the remedy of a lane's stop for lost data to the events that are still in the log.
//!
//! Invariant: it runs after the stop was reported to the writer. That ends pruning, so a position in the remedy stays valid.

use std::sync::Arc;

use litepost_core::{Seq, StopReason, Unavailable};
use litepost_store::operations::{DestinationLoss, LostLane};
use litepost_store::out_of_order::OutOfOrderRecord;

use super::conflict::{LedgerConflict, pruned_loss_remedy};
use super::decide::decide;
use super::gather::read_ledger;
use super::ledger::Ledger;
use super::outbox::OutboxEvidence;
use crate::sink::{SinkContext, SinkFactory};

/// Returns `error` with another remedy, if it is a stop for lost events of which some are pruned. `None` also if the
/// ledger or the outbox cannot be read.
pub(crate) async fn adapt_stop_to_pruning(
    factory: &dyn SinkFactory,
    context: &SinkContext,
    error: &Unavailable,
) -> Option<Unavailable> {
    error.stop.filter(|reason| *reason == StopReason::DestinationBehind)?;
    let writer = context.writer.as_ref()?;

    let outbox = OutboxEvidence::of_lane(context);
    let with_events = false;
    let ledger = read_ledger(factory, &context.ledger_of(), &outbox, with_events).await.ok()??;
    let loss = estimate_loss(&outbox, &ledger, context.generation);
    let ledger_stamps = ledger.stamps();

    let destination = Arc::clone(&context.destination);
    let epoch = context.epoch;
    let is_table = context.is_table;
    let remedy = writer.call(move |store| {
        let record = OutOfOrderRecord::read(store.stored(), &destination)?;
        let kept_stamps = record.compare(epoch, &ledger_stamps);
        pruned_loss_remedy(store.stored(), &destination, &loss.with_stamps(&kept_stamps), is_table)
    });
    let remedy = remedy.await.ok()??;
    Some(error.clone().with_hint(remedy))
}

/// The events in log order that the destination lacks, as far as one lane of the lane assignment `generation` can tell.
fn estimate_loss(outbox: &OutboxEvidence<'_>, ledger: &Ledger, generation: i64) -> DestinationLoss {
    let log_evidence = None;
    let conflicts = decide(outbox, ledger, log_evidence).conflicts();
    let lost_lanes = conflicts.into_iter().filter_map(|conflict| match conflict {
        LedgerConflict::LostWatermark { lane, .. } => Some(lane),
        _ => None,
    });

    // One command recovers all lanes, so the other lanes' rows count too. The store ignores those that are not behind.
    let rows = ledger.rows_in_epoch(outbox.epoch);
    let current_rows = rows.clone().filter(|row| row.generation == generation);
    let current_lanes =
        current_rows.map(|row| LostLane { generation, lane: row.lane, remembered: Some(Seq(row.mark.seq)) });

    DestinationLoss {
        lanes: lost_lanes.chain(current_lanes).collect(),
        marks: rows.map(|row| (row.generation, row.lane, Seq(row.mark.seq))).collect(),
        // This stands in for a lane without a row. The highest guess never gives up events needlessly.
        all_up_to: ledger.rows.iter().map(|row| Seq(row.mark.seq)).max().unwrap_or_default(),
    }
}
