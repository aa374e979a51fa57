//! Carries out a [`RecoveryVerdict`] for a lane.
//!
//! Invariant: a stop is recorded in the outbox, so that the command which ends it knows what to do.

use std::sync::Arc;

use litepost_core::{Seq, Unavailable};
use litepost_store::horizon::LaneHorizon;
use litepost_store::lineage::FormerName;
use litepost_store::loss::LossReport;
use litepost_store::{LaneError, clock};

use super::cleanup::LedgerCleanup;
use super::conflict::{LedgerConflict, describe_ledger};
use super::decide::{RecoveryVerdict, decide};
use super::gather::{peek_log, read_horizon, read_ledger};
use super::ledger::Ledger;
use super::outbox::OutboxEvidence;
use super::progress::LedgerProgress;
use crate::sink::{LedgerSelector, PossiblyAppliedEvents, SinkContext, SinkFactory};
use crate::{loss, out_of_order};

/// Records in the outbox that the ledger conflicts with it, and returns the error that stops the lane.
#[must_use]
pub fn refuse(context: &SinkContext, conflict: &LedgerConflict) -> Unavailable {
    if conflict.is_loss() {
        loss::report_without_waiting(context, LossReport::Stopped);
    }
    // The next `litepost adopt` must begin a later epoch than the one that the ledger contradicts.
    if let Some(epoch) = conflict.disputed_epoch(context.epoch) {
        context.record_dispute(epoch);
    }
    conflict.error(context)
}

/// For a destination without a [`Ledger`]: records that its data from `epoch` contradicts the outbox, so that the next
/// adoption begins a later epoch. Returns the origin and epoch as text for the error message.
#[must_use]
pub fn dispute(context: &SinkContext, epoch: i64) -> String {
    context.record_dispute(epoch);
    describe_ledger(context, epoch)
}

/// Stops a lane whose ledger contradicts the outbox, as far as that shows without the log. Must precede any write to the ledger,
/// because a new row would hide a loss, and the lane's row may be that of a copy.
pub fn require_no_conflict(context: &SinkContext, ledger: &Ledger) -> Result<(), Unavailable> {
    let conflicts = decide(&OutboxEvidence::of_lane(context), ledger, None).conflicts();
    conflicts.first().map_or(Ok(()), |conflict| Err(refuse(context, conflict)))
}

/// Compares the ledger of a claimed lane with everything that the outbox knows, and fails on a conflict. Returns the
/// lane's progress, and the ledger entries that it may delete if it keeps records for `retention_ms`.
pub async fn admit(
    context: &SinkContext,
    ledger: &Ledger,
    retention_ms: i64,
) -> Result<(LedgerProgress, Option<LedgerCleanup>), Unavailable> {
    let mut outbox = OutboxEvidence::of_lane(context);
    if !context.log.is_available() {
        let log_evidence = None;
        let progress = apply_verdict(context, decide(&outbox, ledger, log_evidence)).await?;
        return Ok((progress, None));
    }

    let out_of_order_record = out_of_order::flush_and_read(context).await?;
    outbox.out_of_order = Some(&out_of_order_record);
    outbox.horizon = read_horizon(context).await?;
    let log = peek_log(context, &outbox, ledger).await?;
    let mut progress = apply_verdict(context, decide(&outbox, ledger, Some(&log))).await?;

    let inherited = &progress.inherited;
    let uncertain_events = inherited.has_unproven().then(|| Arc::clone(inherited) as Arc<dyn PossiblyAppliedEvents>);
    context.set_uncertain(uncertain_events);

    // After a recovery from data loss, or work that the outbox has no record of, the lane first commits an empty
    // transaction. Its timestamp lets the outbox recognise an older backup of the ledger.
    let ledger_transactions = std::mem::take(&mut progress.transactions);
    let recovery_stamp =
        out_of_order::record_missing_transactions(context, &out_of_order_record, ledger_transactions).await?;
    let unrecorded_work_stamp =
        progress.has_unrecorded_work.then(|| clock::wall().0.max(recovery_stamp.unwrap_or(0) + 1));
    progress.due_stamp = unrecorded_work_stamp.or(recovery_stamp);

    // The outbox must store how far the ledger may forget (the horizon) before anything is deleted.
    let cleanup = LedgerCleanup::plan(&outbox, ledger, clock::wall().0, retention_ms);
    let is_horizon_saved = outbox.horizon == Some(cleanup.horizon) || save_horizon(context, cleanup.horizon).await;
    Ok((progress, is_horizon_saved.then_some(cleanup)))
}

/// Stores how far the lane's ledger may forget events. Returns false if the outbox cannot be written; the lane then
/// delivers without deleting anything.
async fn save_horizon(context: &SinkContext, horizon: LaneHorizon) -> bool {
    let Some(writer) = &context.writer else { return false };

    let destination = Arc::clone(&context.destination);
    let lane = context.lane.index;
    writer.call(move |store| store.save_horizon(&destination, lane, &horizon)).await.is_ok()
}

/// Records the verdict's conflict or losses in the outbox. Returns the lane's progress, or the error to stop with.
async fn apply_verdict(context: &SinkContext, verdict: RecoveryVerdict) -> Result<LedgerProgress, Unavailable> {
    match verdict {
        RecoveryVerdict::Stop(conflict, _) => Err(refuse(context, &conflict)),
        RecoveryVerdict::Continue { losses, progress } => {
            for report in losses {
                loss::write_report(context, report).await?;
            }
            Ok(*progress)
        }
    }
}

/// Checks the ledger after the destination was renamed or the outbox began a new epoch. The destination's own check,
/// when it connects, covers neither case.
pub(crate) async fn check_before_connecting(
    factory: &dyn SinkFactory,
    context: &SinkContext,
) -> Result<(), Unavailable> {
    let lineage = &*context.lineage;
    let selector = context.ledger_of();
    // The positions confirmed in an earlier epoch matter only until the destination confirms one in this epoch.
    let carried_over = lineage.carried_over.as_ref().filter(|_| context.confirmed == 0);
    let took_over_used_name = lineage.takeover.is_some();
    let was_renamed = took_over_used_name || !lineage.former_names.is_empty();
    if carried_over.is_none() && !was_renamed {
        return Ok(());
    }

    let outbox = OutboxEvidence { carried_over, ..OutboxEvidence::of_lane(context) };
    let with_events = false;
    let Some(ledger) = read_ledger(factory, &selector, &outbox, with_events).await? else { return Ok(()) };

    // A ledger that was restored to before a rename is renamed again, unless another destination has used its name.
    if let Some(FormerName { name, is_reused: false }) = &ledger.former_name
        && let Some(access) = factory.ledger()
    {
        let former_selector = LedgerSelector { destination: name.clone(), ..selector };
        access.rename(&former_selector, &context.destination).await?;
    }

    let log_evidence = None;
    apply_verdict(context, decide(&outbox, &ledger, log_evidence)).await.map(drop)
}

/// Describes what the destination of an idle lane has lost, if anything. The next connection decides whether the lane stops.
pub(crate) async fn check_for_loss(
    factory: &dyn SinkFactory,
    context: &SinkContext,
) -> Result<Option<LaneError>, Unavailable> {
    // The outbox is read first, because the ledger is written first.
    let out_of_order_record = out_of_order::flush_and_read(context).await?;
    let outbox = OutboxEvidence { out_of_order: Some(&out_of_order_record), ..OutboxEvidence::of_lane(context) };
    let has_confirmed_position = Seq(context.confirmed) > Seq::ZERO;
    let has_applied_events = has_confirmed_position || !out_of_order_record.is_empty();

    let with_events = false;
    if has_applied_events && let Some(ledger) = read_ledger(factory, &context.ledger_of(), &outbox, with_events).await?
    {
        if ledger.former_name.is_some() {
            return Ok(Some(LaneError::new("the destination's ledger is under an earlier name")));
        }
        let log_evidence = None;
        let conflicts = decide(&outbox, &ledger, log_evidence).conflicts();
        return Ok(conflicts.iter().find_map(LedgerConflict::describe_loss).map(LaneError::new));
    }

    // Without a ledger, a destination checks itself if it has confirmed a position or, like a file, has only one user.
    if !has_confirmed_position && !factory.capabilities().is_exclusive {
        return Ok(None);
    }
    Ok(factory.recheck(context).await?.map(LaneError::from))
}
