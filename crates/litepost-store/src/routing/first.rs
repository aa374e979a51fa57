//! The first stored filter of a lane that is new, or that version 0.1.0 ran.
//!
//! That version stored no filters. The configured one is assumed, corrected by the tables that the counters show to have been
//! delivered. Any difference from the configuration is then an ordinary change.

use std::collections::BTreeMap;

use litepost_core::TopicFilter;

use super::group::configured_lanes;
use super::lane::LaneView;
use super::ranges::{gapless_end, up_to};
use super::routes::{self, LaneRoute, RoutingHistory};
use super::{
    BAD_SETTING, ConfiguredDestination, StoredState, detachment_seq, gains, oldest_stored_seq, topics, unrouted,
    writers,
};
use crate::StoreError;
use crate::lanes::{DestinationFilter, StartPosition};

/// Builds a route (a stored filter, which is open until it is replaced) for each lane that has no open one, unless
/// nothing is known about its filter.
pub(super) fn initial_routes(
    store: &dyn StoredState,
    history: &RoutingHistory,
    configs: &[ConfiguredDestination],
) -> Result<Vec<LaneRoute>, StoreError> {
    let lanes_without_route = || history.lanes.iter().filter(|lane| history.open_route_of(lane).is_none());

    // Version 0.1.0 stored no filters. For the SQL destinations that it ran, the counters show the tables.
    let mut delivered_tables = BTreeMap::new();
    for lane in lanes_without_route() {
        let ran_without_route = !history.has_closed_route(&lane.destination) && lane.acked > lane.start_after;
        let config = ConfiguredDestination::find(configs, &lane.destination);
        let is_sql = config.map_or(lane.has_ledger, |config| config.routing.statements_only);
        if ran_without_route && is_sql && !delivered_tables.contains_key(&*lane.destination) {
            delivered_tables.insert(&*lane.destination, store.delivered_topics(&lane.destination)?);
        }
    }

    let gained_by_others: Vec<String> =
        configured_lanes(history, configs).flat_map(|lane| lane.gained_patterns()).collect();
    let mut initial_routes = Vec::new();
    for lane in lanes_without_route() {
        let Some(mut filter) = infer_filter(&lane.destination, &delivered_tables, configs)? else { continue };
        let lane_view = LaneView::load(store, lane)?;
        let has_closed_route = history.has_closed_route(&lane.destination);
        // An earlier route accounts for the events settled so far. Without one, this route applies from the lane's
        // start.
        let seqs_before_route = if has_closed_route { lane_view.settled_seqs(store)? } else { up_to(lane.start_after) };

        let config = ConfiguredDestination::find(configs, &lane.destination);
        let starts_now = config.is_some_and(|config| config.start == StartPosition::Now);
        let is_replica = filter.topics.is_internal();
        let is_at_start = lane_view.last_passed_seq() == lane.start_after;
        let wants_older_events = if is_at_start { !starts_now && !is_replica } else { has_closed_route };
        let must_queue_older_events =
            wants_older_events && oldest_stored_seq(store)?.is_some_and(|seq| seq <= lane_view.last_passed_seq());

        // A lane that is at its start leaves a topic out here, and gains it by an ordinary change, if:
        // - another destination gains the topic too, or cannot give it up yet;
        // - the topic's previous destination may have a backlog that `start` would leave out;
        // - the lane inherits that destination's progress, as with a `writer_class` or the same receiver;
        // - the lane must pass over the events of a detached copy's original.
        let has_events_of_original = lane_view.last_passed_seq() < detachment_seq(store, &filter)?;
        let may_skip_backlog = starts_now && config.is_some_and(|config| config.is_table_file);
        let handover_patterns = if is_at_start {
            patterns_needing_handover(store, history, configs, &filter, may_skip_backlog)?
        } else {
            Vec::new()
        };

        let mut initial_patterns = Vec::new();
        for pattern in topics::patterns(&filter.topics) {
            let this_pattern = std::slice::from_ref(&pattern);
            let may_wait = !is_replica
                && (topics::overlap(this_pattern, &gained_by_others)
                    || topics::overlap(this_pattern, &handover_patterns));
            let is_gained_later = is_at_start
                && (may_wait
                    || has_events_of_original
                    || !writers::predecessor_routes(store, (history, configs), lane, this_pattern)?.is_empty());
            if !is_gained_later {
                initial_patterns.push(pattern);
            }
        }
        filter.topics = TopicFilter::parse(initial_patterns).map_err(|_| BAD_SETTING)?;

        let profile = config.map_or_default(|config| config.profile.clone());
        let route = LaneRoute::new(filter, lane, seqs_before_route);
        initial_routes.push(LaneRoute { is_new: must_queue_older_events, profile, ..route });
    }
    Ok(initial_routes)
}

/// Finds the lanes that lose a topic to `successor` and are of its kind (SQL or not), and returns all patterns that
/// they give up. Without `include_movable`, a lane counts only if a dead letter or replay prevents the move, or if an
/// operator has marked events of it to be skipped.
fn patterns_needing_handover(
    store: &dyn StoredState,
    history: &RoutingHistory,
    configs: &[ConfiguredDestination],
    successor: &DestinationFilter,
    include_movable: bool,
) -> Result<Vec<String>, StoreError> {
    let mut patterns = Vec::new();
    for (lane, route) in history.open_routes().filter(|(_, route)| route.is_sql() == successor.statements_only) {
        let lost_patterns = history.lost_patterns(&lane.destination, configs);
        if !topics::overlap(&lost_patterns, &topics::patterns(&successor.topics)) {
            continue;
        }

        let lane_view = LaneView::load(store, lane)?;
        let has_skip_marks = !lane_view.state.decisions.skips.is_empty();
        match gains::require_movable(store, (&lane_view, route), (history, configs)) {
            Err(StoreError::Refused { .. }) => patterns.extend(lost_patterns),
            Ok(()) if include_movable || has_skip_marks => patterns.extend(lost_patterns),
            result => result?,
        }
    }
    Ok(patterns)
}

/// Stores the [`initial_routes`]. Their lanes counted as taking every event so far, so those events are checked again.
pub(super) fn save_initial_routes(store: &dyn StoredState, initial_routes: &[LaneRoute]) -> Result<(), StoreError> {
    initial_routes.iter().try_for_each(|route| {
        unrouted::recheck_after(store, gapless_end(&route.settled_at_open))?;
        routes::save_route(store, route)
    })
}

/// Infers the filter of a destination that has stored none: the configured one, corrected by `delivered_tables`, which
/// has the tables of each SQL destination that version 0.1.0 ran. `None` if the destination is not configured, and no
/// SQL destination takes a table of it.
fn infer_filter(
    destination: &str,
    delivered_tables: &BTreeMap<&str, Vec<String>>,
    configs: &[ConfiguredDestination],
) -> Result<Option<DestinationFilter>, StoreError> {
    let configured_filter = |name: &str| ConfiguredDestination::find(configs, name).map(|config| &config.routing);
    let Some(own_tables) = delivered_tables.get(destination) else {
        return Ok(configured_filter(destination).cloned());
    };

    let has_sql_destination = |table: &String| {
        configs.iter().any(|config| config.routing.statements_only && config.routing.topics.matches(table))
    };
    let base_filter = match configured_filter(destination) {
        Some(filter) => filter.clone(),
        None if own_tables.iter().any(has_sql_destination) => routes::match_none_filter(destination),
        None => return Ok(None),
    };

    // A pattern is new here if it matches a table that only others have delivered, and that one of them gives up.
    let has_moved_here = |pattern: &String| {
        delivered_tables.iter().any(|(owner, tables)| {
            let is_given_up =
                |table: &&String| configured_filter(owner).is_none_or(|filter| !filter.topics.matches(table));
            tables
                .iter()
                .filter(is_given_up)
                .any(|table| !own_tables.contains(table) && topics::matches(pattern, table))
        })
    };
    let mut patterns = topics::patterns(&base_filter.topics);
    patterns.retain(|pattern| !has_moved_here(pattern));

    // The filter must have matched every table that the destination has delivered. The empty name is no table: it
    // counts events in bulk.
    for table in own_tables.iter().filter(|table| !table.is_empty()) {
        if !patterns.iter().any(|pattern| topics::matches(pattern, table)) {
            patterns.push(table.clone());
        }
    }
    Ok(Some(DestinationFilter { topics: TopicFilter::parse(patterns).map_err(|_| BAD_SETTING)?, ..base_filter }))
}
