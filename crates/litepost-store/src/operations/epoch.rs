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
        self.start_epoch("adopt", |_, lanes, log_head| Ok(lanes_past_log_end(lanes, log_head).collect()))
    }

    /// Adopts a restored or copied outbox, as [`Operator::adopt`] does, if `is_needed` holds both before and within the
    /// transaction. Otherwise returns `None`.
    pub fn adopt_if(
        &mut self,
        is_needed: impl Fn(&dyn Snapshot) -> Result<bool, StoreError>,
    ) -> Result<Option<EpochChangeReport>, StoreError> {
        if !self.read(&is_needed)? {
            return Ok(None);
        }

        let is_no_longer_needed = Cell::new(false);
        let result = self.start_epoch("adopt", |snapshot, lanes, log_head| {
            is_no_longer_needed.set(!is_needed(snapshot)?);
            if is_no_longer_needed.get() {
                // This error only rolls the transaction back. It is never shown, so it has no hint.
                Err(refused("the outbox is adopted already", ""))
            } else {
                Ok(lanes_past_log_end(lanes, log_head).collect())
            }
        });
        if is_no_longer_needed.get() { Ok(None) } else { result.map(Some) }
    }

    /// Starts a new epoch, and counts the events up to `target_seq` (or all) as delivered, including blocked ones, for
    /// `destination` or for all destinations.
    pub fn fast_forward(
        &mut self,
        destination: Option<&str>,
        target_seq: Option<Seq>,
    ) -> Result<EpochChangeReport, StoreError> {
        self.start_epoch("fast-forward", |_, lanes, log_head| {
            let (selected_lanes, other_lanes): (Vec<_>, Vec<_>) =
                lanes.into_iter().partition(|lane| destination.is_none_or(|name| lane.destination == name));
            if let Some(name) = destination
                && selected_lanes.is_empty()
            {
                return Err(StoreError::UnknownDestination { destination: name.to_owned() });
            }

            let target_seq = target_seq.unwrap_or(log_head);
            // The target must not precede an event that a selected lane has already settled or blocked.
            let furthest_seq = selected_lanes.iter().map(Cursor::furthest).max().unwrap_or_default().min(log_head);
            if target_seq > log_head || target_seq < furthest_seq {
                return Err(StoreError::NotThere { asked: target_seq, first: furthest_seq, last: log_head });
            }

            // After a restore, other lanes may be past the end of the log, and must move back to it.
            let selected_moves = selected_lanes.into_iter().map(|lane| (lane, target_seq));
            Ok(selected_moves.chain(lanes_past_log_end(other_lanes, log_head)).collect())
        })
    }

    /// Starts a new epoch, the outbox's next generation after a restore or copy, and ends every lease. `choose_moves`
    /// receives a snapshot, all lanes and the log's newest position, and returns the lanes to move and their targets.
    fn start_epoch(
        &self,
        action: &'static str,
        choose_moves: impl Fn(&dyn Snapshot, Vec<Cursor>, Seq) -> Result<Vec<(Cursor, Seq)>, StoreError>,
    ) -> Result<EpochChangeReport, StoreError> {
        let all_destinations = None;
        let operation = |tx: OperationTx<'_>| {
            let log_head = cursors::head(&*tx)?;
            let old_epoch = tx.identity()?.epoch;
            // The new epoch must follow any in which a destination's records have contradicted the outbox.
            let new_epoch = old_epoch.max(self.admin.disputed_epoch()?) + 1;
            tx.write(carry_over_confirmed_positions)?;

            let mut cursor_moves = Vec::new();
            for (lane, target_seq) in choose_moves(&*tx, cursors::read_valid_lanes(&*tx, all_destinations)?, log_head)?
            {
                let healthy_lane = Cursor { state: BreakerState::Closed.name().into(), state_error: None, ..lane };
                let cursor_move = move_cursor_to(tx, healthy_lane, target_seq)?;
                cursor_moves.push(cursor_move);
            }

            tx.write(|tx| {
                // A destination may know later epochs than a restored outbox. Those begin and end here, empty.
                for epoch in old_epoch + 1..=new_epoch {
                    tx.begin_epoch(epoch, log_head)?;
                    tx.fence(all_destinations)?;
                    for lane in tx.cursors()? {
                        let new_epoch_ends_stop = lineage::dispute_of(&lane).is_some();
                        let lane = if new_epoch_ends_stop { without_stop(lane) } else { lane };
                        // Destinations have confirmed nothing of the new epoch.
                        tx.save_cursor(&Cursor { reached: Seq::ZERO, ..lane })?;
                    }
                }

                // The per-topic counters must agree with the moved cursors.
                let moved_destinations: BTreeSet<&str> =
                    cursor_moves.iter().map(|cursor_move| cursor_move.destination.as_str()).collect();
                moved_destinations.into_iter().try_for_each(|destination| tx.rebase_tallies(destination))
            })?;

            let audit_detail = json!({ "epoch": new_epoch, "head": log_head, "lanes": cursor_moves });
            Ok((EpochChangeReport { epoch: new_epoch, lanes: cursor_moves }, audit_detail))
        };

        // No relay has to hand over its lanes: none delivers from a copy, or after a failover until one has resumed.
        let can_skip_handover =
            self.read(|snapshot| Ok(snapshot.is_copy() || (snapshot.has_failed_over()? && !snapshot.is_original()?)))?;
        if can_skip_handover {
            return self.run_audited(action, all_destinations, CommitOrder::DurableFirst, operation);
        }
        self.with_exclusive_lanes_of(action, all_destinations, operation)
    }
}

/// Saves the positions that each destination has confirmed in the ending epoch. A new epoch resets them, and could
/// otherwise not detect that a destination has lost those events.
fn carry_over_confirmed_positions(tx: &dyn AdminTx) -> Result<(), StoreError> {
    let ending_epoch = tx.identity()?.epoch;
    let destinations: BTreeSet<String> = tx.cursors()?.into_iter().map(|lane| lane.destination).collect();

    destinations.iter().try_for_each(|destination| {
        let is_stopped_for_loss = tx.has_lost_data(destination)?;
        if is_stopped_for_loss {
            // Without this mark, the next epoch would mistake an emptied ledger for that of a new database.
            let record = crate::out_of_order::OutOfOrderRecord::read(tx.stored(), destination)?;
            record.mark_epoch_stopped(tx.stored(), ending_epoch)?;
        }

        let carryover = LaneHistory::read(tx, destination)?.build_carryover(ending_epoch, is_stopped_for_loss);
        tx.save_carried_over(destination, carryover.as_ref())
    })
}

/// The lanes that have passed the end of the log, and must move back to it.
fn lanes_past_log_end(lanes: Vec<Cursor>, log_head: Seq) -> impl Iterator<Item = (Cursor, Seq)> {
    lanes.into_iter().filter(move |lane| lane.furthest() > log_head).map(move |lane| (lane, log_head))
}

/// Sets a lane's cursor to `target_seq`, with nothing settled after it and nothing blocked. The events that this
/// settles count as delivered.
pub(super) fn move_cursor_to(tx: OperationTx<'_>, mut lane: Cursor, target_seq: Seq) -> Result<CursorMove, StoreError> {
    let old_acked = lane.acked;
    let old_delivered_count = lane.counters.delivered;
    lane.start_after = lane.start_after.min(target_seq);

    // The counters must add up to the number of events passed since the lane's start. `delivered` takes the remainder.
    // It cannot be negative, so an excess is subtracted from `unrouted`, the count of events for others.
    let count_from_rewinds_and_lane_changes = lane.adjusted;
    let passed_count = target_seq.0 - lane.start_after.0 + count_from_rewinds_and_lane_changes;
    let other_outcome_count = lane.counters.total() - old_delivered_count;
    let remainder = passed_count - other_outcome_count;
    lane.counters.delivered = remainder.max(0);
    lane.counters.unrouted += remainder.min(0);

    lane.acked = target_seq;
    lane.acked_above = Some(SeqRanges::default());
    lane.updated_at = clock::wall();
    tx.write(|tx| {
        let blocked_groups = KeyFilter::of(&lane.destination).in_lane(lane.lane);
        let first_blocked_seq = tx.key_totals(&blocked_groups)?.first;
        let first_pending_seq = first_blocked_seq.map_or(old_acked.next(), |seq| seq.min(old_acked.next()));
        tx.record_undelivered(&lane.destination, UndeliveredReason::FastForwarded, first_pending_seq..=target_seq)?;
        tx.delete_keys(&blocked_groups)?;
        tx.save_cursor(&lane)
    })?;

    let taken_for_delivered = (lane.counters.delivered - old_delivered_count).max(0);
    Ok(CursorMove {
        destination: lane.destination,
        lane: lane.lane,
        from: old_acked,
        to: target_seq,
        taken_for_delivered,
    })
}
