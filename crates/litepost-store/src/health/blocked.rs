//! Counts blocked groups by what they block, so that a message calls only a key a key.

use litepost_core::OrderingGroupKind;
use litepost_core::pipeline::BlockedState;

use super::HealthProblem;
use crate::text::agreeing;

/// The blocked groups that are not scheduled, of one or more outboxes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct BlockedCounts {
    failing: GroupCounts,
    catching_up: GroupCounts,
    held: GroupCounts,
    paused: GroupCounts,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct GroupCounts {
    keys: i64,
    topics: i64,
    events: i64,
}

impl BlockedCounts {
    /// Adds `count` groups. `is_paused` says whether an operator has paused them.
    pub fn add(&mut self, kind: OrderingGroupKind, state: BlockedState, has_error: bool, is_paused: bool, count: i64) {
        let groups = match state {
            BlockedState::Backoff if has_error => &mut self.failing,
            BlockedState::Backoff | BlockedState::Releasing => &mut self.catching_up,
            BlockedState::Held if is_paused => &mut self.paused,
            BlockedState::Held => &mut self.held,
            BlockedState::Scheduled => return,
        };

        match kind {
            OrderingGroupKind::Key => groups.keys += count,
            OrderingGroupKind::Topic => groups.topics += count,
            OrderingGroupKind::Event => groups.events += count,
        }
    }

    /// Adds those of another outbox.
    pub fn merge(&mut self, other: &Self) {
        self.failing = self.failing.plus(other.failing);
        self.catching_up = self.catching_up.plus(other.catching_up);
        self.held = self.held.plus(other.held);
        self.paused = self.paused.plus(other.paused);
    }

    /// Whether no topic and no single event is among them.
    #[must_use]
    pub const fn has_only_keys(&self) -> bool {
        let all = self.failing.plus(self.not_failing());
        all.topics + all.events == 0
    }

    /// Each number that is not 0, with its noun in the singular, such as `(17, "failing event")`.
    #[must_use]
    pub fn with_nouns(&self) -> Vec<(i64, &'static str)> {
        let not_failing = self.not_failing();
        let counts = [
            (self.failing.keys + not_failing.keys, "blocked key"),
            (self.failing.topics + self.failing.events, "failing event"),
            (not_failing.topics, "blocked topic"),
            (not_failing.events, "waiting event"),
        ];
        counts.into_iter().filter(|(count, _)| *count > 0).collect()
    }

    /// The summary of `problem`, if it counts groups that are not all keys.
    pub(super) fn summarize(&self, problem: &HealthProblem) -> Option<String> {
        match problem {
            HealthProblem::Rejected { .. } => {
                let failing = Self { failing: self.failing, ..Self::default() };
                (!failing.has_only_keys()).then(|| format!("the destination has {}", join_counts(failing.with_nouns())))
            }
            HealthProblem::Held { .. } => Some(format!("{} held behind a dead letter", self.held.as_subject()?)),
            HealthProblem::CatchingUp { .. } => {
                Some(format!("{} catching up on a backlog", self.catching_up.as_subject()?))
            }
            _ => None,
        }
    }

    const fn not_failing(&self) -> GroupCounts {
        self.catching_up.plus(self.held).plus(self.paused)
    }
}

impl GroupCounts {
    const fn plus(self, other: Self) -> Self {
        Self { keys: self.keys + other.keys, topics: self.topics + other.topics, events: self.events + other.events }
    }

    /// Such as `1 topic is` or `2 keys and 1 event are`. `None` if all are keys.
    fn as_subject(self) -> Option<String> {
        let verb = if self.keys + self.topics + self.events == 1 { "is" } else { "are" };
        let counts = [(self.keys, "key"), (self.topics, "topic"), (self.events, "event")];
        (self.topics + self.events > 0).then(|| format!("{} {verb}", join_counts(counts)))
    }
}

fn join_counts(counts: impl IntoIterator<Item = (i64, &'static str)>) -> String {
    let phrases = counts
        .into_iter()
        .filter(|(count, _)| *count > 0)
        .map(|(count, noun)| agreeing(count, noun, &format!("{noun}s")));
    phrases.collect::<Vec<_>>().join(" and ")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn summarize(problem: &HealthProblem, state: BlockedState, groups: &[(OrderingGroupKind, i64)]) -> Option<String> {
        let mut counts = BlockedCounts::default();
        for &(kind, count) in groups {
            counts.add(kind, state, /* has_error */ true, /* is_paused */ false, count);
        }
        counts.summarize(problem)
    }

    #[test]
    fn only_a_key_is_called_a_key() {
        use OrderingGroupKind::{Event, Key, Topic};

        let rejected = HealthProblem::Rejected { keys: 1, error: String::new(), errors_differ: false };
        let failing = |groups| summarize(&rejected, BlockedState::Backoff, groups);
        assert_eq!(failing(&[(Key, 3)]), None);
        assert_eq!(failing(&[(Event, 16), (Topic, 1)]).unwrap(), "the destination has 17 failing events");
        assert_eq!(failing(&[(Key, 2), (Event, 1)]).unwrap(), "the destination has 2 blocked keys and 1 failing event");

        let held = summarize(&HealthProblem::Held { keys: 1 }, BlockedState::Held, &[(Topic, 1)]);
        assert_eq!(held.unwrap(), "1 topic is held behind a dead letter");
        let releasing =
            summarize(&HealthProblem::CatchingUp { keys: 3 }, BlockedState::Releasing, &[(Key, 1), (Event, 2)]);
        assert_eq!(releasing.unwrap(), "1 key and 2 events are catching up on a backlog");
    }
}
