//! Hands the pending events of a destination to its successor, whose cursor may have passed them.
//!
//! Such events are not unrouted if a third destination takes them. A successor that changes its filter first finds them in the
//! old destination's lanes. Otherwise the old destination has retained them for it. Invariant: they are retained in the
//! transaction that ends the old route, so the successor sees one or the other.

use std::ops::ControlFlow;

use litepost_core::{Event, Millis, Seq, SeqRanges};
use rusqlite::{Connection, params};

use super::each_event;
use super::reroute::LaneView;
use super::routes::{History, Route};
use crate::error::{Doing as _, StoreError};
use crate::locate::Routing;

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
        connection: &Connection,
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
            let lane = LaneView::load(connection, &old.destination, route.lane)?;
            backlog.after = Some(backlog.after.map_or(lane.floor(), |after| after.min(lane.floor())));
            backlog.lanes.push((route, lane.settled(&lane.recount(connection, old)?), next));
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
/// those that become unrouted, and those that every successor already takes.
pub(super) fn given_up(
    connection: &Connection,
    history: &History,
    open: &Route,
    routing: &Routing,
    configured: &[Routing],
) -> Result<Vec<(Seq, String)>, StoreError> {
    let mut found = Vec::new();
    if !open.routing.statements_only || open.has_filter_of(routing) {
        return Ok(found);
    }
    let lane = LaneView::load(connection, &routing.destination, open.lane)?;
    let settled = lane.settled(&lane.recount(connection, routing)?);
    each_event(connection, lane.floor(), Seq(i64::MAX), |envelope| {
        let event = envelope.event();
        if open.took(&event) && !settled.contains(event.seq) && !routing.takes(&event) {
            let takers: Vec<&String> = history.takers(&event).map(|route| &route.routing.destination).collect();
            let mut successors = configured.iter().filter(|next| next.statements_only && next.takes(&event)).peekable();
            let handed_over = successors.peek().is_some() && successors.all(|next| takers.contains(&&next.destination));
            if !handed_over && takers.iter().any(|name| **name != routing.destination) {
                found.push((event.seq, event.topic.to_string()));
            }
        }
        Ok(ControlFlow::Continue(()))
    })?;
    Ok(found)
}

/// Retains events like unrouted ones that some destination has taken: they are not pruned, and not reported.
pub(super) fn retain(tx: &Connection, events: &[(Seq, String)], now: Millis) -> Result<(), StoreError> {
    for (seq, topic) in events {
        tx.prepare_cached(
            "INSERT OR IGNORE INTO main.litepost_unrouted (seq, topic, since, taken) VALUES (?1, ?2, ?3, 1)",
        )
        .and_then(|mut s| s.execute(params![seq.0, topic, now.0]))
        .doing("retaining the pending events of a moved table")?;
    }
    Ok(())
}
