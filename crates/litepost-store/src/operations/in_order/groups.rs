//! Selects the dead letters of a replay in order, and sorts them into ordering groups.
//!
//! Invariants: a dead letter belongs to the group of its replay, which has no `deliver_after`. No group is released while the dead
//! letter that holds it stays open.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, HashMap};

use litepost_core::pipeline::BlockedState;
use litepost_core::{DeadReason, Event, LaneAssignment, Ordering, OrderingGroup, OrderingGroupKind, Seq};

use super::selection::LetterSelection;
use super::{InOrderReplayRequest, holds, letter_filter, malformed_letter_error, put_back, scope_of};
use crate::StoreError;
use crate::admin::{BlockedGroupInLane, KeyFilter};
use crate::dead::{DeadFilter, DeadSummary};
use crate::operations::replay::{read_unresolved_letter, replay_envelope, unknown_letter_error};
use crate::operations::{OperationScope, refused};
use crate::remedy::Remedy;
use crate::snapshot::{DeadRead, Snapshot};

/// The dead letters of one held ordering group, or all of those whose groups are not held.
#[derive(Clone)]
pub(super) struct InOrderReplayGroup {
    /// The lane and the ordering group, if it is held.
    pub(super) held: Option<(u32, OrderingGroup)>,
    /// In the order of delivery.
    pub(super) letters: Vec<DeadSummary>,
    /// Whether all of them could be put back when they were selected.
    pub(super) is_in_place: bool,
    /// The number of a held group's dead letters that stay open.
    pub(super) left_open_count: usize,
}

impl InOrderReplayGroup {
    /// The current state of a held group. Fails if it is no longer held.
    pub(super) fn held_key(
        &self,
        snapshot: &dyn Snapshot,
        destination: &str,
    ) -> Result<Option<BlockedGroupInLane>, StoreError> {
        let Some((lane, line)) = &self.held else { return Ok(None) };
        let released = || {
            refused(
                format!("{line} was released during the replay"),
                "check `litepost status`, then run the command again",
            )
        };
        find_held_group(snapshot, destination, *lane, line)?.ok_or_else(released).map(Some)
    }
}

/// The groups that `request` replays. None of them is empty.
pub(super) fn select_groups(
    snapshot: &dyn Snapshot,
    request: InOrderReplayRequest<'_>,
) -> Result<Vec<InOrderReplayGroup>, StoreError> {
    let assignment = snapshot.split(request.destination)?;
    let letters = letters_in_scope(snapshot, request.destination, request.scope, &assignment)?;
    if let Some((dead_id, _)) = request.edit
        && !letters.iter().any(|letter| letter.dead_id == dead_id && is_unresolved(letter))
    {
        return Err(read_unresolved_letter(snapshot, dead_id).err().unwrap_or_else(|| unknown_letter_error(dead_id)));
    }

    let selection = LetterSelection::of(request);
    let mut held_groups = BTreeMap::new();
    for letter in letters.iter().filter(|letter| selection.includes(letter)) {
        if let Entry::Vacant(entry) = held_groups.entry(lane_and_group_of_letter(letter, &assignment)) {
            let (lane, group) = entry.key();
            let held = find_held_group(snapshot, request.destination, *lane, group)?;
            entry.insert(held.map(|held| (held, Vec::new())));
        }
    }

    let mut flowing = Vec::new();
    for letter in letters {
        match held_groups.get_mut(&lane_and_group_of_letter(&letter, &assignment)) {
            Some(Some((_, letters))) => letters.push(letter),
            _ if selection.includes(&letter) => flowing.push(letter),
            _ => {}
        }
    }

    let mut groups = Vec::new();
    for (held, mut letters) in held_groups.into_values().flatten() {
        // A key of a strict topic shares its group with other keys.
        let group_scope = scope_of(&held.line);
        if group_scope != *request.scope {
            letters = letters_in_scope(snapshot, request.destination, &group_scope, &assignment)?;
        }
        groups.extend(select_held(snapshot, request, &assignment, held, letters)?);
    }
    if !flowing.is_empty() {
        groups.push(InOrderReplayGroup { held: None, letters: flowing, is_in_place: false, left_open_count: 0 });
    }

    for &dead_id in &request.selection.ids {
        // A command that finishes an interrupted one names dead letters that are replayed already.
        let is_replayed = snapshot.dead_summary(dead_id)?.is_some_and(|(letter, _)| letter.replayed_as.is_some());
        if groups.is_empty() || !is_replayed {
            read_unresolved_letter(snapshot, dead_id)?;
        }
    }
    Ok(groups)
}

/// Selects among all `letters` of a held group. `None` leaves the group as it is.
fn select_held(
    snapshot: &dyn Snapshot,
    request: InOrderReplayRequest<'_>,
    assignment: &LaneAssignment,
    held: BlockedGroupInLane,
    mut letters: Vec<DeadSummary>,
) -> Result<Option<InOrderReplayGroup>, StoreError> {
    let is_paused = holds::is_paused(&held);
    let holder =
        if is_paused { None } else { holds::find_holding_letter(snapshot, &letters, assignment, held.lane)?.cloned() };
    let held_since = holder.as_ref().map_or(held.row.first, |holder| holder.seq);
    letters.retain(is_unresolved);
    let open_count = letters.len();

    let selection = LetterSelection::of(request);
    let is_selected = |letter: &DeadSummary| {
        let was_passed = !is_paused && letter.reason == DeadReason::Skipped.as_str() && letter.seq < held_since;
        selection.includes(letter) && (!was_passed || selection.names(letter))
    };
    let is_in_scope = |letter: &DeadSummary| match request.scope {
        OperationScope::Key(key) => letter.key.as_ref() == Some(key),
        _ => true,
    };
    let Some(first_selected) = letters.iter().position(|letter| is_in_scope(letter) && is_selected(letter)) else {
        return Ok(None);
    };

    let is_holding = |letter: &DeadSummary| {
        holder.as_ref().is_some_and(|holder| {
            holder.dead_id == letter.dead_id || (holds::is_in_doubt(holder) && holds::is_in_doubt(letter))
        })
    };
    if let Some(letter) = letters.iter().find(|letter| is_holding(letter) && !is_selected(letter)) {
        return Err(refused(
            format!("dead letter {} holds {}, and is not selected", letter.dead_id, held.line),
            "give its ID together with those of the others, or give it up with `litepost dead discard ID`",
        ));
    }

    // Under strict ordering, the held events must not overtake the dead letters of other keys from here on.
    let start = letters[..first_selected].iter().position(is_holding).unwrap_or(first_selected);
    letters.drain(..start);
    letters.retain(is_selected);

    letters.iter().try_for_each(|letter| check(snapshot, request, &held, letter))?;
    let is_in_place = put_back::is_possible(snapshot, request, &held, &letters)?;
    let left_open_count = open_count - letters.len();
    Ok(Some(InOrderReplayGroup { held: Some((held.lane, held.line)), letters, is_in_place, left_open_count }))
}

pub(super) fn is_unresolved(letter: &DeadSummary) -> bool {
    letter.replayed_at.is_none() && letter.discarded_at.is_none()
}

/// The lane and the ordering group of a dead letter's replay.
pub(super) fn lane_and_group_of_letter(letter: &DeadSummary, assignment: &LaneAssignment) -> (u32, OrderingGroup) {
    lane_and_group_of(&replay_envelope(letter, letter.seq), assignment)
}

/// The lane and the ordering group of an event.
pub(super) fn lane_and_group_of(event: &Event, split: &LaneAssignment) -> (u32, OrderingGroup) {
    (split.lane_of(event), OrderingGroup::of(event, split.ordering))
}

pub(super) fn find_held_group(
    snapshot: &dyn Snapshot,
    destination: &str,
    lane: u32,
    line: &OrderingGroup,
) -> Result<Option<BlockedGroupInLane>, StoreError> {
    if line.kind == OrderingGroupKind::Event {
        return Ok(None);
    }
    Ok(snapshot.keys(&KeyFilter::of(destination).in_lane(lane).in_line(line).in_state(BlockedState::Held), 1)?.pop())
}

/// The dead letters of a key or topic by position, resolved or not. A replay that failed again counts at the position of its original.
pub(super) fn letters_in_scope(
    snapshot: &dyn DeadRead,
    destination: &str,
    scope: &OperationScope,
    assignment: &LaneAssignment,
) -> Result<Vec<DeadSummary>, StoreError> {
    let mut letters = snapshot.dead_letters(&DeadFilter { in_log_order: true, ..letter_filter(destination, scope) })?;
    if matches!(scope, OperationScope::Topic(_)) && assignment.ordering == Ordering::Key {
        letters.retain(|letter| letter.key.is_none());
    }

    let mut originals: HashMap<Seq, Seq> = HashMap::new();
    for letter in &letters {
        if let Some(replay) = letter.replayed_as {
            let original = originals.get(&letter.seq).copied().unwrap_or(letter.seq);
            originals.insert(replay, original);
        }
    }
    letters.sort_by_key(|letter| (originals.get(&letter.seq).copied().unwrap_or(letter.seq), letter.dead_id));
    Ok(letters)
}

/// Refuses a dead letter that cannot be delivered before the held events.
fn check(
    snapshot: &dyn Snapshot,
    request: InOrderReplayRequest<'_>,
    held: &BlockedGroupInLane,
    letter: &DeadSummary,
) -> Result<(), StoreError> {
    let dead_id = letter.dead_id;
    if letter.reason == DeadReason::Malformed.as_str() && request.edited_body_of(letter).is_none() {
        return Err(malformed_letter_error(dead_id, letter.error.as_deref().unwrap_or_default()));
    }
    if letter.seq > held.row.first && held.row.waiting > 0 && holds::is_unscheduled(snapshot, letter)? {
        let message = format!("dead letter {dead_id} is newer than the held event {}", held.row.first);
        return Err(refused(message, Remedy::ReplayOutOfOrder.hint()));
    }
    Ok(())
}
