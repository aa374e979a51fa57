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
use super::{StoredState, each_event};
use crate::StoreError;
use crate::lanes::Lease;

/// A blocked key while its events are compared with the ledger.
struct ComparedKey {
    row: BlockedGroup,
    /// Whether an event that is still pending has been found.
    has_first: bool,
}

impl ComparedKey {
    /// Takes the key's next event. True if the ledger has it, and no pending event precedes it.
    fn settles(&mut self, event: &Event, is_counted: bool, applied: &AppliedEvents) -> bool {
        if !self.has_first && applied.alone(event.seq) {
            self.row.waiting -= i64::from(is_counted);
            self.row.first = event.seq.next();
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
        if !std::mem::replace(&mut self.has_first, true) {
            self.row.first = event.seq;
        }
        self.row.waiting += i64::from(!is_counted);
        false
    }
}

/// The settlement that the lane's last holder would have saved.
pub fn unsaved(
    store: &dyn StoredState,
    lease: &Lease,
    applied: &AppliedEvents,
) -> Result<Option<Settlement>, StoreError> {
    let _snapshot = store.begin_read("comparing a ledger with its cursor")?;
    let history = RoutingHistory::load(store)?;
    let is_ours = |at: &super::LanePosition| (&*at.destination, at.lane) == (&*lease.destination, lease.lane);
    let Some((at, route)) = history.open().find(|(at, _)| is_ours(at)) else { return Ok(None) };
    let lane = LaneView::load(store, at)?;
    let mut saved = Settlement { acked_above: lane.state.acked_above.clone(), durable: true, ..Settlement::default() };
    let (mut keys, mut delivered) = (BTreeMap::<&OrderingGroup, ComparedKey>::new(), BTreeMap::<Arc<str>, i64>::new());
    let newest = applied.newest();
    each_event(store, lane.floor(), newest.max(lane.top()), |envelope| {
        let event = envelope.event();
        let is_passed = lane.has_passed(event.seq);
        let takes = route.accepts(&event) && !lane.state.decisions.replayed.contains(&event.seq);
        // A watermark passes a scheduled event without applying it. Its gaps say nothing about events that are for others.
        let is_covered = if takes {
            applied.alone(event.seq) || (applied.covers(&event) && event.deliver_after.is_none())
        } else {
            event.seq <= newest
        };
        let is_delivered = match lane.key_of(&event).filter(|_| takes) {
            _ if !is_passed && !is_covered => return Ok(ControlFlow::Continue(())),
            Some((line, row)) => {
                let key = keys.entry(line).or_insert_with(|| ComparedKey { row: row.clone(), has_first: false });
                key.settles(&event, is_passed, applied)
            }
            None => takes && !is_passed,
        };
        if !is_passed {
            saved.acked_above.insert(event.seq);
            saved.added.unrouted += i64::from(!takes);
        }
        if is_delivered {
            saved.added.delivered += 1;
            *delivered.entry(event.topic).or_default() += 1;
        }
        Ok(ControlFlow::Continue(()))
    })?;
    for (line, ComparedKey { row, has_first }) in keys {
        if !has_first && row.waiting == 0 && row.state != BlockedState::Held {
            saved.released.push(line.clone());
        } else if lane.state.blocked.get(line) != Some(&row) {
            saved.blocked.push((line.clone(), row));
        }
    }
    (saved.acked, saved.delivered) = (saved.acked_above.advance(lane.state.acked), delivered.into_iter().collect());
    let has_news = saved.added.total() > 0 || !saved.blocked.is_empty();
    Ok(has_news.then_some(saved))
}
