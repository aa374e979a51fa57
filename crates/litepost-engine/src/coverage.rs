//! Which topics the destinations of an outbox take.

use std::sync::{Arc, Mutex, PoisonError, Weak};

use litepost_core::pipeline::ExcludedEventKind;
use litepost_core::{LaneAssignment, TopicFilter};
use litepost_store::lanes::DestinationFilter;

use crate::destination::{DestinationConfig, split_of};
use crate::lane::filters_of;

/// The destinations of an outbox and the topics that they take. A reload changes it.
#[derive(Clone, Default)]
pub struct TopicCoverage {
    known: Arc<Mutex<CoverageState>>,
    /// Each connection attempt of a replica holds a weak reference.
    connecting: Arc<()>,
}

#[derive(Default)]
struct CoverageState {
    takers: Vec<DestinationTopics>,
    wanted: Vec<(DestinationFilter, LaneAssignment)>,
    /// The unrouted topics that have already been logged.
    told: Vec<ExcludedEventKind>,
}

impl CoverageState {
    fn has_only_replicas(&self) -> bool {
        !self.takers.is_empty() && self.takers.iter().all(|taker| taker.topics.is_internal())
    }
}

struct DestinationTopics {
    name: String,
    topics: TopicFilter,
    /// Whether it executes statements.
    statements: bool,
    /// Whether it filters by headers.
    asks: bool,
}

impl TopicCoverage {
    /// Whether a replica is connecting. The outbox shows its previous outage until that has ended.
    pub fn has_connecting_replica(&self) -> bool {
        Arc::weak_count(&self.connecting) > 0
    }

    /// A replica counts as connecting until the result is dropped.
    pub(crate) fn mark_replica_connecting(&self) -> Weak<()> {
        Arc::downgrade(&self.connecting)
    }

    /// Replaces the destinations.
    pub fn set(&self, destinations: &[DestinationConfig]) {
        let takers = destinations.iter().map(|d| DestinationTopics {
            name: d.name.to_string(),
            topics: d.pipeline.topics.clone(),
            statements: d.pipeline.statements_only,
            asks: !d.pipeline.headers.matches(None),
        });
        let routings = filters_of(destinations, false);
        let wanted = routings.iter().map(|own| own.routing.clone()).zip(destinations.iter().map(split_of)).collect();
        let known = CoverageState { takers: takers.collect(), wanted, told: Vec::new() };
        *self.known.lock().unwrap_or_else(PoisonError::into_inner) = known;
    }

    /// The filter and the lane assignment of each destination.
    pub fn wanted(&self) -> Vec<(DestinationFilter, LaneAssignment)> {
        self.known.lock().unwrap_or_else(PoisonError::into_inner).wanted.clone()
    }

    /// Warns once about each topic that a lane passed over and no destination takes.
    pub(crate) fn warn_of_unrouted(&self, left: Vec<ExcludedEventKind>) {
        const TOLD_MAX: usize = 100;
        if left.is_empty() {
            return;
        }
        let mut known = self.known.lock().unwrap_or_else(PoisonError::into_inner);
        // Replicas may be served by another relay than the destinations for events.
        if known.has_only_replicas() {
            return;
        }
        for left in left {
            let takes =
                |taker: &DestinationTopics| (left.statement || !taker.statements) && taker.topics.matches(&left.topic);
            if known.takers.iter().any(takes) || known.told.len() >= TOLD_MAX || known.told.contains(&left) {
                continue;
            }
            // An event without a type is a statement only to a SQL destination.
            let is_statement = left.statement && known.takers.iter().any(|taker| taker.statements);
            let events = if is_statement { "statements" } else { "events" };
            let advice = match known.takers.iter().find(|taker| taker.topics.matches(&left.topic)) {
                Some(taker) => format!(
                    "{} takes only statements (type \"sql\"); to store other events as rows, add a SQL destination \
                     with `events_table`",
                    taker.name
                ),
                None => "add the topic to a destination to deliver them".to_owned(),
            };
            tracing::warn!(
                topic = %left.topic,
                "no destination matches {events} of this topic; they are kept for `retain_unrouted`, then deleted; \
                 {advice}"
            );
            known.told.push(left);
        }
    }

    /// Whether all destinations are replicas.
    #[must_use]
    pub fn has_only_replicas(&self) -> bool {
        self.known.lock().unwrap_or_else(PoisonError::into_inner).has_only_replicas()
    }

    /// The names of all destinations.
    pub fn names(&self) -> Vec<String> {
        self.known
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .takers
            .iter()
            .map(|taker| taker.name.clone())
            .collect()
    }

    /// The destinations that take an event of `topic` without headers, and whether one of them executes statements.
    pub fn of(&self, topic: &str) -> (Vec<String>, bool) {
        let known = self.known.lock().unwrap_or_else(PoisonError::into_inner);
        let takers = || known.takers.iter().filter(|taker| !taker.asks && taker.topics.matches(topic));
        (takers().map(|taker| taker.name.clone()).collect(), takers().any(|taker| taker.statements))
    }
}
