//! Reconciles the lane counters, the topic counters, the stored dead letters and the log.
//!
//! Which events of a topic a destination takes depends on the configuration. It may therefore have settled fewer than were
//! enqueued, but never more.

use std::collections::{BTreeMap, HashMap};

use litepost_core::Seq;

use super::{CounterKind, LISTED_PROBLEMS_MAX, VerifyProblem};
use crate::StoreError;
use crate::snapshot::{Cursor, TopicCounters, VerifiableSnapshot};

#[derive(Default)]
struct DestinationCounts<'a> {
    /// Empty if it is not registered.
    cursors: Vec<&'a Cursor>,
    topic_counters: Vec<TopicCounters>,
    /// Stored dead letters by topic.
    stored_dead_letters: Vec<(String, i64)>,
}

/// Compares each destination's lane counters, topic counters and stored dead letters with each other and with the log.
/// `gapless_bounds` holds the bounds of the log if it has no gaps.
pub(super) fn check_counters(
    snapshot: &dyn VerifiableSnapshot,
    cursors: &[Cursor],
    gapless_bounds: Option<(Seq, Seq)>,
    problems: &mut Vec<VerifyProblem>,
) -> Result<(), StoreError> {
    let mut destinations: BTreeMap<String, DestinationCounts<'_>> = BTreeMap::new();
    for cursor in cursors {
        destinations.entry(cursor.destination.clone()).or_default().cursors.push(cursor);
    }
    for counters in snapshot.tallies()? {
        destinations.entry(counters.destination.clone()).or_default().topic_counters.push(counters);
    }
    for (name, dead_count) in snapshot.dead_topics()? {
        destinations.entry(name).or_default().stored_dead_letters.push((dead_count.topic, dead_count.events));
    }

    problems.extend(destinations.iter().filter_map(|(name, counts)| counts.check_dead_letter_total(name)));
    problems.extend(destinations.iter().flat_map(|(name, counts)| counts.compare_lane_and_topic_totals(name)));
    let registered_destinations = || destinations.iter().filter(|(_, counts)| !counts.cursors.is_empty());
    let topic_problems = registered_destinations().flat_map(|(name, counts)| counts.check_dead_letters_by_topic(name));
    problems.extend(topic_problems.take(LISTED_PROBLEMS_MAX.into()));

    let Some((oldest_seq, newest_seq)) = gapless_bounds else { return Ok(()) };
    let pruned_counts: Vec<_> =
        snapshot.pruned_topics()?.into_iter().map(|count| (count.topic, count.events)).collect();
    let pruned_total = saturating_sum(pruned_counts.iter().map(|(_, event_count)| *event_count));
    // Another program may have deleted settled events without counting them.
    if pruned_total != oldest_seq.0 - 1 {
        return Ok(());
    }

    for (name, counts) in registered_destinations() {
        // An unreadable cursor, or one past the end of the log, is reported separately.
        let are_cursors_readable = counts.cursors.iter().all(|cursor| cursor.acked_above.is_some());
        let furthest_seq = counts.cursors.iter().map(|cursor| cursor.furthest()).max();
        let Some(furthest_seq) = furthest_seq.filter(|seq| are_cursors_readable && *seq <= newest_seq) else {
            continue;
        };

        let log_counts = snapshot.log_topics(furthest_seq)?;
        let mut enqueued_by_topic: HashMap<&str, i64> = HashMap::new();
        for (topic, event_count) in &pruned_counts {
            saturating_add_to(enqueued_by_topic.entry(topic).or_default(), *event_count);
        }
        for count in &log_counts {
            saturating_add_to(enqueued_by_topic.entry(&count.topic).or_default(), count.events);
        }

        problems.extend(counts.check_settled_against_enqueued(name, &enqueued_by_topic));
    }
    Ok(())
}

impl DestinationCounts<'_> {
    /// Delivered, dead-lettered and purged events according to the lanes.
    fn lane_totals(&self) -> [i64; 3] {
        let lanes = || self.cursors.iter();
        let delivered_counts = lanes().map(|lane| lane.counters.delivered);
        let dead_counts = lanes().flat_map(|lane| [lane.counters.dead, lane.counters.expired, lane.counters.skipped]);
        let purged_counts = lanes().map(|lane| lane.purged);

        [saturating_sum(delivered_counts), saturating_sum(dead_counts), saturating_sum(purged_counts)]
    }

    /// Delivered, dead-lettered and purged events according to the topic counters.
    fn topic_totals(&self) -> [i64; 3] {
        let sum_topics = |counter: fn(&TopicCounters) -> i64| saturating_sum(self.topic_counters.iter().map(counter));
        [sum_topics(|topic| topic.delivered), sum_topics(|topic| topic.dead), sum_topics(|topic| topic.purged)]
    }

    /// Checks that as many dead letters are stored as were counted and not purged.
    fn check_dead_letter_total(&self, destination: &str) -> Option<VerifyProblem> {
        // A destination that is not registered has no lanes, and so only topic counters.
        let [_, dead_count, purged_count] =
            if self.cursors.is_empty() { self.topic_totals() } else { self.lane_totals() };
        let expected_count = dead_count.saturating_sub(purged_count);
        let stored_count = saturating_sum(self.stored_dead_letters.iter().map(|(_, count)| *count));

        (expected_count != stored_count).then(|| VerifyProblem::DeadLettersDiffer {
            destination: destination.into(),
            counted: expected_count,
            found: stored_count,
        })
    }

    /// Reports each counter whose sum over the lanes differs from its sum over the topics.
    fn compare_lane_and_topic_totals(&self, destination: &str) -> Vec<VerifyProblem> {
        let totals = self.lane_totals().into_iter().zip(self.topic_totals());
        // Without lanes, purges are counted by topic only.
        let is_comparable = |kind: CounterKind| kind != CounterKind::Purged || !self.cursors.is_empty();

        [CounterKind::Delivered, CounterKind::DeadLetters, CounterKind::Purged]
            .into_iter()
            .zip(totals)
            .filter(|(kind, (lane_total, topic_total))| lane_total != topic_total && is_comparable(*kind))
            .map(|(kind, (lane_total, topic_total))| VerifyProblem::TopicsDiffer {
                destination: destination.into(),
                book: kind,
                lanes: lane_total,
                topics: topic_total,
            })
            .collect()
    }

    /// Checks for each topic that as many dead letters are stored as were counted and not purged.
    fn check_dead_letters_by_topic(&self, destination: &str) -> Vec<VerifyProblem> {
        let mut counts_by_topic: BTreeMap<&str, (i64, i64)> = BTreeMap::new();
        for counters in &self.topic_counters {
            let (expected_count, _) = counts_by_topic.entry(&counters.topic).or_default();
            saturating_add_to(expected_count, counters.dead.saturating_sub(counters.purged));
        }
        for (topic, letter_count) in &self.stored_dead_letters {
            let (_, stored_count) = counts_by_topic.entry(topic).or_default();
            saturating_add_to(stored_count, *letter_count);
        }

        counts_by_topic
            .into_iter()
            .filter(|(_, (expected_count, stored_count))| expected_count != stored_count)
            .map(|(topic, (expected_count, stored_count))| VerifyProblem::TopicLettersDiffer {
                destination: destination.into(),
                topic: topic.into(),
                counted: expected_count,
                found: stored_count,
            })
            .collect()
    }

    /// Reports the topics with more settled events than were enqueued or read again after a rewind.
    fn check_settled_against_enqueued(
        &self,
        destination: &str,
        enqueued_by_topic: &HashMap<&str, i64>,
    ) -> Vec<VerifyProblem> {
        let mut counts_by_topic: BTreeMap<&str, (i64, i64)> = BTreeMap::new();
        // The empty topic counts the events that an operator has marked as delivered in bulk.
        for counters in self.topic_counters.iter().filter(|counters| !counters.topic.is_empty()) {
            let topic = counters.topic.as_str();
            let enqueued_count = enqueued_by_topic.get(topic).copied().unwrap_or(0);
            let (settled_count, available_count) = counts_by_topic.entry(topic).or_insert((0, enqueued_count));
            saturating_add_to(settled_count, counters.delivered.saturating_add(counters.dead));
            saturating_add_to(available_count, counters.rewound);
        }

        counts_by_topic
            .into_iter()
            .filter(|(_, (settled_count, available_count))| settled_count > available_count)
            .take(LISTED_PROBLEMS_MAX.into())
            .map(|(topic, (settled_count, available_count))| VerifyProblem::TopicOverdrawn {
                destination: destination.into(),
                topic: topic.into(),
                settled: settled_count,
                appended: available_count,
            })
            .collect()
    }
}

/// Saturates, because damaged counters can hold any value.
fn saturating_sum(numbers: impl Iterator<Item = i64>) -> i64 {
    numbers.fold(0, i64::saturating_add)
}

fn saturating_add_to(total: &mut i64, number: i64) {
    *total = total.saturating_add(number);
}
