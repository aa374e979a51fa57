//! The first stored filter of a lane that is new, or that version 0.1.0 ran.
//!
//! That version stored no filters. The configured one is assumed, corrected by the tables that the counters show to have been
//! delivered. Any difference from the configuration is then an ordinary change.

use std::collections::BTreeMap;

use litepost_core::TopicFilter;

use super::group::members;
use super::lane::LaneView;
use super::ranges::{gapless_end, up_to};
use super::routes::{self, LaneRoute, RoutingHistory};
use super::{
    BAD_SETTING, ConfiguredDestination, StoredState, detached_at, gains, oldest_stored, topics, unrouted, writers,
};
use crate::StoreError;
use crate::lanes::{DestinationFilter, StartPosition};

/// An open route for each lane that lacks one, unless nothing is known about its filter.
pub(super) fn routes(
    store: &dyn StoredState,
    history: &RoutingHistory,
    wanted: &[ConfiguredDestination],
) -> Result<Vec<LaneRoute>, StoreError> {
    let unrecorded = || history.lanes.iter().filter(|at| history.route_of(at).is_none());
    let (mut delivered, mut found) = (BTreeMap::new(), Vec::new());
    for at in unrecorded().filter(|at| !history.has_closed(&at.destination) && at.acked > at.start_after) {
        let is_sql = ConfiguredDestination::find(wanted, &at.destination)
            .map_or(at.has_ledger, |own| own.routing.statements_only);
        if is_sql && !delivered.contains_key(&*at.destination) {
            delivered.insert(&*at.destination, store.delivered_topics(&at.destination)?);
        }
    }
    let gained: Vec<String> = members(history, wanted).flat_map(|member| member.gained()).collect();
    for at in unrecorded() {
        let Some(mut routing) = former_filter(&at.destination, &delivered, wanted)? else { continue };
        let (lane, is_known) = (LaneView::load(store, at)?, history.has_closed(&at.destination));
        let before = if is_known { lane.settled(store)? } else { up_to(at.start_after) };
        let is_fresh = lane.top() == at.start_after;
        let from_now =
            ConfiguredDestination::find(wanted, &at.destination).filter(|own| own.start == StartPosition::Now);
        let (starts_now, may_cut_backlog) = (from_now.is_some(), from_now.is_some_and(|own| own.is_table_file));
        let is_new = if is_fresh { !starts_now && !routing.topics.is_internal() } else { is_known }
            && oldest_stored(store)?.is_some_and(|seq| seq <= lane.top());
        // It gains a topic by a change, like an existing destination, if it may have to wait: another destination gains the topic
        // too, or cannot give it up yet, or is a writer or has its receiver, or may have a backlog that `start` would leave out.
        // That change also passes over the events of a detached copy's original.
        let has_foreign_events = lane.top() < detached_at(store, &routing)?;
        let held = if is_fresh { held_topics(store, history, wanted, &routing, may_cut_backlog)? } else { Vec::new() };
        let mut own = Vec::new();
        for pattern in topics::patterns(&routing.topics) {
            let one = std::slice::from_ref(&pattern);
            let may_wait =
                !routing.topics.is_internal() && (topics::overlap(one, &gained) || topics::overlap(one, &held));
            if !is_fresh
                || (!may_wait && !has_foreign_events && writers::former(store, (history, wanted), at, one)?.is_empty())
            {
                own.push(pattern);
            }
        }
        routing.topics = TopicFilter::parse(own).map_err(|_| BAD_SETTING)?;
        let profile =
            ConfiguredDestination::find(wanted, &at.destination).map(|own| own.profile.clone()).unwrap_or_default();
        found.push(LaneRoute { is_new, profile, ..LaneRoute::new(routing, at, before) });
    }
    Ok(found)
}

/// The topics that destinations of the same kind as `heir` give up, and that cannot move yet or may have skip marks to hand over.
/// With `takes_all`, every topic that they give up.
fn held_topics(
    store: &dyn StoredState,
    history: &RoutingHistory,
    wanted: &[ConfiguredDestination],
    heir: &DestinationFilter,
    takes_all: bool,
) -> Result<Vec<String>, StoreError> {
    let mut found = Vec::new();
    for (at, route) in history.open().filter(|(_, route)| route.routing.statements_only == heir.statements_only) {
        let lost = history.lost(&at.destination, wanted);
        if topics::overlap(&lost, &topics::patterns(&heir.topics)) {
            let lane = LaneView::load(store, at)?;
            match gains::require_movable(store, (&lane, route), (history, wanted)) {
                Err(StoreError::Refused { .. }) => found.extend(lost),
                Ok(()) if takes_all || !lane.state.decisions.skips.is_empty() => found.extend(lost),
                other => other?,
            }
        }
    }
    Ok(found)
}

/// Stores the [`routes()`]. Their lanes counted as taking every event so far, so those events are checked again.
pub(super) fn record(store: &dyn StoredState, first: &[LaneRoute]) -> Result<(), StoreError> {
    first.iter().try_for_each(|route| {
        unrouted::check_again(store, gapless_end(&route.before))?;
        routes::save(store, route)
    })
}

/// `delivered` has the tables of each SQL destination that version 0.1.0 ran.
fn former_filter(
    destination: &str,
    delivered: &BTreeMap<&str, Vec<String>>,
    wanted: &[ConfiguredDestination],
) -> Result<Option<DestinationFilter>, StoreError> {
    let filter_of = |name: &str| ConfiguredDestination::find(wanted, name).map(|found| &found.routing);
    let Some(own) = delivered.get(destination) else { return Ok(filter_of(destination).cloned()) };
    let is_wanted =
        |table: &String| wanted.iter().any(|next| next.routing.statements_only && next.routing.topics.matches(table));
    let routing = match filter_of(destination) {
        Some(routing) => routing.clone(),
        None if own.iter().any(is_wanted) => routes::nothing(destination),
        None => return Ok(None),
    };
    let has_moved = |pattern: &String| {
        delivered.iter().any(|(other, tables)| {
            let is_dropped = |table: &&String| filter_of(other).is_none_or(|kept| !kept.topics.matches(table));
            tables.iter().filter(is_dropped).any(|table| !own.contains(table) && topics::matches(pattern, table))
        })
    };
    let mut patterns = topics::patterns(&routing.topics);
    patterns.retain(|pattern| !has_moved(pattern));
    for table in own.iter().filter(|table| !table.is_empty()) {
        if !patterns.iter().any(|pattern| topics::matches(pattern, table)) {
            patterns.push(table.clone());
        }
    }
    Ok(Some(DestinationFilter { topics: TopicFilter::parse(patterns).map_err(|_| BAD_SETTING)?, ..routing }))
}
