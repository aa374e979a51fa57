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
    pub(crate) fn add(&mut self, found: &DestinationStatus) {
        self.pending += found.pending;
        self.oldest_age_ms = self.oldest_age_ms.max(found.oldest_age_ms.unwrap_or(0));
        self.blocked_keys += found.blocked_keys;
        self.blocked_age_ms = self.blocked_age_ms.max(found.blocked_age_ms.unwrap_or(0));
        self.scheduled += found.scheduled;
        let is_outage_past = found.problems.iter().any(|problem| matches!(problem, HealthProblem::PastOutage { .. }));
        let state = match found.condition {
            DestinationCondition::Stopped => BreakerState::Stalled,
            DestinationCondition::Unavailable => BreakerState::Open,
            _ if is_outage_past => BreakerState::Closed,
            _ => BreakerState::of(&found.state),
        };
        self.state = self.state.max(state);
        self.condition = self.condition.max(found.condition);
        let outcomes = [found.delivered, found.dead_total, found.expired, found.skipped, found.left_out];
        for (total, count) in self.outcomes.iter_mut().zip(outcomes) {
            *total += count;
        }
        for lane in &found.lanes {
            let is_watched = lane.holder.is_some() && found.condition < DestinationCondition::NoRelayRunning;
            let (token, held) = self.lanes.entry(lane.lane).or_insert((0, true));
            *token = lane.token.max(*token);
            *held &= found.has_relay() && (lane.owner.is_some() || is_watched);
        }
    }
}
