//! Hands the pending events of a destination to its successor, whose cursor may have passed them.
//!
//! Such events are not unrouted if a third destination takes them. A successor that changes its filter first finds them in the
//! old destination's lanes. Otherwise the old destination has retained them for it. Invariant: they are retained in the
//! transaction that ends the old route, so the successor sees one or the other.

use std::ops::ControlFlow;

use litepost_core::{Event, Millis, Seq, SeqRanges};

use super::handover::lanes_of;
use super::reroute::LaneView;
use super::routes::{History, Route};
use super::unrouted::retention;
use super::{DEFAULT_RETAIN_UNROUTED_MS, RouteState, each_event};
use crate::StoreError;
use crate::lanes::Routing;

/// The pending events of removed destinations, and of tables that a SQL destination gives up.
#[derive(Default)]
pub(super) struct Backlog<'a> {
    /// The open route of each lane, what the lane has settled, and the configured filter that will replace the route.
    lanes: Vec<(&'a Route, SeqRanges, Option<&'a Routing>)>,
    /// The ended routes of other SQL destinations.
    ended: Vec<&'a Route>,
    /// The position after which the backlog starts, if there can be one.
    pub(super) after: Option<Seq>,
}

impl<'a> Backlog<'a> {
    /// Reads the backlog that `successor` may take over: a SQL destination that of SQL destinations, any other the rest.
    pub(super) fn load(
        store: &dyn RouteState,
        history: &'a History,
        successor: &Routing,
        configured: &'a [Routing],
    ) -> Result<Self, StoreError> {
        let is_peer = |route: &&Route| {
            route.routing.statements_only == successor.statements_only
                && route.routing.destination != successor.destination
        };
        let mut backlog = Self { ended: history.closed_sql().filter(is_peer).collect(), ..Self::default() };
        backlog.after = backlog.ended.iter().filter_map(|route| route.through.as_ref()).map(gapless_end).min();
        for route in history.open().filter(is_peer) {
            let old = &route.routing;
            let next = configured.iter().find(|next| next.destination == old.destination);
            if next.is_some_and(|next| !old.statements_only || route.has_filter_of(next)) {
                continue;
            }
            let lane = LaneView::load(store, &old.destination, route.lane)?;
            backlog.after = Some(backlog.after.map_or(lane.floor(), |after| after.min(lane.floor())));
            backlog.lanes.push((route, lane.settled(&lane.recount(store, old)?), next));
        }
        Ok(backlog)
    }

    pub(super) fn contains(&self, history: &History, event: &Event) -> bool {
        let pending = self.lanes.iter().any(|(route, settled, next)| {
            route.took(event) && !settled.contains(event.seq) && next.is_none_or(|next| !next.takes(event))
        });
        // Its table was given up, and since then only destinations that apply no statements have taken it.
        let is_left = |route: &&Route| route.accepts(event) && !route.before.contains(event.seq);
        pending
            || (self.ended.iter().any(is_left)
                && history.is_routed(event)
                && history.takers(event).all(|route| !route.routing.statements_only))
    }
}

/// The position up to which `ranges` has no gap.
fn gapless_end(ranges: &SeqRanges) -> Seq {
    ranges.as_slice().first().filter(|range| range.0 <= Seq(1)).map_or(Seq::ZERO, |range| range.1)
}

/// The pending events that a lane of a SQL destination gives up by replacing `open` with `routing`, with their topics. Omits
/// those that every successor already takes, and those without a successor that become unrouted.
///
/// Format 1 cannot retain events, so there it fails if a successor has passed one of them.
pub(super) fn given_up(
    store: &dyn RouteState,
    history: &History,
    open: &Route,
    routing: &Routing,
    configured: &[Routing],
) -> Result<Vec<GivenUp>, StoreError> {
    let (mut found, available) = (Vec::new(), store.can_set_aside()?);
    if !open.routing.statements_only || open.has_filter_of(routing) {
        return Ok(found);
    }
    let lane = LaneView::load(store, &routing.destination, open.lane)?;
    let settled = lane.settled(&lane.recount(store, routing)?);
    let mut successors = Vec::new();
    for next in configured.iter().filter(|next| next.statements_only) {
        successors.push((next, lanes_of(store, &next.destination)?));
    }
    each_event(store, lane.floor(), Seq(i64::MAX), |envelope| {
        let event = envelope.event();
        if !open.took(&event) || settled.contains(event.seq) || routing.takes(&event) {
            return Ok(ControlFlow::Continue(()));
        }
        let takers: Vec<&String> = history.takers(&event).map(|route| &route.routing.destination).collect();
        let takes = successors.iter().filter(|(next, _)| next.takes(&event));
        let waiting: Vec<_> = takes.clone().filter(|(next, _)| !takers.contains(&&next.destination)).collect();
        let awaited = waiting.iter().find(|(_, lanes)| lanes.iter().any(|lane| lane.has_skipped(&event)));
        if let Some((next, _)) = awaited.filter(|_| !available) {
            return Err(format_1_cannot_hand_over(&next.destination));
        }
        let handed_over = waiting.is_empty() && takes.count() > 0;
        let is_routed = takers.iter().any(|name| **name != routing.destination);
        if available && !handed_over && (is_routed || awaited.is_some()) {
            found.push(GivenUp { seq: event.seq, topic: event.topic.to_string(), awaited: awaited.is_some() });
        }
        Ok(ControlFlow::Continue(()))
    })?;
    Ok(found)
}

/// A pending event of a table that its destination no longer takes.
pub(super) struct GivenUp {
    seq: Seq,
    topic: String,
    /// Whether a successor has passed it and is yet to queue it.
    awaited: bool,
}

pub(super) fn format_1_cannot_hand_over(successor: &str) -> StoreError {
    let message = format!("{successor} takes over pending events, and a format 1 file cannot deliver them in order");
    StoreError::Refused { message, way_out: "run `litepost migrate`" }
}

/// Retains events like unrouted ones that some destination has taken: they are not pruned, and not reported. A short
/// `retain_unrouted` is not meant for events that a successor awaits, so those are kept at least for the default time.
pub(super) fn retain(store: &dyn RouteState, events: &[GivenUp], now: Millis) -> Result<(), StoreError> {
    let extra = retention(store)?.map_or(0, |keep_ms| (DEFAULT_RETAIN_UNROUTED_MS - keep_ms).max(0));
    let since = |event: &GivenUp| Millis(now.0 + if event.awaited { extra } else { 0 });
    store.retain_events(&events.iter().map(|event| (event.seq, &*event.topic, since(event))).collect::<Vec<_>>())
}
