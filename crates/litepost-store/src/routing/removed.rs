//! Moves the cursor of a sink that is no longer configured past the events of other topics, so that they can be pruned.
//!
//! Invariant: the sink stays owed every event that its stored filter takes, and gets them if it is configured again.

use std::ops::ControlFlow;

use litepost_core::{Seq, SeqRanges};

use super::lane::LaneView;
use super::routes::{self, LaneRoute, RoutingHistory};
use super::{LanePosition, StoredState, scan_events, topics};
use crate::StoreError;

const DOING: &str = "moving the cursor of a removed sink";

/// The most events that one call passes in one lane.
const MAX_EVENTS_PER_STEP: i64 = 10_000;

/// The result of [`pass_removed`].
#[derive(Clone, Debug, Default)]
pub struct RemovedSinkReport {
    /// The destinations that no relay holds, and that keep events from being pruned.
    pub blocking: Vec<String>,
    /// The lanes of the removed sinks that have a lease or an empty change to end, if their relay is gone.
    pub unreleased: Vec<LanePosition>,
    /// Whether another call would get further.
    pub more: bool,
}

/// Advances the cursors of the sinks that are no longer configured past the events of other topics, so that those can
/// be pruned. They go at most as far as the fastest configured lane.
pub fn pass_removed(store: &dyn StoredState, configured_names: &[String]) -> Result<RemovedSinkReport, StoreError> {
    let (configured_lanes, mut removed_lanes): (Vec<_>, Vec<_>) =
        store.lane_positions()?.into_iter().partition(|lane| configured_names.contains(&lane.destination));
    let slowest_cursor = configured_lanes.iter().map(|lane| lane.acked).min().unwrap_or_default();
    let fastest_cursor = configured_lanes.iter().map(|lane| lane.acked).max().unwrap_or_default();
    let mut report = RemovedSinkReport::default();
    if removed_lanes.is_empty() {
        return Ok(report);
    }

    let routes_version = routes::routes_version(store)?;
    let history = RoutingHistory::load(store)?;

    // Report the leases and unfinished filter changes that the caller must end if the removed sink's relay is gone.
    for lanes in removed_lanes.chunk_by(|lane, next_lane| lane.destination == next_lane.destination) {
        let needs_release = lanes.iter().all(|lane| is_unpaused_sink(&history, lane))
            && (lanes.iter().any(LanePosition::is_held) || has_empty_change(store, &history, &lanes[0].destination)?);
        if needs_release {
            report.unreleased.extend_from_slice(lanes);
        }
    }

    removed_lanes.retain(|lane| lane.acked < fastest_cursor && !lane.is_held());
    let mut advances = Vec::new();
    for lane in &removed_lanes {
        let route = history.open_route_of(lane);
        // `litepost replicate` runs without a configuration, so its replica only appears to be removed.
        let is_replica = route.is_some_and(|route| route.filter.topics.is_internal());
        if is_replica {
            continue;
        }

        let route = route.filter(|route| may_advance_cursor(&history, lane, route));
        let advance = route.map(|route| CursorAdvance::plan(store, lane, route, fastest_cursor)).transpose()?;
        let needs_another_step = advance.as_ref().is_some_and(|advance| advance.passed_count == MAX_EVENTS_PER_STEP);
        let new_cursor = advance.as_ref().map_or(lane.acked, |advance| advance.cursor);
        let blocks_pruning = new_cursor < slowest_cursor && !needs_another_step;

        report.more |= needs_another_step;
        if blocks_pruning && report.blocking.last() != Some(&lane.destination) {
            report.blocking.push(lane.destination.clone());
        }
        advances.extend(advance.filter(|advance| advance.passed_count > 0));
    }

    // Each write would make the plan of a filter change stale, and nothing is pruned during one anyway.
    let is_filter_changing = history.routes_in_force().any(|route| route.stopped_under_token.is_some());
    if is_filter_changing {
        report.more = false;
    } else if !advances.is_empty() {
        save_advances(store, routes_version, &advances)?;
    }
    Ok(report)
}

/// Whether the lane is not paused, has no ledger, and is not known to belong to a SQL destination or a replica.
fn is_unpaused_sink(history: &RoutingHistory, lane: &LanePosition) -> bool {
    let is_sink = |route: &LaneRoute| !route.is_sql() && !route.filter.topics.is_internal();
    !lane.has_ledger && lane.pause.is_none() && history.open_route_of(lane).is_none_or(is_sink)
}

/// Whether the sink waits for a change of filters, and has never been owed an event.
fn has_empty_change(store: &dyn StoredState, history: &RoutingHistory, destination: &str) -> Result<bool, StoreError> {
    let routes = || history.unforgotten_routes_of(destination);
    let is_changing = routes().any(LaneRoute::is_changing);
    let may_have_had_topics = routes().any(|route| route.is_closed() || !route.filter.topics.is_empty());
    if !is_changing || may_have_had_topics {
        return Ok(false);
    }

    // The change may have queued events already, which appear as blocked keys.
    for lane in history.lanes_of(destination) {
        if !LaneView::load(store, lane)?.state.blocked.is_empty() {
            return Ok(false);
        }
    }
    Ok(true)
}

/// Cancels a removed sink's unfinished filter change, which suspends all pruning, if it has given the sink no event.
/// Does nothing if somebody has used the sink's `lanes` since they were read. Returns whether it was cancelled.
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

    for route in history.unforgotten_routes_of(destination) {
        let route_without_change = LaneRoute { is_new: false, stopped_under_token: None, ..route.clone() };
        routes::save_route(store, &route_without_change)?;
    }
    tx.commit().map(|()| true)
}

/// Whether it is safe to advance a removed destination's cursor past the events that its stored filter does not take.
fn may_advance_cursor(history: &RoutingHistory, lane: &LanePosition, route: &LaneRoute) -> bool {
    // A ledger may be ahead of the cursor.
    let is_sink_without_ledger = !lane.has_ledger && !route.is_sql();
    let is_changing = route.is_changing() || lane.is_changing_lanes();
    // When a topic moves to another sink, a `*` pattern that matches it is removed whole. The stored filter then omits
    // the pattern's other topics, whose pending events must not be passed.
    let has_wildcard =
        |route: &LaneRoute| topics::patterns(&route.filter.topics).iter().any(|pattern| pattern.contains('*'));

    is_sink_without_ledger && !is_changing && !history.unforgotten_routes_of(&lane.destination).any(has_wildcard)
}

/// The new cursor of one lane.
struct CursorAdvance<'a> {
    lane: &'a LanePosition,
    cursor: Seq,
    acked_above: SeqRanges,
    passed_count: i64,
}

impl<'a> CursorAdvance<'a> {
    /// Plans moving the cursor towards `last_seq`. Stops at the first event that the lane takes, at a gap in the log,
    /// or at the limit for one step.
    fn plan(
        store: &dyn StoredState,
        lane: &'a LanePosition,
        route: &LaneRoute,
        last_seq: Seq,
    ) -> Result<Self, StoreError> {
        let lane_view = LaneView::load(store, lane)?;
        let mut acked_above = lane_view.state.acked_above.clone();
        let mut expected_seq = lane.acked.next();
        let mut passed_count = 0;

        scan_events(store, lane.acked, last_seq, |envelope| {
            let was_passed = lane_view.has_passed(expected_seq);
            let is_gap = envelope.seq() != expected_seq;
            if is_gap || passed_count == MAX_EVENTS_PER_STEP || (!was_passed && route.accepts(&envelope.event())) {
                return Ok(ControlFlow::Break(()));
            }

            acked_above.insert(expected_seq);
            expected_seq = expected_seq.next();
            passed_count += i64::from(!was_passed);
            Ok(ControlFlow::Continue(()))
        })?;

        let cursor = acked_above.advance(lane.acked);
        Ok(Self { lane, cursor, acked_above, passed_count })
    }
}

/// Saves the new cursors, unless a route has changed or somebody has taken one of the lanes since they were read.
fn save_advances(
    store: &dyn StoredState,
    expected_routes_version: i64,
    advances: &[CursorAdvance<'_>],
) -> Result<(), StoreError> {
    let tx = store.begin_write(DOING)?;
    let state_of =
        |lane: &LanePosition| (lane.destination.clone(), lane.lane, lane.token, lane.acked, lane.passed_over);
    let current_states: Vec<_> = store.lane_positions()?.iter().map(state_of).collect();
    let is_stale = routes::routes_version(store)? != expected_routes_version
        || !advances.iter().all(|advance| current_states.contains(&state_of(advance.lane)));
    if is_stale {
        return Ok(());
    }

    for advance in advances {
        store.pass_over(advance.lane, advance.cursor, &advance.acked_above, advance.passed_count)?;
    }

    // A change of filters may have been planned from the old cursors.
    routes::increment_version(store)?;
    tx.commit()
}
