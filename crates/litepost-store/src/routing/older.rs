//! Counts the older events that a change of the configuration sends to a sink.
//!
//! An event is older if some lane has passed it. A backlog that stays with its receiver does not count. Invariant: nothing is
//! written.

use std::ops::ControlFlow;

use litepost_core::{Event, Seq};

use super::group::{ChangingLane, configured_lanes};
use super::lane::LaneView;
use super::routes::{LaneRoute, RoutingHistory};
use super::{
    ConfiguredDestination, LanePosition, StoredState, detachment_seq, first, gains, receivers, scan_events, topics,
    writers,
};
use crate::lanes::StartPosition;
use crate::{StoreError, clock};

/// The older events that one sink will receive.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct OlderEvents {
    /// The sink.
    pub destination: String,
    /// Whether it is new to the outbox. Otherwise its filter changes.
    pub is_new: bool,
    /// Their number, which is not 0.
    pub events: u64,
}

/// Counts the older events that each new or changed sink would receive under `configs`, for the sinks that
/// `is_selected` accepts. An event is older if some lane has passed it.
pub fn older_events(
    store: &dyn StoredState,
    configs: &[ConfiguredDestination],
    is_selected: &dyn Fn(&str) -> bool,
) -> Result<Vec<OlderEvents>, StoreError> {
    let _snapshot = store.begin_read("counting older events")?;
    let history = history_at_startup(store, configs)?;
    let differences = receivers::find_differences(store, &history, configs)?;
    let max_cursor = history.lanes.iter().map(|lane| lane.acked).max().unwrap_or_default();

    let mut counts = Vec::new();
    // SQL destinations, which take only statements, and replicas, which take internal topics, are not sinks.
    let sinks = configs.iter().filter(|config| !config.routing.statements_only && !config.routing.topics.is_internal());
    for sink in sinks {
        let name = &sink.routing.destination;
        // A renamed sink only looks new: it keeps its cursor.
        let is_renamed = differences.renames.iter().any(|rename| rename.to == *name);
        if is_renamed || !differences.changed.contains(name) || !is_selected(name) {
            continue;
        }

        let is_new = history.lanes_of(name).next().is_none();
        let mut event_count =
            if is_new { count_for_new_sink(store, (&history, configs), sink, max_cursor)? } else { 0 };
        let lanes = configured_lanes(&history, configs).filter(|member| member.lane.destination == *name);
        for lane in lanes.filter(ChangingLane::changes_filter) {
            event_count += count_for_changing_lane(store, (&history, configs), lane, max_cursor)?;
        }

        if event_count > 0 {
            counts.push(OlderEvents { destination: name.clone(), is_new, events: event_count });
        }
    }
    Ok(counts)
}

/// The new sinks that take a topic from another sink, and that `start = "continue"` would make its successor.
pub fn would_continue(store: &dyn StoredState, configs: &[ConfiguredDestination]) -> Result<Vec<String>, StoreError> {
    let _snapshot = store.begin_read("comparing the configuration with the outbox")?;
    let history = history_at_startup(store, configs)?;
    let renames = receivers::find_differences(store, &history, configs)?.renames;
    let max_cursor = history.lanes.iter().map(|lane| lane.acked).max().unwrap_or_default();

    let count_older_events =
        |sink: &ConfiguredDestination| count_for_new_sink(store, (&history, configs), sink, max_cursor);
    let count_open_predecessors = |sink: &ConfiguredDestination| {
        let patterns = topics::patterns(&sink.routing.topics);
        // A new sink succeeds only sinks that deliver to the same receiver, or that `start = "continue"` links it to.
        let inherits_from_other_lane = |_: &LanePosition| false;
        let predecessors =
            writers::predecessor_routes_where(store, (&history, configs), sink, &patterns, inherits_from_other_lane);
        predecessors.map(|routes| routes.iter().filter(|route| route.is_open()).count())
    };

    let mut names = Vec::new();
    let is_sink_without_ledger = |config: &ConfiguredDestination| config.profile.receiver.is_some();
    for sink in configs.iter().filter(|config| is_sink_without_ledger(config) && !config.continues) {
        let name = &sink.routing.destination;
        let is_registered = history.lanes_of(name).next().is_some();
        if is_registered || renames.iter().any(|rename| rename.to == *name) {
            continue;
        }

        let plain_sink = ConfiguredDestination { start: StartPosition::Earliest, continues: false, ..sink.clone() };
        let continuing_sink = ConfiguredDestination { start: StartPosition::Earliest, continues: true, ..sink.clone() };

        // The topic may have been given up by an earlier edit, whose route is closed.
        let gets_fewer_if_continuing = || Ok(count_older_events(&continuing_sink)? < count_older_events(&plain_sink)?);
        let has_closed_routes = history.recorded_routes().iter().any(LaneRoute::is_closed);
        let would_get_fewer_events: Result<bool, StoreError> =
            if has_closed_routes { gets_fewer_if_continuing() } else { Ok(false) };

        let predecessors_if_continuing = count_open_predecessors(&continuing_sink)?;
        // With `start = "now"`, the sink takes over no backlog.
        let predecessors_as_configured =
            if sink.start == StartPosition::Now { 0 } else { count_open_predecessors(&plain_sink)? };
        if predecessors_if_continuing > predecessors_as_configured || would_get_fewer_events? {
            names.push(name.clone());
        }
    }
    Ok(names)
}

/// The routes that a relay with this configuration would begin with: the stored ones, with their destinations'
/// settings (profiles) updated, and a first route for each lane that has none.
fn history_at_startup(
    store: &dyn StoredState,
    configs: &[ConfiguredDestination],
) -> Result<RoutingHistory, StoreError> {
    let history = RoutingHistory::load(store)?.with_profiles(configs);
    let initial_routes = first::initial_routes(store, &history, configs)?;
    Ok(history.with_routes(initial_routes))
}

/// Counts the events up to `last_seq` that a new sink would receive, apart from a backlog that it inherits.
fn count_for_new_sink(
    store: &dyn StoredState,
    (history, configs): (&RoutingHistory, &[ConfiguredDestination]),
    sink: &ConfiguredDestination,
    last_seq: Seq,
) -> Result<u64, StoreError> {
    let start_time = match sink.start {
        StartPosition::Now => return Ok(0),
        StartPosition::At(time) => Some(time),
        StartPosition::Earliest => None,
    };

    let filter = &sink.routing;
    let patterns = topics::patterns(&filter.topics);
    // A new sink succeeds only sinks that deliver to the same receiver, or that `start = "continue"` links it to.
    let inherits_from_other_lane = |_: &LanePosition| false;
    let predecessors =
        writers::predecessor_routes_where(store, (history, configs), sink, &patterns, inherits_from_other_lane)?;

    // If this outbox was copied from another one and detached, the earlier events belong to the original.
    let scan_after = detachment_seq(store, filter)?;
    count_events(store, (scan_after, last_seq), |event| {
        filter.takes(event)
            && start_time.is_none_or(|time| event.created_at >= time)
            && !predecessors.iter().any(|predecessor| predecessor.has_settled_or_hands_over(event))
    })
}

/// Counts the older events that a lane would gain with its configured filter, apart from a backlog that it inherits.
fn count_for_changing_lane(
    store: &dyn StoredState,
    (history, configs): (&RoutingHistory, &[ConfiguredDestination]),
    changing_lane: ChangingLane<'_>,
    last_seq: Seq,
) -> Result<u64, StoreError> {
    let ChangingLane { lane, route: old_route, config, .. } = changing_lane;
    let new_filter = &config.routing;
    let lane_view = LaneView::load(store, lane)?;
    let predecessors = writers::predecessor_routes(store, (history, configs), lane, &changing_lane.gained_patterns())?;

    let now = clock::wall();
    let plan = gains::plan_change(store, (history, configs), (&lane_view, old_route), (config, &predecessors), now);
    let queued_seqs = match plan {
        Ok(plan) => plan.queued_seqs,
        // The relay reports what the change waits for.
        Err(StoreError::Refused { .. }) => return Ok(0),
        Err(error) => return Err(error),
    };

    // The plan queues the gained events that the lane has already passed. It will read the others from the log.
    let cursor = lane_view.state.acked;
    let before_first_gain = queued_seqs.first().map_or(cursor, |seq| seq.prev().min(cursor));
    // If this outbox was copied from another one and detached, the earlier events belong to the original.
    let scan_after = before_first_gain.max(detachment_seq(store, new_filter)?);

    count_events(store, (scan_after, last_seq.max(lane_view.last_passed_seq())), |event| {
        let is_ahead = lane_view.owns(event) && !lane_view.has_passed(event.seq);
        let is_gained_ahead = is_ahead && !old_route.accepts(event) && new_filter.takes(event);
        let is_gained = is_gained_ahead || queued_seqs.binary_search(&event.seq).is_ok();
        is_gained && !predecessors.iter().any(|predecessor| predecessor.has_settled_or_hands_over(event))
    })
}

fn count_events(
    store: &dyn StoredState,
    (after_seq, last_seq): (Seq, Seq),
    should_count: impl Fn(&Event) -> bool,
) -> Result<u64, StoreError> {
    let mut count = 0;
    scan_events(store, after_seq, last_seq, |envelope| {
        count += u64::from(should_count(&envelope.event()));
        Ok(ControlFlow::Continue(()))
    })?;
    Ok(count)
}
