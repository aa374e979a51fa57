//! Recovers a destination that has lost events it had confirmed, after a restore or a failover.
//!
//! Invariants: what the destination still has is not applied twice; what never reached it (dead letters, blocked keys) stays as it
//! is. All lanes move in one transaction, but the log is scanned before the write lock is taken.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::ControlFlow;

use litepost_core::pipeline::{BlockedState, LaneState};
use litepost_core::{FormerLaneWatermarks, LaneAssignment, OrderingGroup, Seq, SeqRanges, StopReason};
use serde::Serialize;
use serde_json::json;

use super::lanes::invalidate_ledger;
use super::rewind::{move_cursor_back, resolve_rewind_target};
use super::{Operator, RewindReport, RewindTo, cursors, refused};
use crate::StoreError;
use crate::admin::{AdminTx, KeyFilter};
use crate::breaker::BreakerState;
use crate::lanes::{CursorRow, FormerAssignment};
use crate::ledger::{EpochCarryover, LaneHistory};
use crate::lineage::record_recovery;
use crate::out_of_order::{LedgerStamp, OutOfOrderComparison, OutOfOrderRecord};
use crate::routing::undelivered::UndeliveredReason;
use crate::routing::{common, lost_after, queue_lost, span, top};
use crate::snapshot::{Cursor, Snapshot};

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
    /// Whether the destination has everything.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.lanes.is_empty() && self.stamps().iter().all(|kept| kept.at == LedgerStamp::COMPLETE)
    }

    /// Adds the result of [`OutOfOrderRecord::compare`]. It goes into `marks`, because another field would break this struct's literals.
    #[doc(hidden)]
    #[must_use]
    pub fn with_stamps(mut self, kept: &[LedgerStamp]) -> Self {
        self.marks.extend(kept.iter().map(|kept| (-(kept.epoch << 32 | kept.generation), kept.lane, Seq(kept.at))));
        self
    }

    fn watermarks(&self) -> Vec<(i64, u32, Seq)> {
        self.marks.iter().copied().filter(|mark| mark.0 >= 0).collect()
    }

    fn stamps(&self) -> Vec<LedgerStamp> {
        let stamp = |&(both, lane, at): &(i64, u32, Seq)| {
            let both = both.checked_neg().filter(|both| *both > 0)?;
            Some(LedgerStamp { epoch: both >> 32, generation: both & i64::from(u32::MAX), lane, at: at.0 })
        };
        self.marks.iter().filter_map(stamp).collect()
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
    kept: Seq,
    furthest: Seq,
    state: LaneState,
    former: Vec<FormerAssignment>,
    split: LaneAssignment,
}

/// How a destination gets its lost events again.
struct LossRecoveryPlan {
    answer: RewindReport,
    /// The lanes that move back.
    lanes: Vec<LaneLoss>,
    /// The events that were applied out of log order.
    out_of_order: OutOfOrderComparison,
    /// The events up to here are left out.
    least: Seq,
}

/// What is not read again although it follows the position that a lane moves back to.
#[derive(Default)]
struct PassedOverEvents {
    events: SeqRanges,
    /// The blocked keys that are read again instead.
    unblocked: BTreeSet<OrderingGroup>,
}

impl Operator {
    /// Accepts that a destination has lost events it had confirmed, so that delivery continues. Returns the highest confirmed
    /// position.
    pub fn accept_loss(&mut self, destination: &str) -> Result<Seq, StoreError> {
        self.with_exclusive_lanes("accept loss", destination, |tx| {
            let former = tx.former_splits(destination)?.into_iter().filter(|former| former.counts);
            let lanes = cursors::read_lanes(&*tx, Some(destination))?;
            let current = lanes.iter().map(|lane| lane.reached);
            let earlier = carried_over(&*tx, destination)?.into_iter().map(|(.., reached)| reached);
            let mut reached =
                former.flat_map(|former| former.reached).chain(current).chain(earlier).fold(Seq::ZERO, Seq::max);
            let is_foreign = lanes.iter().filter_map(Cursor::stop).any(|stop| stop.reason == StopReason::ForeignLedger);
            if is_foreign || !OutOfOrderRecord::read(tx.stored(), destination)?.is_empty() {
                reached = lanes.iter().map(Cursor::furthest).fold(reached, Seq::max);
            }
            if reached == Seq::ZERO && !is_foreign {
                return Err(refused(
                    format!("{destination} has not confirmed any events, so it cannot have lost any"),
                    "run `litepost status` to see why the destination is stalled",
                ));
            }
            tx.write(|tx| {
                clear_confirmed_positions(tx, destination).and_then(|()| record_recovery(tx.stored(), destination))
            })?;
            if is_foreign {
                tx.write(|tx| invalidate_ledger(tx, destination))?;
            }
            tx.write(|tx| tx.record_undelivered(destination, UndeliveredReason::PossiblyLost, Seq(1)..=reached))?;
            Ok((reached, json!({ "confirmed": reached })))
        })
    }

    /// Makes a destination apply the events that it lacks and no others, from `from` on if given.
    pub fn reapply_lost(
        &mut self,
        destination: &str,
        lost: &DestinationLoss,
        from: Option<RewindTo>,
    ) -> Result<RewindReport, StoreError> {
        if self.dry_run {
            return self
                .read(|snapshot| plan(snapshot, destination, lost, from, Seq::ZERO))
                .map(|recovery| recovery.answer);
        }
        let (mut scanned, mut letters, mut search_from) = (BTreeMap::new(), BTreeSet::new(), Seq::ZERO);
        let preview = self.read(|snapshot| {
            // A refusal may no longer apply once the relay has saved its progress.
            let Ok(LossRecoveryPlan { answer, lanes, out_of_order, .. }) =
                plan(snapshot, destination, lost, from, Seq::ZERO)
            else {
                return Ok(None);
            };
            letters = undelivered_letters(snapshot, destination, &lanes)?;
            for loss in lanes {
                let passed = passed_over(snapshot, destination, (lost, &out_of_order), &loss, &letters)?;
                scanned.insert(loss.lane, (passed, loss));
            }
            search_from = start(snapshot, from, Seq::ZERO)?;
            Ok(Some(answer))
        })?;
        let counts = self.count_topics(preview)?;
        self.with_exclusive_lanes("rewind", destination, |tx| {
            let LossRecoveryPlan { answer, lanes, out_of_order, least } =
                plan(&*tx, destination, lost, from, search_from)?;
            let current = undelivered_letters(&*tx, destination, &lanes)?;
            let (moves_back, mut unblocks) = (!lanes.is_empty(), false);
            for loss in lanes {
                let passed = match scanned.remove(&loss.lane) {
                    Some((passed, before)) if before == loss && letters == current => passed,
                    _ => passed_over(&*tx, destination, (lost, &out_of_order), &loss, &current)?,
                };
                unblocks |= !passed.unblocked.is_empty();
                tx.write(|tx| move_lane(tx, destination, &loss, passed))?;
            }
            tx.write(|tx| queue_out_of_order(tx, destination, &out_of_order, least))?;
            tx.write(|tx| {
                record_recovery(tx.stored(), destination)?;
                let record = OutOfOrderRecord::read(tx.stored(), destination)?;
                record.truncate(tx.stored(), (&lost.watermarks(), &lost.stamps()), unblocks)?;
                lower_confirmed(tx, destination, lost).and_then(|()| counts.record(tx, destination, &answer))
            })?;
            if from.is_some() && moves_back {
                let left_out = lost.all_up_to.next()..=answer.first.prev();
                tx.write(|tx| tx.record_undelivered(destination, UndeliveredReason::PossiblyLost, left_out))?;
            }
            Ok((answer, json!({ "first": answer.first, "from": answer.from, "lost": lost })))
        })
    }
}

/// What the destination confirmed in an earlier epoch, unless it has confirmed something in this one.
fn carried_over(snapshot: &dyn Snapshot, destination: &str) -> Result<Vec<(u32, i64, Seq)>, StoreError> {
    Ok(LaneHistory::read(snapshot, destination)?.carried_over().map(EpochCarryover::confirmed).unwrap_or_default())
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
    let last = cursors::read_lanes(tx, Some(destination))?.iter().map(Cursor::furthest).max().unwrap_or_default();
    tx.record_undelivered(destination, UndeliveredReason::PossiblyLost, Seq(1)..=last)?;
    tx.clear_loss(destination)
}

/// Stops expecting the destination to have what it has confirmed.
pub(super) fn clear_confirmed_positions(tx: &dyn AdminTx, destination: &str) -> Result<(), StoreError> {
    give_up_lost_events(tx, destination)?;
    for lane in cursors::read_lanes(tx, Some(destination))? {
        tx.save_cursor(&Cursor { reached: Seq::ZERO, ..without_stop(lane) })?;
    }
    tx.save_carried_over(destination, None)?;
    OutOfOrderRecord::read(tx.stored(), destination)?.delete(tx.stored())?;
    let mut splits = tx.former_splits(destination)?.into_iter();
    splits.try_for_each(|former| tx.save_split(destination, &FormerAssignment { reached: Vec::new(), ..former }))
}

/// Checks the rewind and plans it.
fn plan(
    snapshot: &dyn Snapshot,
    destination: &str,
    lost: &DestinationLoss,
    from: Option<RewindTo>,
    search_from: Seq,
) -> Result<LossRecoveryPlan, StoreError> {
    let least = start(snapshot, from, search_from)?.prev();
    let (split, bounds, mut lanes) = (snapshot.split(destination)?, snapshot.bounds()?, Vec::new());
    let (earlier, oldest) = (carried_over(snapshot, destination)?, bounds.map_or(Seq::ZERO, |(oldest, _)| oldest));
    let record = OutOfOrderRecord::read(snapshot.stored(), destination)?;
    let mut out_of_order = record.divide(snapshot.stored(), &lost.watermarks(), &lost.stamps())?;
    let highest_mark = lost.watermarks().iter().map(|mark| mark.2).max();
    // An empty ledger gets every event again, so it does not matter which ones it had.
    let reads_all = highest_mark.is_none() && std::mem::take(&mut out_of_order.has_unknown_loss);
    for lane in 0..split.lanes {
        let (state, mut row) = snapshot.load(destination, lane)?;
        if let Some((.., reached)) = earlier.iter().find(|of| (of.0, of.1) == (lane, row.generation)) {
            row.reached = *reached;
        }
        let kept = kept_up_to(&row, lane, lost).or(reads_all.then_some(row.start_after));
        let Some(kept) = kept.map(|kept| kept.max(least)) else { continue };
        if kept.next() < oldest {
            return Err(pruned(&format!("may be missing events from {} onward", kept.next()), oldest));
        }
        let furthest = state.acked_above.as_slice().last().map_or(state.acked, |range| range.1.max(state.acked));
        lanes.push(LaneLoss { lane, kept, furthest, state, former: row.former.to_vec(), split: split.clone() });
    }
    if lanes.is_empty() && !out_of_order.is_behind {
        return Err(refused(
            format!("no data loss was detected at {destination}"),
            "run `litepost status` to see why the destination is stalled",
        ));
    }
    if from.is_none() && out_of_order.has_unknown_loss {
        return Err(refused(
            format!(
                "{destination} was restored from a backup that cannot show which retried, paused or scheduled events it has, \
                 such as one made under version 0.1.1, or before an earlier recovery or a restore of the outbox"
            ),
            "restore a newer backup, or find the newest event that the destination has and add `--to SEQ` with the next one; \
             earlier events are then reported as possibly lost",
        ));
    }
    if from.is_none() && (out_of_order.has_pruned_loss || out_of_order.lost.overlaps(Seq::ZERO, oldest.prev())) {
        return Err(pruned("is missing older events that were retried, paused or scheduled", oldest));
    }
    let owed = common(&out_of_order.lost, &span(least, Seq(i64::MAX)));
    let is_read_again =
        lanes.len() == split.lanes as usize && !owed.overlaps(Seq::ZERO, highest_mark.unwrap_or_default());
    if !owed.is_empty() && !is_read_again && !snapshot.stored().can_set_aside()? {
        return Err(refused(
            format!("{destination} is missing retried events, and a format 1 file cannot deliver them in order"),
            "run `litepost migrate` first",
        ));
    }
    Ok(LossRecoveryPlan { answer: extent(&lanes, owed, least), lanes, out_of_order, least })
}

/// The first event that may be applied again. It follows the log if the destination has the newest one.
fn start(snapshot: &dyn Snapshot, from: Option<RewindTo>, search_from: Seq) -> Result<Seq, StoreError> {
    match from {
        None => Ok(Seq(1)),
        Some(RewindTo::Seq(seq)) if seq == cursors::head(snapshot)?.next() => Ok(seq),
        Some(from) => resolve_rewind_target(snapshot, from, search_from),
    }
}

fn pruned(missing: &str, oldest: Seq) -> StoreError {
    refused(
        format!("the destination {missing}, but the oldest event in the log is {oldest}"),
        "restore the destination's data, or add `--to SEQ` with the oldest event to apply the events still in the log",
    )
}

/// What is read again: the events after the position to which `lanes` move back, and `owed`.
fn extent(lanes: &[LaneLoss], mut owed: SeqRanges, least: Seq) -> RewindReport {
    let (kept, furthest) = (lanes.iter().map(|lane| lane.kept).min(), lanes.iter().map(|lane| lane.furthest).max());
    if let Some((kept, furthest)) = kept.zip(furthest).filter(|(kept, furthest)| kept < furthest) {
        owed.insert_range(kept.next(), furthest);
    }
    let first = owed.as_slice().first().map_or(kept.unwrap_or(least).next(), |range| range.0);
    RewindReport { first, from: top(&owed).max(furthest.unwrap_or(least)), events: owed.count(), reapplied: false }
}

/// Up to where the destination has everything of a lane; `None` if it has lost nothing. The losses of earlier lane assignments
/// may belong to any current lane.
fn kept_up_to(row: &CursorRow, lane: u32, lost: &DestinationLoss) -> Option<Seq> {
    // A lane that has confirmed nothing yet depends on the same rows as those that have lost theirs.
    let own = |lost: &&LostLane| {
        let is_behind = match lost.remembered {
            Some(remembered) => lost.lane == lane && remembered < row.reached,
            None => lost.lane == lane || row.reached == Seq::ZERO,
        };
        lost.generation == row.generation && is_behind
    };
    let earlier = |lost: &&LostLane| lost.generation < row.generation;
    // A lane without a row in this epoch may have one in an earlier one.
    let mark = lost.marks.iter().find(|mark| (mark.0, mark.1) == (row.generation, lane));
    let unknown = mark.map_or(lost.all_up_to, |mark| mark.2).max(row.start_after);
    lost.lanes.iter().filter(|lost| own(lost) || earlier(lost)).map(|lost| lost.remembered.unwrap_or(unknown)).min()
}

/// The positions of the dead letters in the range of `lanes`. One that was put back was delivered at its own position after all,
/// or has another dead letter.
fn undelivered_letters(
    snapshot: &dyn Snapshot,
    destination: &str,
    lanes: &[LaneLoss],
) -> Result<BTreeSet<Seq>, StoreError> {
    let (kept, mut letters) = (lanes.iter().map(|lane| lane.kept).min().unwrap_or_default(), BTreeSet::new());
    snapshot.each_dead_before(destination, Seq(i64::MAX), &mut |letter| {
        if letter.seq <= kept {
            return ControlFlow::Break(());
        }
        letters.extend((letter.replayed_as != Some(letter.seq)).then_some(letter.seq));
        ControlFlow::Continue(())
    })?;
    Ok(letters)
}

/// Finds the events that never reached the destination, which are dead letters and events in blocked keys, and those that it has
/// kept out of order. A blocked key with an earlier lost event is read again with it, so that nothing overtakes, unless it is held.
fn passed_over(
    snapshot: &dyn Snapshot,
    destination: &str,
    (lost, out_of_order): (&DestinationLoss, &OutOfOrderComparison),
    loss: &LaneLoss,
    letters: &BTreeSet<Seq>,
) -> Result<PassedOverEvents, StoreError> {
    let events = common(&out_of_order.kept, &span(loss.kept, loss.furthest));
    let (mut passed, blocked) = (PassedOverEvents { events, ..PassedOverEvents::default() }, &loss.state.blocked);
    let former = former_lanes(&loss.former, lost);
    if letters.is_empty() && blocked.is_empty() && (former.is_empty() || out_of_order.lost.is_empty()) {
        return Ok(passed);
    }
    let settled = snapshot.stored().settled_in_lines(destination)?;
    cursors::each_logged_event(snapshot, loss.kept, loss.furthest, &mut |event| {
        if loss.split.lane_of(&event) != loss.lane {
            return;
        }
        let (line, is_dead) =
            (OrderingGroup::among(blocked, &event, loss.split.ordering), letters.contains(&event.seq));
        let is_covered = former.iter().any(|lanes| lanes.covers(&event));
        let is_passed = event.seq <= loss.state.acked || loss.state.acked_above.contains(event.seq);
        let is_blocked =
            blocked.get(&line).is_some_and(|row| event.seq >= row.first) && settled.binary_search(&event.seq).is_err();
        let waits = match blocked.get(&line) {
            Some(row) if event.seq >= row.first => is_blocked && !passed.unblocked.contains(&line),
            Some(row) => {
                if row.state != BlockedState::Held && !is_dead && !is_covered {
                    passed.unblocked.insert(line);
                }
                false
            }
            None => false,
        };
        // A watermark would take a lost retry for applied if it were read again, so it is queued instead. It would not answer for
        // the events that are then blocked behind that one.
        if waits || is_dead || (is_covered && is_passed && !is_blocked) {
            passed.events.insert_range(event.seq, event.seq);
        }
    })?;
    Ok(passed)
}

/// The ledger's watermarks for the earlier lane assignments that still count.
fn former_lanes(former: &[FormerAssignment], lost: &DestinationLoss) -> Vec<FormerLaneWatermarks> {
    let marks = |former: &FormerAssignment| {
        let mark =
            |lane| lost.marks.iter().find(|mark| (mark.0, mark.1) == (former.generation, lane)).map(|mark| mark.2);
        (0..former.split.lanes).map(|lane| mark(lane).unwrap_or_default()).collect()
    };
    former
        .iter()
        .filter(|former| former.counts)
        .map(|former| FormerLaneWatermarks::new(former.split.clone(), marks(former)))
        .collect()
}

fn move_lane(tx: &dyn AdminTx, destination: &str, loss: &LaneLoss, passed: PassedOverEvents) -> Result<(), StoreError> {
    let mut unblocked = 0;
    for line in &passed.unblocked {
        unblocked += loss.state.blocked.get(line).map_or(0, |row| row.waiting);
        tx.delete_keys(&KeyFilter::of(destination).in_lane(loss.lane).in_line(line))?;
    }
    move_cursor_back(tx, cursors::read_lane(tx, destination, loss.lane)?, loss.kept, passed.events, unblocked)?;
    lost_after(tx.stored(), destination, (&loss.split, loss.lane), loss.kept)
}

/// Queues the lost events after `least` that the lanes do not read again, and records the others as possibly lost.
fn queue_out_of_order(
    tx: &dyn AdminTx,
    destination: &str,
    found: &OutOfOrderComparison,
    least: Seq,
) -> Result<(), StoreError> {
    let owed = common(&found.lost, &span(least, Seq(i64::MAX)));
    let mut left_out = span(Seq::ZERO, least);
    if !found.has_pruned_loss {
        left_out = common(&found.lost, &left_out);
    }
    for before in cursors::read_lanes(tx, Some(destination))? {
        if found.has_unknown_loss && before.furthest() > Seq::ZERO {
            left_out.insert_range(Seq(1), before.furthest());
        }
        for seq in queue_lost(tx.stored(), (destination, before.lane), &owed, crate::clock::wall())? {
            left_out.insert(seq);
        }
        // Queueing takes the events off the count of those for others, but these were counted as delivered.
        let after = cursors::read_lane(tx, destination, before.lane)?;
        let adjusted = after.adjusted + before.counters.unrouted - after.counters.unrouted;
        tx.save_cursor(&Cursor { adjusted, counters: before.counters, ..after })?;
    }
    let record =
        |&(first, last): &(Seq, Seq)| tx.record_undelivered(destination, UndeliveredReason::PossiblyLost, first..=last);
    left_out.as_slice().iter().try_for_each(record)
}

/// Lowers the confirmed positions to what is left, so that an even older backup is noticed too.
fn lower_confirmed(tx: &dyn AdminTx, destination: &str, lost: &DestinationLoss) -> Result<(), StoreError> {
    let lower = |generation: i64, lane: u32, reached: Seq| {
        let losses = lost.lanes.iter().filter(|lost| (lost.generation, lost.lane) == (generation, lane));
        losses.map(|lost| lost.remembered.unwrap_or_default()).fold(reached, Seq::min)
    };
    for lane in cursors::read_lanes(tx, Some(destination))? {
        tx.save_cursor(&Cursor { reached: lower(lane.generation, lane.lane, lane.reached), ..without_stop(lane) })?;
    }
    tx.clear_loss(destination)?;
    let mut earlier = tx.carried_over(destination)?;
    if let Some(earlier) = &mut earlier {
        earlier.lower(lower);
    }
    // The lanes that have no row continue from those of an earlier epoch, if there is one.
    if lost.lanes.iter().any(|lane| lane.remembered.is_none()) {
        let epoch = tx.identity()?.epoch - 1;
        earlier = (epoch > 0).then(|| EpochCarryover::restored(epoch, &lost.watermarks()));
    }
    tx.save_carried_over(destination, earlier.as_ref())?;
    for former in tx.former_splits(destination)? {
        let reached =
            former.reached.iter().zip(0..).map(|(reached, lane)| lower(former.generation, lane, *reached)).collect();
        tx.save_split(destination, &FormerAssignment { reached, ..former })?;
    }
    Ok(())
}
