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
    pub(crate) changes: u32,
    /// For how long no lane had been taken or renewed at the last observation; `None` while a lease may be valid.
    pub(crate) unused_for: Option<Duration>,
    silence: Option<LeaseExpiryTimer>,
}

impl LaneUsage {
    /// Compares `lanes`, which were just read from `store`, with the last observation. Blocks.
    pub(crate) fn observe(&mut self, store: &mut dyn LaneWrite, lanes: Vec<LanePosition>) -> Result<(), StoreError> {
        let now = clock::instant();
        if !self.lanes.iter().map(LanePosition::heartbeat).eq(lanes.iter().map(LanePosition::heartbeat)) {
            self.changes += u32::from(self.silence.take().is_some());
        }
        let lease_ms = lanes.iter().filter(|at| at.is_held()).map(|at| at.lease_ms).max();
        let silence = self.silence.get_or_insert_with(|| LeaseExpiryTimer::new(lease_ms.unwrap_or(0), now));
        self.unused_for = (lease_ms.is_none() || silence.has_expired(now)).then(|| now - silence.since());
        self.lanes = lanes;
        if lease_ms.is_some() && silence.needs_lock_test(now) {
            store.test_write_lock()?;
            silence.lock_was_granted(now, clock::instant());
        }
        Ok(())
    }
}
