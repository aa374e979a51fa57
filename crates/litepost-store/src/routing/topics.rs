//! Compares filters by their patterns. Where patterns alone cannot tell, the answer is that two filters may share a topic.

use litepost_core::TopicFilter;

use super::ConfiguredDestination;
use crate::lanes::DestinationFilter;

pub(super) fn patterns(filter: &TopicFilter) -> Vec<String> {
    serde_json::from_str(&filter.to_text()).unwrap_or_default()
}

/// The patterns under which `filter` may take an event that `other_filter` does not.
pub(super) fn difference(filter: &DestinationFilter, other_filter: &DestinationFilter) -> Vec<String> {
    let mut extra_patterns = patterns(&filter.topics);
    let other_patterns = patterns(&other_filter.topics);

    let differs_only_in_topics =
        filter.headers == other_filter.headers && filter.statements_only == other_filter.statements_only;
    if differs_only_in_topics {
        let is_covered_by_other = |pattern: &String| {
            other_patterns.contains(pattern) || (!pattern.contains('*') && other_filter.topics.matches(pattern))
        };
        extra_patterns.retain(|pattern| !is_covered_by_other(pattern));
    }
    extra_patterns
}

/// The patterns of `filter` that its destination gives up in `configs`: all of them if it is no longer configured.
pub(super) fn lost_patterns(filter: &DestinationFilter, configs: &[ConfiguredDestination]) -> Vec<String> {
    let config = ConfiguredDestination::find(configs, &filter.destination);
    config.map_or_else(|| patterns(&filter.topics), |config| difference(filter, &config.routing))
}

/// Whether some topic may match a pattern of both lists.
pub(super) fn overlap(patterns: &[String], other_patterns: &[String]) -> bool {
    let may_cover = |pattern: &str, other_pattern: &str| match pattern.split_once('*') {
        // Two wildcard patterns are compared by prefix only, which errs towards an overlap.
        Some((prefix, _)) if other_pattern.contains('*') => other_pattern.starts_with(prefix),
        _ => matches(pattern, other_pattern),
    };
    patterns
        .iter()
        .any(|pattern| other_patterns.iter().any(|other| may_cover(pattern, other) || may_cover(other, pattern)))
}

pub(super) fn matches(pattern: &str, topic: &str) -> bool {
    TopicFilter::parse([pattern]).is_ok_and(|filter| filter.matches(topic))
}
