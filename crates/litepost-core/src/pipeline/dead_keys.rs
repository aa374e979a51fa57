//! Notices when an event is delivered after a dead letter of its key, so that a replay does not overwrite it.
//!
//! The event is usually pruned before the replay, so the driver stores its position. Invariant: a replay is not reported, because its
//! place in the order is that of its dead letter.

use std::collections::{HashMap, HashSet};

use super::Pipeline;
use crate::{Event, Seq, key_hash};

/// An event that was delivered while its key had an open dead letter.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct OvertakingEvent {
    /// See [`key_hash`].
    pub key_hash: u64,
    /// The event's position.
    pub seq: Seq,
}

/// A destination's stored dead letters that have a key.
#[derive(Clone, Debug, Default)]
pub struct StoredDeadKeys {
    /// The [`key_hash`] and the position of each open one.
    pub open_letters: Vec<(u64, Seq)>,
    /// The positions of the replays that may be pending.
    pub replay_seqs: HashSet<Seq>,
}

#[derive(Debug, Default)]
pub(super) struct DeadKeys {
    /// By the key's hash, its newest dead letter. The entry goes when a later event is delivered.
    newest_letters: HashMap<u64, Seq>,
    /// The end of the log when the lane was taken. Any later event that is addressed to the destination is a replay, because
    /// copies of pending events are made only while no relay has the lane.
    loaded_through: Seq,
    replay_seqs: HashSet<Seq>,
    overtaking_events: Vec<OvertakingEvent>,
}

impl StoredDeadKeys {
    /// Adds a dead letter that is open, or whose replay is at `replay_seq`.
    pub fn add(&mut self, key: &str, seq: Seq, replay_seq: Option<Seq>) {
        match replay_seq {
            Some(replay_seq) => self.replay_seqs.extend([replay_seq]),
            None => self.open_letters.push((key_hash(key), seq)),
        }
    }
}

impl DeadKeys {
    pub(super) fn record_dead_letter(&mut self, event: &Event) {
        if let Some(key) = &event.key {
            self.watch(key_hash(key), event.seq);
        }
    }

    fn watch(&mut self, key_hash: u64, letter_seq: Seq) {
        let newest_seq = self.newest_letters.entry(key_hash).or_default();
        *newest_seq = letter_seq.max(*newest_seq);
    }

    pub(super) fn record_delivery(&mut self, event: &Event) {
        let is_replay =
            || event.only_for.is_some() && (event.seq > self.loaded_through || self.replay_seqs.contains(&event.seq));
        if self.newest_letters.is_empty() || is_replay() || event.deliver_after.is_some() {
            return;
        }
        let Some(key_hash) = event.key.as_deref().map(key_hash) else { return };
        let Some(&letter_seq) = self.newest_letters.get(&key_hash) else { return };

        self.overtaking_events.push(OvertakingEvent { key_hash, seq: event.seq });
        if event.seq > letter_seq {
            self.newest_letters.remove(&key_hash);
        }
    }
}

impl Pipeline {
    /// Takes the dead letters that were stored when the log ended at `log_head`. Call it before the first poll.
    pub fn watch_dead_keys(&mut self, stored: StoredDeadKeys, log_head: Seq) {
        self.dead_keys.loaded_through = log_head;
        self.dead_keys.replay_seqs = stored.replay_seqs;
        for (key_hash, seq) in stored.open_letters {
            self.dead_keys.watch(key_hash, seq);
        }
    }

    /// The events that have overtaken a dead letter since the last call. They must be stored before they are settled.
    pub fn take_overtaking_events(&mut self) -> Vec<OvertakingEvent> {
        std::mem::take(&mut self.dead_keys.overtaking_events)
    }
}
