//! Recovers a destination that has lost events it had confirmed, after a restore or a failover.
//!
//! Invariants: what the destination still has is not applied twice; what never reached it (dead letters, blocked keys) stays as it
//! is. All lanes move in one transaction, but the log is scanned before the write lock is taken.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::ControlFlow;

use litepost_core::pipeline::{BlockedState, LaneState};
use litepost_core::{FormerLaneWatermarks, LaneAssignment, OrderingGroup, Seq, SeqRanges, StopReason, hint};
use serde::Serialize;
use serde_json::json;

use super::lanes::invalidate_ledger;
use super::rewind::{move_cursor_back, resolve_rewind_target};
use super::{Operator, RewindReport, RewindTo, cursors, refused};
use crate::admin::{AdminTx, KeyFilter};
use crate::breaker::BreakerState;
use crate::lanes::{CursorRow, FormerAssignment};
use crate::ledger::{EpochCarryover, LaneHistory};
use crate::lineage::record_recovery;
use crate::out_of_order::{LedgerStamp, OutOfOrderComparison, OutOfOrderRecord};
use crate::routing::undelivered::UndeliveredReason;
use crate::routing::{highest_seq, intersection, lost_after, queue_lost, seqs_between};
use crate::snapshot::{Cursor, Snapshot};
use crate::{StoreError, StoredState};

/// What a destination has lost, according to its ledger.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub struct DestinationLoss {
    /// The lanes that lack events.
    pub lanes: Vec<LostLane>,
    /// The ledger's watermarks: lane assignment, lane and position. Entries with a negative lane assignment describe the events
    /// that were applied out of log order; pass them on unchanged.
    pub marks: Vec<(i64, u32, Seq)>,
    /// Up to here, the destination has every event that was delivered in order, of any lane.
    pub all_up_to: Seq,
}

impl DestinationLoss {
    /// Whether the destination has lost nothing: no lane lacks events, whether applied in log order or out of it.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.lanes.is_empty() && self.stamps().iter().all(|stamp| stamp.at == LedgerStamp::COMPLETE)
    }

    /// Adds the stamps from [`OutOfOrderRecord::compare`], which identify transactions out of log order. They are
    /// packed into `marks`, the list of watermarks, because another field would break this struct's literals.
    #[must_use]
    pub fn with_stamps(mut self, stamps: &[LedgerStamp]) -> Self {
        self.marks.extend(stamps.iter().map(|stamp| {
            // The negative sign tells a stamp from a watermark.
            let epoch_and_generation = stamp.epoch << 32 | stamp.generation;
            (-epoch_and_generation, stamp.lane, Seq(stamp.at))
        }));
        self
    }

    /// The log's oldest position, if some of the lost events are pruned. A recovery then has to be told to start there.
    pub fn start_after_pruning(&self, store: &dyn StoredState, destination: &str) -> Result<Option<Seq>, StoreError> {
        let Some(oldest_seq) = store.oldest_position()? else { return Ok(None) };

        for position in store.lane_positions()?.iter().filter(|position| position.destination == destination) {
            let (_, row) = store.load_lane(destination, position.lane)?;
            if find_last_kept_seq(&row, position.lane, self).is_some_and(|kept_seq| kept_seq.next() < oldest_seq) {
                return Ok(Some(oldest_seq));
            }
        }

        let record = OutOfOrderRecord::read(store, destination)?;
        let out_of_order = record.partition_events(store, &self.watermarks(), &self.stamps())?;
        // For an unknown loss, only the operator can find the start.
        Ok((!out_of_order.has_unknown_loss && has_pruned_retries(&out_of_order, oldest_seq)).then_some(oldest_seq))
    }

    /// The ledger's watermarks, without the stamps that `marks` encodes under a negative generation.
    fn watermarks(&self) -> Vec<(i64, u32, Seq)> {
        self.marks.iter().copied().filter(|&(generation, ..)| generation >= 0).collect()
    }

    /// Decodes the ledger stamps that [`Self::with_stamps`] has packed into the negative entries of `marks`.
    fn stamps(&self) -> Vec<LedgerStamp> {
        let decode_stamp = |&(encoded_id, lane, Seq(transaction)): &(i64, u32, Seq)| {
            let epoch_and_generation = encoded_id.checked_neg().filter(|bits| *bits > 0)?;
            let epoch = epoch_and_generation >> 32;
            let generation = epoch_and_generation & i64::from(u32::MAX);
            Some(LedgerStamp { epoch, generation, lane, at: transaction })
        };
        self.marks.iter().filter_map(decode_stamp).collect()
    }

    /// The ledger's watermark for one lane of the lane assignment `generation`.
    fn watermark_of(&self, generation: i64, lane: u32) -> Option<Seq> {
        self.marks.iter().find_map(|&(mark_generation, mark_lane, seq)| {
            ((mark_generation, mark_lane) == (generation, lane)).then_some(seq)
        })
    }
}

/// A lane that lacks events.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
pub struct LostLane {
    /// The lane assignment that it belongs to.
    pub generation: i64,
    /// The lane.
    pub lane: u32,
    /// Up to here, the destination has every event of the lane that was delivered in order; `None` if it has no watermark.
    pub remembered: Option<Seq>,
}

/// Everything that decides how one lane moves back.
#[derive(PartialEq)]
struct LaneLoss {
    lane: u32,
    /// The destination has everything up to here.
    kept_up_to: Seq,
    furthest_seq: Seq,
    state: LaneState,
    former_assignments: Vec<FormerAssignment>,
    assignment: LaneAssignment,
}

/// How a destination gets its lost events again.
struct LossRecoveryPlan {
    report: RewindReport,
    /// The lanes that move back.
    lane_losses: Vec<LaneLoss>,
    /// The events that were applied out of log order.
    out_of_order: OutOfOrderComparison,
    /// The events up to here precede the operator's chosen start, and are not sent again.
    skipped_up_to: Seq,
}

/// The events that are not read again although they follow the position that a lane moves back to.
#[derive(Default)]
struct RereadExclusions {
    events: SeqRanges,
    /// The blocked keys that are read again instead.
    unblocked_groups: BTreeSet<OrderingGroup>,
}

impl Operator {
    /// Accepts that a destination has lost events it had confirmed, so that delivery continues. Returns the highest confirmed
    /// position.
    pub fn accept_loss(&mut self, destination: &str) -> Result<Seq, StoreError> {
        self.with_exclusive_lanes("accept loss", destination, |tx| {
            // An assignment from before a rewind no longer counts.
            let former_assignments = tx.former_splits(destination)?.into_iter().filter(|assignment| assignment.counts);
            let lanes = cursors::read_lanes(&*tx, Some(destination))?;
            let mut confirmed_seq = former_assignments
                .flat_map(|assignment| assignment.reached)
                .chain(lanes.iter().map(|lane| lane.reached))
                .chain(confirmed_in_earlier_epoch(&*tx, destination)?.into_iter().map(|(.., seq)| seq))
                .fold(Seq::ZERO, Seq::max);

            // A foreign ledger has the rows of an earlier destination with the same name.
            let has_foreign_ledger =
                lanes.iter().filter_map(Cursor::stop).any(|stop| stop.reason == StopReason::ForeignLedger);
            // `reached` covers only the events that were confirmed in log order.
            if has_foreign_ledger || !OutOfOrderRecord::read(tx.stored(), destination)?.is_empty() {
                confirmed_seq = lanes.iter().map(Cursor::furthest).fold(confirmed_seq, Seq::max);
            }
            if confirmed_seq == Seq::ZERO && !has_foreign_ledger {
                return Err(refused(
                    format!("{destination} has not confirmed any events, so it cannot have lost any"),
                    hint!("run `litepost status` to see why the destination is stalled"),
                ));
            }

            tx.write(|tx| {
                clear_confirmed_positions(tx, destination)?;
                record_recovery(tx.stored(), destination)?;
                if has_foreign_ledger {
                    invalidate_ledger(tx, destination)?;
                }
                tx.record_undelivered(destination, UndeliveredReason::PossiblyLost, Seq(1)..=confirmed_seq)
            })?;
            Ok((confirmed_seq, json!({ "confirmed": confirmed_seq })))
        })
    }

    /// Makes a destination apply the events that it lacks and no others, from `start` on if given.
    pub fn reapply_lost(
        &mut self,
        destination: &str,
        loss: &DestinationLoss,
        start: Option<RewindTo>,
    ) -> Result<RewindReport, StoreError> {
        // If `start` is a time, its position has to be searched for in the log.
        let log_start = Seq::ZERO;
        if self.dry_run {
            return self.read(|snapshot| Ok(plan_recovery(snapshot, destination, loss, start, log_start)?.report));
        }

        // The log is scanned before the write lock is taken. A lane's result is reused if its inputs are unchanged.
        let mut scans_by_lane = BTreeMap::new();
        let mut old_dead_seqs = BTreeSet::new();
        let mut time_search_start = log_start;
        let preview = self.read(|snapshot| {
            // A refusal may no longer apply once the relay has saved its progress.
            let Ok(plan) = plan_recovery(snapshot, destination, loss, start, log_start) else { return Ok(None) };
            old_dead_seqs = find_dead_letter_seqs(snapshot, destination, &plan.lane_losses)?;
            for lane_loss in plan.lane_losses {
                let exclusions =
                    find_exclusions(snapshot, destination, (loss, &plan.out_of_order), &lane_loss, &old_dead_seqs)?;
                scans_by_lane.insert(lane_loss.lane, (exclusions, lane_loss));
            }
            time_search_start = resolve_recovery_start(snapshot, start, log_start)?;
            Ok(Some(plan.report))
        })?;
        let topic_counts = self.count_topics(preview)?;

        self.with_exclusive_lanes("rewind", destination, |tx| {
            let LossRecoveryPlan { report, lane_losses, out_of_order, skipped_up_to } =
                plan_recovery(&*tx, destination, loss, start, time_search_start)?;
            let dead_seqs = find_dead_letter_seqs(&*tx, destination, &lane_losses)?;
            let moves_lanes_back = !lane_losses.is_empty();

            let mut unblocks_groups = false;
            for lane_loss in lane_losses {
                let exclusions = match scans_by_lane.remove(&lane_loss.lane) {
                    Some((exclusions, old_loss)) if old_loss == lane_loss && old_dead_seqs == dead_seqs => exclusions,
                    _ => find_exclusions(&*tx, destination, (loss, &out_of_order), &lane_loss, &dead_seqs)?,
                };
                unblocks_groups |= !exclusions.unblocked_groups.is_empty();
                tx.write(|tx| move_lane_back(tx, destination, &lane_loss, exclusions))?;
            }
            tx.write(|tx| queue_out_of_order_losses(tx, destination, &out_of_order, skipped_up_to))?;

            // From now on, the ledger is only expected to have the events that it has kept.
            tx.write(|tx| {
                record_recovery(tx.stored(), destination)?;
                let record = OutOfOrderRecord::read(tx.stored(), destination)?;
                record.drop_lost_transactions(tx.stored(), (&loss.watermarks(), &loss.stamps()), unblocks_groups)?;
                lower_confirmed_positions(tx, destination, loss)?;
                topic_counts.record_rewind(tx, destination, &report)
            })?;

            if start.is_some() && moves_lanes_back {
                let kept_by_all_lanes = loss.all_up_to;
                let skipped_seqs = kept_by_all_lanes.next()..=report.first.prev();
                tx.write(|tx| tx.record_undelivered(destination, UndeliveredReason::PossiblyLost, skipped_seqs))?;
            }
            let last_reread_seq = report.from;
            Ok((report, json!({ "first": report.first, "from": last_reread_seq, "lost": loss })))
        })
    }
}

/// The lanes, generations and positions that the destination confirmed in an earlier epoch. Empty once it has confirmed
/// an event in this one.
fn confirmed_in_earlier_epoch(snapshot: &dyn Snapshot, destination: &str) -> Result<Vec<(u32, i64, Seq)>, StoreError> {
    Ok(LaneHistory::read(snapshot, destination)?.carried_over().map_or_default(EpochCarryover::confirmed))
}

/// Removes the stop that a loss has caused, so that `status` no longer asks for a decision. The relay checks the ledger again.
pub(super) fn without_stop(lane: Cursor) -> Cursor {
    if lane.stop().is_some() {
        Cursor { state: BreakerState::Closed.name().into(), state_error: None, ..lane }
    } else {
        lane
    }
}

/// Ends a stop for lost data without recovering the events, which remain possibly lost.
pub(super) fn give_up_lost_events(tx: &dyn AdminTx, destination: &str) -> Result<(), StoreError> {
    if !tx.has_lost_data(destination)? {
        return Ok(());
    }

    let furthest_seq =
        cursors::read_lanes(tx, Some(destination))?.iter().map(Cursor::furthest).max().unwrap_or_default();
    tx.record_undelivered(destination, UndeliveredReason::PossiblyLost, Seq(1)..=furthest_seq)?;
    tx.clear_loss(destination)
}

/// Stops expecting the destination to have the events that it has confirmed (`reached`), under any lane assignment or
/// epoch.
pub(super) fn clear_confirmed_positions(tx: &dyn AdminTx, destination: &str) -> Result<(), StoreError> {
    give_up_lost_events(tx, destination)?;
    for lane in cursors::read_lanes(tx, Some(destination))? {
        tx.save_cursor(&Cursor { reached: Seq::ZERO, ..without_stop(lane) })?;
    }

    let earlier_epoch_confirmations = None;
    tx.save_carried_over(destination, earlier_epoch_confirmations)?;
    OutOfOrderRecord::read(tx.stored(), destination)?.delete(tx.stored())?;
    for former_assignment in tx.former_splits(destination)? {
        tx.save_split(destination, &FormerAssignment { reached: Vec::new(), ..former_assignment })?;
    }
    Ok(())
}

/// Decides how far each lane moves back, and which events that were applied out of log order are lost. Fails if there
/// is no loss, or if it cannot be recovered.
fn plan_recovery(
    snapshot: &dyn Snapshot,
    destination: &str,
    loss: &DestinationLoss,
    start: Option<RewindTo>,
    time_search_start: Seq,
) -> Result<LossRecoveryPlan, StoreError> {
    let skipped_up_to = resolve_recovery_start(snapshot, start, time_search_start)?.prev();
    let assignment = snapshot.split(destination)?;
    let oldest_seq = snapshot.bounds()?.map_or(Seq::ZERO, |(oldest_seq, _)| oldest_seq);
    let earlier_confirmations = confirmed_in_earlier_epoch(snapshot, destination)?;

    let record = OutOfOrderRecord::read(snapshot.stored(), destination)?;
    let mut out_of_order = record.partition_events(snapshot.stored(), &loss.watermarks(), &loss.stamps())?;
    let highest_watermark = loss.watermarks().iter().map(|&(.., seq)| seq).max();
    // An empty ledger gets every event again, so it does not matter which ones it had.
    let rereads_everything = highest_watermark.is_none() && std::mem::take(&mut out_of_order.has_unknown_loss);

    let mut lane_losses = Vec::new();
    for lane in 0..assignment.lanes {
        let (state, mut row) = snapshot.load(destination, lane)?;
        let is_this_lane =
            |&&(number, generation, _): &&(u32, i64, Seq)| (number, generation) == (lane, row.generation);
        if let Some((.., confirmed_seq)) = earlier_confirmations.iter().find(is_this_lane) {
            row.reached = *confirmed_seq;
        }

        let last_kept_seq = find_last_kept_seq(&row, lane, loss).or(rereads_everything.then_some(row.start_after));
        let Some(kept_up_to) = last_kept_seq.map(|seq| seq.max(skipped_up_to)) else { continue };
        if kept_up_to.next() < oldest_seq {
            return Err(pruned_error(&format!("may be missing events from {} onward", kept_up_to.next()), oldest_seq));
        }

        let furthest_seq = state.acked_above.as_slice().last().map_or(state.acked, |&(_, end)| end.max(state.acked));
        let former_assignments = row.former.to_vec();
        let assignment = assignment.clone();
        lane_losses.push(LaneLoss { lane, kept_up_to, furthest_seq, state, former_assignments, assignment });
    }

    if lane_losses.is_empty() && !out_of_order.is_behind {
        return Err(refused(
            format!("no data loss was detected at {destination}"),
            hint!("run `litepost status` to see why the destination is stalled"),
        ));
    }
    if start.is_none() && out_of_order.has_unknown_loss {
        return Err(refused(
            format!(
                "{destination} was restored from a backup that cannot show which retried, paused or scheduled events it has, \
                 such as one made under version 0.1.1, or before an earlier recovery or a restore of the outbox"
            ),
            "restore a newer backup, or find the newest event that the destination has and add `--to SEQ` with the next one; \
             earlier events are then reported as possibly lost",
        ));
    }
    if start.is_none() && has_pruned_retries(&out_of_order, oldest_seq) {
        return Err(pruned_error("is missing older events that were retried, paused or scheduled", oldest_seq));
    }

    let seqs_to_resend = intersection(&out_of_order.lost, &seqs_between(skipped_up_to, Seq(i64::MAX)));
    let report = build_report(&lane_losses, seqs_to_resend, skipped_up_to);
    Ok(LossRecoveryPlan { report, lane_losses, out_of_order, skipped_up_to })
}

/// Returns the first position that may be applied again. Unlike a rewind's target, `start` may be just after the end of
/// the log, for a destination that has the newest event.
fn resolve_recovery_start(
    snapshot: &dyn Snapshot,
    start: Option<RewindTo>,
    time_search_start: Seq,
) -> Result<Seq, StoreError> {
    match start {
        None => Ok(Seq(1)),
        Some(RewindTo::Seq(seq)) if seq == cursors::head(snapshot)?.next() => Ok(seq),
        Some(target) => resolve_rewind_target(snapshot, target, time_search_start),
    }
}

/// Whether some of the lost events that were applied out of log order precede `oldest_seq`, the start of the log.
fn has_pruned_retries(out_of_order: &OutOfOrderComparison, oldest_seq: Seq) -> bool {
    out_of_order.has_pruned_loss || out_of_order.lost.overlaps(Seq::ZERO, oldest_seq.prev())
}

fn pruned_error(problem: &str, oldest_seq: Seq) -> StoreError {
    refused(
        format!("the destination {problem}, but the oldest event in the log is {oldest_seq}"),
        "restore the destination's data, or add `--to SEQ` with the oldest event to apply the events still in the log",
    )
}

/// Reports the events that are read again: `reread_seqs`, and those that the lanes move back over. If no lane moves and
/// nothing is read again, the range is empty and begins after `skipped_up_to`.
fn build_report(lane_losses: &[LaneLoss], mut reread_seqs: SeqRanges, skipped_up_to: Seq) -> RewindReport {
    let min_kept_seq = lane_losses.iter().map(|lane| lane.kept_up_to).min();
    let furthest_seq = lane_losses.iter().map(|lane| lane.furthest_seq).max();
    if let Some((kept_seq, furthest_seq)) = min_kept_seq.zip(furthest_seq)
        && kept_seq < furthest_seq
    {
        reread_seqs.insert_range(kept_seq.next(), furthest_seq);
    }

    let default_start = min_kept_seq.unwrap_or(skipped_up_to).next();
    let first_seq = reread_seqs.as_slice().first().map_or(default_start, |&(start, _)| start);
    let last_seq = highest_seq(&reread_seqs).max(furthest_seq.unwrap_or(skipped_up_to));
    // `from` is the position that the rewind starts from. `reapplied` would mean that events are applied twice.
    RewindReport { first: first_seq, from: last_seq, events: reread_seqs.count(), reapplied: false }
}

/// Returns the position up to which the destination has every event of a lane; `None` if the lane has lost nothing. The
/// losses of earlier lane assignments may belong to any current lane.
fn find_last_kept_seq(row: &CursorRow, lane: u32, loss: &DestinationLoss) -> Option<Seq> {
    let confirmed_seq = row.reached;
    let affects_lane = |lost_lane: &&LostLane| {
        let ledger_watermark = lost_lane.remembered;
        let is_ledger_behind = match ledger_watermark {
            Some(watermark) => lost_lane.lane == lane && watermark < confirmed_seq,
            // A lane that has confirmed nothing yet depends on the same rows as those that have lost theirs.
            None => lost_lane.lane == lane || confirmed_seq == Seq::ZERO,
        };
        (lost_lane.generation == row.generation && is_ledger_behind) || lost_lane.generation < row.generation
    };

    let kept_by_all_lanes = loss.all_up_to;
    // A lane without a ledger row in this epoch may have one in an earlier one.
    let fallback_seq = loss.watermark_of(row.generation, lane).unwrap_or(kept_by_all_lanes).max(row.start_after);
    loss.lanes.iter().filter(affects_lane).map(|lost_lane| lost_lane.remembered.unwrap_or(fallback_seq)).min()
}

/// Returns the positions of the dead letters after the earliest position that a lane moves back to. One that was
/// replayed at its own position is left out: it was delivered after all, or has another dead letter.
fn find_dead_letter_seqs(
    snapshot: &dyn Snapshot,
    destination: &str,
    lane_losses: &[LaneLoss],
) -> Result<BTreeSet<Seq>, StoreError> {
    let min_kept_seq = lane_losses.iter().map(|lane| lane.kept_up_to).min().unwrap_or_default();

    let mut dead_seqs = BTreeSet::new();
    snapshot.each_dead_before(destination, Seq(i64::MAX), &mut |letter| {
        // Dead letters are visited highest position first.
        if letter.seq <= min_kept_seq {
            return ControlFlow::Break(());
        }
        if letter.replayed_as != Some(letter.seq) {
            dead_seqs.insert(letter.seq);
        }
        ControlFlow::Continue(())
    })?;
    Ok(dead_seqs)
}

/// Finds the events that a lane must not read again: dead letters and blocked events, which never reached the
/// destination, and those that it has kept out of order. A blocked group with an earlier lost event is read again with
/// it, so that nothing overtakes, unless the group is held.
fn find_exclusions(
    snapshot: &dyn Snapshot,
    destination: &str,
    (loss, out_of_order): (&DestinationLoss, &OutOfOrderComparison),
    lane_loss: &LaneLoss,
    dead_seqs: &BTreeSet<Seq>,
) -> Result<RereadExclusions, StoreError> {
    let LaneLoss { assignment, state, .. } = lane_loss;
    let kept_seqs = intersection(&out_of_order.kept, &seqs_between(lane_loss.kept_up_to, lane_loss.furthest_seq));
    let mut exclusions = RereadExclusions { events: kept_seqs, ..RereadExclusions::default() };
    let watermarks = former_watermarks(&lane_loss.former_assignments, loss);
    let can_skip_log_scan =
        dead_seqs.is_empty() && state.blocked.is_empty() && (watermarks.is_empty() || out_of_order.lost.is_empty());
    if can_skip_log_scan {
        return Ok(exclusions);
    }

    let settled_in_blocked_groups = snapshot.stored().settled_in_lines(destination)?;
    cursors::each_logged_event(snapshot, lane_loss.kept_up_to, lane_loss.furthest_seq, &mut |event| {
        if assignment.lane_of(&event) != lane_loss.lane {
            return;
        }

        let group = OrderingGroup::among(&state.blocked, &event, assignment.ordering);
        let is_dead = dead_seqs.contains(&event.seq);
        let is_under_former_watermark = watermarks.iter().any(|lanes| lanes.covers(&event));
        let is_passed = event.seq <= state.acked || state.acked_above.contains(event.seq);
        let is_blocked = state.blocked.get(&group).is_some_and(|row| event.seq >= row.first)
            && settled_in_blocked_groups.binary_search(&event.seq).is_err();

        let stays_blocked = match state.blocked.get(&group) {
            Some(row) if event.seq >= row.first => is_blocked && !exclusions.unblocked_groups.contains(&group),
            Some(row) => {
                if row.state != BlockedState::Held && !is_dead && !is_under_former_watermark {
                    exclusions.unblocked_groups.insert(group);
                }
                false
            }
            None => false,
        };

        // A lost retry under an earlier assignment's watermark would count as applied if it were read again, so it is
        // queued instead. The settled events under that watermark are excluded with it: they could be blocked after it,
        // and a watermark does not show a blocked event as applied.
        if stays_blocked || is_dead || (is_under_former_watermark && is_passed && !is_blocked) {
            exclusions.events.insert_range(event.seq, event.seq);
        }
    })?;
    Ok(exclusions)
}

/// The ledger's watermarks for the earlier lane assignments that still count, because no rewind has followed them.
fn former_watermarks(former_assignments: &[FormerAssignment], loss: &DestinationLoss) -> Vec<FormerLaneWatermarks> {
    let collect_watermarks = |FormerAssignment { generation, split: assignment, .. }: &FormerAssignment| {
        let watermarks = (0..assignment.lanes).map(|lane| loss.watermark_of(*generation, lane).unwrap_or_default());
        FormerLaneWatermarks::new(assignment.clone(), watermarks.collect())
    };
    former_assignments.iter().filter(|assignment| assignment.counts).map(collect_watermarks).collect()
}

/// Deletes the blocked groups that are read again, moves the cursor back to the last event that the destination has
/// kept, and records in the lane's routes that the later events are lost.
fn move_lane_back(
    tx: &dyn AdminTx,
    destination: &str,
    lane_loss: &LaneLoss,
    exclusions: RereadExclusions,
) -> Result<(), StoreError> {
    let mut unblocked_count = 0;
    for group in &exclusions.unblocked_groups {
        unblocked_count += lane_loss.state.blocked.get(group).map_or(0, |row| row.waiting);
        let group_filter = KeyFilter::of(destination).in_lane(lane_loss.lane).in_line(group);
        tx.delete_keys(&group_filter)?;
    }

    let cursor = cursors::read_lane(tx, destination, lane_loss.lane)?;
    move_cursor_back(tx, cursor, lane_loss.kept_up_to, exclusions.events, unblocked_count)?;
    lost_after(tx.stored(), destination, (&lane_loss.assignment, lane_loss.lane), lane_loss.kept_up_to)
}

/// Queues the lost events after `skipped_up_to` that the lanes do not read again, and records as possibly lost
/// those that are skipped, unknown, or no longer taken by the destination's filter.
fn queue_out_of_order_losses(
    tx: &dyn AdminTx,
    destination: &str,
    out_of_order: &OutOfOrderComparison,
    skipped_up_to: Seq,
) -> Result<(), StoreError> {
    let seqs_to_resend = intersection(&out_of_order.lost, &seqs_between(skipped_up_to, Seq(i64::MAX)));
    let mut possibly_lost_seqs = seqs_between(Seq::ZERO, skipped_up_to);
    // If some lost events are pruned, `lost` is incomplete, so any skipped event may be lost.
    if !out_of_order.has_pruned_loss {
        possibly_lost_seqs = intersection(&out_of_order.lost, &possibly_lost_seqs);
    }

    for old_cursor in cursors::read_lanes(tx, Some(destination))? {
        if out_of_order.has_unknown_loss && old_cursor.furthest() > Seq::ZERO {
            possibly_lost_seqs.insert_range(Seq(1), old_cursor.furthest());
        }
        let filtered_out_seqs =
            queue_lost(tx.stored(), (destination, old_cursor.lane), &seqs_to_resend, crate::clock::wall())?;
        for seq in filtered_out_seqs {
            possibly_lost_seqs.insert(seq);
        }

        // Queueing subtracts the events from `unrouted`, but these were counted as delivered. So the counters are
        // restored, and `adjusted` makes up for the events that will be counted twice.
        let new_cursor = cursors::read_lane(tx, destination, old_cursor.lane)?;
        let adjustment = new_cursor.adjusted + old_cursor.counters.unrouted - new_cursor.counters.unrouted;
        tx.save_cursor(&Cursor { adjusted: adjustment, counters: old_cursor.counters, ..new_cursor })?;
    }

    for &(start, end) in possibly_lost_seqs.as_slice() {
        tx.record_undelivered(destination, UndeliveredReason::PossiblyLost, start..=end)?;
    }
    Ok(())
}

/// Lowers the confirmed positions (`reached`) to those that the ledger still has, so that an even older backup is
/// noticed too.
fn lower_confirmed_positions(tx: &dyn AdminTx, destination: &str, loss: &DestinationLoss) -> Result<(), StoreError> {
    let clamp_to_ledger = |generation: i64, lane: u32, confirmed_seq: Seq| {
        let lost_lanes = loss.lanes.iter().filter(|entry| (entry.generation, entry.lane) == (generation, lane));
        let watermarks = lost_lanes.map(|lost_lane| lost_lane.remembered.unwrap_or_default());
        watermarks.fold(confirmed_seq, Seq::min)
    };

    for lane in cursors::read_lanes(tx, Some(destination))? {
        let confirmed_seq = clamp_to_ledger(lane.generation, lane.lane, lane.reached);
        tx.save_cursor(&Cursor { reached: confirmed_seq, ..without_stop(lane) })?;
    }
    tx.clear_loss(destination)?;

    // The carryover holds the positions that the destination confirmed in an earlier epoch.
    let mut epoch_carryover = tx.carried_over(destination)?;
    if let Some(carryover) = &mut epoch_carryover {
        carryover.lower_positions(clamp_to_ledger);
    }
    // The lanes that have no ledger row continue from those of an earlier epoch, if there is one.
    if loss.lanes.iter().any(|lane| lane.remembered.is_none()) {
        let previous_epoch = tx.identity()?.epoch - 1;
        epoch_carryover =
            (previous_epoch > 0).then(|| EpochCarryover::from_restored_ledger(previous_epoch, &loss.watermarks()));
    }
    tx.save_carried_over(destination, epoch_carryover.as_ref())?;

    for assignment in tx.former_splits(destination)? {
        let confirmed_seqs =
            assignment.reached.iter().zip(0..).map(|(seq, lane)| clamp_to_ledger(assignment.generation, lane, *seq));
        tx.save_split(destination, &FormerAssignment { reached: confirmed_seqs.collect(), ..assignment })?;
    }
    Ok(())
}
