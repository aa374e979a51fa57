//! Tells whether a rejected event may depend on an earlier one that is not delivered yet.
//!
//! Called by the relay after a foreign key violation. The store is asked, since the earlier event may be in another lane or
//! process. Invariant: an event only waits for earlier events, so no two wait for each other.

use litepost_core::pipeline::{BlockedGroup, BlockedState, OperatorDecisions};
use litepost_core::{OrderingGroup, Seq};

use crate::admin::{BlockedGroupInLane, KeyFilter};
use crate::{Snapshot, StoreError, routing};

/// For each of a lane's rejected `events`: whether an earlier event of another ordering group is blocked or held, or another
/// lane has not come as far.
///
/// Scheduled events do not count, nor does a key that is held by default, which must stop no other key for ever. Neither does a single event that is using up its attempts on an error for which
/// `is_same_error(code, message)` is true: many wrong events would otherwise become dead letters one at a time.
pub fn may_wait(
    snapshot: &dyn Snapshot,
    destination: &str,
    lane: u32,
    events: &[(Seq, OrderingGroup)],
    is_same_error: impl Fn(&str, &str) -> bool,
) -> Result<Vec<bool>, StoreError> {
    let other_lanes =
        snapshot.cursors()?.into_iter().filter(|cursor| cursor.destination == destination && cursor.lane != lane);
    let slowest_cursor = other_lanes.map(|cursor| cursor.acked).min();

    // A key that is blocked only after the last rejected event cannot precede any of them.
    let filter = KeyFilter { last: events.iter().map(|(seq, _)| *seq).max(), ..KeyFilter::of(destination) };
    let mut blocked_keys = snapshot.keys(&filter, u32::MAX)?;
    let has_chosen_holds = routing::holds_keys(snapshot.stored(), destination)?;
    blocked_keys.retain(|BlockedGroupInLane { row, .. }| {
        let is_retrying_one_event = row.state == BlockedState::Backoff && row.attempts > 0 && row.waiting <= 1;
        let code = row.error_code.as_deref().unwrap_or_default();
        let message = row.error.as_ref().map_or("", |error| &error.message);
        let is_held_by_default = row.state == BlockedState::Held
            && !has_chosen_holds
            && ![OperatorDecisions::PAUSED, OperatorDecisions::MAY_BE_APPLIED].contains(&code);
        row.state != BlockedState::Scheduled
            && !is_held_by_default
            && !(is_retrying_one_event && is_same_error(code, message))
    });

    // A key that is held by a dead letter begins after that letter, which is undelivered too.
    let first_blocked_seq = |row: &BlockedGroup| {
        if row.state == BlockedState::Held { row.first.prev() } else { row.first }
    };
    let follows_undelivered_event = |(seq, group): &(Seq, OrderingGroup)| {
        let is_other_lane_lagging = slowest_cursor.is_some_and(|cursor| cursor < seq.prev());
        is_other_lane_lagging
            || blocked_keys.iter().any(|BlockedGroupInLane { line: blocked_group, row, .. }| {
                first_blocked_seq(row) < *seq && blocked_group != group
            })
    };
    Ok(events.iter().map(follows_undelivered_event).collect())
}
