//! Selects the dead letters of a replay in order, and sorts them into ordering groups.
//!
//! Invariants: a dead letter belongs to the group of its replay, which has no `deliver_after`. No group is released while the dead
//! letter that holds it stays open.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, HashMap, HashSet};

use litepost_core::pipeline::BlockedState;
use litepost_core::{DeadReason, Event, LaneAssignment, Ordering, OrderingGroup, OrderingGroupKind, Seq, hint};

use super::group_letters::LaneAndGroup;
use super::key_positions::KeyPositions;
use super::selection::LetterSelection;
use super::{InOrderReplayRequest, all_holds, holds, letter_filter, malformed_letter_error, put_back, scope_of};
use crate::StoreError;
use crate::admin::{BlockedGroupInLane, KeyFilter};
use crate::dead::{DeadFilter, DeadSummary};
use crate::operations::chunks::TransactionBudget;
use crate::operations::replay::{read_unresolved_letter, replay_envelope, unknown_letter_error};
use crate::operations::{OperationScope, refused};
use crate::snapshot::{DeadRead, Snapshot};

/// The dead letters of one held ordering group, or all of those whose groups are not held.
#[derive(Clone)]
pub(super) struct InOrderReplayGroup {
    /// The lane and the ordering group, if it is held.
    pub(super) held_group: Option<LaneAndGroup>,
    /// In the order of delivery. One that is resolved has a replay among the held events, which is to be moved.
    pub(super) letters: Vec<DeadSummary>,
    /// False if it was known at the selection that they cannot all be put back.
    pub(super) can_put_back: bool,
    /// The number of a held group's dead letters that stay open.
    pub(super) left_open_count: usize,
}

impl InOrderReplayGroup {
    pub(super) fn is_held_key(&self) -> bool {
        self.held_group.as_ref().is_some_and(|(_, group)| group.kind == OrderingGroupKind::Key)
    }

    /// Reads the current state of the held group; `None` if these dead letters have none. Fails if it is no longer
    /// held.
    pub(super) fn reload_held_group(
        &self,
        snapshot: &dyn Snapshot,
        destination: &str,
    ) -> Result<Option<BlockedGroupInLane>, StoreError> {
        let Some((lane, group)) = &self.held_group else { return Ok(None) };

        let released_error = || {
            refused(
                format!("{group} was released during the replay"),
                hint!("check `litepost status`, then run the command again"),
            )
        };
        find_held_group(snapshot, destination, *lane, group)?.ok_or_else(released_error).map(Some)
    }
}

/// Selects the dead letters of `request`, with one entry for each held ordering group and one for all other dead
/// letters. No entry is empty.
pub(super) fn select_groups(
    snapshot: &dyn Snapshot,
    request: InOrderReplayRequest<'_>,
) -> Result<Vec<InOrderReplayGroup>, StoreError> {
    let replay_groups = match request.scope {
        OperationScope::Destination => add_held_groups(snapshot, request, Vec::new())?,
        OperationScope::Topic(topic) if request.edit.is_none() => select_groups_of_topic(snapshot, request, topic)?,
        OperationScope::Key(_) | OperationScope::Topic(_) => select_groups_of_key_or_topic(snapshot, request)?,
    };

    for &dead_id in &request.selection.ids {
        // The read below fails for a dead letter that is resolved. A replayed one is tolerated while work remains, so
        // that an interrupted command can be repeated with the same ids.
        let is_replayed = snapshot.dead_summary(dead_id)?.is_some_and(|(letter, _)| letter.replayed_as.is_some());
        if replay_groups.is_empty() || !is_replayed {
            read_unresolved_letter(snapshot, dead_id)?;
        }
    }
    Ok(replay_groups)
}

/// Selects the group of a topic's events without a key. Unless that is held, it also selects the keys that the topic's
/// dead letters hold.
fn select_groups_of_topic(
    snapshot: &dyn Snapshot,
    request: InOrderReplayRequest<'_>,
    topic: &str,
) -> Result<Vec<InOrderReplayGroup>, StoreError> {
    let keyless_groups = select_groups_of_key_or_topic(snapshot, request)?;

    let topic_group = OrderingGroup { kind: OrderingGroupKind::Topic, name: topic.into() };
    let held_filter = KeyFilter::of(request.destination).in_line(&topic_group).in_state(BlockedState::Held);
    let is_topic_held = !snapshot.keys(&held_filter, /* limit */ 1)?.is_empty();
    if is_topic_held || snapshot.split(request.destination)?.ordering != Ordering::Key {
        return Ok(keyless_groups);
    }

    let selection = DeadFilter { topic: Some(topic.to_owned()), ..request.selection.clone() };
    add_held_groups(snapshot, InOrderReplayRequest { selection: &selection, ..request }, keyless_groups)
}

/// Adds every group whose holding dead letter is selected.
fn add_held_groups(
    snapshot: &dyn Snapshot,
    request: InOrderReplayRequest<'_>,
    mut replay_groups: Vec<InOrderReplayGroup>,
) -> Result<Vec<InOrderReplayGroup>, StoreError> {
    let held_groups = all_holds::select_held_groups(snapshot, request, usize::MAX)?;
    let covers_keys = *request.scope == OperationScope::Destination || !held_groups.is_empty();
    replay_groups.extend(held_groups);

    if covers_keys {
        all_holds::require_named_letters(snapshot, request, &replay_groups)?;
    }
    Ok(replay_groups)
}

fn select_groups_of_key_or_topic(
    snapshot: &dyn Snapshot,
    request: InOrderReplayRequest<'_>,
) -> Result<Vec<InOrderReplayGroup>, StoreError> {
    let assignment = snapshot.split(request.destination)?;
    let letters = letters_in_scope(snapshot, request.destination, request.scope, &assignment)?;
    if let Some((edited_id, _)) = request.edit
        && !letters.iter().any(|letter| letter.dead_id == edited_id && is_unresolved(letter))
    {
        let specific_error = read_unresolved_letter(snapshot, edited_id).err();
        return Err(specific_error.unwrap_or_else(|| unknown_letter_error(edited_id)));
    }

    let selection = LetterSelection::from_request(request);
    // A group that is not held maps to `None`, so that it is looked up only once.
    let mut held_groups = BTreeMap::new();
    let may_be_undelivered = |letter: &DeadSummary| is_unresolved(letter) || appended_replay(letter).is_some();
    for letter in letters.iter().filter(|letter| may_be_undelivered(letter) && selection.matches(letter)) {
        if let Entry::Vacant(entry) = held_groups.entry(lane_and_group_of_letter(letter, &assignment)) {
            let (lane, group) = entry.key();
            let held_group = find_held_group(snapshot, request.destination, *lane, group)?;
            entry.insert(held_group.map(|held_group| (held_group, Vec::new())));
        }
    }

    let mut unheld_letters = Vec::new();
    for letter in letters {
        match held_groups.get_mut(&lane_and_group_of_letter(&letter, &assignment)) {
            Some(Some((_, group_letters))) => group_letters.push(letter),
            _ if is_unresolved(&letter) && selection.matches(&letter) => unheld_letters.push(letter),
            _ => {}
        }
    }

    let mut replay_groups = Vec::new();
    for (held_group, mut group_letters) in held_groups.into_values().flatten() {
        // A key of a strict topic shares its group with other keys.
        let group_scope = scope_of(&held_group.line);
        if group_scope != *request.scope {
            group_letters = letters_in_scope(snapshot, request.destination, &group_scope, &assignment)?;
        }
        replay_groups.extend(select_in_held_group(snapshot, request, &assignment, held_group, group_letters)?);
    }
    if !unheld_letters.is_empty() {
        replay_groups.push(InOrderReplayGroup {
            held_group: None,
            letters: unheld_letters,
            can_put_back: false,
            left_open_count: 0,
        });
    }
    Ok(replay_groups)
}

/// Selects the dead letters to replay among all `letters` of a held group. Returns `None` if there are none, which
/// leaves the group as it is. Fails if a dead letter that holds the group is not selected.
fn select_in_held_group(
    snapshot: &dyn Snapshot,
    request: InOrderReplayRequest<'_>,
    assignment: &LaneAssignment,
    held_group: BlockedGroupInLane,
    mut letters: Vec<DeadSummary>,
) -> Result<Option<InOrderReplayGroup>, StoreError> {
    let is_paused = holds::is_paused(&held_group);
    let holding_letter = if is_paused {
        None
    } else {
        holds::find_holding_letter(snapshot, &letters, assignment, held_group.lane)?.cloned()
    };
    let hold_start = holding_letter.as_ref().map_or(held_group.row.first, |letter| letter.seq);
    let ids_with_waiting_replay = match &holding_letter {
        Some(holding_letter) => holds::find_waiting_replays(snapshot, &held_group, holding_letter, &letters)?,
        None => HashSet::new(),
    };
    letters.retain(|letter| is_unresolved(letter) || ids_with_waiting_replay.contains(&letter.dead_id));
    let unresolved_count = count_unresolved(&letters);

    let selection = LetterSelection::from_request(request);
    let is_selected = |letter: &DeadSummary| {
        // An operator gave these events up before the failure that holds the group, so they must be asked for.
        let was_skipped_before_hold =
            !is_paused && letter.reason == DeadReason::Skipped.as_str() && letter.seq < hold_start;
        let was_asked_for = !is_unresolved(letter) || selection.selects_explicitly(letter);
        selection.matches(letter) && (!was_skipped_before_hold || was_asked_for)
    };
    let is_in_scope = |letter: &DeadSummary| match request.scope {
        OperationScope::Key(key) => letter.key.as_ref() == Some(key),
        _ => true,
    };
    let Some(first_selected_index) = letters.iter().position(|letter| is_in_scope(letter) && is_selected(letter))
    else {
        return Ok(None);
    };

    // Dead letters that the destination may have applied hold their group together.
    let holds_group = |letter: &DeadSummary| {
        holding_letter.as_ref().is_some_and(|holding_letter| {
            holding_letter.dead_id == letter.dead_id
                || (holds::is_in_doubt(holding_letter) && holds::is_in_doubt(letter))
        })
    };
    if let Some(letter) =
        letters.iter().find(|letter| is_unresolved(letter) && holds_group(letter) && !is_selected(letter))
    {
        return Err(refused(
            format!("dead letter {} holds {}, and is not selected", letter.dead_id, held_group.line),
            hint!("give its ID together with those of the others, or give it up with `litepost dead discard ID`"),
        ));
    }

    // The replay starts at the first selected dead letter in scope, or at an earlier one that holds the group. Later
    // ones of other keys are included: under strict ordering, the held events must not overtake them.
    let start_index = letters[..first_selected_index].iter().position(holds_group).unwrap_or(first_selected_index);
    // A waiting replay is released with the group whatever the selection says, so it always moves to its place.
    let letters: Vec<_> = letters
        .into_iter()
        .enumerate()
        .filter(|(index, letter)| !is_unresolved(letter) || (*index >= start_index && is_selected(letter)))
        .map(|(_, letter)| letter)
        .collect();

    for letter in letters.iter().filter(|letter| is_unresolved(letter)) {
        require_replayable_in_order(snapshot, request, &held_group, letter)?;
    }
    // To put events back is to make them pending at their own positions, instead of appending copies.
    let (mut key_positions, mut unused_budget) = (KeyPositions::default(), TransactionBudget::start());
    let can_put_back = ids_with_waiting_replay.is_empty()
        && put_back::is_possible(snapshot, request, &held_group, &letters, &mut key_positions, &mut unused_budget)?;
    let left_open_count = unresolved_count - count_unresolved(&letters);
    Ok(Some(InOrderReplayGroup {
        held_group: Some((held_group.lane, held_group.line)),
        letters,
        can_put_back,
        left_open_count,
    }))
}

pub(super) fn is_unresolved(letter: &DeadSummary) -> bool {
    letter.replayed_at.is_none() && letter.discarded_at.is_none()
}

pub(super) fn count_unresolved(letters: &[DeadSummary]) -> usize {
    letters.iter().filter(|letter| is_unresolved(letter)).count()
}

/// The position of the dead letter's replay, if that was appended to the log.
pub(super) fn appended_replay(letter: &DeadSummary) -> Option<Seq> {
    letter.replayed_as.filter(|replay_seq| *replay_seq > letter.seq)
}

/// The lane and the ordering group of a dead letter's replay.
pub(super) fn lane_and_group_of_letter(letter: &DeadSummary, assignment: &LaneAssignment) -> LaneAndGroup {
    lane_and_group_of(&replay_envelope(letter, letter.seq), assignment)
}

/// The lane and the ordering group of an event.
pub(super) fn lane_and_group_of(event: &Event, assignment: &LaneAssignment) -> LaneAndGroup {
    (assignment.lane_of(event), OrderingGroup::of(event, assignment.ordering))
}

/// Reads the blocked state of a key's or topic's group, if it is held. The group of a single event does not count.
pub(super) fn find_held_group(
    snapshot: &dyn Snapshot,
    destination: &str,
    lane: u32,
    group: &OrderingGroup,
) -> Result<Option<BlockedGroupInLane>, StoreError> {
    let blocked_group = find_blocked_group(snapshot, destination, lane, group)?;
    Ok(blocked_group.filter(|group| group.row.state == BlockedState::Held))
}

/// As [`find_held_group`], in any state.
pub(super) fn find_blocked_group(
    snapshot: &dyn Snapshot,
    destination: &str,
    lane: u32,
    group: &OrderingGroup,
) -> Result<Option<BlockedGroupInLane>, StoreError> {
    if group.kind == OrderingGroupKind::Event {
        return Ok(None);
    }
    Ok(snapshot.keys(&KeyFilter::of(destination).in_lane(lane).in_line(group), /* limit */ 1)?.pop())
}

/// The dead letters of a key or topic in the order of their events, resolved or not.
pub(super) fn letters_in_scope(
    snapshot: &dyn DeadRead,
    destination: &str,
    scope: &OperationScope,
    assignment: &LaneAssignment,
) -> Result<Vec<DeadSummary>, StoreError> {
    let mut letters = snapshot.dead_letters(&DeadFilter { in_log_order: true, ..letter_filter(destination, scope) })?;
    // When events are ordered by key, a topic's group has only those without a key.
    if matches!(scope, OperationScope::Topic(_)) && assignment.ordering == Ordering::Key {
        letters.retain(|letter| letter.key.is_none());
    }

    sort_by_original_position(&mut letters);
    Ok(letters)
}

/// Moves the dead letter of a replay that failed again to the position of its original. `letters` must be in log order.
pub(super) fn sort_by_original_position(letters: &mut [DeadSummary]) {
    let mut original_seqs: HashMap<Seq, Seq> = HashMap::new();
    for letter in &*letters {
        if let Some(replay_seq) = letter.replayed_as {
            let original_seq = original_seqs.get(&letter.seq).copied().unwrap_or(letter.seq);
            original_seqs.insert(replay_seq, original_seq);
        }
    }
    letters.sort_by_key(|letter| (original_seqs.get(&letter.seq).copied().unwrap_or(letter.seq), letter.dead_id));
}

/// Refuses a dead letter that cannot be delivered before the held events.
pub(super) fn require_replayable_in_order(
    snapshot: &dyn Snapshot,
    request: InOrderReplayRequest<'_>,
    held_group: &BlockedGroupInLane,
    letter: &DeadSummary,
) -> Result<(), StoreError> {
    let dead_id = letter.dead_id;
    if letter.reason == DeadReason::Malformed.as_str() && request.edited_body_of(letter).is_none() {
        return Err(malformed_letter_error(dead_id, letter.error.as_deref().unwrap_or_default()));
    }

    let follows_held_event = letter.seq > held_group.row.first && held_group.row.waiting > 0;
    // A scheduled event has no place in the order of its key, so it may overtake the held events.
    if follows_held_event && holds::is_unscheduled(snapshot, letter.dead_id)? {
        let message = format!("dead letter {dead_id} is newer than the held event {}", held_group.row.first);
        return Err(super::out_of_order_only(&letter.destination, message));
    }
    Ok(())
}
