//! Ends what a withdrawn release has left of its sinks, and what would stop pruning: an expired lease, or a move that never began.
//!
//! Invariant: a sink keeps its cursor, its filter and its pending events.

use std::collections::HashMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use litepost_store::lanes::{HolderInfo, LeaseClaim, LeaseHeartbeat, LeaseResponse};
use litepost_store::routing::{LanePosition, withdraw_empty_change};
use litepost_store::{LaneWrite, StoreError};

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
        !self.watched().is_empty()
    }

    /// Observes [`litepost_store::routing::RemovedSinkReport::unreleased`], and releases the sinks that nobody uses. True if there was one.
    pub(crate) fn release_unused(
        &self,
        store: &mut dyn LaneWrite,
        unreleased: &[LanePosition],
    ) -> Result<bool, StoreError> {
        let (mut watched, mut has_released) = (self.watched(), false);
        watched.retain(|name, _| unreleased.iter().any(|at| at.destination == *name));
        for lanes in unreleased.chunk_by(|one, other| one.destination == other.destination) {
            let destination = &lanes[0].destination;
            let usage = watched.entry(destination.clone()).or_default();
            usage.observe(store, lanes.to_vec())?;
            let needed_ms = lanes.iter().map(|at| at.lease_ms).fold(UNUSED_MS_MIN, i64::max);
            if usage.unused_for < Some(Duration::from_millis(needed_ms.unsigned_abs())) {
                continue;
            }
            if withdraw_empty_change(store.stored(), destination, lanes)? {
                tracing::warn!(destination, "withdrew the unfinished move to a removed destination");
                has_released = true;
            }
            for at in lanes.iter().filter(|at| at.is_held()) {
                has_released |= end_lease(store, at)?;
            }
        }
        Ok(has_released)
    }

    fn watched(&self) -> MutexGuard<'_, HashMap<String, LaneUsage>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Takes and releases the lane, unless its heartbeat has changed. Returns whether it did.
fn end_lease(store: &mut dyn LaneWrite, at: &LanePosition) -> Result<bool, StoreError> {
    let claim =
        LeaseClaim { owner: rng::identity(), holder_json: HolderInfo::current().to_json(), lease_ms: at.lease_ms };
    let expired =
        LeaseHeartbeat { token: at.token, beat: at.beat, lease_ms: at.lease_ms, owner: String::new(), holder: None };
    match store.acquire(&at.destination, at.lane, &claim, Some(&expired))? {
        LeaseResponse::Granted(lease) => {
            tracing::warn!(
                destination = at.destination,
                lane = at.lane,
                "ended the expired lease of a removed destination"
            );
            store.set_routing(&lease, &[], false, clock::wall())?;
            store.release(&lease)
        }
        // A requester that is alive asks again.
        LeaseResponse::WantedBy(request) => store.lapse(&request).map(|_| false),
        LeaseResponse::HeldBy(_) | LeaseResponse::Paused => Ok(false),
    }
}
