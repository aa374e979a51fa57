//! What a destination had done, and left pending, when it was removed from the configuration.
//!
//! No relay ends its routes, so they are ended here, in memory. Invariants: nothing is written; the route of a lane that a
//! relay may still hold stays open.

use std::collections::BTreeMap;

use litepost_core::pipeline::BlockedLine;
use litepost_core::{Event, Line, Split};

use super::RouteState;
use super::reroute::LaneView;
use super::routes::Route;
use crate::StoreError;
use crate::lanes::holder_is_gone;

/// The events that the destination took and did not settle. After a crash, its ledger has some of them.
#[derive(Clone, Debug, Default)]
pub(super) struct Unsettled {
    /// The last route of each lane, with the lane's blocked lines.
    lanes: Vec<(Route, BTreeMap<Line, BlockedLine>)>,
    /// The lane assignments whose ledger rows count.
    splits: Vec<(i64, Split)>,
}

impl Unsettled {
    /// See [`super::Predecessor::unsettled_in`].
    pub(super) fn rows_of(&self, event: &Event) -> Option<(Vec<(i64, u32)>, bool)> {
        let (route, blocked) = self.lanes.iter().find(|(route, _)| route.took(event))?;
        // A watermark passes scheduled events and those of blocked lines without applying them.
        let line = blocked.get(&Line::of(event, route.split.ordering));
        let in_order = event.deliver_after.is_none() && line.is_none_or(|line| event.seq < line.first);
        Some((self.splits.iter().map(|(generation, split)| (*generation, split.lane_of(event))).collect(), in_order))
    }
}

/// Ends the open ones of `routes` at what their lanes have settled, and returns the rest.
pub(super) fn end_routes(
    store: &dyn RouteState,
    destination: &str,
    routes: &mut [Route],
) -> Result<Unsettled, StoreError> {
    let mut unsettled = Unsettled::default();
    for route in routes.iter_mut().filter(|route| route.through.is_none() && route.routing.statements_only) {
        let (_, row) = store.load_lane(destination, route.lane)?;
        if row.held_by.as_ref().is_some_and(|beat| !beat.holder.as_deref().is_some_and(holder_is_gone)) {
            continue;
        }
        let lane = LaneView::load(store, destination, route.lane)?;
        let settled = lane.settled(&lane.recount(store, &route.routing)?);
        let former = row.former.iter().filter(|former| former.counts);
        unsettled.splits = former.map(|former| (former.generation, former.split.clone())).collect();
        unsettled.splits.push((row.generation, lane.split));
        unsettled.lanes.push((route.clone(), lane.state.blocked));
        route.through = Some(settled);
    }
    Ok(unsettled)
}
