//! Uses hashes to recognise the events that were applied in another history of the outbox.
//!
//! Two events can share a hash, so each ledger occurrence settles one event, at another position only if the event can have moved.

use std::collections::HashMap;

use litepost_core::{Event, Seq};
use parking_lot::Mutex;

use super::hash::{HashPrefix, hash_prefix, parse_hash_prefix};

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
    /// The event that has claimed each occurrence, by its index, where it could belong to several.
    claims: Mutex<HashMap<usize, Seq>>,
}

impl AppliedHashes {
    pub(super) fn add(&mut self, seq: i64, hash: HashPrefix, position_match: PositionMatch) {
        self.occurrences.push((hash, seq, position_match));
    }

    /// Adds a hash in hexadecimal, unless it is malformed.
    pub(super) fn add_hex(&mut self, seq: i64, hash: &str, position_match: PositionMatch) {
        self.occurrences.extend(parse_hash_prefix(hash).map(|hash| (hash, seq, position_match)));
    }

    /// Sorts the hashes for lookup. Must be called after the last addition.
    pub(super) fn finish(&mut self) {
        self.occurrences.sort_unstable_by_key(|&(hash, seq, _)| (hash, seq));
        self.occurrences.dedup();
    }

    /// Whether an occurrence of its hash in the ledger shows that `event` was applied. Each occurrence matches only
    /// one event, apart from replays. The answer for one event never changes.
    pub(super) fn match_event(&self, event: &Event) -> bool {
        if self.occurrences.is_empty() {
            return false;
        }

        let event_hash = hash_prefix(event);
        let first_index = self.occurrences.partition_point(|(hash, ..)| *hash < event_hash);
        let hash_matches =
            self.occurrences.iter().enumerate().skip(first_index).take_while(|(_, (hash, ..))| *hash == event_hash);

        // A replay repeats an event by definition, so it need not claim an occurrence of its own.
        let is_replay = event.only_for.is_some();
        if is_replay {
            return hash_matches.count() > 0;
        }

        let mut claims = self.claims.lock();
        let available_matches =
            hash_matches.filter(|(index, _)| claims.get(index).is_none_or(|claimant| *claimant == event.seq));
        let candidates = available_matches.filter(|&(_, &(_, seq, position_match))| match position_match {
            PositionMatch::Same => seq == event.seq.0,
            PositionMatch::SameOrEarlier => seq >= event.seq.0,
            PositionMatch::Any => true,
        });

        // An occurrence at the event's own position is preferred.
        let best_match = candidates.min_by_key(|(_, (_, seq, _))| *seq != event.seq.0);
        let Some((index, &(.., position_match))) = best_match else { return false };
        // An occurrence that is tied to one position cannot match a second event, so it needs no claim.
        if position_match != PositionMatch::Same {
            claims.insert(index, event.seq);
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
            hashes.add(5, hash_prefix(&twin(5)), position);
            hashes.finish();
            for _ in 0..2 {
                assert_eq!([4, 5, 6].map(|seq| hashes.match_event(&twin(seq))), expected, "{position:?}");
            }
        }
    }
}
