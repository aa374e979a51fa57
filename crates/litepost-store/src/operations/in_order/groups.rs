//! Selects the dead letters of a replay in order, and sorts them into ordering groups.
//!
//! Invariant: a dead letter belongs to the group of its replay, which has no `deliver_after`.

use std::collections::{BTreeMap, HashMap};

use litepost_core::pipeline::BlockedState;
use litepost_core::{DeadReason, Event, LaneAssignment, Ordering, OrderingGroup, OrderingGroupKind, Seq};

use super::{InOrderReplayRequest, filter, malformed, put_back};
use crate::StoreError;
use crate::admin::{BlockedGroupInLane, KeyFilter};
use crate::dead::{DeadFilter, DeadSummary};
use crate::operations::replay::{missing, replay_of, unresolved};
use crate::operations::{OperationScope, refused};
use crate::remedy::Remedy;
use crate::snapshot::Snapshot;

/// The dead letters of one held ordering group, or all of those whose groups are not held.
#[derive(Clone)]
pub(super) struct InOrderReplayGroup {
    /// The lane and the ordering group, if it is held.
    pub(super) held: Option<(u32, OrderingGroup)>,
    /// In the order of delivery.
    pub(super) letters: Vec<DeadSummary>,
    /// Whether all of them could be put back when they were selected.
    pub(super) is_in_place: bool,
}

impl InOrderReplayGroup {
    /// The current state of a held group. Fails if it is no longer held.
    pub(super) fn held_key(
        &self,
        state: &dyn Snapshot,
        destination: &str,
    ) -> Result<Option<BlockedGroupInLane>, StoreError> {
        let Some((lane, line)) = &self.held else { return Ok(None) };
        let released = || {
            refused(
                format!("{line} was released during the replay"),
                "check `litepost status`, then run the command again",
            )
        };
        find_held(state, destination, *lane, line)?.ok_or_else(released).map(Some)
    }
}

/// The groups that `request` replays. None of them is empty.
pub(super) fn select(
    state: &dyn Snapshot,
    request: InOrderReplayRequest<'_>,
) -> Result<Vec<InOrderReplayGroup>, StoreError> {
    let split = state.split(request.destination)?;
    let mut letters = open_letters(state, request)?;
    if matches!(request.scope, OperationScope::Topic(_)) && split.ordering == Ordering::Key {
        letters.retain(|letter| letter.key.is_none());
    }
    if let Some((dead_id, _)) = request.edit
        && letters.iter().all(|letter| letter.dead_id != dead_id)
    {
        return Err(unresolved(state, dead_id).err().unwrap_or_else(|| missing(dead_id)));
    }
    let (mut lines, mut flowing) = (BTreeMap::new(), Vec::new());
    for letter in letters {
        let place = place_of(&replay_of(&letter, letter.seq), &split);
        if !lines.contains_key(&place) {
            let held = find_held(state, request.destination, place.0, &place.1)?;
            lines.insert(place.clone(), held.map(|held| (held, Vec::new())));
        }
        match lines.get_mut(&place) {
            Some(Some((_, letters))) => letters.push(letter),
            _ => flowing.push(letter),
        }
    }
    let mut groups = Vec::new();
    for (held, mut letters) in lines.into_values().flatten() {
        if split.ordering == Ordering::Strict {
            letters = with_other_keys(state, request, &letters)?;
        }
        letters.iter().try_for_each(|letter| check(state, request, &held, letter))?;
        let is_in_place = put_back::is_possible(state, request, &held, &letters)?;
        groups.push(InOrderReplayGroup { held: Some((held.lane, held.line)), letters, is_in_place });
    }
    if !flowing.is_empty() {
        groups.push(InOrderReplayGroup { held: None, letters: flowing, is_in_place: false });
    }
    Ok(groups)
}

/// The lane and the ordering group of an event.
pub(super) fn place_of(event: &Event, split: &LaneAssignment) -> (u32, OrderingGroup) {
    (split.lane_of(event), OrderingGroup::of(event, split.ordering))
}

fn find_held(
    state: &dyn Snapshot,
    destination: &str,
    lane: u32,
    line: &OrderingGroup,
) -> Result<Option<BlockedGroupInLane>, StoreError> {
    if line.kind == OrderingGroupKind::Event {
        return Ok(None);
    }
    Ok(state.keys(&KeyFilter::of(destination).in_lane(lane).in_line(line).in_state(BlockedState::Held), 1)?.pop())
}

/// The unresolved dead letters by position. A replay that failed again counts at the position of its original.
fn open_letters(state: &dyn Snapshot, request: InOrderReplayRequest<'_>) -> Result<Vec<DeadSummary>, StoreError> {
    let mut letters =
        state.dead_letters(&DeadFilter { in_log_order: true, ..filter(request.destination, request.scope) })?;
    let mut originals: HashMap<Seq, Seq> = HashMap::new();
    for letter in &letters {
        if let Some(replay) = letter.replayed_as {
            let original = originals.get(&letter.seq).copied().unwrap_or(letter.seq);
            originals.insert(replay, original);
        }
    }
    letters.retain(|letter| letter.replayed_at.is_none() && letter.discarded_at.is_none());
    letters.retain(|letter| request.error_code.is_none_or(|code| letter.error_code.as_deref() == Some(code)));
    letters.sort_by_key(|letter| (originals.get(&letter.seq).copied().unwrap_or(letter.seq), letter.dead_id));
    Ok(letters)
}

/// Under strict ordering, a topic's dead letters from the first of `selected` on, or from the one that holds the topic if that is
/// earlier. The release would otherwise let the held events overtake those of other keys.
fn with_other_keys(
    state: &dyn Snapshot,
    request: InOrderReplayRequest<'_>,
    selected: &[DeadSummary],
) -> Result<Vec<DeadSummary>, StoreError> {
    let Some(first) = selected.first() else { return Ok(Vec::new()) };
    let mut letters =
        open_letters(state, InOrderReplayRequest { scope: &OperationScope::Topic(first.topic.clone()), ..request })?;
    let holder = letters.iter().rposition(|letter| !matches!(&*letter.reason, "skipped" | "expired" | "malformed"));
    let start = letters.iter().position(|letter| letter == first).into_iter().chain(holder).min();
    Ok(letters.split_off(start.unwrap_or(0)))
}

/// Refuses a dead letter that cannot be delivered before the held events.
fn check(
    state: &dyn Snapshot,
    request: InOrderReplayRequest<'_>,
    held: &BlockedGroupInLane,
    letter: &DeadSummary,
) -> Result<(), StoreError> {
    let dead_id = letter.dead_id;
    if letter.reason == DeadReason::Malformed.as_str() && request.body_of(letter).is_none() {
        return Err(malformed(dead_id, letter.error.as_deref().unwrap_or_default()));
    }
    // A scheduled event has no place in the order of its key.
    if letter.seq > held.row.first
        && held.row.waiting > 0
        && state.dead_letter(dead_id, 0)?.is_some_and(|(whole, _)| whole.deliver_after.is_none())
    {
        let message = format!("dead letter {dead_id} is newer than the held event {}", held.row.first);
        return Err(refused(message, Remedy::ReplayOutOfOrder.hint()));
    }
    Ok(())
}
