//! Continues with an outbox that was restored or copied: adopt and fast-forward.
//!
//! Invariant: both raise every fencing token, so that earlier holders stop. A running relay hands over its lanes first; nobody
//! delivers from a copy, or after a failover until a relay has resumed, so nobody is waited for there.

use std::cell::Cell;
use std::collections::BTreeSet;

use litepost_core::{Seq, SeqRanges};
use serde::Serialize;
use serde_json::json;

use super::lost::without_stop;
use super::operator::OperationTx;
use super::{Operator, cursors, refused};
use crate::admin::{AdminTx, CommitOrder, KeyFilter};
use crate::breaker::BreakerState;
use crate::ledger::LaneHistory;
use crate::lineage;
use crate::routing::undelivered::UndeliveredReason;
use crate::snapshot::{Cursor, Snapshot};
use crate::{StoreError, clock};

/// What [`Operator::adopt`] or [`Operator::fast_forward`] did, or would do.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct EpochChangeReport {
    /// The new epoch.
    pub epoch: i64,
    /// The lanes whose cursors were set.
    pub lanes: Vec<CursorMove>,
}

/// One lane's cursor before and after.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct CursorMove {
    /// The destination.
    pub destination: String,
    /// The lane.
    pub lane: u32,
    /// The old cursor.
    pub from: Seq,
    /// The new cursor; delivery continues after it.
    pub to: Seq,
    /// Events that were pending and now count as delivered.
    pub taken_for_delivered: i64,
}

impl Operator {
    /// Starts a new epoch that is delivered from the saved cursors on. A ledger that agrees with the log still
    /// prevents repeats.
    pub fn adopt(&mut self) -> Result<EpochChangeReport, StoreError> {
        self.start_epoch("adopt", |_, lanes, head| Ok(beyond(lanes, head).collect()))
    }

    /// As [`Operator::adopt`], if `is_needed` holds before and within its transaction.
    pub fn adopt_if(
        &mut self,
        is_needed: impl Fn(&dyn Snapshot) -> Result<bool, StoreError>,
    ) -> Result<Option<EpochChangeReport>, StoreError> {
        if !self.read(&is_needed)? {
            return Ok(None);
        }
        let is_late = Cell::new(false);
        let adopted = self.start_epoch("adopt", |snapshot, lanes, head| {
            is_late.set(!is_needed(snapshot)?);
            if is_late.get() {
                Err(refused("the outbox is adopted already", ""))
            } else {
                Ok(beyond(lanes, head).collect())
            }
        });
        if is_late.get() { Ok(None) } else { adopted.map(Some) }
    }

    /// Starts a new epoch, and counts the events up to `to` (or all) as delivered, including blocked ones, for `destination` or
    /// for all destinations.
    pub fn fast_forward(
        &mut self,
        destination: Option<&str>,
        to: Option<Seq>,
    ) -> Result<EpochChangeReport, StoreError> {
        self.start_epoch("fast-forward", |_, lanes, head| {
            let (chosen, others): (Vec<_>, Vec<_>) =
                lanes.into_iter().partition(|lane| destination.is_none_or(|name| lane.destination == name));
            if let (Some(name), true) = (destination, chosen.is_empty()) {
                return Err(StoreError::UnknownDestination { destination: name.to_owned() });
            }
            let to = to.unwrap_or(head);
            let furthest = chosen.iter().map(Cursor::furthest).max().unwrap_or_default().min(head);
            if to > head || to < furthest {
                return Err(StoreError::NotThere { asked: to, first: furthest, last: head });
            }
            Ok(chosen.into_iter().map(|lane| (lane, to)).chain(beyond(others, head)).collect())
        })
    }

    /// `targets` receives the state, all lanes and the newest position, and returns the lanes to move.
    fn start_epoch(
        &self,
        action: &'static str,
        targets: impl Fn(&dyn Snapshot, Vec<Cursor>, Seq) -> Result<Vec<(Cursor, Seq)>, StoreError>,
    ) -> Result<EpochChangeReport, StoreError> {
        let operation = |tx: OperationTx<'_>| {
            let (head, former) = (cursors::head(&*tx)?, tx.identity()?.epoch);
            let epoch = former.max(self.admin.disputed_epoch()?) + 1;
            tx.write(carry_over)?;
            let lanes = targets(&*tx, cursors::read_valid_lanes(&*tx, None)?, head)?.into_iter().map(|(lane, to)| {
                move_cursor_to(tx, Cursor { state: BreakerState::Closed.name().into(), state_error: None, ..lane }, to)
            });
            let done = EpochChangeReport { lanes: lanes.collect::<Result<_, _>>()?, epoch };
            tx.write(|tx| {
                // The epochs that a stopped destination has from another history are passed without delivering.
                for next in former + 1..=epoch {
                    tx.begin_epoch(next, head)?;
                    tx.fence(None)?;
                    // Destinations have confirmed nothing of the new epoch.
                    for lane in tx.cursors()? {
                        let lane = if lineage::dispute_of(&lane).is_some() { without_stop(lane) } else { lane };
                        tx.save_cursor(&Cursor { reached: Seq::ZERO, ..lane })?;
                    }
                }
                let moved: BTreeSet<&str> = done.lanes.iter().map(|lane| lane.destination.as_str()).collect();
                moved.into_iter().try_for_each(|destination| tx.rebase_tallies(destination))
            })?;
            let detail = json!({ "epoch": done.epoch, "head": head, "lanes": done.lanes });
            Ok((done, detail))
        };
        if self.read(|snapshot| Ok(snapshot.is_copy() || (snapshot.has_failed_over()? && !snapshot.is_original()?)))? {
            return self.run_audited(action, None, CommitOrder::DurableFirst, operation);
        }
        self.with_exclusive_lanes_of(action, None, operation)
    }
}

/// Records what each destination has confirmed, so that the new epoch does not hide a loss.
fn carry_over(tx: &dyn AdminTx) -> Result<(), StoreError> {
    let epoch = tx.identity()?.epoch;
    let destinations: BTreeSet<String> = tx.cursors()?.into_iter().map(|lane| lane.destination).collect();
    destinations.iter().try_for_each(|destination| {
        let is_stopped = tx.has_lost_data(destination)?;
        if is_stopped {
            crate::out_of_order::OutOfOrderRecord::read(tx.stored(), destination)?.keep_stop(tx.stored(), epoch)?;
        }
        let record = LaneHistory::read(tx, destination)?.carry_over(epoch, is_stopped);
        tx.save_carried_over(destination, record.as_ref())
    })
}

/// The lanes that have passed the end of the log, and must move back to it.
fn beyond(lanes: Vec<Cursor>, head: Seq) -> impl Iterator<Item = (Cursor, Seq)> {
    lanes.into_iter().filter(move |lane| lane.furthest() > head).map(move |lane| (lane, head))
}

/// Sets a lane's cursor to `to`, with nothing settled after it and nothing blocked. What this settles counts as delivered.
pub(super) fn move_cursor_to(tx: OperationTx<'_>, mut lane: Cursor, to: Seq) -> Result<CursorMove, StoreError> {
    let (from, before) = (lane.acked, lane.counters.delivered);
    lane.start_after = lane.start_after.min(to);
    let remainder = to.0 - lane.start_after.0 + lane.adjusted - (lane.counters.total() - before);
    lane.counters.delivered = remainder.max(0);
    lane.counters.unrouted += remainder.min(0);
    (lane.acked, lane.acked_above, lane.updated_at) = (to, Some(SeqRanges::default()), clock::wall());
    tx.write(|tx| {
        let keys = KeyFilter::of(&lane.destination).in_lane(lane.lane);
        let first = tx.key_totals(&keys)?.first.map_or(from.next(), |blocked| blocked.min(from.next()));
        tx.record_undelivered(&lane.destination, UndeliveredReason::FastForwarded, first..=to)?;
        tx.delete_keys(&keys)?;
        tx.save_cursor(&lane)
    })?;
    let taken_for_delivered = (lane.counters.delivered - before).max(0);
    Ok(CursorMove { destination: lane.destination, lane: lane.lane, from, to, taken_for_delivered })
}
