//! Finds out for how long nobody has used a destination's lanes, by this process's monotonic clock.

use std::time::Duration;

use litepost_store::lease::LeaseExpiryTimer;
use litepost_store::routing::LanePosition;
use litepost_store::{LaneWrite, StoreError};

use crate::clock;

/// What one relay has seen of a destination's leases.
#[derive(Clone, Default)]
pub(crate) struct LaneUsage {
    /// The lanes at the last observation.
    pub(crate) lanes: Vec<LanePosition>,
    /// How often a heartbeat was found to have changed.
    pub(crate) heartbeat_changes: u32,
    /// For how long no lane had been taken or renewed at the last observation; `None` while a lease may be valid.
    pub(crate) unused_for: Option<Duration>,
    expiry_timer: Option<LeaseExpiryTimer>,
}

impl LaneUsage {
    /// Compares `lanes`, which were just read from `store`, with the last observation, and updates for how long they
    /// have been unused. Blocks.
    pub(crate) fn observe(&mut self, store: &mut dyn LaneWrite, lanes: Vec<LanePosition>) -> Result<(), StoreError> {
        let now = clock::instant();
        let previous_heartbeats = self.lanes.iter().map(LanePosition::heartbeat);
        let has_heartbeat_changed = !previous_heartbeats.eq(lanes.iter().map(LanePosition::heartbeat));
        // The first observation has no timer yet, and is not a change.
        if has_heartbeat_changed && self.expiry_timer.is_some() {
            self.expiry_timer = None;
            self.heartbeat_changes += 1;
        }

        let longest_lease_ms = lanes.iter().filter(|lane| lane.is_held()).map(|lane| lane.lease_ms).max();
        let is_any_lane_held = longest_lease_ms.is_some();
        let expiry_timer =
            self.expiry_timer.get_or_insert_with(|| LeaseExpiryTimer::new(longest_lease_ms.unwrap_or(0), now));
        let is_unused = !is_any_lane_held || expiry_timer.has_expired(now);
        self.unused_for = is_unused.then(|| now - expiry_timer.since());
        self.lanes = lanes;

        // A lease expires only if the write lock was free, so that its holder could have renewed it.
        if is_any_lane_held && expiry_timer.needs_lock_test(now) {
            store.test_write_lock()?;
            expiry_timer.lock_was_granted(now, clock::instant());
        }
        Ok(())
    }
}
