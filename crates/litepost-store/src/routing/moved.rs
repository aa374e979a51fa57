//! What a SQL destination applied of tables that it no longer takes, so that their next destination does not repeat it.
//!
//! No relay ends the routes of a destination that was removed from the configuration, so they are ended here, in memory.
//! Invariants: nothing is written; an event is attributed to a destination only if its cursor or its ledger shows that.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::ControlFlow;

use litepost_core::pipeline::BlockedLine;
use litepost_core::{Event, Line, Seq, Split};

use super::lane::LaneView;
use super::ranges::top;
use super::routes::{self, History, Route};
use super::{RouteState, each_event};
use crate::StoreError;
use crate::lanes::{Routing, holder_is_gone};

const DOING: &str = "reading a destination's previous topics";

/// A destination with a ledger that took events which its configuration no longer gives it.
#[derive(Clone, Debug)]
pub struct Predecessor {
    configured: Routing,
    /// Its routes with another filter.
    routes: Vec<Route>,
    /// The successor was told to apply everything up to here again.
    reapplied: Seq,
    /// If it was removed, the last route and the blocked keys of each lane. After a crash, its ledger has some of the events
    /// that they did not settle.
    unsettled: Vec<(Route, BTreeMap<Line, BlockedLine>)>,
    /// The lane assignments whose ledger rows count for those events.
    splits: Vec<(i64, Split)>,
    forgotten: Option<Forgotten>,
    is_held: bool,
}

/// Which topics of a forgotten destination count as moved. A destination that began with any other topic gets all of it.
#[derive(Clone, Debug)]
struct Forgotten {
    /// The successor's filters. A topic counts if it was added to them.
    filters: Vec<Routing>,
    /// The former and the configured filters of the destinations that are not forgotten. A topic counts if it moves on from one.
    moves: Vec<(Routing, Routing)>,
}

impl Forgotten {
    fn has_moved(&self, event: &Event) -> bool {
        self.filters.iter().any(|filter| !filter.takes(event))
            || self.moves.iter().any(|(former, configured)| former.takes(event) && !configured.takes(event))
    }
}

impl Predecessor {
    /// Its name.
    #[must_use]
    pub fn destination(&self) -> &str {
        &self.configured.destination
    }

    /// Whether a relay holds one of its lanes.
    #[doc(hidden)]
    #[must_use]
    pub fn is_held(&self) -> bool {
        self.is_held
    }

    /// The lane that settled the event under an earlier filter.
    #[must_use]
    pub fn settled_in(&self, event: &Event) -> Option<u32> {
        let mut closed = self.routes.iter().filter(|route| route.through.is_some());
        closed.find(|route| route.took(event)).filter(|_| self.has_moved(event)).map(|route| route.lane)
    }

    /// Whether an earlier filter that takes the event is still in force, so that the answer is not final.
    #[must_use]
    pub fn may_take(&self, event: &Event) -> bool {
        self.routes.iter().any(|route| route.through.is_none() && route.took(event)) && self.has_moved(event)
    }

    /// For an event that a removed destination took and did not settle, the ledger rows (lane assignment and lane) that may
    /// show it as applied, and whether their watermark counts for it.
    #[must_use]
    pub fn unsettled_in(&self, event: &Event) -> Option<(Vec<(i64, u32)>, bool)> {
        let (route, blocked) = self.unsettled.iter().find(|(route, _)| route.took(event) && self.has_moved(event))?;
        // A watermark passes scheduled events and those of blocked keys without applying them.
        let key = blocked.get(&Line::of(event, route.split.ordering));
        let in_order = event.deliver_after.is_none() && key.is_none_or(|key| event.seq < key.first);
        Some((self.splits.iter().map(|(generation, split)| (*generation, split.lane_of(event))).collect(), in_order))
    }

    /// Whether the file no longer knows what the destination's database has confirmed.
    #[must_use]
    pub fn is_forgotten(&self) -> bool {
        self.forgotten.is_some()
    }

    /// It has applied no event after this position.
    #[doc(hidden)]
    #[must_use]
    pub fn last(&self) -> Seq {
        let routes = self.routes.iter().chain(self.unsettled.iter().map(|(route, _)| route));
        routes.map(|route| route.through.as_ref().map_or(Seq(i64::MAX), top)).max().unwrap_or_default()
    }

    fn has_moved(&self, event: &Event) -> bool {
        self.forgotten.as_ref().is_none_or(|forgotten| forgotten.has_moved(event))
            && event.seq > self.reapplied
            && event.only_for.is_none()
            && !self.configured.takes(event)
    }

    /// Ends the open routes at what their lanes have settled, except where a relay may still hold the lane.
    fn end_routes(&mut self, store: &dyn RouteState, history: &History) -> Result<(), StoreError> {
        for at in
            history.lanes_of(&self.configured.destination).filter(|at| at.holder.as_deref().is_none_or(holder_is_gone))
        {
            let is_open = |route: &&mut Route| route.through.is_none() && route.lane == at.lane;
            let Some(route) = self.routes.iter_mut().find(is_open) else { continue };
            let (state, row) = store.load_lane(&at.destination, at.lane)?;
            let (lane, former) = (LaneView { at, state }, row.former.iter().filter(|former| former.counts));
            self.splits = former.map(|former| (former.generation, former.split.clone())).collect();
            self.splits.push((row.generation, at.split.clone()));
            let settled = lane.settled(store)?;
            self.unsettled.push((route.clone(), lane.state.blocked));
            route.through = Some(settled);
        }
        Ok(())
    }
}

/// The destinations that may have applied events which are now for `successor`: some of `others`, given with their
/// configured filters, and those that are no longer configured. One of the latter may have had the successor's own name.
pub fn predecessors(
    store: &dyn RouteState,
    successor: &str,
    others: &[Routing],
) -> Result<Vec<Predecessor>, StoreError> {
    let _snapshot = store.begin_read(DOING)?;
    let (history, reapplied, mut found) = (History::load(store)?, store.reapplied_upto(successor)?, Vec::new());
    let names: BTreeSet<&str> = history.recorded().iter().map(Route::destination).collect();
    for name in names {
        let is_own = name == successor;
        let kept = others.iter().find(|other| other.destination == name && !is_own);
        let lane = history.lanes_of(name).next().filter(|_| !is_own);
        let configured = kept.cloned().unwrap_or_else(|| routes::nothing(name));
        let is_former = |route: &&Route| route.routing.statements_only && !route.has_filter_of(&configured);
        let ended = history.of(name).filter(|route| !is_own || route.through.is_some());
        let routes: Vec<Route> = ended.filter(is_former).cloned().collect();
        if routes.is_empty() || lane.map_or(kept.is_some(), |at| !at.has_ledger) {
            continue;
        }
        let filters = history.of(successor).filter(|_| !is_own).map(|route| route.routing.clone());
        let forgotten = lane.is_none().then(|| Forgotten { filters: filters.collect(), moves: Vec::new() });
        let is_held = history.lanes_of(name).any(|at| at.holder.is_some());
        let mut other = Predecessor {
            configured,
            routes,
            reapplied,
            unsettled: Vec::new(),
            splits: Vec::new(),
            forgotten,
            is_held,
        };
        if kept.is_none() && !is_own {
            other.end_routes(store, &history)?;
        }
        found.push(other);
    }
    let mut moves = Vec::new();
    for other in found.iter().filter(|other| !other.is_forgotten()) {
        moves.extend(other.routes.iter().map(|route| (route.routing.clone(), other.configured.clone())));
    }
    found.retain(|other| other.destination() != successor || !moves.is_empty());
    for forgotten in found.iter_mut().filter_map(|other| other.forgotten.as_mut()) {
        forgotten.moves.clone_from(&moves);
    }
    Ok(found)
}

/// Whether `successor` has yet to settle an event up to `last` that `old` took, or any that it inherited from a forgotten destination.
/// Until it has, it needs the state of `old` to skip the statements that are already applied.
pub fn is_taking_over(store: &dyn RouteState, old: &str, successor: &Routing, last: Seq) -> Result<bool, StoreError> {
    let _snapshot = store.begin_read(DOING)?;
    let (history, mut lanes, mut found) = (History::load(store)?, Vec::new(), false);
    for (at, route) in history.open().filter(|(at, _)| at.destination == successor.destination) {
        if route.has_filter_of(successor) && !route.is_changing() {
            lanes.push(LaneView::load(store, at)?);
        }
    }
    each_event(store, Seq::ZERO, Seq(i64::MAX), |envelope| {
        let event = envelope.event();
        let is_inherited = |route: &Route| {
            route.routing.statements_only
                && route.through.is_some()
                && (route.destination() == successor.destination
                    || history.lanes_of(route.destination()).next().is_none())
                && history.of(old).any(|own| own.routing.takes(&event))
        };
        found = successor.takes(&event)
            && history
                .takers(&event)
                .any(|route| (route.destination() == old && event.seq <= last) || is_inherited(route))
            && lanes.iter().find(|lane| lane.owns(&event)).is_none_or(|lane| lane.is_pending(&event));
        Ok(if found { ControlFlow::Break(()) } else { ControlFlow::Continue(()) })
    })?;
    Ok(found)
}
