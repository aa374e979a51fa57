//! Moves the cursor of a sink that is no longer configured past the events of other topics, so that they can be pruned.
//!
//! Invariant: the sink stays owed every event that its stored filter takes, and gets them if it is configured again.

use std::ops::ControlFlow;

use litepost_core::{Seq, SeqRanges};

use super::lane::LaneView;
use super::routes::{self, LaneRoute, RoutingHistory};
use super::{LanePosition, StoredState, each_event, topics};
use crate::StoreError;

const DOING: &str = "moving the cursor of a removed sink";

/// The most events that one call passes in one lane.
const STEP_EVENTS: i64 = 10_000;

/// What [`pass_removed`] has found.
#[derive(Clone, Debug, Default)]
pub struct RemovedSinkReport {
    /// The destinations that no relay holds, and that keep events from being pruned.
    pub blocking: Vec<String>,
    /// The lanes of the removed sinks that have a lease or an empty change to end, if their relay is gone.
    pub unreleased: Vec<LanePosition>,
    /// Whether another call would get further.
    pub more: bool,
}

/// Advances the lanes of the destinations that are not among `configured`, as far as the fastest configured one.
pub fn pass_removed(store: &dyn StoredState, configured: &[String]) -> Result<RemovedSinkReport, StoreError> {
    let (kept, mut removed): (Vec<_>, Vec<_>) =
        store.lane_positions()?.into_iter().partition(|at| configured.contains(&at.destination));
    let cursors = || kept.iter().map(|at| at.acked);
    let (slowest, fastest) = (cursors().min().unwrap_or_default(), cursors().max().unwrap_or_default());
    let mut found = RemovedSinkReport::default();
    if removed.is_empty() {
        return Ok(found);
    }
    let (version, history) = (routes::routes_version(store)?, RoutingHistory::load(store)?);
    for lanes in removed.chunk_by(|one, other| one.destination == other.destination) {
        if lanes.iter().all(|at| is_unpaused_sink(&history, at))
            && (lanes.iter().any(LanePosition::is_held) || has_empty_change(store, &history, &lanes[0].destination)?)
        {
            found.unreleased.extend_from_slice(lanes);
        }
    }
    removed.retain(|at| at.acked < fastest && !at.is_held());
    let mut passes = Vec::new();
    for at in &removed {
        let route = history.route_of(at);
        // `litepost replicate` needs no configuration.
        if route.is_some_and(|route| route.routing.topics.is_internal()) {
            continue;
        }
        let route = route.filter(|route| may_pass(&history, at, route));
        let pass = route.map(|route| CursorAdvance::plan(store, at, route, fastest)).transpose()?;
        let is_partial = pass.as_ref().is_some_and(|pass| pass.events == STEP_EVENTS);
        let is_behind = pass.as_ref().map_or(at.acked, |pass| pass.acked) < slowest;
        found.more |= is_partial;
        if is_behind && !is_partial && found.blocking.last() != Some(&at.destination) {
            found.blocking.push(at.destination.clone());
        }
        passes.extend(pass.filter(|pass| pass.events > 0));
    }
    // Each step would make the plan of that change stale, and nothing is pruned during it anyway.
    if history.in_force().any(|route| route.stopped.is_some()) {
        found.more = false;
    } else if !passes.is_empty() {
        write(store, version, &passes)?;
    }
    Ok(found)
}

fn is_unpaused_sink(history: &RoutingHistory, at: &LanePosition) -> bool {
    let is_sink = |route: &LaneRoute| !route.routing.statements_only && !route.routing.topics.is_internal();
    !at.has_ledger && at.pause.is_none() && history.route_of(at).is_none_or(is_sink)
}

/// Whether the sink waits for a change of filters, and has never been owed an event.
fn has_empty_change(store: &dyn StoredState, history: &RoutingHistory, destination: &str) -> Result<bool, StoreError> {
    let routes = || history.of_present(destination);
    if !routes().any(LaneRoute::is_changing)
        || routes().any(|route| route.through.is_some() || !route.routing.topics.is_empty())
    {
        return Ok(false);
    }
    history
        .lanes_of(destination)
        .try_fold(true, |is_empty, at| Ok(is_empty && LaneView::load(store, at)?.state.blocked.is_empty()))
}

/// Clears the marks of a change that has given a removed sink nothing, because they suspend all pruning. Does nothing if somebody
/// has used the sink's `lanes` since they were read. Returns whether it has cleared them.
pub fn withdraw_empty_change(
    store: &dyn StoredState,
    destination: &str,
    lanes: &[LanePosition],
) -> Result<bool, StoreError> {
    let tx = store.begin_write("withdrawing the change of a removed sink")?;
    let history = RoutingHistory::load(store)?;
    let is_unused =
        history.lanes_of(destination).map(LanePosition::heartbeat).eq(lanes.iter().map(LanePosition::heartbeat));
    if !is_unused || !has_empty_change(store, &history, destination)? {
        return Ok(false);
    }
    for route in history.of_present(destination) {
        routes::save(store, &LaneRoute { is_new: false, stopped: None, ..route.clone() })?;
    }
    tx.commit().map(|()| true)
}

/// A ledger may be ahead of the cursor. A move empties a filter with a `*`, which then no longer shows the sink's backlog.
fn may_pass(history: &RoutingHistory, at: &LanePosition, route: &LaneRoute) -> bool {
    let has_wildcard =
        |route: &LaneRoute| topics::patterns(&route.routing.topics).iter().any(|topic| topic.contains('*'));
    let (is_plain_sink, is_changing) =
        (!at.has_ledger && !route.routing.statements_only, route.is_changing() || at.is_changing_lanes());
    is_plain_sink && !is_changing && !history.of_present(&at.destination).any(has_wildcard)
}

/// The new cursor of one lane.
struct CursorAdvance<'a> {
    at: &'a LanePosition,
    acked: Seq,
    above: SeqRanges,
    events: i64,
}

impl<'a> CursorAdvance<'a> {
    /// Stops at the first event that the lane takes, and at a gap in the log.
    fn plan(store: &dyn StoredState, at: &'a LanePosition, route: &LaneRoute, last: Seq) -> Result<Self, StoreError> {
        let lane = LaneView::load(store, at)?;
        let (mut above, mut next, mut events) = (lane.state.acked_above.clone(), at.acked.next(), 0);
        each_event(store, at.acked, last, |envelope| {
            let is_new = !lane.has_passed(next);
            if envelope.seq() != next || events == STEP_EVENTS || (is_new && route.accepts(&envelope.event())) {
                return Ok(ControlFlow::Break(()));
            }
            above.insert(next);
            (next, events) = (next.next(), events + i64::from(is_new));
            Ok(ControlFlow::Continue(()))
        })?;
        Ok(Self { at, acked: above.advance(at.acked), above, events })
    }
}

/// Writes nothing if a route has changed since `version`, or somebody has taken one of the lanes since it was read.
fn write(store: &dyn StoredState, version: i64, passes: &[CursorAdvance<'_>]) -> Result<(), StoreError> {
    let tx = store.begin_write(DOING)?;
    let state = |at: &LanePosition| (at.destination.clone(), at.lane, at.token, at.acked, at.passed_over);
    let current: Vec<_> = store.lane_positions()?.iter().map(state).collect();
    if routes::routes_version(store)? != version || !passes.iter().all(|pass| current.contains(&state(pass.at))) {
        return Ok(());
    }
    passes.iter().try_for_each(|pass| store.pass_over(pass.at, pass.acked, &pass.above, pass.events))?;
    // A change of filters may have been planned from the old cursors.
    routes::touch(store)?;
    tx.commit()
}
