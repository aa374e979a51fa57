//! Removes a destination that is no longer used, so that its cursor stops holding the log.
//!
//! Invariants: an unresolved dead letter or a pending replay is never deleted; only the number of the last lane assignment remains, so that a later
//! destination with the same name inherits nothing.

use std::ops::ControlFlow;

use litepost_core::pipeline::DeliveryCounters;
use litepost_core::{Seq, SeqRanges, hint};
use serde::Serialize;
use serde_json::{Value as Json, json};

use super::chunks::{CHUNK_ROWS_MIN, TransactionBudget, pause_while_unfinished};
use super::cursors::{self, PendingEventFilter, settled_up_to};
use super::lanes::{BlockedCountDeltas, LaneChangeWrite, batch_by_lane, invalidate_ledger};
use super::{Operator, refused};
use crate::StoreError;
use crate::admin::{AdminTx, KeyFilter};
use crate::dead::DeadFilter;
use crate::routing::{self, FinalLaneState, UnsettledLedgerRows, blocked_events, settled_in_lane};
use crate::snapshot::{Cursor, Snapshot};

/// What a forgotten destination left behind.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
pub struct ForgetReport {
    /// Up to where it had settled everything.
    pub acked: Seq,
    /// Later events, which it will never receive.
    pub events: i64,
    /// Its resolved dead letters.
    pub letters: usize,
}

impl Operator {
    /// Removes all state of a destination. A relay that still has it in its configuration registers it again. Dead letters and
    /// blocked keys are deleted in chunks; the destination is paused until the last one, also after an interruption.
    pub fn forget(&mut self, destination: &str) -> Result<ForgetReport, StoreError> {
        let (mut report, mut lanes_to_close) = self.read(|snapshot| {
            let report = check_and_preview(snapshot, destination)?;
            Ok((report, Some(LanesToForget::read(snapshot, destination)?)))
        })?;
        let mut group_deletions = Vec::new();
        let letter_count = i64::try_from(report.letters).unwrap_or(i64::MAX);
        let mut purged_count = 0;

        loop {
            let exhausted_budget = self.with_exclusive_lanes("forget", destination, |tx| {
                let no_audit_entry = Json::Null;
                // A dry run has no writer, and returns only the preview.
                let Some(tx) = tx.writer() else { return Ok((None, no_audit_entry)) };
                let mut budget = TransactionBudget::start();

                // The first chunk ends the lanes' filters, so that pending events are checked for other destinations.
                if let Some(mut lanes) = lanes_to_close.take() {
                    // A relay may have settled more events before it handed over its lanes.
                    if read_progress_marks(tx, destination)? != lanes.progress_marks {
                        lanes = LanesToForget::read(tx, destination)?;
                        let settled_seq = settled_up_to(tx, destination)?;
                        // One of the two ranges is empty, depending on which way the position has moved.
                        report.events += tx.count_events(destination, settled_seq, report.acked)?;
                        report.events -= tx.count_events(destination, report.acked, settled_seq)?;
                        report.acked = settled_seq;
                    }
                    routing::close(tx.stored(), destination, &lanes.final_states)?;
                    group_deletions = lanes.deletions;
                }

                let is_last_chunk = delete_letters(tx, destination, &mut budget, &mut purged_count)?
                    && delete_skip_marks(tx, destination, &mut budget)?
                    && delete_blocked_groups(tx, destination, &mut budget, &mut group_deletions)?;
                let is_unfinished = !is_last_chunk;
                if is_unfinished {
                    pause_while_unfinished(tx, destination, "forget", is_unfinished)?;
                    return Ok((Some(budget), no_audit_entry));
                }

                // A later destination with this name must inherit nothing, and the ledger must not claim its events.
                invalidate_ledger(tx, destination)?;
                tx.disown(destination)?;
                crate::left_out::forget_total(tx.stored(), &tx.state_name(destination)?)?;
                crate::lineage::forget_names(tx.stored(), destination)?;
                tx.clear_undelivered(destination, /* first_seq */ Seq(1))?;
                tx.delete_destination(destination)?;
                Ok((None, json!(report)))
            })?;

            let Some(budget) = exhausted_budget else {
                self.report_progress(letter_count, letter_count);
                return Ok(report);
            };
            self.report_progress(purged_count, letter_count);
            self.yield_write_lock(&budget);
        }
    }
}

/// The state of a destination's lanes. It is read before the write lock is taken, because they can have millions of
/// scheduled events.
struct LanesToForget {
    progress_marks: Vec<LaneProgressMark>,
    final_states: Vec<FinalLaneState>,
    /// The writes that delete their blocked keys.
    deletions: Vec<LaneChangeWrite>,
}

impl LanesToForget {
    /// Reads which events each lane has settled, and plans the deletion of the blocked groups.
    fn read(snapshot: &dyn Snapshot, destination: &str) -> Result<Self, StoreError> {
        let blocked_groups = snapshot.keys(&KeyFilter::of(destination), /* limit */ u32::MAX)?;
        let assignment = snapshot.split(destination)?;
        let former_assignments = snapshot.former_splits(destination)?;
        let lanes = cursors::read_lanes(snapshot, Some(destination))?;

        let blocked_by_lane = lanes
            .iter()
            .map(|cursor| blocked_events(snapshot.stored(), destination, cursor.lane))
            .collect::<Result<Vec<_>, _>>()?;
        let mut all_blocked_seqs = blocked_by_lane.concat();
        all_blocked_seqs.sort_unstable();

        let build_final_state = |(cursor, blocked_seqs): (Cursor, &Vec<Seq>)| {
            let Cursor { lane, generation, acked, acked_above, ledger: has_ledger, .. } = cursor;
            let lane_groups =
                blocked_groups.iter().filter(|group| group.lane == lane).map(|group| (&group.line, &group.row));
            FinalLaneState {
                lane,
                unsettled: has_ledger
                    .then(|| UnsettledLedgerRows::new((generation, &assignment), &former_assignments, lane_groups)),
                // The other lanes' blocked events serve only to express the result in fewer ranges.
                settled: settled_in_lane(acked, &acked_above.unwrap_or_default(), blocked_seqs, &all_blocked_seqs),
            }
        };
        Ok(Self {
            progress_marks: read_progress_marks(snapshot, destination)?,
            final_states: lanes.into_iter().zip(&blocked_by_lane).map(build_final_state).collect(),
            deletions: batch_by_lane(blocked_groups, LaneChangeWrite::Delete),
        })
    }
}

/// A lane's generation, cursor and counters. One of them changes whenever an event is settled, blocked or pending again.
type LaneProgressMark = (i64, Seq, Option<SeqRanges>, DeliveryCounters, i64);

/// Reads the fields of each lane that show, by comparison with an earlier reading, whether its progress has changed.
fn read_progress_marks(snapshot: &dyn Snapshot, destination: &str) -> Result<Vec<LaneProgressMark>, StoreError> {
    let progress_mark_of = |lane: Cursor| (lane.generation, lane.acked, lane.acked_above, lane.counters, lane.adjusted);
    Ok(cursors::read_lanes(snapshot, Some(destination))?.into_iter().map(progress_mark_of).collect())
}

/// Checks that the destination may be forgotten, and counts the events and dead letters that it would leave behind.
fn check_and_preview(snapshot: &dyn Snapshot, destination: &str) -> Result<ForgetReport, StoreError> {
    // This fails if the destination is not registered.
    snapshot.split(destination)?;
    require_letters_resolved(snapshot, destination)?;
    let settled_seq = settled_up_to(snapshot, destination)?;
    require_no_pending_replays(snapshot, destination, settled_seq)?;

    let event_count = snapshot.count_events(destination, settled_seq, Seq(i64::MAX))?;
    let letter_count =
        snapshot.count_dead(&DeadFilter { destination: Some(destination.into()), ..DeadFilter::default() })?;
    Ok(ForgetReport {
        acked: settled_seq,
        events: event_count,
        letters: usize::try_from(letter_count).unwrap_or(usize::MAX),
    })
}

fn require_letters_resolved(snapshot: &dyn Snapshot, destination: &str) -> Result<(), StoreError> {
    let unresolved_filter =
        DeadFilter { destination: Some(destination.into()), done: Some(false), ..DeadFilter::default() };
    match snapshot.count_dead(&unresolved_filter)? {
        0 => Ok(()),
        count => Err(refused(
            format!("{destination} has {count} unresolved dead letters"),
            hint!(
                "save them with `litepost dead export --destination {destination}`, then run `litepost dead discard --all \
                 --destination {destination}`"
            ),
        )),
    }
}

/// Fails if a replay for the destination is pending and not marked to be skipped. It would be lost: no other
/// destination takes it, and its dead letter counts as resolved.
fn require_no_pending_replays(
    snapshot: &dyn Snapshot,
    destination: &str,
    settled_up_to: Seq,
) -> Result<(), StoreError> {
    let pending_events = PendingEventFilter::read(snapshot, destination)?;
    let mut replays = Vec::new();
    snapshot.each_envelope(settled_up_to, Seq(i64::MAX), &mut |event| {
        if event.only_for.as_deref() == Some(destination) {
            replays.push(event);
        }
    })?;

    for replay in replays {
        if pending_events.contains(snapshot, &replay)? && !snapshot.is_skipped(destination, replay.seq)? {
            return Err(refused(
                format!("event {} is a replayed dead letter that {destination} has not received", replay.seq),
                hint!(
                    "configure the destination again, with other topics or tables, until it has delivered its replays; or mark them \
                     with `litepost skip`, after which `forget` deletes them without a dead letter"
                ),
            ));
        }
    }
    Ok(())
}

/// Purges dead letters until the budget is used up. Returns true when none is left, and fails at an unresolved one.
fn delete_letters(
    tx: &dyn AdminTx,
    destination: &str,
    budget: &mut TransactionBudget,
    purged_count: &mut i64,
) -> Result<bool, StoreError> {
    loop {
        let mut letters = Vec::new();
        tx.each_dead_before(destination, Seq(i64::MAX), &mut |letter| {
            letters.push(letter);
            if letters.len() < CHUNK_ROWS_MIN { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
        })?;
        if letters.is_empty() {
            return Ok(true);
        }

        for letter in letters {
            let is_unresolved = letter.replayed_at.or(letter.discarded_at).is_none();
            if is_unresolved {
                // This fails, with the number of unresolved letters in its message.
                require_letters_resolved(tx, destination)?;
            }
            if budget.is_full() {
                return Ok(false);
            }

            let letter_bytes = tx.dead_summary(letter.dead_id)?.map_or(0, |(_, bytes)| bytes);
            budget.add_rows(1);
            budget.add_bytes(letter_bytes);
            tx.purge(destination, letter.dead_id)?;
            *purged_count += 1;
        }
    }
}

/// Deletes the marks of skipped and replaced events until the budget is used up. Returns true when none is left.
fn delete_skip_marks(tx: &dyn AdminTx, destination: &str, budget: &mut TransactionBudget) -> Result<bool, StoreError> {
    const BATCH_SIZE: u32 = 500;
    loop {
        let deleted_count = tx.delete_marks(destination, BATCH_SIZE)?;
        budget.add_rows(deleted_count);
        if deleted_count == 0 || budget.is_full() {
            return Ok(deleted_count == 0);
        }
    }
}

/// Deletes blocked groups until the budget is used up. The last batch is left to be deleted with the destination.
/// Returns true when no other batch is left.
fn delete_blocked_groups(
    tx: &dyn AdminTx,
    destination: &str,
    budget: &mut TransactionBudget,
    deletions: &mut Vec<LaneChangeWrite>,
) -> Result<bool, StoreError> {
    let mut count_deltas = BlockedCountDeltas::default();
    while deletions.len() > 1
        && !budget.is_full()
        && let Some(deletion) = deletions.pop()
    {
        let row_count = deletion.apply(tx, destination, &mut count_deltas)?;
        budget.add_rows(row_count);
    }

    // The lanes' counters must still balance without the deleted events.
    count_deltas.save(tx, destination)?;
    Ok(deletions.len() <= 1)
}
