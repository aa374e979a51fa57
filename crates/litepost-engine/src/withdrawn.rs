//! Cleans up after the sinks of a withdrawn release: ends an expired lease, or a move that never began, either of which
//! would stop pruning.
//!
//! Invariant: a sink keeps its cursor, its filter and its pending events.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use litepost_store::lanes::{HolderInfo, LeaseClaim, LeaseHeartbeat, LeaseResponse};
use litepost_store::routing::{LanePosition, withdraw_empty_change};
use litepost_store::{LaneWrite, StoreError};
use parking_lot::{Mutex, MutexGuard};

use crate::lane_usage::LaneUsage;
use crate::{clock, rng};

/// A relay that waits for a move leaves its lane free for three seconds at a time.
const UNUSED_MS_MIN: i64 = 10_000;

/// The removed sinks of one outbox whose relay may be gone. It outlives the turns of the outbox, and a clone shares its state.
#[derive(Clone, Default)]
pub struct WithdrawnSinks(Arc<Mutex<HashMap<String, LaneUsage>>>);

impl WithdrawnSinks {
    /// Whether another round of housekeeping is needed to judge a sink.
    #[must_use]
    pub fn is_watching(&self) -> bool {
        !self.usage_by_sink().is_empty()
    }

    /// Watches the lanes of removed sinks ([`litepost_store::routing::RemovedSinkReport::unreleased`]). Once a sink has
    /// been unused for long enough, ends its leases and any unstarted move of topics to it. True if it ended any.
    pub(crate) fn release_unused(
        &self,
        store: &mut dyn LaneWrite,
        unreleased_lanes: &[LanePosition],
    ) -> Result<bool, StoreError> {
        let mut usage_by_sink = self.usage_by_sink();
        usage_by_sink.retain(|name, _| unreleased_lanes.iter().any(|position| position.destination == *name));

        let mut has_released = false;
        for lanes in unreleased_lanes.chunk_by(|one, other| one.destination == other.destination) {
            let destination = &lanes[0].destination;
            let usage = usage_by_sink.entry(destination.clone()).or_default();
            usage.observe(store, lanes.to_vec())?;

            let min_unused_ms = lanes.iter().map(|position| position.lease_ms).fold(UNUSED_MS_MIN, i64::max);
            // `unused_for` is `None` while a lane is in use, which is less than any `Some`.
            if usage.unused_for < Some(Duration::from_millis(min_unused_ms.unsigned_abs())) {
                continue;
            }

            // An unfinished move suspends all pruning, so it is cancelled if it has given the sink no event.
            if withdraw_empty_change(store.stored(), destination, lanes)? {
                tracing::warn!(destination, "withdrew the unfinished move to a removed destination");
                has_released = true;
            }
            for position in lanes.iter().filter(|position| position.is_held()) {
                has_released |= end_lease(store, position)?;
            }
        }
        Ok(has_released)
    }

    fn usage_by_sink(&self) -> MutexGuard<'_, HashMap<String, LaneUsage>> {
        self.0.lock()
    }
}

/// Takes and releases the lane, unless its heartbeat has changed. Returns whether it did.
fn end_lease(store: &mut dyn LaneWrite, position: &LanePosition) -> Result<bool, StoreError> {
    let claim = LeaseClaim {
        owner: rng::identity(),
        holder_json: HolderInfo::current().to_json(),
        lease_ms: position.lease_ms,
    };
    // The store compares only the token and the beat.
    let expired_heartbeat = LeaseHeartbeat {
        token: position.token,
        beat: position.beat,
        lease_ms: position.lease_ms,
        owner: String::new(),
        holder: None,
    };

    match store.acquire(&position.destination, position.lane, &claim, Some(&expired_heartbeat))? {
        LeaseResponse::Granted(lease) => {
            tracing::warn!(
                destination = position.destination,
                lane = position.lane,
                "ended the expired lease of a removed destination"
            );

            // Without a configuration, `set_routing` keeps the filter. It notes that a SQL sink may have applied
            // statements past its cursor.
            let configured_destinations = &[];
            let ledger_is_read = false;
            store.set_routing(&lease, configured_destinations, ledger_is_read, clock::wall())?;
            store.release(&lease)
        }
        // Delete the handover request. A requester that is alive asks again.
        LeaseResponse::WantedBy(request) => store.lapse(&request).map(|_| false),
        LeaseResponse::HeldBy(_) | LeaseResponse::Paused => Ok(false),
    }
}
