//! Finds the moves of a table between SQL destinations that would lose or repeat statements. Nothing is written.

use std::collections::BTreeMap;
use std::ops::ControlFlow;

use litepost_core::{Event, Seq};

use super::moved::dropped_topics;
use super::reroute::LaneView;
use super::routes::{self, History};
use super::{RouteState, destinations, each_event};
use crate::StoreError;
use crate::lanes::Routing;

const DOING: &str = "checking a moved table";

/// Whether any stored event in `after..=last` satisfies `wanted`.
fn any_event(
    store: &dyn RouteState,
    (after, last): (Seq, Seq),
    wanted: impl Fn(&Event) -> bool,
) -> Result<bool, StoreError> {
    let mut found = false;
    each_event(store, after, last, |envelope| {
        found = wanted(&envelope.event());
        Ok(if found { ControlFlow::Break(()) } else { ControlFlow::Continue(()) })
    })?;
    Ok(found)
}

/// The lanes of a destination; none if it is not registered.
pub(super) fn lanes_of<'a>(store: &dyn RouteState, destination: &'a str) -> Result<Vec<LaneView<'a>>, StoreError> {
    if !destinations(store)?.iter().any(|known| known == destination) {
        return Ok(Vec::new());
    }
    (0..store.lane_split(destination)?.lanes).map(|index| LaneView::load(store, destination, index)).collect()
}

/// Whether `successor` has yet to settle an event up to `last` that `old` took. Until it has, it needs the state of `old` to
/// skip the statements that are already applied.
pub fn is_taking_over(store: &dyn RouteState, old: &str, successor: &Routing, last: Seq) -> Result<bool, StoreError> {
    let _snapshot = store.begin_read(DOING)?;
    let (history, available) = (History::load(store)?, store.can_set_aside()?);
    let mut settled = Vec::new();
    for lane in lanes_of(store, &successor.destination)? {
        let open = routes::open(store, &successor.destination, lane.index)?;
        if open.is_some_and(|open| !open.needs_update(successor, available)) {
            settled.push((lane.settled(&lane.recount(store, successor)?), lane));
        }
    }
    any_event(store, (Seq::ZERO, last), |event| {
        successor.takes(event)
            && history.takers(event).any(|route| route.routing.destination == old)
            && !settled.iter().any(|(seqs, lane)| lane.split.lane_of(event) == lane.index && seqs.contains(event.seq))
    })
}

/// Fails if `routing` is part of a move that loses pending events because an earlier version, which recorded no routing
/// history, last ran the old destination. The counters show that it delivered a topic, and that its successor did not.
pub(super) fn check_first_run(
    store: &dyn RouteState,
    routing: &Routing,
    configured: &[Routing],
) -> Result<(), StoreError> {
    if !routing.statements_only {
        return Ok(());
    }
    let history = History::load(store)?;
    for old in destinations(store)?.iter().filter(|old| history.of(old).next().is_none()) {
        let kept = configured.iter().find(|kept| kept.destination == *old).cloned();
        let dropped = dropped_topics(store, &kept.unwrap_or_else(|| routes::nothing(old)))?;
        let involved = |next: &&Routing| routing.destination == *old || routing.destination == next.destination;
        for next in configured.iter().filter(|next| next.statements_only && next.destination != *old).filter(involved) {
            let delivered = dropped_topics(store, &routes::nothing(&next.destination))?;
            let mut moved = dropped.clone();
            moved.retain(|topic, _| next.topics.matches(topic) && !delivered.contains_key(topic));
            if !moved.is_empty() && has_passed_backlog(store, old, next, &moved)? {
                let message = format!(
                    "{} takes over pending events of {old}, which has not run since litepost was upgraded",
                    next.destination
                );
                let way_out = "run the relay once with the previous configuration, then move the table";
                return Err(StoreError::Refused { message, way_out });
            }
        }
    }
    Ok(())
}

/// Whether the cursor of `successor` has passed an event of `topics` that is pending for `old`.
fn has_passed_backlog(
    store: &dyn RouteState,
    old: &str,
    successor: &Routing,
    topics: &BTreeMap<String, i64>,
) -> Result<bool, StoreError> {
    let ahead = lanes_of(store, &successor.destination)?;
    let last = ahead.iter().map(LaneView::top).max().unwrap_or_default();
    for lane in lanes_of(store, old)? {
        let settled = lane.settled(&lane.recount(store, &routes::everything(old))?);
        let is_lost = |event: &Event| {
            topics.contains_key(&*event.topic)
                && lane.split.lane_of(event) == lane.index
                && !settled.contains(event.seq)
                && successor.takes(event)
                && ahead.iter().any(|next| next.has_skipped(event))
        };
        if any_event(store, (lane.floor(), last), is_lost)? {
            return Ok(true);
        }
    }
    Ok(false)
}
