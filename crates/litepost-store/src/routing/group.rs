//! Finds the lanes that must change their filters together, and what they wait for.

use std::time::Duration;

use super::routes::{LaneRoute, RoutingHistory};
use super::{ConfiguredDestination, FilterChangeOutcome, LanePosition, StoredState, topics};
use crate::StoreError;

/// How long a lane that another relay holds may need to stop and to read its ledger.
const HELD_PATIENCE: Duration = Duration::from_secs(12);
/// How long a free lane may need to be taken.
const FREE_PATIENCE: Duration = Duration::from_secs(1);

/// A lane that takes part in a change.
#[derive(Clone, Copy)]
pub(super) struct ChangingLane<'a> {
    pub(super) at: &'a LanePosition,
    pub(super) route: &'a LaneRoute,
    pub(super) next: &'a ConfiguredDestination,
    /// Its destination is no longer configured, and only gives tables up.
    is_removed: bool,
}

impl ChangingLane<'_> {
    pub(super) fn changes_filter(&self) -> bool {
        !self.route.has_filter_of(&self.next.routing)
    }

    /// The patterns that the lane gains.
    pub(super) fn gained(&self) -> Vec<String> {
        topics::only_in(&self.next.routing, &self.route.routing)
    }

    /// Whether it loses or gains a topic that `other` gains. Which older events `other` is owed depends on that.
    fn affects(&self, other: &Self) -> bool {
        let lost = topics::only_in(&self.route.routing, &self.next.routing);
        topics::overlap(&[lost, self.gained()].concat(), &other.gained())
    }

    /// Whether its ledger may have events that its cursor lacks.
    pub(super) fn needs_ledger(&self, store: &dyn StoredState) -> Result<bool, StoreError> {
        let newest = store.newest_position()?;
        Ok(self.at.has_ledger
            && (self.at.acked < newest || store.reaches_back_to(&self.at.destination, self.at.lane, newest)?))
    }

    /// Why the lane cannot be changed yet, if it cannot.
    pub(super) fn obstacle(&self, store: &dyn StoredState) -> Result<Option<FilterChangeOutcome>, StoreError> {
        if self.at.is_changing_lanes() {
            return Ok(Some(waiting(self.at, "has its new lanes", HELD_PATIENCE)));
        }
        if self.route.stopped == Some(self.at.token) {
            return Ok(None);
        }
        if self.at.is_held() {
            return Ok(Some(held(self.at, self.is_removed)));
        }
        Ok((!self.is_removed && self.needs_ledger(store)?).then(|| {
            if self.at.pause.is_some() {
                waiting(self.at, "has been resumed, so that its ledger can be read", Duration::ZERO)
            } else {
                waiting(self.at, "can be reached, so that its ledger can be read", FREE_PATIENCE)
            }
        }))
    }

    /// The lane waits for a removed destination with one of its new topics while the relay `holder` is still stopping that one.
    /// A SQL destination also waits for other relays, which could apply the same statements.
    pub(super) fn predecessor_at_work(
        &self,
        history: &RoutingHistory,
        wanted: &[ConfiguredDestination],
        holder: Option<&str>,
    ) -> Option<FilterChangeOutcome> {
        let (at, _) = history.open().find(|(at, route)| {
            let are_sql = route.routing.statements_only && self.next.routing.statements_only;
            ConfiguredDestination::find(wanted, &at.destination).is_none()
                && (at.holder.as_deref() == holder || (are_sql && !(at.has_ledger && self.at.has_ledger)))
                && at.is_held()
                && topics::overlap(&topics::patterns(&route.routing.topics), &self.gained())
        })?;
        Some(held(at, true))
    }
}

fn reason(at: &LanePosition, what: &str) -> String {
    let other = &at.destination;
    format!("the same topics or tables change at {other}; the change waits until {other} {what}")
}

fn waiting(at: &LanePosition, what: &str, patience: Duration) -> FilterChangeOutcome {
    FilterChangeOutcome::Waiting { reason: reason(at, what), patience, removed: None }
}

fn held(at: &LanePosition, is_removed: bool) -> FilterChangeOutcome {
    FilterChangeOutcome::Waiting {
        reason: reason(at, "has stopped; reload any relay that has not read the current configuration"),
        patience: HELD_PATIENCE,
        removed: is_removed.then(|| at.destination.clone()),
    }
}

pub(super) fn members<'a>(
    history: &'a RoutingHistory,
    wanted: &'a [ConfiguredDestination],
) -> impl Iterator<Item = ChangingLane<'a>> {
    history.open().filter_map(|(at, route)| {
        Some(ChangingLane { at, route, next: ConfiguredDestination::find(wanted, &at.destination)?, is_removed: false })
    })
}

/// `own`, and the lanes whose changes depend on its own, directly or not. `narrowed` has the filters of the removed
/// destinations that take part.
pub(super) fn group<'a>(
    own: ChangingLane<'a>,
    history: &'a RoutingHistory,
    wanted: &'a [ConfiguredDestination],
    narrowed: &'a [ConfiguredDestination],
) -> Vec<ChangingLane<'a>> {
    let (mut group, mut done) = (vec![own], 0);
    let removed = members(history, narrowed).map(|member| ChangingLane { is_removed: true, ..member });
    let mut rest: Vec<_> = members(history, wanted)
        .chain(removed)
        .filter(|other| other.changes_filter() && !std::ptr::eq(other.at, own.at))
        .collect();
    while let Some(member) = group.get(done).copied() {
        let is_linked = |other: &mut ChangingLane<'_>| {
            other.at.destination != member.at.destination && (member.affects(other) || other.affects(&member))
        };
        group.extend(rest.extract_if(.., is_linked));
        done += 1;
    }
    group
}
