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
        /// The events that the lane has applied. Empty for a [`VerdictScope::Destination`].
        progress: Box<LedgerProgress>,
    },
}

impl RecoveryVerdict {
    /// All conflicts; empty if delivery may continue.
    #[must_use]
    pub fn conflicts(self) -> Vec<LedgerConflict> {
        match self {
            Self::Stop(first, others) => [vec![first], others].concat(),
            Self::Continue { .. } => Vec::new(),
        }
    }
}

/// Compares the outbox's records with the destination's ledger, and returns whether delivery may continue. `log` must
/// have the events that the ledger names; without it, the checks against the log are skipped.
///
/// Each adoption of a copied or restored outbox begins an epoch, which has its own ledger rows.
#[must_use]
pub fn decide(outbox: &OutboxEvidence<'_>, ledger: &Ledger, log: Option<&LogEvidence>) -> RecoveryVerdict {
    if has_foreign_rows(outbox, ledger) {
        let other_conflicts = Vec::new();
        return RecoveryVerdict::Stop(LedgerConflict::ForeignRows, other_conflicts);
    }

    let mut conflicts = Vec::new();
    let mut losses = Vec::new();
    if let Some(carryover) = outbox.carried_over {
        conflicts = check_earlier_epoch(outbox, ledger, carryover);

        // A copy of the outbox may deliver to a new database. That is ruled out if the destination was already stopped
        // for lost data, or has any trace of an earlier epoch.
        let has_earlier_deliveries = ledger.is_known;
        let is_same_database = carryover.was_stopped
            || has_earlier_deliveries
            || ledger.rows.iter().any(|row| row.epoch <= carryover.epoch);
        if !conflicts.is_empty() && !is_same_database {
            conflicts.clear();
            losses.push(LossReport::LostSettled);
        }
    }

    // Epochs that began with an adoption which this outbox does not know may have applied its events up to `shared`.
    let (settled_seq, lane) = outbox.slowest_lane();
    let unknown_epochs = outbox.lineage.unknown_epochs(outbox.epoch, &ledger.adoptions_since(outbox.epoch));
    if let Some(epochs) = unknown_epochs.filter(|epochs| epochs.shared > settled_seq) {
        let reason = stop_reason_for_adoption(outbox, ledger, epochs);
        let conflict = LedgerConflict::UnknownAdoption { lane, epoch: epochs.last, reason };
        // Another copy has written this epoch's rows, so the checks below do not apply to them.
        if reason == StopReason::EpochInUse && conflicts.is_empty() {
            let other_conflicts = Vec::new();
            return RecoveryVerdict::Stop(conflict, other_conflicts);
        }
        conflicts.push(conflict);
    }

    conflicts.extend(check_lane_count(outbox, ledger));
    conflicts.extend(find_lost_watermarks(&outbox.confirmed, &ledger.rows_in_epoch(outbox.epoch)));
    conflicts.extend(ledger.rows_in_epoch(outbox.epoch).filter_map(|row| check_fencing_token(outbox, row)));
    conflicts.extend(check_generation(outbox, ledger));
    if let Some(log) = log {
        conflicts.extend(rows_in_scope(outbox, ledger).flat_map(|row| compare_with_log(outbox, row, log)));
        conflicts.extend(check_unknown_progress(outbox, ledger, log));
        conflicts.extend(check_forgotten_events(outbox, ledger));
    }
    conflicts.extend(check_lost_retries(outbox, ledger));

    if !conflicts.is_empty() {
        let first_conflict = conflicts.remove(0);
        return RecoveryVerdict::Stop(first_conflict, conflicts);
    }

    let VerdictScope::Lane(lane) = &outbox.scope else {
        return RecoveryVerdict::Continue { losses, progress: Box::default() };
    };
    let mut progress = LedgerProgress::new(outbox, lane, ledger);
    if let Some(log) = log {
        losses.extend(find_unrecorded_loss(outbox, ledger).map(LossReport::Lost));
        // The lane must also know which events other epochs, or a copy of the outbox, may have applied.
        let mut inherited = earlier::find_inherited_events(outbox, lane, ledger, log);
        inherited.add_shared_with_copy(unknown_epochs.map_or(0, |epochs| epochs.shared), log.read_at);
        progress.inherit(outbox, ledger, inherited, log.cursor);
    }
    RecoveryVerdict::Continue { losses, progress: Box::new(progress) }
}

/// The positions and ledger hashes of the events that [`decide`] compares with the log. Each list needs to be read from
/// the log only until one hash matches.
pub(super) fn events_to_compare<'l>(outbox: &OutboxEvidence<'_>, ledger: &'l Ledger) -> Vec<Vec<(i64, &'l str)>> {
    let rows = rows_in_scope(outbox, ledger);
    let VerdictScope::Lane(lane) = &outbox.scope else {
        return rows.flat_map(LaneLedgerRow::event_hashes).map(|event| vec![event]).collect();
    };

    // A lane checks only the last events applied: the newest one out of log order, and those at the watermarks.
    let newest_retry = rows.clone().filter_map(|row| row.retried_events.last()).max_by_key(|event| event.seq);
    // The watermark of an earlier lane assignment makes the lane skip events only if it is beyond the settled ones.
    let relevant_rows = rows.filter(|row| lane.owns_row(row) || row.mark.seq > lane.settled);
    let watermark_events = relevant_rows.filter_map(LaneLedgerRow::watermark_event);
    let current_epoch_events = watermark_events.chain(newest_retry.map(|event| (event.seq, &*event.hash)));

    current_epoch_events.map(|event| vec![event]).chain(earlier::events_to_compare(outbox, lane, ledger)).collect()
}

/// The ledger rows of this epoch whose events must match the log, with the newest lane assignment first.
pub(super) fn rows_in_scope<'l>(
    outbox: &OutboxEvidence<'_>,
    ledger: &'l Ledger,
) -> std::vec::IntoIter<&'l LaneLedgerRow> {
    let is_in_scope = |row: &&LaneLedgerRow| match &outbox.scope {
        VerdictScope::Lane(lane) => lane.owns_row(row) || lane.valid_former_assignment(row.generation).is_some(),
        VerdictScope::Destination { .. } => true,
    };

    let mut rows: Vec<&LaneLedgerRow> = ledger.rows_in_epoch(outbox.epoch).filter(is_in_scope).collect();
    rows.sort_by_key(|row| -row.generation);
    rows.into_iter()
}

/// Classifies an adoption that the ledger records and the outbox does not know: it preceded the outbox's own
/// (`EpochInUse`), was this outbox's before a restore or failover (`OutboxBehind`), or was a later copy's.
fn stop_reason_for_adoption(outbox: &OutboxEvidence<'_>, ledger: &Ledger, unknown_epochs: UnknownEpochs) -> StopReason {
    let lineage = outbox.lineage;
    let mut signatures = ledger.rows_in_epoch(outbox.epoch).filter_map(|row| row.signature);
    let ledger_has_own_adoption = signatures.any(|signature| lineage.knows(&signature));
    let is_own_adoption_later = lineage.ends.last().is_some_and(|epoch_end| epoch_end.at.0 > unknown_epochs.adopted_at);
    if !ledger_has_own_adoption && is_own_adoption_later {
        return StopReason::EpochInUse;
    }

    // A term is the outbox's time on one running server, numbered by the second in which it began. A server whose term
    // predates the adoption is a former primary, and the adoption was its successor's. A file has no failover.
    let adopted_at_secs = unknown_epochs.adopted_at / 1_000;
    let is_term_after_adoption =
        matches!(outbox.scope, VerdictScope::Lane(lane) if term_of(lane.token) >= adopted_at_secs);
    let is_file = lineage.is_local;
    let was_copy_adopted = !unknown_epochs.is_same_branch;
    let was_own_adoption = !was_copy_adopted && (is_file || is_term_after_adoption);
    if was_own_adoption { StopReason::OutboxBehind } else { StopReason::LaterCopy }
}

/// Whether the ledger's rows belong to another destination, which had this name before a rename took it over.
fn has_foreign_rows(outbox: &OutboxEvidence<'_>, ledger: &Ledger) -> bool {
    let is_complete_under_current_name = !ledger.is_partial && ledger.former_name.is_none();
    let Some(takeover) = outbox.lineage.takeover.as_ref().filter(|_| is_complete_under_current_name) else {
        return false;
    };

    // Rows from before the takeover are this destination's only if they match the watermarks that it had then.
    let newest_generation = ledger.rows.iter().map(|row| row.generation).max();
    let predates_takeover = newest_generation.is_some_and(|generation| generation < takeover.generation);
    let own_watermarks_at_takeover = &takeover.rows;
    predates_takeover && ledger.watermarks() != *own_watermarks_at_takeover
}

/// Returns a conflict for each lane whose ledger position is missing or lower than the one that the destination has
/// confirmed, lowest first. If a lane has several `rows`, the first one counts.
fn find_lost_watermarks<'l>(
    confirmed_watermarks: &[(u32, i64, Seq)],
    rows: &(impl Iterator<Item = &'l LaneLedgerRow> + Clone),
) -> Vec<LedgerConflict> {
    let lanes = confirmed_watermarks.iter().map(|&(lane, generation, confirmed_seq)| {
        let row = rows.clone().find(|row| (row.lane, row.generation) == (lane, generation));
        let ledger_seq = row.map(|row| Seq(row.mark.seq));
        (LostLane { generation, lane, remembered: ledger_seq }, confirmed_seq)
    });

    let mut lost_lanes: Vec<_> =
        lanes.filter(|(lane, confirmed_seq)| lane.remembered.unwrap_or_default() < *confirmed_seq).collect();
    lost_lanes.sort_by_key(|(lane, _)| lane.remembered);
    lost_lanes.into_iter().map(|(lane, confirmed)| LedgerConflict::LostWatermark { lane, confirmed }).collect()
}

/// Returns a conflict for each watermark that the destination confirmed in an earlier epoch and has lost since.
fn check_earlier_epoch(
    outbox: &OutboxEvidence<'_>,
    ledger: &Ledger,
    carryover: &EpochCarryover,
) -> Vec<LedgerConflict> {
    // No lane writes a row in a new epoch before the earlier one has passed this check.
    let was_checked = ledger.rows.iter().any(|row| (carryover.epoch + 1..=outbox.epoch).contains(&row.epoch));
    if was_checked {
        return Vec::new();
    }

    // A row of a still older epoch counts too, unless it is beyond that epoch's last position: later epochs gave those
    // positions to other events.
    let is_within_its_epoch =
        |row: &LaneLedgerRow| outbox.lineage.end_of(row.epoch).is_some_and(|end| row.mark.seq <= end.head);
    let is_comparable = |row: &&LaneLedgerRow| {
        row.epoch == carryover.epoch || (row.epoch < carryover.epoch && is_within_its_epoch(row))
    };
    let rows_newest_first = ledger.rows.iter().rev().filter(is_comparable);
    find_lost_watermarks(&carryover.confirmed(), &rows_newest_first)
}

/// Returns a conflict if the ledger lacks a transaction out of log order that the outbox has recorded. Each such
/// transaction has a stamp, which grows per lane.
fn check_lost_retries(outbox: &OutboxEvidence<'_>, ledger: &Ledger) -> Option<LedgerConflict> {
    // `is_partial` marks the ledger of a destination that keeps no stamps.
    let outbox_record = outbox.out_of_order.filter(|_| !ledger.is_partial)?;
    let is_in_scope = |stamp: &LedgerStamp| match &outbox.scope {
        // The other lanes may have moved since the ledger was read.
        VerdictScope::Lane(lane) => {
            (stamp.epoch, stamp.generation) != (outbox.epoch, lane.generation) || stamp.lane == lane.index
        }
        VerdictScope::Destination { .. } => true,
    };

    let mut stamps_behind_outbox = outbox_record.behind(outbox.epoch, &ledger.stamps());
    stamps_behind_outbox.find(is_in_scope).map(|stamp| LedgerConflict::LostRetries { lane: stamp.lane })
}

/// The position up to which the destination may lack events although no check finds a conflict: the end of the last
/// epoch that is affected.
fn find_unrecorded_loss(outbox: &OutboxEvidence<'_>, ledger: &Ledger) -> Option<Seq> {
    let lineage = outbox.lineage;
    let epoch_ends = &lineage.ends;

    // The ledger records an operator's recovery from data loss, but the outbox was restored to before it, and cannot
    // know which events the destination got back.
    let ledger_recoveries = ledger.rows.iter().flat_map(|row| &row.recovery_times);
    let unknown_recoveries = ledger_recoveries.filter(|recovered_at| !lineage.recoveries.contains(recovered_at));
    let ends_after_recoveries =
        unknown_recoveries.filter_map(|recovered_at| epoch_ends.iter().find(|end| end.at.0 >= *recovered_at));

    // Or the destination is a new database. The watermarks carried over from an earlier epoch usually show that, but
    // there are none if that epoch applied events only out of log order.
    let is_new_database = lineage.carried_over.is_none()
        && ledger.rows.iter().all(|row| row.epoch >= outbox.epoch)
        && outbox.out_of_order.is_some_and(|record| record.has_epoch_before(outbox.epoch));
    let end_before_new_database = epoch_ends.last().filter(|_| is_new_database);

    ends_after_recoveries.chain(end_before_new_database).map(|end| Seq(end.head)).max()
}

/// Returns a conflict if the ledger has another number of lanes for the current lane assignment. Recreated cursors can
/// cause that.
fn check_lane_count(outbox: &OutboxEvidence<'_>, ledger: &Ledger) -> Option<LedgerConflict> {
    let VerdictScope::Lane(lane) = &outbox.scope else { return None };

    let current_rows = ledger.rows_in_epoch(outbox.epoch).filter(|row| row.generation == lane.generation);
    let other_count = current_rows.filter_map(|row| row.lane_count).find(|count| *count != lane.count);
    other_count.map(|lanes| LedgerConflict::OtherLanes { lanes })
}

/// Returns a conflict if the ledger has a newer lane assignment than the lane.
fn check_generation(outbox: &OutboxEvidence<'_>, ledger: &Ledger) -> Option<LedgerConflict> {
    let VerdictScope::Lane(lane) = &outbox.scope else { return None };

    let newest_generation = ledger.rows_in_epoch(outbox.epoch).next_back()?.generation;
    (newest_generation > lane.generation).then_some(LedgerConflict::NewerLanes { generation: newest_generation })
}

/// Returns a conflict if the ledger `row` has a newer fencing token than the outbox.
fn check_fencing_token(outbox: &OutboxEvidence<'_>, row: &LaneLedgerRow) -> Option<LedgerConflict> {
    let outbox_token = match &outbox.scope {
        VerdictScope::Lane(lane) => lane.owns_row(row).then_some(lane.token)?,
        VerdictScope::Destination { history, .. } => {
            let is_invalidated_by_rewind = history.forgotten_splits().contains(&row.generation);
            if is_invalidated_by_rewind {
                return None;
            }

            // Any current lane may have written its token to a row of an earlier lane assignment (`generation`), so the
            // highest one counts.
            let current_lanes = history.tokens().into_iter();
            let possible_holders =
                current_lanes.filter(|&(lane, _, generation)| generation != row.generation || lane == row.lane);
            possible_holders.map(|(_, token, _)| token).max()?
        }
    };

    let conflict = LedgerConflict::NewerToken { lane: row.lane, remote: row.mark.token, here: outbox_token };
    (row.mark.token > outbox_token).then_some(conflict)
}

/// Returns conflicts if the ledger `row` has applied events that are beyond the log's end, or differ from the log's.
fn compare_with_log(outbox: &OutboxEvidence<'_>, row: &LaneLedgerRow, log: &LogEvidence) -> Vec<LedgerConflict> {
    let lane = row.lane;
    let last_applied_seq = row.mark.seq.max(row.last_retried_seq());
    let mut conflicts = Vec::new();

    // If the log's head is unknown, a missing event counts as pruned only if it is settled.
    let (settled_seq, _) = outbox.slowest_lane();
    let head = log.head.or_else(|| log.lacks_event(last_applied_seq).then_some(settled_seq)).unwrap_or(i64::MAX);
    if last_applied_seq > head {
        conflicts.push(LedgerConflict::LogBehind { lane, applied: last_applied_seq, head });
    }

    let mismatches = row.event_hashes().filter(|(seq, hash)| log.hash_matches(*seq, hash) == Some(false));
    conflicts.extend(mismatches.map(|(seq, _)| LedgerConflict::AnotherEvent { lane, seq }));

    // A fork (a failover or a clone) may have given the watermark's position to another event. Once that is pruned, no
    // hash can be compared, so the watermark is trusted only if the outbox has recorded it as confirmed.
    let watermark = row.mark.watermark();
    let is_current_row = match &outbox.scope {
        VerdictScope::Lane(lane) => lane.owns_row(row),
        VerdictScope::Destination { history, .. } => {
            history.tokens().iter().any(|&(_, _, generation)| generation == row.generation)
        }
    };
    let is_confirmed = outbox.confirmed.iter().any(|&(confirmed_lane, generation, confirmed_seq)| {
        (confirmed_lane, generation) == (lane, row.generation) && confirmed_seq.0 >= watermark
    });
    let fork = outbox.lineage.fork(outbox.epoch, row.gaps.term());
    let may_be_reused = log.may_be_forked || fork.is_some_and(|fork| fork.head < watermark);
    let is_pruned = (1..=head).contains(&watermark) && log.lacks_event(watermark);
    if is_current_row && !is_confirmed && may_be_reused && is_pruned {
        conflicts.push(LedgerConflict::AnotherEvent { lane, seq: watermark });
    }

    conflicts
}

/// Returns a conflict if the ledger has deleted its entries beyond the lane's settled position, unless the outbox
/// allowed that. It may have, because a replay in order or a new filter makes settled events pending again.
fn check_forgotten_events(outbox: &OutboxEvidence<'_>, ledger: &Ledger) -> Option<LedgerConflict> {
    let VerdictScope::Lane(lane) = &outbox.scope else { return None };
    let row = ledger.row(outbox.epoch, lane.generation, lane.index)?;

    let was_deletion_allowed = match outbox.horizon {
        Some(horizon) => {
            let deletable_up_to = horizon.forgettable.lane;
            row.forgotten_up_to <= deletable_up_to
        }
        // Earlier releases stored no horizon. Their outbox is up to date if it knows the row's last transaction out of
        // log order.
        None => outbox.out_of_order.is_some_and(|record| record.has(&row.stamp())),
    };
    let is_conflict = row.forgotten_up_to > lane.settled && !was_deletion_allowed;
    is_conflict.then_some(LedgerConflict::Forgotten { seq: row.forgotten_up_to })
}

/// The ledger rows that are ahead of the outbox and do not show which events they applied. Each comes with the
/// watermark that the outbox has recorded as confirmed.
pub(super) fn rows_with_unknown_progress<'l>(
    outbox: &OutboxEvidence<'_>,
    lane: &LeasedLane<'_>,
    ledger: &'l Ledger,
) -> Vec<(&'l LaneLedgerRow, i64)> {
    let confirmed_seq_of = |row: &LaneLedgerRow| {
        let entry =
            outbox.confirmed.iter().find(|&&(index, generation, _)| (index, generation) == (row.lane, row.generation));
        entry.map_or(0, |(_, _, seq)| seq.0)
    };

    rows_in_scope(outbox, ledger)
        .map(|row| (row, confirmed_seq_of(row)))
        .filter(|(row, confirmed_seq)| {
            let outbox_seq = lane.settled.max(*confirmed_seq);
            !row.gaps.unknown_positions(outbox_seq, row.mark.watermark()).is_empty()
        })
        .collect()
}

/// Returns a conflict if a ledger row is ahead of the outbox, and neither side records which events it applied.
fn check_unknown_progress(outbox: &OutboxEvidence<'_>, ledger: &Ledger, log: &LogEvidence) -> Option<LedgerConflict> {
    let VerdictScope::Lane(lane) = &outbox.scope else { return None };

    // Version 0.1.1 records no gaps (positions passed without applying) in the ledger, so killing it leaves such rows
    // too. That is harmless while the outbox still has its own record of those events. It may have lost the record if
    // it has failed over, or if a watermark moved at a time when it knows of no lease.
    let has_moved_without_lease = |row: &LaneLedgerRow| {
        row.mark.watermark() > 0 && outbox.lineage.idle_before_upgrade.contains(&row.mark.updated_at)
    };
    let has_lost_history =
        outbox.lineage.failed_over_in(outbox.epoch) || rows_in_scope(outbox, ledger).any(has_moved_without_lease);
    let cursor = log.cursor.unwrap_or_default();

    rows_with_unknown_progress(outbox, lane, ledger).into_iter().find_map(|(row, confirmed_seq)| {
        let watermark = row.mark.watermark();
        // An intact outbox vouches for the positions that it has already accepted as applied, and for those after the
        // recorded gaps, which only version 0.1.1 can have reached.
        let accepted_seq = if has_lost_history { 0 } else { row.gaps.accepted_up_to(cursor) };
        let check_after = confirmed_seq.max(lane.settled).max(accepted_seq);
        let check_up_to = if has_lost_history { watermark } else { row.gaps.recorded_up_to() };
        let unknown_positions = row.gaps.unknown_positions(check_after, check_up_to);
        let (_, last_unknown_seq) = unknown_positions.as_slice().last()?;

        // A cursor past the unknown positions normally proves nothing about the lane's own row: it passes blocked
        // events even while the lane is stopped. It counts once an operator accepts the loss, which resets
        // `confirmed_seq`.
        let trusts_cursor = !lane.owns_row(row) || confirmed_seq == 0;
        (!trusts_cursor || cursor < *last_unknown_seq).then_some(LedgerConflict::UnknownProgress { watermark })
    })
}
