//! Compares filters by their patterns. Where patterns alone cannot tell, the answer is that two filters may share a topic.

use litepost_core::TopicFilter;

use super::ConfiguredDestination;
use crate::lanes::DestinationFilter;

pub(super) fn patterns(filter: &TopicFilter) -> Vec<String> {
    serde_json::from_str(&filter.to_text()).unwrap_or_default()
}

/// The patterns under which `ours` may take an event that `theirs` does not.
pub(super) fn only_in(ours: &DestinationFilter, theirs: &DestinationFilter) -> Vec<String> {
    let (mut found, shared) = (patterns(&ours.topics), patterns(&theirs.topics));
    if (&ours.headers, ours.statements_only) == (&theirs.headers, theirs.statements_only) {
        found.retain(|pattern| !shared.contains(pattern) && (pattern.contains('*') || !theirs.topics.matches(pattern)));
    }
    found
}

/// The patterns of `ours` that its destination gives up in `wanted`.
pub(super) fn lost(ours: &DestinationFilter, wanted: &[ConfiguredDestination]) -> Vec<String> {
    let kept = ConfiguredDestination::find(wanted, &ours.destination);
    kept.map_or_else(|| patterns(&ours.topics), |kept| only_in(ours, &kept.routing))
}

/// Whether some topic may match a pattern of both lists.
pub(super) fn overlap(ours: &[String], theirs: &[String]) -> bool {
    let covers = |pattern: &str, other: &str| match pattern.split_once('*') {
        Some((prefix, _)) if other.contains('*') => other.starts_with(prefix),
        _ => matches(pattern, other),
    };
    ours.iter().any(|ours| theirs.iter().any(|theirs| covers(ours, theirs) || covers(theirs, ours)))
}

pub(super) fn matches(pattern: &str, topic: &str) -> bool {
    TopicFilter::parse([pattern]).is_ok_and(|filter| filter.matches(topic))
}
