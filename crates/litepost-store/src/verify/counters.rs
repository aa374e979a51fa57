//! Reconciles the lane counters, the topic counters, the stored dead letters and the log.
//!
//! Which events of a topic a destination takes depends on the configuration. It may therefore have settled fewer than were
//! enqueued, but never more.

use std::collections::{BTreeMap, HashMap};

use litepost_core::Seq;

use super::{CounterKind, LISTED, VerifyProblem};
use crate::StoreError;
use crate::snapshot::{Cursor, TopicCounters, VerifiableSnapshot};

#[derive(Default)]
struct DestinationCounts<'a> {
    /// Empty if it is not registered.
    cursors: Vec<&'a Cursor>,
    tallies: Vec<TopicCounters>,
    /// Stored dead letters by topic.
    stored: Vec<(String, i64)>,
}

/// `gapless` holds the bounds of the log if it has no gaps.
pub(super) fn check(
    snapshot: &dyn VerifiableSnapshot,
    cursors: &[Cursor],
    gapless: Option<(Seq, Seq)>,
    problems: &mut Vec<VerifyProblem>,
) -> Result<(), StoreError> {
    let mut all: BTreeMap<String, DestinationCounts<'_>> = BTreeMap::new();
    for cursor in cursors {
        all.entry(cursor.destination.clone()).or_default().cursors.push(cursor);
    }
    for tally in snapshot.tallies()? {
        all.entry(tally.destination.clone()).or_default().tallies.push(tally);
    }
    for (name, dead) in snapshot.dead_topics()? {
        all.entry(name).or_default().stored.push((dead.topic, dead.events));
    }
    problems.extend(all.iter().filter_map(|(name, destination)| destination.dead_letters(name)));
    problems.extend(all.iter().flat_map(|(name, destination)| destination.totals(name)));
    let registered = || all.iter().filter(|(_, destination)| !destination.cursors.is_empty());
    problems
        .extend(registered().flat_map(|(name, destination)| destination.topic_dead_letters(name)).take(LISTED.into()));

    let Some((oldest, newest)) = gapless else { return Ok(()) };
    let pruned: Vec<_> = snapshot.pruned_topics()?.into_iter().map(|found| (found.topic, found.events)).collect();
    // Another program may have deleted settled events without counting them.
    if sum(pruned.iter().map(|(_, events)| *events)) != oldest.0 - 1 {
        return Ok(());
    }
    for (name, destination) in registered() {
        // An unreadable cursor, or one past the end of the log, is reported separately.
        let readable = destination.cursors.iter().all(|cursor| cursor.acked_above.is_some());
        let furthest = destination.cursors.iter().map(|cursor| cursor.furthest()).max();
        let Some(furthest) = furthest.filter(|furthest| readable && *furthest <= newest) else { continue };
        let in_log = snapshot.log_topics(furthest)?;
        let mut enqueued: HashMap<&str, i64> = HashMap::new();
        let in_log = in_log.iter().map(|found| (&found.topic, found.events));
        for (topic, events) in pruned.iter().map(|(topic, events)| (topic, *events)).chain(in_log) {
            add(enqueued.entry(topic).or_default(), events);
        }
        problems.extend(destination.overdrawn(name, &enqueued));
    }
    Ok(())
}

impl DestinationCounts<'_> {
    /// Delivered, dead-lettered and purged events according to the lanes.
    fn by_lanes(&self) -> [i64; 3] {
        let lanes = || self.cursors.iter();
        let dead = lanes().flat_map(|lane| [lane.counters.dead, lane.counters.expired, lane.counters.skipped]);
        [sum(lanes().map(|lane| lane.counters.delivered)), sum(dead), sum(lanes().map(|lane| lane.purged))]
    }

    /// The same according to the topics.
    fn by_topics(&self) -> [i64; 3] {
        let total = |count: fn(&TopicCounters) -> i64| sum(self.tallies.iter().map(count));
        [total(|tally| tally.delivered), total(|tally| tally.dead), total(|tally| tally.purged)]
    }

    fn dead_letters(&self, name: &str) -> Option<VerifyProblem> {
        let [_, dead, purged] = if self.cursors.is_empty() { self.by_topics() } else { self.by_lanes() };
        let (counted, found) = (dead.saturating_sub(purged), sum(self.stored.iter().map(|(_, events)| *events)));
        (counted != found).then(|| VerifyProblem::DeadLettersDiffer { destination: name.into(), counted, found })
    }

    fn totals(&self, name: &str) -> Vec<VerifyProblem> {
        let counts = self.by_lanes().into_iter().zip(self.by_topics());
        [CounterKind::Delivered, CounterKind::DeadLetters, CounterKind::Purged]
            .into_iter()
            .zip(counts)
            // Without lanes, purges are counted by topic only.
            .filter(|(book, (lanes, topics))| {
                lanes != topics && (*book != CounterKind::Purged || !self.cursors.is_empty())
            })
            .map(|(book, (lanes, topics))| VerifyProblem::TopicsDiffer {
                destination: name.into(),
                book,
                lanes,
                topics,
            })
            .collect()
    }

    fn topic_dead_letters(&self, name: &str) -> Vec<VerifyProblem> {
        let mut topics: BTreeMap<&str, (i64, i64)> = BTreeMap::new();
        for tally in &self.tallies {
            add(&mut topics.entry(&tally.topic).or_default().0, tally.dead.saturating_sub(tally.purged));
        }
        for (topic, events) in &self.stored {
            add(&mut topics.entry(topic).or_default().1, *events);
        }
        let problem = |(topic, (counted, found)): (&str, _)| VerifyProblem::TopicLettersDiffer {
            destination: name.into(),
            topic: topic.into(),
            counted,
            found,
        };
        topics.into_iter().filter(|(_, (counted, found))| counted != found).map(problem).collect()
    }

    fn overdrawn(&self, name: &str, enqueued: &HashMap<&str, i64>) -> Vec<VerifyProblem> {
        let mut topics: BTreeMap<&str, (i64, i64)> = BTreeMap::new();
        for tally in self.tallies.iter().filter(|tally| !tally.topic.is_empty()) {
            let topic = tally.topic.as_str();
            let (settled, appended) = topics.entry(topic).or_insert((0, enqueued.get(topic).copied().unwrap_or(0)));
            add(settled, tally.delivered.saturating_add(tally.dead));
            add(appended, tally.rewound);
        }
        let problem = |(topic, (settled, appended)): (&str, _)| VerifyProblem::TopicOverdrawn {
            destination: name.into(),
            topic: topic.into(),
            settled,
            appended,
        };
        topics
            .into_iter()
            .filter(|(_, (settled, appended))| settled > appended)
            .take(LISTED.into())
            .map(problem)
            .collect()
    }
}

/// Saturates, because damaged counters can hold any value.
fn sum(numbers: impl Iterator<Item = i64>) -> i64 {
    numbers.fold(0, i64::saturating_add)
}

fn add(total: &mut i64, number: i64) {
    *total = total.saturating_add(number);
}
