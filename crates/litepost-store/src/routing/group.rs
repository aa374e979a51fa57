//! Finds the lanes that must change their filters together, and what they wait for.

use std::time::Duration;

use litepost_core::{Hint, hint};

use super::routes::{LaneRoute, RoutingHistory};
use super::{ConfiguredDestination, FilterChangeOutcome, LanePosition, StoredState, topics};
use crate::StoreError;

/// How long a lane that another relay holds may need to stop and to read its ledger.
const HELD_LANE_TIMEOUT: Duration = Duration::from_secs(12);
/// How long a free lane may need to be taken.
const FREE_LANE_TIMEOUT: Duration = Duration::from_secs(1);

/// A lane that takes part in a change.
#[derive(Clone, Copy)]
pub(super) struct ChangingLane<'a> {
    pub(super) lane: &'a LanePosition,
    pub(super) route: &'a LaneRoute,
    pub(super) config: &'a ConfiguredDestination,
    /// Its destination is no longer configured, and only gives tables up.
    is_removed: bool,
}

impl ChangingLane<'_> {
    pub(super) fn changes_filter(&self) -> bool {
        !self.route.has_filter(&self.config.routing)
    }

    /// The topic patterns that the lane gains.
    pub(super) fn gained_patterns(&self) -> Vec<String> {
        topics::difference(&self.config.routing, &self.route.filter)
    }

    /// Whether it loses or gains a topic that `other` gains. Which older events `other` is owed depends on that.
    fn affects(&self, other: &Self) -> bool {
        let lost_patterns = topics::difference(&self.route.filter, &self.config.routing);
        let changed_patterns = [lost_patterns, self.gained_patterns()].concat();
        topics::overlap(&changed_patterns, &other.gained_patterns())
    }

    /// Whether the lane has a ledger that may be ahead of it: its cursor is before the end of the log, or a
    /// key is blocked.
    pub(super) fn needs_ledger(&self, store: &dyn StoredState) -> Result<bool, StoreError> {
        let lane = self.lane;
        let log_end = store.newest_position()?;
        Ok(lane.has_ledger && (lane.acked < log_end || store.reaches_back_to(&lane.destination, lane.lane, log_end)?))
    }

    /// A `Waiting` outcome if the lane's filter cannot be changed yet.
    pub(super) fn reason_to_wait(&self, store: &dyn StoredState) -> Result<Option<FilterChangeOutcome>, StoreError> {
        if self.lane.is_changing_lanes() {
            return Ok(Some(waiting_until(self.lane, "has its new lanes", HELD_LANE_TIMEOUT)));
        }

        // A lane that has stopped under its current fencing token delivers nothing, and its cursor is exact.
        let is_stopped_for_change = self.route.stopped_under_token == Some(self.lane.token);
        if is_stopped_for_change {
            return Ok(None);
        }
        if self.lane.is_held() {
            return Ok(Some(waiting_for_holder(self.lane, self.is_removed)));
        }

        // The ledger may show events as applied that the lane still counts as pending.
        let must_read_ledger = !self.is_removed && self.needs_ledger(store)?;
        Ok(must_read_ledger.then(|| {
            if self.lane.pause.is_some() {
                waiting_until(
                    self.lane,
                    "has been resumed, so that its ledger can be read",
                    /* max_wait */ Duration::ZERO,
                )
            } else {
                waiting_until(self.lane, "can be reached, so that its ledger can be read", FREE_LANE_TIMEOUT)
            }
        }))
    }

    /// A `Waiting` outcome if this lane gains a topic from a removed destination that `this_relay` is still stopping.
    /// Between SQL destinations that do not both have a ledger, it also waits for other relays, which could apply the
    /// same statements.
    pub(super) fn reason_to_await_predecessor(
        &self,
        history: &RoutingHistory,
        configs: &[ConfiguredDestination],
        this_relay: Option<&str>,
    ) -> Option<FilterChangeOutcome> {
        let (predecessor_lane, _) = history.open_routes().find(|(lane, route)| {
            let is_removed = ConfiguredDestination::find(configs, &lane.destination).is_none();
            let both_are_sql = route.is_sql() && self.config.routing.statements_only;
            let both_have_ledgers = lane.has_ledger && self.lane.has_ledger;

            is_removed
                && (lane.holder.as_deref() == this_relay || (both_are_sql && !both_have_ledgers))
                && lane.is_held()
                && topics::overlap(&topics::patterns(&route.filter.topics), &self.gained_patterns())
        })?;
        Some(waiting_for_holder(predecessor_lane, /* is_removed */ true))
    }
}

fn describe_wait(lane: &LanePosition, condition: &str) -> Hint {
    let destination = &lane.destination;
    hint!("the same topics or tables change at {destination}; the change waits until {destination} {condition}")
}

/// The outcome of a change that waits until the destination of `lane` meets `condition`.
fn waiting_until(lane: &LanePosition, condition: &str, timeout: Duration) -> FilterChangeOutcome {
    FilterChangeOutcome::Waiting { reason: describe_wait(lane, condition), patience: timeout, removed: None }
}

/// The outcome of a change that waits until the relay that holds `lane` has stopped it.
fn waiting_for_holder(lane: &LanePosition, is_removed: bool) -> FilterChangeOutcome {
    FilterChangeOutcome::Waiting {
        reason: describe_wait(lane, "has stopped; reload any relay that has not read the current configuration"),
        patience: HELD_LANE_TIMEOUT,
        removed: is_removed.then(|| lane.destination.clone()),
    }
}

/// The lanes that have an open route and a destination in `configs`, whether or not their filters change.
pub(super) fn configured_lanes<'a>(
    history: &'a RoutingHistory,
    configs: &'a [ConfiguredDestination],
) -> impl Iterator<Item = ChangingLane<'a>> {
    history.open_routes().filter_map(|(lane, route)| {
        let config = ConfiguredDestination::find(configs, &lane.destination)?;
        Some(ChangingLane { lane, route, config, is_removed: false })
    })
}

/// `first_member`, and the lanes whose filter changes are linked to its own, directly or not. Two lanes of different
/// destinations are linked if one gains a topic that the other gains or loses.
///
/// `removed_configs` has the remaining filters of the removed destinations that take part.
pub(super) fn lanes_changing_together<'a>(
    first_member: ChangingLane<'a>,
    history: &'a RoutingHistory,
    configs: &'a [ConfiguredDestination],
    removed_configs: &'a [ConfiguredDestination],
) -> Vec<ChangingLane<'a>> {
    let removed_lanes =
        configured_lanes(history, removed_configs).map(|lane| ChangingLane { is_removed: true, ..lane });
    let mut candidates: Vec<_> = configured_lanes(history, configs)
        .chain(removed_lanes)
        .filter(|candidate| candidate.changes_filter() && !std::ptr::eq(candidate.lane, first_member.lane))
        .collect();

    let mut members = vec![first_member];
    let mut next_index = 0;
    while let Some(member) = members.get(next_index).copied() {
        let is_linked = |candidate: &mut ChangingLane<'_>| {
            candidate.lane.destination != member.lane.destination
                && (member.affects(candidate) || candidate.affects(&member))
        };
        members.extend(candidates.extract_if(.., is_linked));
        next_index += 1;
    }
    members
}
