//! Removes a destination that is no longer used, so that its cursor stops holding the log.
//!
//! Invariants: an unresolved dead letter or a pending replay is never deleted; only the number of the last lane assignment remains, so that a later
//! destination with the same name inherits nothing.

use std::ops::ControlFlow;

use litepost_core::pipeline::DeliveryCounters;
use litepost_core::{Seq, SeqRanges};
use serde::Serialize;
use serde_json::{Value as Json, json};

use super::chunks::{CHUNK_ROWS_MIN, TransactionBudget, pause_while_unfinished};
use super::cursors::{self, PendingEventFilter, settled_up_to};
use super::lanes::{BlockedCountDeltas, LaneChangeWrite, batch_by_lane, invalidate_ledger};
use super::{Operator, refused};
use crate::StoreError;
use crate::admin::{AdminTx, KeyFilter};
use crate::dead::DeadFilter;
use crate::remedy::Remedy;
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
        let (mut answer, mut lanes) = self
            .read(|snapshot| Ok((survey(snapshot, destination)?, Some(LanesToForget::read(snapshot, destination)?))))?;
        let mut deletions = Vec::new();
        let (total, mut done) = (i64::try_from(answer.letters).unwrap_or(i64::MAX), 0);
        loop {
            let unfinished = self.with_exclusive_lanes("forget", destination, |tx| {
                let Some(tx) = tx.writer() else { return Ok((None, Json::Null)) };
                let mut budget = TransactionBudget::start();
                if let Some(mut lanes) = lanes.take() {
                    // A relay may have settled more events before it handed over its lanes.
                    if progress(tx, destination)? != lanes.progress {
                        lanes = LanesToForget::read(tx, destination)?;
                        let acked = settled_up_to(tx, destination)?;
                        answer.events += tx.count_events(destination, acked, answer.acked)?;
                        answer.events -= tx.count_events(destination, answer.acked, acked)?;
                        answer.acked = acked;
                    }
                    routing::close(tx.stored(), destination, &lanes.states)?;
                    deletions = lanes.deletions;
                }
                if !delete_letters(tx, destination, &mut budget, &mut done)?
                    || !delete_marks(tx, destination, &mut budget)?
                    || !delete_keys(tx, destination, &mut budget, &mut deletions)?
                {
                    pause_while_unfinished(tx, destination, "forget", true)?;
                    return Ok((Some(budget), Json::Null));
                }
                // The ledger must not claim a later destination's events as applied.
                invalidate_ledger(tx, destination)?;
                tx.disown(destination)?;
                crate::left_out::forget_total(tx.stored(), &tx.state_name(destination)?)?;
                crate::lineage::forget_names(tx.stored(), destination)?;
                tx.clear_undelivered(destination, Seq(1))?;
                tx.delete_destination(destination)?;
                Ok((None, json!(answer)))
            })?;
            self.report_progress(if unfinished.is_some() { done } else { total }, total);
            let Some(budget) = unfinished else { return Ok(answer) };
            self.yield_write_lock(&budget);
        }
    }
}

/// What is read of a destination's lanes before the write lock is taken. They can have millions of scheduled events.
struct LanesToForget {
    progress: Vec<LaneProgressMark>,
    states: Vec<FinalLaneState>,
    /// The writes that delete their blocked keys.
    deletions: Vec<LaneChangeWrite>,
}

impl LanesToForget {
    fn read(snapshot: &dyn Snapshot, destination: &str) -> Result<Self, StoreError> {
        let keys = snapshot.keys(&KeyFilter::of(destination), u32::MAX)?;
        let (split, former) = (snapshot.split(destination)?, snapshot.former_splits(destination)?);
        let lanes = cursors::read_lanes(snapshot, Some(destination))?;
        let blocked = lanes.iter().map(|lane| blocked_events(snapshot.stored(), destination, lane.lane));
        let blocked = blocked.collect::<Result<Vec<_>, _>>()?;
        let mut all = blocked.concat();
        all.sort_unstable();
        let of_lane = |(lane, blocked): (Cursor, &Vec<Seq>)| {
            let own = keys.iter().filter(|key| key.lane == lane.lane).map(|key| (&key.line, &key.row));
            FinalLaneState {
                lane: lane.lane,
                unsettled: lane.ledger.then(|| UnsettledLedgerRows::new((lane.generation, &split), &former, own)),
                settled: settled_in_lane(lane.acked, &lane.acked_above.unwrap_or_default(), blocked, &all),
            }
        };
        Ok(Self {
            progress: progress(snapshot, destination)?,
            states: lanes.into_iter().zip(&blocked).map(of_lane).collect(),
            deletions: batch_by_lane(keys, LaneChangeWrite::Delete),
        })
    }
}

/// A lane's generation, cursor and counters. One of them changes whenever an event is settled, blocked or pending again.
type LaneProgressMark = (i64, Seq, Option<SeqRanges>, DeliveryCounters, i64);

fn progress(snapshot: &dyn Snapshot, destination: &str) -> Result<Vec<LaneProgressMark>, StoreError> {
    let of_lane = |lane: Cursor| (lane.generation, lane.acked, lane.acked_above, lane.counters, lane.adjusted);
    Ok(cursors::read_lanes(snapshot, Some(destination))?.into_iter().map(of_lane).collect())
}

fn survey(snapshot: &dyn Snapshot, destination: &str) -> Result<ForgetReport, StoreError> {
    snapshot.split(destination)?;
    require_resolved(snapshot, destination)?;
    let acked = settled_up_to(snapshot, destination)?;
    require_no_replays(snapshot, destination, acked)?;
    let events = snapshot.count_events(destination, acked, Seq(i64::MAX))?;
    let letters =
        snapshot.count_dead(&DeadFilter { destination: Some(destination.into()), ..DeadFilter::default() })?;
    Ok(ForgetReport { acked, events, letters: usize::try_from(letters).unwrap_or(usize::MAX) })
}

fn require_resolved(snapshot: &dyn Snapshot, destination: &str) -> Result<(), StoreError> {
    match snapshot.count_dead(&DeadFilter {
        destination: Some(destination.into()),
        done: Some(false),
        ..DeadFilter::default()
    })? {
        0 => Ok(()),
        open => {
            Err(refused(format!("{destination} has {open} unresolved dead letters"), Remedy::ResolveDeadLetters.hint()))
        }
    }
}

/// A replay is addressed to one destination, so no other would take it, and its dead letter counts as resolved.
fn require_no_replays(snapshot: &dyn Snapshot, destination: &str, settled: Seq) -> Result<(), StoreError> {
    let (mut replays, pending) = (Vec::new(), PendingEventFilter::read(snapshot, destination)?);
    snapshot.each_envelope(settled, Seq(i64::MAX), &mut |event| {
        replays.extend((event.only_for.as_deref() == Some(destination)).then_some(event));
    })?;
    for replay in replays {
        if pending.contains(snapshot, &replay)? && !snapshot.is_skipped(destination, replay.seq)? {
            return Err(refused(
                format!("event {} is a replayed dead letter that {destination} has not received", replay.seq),
                "configure the destination again, with other topics or tables, until it has delivered its replays; or mark them \
                 with `litepost skip`, after which `forget` deletes them without a dead letter",
            ));
        }
    }
    Ok(())
}

/// Purges dead letters until the chunk is full. True when none is left.
fn delete_letters(
    tx: &dyn AdminTx,
    destination: &str,
    budget: &mut TransactionBudget,
    done: &mut i64,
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
            if letter.replayed_at.or(letter.discarded_at).is_none() {
                require_resolved(tx, destination)?;
            }
            if budget.is_full() {
                return Ok(false);
            }
            budget.add_rows(1);
            budget.add_bytes(tx.dead_summary(letter.dead_id)?.map_or(0, |(_, bytes)| bytes));
            tx.purge(destination, letter.dead_id)?;
            *done += 1;
        }
    }
}

/// Deletes skip marks until the chunk is full. True when none is left.
fn delete_marks(tx: &dyn AdminTx, destination: &str, budget: &mut TransactionBudget) -> Result<bool, StoreError> {
    loop {
        let deleted = tx.delete_marks(destination, 500)?;
        budget.add_rows(deleted);
        if deleted == 0 || budget.is_full() {
            return Ok(deleted == 0);
        }
    }
}

/// Deletes blocked keys until the chunk is full. The last batch is left to be deleted with the destination; true when no other is.
fn delete_keys(
    tx: &dyn AdminTx,
    destination: &str,
    budget: &mut TransactionBudget,
    deletions: &mut Vec<LaneChangeWrite>,
) -> Result<bool, StoreError> {
    let mut moved = BlockedCountDeltas::default();
    while deletions.len() > 1
        && !budget.is_full()
        && let Some(write) = deletions.pop()
    {
        budget.add_rows(write.apply(tx, destination, &mut moved)?);
    }
    moved.save(tx, destination).map(|()| deletions.len() <= 1)
}
