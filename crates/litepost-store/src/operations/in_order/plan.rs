//! Decides how each selected dead letter of a destination is replayed, so that its key keeps its order.
//!
//! The plan is made without a lock, and keeps only a few numbers per dead letter. Invariant: a dead letter is appended to the log
//! only while its key has no later event, pending or delivered, unless it has no place in an order or the operator has allowed it.

use std::collections::{HashMap, HashSet};
use std::hash::{BuildHasher as _, RandomState};

use litepost_core::{Ordering, Seq};
use serde::Serialize;

use super::all_holds::list_groups_held_by_letters;
use super::group_letters::{LaneAndGroup, LettersByGroup};
use super::groups::{is_unresolved, lane_and_group_of_letter};
use super::holds::{find_open_holders, is_unscheduled};
use super::key_history::{KeyHistories, KeyProgress, LaneStates, event_hashes};
use crate::StoreError;
use crate::dead::DeadSummary;
use crate::lanes::DestinationFilter;
use crate::operations::cursors;
use crate::snapshot::Snapshot;

/// A dead letter that a replay has left open.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct RefusedReplay {
    /// The dead letter's id.
    pub dead_id: i64,
    /// Its destination.
    pub destination: String,
    /// The event's key.
    pub key: Option<String>,
    /// Why it stays open.
    #[serde(flatten)]
    pub reason: ReplayRefusal,
}

/// Why a dead letter cannot be delivered in its key's order.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, thiserror::Error)]
#[serde(tag = "reason", rename_all = "snake_case")]
pub enum ReplayRefusal {
    /// It would overwrite newer data.
    #[error("a later event of its key was already delivered")]
    Overtaken,
    /// A relay has crashed, or has had no answer, so the later events cannot be moved either.
    #[error("a later event of its key is pending, and may already be applied")]
    PossiblyOvertaken,
    /// They would all have to be appended again in one transaction.
    #[error("too many later events are pending to put it ahead of them")]
    TooManyPending,
    /// Only its id, its key or its error code shows that the operator has checked.
    #[error("the destination may have applied it, and it was not selected by its ID")]
    MayBeApplied,
    /// It would wait behind that hold.
    #[error("dead letter {holding_id} holds the later events, and is not replayed")]
    HeldByAnother {
        /// The dead letter that holds its key or topic.
        holding_id: i64,
    },
    /// The same, but replaying that one too could apply it twice.
    #[error("it must keep its order with dead letter {holding_id}, which the destination may have applied")]
    InDoubt {
        /// Another dead letter that holds its key or topic.
        holding_id: i64,
    },
}

impl RefusedReplay {
    pub(super) fn new(letter: &DeadSummary, reason: ReplayRefusal) -> Self {
        Self { dead_id: letter.dead_id, destination: letter.destination.clone(), key: letter.key.clone(), reason }
    }
}

#[derive(Clone, Copy)]
pub(super) struct SelectedLetter {
    pub(super) dead_id: i64,
    pub(super) seq: Seq,
    pub(super) original_seq: Seq,
    hashes: (u64, u64),
    /// Identifies its lane and ordering group.
    group_hash: u64,
    /// Whether a later event of its key matters to it.
    has_order: bool,
    pub(super) is_done: bool,
}

impl SelectedLetter {
    /// The hash of its key, if it has a place in that key's order.
    pub(super) fn ordered_key(&self) -> Option<u64> {
        let (key_hash, _) = self.hashes;
        self.has_order.then_some(key_hash)
    }
}

pub(super) struct ReplayPlan {
    pub(super) destination: String,
    /// In the order of their original positions.
    pub(super) letters: Vec<SelectedLetter>,
    pub(super) histories: KeyHistories,
    /// The end of the log when the plan was made.
    pub(super) planned_through: Seq,
    /// The open dead letters that hold each held group.
    pub(super) holding_ids: HashMap<LaneAndGroup, Vec<i64>>,
    /// The groups whose dead letters must go ahead of pending events, or release a hold.
    rearranged_groups: HashSet<u64>,
    /// The indexes in `letters` by group, once one is rearranged.
    indexes_by_group: HashMap<u64, Vec<usize>>,
    pub(super) refusals: Vec<RefusedReplay>,
}

impl ReplayPlan {
    /// Plans the replay of the destination's open dead letters among `selected_ids`, and removes them from that set. With
    /// `out_of_order`, only holds matter.
    pub(super) fn read(
        snapshot: &dyn Snapshot,
        destination: &str,
        filter: Option<DestinationFilter>,
        selected_ids: &mut HashSet<i64>,
        out_of_order: bool,
    ) -> Result<Self, StoreError> {
        let group_hasher = RandomState::new();
        let mut letters = Vec::new();
        let histories = KeyHistories::read(snapshot, destination, filter, |letter, assignment| {
            if selected_ids.remove(&letter.dead_id) && is_unresolved(letter) {
                let is_ordered =
                    letter.key.is_some() && assignment.ordering != Ordering::None && !is_unique_job(letter);
                letters.push(SelectedLetter {
                    dead_id: letter.dead_id,
                    seq: letter.seq,
                    original_seq: letter.seq,
                    hashes: event_hashes(letter),
                    group_hash: group_hasher.hash_one(lane_and_group_of_letter(letter, assignment)),
                    has_order: is_ordered && !out_of_order,
                    is_done: false,
                });
            }
        })?;

        for letter in &mut letters {
            letter.original_seq = histories.original_seq(letter.hashes, letter.seq);
        }
        letters.sort_unstable_by_key(|letter| (letter.original_seq, letter.dead_id));

        let holding_ids = if letters.is_empty() { HashMap::new() } else { read_holding_ids(snapshot, destination)? };
        let mut plan = Self {
            destination: destination.to_owned(),
            letters,
            histories,
            planned_through: cursors::head(snapshot)?,
            rearranged_groups: holding_ids.keys().map(|group| group_hasher.hash_one(group)).collect(),
            holding_ids,
            indexes_by_group: HashMap::new(),
            refusals: Vec::new(),
        };
        plan.compare_with_later_events(snapshot, &group_hasher)?;
        Ok(plan)
    }

    /// Refuses the dead letters that are overtaken, and finds those that have later events pending.
    fn compare_with_later_events(
        &mut self,
        snapshot: &dyn Snapshot,
        group_hasher: &RandomState,
    ) -> Result<(), StoreError> {
        let mut keys_and_indexes: Vec<(u64, usize)> =
            self.letters.iter().zip(0..).filter_map(|(letter, index)| Some((letter.ordered_key()?, index))).collect();
        let Some(&(_, oldest_index)) = keys_and_indexes.first() else { return Ok(()) };
        keys_and_indexes.sort_unstable();

        let lanes = cursors::read_lanes(snapshot, Some(&self.destination))?;
        let scan_after = lanes.iter().map(|lane| lane.acked).fold(self.letters[oldest_index].original_seq, Seq::min);
        self.histories.watch(snapshot, keys_and_indexes.iter().map(|(key_hash, _)| *key_hash), scan_after)?;

        let mut lane_states = LaneStates::default();
        for key_letters in keys_and_indexes.chunk_by(|(one_key, _), (other_key, _)| one_key == other_key) {
            let (key_hash, _) = key_letters[0];
            let progress = self.histories.progress(snapshot, key_hash, &mut lane_states)?;
            let newest_pending_by_group: HashMap<u64, Seq> = progress
                .pending
                .iter()
                .filter_map(|(group, events)| {
                    Some((group_hasher.hash_one(group), events.iter().map(|event| event.original_seq).max()?))
                })
                .collect();

            for &(_, index) in key_letters {
                let SelectedLetter { dead_id, original_seq, group_hash, .. } = self.letters[index];
                let has_later_pending = newest_pending_by_group.get(&group_hash).is_some_and(|seq| *seq > original_seq);
                if !self.refuse_if_overtaken(snapshot, index, &progress)?
                    && has_later_pending
                    && is_unscheduled(snapshot, dead_id)?
                {
                    self.rearranged_groups.insert(group_hash);
                }
            }
        }
        Ok(())
    }

    /// Refuses the dead letter at `index` if a later event of its key was delivered. Returns whether it has.
    pub(super) fn refuse_if_overtaken(
        &mut self,
        snapshot: &dyn Snapshot,
        index: usize,
        progress: &KeyProgress,
    ) -> Result<bool, StoreError> {
        let letter = &mut self.letters[index];
        // A scheduled event has no place in its key's order.
        if progress.delivered_through <= letter.original_seq || !is_unscheduled(snapshot, letter.dead_id)? {
            return Ok(false);
        }

        letter.is_done = true;
        let summary = snapshot.dead_summary(letter.dead_id)?;
        self.refusals.extend(summary.map(|(summary, _)| RefusedReplay::new(&summary, ReplayRefusal::Overtaken)));
        Ok(true)
    }

    /// Whether the dead letter at `index` is replayed with the others of its group, while no relay delivers.
    pub(super) fn is_rearranged(&self, index: usize) -> bool {
        self.rearranged_groups.contains(&self.letters[index].group_hash)
    }

    /// Notes that the key of the dead letter at `index` has changed since the plan was made.
    pub(super) fn rearrange(&mut self, index: usize) {
        self.rearranged_groups.insert(self.letters[index].group_hash);
    }

    /// The dead letters that share a group with the one at `index`, and are not done.
    pub(super) fn remaining_in_group_of(&mut self, index: usize) -> Vec<usize> {
        if self.indexes_by_group.is_empty() {
            for (index, letter) in self.letters.iter().enumerate() {
                self.indexes_by_group.entry(letter.group_hash).or_default().push(index);
            }
        }

        let indexes = self.indexes_by_group.get(&self.letters[index].group_hash).into_iter().flatten();
        indexes.copied().filter(|index| !self.letters[*index].is_done).collect()
    }
}

fn read_holding_ids(snapshot: &dyn Snapshot, destination: &str) -> Result<HashMap<LaneAndGroup, Vec<i64>>, StoreError> {
    let held_groups = list_groups_held_by_letters(snapshot, destination)?;
    let groups: Vec<LaneAndGroup> = held_groups.into_iter().map(|group| (group.lane, group.line)).collect();
    let letters = LettersByGroup::read(snapshot, destination, groups.iter().cloned())?;

    let with_holding_ids = |group: LaneAndGroup| {
        let holding_ids = find_open_holders(letters.holding_letter(snapshot, &group)?, letters.of(&group));
        Ok((group, holding_ids))
    };
    groups.into_iter().map(with_holding_ids).collect()
}

/// Whether the key is the one that a client gives a unique job: its name and a digest of its arguments. All events of such a
/// key are equal.
fn is_unique_job(letter: &DeadSummary) -> bool {
    let digest = letter.key.as_deref().and_then(|key| key.strip_prefix(&letter.kind)?.strip_prefix(':'));
    digest.is_some_and(|digest| digest.len() == 16 && digest.bytes().all(|byte| byte.is_ascii_hexdigit()))
}
