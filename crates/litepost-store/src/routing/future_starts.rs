//! The routes of destinations whose `start` was in the future at their registration.
//!
//! Such a lane moves its start position past the earlier events, while its stored route stays as it was. Invariant:
//! those events do not count as taken, so they are kept as unrouted unless another destination has them.

use litepost_core::Seq;

use super::ranges::gapless_end;
use super::routes::LaneRoute;
use super::{LanePosition, StoredState};
use crate::{StoreError, future_start};

#[derive(Default)]
pub(super) struct FutureStarts {
    /// The lowest position at which such a destination was registered.
    pub(super) earliest_registration: Option<Seq>,
    /// The lowest cursor of a lane that may still pass over later events, although its route takes them.
    pub(super) decided_through: Option<Seq>,
}

impl FutureStarts {
    /// Excludes the events that were passed over from a lane's first route.
    pub(super) fn apply(
        &mut self,
        store: &dyn StoredState,
        route: &mut LaneRoute,
        lanes: &[LanePosition],
    ) -> Result<(), StoreError> {
        let own_lanes = || lanes.iter().filter(|lane| lane.destination == route.destination());
        let registered_after = gapless_end(&route.settled_at_open);
        let start_after = own_lanes().map(|lane| lane.start_after).max().unwrap_or_default();
        let is_behind = |lane: &&LanePosition| lanes.iter().any(|other| other.acked > lane.acked);
        let waiting_cursor =
            own_lanes().filter(|lane| lane.acked == lane.start_after).filter(is_behind).map(|lane| lane.acked).min();

        // Most destinations need no query.
        let may_have_future_start = registered_after < start_after || waiting_cursor.is_some();
        if !may_have_future_start || future_start::read(store, route.destination())?.is_none() {
            return Ok(());
        }

        if registered_after < start_after {
            route.settled_at_open.insert_range(Seq(1), start_after);
        }
        self.earliest_registration = self.earliest_registration.into_iter().chain([registered_after]).min();
        self.decided_through = self.decided_through.into_iter().chain(waiting_cursor).min();
        Ok(())
    }
}
