//! Delivers again from an earlier position.
//!
//! Invariants: a cursor moves back only over events that are still in the log; the counters balance afterwards. A destination with
//! a ledger needs [`Operator::reapply`], and its ledger starts again: its watermarks would claim everything before them as applied,
//! including dead letters and blocked events that never arrived.

use litepost_core::{Millis, Seq, SeqRanges, hint};
use serde::Serialize;
use serde_json::{Value as Json, json};

use super::chunks::{TransactionBudget, pause_while_unfinished};
use super::in_order::groups_held_after_rewind;
use super::lanes::invalidate_ledger;
use super::{Operator, cursors, refused};
use crate::admin::{AdminTx, BlockedGroupInLane, KeyFilter};
use crate::snapshot::{Cursor, Snapshot};
use crate::{StoreError, clock, routing};

/// Where a rewind goes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RewindTo {
    /// This event is the first to be delivered again.
    Seq(Seq),
    /// The first event written at or after this time.
    Time(Millis),
}

/// What a rewind did.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
pub struct RewindReport {
    /// The first event that is delivered again.
    pub first: Seq,
    /// The highest position that a lane had passed.
    pub from: Seq,
    /// The number of positions that are read again.
    pub events: i64,
    /// Whether a destination with a ledger applies them a second time.
    pub reapplied: bool,
}

impl Operator {
    /// Fails if a rewind to `target` would be refused, and changes nothing.
    pub fn check_rewind(&self, destination: &str, target: RewindTo) -> Result<(), StoreError> {
        let search_from = Seq::ZERO;
        let check =
            |snapshot: &dyn Snapshot| plan_rewind(snapshot, destination, target, self.reapply, search_from).map(drop);

        match self.read(check) {
            // The cursors lag while a call is in flight, so only a refusal that holds with the lanes taken is final.
            Err(StoreError::Refused { .. }) => self.with_exclusive_lanes("rewind", destination, |tx| {
                let no_audit_entry = Json::Null;
                Ok((check(&*tx)?, no_audit_entry))
            }),
            result => result,
        }
    }

    /// Moves a destination's cursors back in one transaction, then resolves the dead letters of that range in chunks.
    /// The destination is paused until the last chunk, also after an interruption.
    pub fn rewind(&mut self, destination: &str, target: RewindTo) -> Result<RewindReport, StoreError> {
        // This fails if the destination is not registered.
        self.read(|snapshot| snapshot.split(destination))?;
        let search_from = Seq::ZERO;
        let preview = self.read(|snapshot| plan_rewind(snapshot, destination, target, self.reapply, search_from));
        if self.dry_run {
            return preview;
        }
        // Count the rewound events for the per-topic counters before taking the write lock. A failed preview is not
        // final: its refusal may no longer apply once the relay has saved its progress.
        let topic_counts = self.count_topics(preview.ok())?;

        let (report, mut next_letter_seq, mut budget) = self.with_exclusive_lanes("rewind", destination, |tx| {
            let mut budget = TransactionBudget::start();
            let mut next_letter_seq = None;
            let report = plan_rewind(&*tx, destination, target, self.reapply, topic_counts.first_seq)?;

            tx.write(|tx| {
                next_letter_seq = resolve_letters(tx, destination, report.first, &mut budget)?;
                let kept_holds = groups_held_after_rewind(tx, destination, report.first)?;
                for lane in cursors::read_valid_lanes(tx, Some(destination))? {
                    let unblocked_count = reset_blocked_groups(tx, destination, lane.lane, report.first, &kept_holds)?;
                    let excluded_seqs = SeqRanges::default();
                    move_cursor_back(tx, lane, report.first.prev(), excluded_seqs, unblocked_count)?;
                }
                invalidate_ledger(tx, destination)?;
                tx.clear_undelivered(destination, report.first)?;
                topic_counts.record_rewind(tx, destination, &report)
            })?;
            Ok(((report, next_letter_seq, budget), json!(report)))
        })?;

        while let Some(chunk_start) = next_letter_seq {
            self.report_progress(chunk_start.0 - report.first.0, report.events);
            self.yield_write_lock(&budget);
            (next_letter_seq, budget) = self.with_exclusive_lanes("rewind", destination, |tx| {
                let mut budget = TransactionBudget::start();
                let next_letter_seq =
                    tx.writer().map_or(Ok(None), |tx| resolve_letters(tx, destination, chunk_start, &mut budget))?;
                let no_audit_entry = Json::Null;
                Ok(((next_letter_seq, budget), no_audit_entry))
            })?;
        }

        self.report_progress(report.events, report.events);
        Ok(report)
    }
}

/// Checks that a rewind is allowed, and reports how it would move the destination: back `from` its furthest position,
/// to continue at `first`. If `target` is a time, the search for its event begins at `search_from`.
fn plan_rewind(
    snapshot: &dyn Snapshot,
    destination: &str,
    target: RewindTo,
    reapply: bool,
    search_from: Seq,
) -> Result<RewindReport, StoreError> {
    let lanes = cursors::read_valid_lanes(snapshot, Some(destination))?;
    let has_ledger = lanes.iter().any(|lane| lane.ledger);
    if has_ledger && !reapply {
        return Err(refused(
            format!(
                "{destination} applies each event exactly once; a rewind would reset its ledger and apply events again"
            ),
            hint!("pass `--reapply` to confirm, or use `litepost dead replay ID` to resend only dead letters"),
        ));
    }

    let first_seq = resolve_rewind_target(snapshot, target, search_from)?;
    // Select the groups whose first waiting event is in the log and precedes `first_seq`. Groups that start among the
    // events set aside from the log are no obstacle: a rewind leaves them as they are.
    let earlier_blocked_groups = KeyFilter {
        after: Some(snapshot.aside_upto()?),
        last: Some(first_seq.prev()),
        has_events: true,
        ..KeyFilter::of(destination)
    };
    let max_groups = 1;
    if let Some(BlockedGroupInLane { line: group, row, .. }) = snapshot.keys(&earlier_blocked_groups, max_groups)?.pop()
    {
        return Err(refused(
            format!(
                "event {} (ordering group {}) comes before event {first_seq} and is still pending",
                row.first, group.name
            ),
            "rewind to that event or an earlier one, or skip it first",
        ));
    }

    // The ledger may have applied a lagging lane's next events. Resetting it would apply them twice.
    if let Some(lane) = lanes.iter().find(|lane| has_ledger && lane.acked < first_seq.prev()) {
        return Err(refused(
            format!("lane {} has only reached event {}, which is before the rewind position", lane.lane, lane.acked),
            "rewind to the next event or an earlier one, or wait for that lane to catch up",
        ));
    }

    let furthest_seq = lanes.iter().map(Cursor::furthest).fold(first_seq.prev(), Seq::max);
    let event_count = furthest_seq.0 - first_seq.prev().0;
    Ok(RewindReport { first: first_seq, from: furthest_seq, events: event_count, reapplied: has_ledger })
}

/// Returns the first event that a rewind to `target` delivers again, and fails if it is not in the log. A time is
/// searched for from `search_from` on.
pub(super) fn resolve_rewind_target(
    snapshot: &dyn Snapshot,
    target: RewindTo,
    search_from: Seq,
) -> Result<Seq, StoreError> {
    let Some((oldest_seq, newest_seq)) = snapshot.bounds()? else {
        return Err(refused(
            "the log is empty",
            "set `retain` or `retain_rows` to keep delivered events for future rewinds",
        ));
    };

    match target {
        RewindTo::Seq(seq) if seq < oldest_seq => Err(refused(
            format!("event {seq} has been pruned; the oldest event in the log is {oldest_seq}"),
            "rewind to the oldest event; raise `retain` or `retain_rows` to keep more in future",
        )),
        RewindTo::Seq(seq) if seq > newest_seq => {
            Err(refused(format!("the log ends at event {newest_seq}"), "choose an event that is in the log"))
        }
        RewindTo::Seq(seq) => Ok(seq),
        RewindTo::Time(time) => snapshot
            .first_since(time, search_from)?
            .ok_or_else(|| refused("no event in the log was written at or after that time", "give an earlier time")),
    }
}

/// Makes a lane read everything after `last_settled_seq` again, except `excluded_seqs`. `unblocked_count` is the number
/// of events that no longer wait in its blocked groups.
pub(super) fn move_cursor_back(
    tx: &dyn AdminTx,
    mut lane: Cursor,
    last_settled_seq: Seq,
    excluded_seqs: SeqRanges,
    unblocked_count: i64,
) -> Result<(), StoreError> {
    let old_passed_count = cursors::count_passed(&lane);

    // A lane has passed every position up to `acked`, and the ranges in `acked_above`. Cut both off at
    // `last_settled_seq`; `advance` then merges a range that directly follows `acked` into it.
    let mut passed_ranges = excluded_seqs;
    for &(start, end) in lane.acked_above.iter().flat_map(SeqRanges::as_slice) {
        if start <= last_settled_seq {
            passed_ranges.insert_range(start, end.min(last_settled_seq));
        }
    }
    lane.acked = passed_ranges.advance(lane.acked.min(last_settled_seq));
    lane.acked_above = Some(passed_ranges);

    // The counters keep the earlier outcomes, so `adjusted` makes up for the events that will be counted twice.
    lane.adjusted += old_passed_count - cursors::count_passed(&lane) - unblocked_count;
    tx.save_cursor(&lane)?;
    routing::after_rewind(tx.stored(), &lane.destination, lane.lane, clock::wall())
}

/// Resolves the dead letters from `first_seq` on, because their events are delivered again. Returns where the next
/// chunk continues. A replayed one stays as it is, and the relay passes over its event
/// ([`litepost_core::pipeline::OperatorDecisions::replayed`]).
fn resolve_letters(
    tx: &dyn AdminTx,
    destination: &str,
    first_seq: Seq,
    budget: &mut TransactionBudget,
) -> Result<Option<Seq>, StoreError> {
    const BATCH_SIZE: u16 = 25;
    let mut next_seq = Some(first_seq);
    while let Some(batch_start) = next_seq {
        next_seq = tx.resolve_from(destination, batch_start, BATCH_SIZE, clock::wall())?;
        budget.add_rows(BATCH_SIZE.into());
        if budget.is_full() {
            break;
        }
    }

    pause_while_unfinished(tx, destination, "rewind", next_seq.is_some())?;
    Ok(next_seq)
}

/// Deletes the lane's blocked groups, whose events are read again, and returns the number of those events. Those in
/// `kept_holds` stay held, empty. A group that starts among the set-aside events stays as it is.
fn reset_blocked_groups(
    tx: &dyn AdminTx,
    destination: &str,
    lane: u32,
    rewind_start: Seq,
    kept_holds: &[BlockedGroupInLane],
) -> Result<i64, StoreError> {
    let aside_upto = tx.aside_upto()?;
    let groups_in_log = KeyFilter { after: Some(aside_upto), ..KeyFilter::of(destination) }.in_lane(lane);
    let unblocked_count = tx.key_totals(&groups_in_log)?.events;

    tx.delete_keys(&groups_in_log)?;
    for mut group in kept_holds.iter().filter(|group| group.lane == lane && group.row.first > aside_upto).cloned() {
        // The hold applies from `first` on, and must cover all the events that are read again.
        group.row.first = group.row.first.min(rewind_start);
        group.row.waiting = 0;
        tx.save_key(destination, &group)?;
    }
    Ok(unblocked_count)
}
