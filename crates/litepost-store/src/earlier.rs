//! Tells whether a rejected event may depend on an earlier one that is not delivered yet.
//!
//! Called by the relay after a foreign key violation. The store is asked, since the earlier event may be in another lane or
//! process. Invariant: an event only waits for earlier events, so no two wait for each other.

use litepost_core::pipeline::BlockedState;
use litepost_core::{OrderingGroup, Seq};

use crate::admin::{BlockedGroupInLane, KeyFilter};
use crate::{Snapshot, StoreError};

/// For each of a lane's rejected `events`: whether an earlier event of another ordering group is blocked or held, or another
/// lane has not come as far.
///
/// Scheduled events do not count. Neither does a single event that is using up its attempts on an error for which
/// `same_error(code, message)` is true: many wrong events would otherwise become dead letters one at a time.
pub fn may_wait(
    snapshot: &dyn Snapshot,
    destination: &str,
    lane: u32,
    events: &[(Seq, OrderingGroup)],
    same_error: impl Fn(&str, &str) -> bool,
) -> Result<Vec<bool>, StoreError> {
    let others = snapshot.cursors()?.into_iter().filter(|other| other.destination == destination && other.lane != lane);
    let slowest = others.map(|other| other.acked).min();

    let filter = KeyFilter { last: events.iter().map(|(seq, _)| *seq).max(), ..KeyFilter::of(destination) };
    let mut keys = snapshot.keys(&filter, u32::MAX)?;
    keys.retain(|BlockedGroupInLane { row, .. }| {
        let counting = row.state == BlockedState::Backoff && row.attempts > 0 && row.waiting <= 1;
        let (code, message) = (row.error_code.as_deref().unwrap_or_default(), row.error.as_deref().unwrap_or_default());
        row.state != BlockedState::Scheduled && !(counting && same_error(code, message))
    });

    // A key that is held by a dead letter begins after that letter.
    let first = |key: &BlockedGroupInLane| {
        if key.row.state == BlockedState::Held { key.row.first.prev() } else { key.row.first }
    };
    let waits = |(seq, line): &(Seq, OrderingGroup)| {
        slowest.is_some_and(|acked| acked < seq.prev()) || keys.iter().any(|key| first(key) < *seq && key.line != *line)
    };
    Ok(events.iter().map(waits).collect())
}
