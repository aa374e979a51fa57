//! Uses hashes to recognise the events that were applied in another history of the outbox.
//!
//! Two events can share a hash, so each ledger occurrence settles one event, at another position only if the event can have moved.

use std::collections::HashMap;
use std::sync::{Mutex, PoisonError};

use litepost_core::{Event, Seq};

use super::hash::{HashPrefix, prefix, prefix_of_text};

/// The positions in this log at which a ledger occurrence can match.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum PositionMatch {
    /// Only at the same position.
    Same,
    /// Also before it, because it may have been the replay of a dead letter.
    SameOrEarlier,
    /// Anywhere, because it may have been sequenced again after a failover.
    Any,
}

#[derive(Debug, Default)]
pub(super) struct AppliedHashes {
    occurrences: Vec<(HashPrefix, i64, PositionMatch)>,
    /// The event that has taken each occurrence, where it could belong to several.
    taken: Mutex<HashMap<usize, Seq>>,
}

impl AppliedHashes {
    pub(super) fn add(&mut self, seq: i64, hash: HashPrefix, position: PositionMatch) {
        self.occurrences.push((hash, seq, position));
    }

    pub(super) fn add_text(&mut self, seq: i64, hash: &str, position: PositionMatch) {
        self.occurrences.extend(prefix_of_text(hash).map(|hash| (hash, seq, position)));
    }

    /// Must be called after the last addition.
    pub(super) fn finish(&mut self) {
        self.occurrences.sort_unstable_by_key(|&(hash, seq, _)| (hash, seq));
        self.occurrences.dedup();
    }

    /// Whether `event` was applied. The answer for one event never changes.
    pub(super) fn settles(&self, event: &Event) -> bool {
        if self.occurrences.is_empty() {
            return false;
        }
        let hash = prefix(event);
        let first = self.occurrences.partition_point(|occurrence| occurrence.0 < hash);
        let found = self.occurrences.iter().enumerate().skip(first).take_while(|(_, occurrence)| occurrence.0 == hash);
        // A replay repeats an event by definition.
        if event.only_for.is_some() {
            return found.count() > 0;
        }
        let mut taken = self.taken.lock().unwrap_or_else(PoisonError::into_inner);
        let free = found.filter(|(at, _)| taken.get(at).is_none_or(|seq| *seq == event.seq));
        let fitting = free.filter(|&(_, &(_, seq, position))| match position {
            PositionMatch::Same => seq == event.seq.0,
            PositionMatch::SameOrEarlier => seq >= event.seq.0,
            PositionMatch::Any => true,
        });
        let Some((at, &(.., position))) = fitting.min_by_key(|(_, occurrence)| occurrence.1 != event.seq.0) else {
            return false;
        };
        if position != PositionMatch::Same {
            taken.insert(at, event.seq);
        }
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_occurrence_settles_one_of_several_equal_events() {
        let twin = |seq| Event::new(Seq(seq), "id", "orders", "{}");
        for (position, expected) in [
            (PositionMatch::Same, [false, true, false]),
            (PositionMatch::SameOrEarlier, [true, false, false]),
            (PositionMatch::Any, [true, false, false]),
        ] {
            let mut hashes = AppliedHashes::default();
            hashes.add(5, prefix(&twin(5)), position);
            hashes.finish();
            for _ in 0..2 {
                assert_eq!([4, 5, 6].map(|seq| hashes.settles(&twin(seq))), expected, "{position:?}");
            }
        }
    }
}
