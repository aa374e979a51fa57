//! The metrics of each destination, added up over its outbox files.

use std::collections::BTreeMap;

use litepost_store::breaker::BreakerState;
use litepost_store::health::HealthProblem;
use litepost_store::status::{DestinationCondition, DestinationStatus};

/// A destination in all its files.
#[derive(Default)]
pub(crate) struct DestinationTotal {
    pub(crate) pending: i64,
    pub(crate) oldest_age_ms: i64,
    pub(crate) blocked_keys: i64,
    pub(crate) blocked_age_ms: i64,
    pub(crate) scheduled: i64,
    /// The worst state.
    pub(crate) state: BreakerState,
    pub(crate) condition: DestinationCondition,
    /// Delivered, dead, expired, skipped and left-out events.
    pub(crate) outcomes: [i64; 5],
    /// For each lane, its highest token, and whether a relay serves it in every file.
    pub(crate) lanes: BTreeMap<u32, (i64, bool)>,
}

/// Every condition, with its name in JSON.
pub(crate) const CONDITIONS: [(DestinationCondition, &str); 7] = [
    (DestinationCondition::Delivering, "delivering"),
    (DestinationCondition::PartlyPaused, "partly_paused"),
    (DestinationCondition::Retrying, "retrying"),
    (DestinationCondition::Unavailable, "unavailable"),
    (DestinationCondition::NoRelayRunning, "no_relay_running"),
    (DestinationCondition::Paused, "paused"),
    (DestinationCondition::Stopped, "stopped"),
];

impl DestinationTotal {
    /// Adds the destination's status in one outbox. Counts are summed; for ages and states the worst one is kept.
    pub(crate) fn add(&mut self, status: &DestinationStatus) {
        self.pending += status.pending;
        self.oldest_age_ms = self.oldest_age_ms.max(status.oldest_age_ms.unwrap_or(0));
        self.blocked_keys += status.blocked_keys;
        self.blocked_age_ms = self.blocked_age_ms.max(status.blocked_age_ms.unwrap_or(0));
        self.scheduled += status.scheduled;

        let is_outage_past = status.problems.iter().any(|problem| matches!(problem, HealthProblem::PastOutage { .. }));
        let breaker_state = match status.condition {
            DestinationCondition::Stopped => BreakerState::Stalled,
            DestinationCondition::Unavailable => BreakerState::Open,
            _ if is_outage_past => BreakerState::Closed,
            _ => BreakerState::of(&status.state),
        };
        self.state = self.state.max(breaker_state);
        self.condition = self.condition.max(status.condition);

        let outcomes = [status.delivered, status.dead_total, status.expired, status.skipped, status.left_out];
        for (total, count) in self.outcomes.iter_mut().zip(outcomes) {
            *total += count;
        }

        for lane in &status.lanes {
            // A relay also serves a lane that it only watches, without a lease. Conditions are ordered by severity.
            let is_watched = lane.holder.is_some() && status.condition < DestinationCondition::NoRelayRunning;
            let is_leased = lane.owner.is_some();
            let (max_fencing_token, is_served_everywhere) = self.lanes.entry(lane.lane).or_insert((0, true));
            *max_fencing_token = lane.token.max(*max_fencing_token);
            *is_served_everywhere &= status.has_relay() && (is_leased || is_watched);
        }
    }
}
