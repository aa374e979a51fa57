//! Which topics the destinations of an outbox take.

use std::sync::{Arc, Weak};

use litepost_core::pipeline::ExcludedEventKind;
use litepost_core::{LaneAssignment, TopicFilter};
use litepost_store::lanes::DestinationFilter;
use parking_lot::Mutex;

use crate::destination::{DestinationConfig, configured_assignment_of};
use crate::lane::filters_of;

/// The destinations of an outbox and the topics that they take. A reload changes it.
#[derive(Clone, Default)]
pub struct TopicCoverage {
    state: Arc<Mutex<CoverageState>>,
    /// Each connection attempt of a replica holds a weak reference.
    connecting_replicas: Arc<()>,
}

#[derive(Default)]
struct CoverageState {
    destinations: Vec<DestinationTopics>,
    filters_and_assignments: Vec<(DestinationFilter, LaneAssignment)>,
    /// The unrouted topics that have already been logged.
    logged_kinds: Vec<ExcludedEventKind>,
}

impl CoverageState {
    fn has_only_replicas(&self) -> bool {
        !self.destinations.is_empty() && self.destinations.iter().all(|destination| destination.topics.is_internal())
    }
}

struct DestinationTopics {
    name: String,
    topics: TopicFilter,
    takes_only_statements: bool,
    filters_by_headers: bool,
    is_keyed: bool,
}

impl TopicCoverage {
    /// Whether a replica is connecting. The outbox shows its previous outage until that has ended.
    pub fn has_connecting_replica(&self) -> bool {
        Arc::weak_count(&self.connecting_replicas) > 0
    }

    /// A replica counts as connecting until the result is dropped.
    pub(crate) fn mark_replica_connecting(&self) -> Weak<()> {
        Arc::downgrade(&self.connecting_replicas)
    }

    /// Replaces the destinations, and forgets which unrouted topics were logged.
    pub fn set(&self, destinations: &[DestinationConfig]) {
        let destination_topics = destinations.iter().map(|destination| DestinationTopics {
            name: destination.name.to_string(),
            topics: destination.pipeline.topics.clone(),
            takes_only_statements: destination.pipeline.statements_only,
            // Whether an event without headers would be excluded.
            filters_by_headers: !destination.pipeline.headers.matches(None),
            is_keyed: destination.settings.is_keyed,
        });

        // Only the filters are used, and they do not depend on this flag.
        let is_table_file = false;
        let configured_destinations = filters_of(destinations, is_table_file);
        let filters = configured_destinations.iter().map(|destination| destination.routing.clone());
        let assignments = destinations.iter().map(configured_assignment_of);
        let filters_and_assignments = filters.zip(assignments).collect();

        let state = CoverageState {
            destinations: destination_topics.collect(),
            filters_and_assignments,
            logged_kinds: Vec::new(),
        };
        *self.state.lock() = state;
    }

    /// The filter and the lane assignment of each destination.
    pub fn wanted(&self) -> Vec<(DestinationFilter, LaneAssignment)> {
        self.state.lock().filters_and_assignments.clone()
    }

    /// Whether the destination has `ordering = "keyed"`, which its lane assignment does not show.
    pub fn is_keyed(&self, name: &str) -> bool {
        let state = self.state.lock();
        state.destinations.iter().any(|destination| destination.is_keyed && destination.name == name)
    }

    /// Warns once about each topic that a lane passed over and no destination takes.
    pub(crate) fn warn_of_unrouted(&self, excluded_kinds: Vec<ExcludedEventKind>) {
        const LOGGED_KINDS_MAX: usize = 100;
        if excluded_kinds.is_empty() {
            return;
        }

        let mut state = self.state.lock();
        // Replicas may be served by another relay than the destinations for events.
        if state.has_only_replicas() {
            return;
        }

        for event_kind in excluded_kinds {
            let is_routed = state.destinations.iter().any(|destination| {
                (event_kind.statement || !destination.takes_only_statements)
                    && destination.topics.matches(&event_kind.topic)
            });
            if is_routed || state.logged_kinds.len() >= LOGGED_KINDS_MAX || state.logged_kinds.contains(&event_kind) {
                continue;
            }

            // An event without a type is a statement only to a SQL destination.
            let is_statement =
                event_kind.statement && state.destinations.iter().any(|destination| destination.takes_only_statements);
            let noun = if is_statement { "statements" } else { "events" };
            let advice =
                match state.destinations.iter().find(|destination| destination.topics.matches(&event_kind.topic)) {
                    Some(destination) => format!(
                        "{} takes only statements (type \"sql\"); to store other events as rows, add a SQL destination \
                     with `events_table`",
                        destination.name
                    ),
                    None => "add the topic to a destination to deliver them".to_owned(),
                };
            tracing::warn!(
                topic = %event_kind.topic,
                "no destination matches {noun} of this topic; they are kept, unless `retain_unrouted` limits that; \
                 {advice}"
            );
            state.logged_kinds.push(event_kind);
        }
    }

    /// Whether all destinations are replicas.
    #[must_use]
    pub fn has_only_replicas(&self) -> bool {
        self.state.lock().has_only_replicas()
    }

    /// The names of all destinations.
    pub fn names(&self) -> Vec<String> {
        self.state.lock().destinations.iter().map(|destination| destination.name.clone()).collect()
    }

    /// The destinations that take an event of `topic` without headers, and whether one of them executes statements.
    pub fn of(&self, topic: &str) -> (Vec<String>, bool) {
        let state = self.state.lock();
        let matching_destinations = || {
            state
                .destinations
                .iter()
                .filter(|destination| !destination.filters_by_headers && destination.topics.matches(topic))
        };

        let names = matching_destinations().map(|destination| destination.name.clone()).collect();
        let executes_statements = matching_destinations().any(|destination| destination.takes_only_statements);
        (names, executes_statements)
    }
}
