//! Finds the dead letter that holds an ordering group, and what to recommend for it.
//!
//! It is not stored. Nothing is sent while a group is held, so it is the last of the group's events that was rejected.

use std::cmp::Reverse;
use std::collections::HashSet;

use litepost_core::pipeline::{BlockedState, OperatorDecisions};
use litepost_core::{LaneAssignment, OrderingGroup};

use super::all_holds::select_held_groups;
use super::groups::{
    self, appended_replay, find_held_group, is_unresolved, lane_and_group_of_letter, letters_in_scope,
};
use super::key_positions::KeyPositions;
use super::{InOrderReplayRequest, replay_chunk, scope_of};
use crate::StoreError;
use crate::admin::{BlockedGroupInLane, KeyFilter};
use crate::dead::{DeadFilter, DeadSummary};
use crate::operations::OperationScope;
use crate::operations::operator::OperationTx;
use crate::snapshot::{DeadRead, Snapshot};
use crate::text::quoted;

const ALREADY_RESOLVED: &str = "the dead letter that holds them is already resolved";

/// An ordering group that is held behind a dead letter.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct HeldGroup {
    /// Its key or topic.
    pub scope: OperationScope,
    /// Why a replay in order would fail, if it would.
    pub refusal: Option<String>,
    /// Whether the destination may have applied its dead letters.
    pub is_in_doubt: bool,
    /// The dead letter that a replay should name, because the key or topic has other open ones.
    pub holding_letter: Option<HoldingLetter>,
    /// Whether a replay in order of the whole destination would release several groups.
    pub can_release_several: bool,
}

/// The dead letter that holds a key or topic which has other open ones.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct HoldingLetter {
    /// The dead letter's id.
    pub dead_id: i64,
    /// The event's id.
    pub event_id: String,
    /// The key or topic that it holds.
    pub scope: OperationScope,
    /// The command-line argument that selects it: the event's id, or the dead letter's if that could be misread.
    pub argument: String,
}

impl HoldingLetter {
    /// Finds the dead letter that holds the ordering group of `letter`, if a replay should name it because the group
    /// has other unresolved ones.
    pub fn in_group_of(snapshot: &dyn Snapshot, letter: &DeadSummary) -> Result<Option<Self>, StoreError> {
        // A dead letter can outlive its destination.
        if !crate::operations::destinations(snapshot)?.contains(&letter.destination) {
            return Ok(None);
        }

        let assignment = snapshot.split(&letter.destination)?;
        let (lane, group) = lane_and_group_of_letter(letter, &assignment);
        match find_held_group(snapshot, &letter.destination, lane, &group)? {
            // A paused group is held by an operator, not by a dead letter.
            Some(held_group) if !is_paused(&held_group) => {
                Self::find(snapshot, &letter.destination, &assignment, lane, &group)
            }
            _ => Ok(None),
        }
    }

    /// Finds the dead letter that holds `group`, which is known to be held, if a replay should name it because the
    /// group has other unresolved ones.
    pub(crate) fn find(
        snapshot: &dyn DeadRead,
        destination: &str,
        assignment: &LaneAssignment,
        lane: u32,
        group: &OrderingGroup,
    ) -> Result<Option<Self>, StoreError> {
        let letters = letters_in_scope(snapshot, destination, &scope_of(group), assignment)?;
        let holding_letter = find_holding_letter(snapshot, &letters, assignment, lane)?;
        Ok(holding_letter.and_then(|letter| Self::describe_if_needed(letter, &letters, group)))
    }

    /// Describes `holding_letter` for a replay command. Returns `None` unless the command should single it out from
    /// other unresolved `letters`.
    fn describe_if_needed(
        holding_letter: &DeadSummary,
        letters: &[DeadSummary],
        group: &OrderingGroup,
    ) -> Option<Self> {
        let other_open_letters =
            || letters.iter().filter(|letter| is_unresolved(letter) && letter.dead_id != holding_letter.dead_id);
        let is_replayable = is_unresolved(holding_letter) || appended_replay(holding_letter).is_some();
        // Dead letters that the destination may have applied hold their group together.
        if !is_replayable || is_in_doubt(holding_letter) || other_open_letters().next().is_none() {
            return None;
        }

        let event_id = holding_letter.id.clone();
        // The command takes the event's id, unless that needs quoting or could be read as an option, as a dead letter's
        // number or as another of `letters`.
        let is_plain_word = quoted(&event_id) == event_id && !event_id.starts_with('-');
        let is_ambiguous = event_id.parse::<i64>().is_ok() || other_open_letters().any(|letter| letter.id == event_id);
        let argument =
            if is_plain_word && !is_ambiguous { event_id.clone() } else { holding_letter.dead_id.to_string() };
        Some(Self { dead_id: holding_letter.dead_id, event_id, scope: scope_of(group), argument })
    }
}

/// Finds the destination's oldest group that a dead letter holds, and predicts whether its replay in order would fail.
pub fn oldest_hold(snapshot: &dyn Snapshot, destination: &str) -> Result<Option<HeldGroup>, StoreError> {
    let no_limit = u32::MAX;
    let held_groups = snapshot.keys(&KeyFilter::of(destination).in_state(BlockedState::Held), no_limit)?;
    let mut held_groups = held_groups.into_iter().filter(|held_group| !is_paused(held_group));
    let Some(held_group) = held_groups.next() else { return Ok(None) };
    let can_release_several = held_groups.next().is_some() && can_release_several_groups(snapshot, destination);
    let ordering_group = &held_group.line;
    let scope = scope_of(ordering_group);
    let may_be_applied = held_group.row.error_code.as_deref() == Some(OperatorDecisions::MAY_BE_APPLIED);

    let assignment = snapshot.split(destination)?;
    let letters = letters_in_scope(snapshot, destination, &scope, &assignment)?;
    let holding_letter = find_holding_letter(snapshot, &letters, &assignment, held_group.lane)?;
    let letter_to_name =
        holding_letter.and_then(|letter| HoldingLetter::describe_if_needed(letter, &letters, ordering_group));

    let ids_with_waiting_replay = match holding_letter {
        Some(holding_letter) => find_waiting_replays(snapshot, &held_group, holding_letter, &letters)?,
        None => HashSet::new(),
    };
    // If the dead letter is back at its own position, a replay in order was interrupted and must be finished.
    let is_resolved = holding_letter.is_none_or(|letter| {
        !is_unresolved(letter)
            && letter.replayed_as != Some(letter.seq)
            && !ids_with_waiting_replay.contains(&letter.dead_id)
    });
    let refusal = if is_resolved && !may_be_applied {
        Some(ALREADY_RESOLVED.to_owned())
    } else {
        let ids = letter_to_name.iter().map(|letter| letter.dead_id).collect();
        let selection = &DeadFilter { ids, ..DeadFilter::default() };
        predict_refusal(
            snapshot,
            InOrderReplayRequest { destination, scope: &scope, selection, edit: None, out_of_order: false },
        )
    };

    // An operator who has resolved every doubt, and replayed an event, has only its order left to correct.
    let has_open_doubt = letters.iter().any(|letter| is_in_doubt(letter) && is_unresolved(letter));
    let is_in_doubt = may_be_applied && (has_open_doubt || ids_with_waiting_replay.is_empty());
    Ok(Some(HeldGroup { scope, refusal, is_in_doubt, holding_letter: letter_to_name, can_release_several }))
}

/// Whether a replay in order of the whole destination finds two groups, and succeeds for them in a dry run. It tries no
/// more, because there may be thousands.
fn can_release_several_groups(snapshot: &dyn Snapshot, destination: &str) -> bool {
    const GROUPS_TRIED: usize = 2;
    let scope = &OperationScope::Destination;
    let request =
        InOrderReplayRequest { destination, scope, selection: &DeadFilter::default(), edit: None, out_of_order: false };

    select_held_groups(snapshot, request, GROUPS_TRIED).is_ok_and(|mut groups| {
        groups.len() == GROUPS_TRIED
            && replay_chunk(OperationTx::DryRun(snapshot), request, &mut groups, &mut KeyPositions::default()).is_ok()
    })
}

/// Tries `request` as a dry run. Returns the reason if it would fail, or would release no held group.
fn predict_refusal(snapshot: &dyn Snapshot, request: InOrderReplayRequest<'_>) -> Option<String> {
    let dry_run_result = groups::select_groups(snapshot, request).and_then(|mut groups| {
        replay_chunk(OperationTx::DryRun(snapshot), request, &mut groups, &mut KeyPositions::default())
    });

    match dry_run_result {
        Ok((report, _)) => {
            let releases_group = report.put_back;
            (!releases_group).then(|| ALREADY_RESOLVED.to_owned())
        }
        Err(error) => Some(error.to_string()),
    }
}

/// Finds the dead letter that holds a key or topic in `lane`: the last rejected one of its `letters`. Resolved ones
/// count, so that an older dead letter does not take the place of a discarded one.
pub(super) fn find_holding_letter<'a>(
    snapshot: &dyn DeadRead,
    letters: &'a [DeadSummary],
    assignment: &LaneAssignment,
    lane: u32,
) -> Result<Option<&'a DeadSummary>, StoreError> {
    let mut rejected_letters: Vec<_> = letters.iter().filter(|letter| letter.was_rejected()).collect();
    rejected_letters.sort_by_key(|letter| Reverse(letter.dead_id));

    for letter in rejected_letters {
        let (letter_lane, _) = lane_and_group_of_letter(letter, assignment);
        // A scheduled event has no place in its key's order, so it holds nothing.
        if letter_lane == lane && is_unscheduled(snapshot, letter.dead_id)? {
            return Ok(Some(letter));
        }
    }
    Ok(None)
}

/// The ids of the open dead letters that hold a group: its `holding_letter`, and the others of its `letters` if the destination may
/// have applied them.
pub(super) fn find_open_holders(holding_letter: Option<&DeadSummary>, letters: &[DeadSummary]) -> Vec<i64> {
    let Some(holding_letter) = holding_letter else { return Vec::new() };
    let holds_group = |letter: &&DeadSummary| {
        letter.dead_id == holding_letter.dead_id || (is_in_doubt(holding_letter) && is_in_doubt(letter))
    };
    letters.iter().filter(|letter| is_unresolved(letter)).filter(holds_group).map(|letter| letter.dead_id).collect()
}

/// Returns the ids of the group's `letters` that were replayed during its hold, so that their replays wait behind the
/// held events. Earlier replays are left out: a replay in order has placed them, or an operator has resumed the group.
pub(super) fn find_waiting_replays(
    snapshot: &dyn Snapshot,
    held_group: &BlockedGroupInLane,
    holding_letter: &DeadSummary,
    letters: &[DeadSummary],
) -> Result<HashSet<i64>, StoreError> {
    let is_settled = |letter: &&DeadSummary| letter.replayed_as != Some(letter.seq);
    let settled_seqs: HashSet<_> = letters.iter().filter(is_settled).map(|letter| letter.seq).collect();

    let mut dead_ids = HashSet::new();
    for letter in letters {
        let Some(replay_seq) = appended_replay(letter) else { continue };
        let was_replayed_during_hold =
            letter.dead_id >= holding_letter.dead_id || letter.replayed_at > Some(holding_letter.dead_at);
        if !was_replayed_during_hold || replay_seq < held_group.row.first || settled_seqs.contains(&replay_seq) {
            continue;
        }

        // A replay that is still scheduled is not held.
        let is_held = snapshot.envelope(replay_seq)?.is_some_and(|replay| replay.deliver_after.is_none());
        if is_held && !snapshot.is_skipped(&letter.destination, replay_seq)? {
            dead_ids.insert(letter.dead_id);
        }
    }
    Ok(dead_ids)
}

/// Whether the dead letter's event has no `deliver_after`. A scheduled event has no place in the order of its key.
pub(super) fn is_unscheduled(snapshot: &dyn DeadRead, dead_id: i64) -> Result<bool, StoreError> {
    let max_payload_bytes = 0;
    Ok(snapshot.dead_letter(dead_id, max_payload_bytes)?.is_some_and(|(event, _)| event.deliver_after.is_none()))
}

/// Whether the group is held by an operator's pause, and not by a dead letter.
pub(super) fn is_paused(held_group: &BlockedGroupInLane) -> bool {
    held_group.row.error_code.as_deref() == Some(OperatorDecisions::PAUSED)
}

/// Whether the destination may have applied the dead letter's event.
pub(super) fn is_in_doubt(letter: &DeadSummary) -> bool {
    letter.was_rejected() && letter.error_code.as_deref() == Some(OperatorDecisions::MAY_BE_APPLIED)
}
