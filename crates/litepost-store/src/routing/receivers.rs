//! Recognises a sink without a ledger under another name, by the receiver that is stored with its filter.
//!
//! One name that replaces another is a rename. Every other move between sinks with one receiver follows `writers.rs`.
//! Invariant: a filter keeps its receiver until it is replaced, so an edit of both never credits the new receiver.

use serde::{Deserialize, Serialize};

use super::routes::{self, LaneRoute, RoutingHistory};
use super::{ConfiguredDestination, StoredState, topics};
use crate::StoreError;
use crate::meta;

const DOING: &str = "comparing the configuration with the outbox";

/// The settings that are stored beside a destination's filter, because they matter after it has left the configuration.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct DestinationProfile {
    /// For a sink without a ledger, a hash of its type, `start` and address.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub receiver: Option<String>,
    /// Whether it has `on_dead = "hold"`.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub holds: bool,
    /// Whether it executes statements and has no `on_dead`, so that only dead letters with a key hold.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub holds_keyed: bool,
}

impl DestinationProfile {
    pub(super) fn has_same_receiver(&self, other: &Self) -> bool {
        self.receiver.is_some() && self.receiver == other.receiver
    }
}

/// A configured sink that is a removed one under a new name.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SinkRename {
    /// The name that has the delivery state.
    pub from: String,
    /// The configured name.
    pub to: String,
    /// A relay with another configuration has taken the state from `to`, and the sink is not paused.
    pub is_contested: bool,
}

/// How a configuration differs from what an outbox knows.
#[derive(Clone, Debug, Default)]
pub struct ReceiverDifferences {
    /// The renames that must precede the registration of their new names.
    pub renames: Vec<SinkRename>,
    /// The destinations that are unregistered or have another filter, if any lane has passed an event.
    pub changed: Vec<String>,
}

/// Stores the configured profiles of the registered destinations, and returns the other differences between the
/// configuration and the outbox. See [`crate::LaneWrite::compare`].
pub fn compare(store: &dyn StoredState, configs: &[ConfiguredDestination]) -> Result<ReceiverDifferences, StoreError> {
    let snapshot = store.begin_read(DOING)?;
    let history = RoutingHistory::load(store)?;
    let differences = find_differences(store, &history, configs)?;
    snapshot.commit()?;

    let is_outdated = |route: &&LaneRoute| expected_profile(route, configs) != route.profile;
    if history.recorded_routes().iter().any(|route| is_outdated(&route)) {
        let tx = store.begin_write(DOING)?;
        // The routes may have changed since the snapshot.
        for route in RoutingHistory::load(store)?.recorded_routes().iter().filter(is_outdated) {
            routes::update_lane_routes(store, (route.destination(), route.lane), |routes| {
                refresh_profiles(routes, configs);
            })?;
        }
        tx.commit()?;
    }
    Ok(differences)
}

/// Gives routes the profiles that the configuration shows them to have.
pub(super) fn refresh_profiles(routes: &mut [LaneRoute], configs: &[ConfiguredDestination]) {
    for route in routes {
        route.profile = expected_profile(route, configs);
    }
}

/// The profile (receiver hash and `on_dead` setting) to store with a route: the configured one if the route is its
/// lane's current one and has the configured filter, and otherwise the one that it has.
fn expected_profile(route: &LaneRoute, configs: &[ConfiguredDestination]) -> DestinationProfile {
    let config = ConfiguredDestination::find(configs, route.destination()).filter(|_| !route.is_forgotten());
    let Some(config) = config else { return route.profile.clone() };
    if route.is_open() && route.has_filter(&config.routing) {
        return config.profile.clone();
    }

    // Releases up to 0.1.2 stored no receiver. A sink that lacks one is assumed to have had the configured one.
    let assumed_receiver = || config.profile.receiver.clone().filter(|_| !route.is_sql());
    DestinationProfile { receiver: route.profile.receiver.clone().or_else(assumed_receiver), ..route.profile }
}

/// The renames that `configs` implies. Only reads.
pub fn renames(store: &dyn StoredState, configs: &[ConfiguredDestination]) -> Result<Vec<SinkRename>, StoreError> {
    Ok(find_differences(store, &RoutingHistory::load(store)?, configs)?.renames)
}

/// Finds the configured destinations that are renamed sinks. Once any lane has passed an event, so that a change can
/// concern older events, also finds those that are new or have another filter.
pub(super) fn find_differences(
    store: &dyn StoredState,
    history: &RoutingHistory,
    configs: &[ConfiguredDestination],
) -> Result<ReceiverDifferences, StoreError> {
    let has_passed_events = history.lanes.iter().any(|lane| lane.acked.0 > 0);
    let mut differences = ReceiverDifferences::default();

    for config in configs {
        let name = &config.routing.destination;
        let is_new = history.lanes_of(name).next().is_none();

        let is_unclaimed = |old_name: &&str| differences.renames.iter().all(|rename| rename.from != *old_name);
        if is_new && let Some(old_name) = find_replaced_sink(history, configs, config).filter(is_unclaimed) {
            // A relay with another configuration may have renamed the sink away from `name`. A running relay contests
            // that by renaming it back, unless the sink is paused.
            let was_renamed_away = store.setting(&meta::renamed_by_relay(name))?.is_some();
            let is_contested = was_renamed_away && history.lanes_of(old_name).all(|lane| lane.pause.is_none());
            differences.renames.push(SinkRename { from: old_name.to_owned(), to: name.clone(), is_contested });
        }

        let has_other_filter =
            history.open_routes().any(|(lane, route)| lane.destination == *name && !route.has_filter(&config.routing));
        if has_passed_events && (is_new || has_other_filter) {
            differences.changed.push(name.clone());
        }
    }
    Ok(differences)
}

/// The name of the removed sink that has the receiver and filter of `new_sink`, unless another removed sink has sent
/// that receiver some of the same topics.
fn find_replaced_sink<'a>(
    history: &'a RoutingHistory,
    configs: &[ConfiguredDestination],
    new_sink: &ConfiguredDestination,
) -> Option<&'a str> {
    let patterns = topics::patterns(&new_sink.routing.topics);
    let mut candidates = history.open_routes().filter(|(lane, route)| {
        let is_removed = ConfiguredDestination::find(configs, &lane.destination).is_none();
        is_removed
            && route.profile.has_same_receiver(&new_sink.profile)
            && topics::overlap(&topics::patterns(&route.filter.topics), &patterns)
    });

    let (first_lane, _) = candidates.next()?;
    let old_name = &*first_lane.destination;
    let is_only_candidate = candidates.all(|(lane, _)| lane.destination == old_name);
    if !is_only_candidate {
        return None;
    }

    let matches_new_sink =
        |route: &LaneRoute| route.has_filter(&new_sink.routing) && route.profile.has_same_receiver(&new_sink.profile);
    let all_lanes_match = history
        .lanes_of(old_name)
        .all(|lane| !lane.has_ledger && history.open_route_of(lane).is_some_and(matches_new_sink));
    all_lanes_match.then_some(old_name)
}

/// Records whether a relay or an operator has renamed a sink. A relay that still runs with the old name reverses
/// another relay's rename, but not an operator's.
pub(crate) fn note_rename(
    store: &dyn StoredState,
    old_name: &str,
    new_name: &str,
    is_by_relay: bool,
) -> Result<(), StoreError> {
    // `new_name` is in use now, so any record of an earlier rename away from it is obsolete.
    store.delete_setting(&meta::renamed_by_relay(new_name))?;
    if is_by_relay {
        store.save_setting(&meta::renamed_by_relay(old_name), new_name)
    } else {
        store.delete_setting(&meta::renamed_by_relay(old_name))
    }
}
