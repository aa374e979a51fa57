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

/// What `rewind --lost` must apply again; `None` if the ledger is too old to tell. `log` must have the events of the watermarks.
#[must_use]
pub fn lost(outbox: &OutboxEvidence<'_>, ledger: &Ledger, log: &LogEvidence) -> Option<DestinationLoss> {
    let VerdictScope::Destination { history, .. } = outbox.scope else { return None };
    let mut lanes: Vec<LostLane> = Vec::new();
    for conflict in decide(outbox, ledger, None).conflicts() {
        match conflict {
            LedgerConflict::ForeignRows => return None,
            LedgerConflict::LostWatermark { lane, .. } => lanes.push(lane),
            _ => {}
        }
    }
    let (last, splits) = (last_rows(outbox.epoch, ledger), history.splits_that_count());
    // An adoption forgets the lane assignments that have no pending events.
    let is_forgotten = lanes.iter().any(|lane| lane.remembered.is_some() && !splits.contains(&lane.generation));
    let needs_position = !lanes.is_empty() && (!last.is_empty() || lanes.iter().any(|lane| lane.remembered.is_none()));
    let is_overtaken = !lanes.is_empty() && is_overtaken(outbox, ledger, &last);
    let (rows, covered) = complete(outbox.epoch, ledger, &last, history);
    let covered = covered.filter(|_| last.iter().all(|row| is_of_log(row, outbox.lineage, log)));
    if is_forgotten || is_overtaken || (needs_position && covered.is_none()) {
        return None;
    }
    let marks = rows.iter().map(|row| (row.generation, row.lane, Seq(row.mark.seq))).collect();
    let mut stamps = if ledger.is_partial { Vec::new() } else { ledger.stamps() };
    let kept = outbox.out_of_order.filter(|_| !ledger.is_partial).map(|record| record.compare(outbox.epoch, &stamps));
    let lost =
        DestinationLoss { lanes, marks, all_up_to: covered.unwrap_or_default() }.with_stamps(&kept.unwrap_or_default());
    if lost.is_empty() {
        return Some(lost);
    }
    let newest = stamps.iter().map(|row| (row.epoch, row.generation)).max();
    stamps.retain(|row| row.at == LedgerStamp::UNSTAMPED && Some((row.epoch, row.generation)) == newest);
    // Rows under an earlier name that another destination has had too may be that one's.
    ledger.former_name.as_ref().is_none_or(|former| !former.is_reused).then(|| lost.with_stamps(&stamps))
}

/// The last row of each lane of the ledger's newest lane assignment that has none in the present `epoch`.
fn last_rows(epoch: i64, ledger: &Ledger) -> Vec<&LaneLedgerRow> {
    let generation = ledger.rows.iter().rfind(|row| row.epoch <= epoch).map(|row| row.generation);
    let rows = ledger.rows.iter().rev().filter(|row| row.epoch <= epoch && Some(row.generation) == generation);
    let mut lanes = BTreeSet::new();
    rows.filter(|row| lanes.insert(row.lane) && row.epoch < epoch).collect()
}

/// Whether a row of an earlier epoch has applied events beyond the row that took its place.
fn is_overtaken(outbox: &OutboxEvidence<'_>, ledger: &Ledger, last: &[&LaneLedgerRow]) -> bool {
    let newest = ledger.rows_in_epoch(outbox.epoch).next_back().map(|row| row.generation);
    let present = ledger.rows_in_epoch(outbox.epoch).filter(|row| Some(row.generation) == newest);
    let earlier = ledger.rows.iter().filter(|old| old.epoch < outbox.epoch && old.mark.watermark() > 0);
    let shared = earlier.filter_map(|old| Some((old, old.mark.seq.min(outbox.lineage.end_of(old.epoch)?.head))));
    present.chain(last.iter().copied()).any(|row| {
        shared
            .clone()
            .any(|(old, seq)| seq > row.mark.seq && (old.generation != row.generation || old.lane == row.lane))
    })
}

/// Whether the row's watermark is an event of this log.
fn is_of_log(row: &LaneLedgerRow, lineage: &OutboxLineage, log: &LogEvidence) -> bool {
    lineage.end_of(row.epoch).is_some_and(|end| row.mark.seq <= end.head)
        && row.watermark_event().is_none_or(|(seq, hash)| log.hash_matches(seq, hash) != Some(false))
}

/// The rows from which the lanes continue, and the position up to which they cover every lane. That is `None` if the lanes cannot be
/// moved back exactly.
fn complete<'l>(
    epoch: i64,
    ledger: &'l Ledger,
    last: &[&'l LaneLedgerRow],
    history: &LaneHistory,
) -> (Vec<&'l LaneLedgerRow>, Option<Seq>) {
    let mut rows: Vec<&LaneLedgerRow> = ledger.rows_in_epoch(epoch).collect();
    let Some(generation) = last.first().map(|row| row.generation) else {
        let covered = covered(&rows, history, ledger.rows.iter().all(|row| row.epoch >= epoch));
        return (rows, covered);
    };
    let is_present = history.tokens().iter().any(|lane| lane.2 == generation);
    rows.retain(|row| row.generation == generation);
    rows.extend(last);
    let covered = covered(&rows, history, false).filter(|_| is_present || rows.len() == 1);
    (rows, covered)
}

/// Goes back to the newest lane assignment that has a row for each lane, or to the start of the log if `rows` are all there are.
fn covered(rows: &[&LaneLedgerRow], history: &LaneHistory, are_all: bool) -> Option<Seq> {
    let mut least = i64::MAX;
    for generation in rows.iter().map(|row| row.generation).collect::<BTreeSet<_>>().into_iter().rev() {
        let own = rows.iter().filter(|row| row.generation == generation);
        least = own.clone().map(|row| row.mark.seq).fold(least, i64::min);
        if own.count() >= history.lane_count(generation)? {
            return Some(Seq(least));
        }
    }
    are_all.then_some(Seq::ZERO)
}
