//! Decides whether an outbox and a ledger agree.
//!
//! Invariant: it reads no clock, store or connection. A check whose evidence was not gathered finds nothing.

use litepost_core::{Seq, StopReason};
use litepost_store::ledger::EpochCarryover;
use litepost_store::lineage::{UnknownEpochs, term_of};
use litepost_store::loss::LossReport;
use litepost_store::operations::LostLane;
use litepost_store::out_of_order::LedgerStamp;

use super::conflict::LedgerConflict;
use super::earlier;
use super::ledger::{LaneLedgerRow, Ledger};
use super::outbox::{LeasedLane, LogEvidence, OutboxEvidence, VerdictScope};
use super::progress::LedgerProgress;

/// The result of [`decide`].
#[derive(Debug)]
pub enum RecoveryVerdict {
    /// Nothing may be delivered: the conflict that a lane reports, and any others.
    Stop(LedgerConflict, Vec<LedgerConflict>),
    /// Delivery may continue.
    Continue {
        /// Events that the destination may lack and will not get again. The outbox must record them first.
        losses: Vec<LossReport>,
        /// What the lane has applied. Empty for a [`VerdictScope::Destination`].
        progress: Box<LedgerProgress>,
    },
}

impl RecoveryVerdict {
    /// Empty if delivery may continue.
    #[must_use]
    pub fn conflicts(self) -> Vec<LedgerConflict> {
        match self {
            Self::Stop(first, others) => [vec![first], others].concat(),
            Self::Continue { .. } => Vec::new(),
        }
    }
}

/// Compares what the outbox and the destination know. `log` must have the events that the ledger names.
#[must_use]
pub fn decide(outbox: &OutboxEvidence<'_>, ledger: &Ledger, log: Option<&LogEvidence>) -> RecoveryVerdict {
    if has_foreign_rows(outbox, ledger) {
        return RecoveryVerdict::Stop(LedgerConflict::ForeignRows, Vec::new());
    }
    let (mut conflicts, mut losses) = (Vec::new(), Vec::new());
    if let Some(earlier) = outbox.carried_over {
        conflicts = lost_in_earlier_epoch(outbox, ledger, earlier);
        let is_known =
            earlier.was_stopped || ledger.is_known || ledger.rows.iter().any(|row| row.epoch <= earlier.epoch);
        // A copy of the outbox may deliver to a new database.
        if !conflicts.is_empty() && !is_known {
            conflicts.clear();
            losses.push(LossReport::LostSettled);
        }
    }
    let (settled, lane) = outbox.slowest_lane();
    let unknown = outbox.lineage.unknown_epochs(outbox.epoch, &ledger.adoptions_since(outbox.epoch));
    if let Some(unknown) = unknown.filter(|unknown| unknown.shared > settled) {
        let reason = reason_of(outbox, ledger, unknown);
        let conflict = LedgerConflict::UnknownAdoption { lane, epoch: unknown.last, reason };
        // The rows of this epoch are then the other copy's.
        if reason == StopReason::EpochInUse && conflicts.is_empty() {
            return RecoveryVerdict::Stop(conflict, Vec::new());
        }
        conflicts.push(conflict);
    }
    conflicts.extend(other_lanes(outbox, ledger));
    conflicts.extend(behind(&outbox.confirmed, &ledger.rows_in_epoch(outbox.epoch)));
    conflicts.extend(ledger.rows_in_epoch(outbox.epoch).filter_map(|row| newer_token(outbox, row)));
    conflicts.extend(newer_lanes(outbox, ledger));
    if let Some(log) = log {
        conflicts.extend(judged_rows(outbox, ledger).flat_map(|row| compare_with_log(outbox, row, log)));
        conflicts.extend(unknown_progress(outbox, ledger, log));
        conflicts.extend(forgotten(outbox, ledger));
    }
    conflicts.extend(lost_retries(outbox, ledger));
    if !conflicts.is_empty() {
        return RecoveryVerdict::Stop(conflicts.remove(0), conflicts);
    }
    let VerdictScope::Lane(lane) = &outbox.scope else {
        return RecoveryVerdict::Continue { losses, progress: Box::default() };
    };
    let mut progress = LedgerProgress::new(outbox, lane, ledger);
    if let Some(log) = log {
        losses.extend(unrecorded_loss(outbox, ledger).map(LossReport::Lost));
        let mut inherited = earlier::inherit(outbox, lane, ledger, log);
        inherited.add_shared_with_copy(unknown.map_or(0, |unknown| unknown.shared), log.read_at);
        progress.inherit(outbox, ledger, inherited, log.cursor);
    }
    RecoveryVerdict::Continue { losses, progress: Box::new(progress) }
}

/// The events of the log that [`decide`] needs. Of each list, it needs those up to the first that has its hash.
pub(super) fn comparisons<'l>(outbox: &OutboxEvidence<'_>, ledger: &'l Ledger) -> Vec<Vec<(i64, &'l str)>> {
    let rows = judged_rows(outbox, ledger);
    let VerdictScope::Lane(lane) = &outbox.scope else {
        return rows.flat_map(LaneLedgerRow::event_hashes).map(|event| vec![event]).collect();
    };
    let newest = rows.clone().filter_map(|row| row.retried_events.last()).max_by_key(|event| event.seq);
    // The mark of an earlier lane assignment decides what is skipped only where it is beyond the settled events.
    let marks =
        rows.filter(|row| lane.owns_row(row) || row.mark.seq > lane.settled).filter_map(LaneLedgerRow::watermark_event);
    let own = marks.chain(newest.map(|event| (event.seq, &*event.hash)));
    own.map(|event| vec![event]).chain(earlier::comparisons(outbox, lane, ledger)).collect()
}

/// The rows of this epoch whose events must be those of the log.
pub(super) fn judged_rows<'l>(
    outbox: &OutboxEvidence<'_>,
    ledger: &'l Ledger,
) -> std::vec::IntoIter<&'l LaneLedgerRow> {
    let is_judged = |row: &&LaneLedgerRow| match &outbox.scope {
        VerdictScope::Lane(lane) => lane.owns_row(row) || lane.valid_former_assignment(row.generation).is_some(),
        VerdictScope::Destination { .. } => true,
    };
    // The present lane assignment comes first.
    let mut rows: Vec<&LaneLedgerRow> = ledger.rows_in_epoch(outbox.epoch).filter(is_judged).collect();
    rows.sort_by_key(|row| -row.generation);
    rows.into_iter()
}

/// Determines which of two adoptions is the later one, and whether the unknown one was this outbox's own before it was restored.
fn reason_of(outbox: &OutboxEvidence<'_>, ledger: &Ledger, unknown: UnknownEpochs) -> StopReason {
    let lineage = outbox.lineage;
    let has_signed =
        ledger.rows_in_epoch(outbox.epoch).filter_map(|row| row.signature).any(|signature| lineage.knows(&signature));
    if !has_signed && lineage.ends.last().is_some_and(|own| own.at.0 > unknown.adopted_at) {
        return StopReason::EpochInUse;
    }
    // A term is numbered by the second in which it began. A server whose term is older than the adoption is a former primary.
    let is_successor =
        matches!(outbox.scope, VerdictScope::Lane(lane) if term_of(lane.token) >= unknown.adopted_at / 1_000);
    if unknown.is_same_branch && (lineage.is_local || is_successor) {
        StopReason::OutboxBehind
    } else {
        StopReason::LaterCopy
    }
}

/// Whether the rows are older than the destination's takeover of its name, and so another destination's.
fn has_foreign_rows(outbox: &OutboxEvidence<'_>, ledger: &Ledger) -> bool {
    let is_present_name = !ledger.is_partial && ledger.former_name.is_none();
    let Some(takeover) = outbox.lineage.takeover.as_ref().filter(|_| is_present_name) else { return false };
    let newest = ledger.rows.iter().map(|row| row.generation).max();
    newest.is_some_and(|generation| generation < takeover.generation) && ledger.watermarks() != takeover.rows
}

/// The watermarks that are behind what was confirmed, lowest first. A lane's first row among `rows` counts.
fn behind<'l>(
    confirmed: &[(u32, i64, Seq)],
    rows: &(impl Iterator<Item = &'l LaneLedgerRow> + Clone),
) -> Vec<LedgerConflict> {
    let remembered = |lane, generation| rows.clone().find(|row| (row.lane, row.generation) == (lane, generation));
    let lanes = confirmed.iter().map(|&(lane, generation, confirmed)| {
        (
            LostLane { generation, lane, remembered: remembered(lane, generation).map(|row| Seq(row.mark.seq)) },
            confirmed,
        )
    });
    let mut lost: Vec<_> = lanes.filter(|(lane, confirmed)| lane.remembered.unwrap_or_default() < *confirmed).collect();
    lost.sort_by_key(|(lane, _)| lane.remembered);
    lost.into_iter().map(|(lane, confirmed)| LedgerConflict::LostWatermark { lane, confirmed }).collect()
}

/// No lane writes a row in a new epoch before the earlier one has passed this check, so any such row shows that it has.
fn lost_in_earlier_epoch(
    outbox: &OutboxEvidence<'_>,
    ledger: &Ledger,
    earlier: &EpochCarryover,
) -> Vec<LedgerConflict> {
    if ledger.rows.iter().any(|row| (earlier.epoch + 1..=outbox.epoch).contains(&row.epoch)) {
        return Vec::new();
    }
    // Positions after the end of an epoch were used again.
    let is_shared = |row: &LaneLedgerRow| outbox.lineage.end_of(row.epoch).is_some_and(|end| row.mark.seq <= end.head);
    let rows = ledger.rows.iter().rev();
    behind(
        &earlier.confirmed(),
        &rows.filter(|row| row.epoch == earlier.epoch || (row.epoch < earlier.epoch && is_shared(row))),
    )
}

fn lost_retries(outbox: &OutboxEvidence<'_>, ledger: &Ledger) -> Option<LedgerConflict> {
    let record = outbox.out_of_order.filter(|_| !ledger.is_partial)?;
    let is_judged = |stamp: &LedgerStamp| match &outbox.scope {
        // The other lanes may have moved since the ledger was read.
        VerdictScope::Lane(lane) => {
            (stamp.epoch, stamp.generation) != (outbox.epoch, lane.generation) || stamp.lane == lane.index
        }
        VerdictScope::Destination { .. } => true,
    };
    record
        .behind(outbox.epoch, &ledger.stamps())
        .find(is_judged)
        .map(|stamp| LedgerConflict::LostRetries { lane: stamp.lane })
}

/// The position up to which events may be lost, although no stop will show that.
fn unrecorded_loss(outbox: &OutboxEvidence<'_>, ledger: &Ledger) -> Option<Seq> {
    let lineage = outbox.lineage;
    // An outbox that was restored to before a recovery cannot know which events the destination got back.
    let unknown = ledger.rows.iter().flat_map(|row| &row.recovery_times).filter(|at| !lineage.recoveries.contains(at));
    let after_recovery = unknown.filter_map(|at| lineage.ends.iter().find(|end| end.at.0 >= *at));
    // A new database is usually recognised by the carried-over watermarks. A destination that confirmed none has none.
    let is_new = lineage.carried_over.is_none()
        && ledger.rows.iter().all(|row| row.epoch >= outbox.epoch)
        && outbox.out_of_order.is_some_and(|record| record.has_epoch_before(outbox.epoch));
    after_recovery.chain(lineage.ends.last().filter(|_| is_new)).map(|end| Seq(end.head)).max()
}

/// Recreated cursors may have a different lane count than the ledger rows of their generation.
fn other_lanes(outbox: &OutboxEvidence<'_>, ledger: &Ledger) -> Option<LedgerConflict> {
    let VerdictScope::Lane(lane) = &outbox.scope else { return None };
    let mut counts = ledger
        .rows_in_epoch(outbox.epoch)
        .filter(|row| row.generation == lane.generation)
        .filter_map(|row| row.lane_count);
    counts.find(|lanes| *lanes != lane.count).map(|lanes| LedgerConflict::OtherLanes { lanes })
}

fn newer_lanes(outbox: &OutboxEvidence<'_>, ledger: &Ledger) -> Option<LedgerConflict> {
    let VerdictScope::Lane(lane) = &outbox.scope else { return None };
    let generation = ledger.rows_in_epoch(outbox.epoch).next_back()?.generation;
    (generation > lane.generation).then_some(LedgerConflict::NewerLanes { generation })
}

fn newer_token(outbox: &OutboxEvidence<'_>, row: &LaneLedgerRow) -> Option<LedgerConflict> {
    let here = match &outbox.scope {
        VerdictScope::Lane(lane) => lane.owns_row(row).then_some(lane.token)?,
        VerdictScope::Destination { history, .. } if history.forgotten_splits().contains(&row.generation) => {
            return None;
        }
        VerdictScope::Destination { history, .. } => {
            // The rows of earlier lane assignments are held by whichever present lane came last.
            let holders = history.tokens().into_iter();
            holders
                .filter(|&(lane, _, generation)| generation != row.generation || lane == row.lane)
                .map(|lane| lane.1)
                .max()?
        }
    };
    (row.mark.token > here).then_some(LedgerConflict::NewerToken { lane: row.lane, remote: row.mark.token, here })
}

fn compare_with_log(outbox: &OutboxEvidence<'_>, row: &LaneLedgerRow, log: &LogEvidence) -> Vec<LedgerConflict> {
    let (lane, applied, mut conflicts) = (row.lane, row.mark.seq.max(row.last_retried_seq()), Vec::new());
    // Without the head, only a settled event is known to be pruned.
    let head = log.head.or_else(|| log.lacks_event(applied).then(|| outbox.slowest_lane().0)).unwrap_or(i64::MAX);
    if applied > head {
        conflicts.push(LedgerConflict::LogBehind { lane, applied, head });
    }
    let changed = row.event_hashes().filter(|(seq, hash)| log.hash_matches(*seq, hash) == Some(false));
    conflicts.extend(changed.map(|(seq, _)| LedgerConflict::AnotherEvent { lane, seq }));

    // A failover may have given the watermark's position to another event, which is pruned by now.
    let seq = row.mark.watermark();
    let is_present = match &outbox.scope {
        VerdictScope::Lane(lane) => lane.owns_row(row),
        VerdictScope::Destination { history, .. } => history.tokens().iter().any(|lane| lane.2 == row.generation),
    };
    let is_confirmed = outbox.confirmed.iter().any(|of| (of.0, of.1) == (lane, row.generation) && of.2.0 >= seq);
    let fork = outbox.lineage.fork(outbox.epoch, row.gaps.term());
    let is_forked = log.may_be_forked || fork.is_some_and(|fork| fork.head < seq);
    if is_present && !is_confirmed && is_forked && (1..=head).contains(&seq) && log.lacks_event(seq) {
        conflicts.push(LedgerConflict::AnotherEvent { lane, seq });
    }
    conflicts
}

/// An event can be pending below the outbox's own horizon, because a replay in order or a new filter has made it so.
fn forgotten(outbox: &OutboxEvidence<'_>, ledger: &Ledger) -> Option<LedgerConflict> {
    let VerdictScope::Lane(lane) = &outbox.scope else { return None };
    let row = ledger.row(outbox.epoch, lane.generation, lane.index)?;
    let is_allowed = match outbox.horizon {
        Some(horizon) => row.forgotten_up_to <= horizon.forgettable.lane,
        // Earlier releases stored none. Their outbox is not behind if it knows the last transaction out of log order.
        None => outbox.out_of_order.is_some_and(|record| record.has(&row.stamp())),
    };
    (row.forgotten_up_to > lane.settled && !is_allowed)
        .then_some(LedgerConflict::Forgotten { seq: row.forgotten_up_to })
}

/// The judged rows that are ahead of the outbox and do not show which events they applied, each with its confirmed watermark.
pub(super) fn rows_with_unknown_progress<'l>(
    outbox: &OutboxEvidence<'_>,
    lane: &LeasedLane<'_>,
    ledger: &'l Ledger,
) -> Vec<(&'l LaneLedgerRow, i64)> {
    let confirmed = |row: &LaneLedgerRow| outbox.confirmed.iter().find(|of| (of.0, of.1) == (row.lane, row.generation));
    let rows = judged_rows(outbox, ledger).map(|row| (row, confirmed(row).map_or(0, |of| of.2.0)));
    rows.filter(|(row, confirmed)| {
        !row.gaps.unknown_positions(lane.settled.max(*confirmed), row.mark.watermark()).is_empty()
    })
    .collect()
}

/// A relay of version 0.1.1 that was killed leaves such rows too. Its outbox has saved every event that it passed, so the others
/// were applied. A failover, or a watermark that moved while no lease was held, shows a loss of those records.
fn unknown_progress(outbox: &OutboxEvidence<'_>, ledger: &Ledger, log: &LogEvidence) -> Option<LedgerConflict> {
    let VerdictScope::Lane(lane) = &outbox.scope else { return None };
    let is_idle_write = |row: &LaneLedgerRow| {
        row.mark.watermark() > 0 && outbox.lineage.idle_before_upgrade.contains(&row.mark.updated_at)
    };
    let has_lost_history =
        outbox.lineage.failed_over_in(outbox.epoch) || judged_rows(outbox, ledger).any(is_idle_write);
    let cursor = log.cursor.unwrap_or_default();
    rows_with_unknown_progress(outbox, lane, ledger).into_iter().find_map(|(row, confirmed)| {
        let watermark = row.mark.watermark();
        let (accepted, last) = if has_lost_history {
            (0, watermark)
        } else {
            (row.gaps.accepted_up_to(cursor), row.gaps.recorded_up_to())
        };
        let unknown = row.gaps.unknown_positions(confirmed.max(lane.settled).max(accepted), last);
        // An accepted loss resets `confirmed`. Otherwise the cursor must not count: it passes blocked events during the stop.
        let trusts_cursor = !lane.owns_row(row) || confirmed == 0;
        let (_, last_unknown) = unknown.as_slice().last()?;
        (!trusts_cursor || cursor < *last_unknown).then_some(LedgerConflict::UnknownProgress { watermark })
    })
}
