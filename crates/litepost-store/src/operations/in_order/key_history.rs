//! Finds out what a destination has received of a dead letter's key since, and what is still pending.
//!
//! Events are compared by their original positions: a replay has that of its first dead letter. Invariant: a pruned event counts as
//! delivered only if there is a record of it, in [`crate::overtaken`] or as a replayed dead letter.

use std::collections::{HashMap, HashSet};
use std::ops::ControlFlow;

use litepost_core::pipeline::OperatorDecisions;
use litepost_core::{Event, LaneAssignment, Seq, fnv1a, key_hash};

use super::group_letters::LaneAndGroup;
use super::groups::{appended_replay, find_blocked_group, lane_and_group_of};
use super::holds::is_unscheduled;
use crate::dead::DeadSummary;
use crate::lanes::DestinationFilter;
use crate::locate::{DeliveryState, state_of_passed_event};
use crate::operations::cursors;
use crate::snapshot::{Cursor, Snapshot};
use crate::{StoreError, overtaken};

/// The state of one key at a destination.
#[derive(Default)]
pub(super) struct KeyProgress {
    /// The newest original position that was delivered.
    pub(super) delivered_through: Seq,
    /// The pending events of each of the key's ordering groups, in the order of the log.
    pub(super) pending: Vec<(LaneAndGroup, Vec<PendingEvent>)>,
}

pub(super) struct PendingEvent {
    pub(super) seq: Seq,
    pub(super) original_seq: Seq,
    /// The dead letter that it replays.
    pub(super) dead_id: Option<i64>,
}

impl KeyProgress {
    pub(super) fn pending_in(&self, group: &LaneAndGroup) -> &[PendingEvent] {
        self.pending.iter().find(|(name, _)| name == group).map_or(&[], |(_, events)| events)
    }
}

/// A destination's cursors and decisions. They are read once per transaction, and only if a key has stored events.
#[derive(Default)]
pub(super) struct LaneStates(Option<(Vec<Cursor>, OperatorDecisions)>);

impl LaneStates {
    pub(super) fn get(
        &mut self,
        snapshot: &dyn Snapshot,
        destination: &str,
    ) -> Result<&(Vec<Cursor>, OperatorDecisions), StoreError> {
        let Self(states) = self;
        if let Some(states) = states {
            return Ok(states);
        }
        Ok(states.insert((cursors::read_valid_lanes(snapshot, Some(destination))?, snapshot.decisions(destination)?)))
    }
}

/// A dead letter whose replay was appended to the log.
struct ReplayedLetter {
    dead_id: i64,
    seq: Seq,
    id_hash: u64,
    replay_seq: Seq,
}

#[derive(Clone, Copy)]
struct StoredEvent {
    seq: Seq,
    /// Whether it is a replay or a copy.
    is_repeat: bool,
}

/// The dead letters of one destination, and the stored events of some keys. All maps are by [`key_hash`].
pub(super) struct KeyHistories {
    destination: String,
    state_name: String,
    pub(super) assignment: LaneAssignment,
    pub(super) filter: Option<DestinationFilter>,
    /// The positions that are dead letters, ascending.
    letter_seqs: Vec<Seq>,
    /// Newest first.
    replayed_letters: HashMap<u64, Vec<ReplayedLetter>>,
    /// By the hashes of its key and id, the first dead letter of an event that was replayed.
    original_seqs: HashMap<(u64, u64), Seq>,
    /// How many dead letters of each watched key remain to be replayed.
    watched_keys: HashMap<u64, usize>,
    stored_events: HashMap<u64, Vec<(LaneAndGroup, Vec<StoredEvent>)>>,
    /// The watched keys' events after this position are in `stored_events`.
    pub(super) scanned_after: Seq,
    scanned_through: Seq,
}

impl KeyHistories {
    /// Reads the destination's dead letters in one pass, and shows each to `visit`.
    pub(super) fn read(
        snapshot: &dyn Snapshot,
        destination: &str,
        filter: Option<DestinationFilter>,
        mut visit: impl FnMut(&DeadSummary, &LaneAssignment),
    ) -> Result<Self, StoreError> {
        let assignment = snapshot.split(destination)?;
        let mut letter_seqs = Vec::new();
        let mut replayed_letters: HashMap<_, Vec<_>> = HashMap::new();
        let mut original_seqs = HashMap::new();

        snapshot.each_dead_before(destination, Seq(i64::MAX), &mut |letter| {
            visit(&letter, &assignment);
            letter_seqs.extend(Some(letter.seq).filter(|seq| letter.replayed_as != Some(*seq)));

            if let Some(replay_seq) = appended_replay(&letter) {
                let (key_hash, id_hash) = event_hashes(&letter);
                original_seqs.insert((key_hash, id_hash), letter.seq);
                let replayed_letter = ReplayedLetter { dead_id: letter.dead_id, seq: letter.seq, id_hash, replay_seq };
                if letter.key.is_some() {
                    replayed_letters.entry(key_hash).or_default().push(replayed_letter);
                }
            }
            ControlFlow::Continue(())
        })?;
        letter_seqs.reverse();

        Ok(Self {
            destination: destination.to_owned(),
            state_name: snapshot.state_name(destination)?,
            assignment,
            filter,
            letter_seqs,
            replayed_letters,
            original_seqs,
            watched_keys: HashMap::new(),
            stored_events: HashMap::new(),
            scanned_after: Seq::ZERO,
            scanned_through: Seq::ZERO,
        })
    }

    /// The original position of the event at `seq`, which has these [`event_hashes`].
    pub(super) fn original_seq(&self, hashes: (u64, u64), seq: Seq) -> Seq {
        self.original_seqs.get(&hashes).map_or(seq, |original_seq| seq.min(*original_seq))
    }

    /// Reads the stored events after the position `after` that have one of `keys`, which are those of the dead letters to replay.
    pub(super) fn watch(
        &mut self,
        snapshot: &dyn Snapshot,
        keys: impl Iterator<Item = u64>,
        after: Seq,
    ) -> Result<(), StoreError> {
        for key_hash in keys {
            *self.watched_keys.entry(key_hash).or_default() += 1;
        }
        self.scanned_after = after;
        self.scanned_through = after;
        self.read_new_events(snapshot).map(drop)
    }

    /// Reads the events that were appended since the last call. Returns the watched keys that have one.
    pub(super) fn read_new_events(&mut self, snapshot: &dyn Snapshot) -> Result<HashSet<u64>, StoreError> {
        let mut changed_keys = HashSet::new();
        if self.watched_keys.is_empty() {
            return Ok(changed_keys);
        }

        let log_head = cursors::head(snapshot)?;
        snapshot
            .each_envelope(self.scanned_through, log_head, &mut |event| changed_keys.extend(self.add_event(&event)))?;
        self.scanned_through = log_head;
        Ok(changed_keys)
    }

    /// Adds `event` if it has a place in the order of a watched key, and returns the hash of that key.
    fn add_event(&mut self, event: &Event) -> Option<u64> {
        let key_hash = key_hash(event.key.as_deref()?);
        let is_ordered = self.watched_keys.contains_key(&key_hash) && event.deliver_after.is_none();
        let is_taken = || match (&event.only_for, &self.filter) {
            (Some(destination), _) => **destination == *self.destination,
            (None, filter) => filter.as_ref().is_none_or(|filter| filter.takes(event)),
        };
        if !is_ordered || !is_taken() || self.letter_seqs.binary_search(&event.seq).is_ok() {
            return None;
        }

        let group = lane_and_group_of(event, &self.assignment);
        let stored_event = StoredEvent { seq: event.seq, is_repeat: event.only_for.is_some() };
        let groups = self.stored_events.entry(key_hash).or_default();
        match groups.iter_mut().find(|(name, _)| *name == group) {
            Some((_, events)) => events.push(stored_event),
            None => groups.push((group, vec![stored_event])),
        }
        Some(key_hash)
    }

    /// Notes a replay that this command has appended, so that it is not taken for a newer event.
    pub(super) fn add_replay(&mut self, letter: &DeadSummary, replay_seq: Seq) {
        let (key_hash, id_hash) = event_hashes(letter);
        let Some(remaining_count) = self.watched_keys.get_mut(&key_hash) else { return };
        *remaining_count -= 1;
        if *remaining_count == 0 {
            self.watched_keys.remove(&key_hash);
            return;
        }

        self.original_seqs.entry((key_hash, id_hash)).or_insert(letter.seq);
        let replayed_letter = ReplayedLetter { dead_id: letter.dead_id, seq: letter.seq, id_hash, replay_seq };
        self.replayed_letters.entry(key_hash).or_default().push(replayed_letter);
    }

    /// The position that the relay has recorded for the key.
    pub(super) fn recorded_seq(&self, snapshot: &dyn Snapshot, key_hash: u64) -> Result<Option<Seq>, StoreError> {
        overtaken::find(snapshot.stored(), &self.state_name, key_hash)
    }

    /// Finds how far a watched key has come.
    pub(super) fn progress(
        &self,
        snapshot: &dyn Snapshot,
        key_hash: u64,
        lane_states: &mut LaneStates,
    ) -> Result<KeyProgress, StoreError> {
        let replayed_letters = self.replayed_letters.get(&key_hash).map_or(&[][..], Vec::as_slice);
        let letters_by_id: HashMap<u64, i64> =
            replayed_letters.iter().rev().map(|letter| (letter.id_hash, letter.dead_id)).collect();
        let ids_by_replay: HashMap<Seq, u64> =
            replayed_letters.iter().map(|letter| (letter.replay_seq, letter.id_hash)).collect();
        // The hash of the id of an event that replays a dead letter.
        let replayed_id = |event: StoredEvent| -> Result<Option<u64>, StoreError> {
            if !event.is_repeat || ids_by_replay.contains_key(&event.seq) {
                return Ok(ids_by_replay.get(&event.seq).copied());
            }
            let id_hash = snapshot.event(event.seq)?.map(|event| fnv1a(event.id.as_bytes()));
            Ok(id_hash.filter(|id_hash| letters_by_id.contains_key(id_hash)))
        };

        let mut progress = KeyProgress::default();
        let mut pending_ids = HashSet::new();
        for (group, events) in self.stored_events.get(&key_hash).into_iter().flatten() {
            let (pending_events, settled_events) = self.split_pending(snapshot, group, events, lane_states)?;

            let mut pending = Vec::new();
            for event in pending_events {
                let id_hash = replayed_id(event)?;
                let original_seq =
                    id_hash.map_or(event.seq, |id_hash| self.original_seq((key_hash, id_hash), event.seq));
                let dead_id = id_hash.map(|id_hash| letters_by_id[&id_hash]);
                pending.push(PendingEvent { seq: event.seq, original_seq, dead_id });
                pending_ids.extend(id_hash);
            }
            progress.pending.push((group.clone(), pending));

            for event in settled_events.into_iter().rev() {
                if replayed_id(event)?.is_none() && self.was_delivered(snapshot, event.seq)? {
                    progress.delivered_through = progress.delivered_through.max(event.seq);
                    break;
                }
            }
        }

        // After a rewind, the recorded event may be pending again, or a dead letter by now.
        let is_pending = |seq| progress.pending.iter().flat_map(|(_, events)| events).any(|event| event.seq == seq);
        if let Some(seq) = self.recorded_seq(snapshot, key_hash)?.filter(|seq| !is_pending(*seq))
            && !self.is_dead_letter(snapshot, seq)?
        {
            progress.delivered_through = progress.delivered_through.max(seq);
        }

        // A letter that follows one of the same event has taken its place.
        let mut seen_ids = pending_ids;
        for letter in replayed_letters.iter().filter(|letter| seen_ids.insert(letter.id_hash)) {
            let original_seq = self.original_seq((key_hash, letter.id_hash), letter.seq);
            if original_seq > progress.delivered_through
                && !self.is_dead_letter(snapshot, letter.replay_seq)?
                && is_unscheduled(snapshot, letter.dead_id)?
            {
                progress.delivered_through = original_seq;
            }
        }
        Ok(progress)
    }

    /// Divides the stored events of a group into the pending and the settled ones. Those that a copy replaces are neither.
    fn split_pending(
        &self,
        snapshot: &dyn Snapshot,
        (lane, group): &LaneAndGroup,
        events: &[StoredEvent],
        lane_states: &mut LaneStates,
    ) -> Result<(Vec<StoredEvent>, Vec<StoredEvent>), StoreError> {
        let (cursors, decisions) = lane_states.get(snapshot, &self.destination)?;
        let cursor = cursors.iter().find(|cursor| cursor.lane == *lane);
        let first_blocked = find_blocked_group(snapshot, &self.destination, *lane, group)?.map(|group| group.row.first);

        let is_pending = |event: &StoredEvent| {
            let is_blocked =
                first_blocked.is_some_and(|first| first <= event.seq) && !decisions.buried.contains(&event.seq);
            is_blocked || cursor.is_none_or(|cursor| !cursors::has_passed(cursor, event.seq))
        };
        Ok(events.iter().filter(|event| !decisions.replayed.contains(&event.seq)).copied().partition(is_pending))
    }

    fn is_dead_letter(&self, snapshot: &dyn Snapshot, seq: Seq) -> Result<bool, StoreError> {
        Ok(snapshot.dead_letters_at(&self.destination, seq)?.iter().any(|letter| letter.replayed_as != Some(seq)))
    }

    /// Whether the settled event at `seq` has reached the destination.
    fn was_delivered(&self, snapshot: &dyn Snapshot, seq: Seq) -> Result<bool, StoreError> {
        if self.is_dead_letter(snapshot, seq)? {
            return Ok(false);
        }

        let event = snapshot.envelope(seq)?;
        let state = state_of_passed_event(snapshot, &self.destination, seq, event.as_ref(), /* filter */ None)?;
        Ok(matches!(
            state,
            DeliveryState::Delivered { .. } | DeliveryState::FastForwarded | DeliveryState::PossiblyLost
        ))
    }
}

/// The hashes of the key and the id of a dead letter's event, which its replays share.
pub(super) fn event_hashes(letter: &DeadSummary) -> (u64, u64) {
    (key_hash(letter.key.as_deref().unwrap_or_default()), fnv1a(letter.id.as_bytes()))
}
