//! Finds what a restored destination lacks, and the positions from which its lanes continue.
//!
//! Invariant: no event is read again that only a row of an earlier epoch would keep from being applied twice. Such a row may have
//! lost its gaps, and then proves nothing to a lane that connects.

use std::collections::BTreeSet;

use litepost_core::Seq;
use litepost_store::ledger::LaneHistory;
use litepost_store::lineage::OutboxLineage;
use litepost_store::operations::{DestinationLoss, LostLane};
use litepost_store::out_of_order::LedgerStamp;

use super::conflict::LedgerConflict;
use super::decide::decide;
use super::ledger::{LaneLedgerRow, Ledger};
use super::outbox::{LogEvidence, OutboxEvidence, VerdictScope};

/// Determines the events that `rewind --lost` must apply again at a restored destination; `None` if the ledger is too
/// old to show that. `log` must have each ledger row's watermark: the last event that it has applied in order.
#[must_use]
pub fn lost(outbox: &OutboxEvidence<'_>, ledger: &Ledger, log: &LogEvidence) -> Option<DestinationLoss> {
    let VerdictScope::Destination { history, .. } = outbox.scope else { return None };

    let without_log_checks = None;
    let mut lost_lanes: Vec<LostLane> = Vec::new();
    for conflict in decide(outbox, ledger, without_log_checks).conflicts() {
        match conflict {
            LedgerConflict::ForeignRows => return None,
            LedgerConflict::LostWatermark { lane, .. } => lost_lanes.push(lane),
            _ => {}
        }
    }

    let earlier_rows = latest_rows_from_earlier_epochs(outbox.epoch, ledger);
    let valid_generations = history.splits_that_count();
    let has_ledger_row = |lane: &LostLane| lane.remembered.is_some();
    // An adoption forgets the lane assignments that have no pending events.
    let is_assignment_forgotten =
        lost_lanes.iter().any(|lane| has_ledger_row(lane) && !valid_generations.contains(&lane.generation));
    let needs_common_seq =
        !lost_lanes.is_empty() && (!earlier_rows.is_empty() || !lost_lanes.iter().all(has_ledger_row));
    let may_apply_twice = !lost_lanes.is_empty() && is_older_row_ahead(outbox, ledger, &earlier_rows);

    // Up to `common_seq`, the destination has the events that any lane delivered in order.
    let (resume_rows, common_seq) = find_resume_rows(outbox.epoch, ledger, &earlier_rows, history);
    let common_seq =
        common_seq.filter(|_| earlier_rows.iter().all(|row| watermark_matches_log(row, outbox.lineage, log)));
    if is_assignment_forgotten || may_apply_twice || (needs_common_seq && common_seq.is_none()) {
        return None;
    }

    let watermarks = resume_rows.iter().map(|row| (row.generation, row.lane, Seq(row.mark.seq))).collect();

    // A stamp numbers a row's transactions out of log order, and so shows which of them the destination has kept. A
    // partial ledger has none.
    let mut stamps = if ledger.is_partial { Vec::new() } else { ledger.stamps() };
    let outbox_record = outbox.out_of_order.filter(|_| !ledger.is_partial);
    let kept_stamps = outbox_record.map_or_default(|record| record.compare(outbox.epoch, &stamps));
    let loss = DestinationLoss { lanes: lost_lanes, marks: watermarks, all_up_to: common_seq.unwrap_or_default() }
        .with_stamps(&kept_stamps);
    if loss.is_empty() {
        return Some(loss);
    }

    // An unstamped row, from version 0.1.1, may also lack events that the outbox never recorded.
    let newest_assignment = stamps.iter().map(|stamp| (stamp.epoch, stamp.generation)).max();
    stamps.retain(|stamp| {
        stamp.at == LedgerStamp::UNSTAMPED && Some((stamp.epoch, stamp.generation)) == newest_assignment
    });

    // Rows under an earlier name that another destination has had too may be that one's.
    let is_own_ledger = ledger.former_name.as_ref().is_none_or(|name| !name.is_reused);
    is_own_ledger.then(|| loss.with_stamps(&stamps))
}

/// The latest row of each lane in the ledger's newest lane assignment, unless that row is of the current `epoch`.
/// Rows of later epochs are ignored.
fn latest_rows_from_earlier_epochs(epoch: i64, ledger: &Ledger) -> Vec<&LaneLedgerRow> {
    let newest_generation = ledger.rows.iter().rfind(|row| row.epoch <= epoch).map(|row| row.generation);
    let rows_newest_first =
        ledger.rows.iter().rev().filter(|row| row.epoch <= epoch && Some(row.generation) == newest_generation);

    let mut seen_lanes = BTreeSet::new();
    let latest_rows = rows_newest_first.filter(|row| seen_lanes.insert(row.lane));
    latest_rows.filter(|row| row.epoch < epoch).collect()
}

/// Whether a row of an earlier epoch has applied events beyond the row that took its place. `earlier_rows` stand in for
/// the lanes that have no row in the current epoch.
fn is_older_row_ahead(outbox: &OutboxEvidence<'_>, ledger: &Ledger, earlier_rows: &[&LaneLedgerRow]) -> bool {
    let newest_generation = ledger.rows_in_epoch(outbox.epoch).next_back().map(|row| row.generation);
    let current_rows = ledger.rows_in_epoch(outbox.epoch).filter(|row| Some(row.generation) == newest_generation);

    let has_applied_in_order = |row: &LaneLedgerRow| row.mark.watermark() > 0;
    let old_rows = ledger.rows.iter().filter(|row| row.epoch < outbox.epoch && has_applied_in_order(row));
    let old_watermarks = old_rows.filter_map(|row| {
        // Positions after the end of an epoch were used again, so they do not count.
        let epoch_end = outbox.lineage.end_of(row.epoch)?;
        Some((row, row.mark.seq.min(epoch_end.head)))
    });

    current_rows.chain(earlier_rows.iter().copied()).any(|row| {
        old_watermarks.clone().any(|(old_row, old_watermark)| {
            // Only within one lane assignment (generation) do different lanes have different events.
            let may_share_events = old_row.generation != row.generation || old_row.lane == row.lane;
            old_watermark > row.mark.seq && may_share_events
        })
    })
}

/// Whether the row's watermark is an event of this log. A pruned event is assumed to match.
fn watermark_matches_log(row: &LaneLedgerRow, lineage: &OutboxLineage, log: &LogEvidence) -> bool {
    let is_within_its_epoch = lineage.end_of(row.epoch).is_some_and(|end| row.mark.seq <= end.head);
    is_within_its_epoch && row.watermark_event().is_none_or(|(seq, hash)| log.hash_matches(seq, hash) != Some(false))
}

/// The ledger rows from which the lanes continue after a restore, and the position that every lane has reached. That is
/// `None` if the lanes cannot be moved back exactly. `earlier_rows` stand in for the lanes that have no row in `epoch`,
/// and are all of one lane assignment (generation).
fn find_resume_rows<'l>(
    epoch: i64,
    ledger: &'l Ledger,
    earlier_rows: &[&'l LaneLedgerRow],
    history: &LaneHistory,
) -> (Vec<&'l LaneLedgerRow>, Option<Seq>) {
    let mut rows: Vec<&LaneLedgerRow> = ledger.rows_in_epoch(epoch).collect();
    let Some(generation) = earlier_rows.first().map(|row| row.generation) else {
        let is_whole_history = ledger.rows.iter().all(|row| row.epoch >= epoch);
        let common_seq = common_position(&rows, history, is_whole_history);
        return (rows, common_seq);
    };

    let current_lanes = history.tokens();
    let is_current_assignment = current_lanes.iter().any(|&(_, _, lane_generation)| lane_generation == generation);
    rows.retain(|row| row.generation == generation);
    rows.extend(earlier_rows);

    let is_whole_history = false;
    // The positions of another assignment's lanes do not map to the current lanes, unless there is only one.
    let can_rewind_exactly = is_current_assignment || rows.len() == 1;
    let common_seq = common_position(&rows, history, is_whole_history).filter(|_| can_rewind_exactly);
    (rows, common_seq)
}

/// The position that every lane has reached, according to the ledger's `rows`.
///
/// A lane without a row may still be where the previous lane assignment (generation) left it. So this takes the lowest
/// position, going back to the newest assignment that has a row for each lane. If none has, the result is the start of
/// the log if `rows` are the whole history, and otherwise `None`. It is also `None` if an assignment on the way is
/// unknown or was invalidated by a rewind.
fn common_position(rows: &[&LaneLedgerRow], history: &LaneHistory, is_whole_history: bool) -> Option<Seq> {
    let generations: BTreeSet<_> = rows.iter().map(|row| row.generation).collect();

    let mut min_seq = i64::MAX;
    for generation in generations.into_iter().rev() {
        let generation_rows = rows.iter().filter(|row| row.generation == generation);
        min_seq = generation_rows.clone().map(|row| row.mark.seq).fold(min_seq, i64::min);
        if generation_rows.count() >= history.lane_count(generation)? {
            return Some(Seq(min_seq));
        }
    }

    is_whole_history.then_some(Seq::ZERO)
}
