//! Carries out a [`RecoveryVerdict`] for a lane.
//!
//! Invariant: a stop is recorded in the outbox, so that the command which ends it knows what to do.

use std::sync::Arc;

use litepost_core::{Seq, Unavailable};
use litepost_store::clock;
use litepost_store::horizon::LaneHorizon;
use litepost_store::lineage::FormerName;
use litepost_store::loss::LossReport;

use super::cleanup::LedgerCleanup;
use super::conflict::{LedgerConflict, describe_ledger};
use super::decide::{RecoveryVerdict, decide};
use super::gather::{peek_log, read_horizon, read_ledger};
use super::ledger::Ledger;
use super::outbox::OutboxEvidence;
use super::progress::LedgerProgress;
use crate::sink::{LedgerSelector, PossiblyAppliedEvents, SinkContext, SinkFactory};
use crate::{loss, out_of_order};

/// Records a conflict, and returns the error to stop with.
#[must_use]
pub fn refuse(context: &SinkContext, conflict: &LedgerConflict) -> Unavailable {
    if conflict.is_loss() {
        loss::report(context, LossReport::Stopped);
    }
    if let Some(epoch) = conflict.disputed_epoch(context.epoch) {
        context.log.record_dispute(epoch);
    }
    conflict.error(context)
}

/// For a destination without a [`Ledger`]: records that the next adoption must pass `epoch`, and returns how a stop names it.
#[must_use]
pub fn dispute(context: &SinkContext, epoch: i64) -> String {
    context.log.record_dispute(epoch);
    describe_ledger(context, epoch)
}

/// Stops a lane whose ledger contradicts the outbox, as far as that shows without the log. Must precede any write to the ledger,
/// because a new row would hide a loss, and the lane's row may be that of a copy.
pub fn require_no_conflict(context: &SinkContext, ledger: &Ledger) -> Result<(), Unavailable> {
    decide(&OutboxEvidence::of_lane(context), ledger, None)
        .conflicts()
        .first()
        .map_or(Ok(()), |conflict| Err(refuse(context, conflict)))
}

/// Compares the ledger of a claimed lane with everything that the outbox knows. Returns what the lane has applied, and what it may
/// delete if it keeps records for `period_ms`.
pub async fn admit(
    context: &SinkContext,
    ledger: &Ledger,
    period_ms: i64,
) -> Result<(LedgerProgress, Option<LedgerCleanup>), Unavailable> {
    let mut outbox = OutboxEvidence::of_lane(context);
    if !context.log.is_available() {
        return Ok((carry_out(context, decide(&outbox, ledger, None)).await?, None));
    }
    let record = out_of_order::read(context).await?;
    (outbox.out_of_order, outbox.horizon) = (Some(&record), read_horizon(context).await?);
    let log = peek_log(context, &outbox, ledger).await?;
    let mut progress = carry_out(context, decide(&outbox, ledger, Some(&log))).await?;
    let inherited = &progress.inherited;
    context.set_uncertain(inherited.has_unproven().then(|| Arc::clone(inherited) as Arc<dyn PossiblyAppliedEvents>));
    let of_recovery = out_of_order::catch_up(context, &record, std::mem::take(&mut progress.transactions)).await?;
    let of_ledger = progress.has_unrecorded_work.then(|| clock::wall().0.max(of_recovery.unwrap_or(0) + 1));
    progress.due_stamp = of_ledger.or(of_recovery);
    let cleanup = LedgerCleanup::plan(&outbox, ledger, clock::wall().0, period_ms);
    let is_stored = outbox.horizon == Some(cleanup.horizon) || save_horizon(context, cleanup.horizon).await;
    Ok((progress, is_stored.then_some(cleanup)))
}

/// False if the outbox cannot be written. The lane then delivers without deleting anything.
async fn save_horizon(context: &SinkContext, horizon: LaneHorizon) -> bool {
    let Some(writer) = &context.log.context.writer else { return false };
    let (destination, lane) = (Arc::clone(&context.destination), context.lane.index);
    writer.call(move |store| store.save_horizon(&destination, lane, &horizon)).await.is_ok()
}

async fn carry_out(context: &SinkContext, verdict: RecoveryVerdict) -> Result<LedgerProgress, Unavailable> {
    match verdict {
        RecoveryVerdict::Stop(conflict, _) => Err(refuse(context, &conflict)),
        RecoveryVerdict::Continue { losses, progress } => {
            for report in losses {
                loss::write(context, report).await?;
            }
            Ok(*progress)
        }
    }
}

/// The checks that a destination does not make when it connects: those across a rename or a new epoch. A ledger that was restored to
/// before a rename is renamed again.
pub(crate) async fn before_connecting(factory: &dyn SinkFactory, context: &SinkContext) -> Result<(), Unavailable> {
    let (lineage, owner) = (context.lineage(), context.ledger_of());
    let carried_over = lineage.carried_over.as_ref().filter(|_| context.confirmed == 0);
    if carried_over.is_none() && lineage.takeover.is_none() && lineage.former_names.is_empty() {
        return Ok(());
    }
    let outbox = OutboxEvidence { carried_over, ..OutboxEvidence::of_lane(context) };
    let ledger = read_ledger(factory, &owner, &outbox, false).await?;
    let Some(ledger) = ledger.filter(|ledger| !ledger.is_partial || carried_over.is_some()) else { return Ok(()) };
    if let Some(FormerName { name, is_reused: false }) = &ledger.former_name {
        factory.rename_ledger(&LedgerSelector { destination: name.clone(), ..owner }, &context.destination).await?;
    }
    carry_out(context, decide(&outbox, &ledger, None)).await.map(drop)
}

/// Describes what the destination of an idle lane has lost, if anything. The next connection decides whether the lane stops.
pub(crate) async fn recheck(factory: &dyn SinkFactory, context: &SinkContext) -> Result<Option<String>, Unavailable> {
    // The outbox is read first, because the ledger is written first.
    let record = out_of_order::read(context).await?;
    let outbox = OutboxEvidence { out_of_order: Some(&record), ..OutboxEvidence::of_lane(context) };
    let has_confirmed = Seq(context.confirmed) > Seq::ZERO;
    if (has_confirmed || !record.is_empty())
        && let Some(ledger) = read_ledger(factory, &context.ledger_of(), &outbox, false).await?
    {
        if ledger.former_name.is_some() {
            return Ok(Some("the destination's ledger is under an earlier name".to_owned()));
        }
        return Ok(decide(&outbox, &ledger, None).conflicts().iter().find_map(LedgerConflict::describe_loss));
    }
    if !has_confirmed && !factory.is_exclusive() {
        return Ok(None);
    }
    Ok(factory.recheck(context).await?.map(|loss| loss.message))
}
