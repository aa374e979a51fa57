//! What a SQL destination applied of tables that it no longer takes, so that their next destination does not repeat it.
//!
//! No relay ends the routes of a destination that was removed from the configuration, so they are ended here, in memory.
//! Invariants: nothing is written; an event is attributed to a destination only if its cursor or its ledger shows that.

use std::collections::BTreeSet;
use std::ops::{ControlFlow, Range};

use litepost_core::{Event, Seq};

use super::lane::LaneView;
use super::routes::{self, LaneRoute, LedgerEra, RoutingHistory};
use super::{StoredState, UnsettledLedgerRows, each_event};
use crate::StoreError;
use crate::lanes::{DestinationFilter, holder_is_gone};

const DOING: &str = "reading a destination's previous topics";

/// A destination with a ledger that took events which its configuration no longer gives it.
#[derive(Clone, Debug)]
pub struct PredecessorDestination {
    configured: DestinationFilter,
    /// Its routes with another filter.
    routes: Vec<LaneRoute>,
    /// The successor was told to apply everything up to here again.
    reapplied: Seq,
    /// Which of the ledger rows under its name are its own.
    eras: Range<LedgerEra>,
    forgotten: Option<ForgottenTopics>,
    is_held: bool,
}

/// Which topics of a forgotten destination count as moved. A destination that began with any other topic gets all of it.
#[derive(Clone, Debug)]
struct ForgottenTopics {
    /// The successor's filters. A topic counts if it was added to them.
    filters: Vec<DestinationFilter>,
    /// The former routes and the configured filters of the destinations that are not forgotten. An event also counts if one of
    /// them passed it while it had the topic, and then gave the topic up.
    moves: Vec<(LaneRoute, DestinationFilter)>,
}

impl ForgottenTopics {
    fn has_moved(&self, event: &Event) -> bool {
        let moves_on = |(former, configured): &(LaneRoute, DestinationFilter)| {
            let was_passed = former.through.as_ref().is_none_or(|through| through.contains(event.seq));
            was_passed && former.accepts(event) && !configured.takes(event)
        };
        self.filters.iter().any(|filter| !filter.takes(event)) || self.moves.iter().any(moves_on)
    }
}

impl PredecessorDestination {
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

    /// Whether it wrote a ledger row that has its name, rather than an earlier or later destination.
    #[doc(hidden)]
    #[must_use]
    pub fn wrote(&self, row: LedgerEra) -> bool {
        self.eras.contains(&row)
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
        self.routes.iter().any(|route| route.through.is_none() && route.accepts(event)) && self.has_moved(event)
    }

    /// Whether it took the event's table only from a later position on. Scheduled events have no order to keep.
    #[doc(hidden)]
    #[must_use]
    pub fn began_after(&self, event: &Event) -> bool {
        self.routes.iter().any(|route| route.before.contains(event.seq) && route.accepts(event))
            && !self.routes.iter().any(|route| route.took(event))
            && event.deliver_after.is_none()
            && self.has_moved(event)
    }

    /// For an event that a removed or forgotten destination took and did not settle, the ledger rows (lane assignment and lane) that may
    /// show it as applied, and whether their watermark counts for it.
    #[must_use]
    pub fn unsettled_in(&self, event: &Event) -> Option<(Vec<(i64, u32)>, bool)> {
        self.routes.iter().find_map(|route| {
            let ledger = route.unsettled.as_ref().filter(|_| route.had(event) && self.has_moved(event))?;
            Some((ledger.rows(event), ledger.is_in_order(event, route.split.ordering)))
        })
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
        self.routes.iter().map(LaneRoute::last).max().unwrap_or_default()
    }

    fn has_moved(&self, event: &Event) -> bool {
        self.forgotten.as_ref().is_none_or(|forgotten| forgotten.has_moved(event))
            && event.seq > self.reapplied
            && event.only_for.is_none()
            && !self.configured.takes(event)
    }

    /// Ends the open routes at what their lanes have settled, except where a relay may still hold the lane.
    fn end_routes(&mut self, store: &dyn StoredState, history: &RoutingHistory) -> Result<(), StoreError> {
        for at in
            history.lanes_of(&self.configured.destination).filter(|at| at.holder.as_deref().is_none_or(holder_is_gone))
        {
            let is_open = |route: &&mut LaneRoute| route.through.is_none() && route.lane == at.lane;
            let Some(route) = self.routes.iter_mut().find(is_open) else { continue };
            let (state, row) = store.load_lane(&at.destination, at.lane)?;
            route.unsettled =
                Some(UnsettledLedgerRows::new((row.generation, &at.split), &row.former, state.blocked.iter()));
            (route.through, route.ended_at) = (Some(LaneView { at, state }.settled(store)?), store.newest_position()?);
        }
        Ok(())
    }
}

/// The destinations that may have applied events which are now for `successor`: some of `others`, given with their
/// configured filters, and those that are no longer configured. One of the latter may have had the successor's own name.
pub fn predecessors(
    store: &dyn StoredState,
    successor: &str,
    others: &[DestinationFilter],
) -> Result<Vec<PredecessorDestination>, StoreError> {
    let _snapshot = store.begin_read(DOING)?;
    let (history, reapplied, mut found) = (RoutingHistory::load(store)?, store.reapplied_upto(successor)?, Vec::new());
    // One name may have belonged to several destinations.
    let all: BTreeSet<(&str, Option<LedgerEra>)> =
        history.recorded().iter().map(|route| (route.destination(), route.forgotten)).collect();
    let mut moves = Vec::new();
    for (name, end) in all.into_iter().filter(|one| *one != (successor, None)) {
        let kept = others.iter().find(|other| other.destination == name && end.is_none());
        let lane = history.lanes_of(name).next().filter(|_| end.is_none());
        let configured = kept.cloned().unwrap_or_else(|| routes::nothing(name));
        let is_former = |route: &&LaneRoute| {
            route.forgotten == end && route.routing.statements_only && !route.has_filter_of(&configured)
        };
        let routes: Vec<LaneRoute> = history.of(name).filter(is_former).cloned().collect();
        if routes.is_empty() || lane.map_or(kept.is_some(), |at| !at.has_ledger) {
            continue;
        }
        let own = history.of_present(successor).filter(|_| name != successor);
        let filters = own.map(|route| route.routing.clone()).collect();
        let end = end.unwrap_or((i64::MAX, 0));
        let start = history.of(name).filter_map(|route| route.forgotten).filter(|earlier| *earlier < end).max();
        let mut other = PredecessorDestination {
            configured,
            routes,
            reapplied,
            eras: start.unwrap_or_default()..end,
            forgotten: lane.is_none().then(|| ForgottenTopics { filters, moves: Vec::new() }),
            is_held: lane.is_some() && history.lanes_of(name).any(|at| at.holder.is_some()),
        };
        if kept.is_none() && lane.is_some() {
            other.end_routes(store, &history)?;
        }
        if lane.is_some() {
            moves.extend(other.routes.iter().map(|route| (route.clone(), other.configured.clone())));
        }
        found.push(other);
    }
    for forgotten in found.iter_mut().filter_map(|other| other.forgotten.as_mut()) {
        forgotten.moves.clone_from(&moves);
    }
    Ok(found)
}

/// Whether `successor` has yet to settle an event up to `last` that `old` took, or any that it inherited from a forgotten destination.
/// Until it has, it needs the state of `old` to skip the statements that are already applied.
pub fn is_taking_over(
    store: &dyn StoredState,
    old: &str,
    successor: &DestinationFilter,
    last: Seq,
) -> Result<bool, StoreError> {
    let _snapshot = store.begin_read(DOING)?;
    let (history, mut lanes, mut found) = (RoutingHistory::load(store)?, Vec::new(), false);
    for (at, route) in history.open().filter(|(at, _)| at.destination == successor.destination) {
        if route.has_filter_of(successor) && !route.is_changing() {
            lanes.push(LaneView::load(store, at)?);
        }
    }
    each_event(store, Seq::ZERO, Seq(i64::MAX), |envelope| {
        let event = envelope.event();
        let is_inherited = |route: &LaneRoute| {
            route.routing.statements_only
                && (route.forgotten.is_some() || history.lanes_of(route.destination()).next().is_none())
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
