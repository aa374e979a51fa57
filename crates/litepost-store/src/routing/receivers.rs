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

/// What is stored of a destination beside its filter, because it matters after the destination has left the configuration.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct DestinationProfile {
    /// For a sink without a ledger, a hash of its type, `start` and address.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub receiver: Option<String>,
    /// Whether it has `on_dead = "hold"`.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub holds: bool,
}

impl DestinationProfile {
    pub(super) fn has_receiver_of(&self, other: &Self) -> bool {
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

/// See [`crate::LaneWrite::compare`].
pub fn compare(store: &dyn StoredState, wanted: &[ConfiguredDestination]) -> Result<ReceiverDifferences, StoreError> {
    let snapshot = store.begin_read(DOING)?;
    let history = RoutingHistory::load(store)?;
    let differences = differences(store, &history, wanted)?;
    snapshot.commit()?;
    let is_outdated = |route: &&LaneRoute| profile_of(route, wanted) != route.profile;
    if history.recorded().iter().any(|route| is_outdated(&route)) {
        let tx = store.begin_write(DOING)?;
        for route in RoutingHistory::load(store)?.recorded().iter().filter(is_outdated) {
            routes::update(store, (route.destination(), route.lane), |routes| refresh(routes, wanted))?;
        }
        tx.commit()?;
    }
    Ok(differences)
}

/// Gives routes the profiles that the configuration shows them to have.
pub(super) fn refresh(routes: &mut [LaneRoute], wanted: &[ConfiguredDestination]) {
    for route in routes {
        route.profile = profile_of(route, wanted);
    }
}

/// Releases up to 0.1.2 stored no receiver. Like a first filter, the configured one is assumed.
fn profile_of(route: &LaneRoute, wanted: &[ConfiguredDestination]) -> DestinationProfile {
    let Some(own) = ConfiguredDestination::find(wanted, route.destination()).filter(|_| route.forgotten.is_none())
    else {
        return route.profile.clone();
    };
    if route.through.is_none() && route.has_filter_of(&own.routing) {
        return own.profile.clone();
    }
    let assumed = || own.profile.receiver.clone().filter(|_| !route.routing.statements_only);
    DestinationProfile { receiver: route.profile.receiver.clone().or_else(assumed), ..route.profile }
}

/// The renames that `wanted` implies. Only reads.
pub fn renames(store: &dyn StoredState, wanted: &[ConfiguredDestination]) -> Result<Vec<SinkRename>, StoreError> {
    Ok(differences(store, &RoutingHistory::load(store)?, wanted)?.renames)
}

pub(super) fn differences(
    store: &dyn StoredState,
    history: &RoutingHistory,
    wanted: &[ConfiguredDestination],
) -> Result<ReceiverDifferences, StoreError> {
    let (mut found, has_history) = (ReceiverDifferences::default(), history.lanes.iter().any(|at| at.acked.0 > 0));
    for own in wanted {
        let to = &own.routing.destination;
        let is_new = history.lanes_of(to).next().is_none();
        let is_free = |from: &&str| found.renames.iter().all(|other| other.from != *from);
        if is_new && let Some(from) = replaced(history, wanted, own).filter(is_free) {
            let is_contested = store.setting(&meta::renamed_by_relay(to))?.is_some()
                && history.lanes_of(from).all(|at| at.pause.is_none());
            found.renames.push(SinkRename { from: from.to_owned(), to: to.clone(), is_contested });
        }
        let differs = history.open().any(|(at, route)| at.destination == *to && !route.has_filter_of(&own.routing));
        found.changed.extend((has_history && (is_new || differs)).then(|| to.clone()));
    }
    Ok(found)
}

/// The removed sink with the receiver and filter of `own`, unless another removed one has sent it some of the same topics.
fn replaced<'a>(
    history: &'a RoutingHistory,
    wanted: &[ConfiguredDestination],
    own: &ConfiguredDestination,
) -> Option<&'a str> {
    let patterns = topics::patterns(&own.routing.topics);
    let mut candidates = history.open().filter(|(at, route)| {
        ConfiguredDestination::find(wanted, &at.destination).is_none()
            && route.profile.has_receiver_of(&own.profile)
            && topics::overlap(&topics::patterns(&route.routing.topics), &patterns)
    });
    let from = &*candidates.next()?.0.destination;
    let is_same = |route: &LaneRoute| route.has_filter_of(&own.routing) && route.profile.has_receiver_of(&own.profile);
    let is_only = candidates.all(|(at, _)| at.destination == from);
    (is_only && history.lanes_of(from).all(|at| !at.has_ledger && history.route_of(at).is_some_and(is_same)))
        .then_some(from)
}

/// Records who has made a rename. A running relay takes its sink back from another relay, but not from an operator.
pub(crate) fn note_rename(store: &dyn StoredState, from: &str, to: &str, by_relay: bool) -> Result<(), StoreError> {
    store.delete_setting(&meta::renamed_by_relay(to))?;
    if by_relay {
        store.save_setting(&meta::renamed_by_relay(from), to)
    } else {
        store.delete_setting(&meta::renamed_by_relay(from))
    }
}
