//! Reads a destination's ledger into its cursor.
//!
//! After a crash the ledger is ahead of the outbox. Its watermark does not say which filter was in force, so that progress is
//! saved before the filter changes. Invariant: afterwards the lane has passed every event that a watermark covers, and no event
//! that the ledger has is pending.

use std::collections::BTreeMap;
use std::ops::ControlFlow;
use std::sync::Arc;

use litepost_core::pipeline::{BlockedGroup, BlockedState, Settlement};
use litepost_core::{AppliedEvents, Event, OrderingGroup};

use super::lane::LaneView;
use super::routes::RoutingHistory;
use super::{LanePosition, StoredState, scan_events};
use crate::StoreError;
use crate::lanes::Lease;

/// A blocked key while its events are compared with the ledger.
struct ComparedKey {
    row: BlockedGroup,
    /// Whether an event that is still pending has been found.
    has_pending_event: bool,
}

impl ComparedKey {
    /// Updates the blocked key's row for its next event. Settles the event and returns true if the ledger has it, and
    /// no pending event precedes it. `is_counted` says whether `row.waiting` already includes the event.
    fn try_settle(&mut self, event: &Event, is_counted: bool, ledger: &AppliedEvents) -> bool {
        // A blocked event counts as applied only if the ledger records it individually.
        if !self.has_pending_event && ledger.alone(event.seq) {
            self.row.waiting -= i64::from(is_counted);
            self.row.first = event.seq.next();

            // The attempts and the error belonged to the event that is now settled.
            if self.row.state != BlockedState::Held {
                self.row = BlockedGroup {
                    state: BlockedState::Releasing,
                    attempts: 0,
                    error_code: None,
                    error: None,
                    ..self.row
                };
            }
            return true;
        }

        if !self.has_pending_event {
            self.has_pending_event = true;
            self.row.first = event.seq;
        }
        self.row.waiting += i64::from(!is_counted);
        false
    }
}

/// Compares a lane's state with its destination's ledger, which is ahead after a crash. Returns the settlement that the
/// lane's last holder would have saved; `None` if there is nothing to save.
pub fn unsaved(
    store: &dyn StoredState,
    lease: &Lease,
    ledger: &AppliedEvents,
) -> Result<Option<Settlement>, StoreError> {
    let _snapshot = store.begin_read("comparing a ledger with its cursor")?;
    let history = RoutingHistory::load(store)?;
    let is_leased = |lane: &LanePosition| *lane.destination == *lease.destination && lane.lane == lease.lane;
    let Some((lane, route)) = history.open_routes().find(|(lane, _)| is_leased(lane)) else { return Ok(None) };
    let lane_view = LaneView::load(store, lane)?;

    let mut settlement =
        Settlement { acked_above: lane_view.state.acked_above.clone(), durable: true, ..Settlement::default() };
    let mut blocked_keys = BTreeMap::<&OrderingGroup, ComparedKey>::new();
    let mut delivered_by_topic = BTreeMap::<Arc<str>, i64>::new();
    let ledger_end = ledger.newest();
    scan_events(store, lane_view.settled_through(), ledger_end.max(lane_view.last_passed_seq()), |envelope| {
        let event = envelope.event();
        let was_settled_or_blocked = lane_view.has_passed(event.seq);
        // A replayed event is ignored, because a later one replaces it.
        let is_for_lane = route.accepts(&event) && !lane_view.state.decisions.replayed.contains(&event.seq);

        // The ledger's position passes a scheduled event without applying it. The ledger records nothing about events
        // that are not for this lane, so those count up to its end.
        let is_covered_by_ledger = if is_for_lane {
            let is_applied_out_of_order = ledger.alone(event.seq);
            is_applied_out_of_order || (ledger.covers(&event) && event.deliver_after.is_none())
        } else {
            event.seq <= ledger_end
        };
        if !was_settled_or_blocked && !is_covered_by_ledger {
            return Ok(ControlFlow::Continue(()));
        }

        let is_newly_delivered = match lane_view.blocked_group_of(&event).filter(|_| is_for_lane) {
            Some((group, row)) => blocked_keys
                .entry(group)
                .or_insert_with(|| ComparedKey { row: row.clone(), has_pending_event: false })
                .try_settle(&event, was_settled_or_blocked, ledger),
            None => is_for_lane && !was_settled_or_blocked,
        };

        if !was_settled_or_blocked {
            settlement.acked_above.insert(event.seq);
            settlement.added.unrouted += i64::from(!is_for_lane);
        }
        if is_newly_delivered {
            settlement.added.delivered += 1;
            *delivered_by_topic.entry(event.topic).or_default() += 1;
        }
        Ok(ControlFlow::Continue(()))
    })?;

    for (group, ComparedKey { row, has_pending_event }) in blocked_keys {
        if !has_pending_event && row.waiting == 0 && row.state != BlockedState::Held {
            settlement.released.push(group.clone());
        } else if lane_view.state.blocked.get(group) != Some(&row) {
            settlement.blocked.push((group.clone(), row));
        }
    }
    settlement.acked = settlement.acked_above.advance(lane_view.state.acked);
    settlement.delivered = delivered_by_topic.into_iter().collect();

    let has_changes = settlement.added.total() > 0 || !settlement.blocked.is_empty();
    Ok(has_changes.then_some(settlement))
}
