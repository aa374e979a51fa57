//! Selects the dead letters of a replay in order that covers all held keys, of a destination or of a topic.
//!
//! Invariant: of the open dead letters, only the one that holds each group is selected. An operator has skipped the others or
//! continued without them, and must ask for them by key.

use std::collections::HashSet;

use litepost_core::pipeline::{BlockedState, OperatorDecisions};
use litepost_core::{OrderingGroupKind, hint};

use super::InOrderReplayRequest;
use super::group_letters::LettersByGroup;
use super::groups::{InOrderReplayGroup, is_unresolved, require_replayable_in_order};
use super::holds::{find_waiting_replays, is_in_doubt, is_paused};
use super::selection::LetterSelection;
use crate::StoreError;
use crate::admin::{BlockedGroupInLane, KeyFilter};
use crate::operations::refused;
use crate::operations::replay::{read_unresolved_letter, replay_envelope};
use crate::snapshot::Snapshot;

/// Selects the oldest `max_groups` groups whose holding dead letter is selected, and is open or has a waiting replay.
/// Leaves out paused groups, and those whose events the destination may have applied.
pub(super) fn select_held_groups(
    snapshot: &dyn Snapshot,
    request: InOrderReplayRequest<'_>,
    max_groups: usize,
) -> Result<Vec<InOrderReplayGroup>, StoreError> {
    let destination = request.destination;
    let held_groups = list_groups_held_by_letters(snapshot, destination)?;
    let group_names = held_groups.iter().map(|held_group| (held_group.lane, held_group.line.clone()));
    let letters_by_group = LettersByGroup::read(snapshot, destination, group_names)?;
    let decisions = snapshot.decisions(destination)?;
    let selection = LetterSelection::from_request(request);

    let mut replay_groups = Vec::new();
    for held_group in held_groups {
        if replay_groups.len() == max_groups {
            break;
        }

        let group = (held_group.lane, held_group.line.clone());
        let Some(holding_letter) = letters_by_group.holding_letter(snapshot, &group)? else { continue };
        // A group that is paused while it is held keeps the error code of its dead letter.
        let has_pause = decisions.pauses(&replay_envelope(holding_letter, holding_letter.seq));
        let may_be_applied = is_in_doubt(holding_letter)
            || held_group.row.error_code.as_deref() == Some(OperatorDecisions::MAY_BE_APPLIED);
        if has_pause || may_be_applied || !selection.matches(holding_letter) {
            continue;
        }

        let group_letters = letters_by_group.of(&group);
        let mut dead_ids = find_waiting_replays(snapshot, &held_group, holding_letter, group_letters)?;
        let can_put_back = dead_ids.is_empty();
        if is_unresolved(holding_letter) {
            require_replayable_in_order(snapshot, request, &held_group, holding_letter)?;
            dead_ids.insert(holding_letter.dead_id);
        }

        if dead_ids.contains(&holding_letter.dead_id) {
            replay_groups.push(InOrderReplayGroup {
                held_group: Some(group),
                letters: group_letters.iter().filter(|letter| dead_ids.contains(&letter.dead_id)).cloned().collect(),
                can_put_back,
                left_open_count: 0,
            });
        }
    }

    Ok(replay_groups)
}

/// Lists the keys and topics that dead letters hold, oldest first.
pub(super) fn list_groups_held_by_letters(
    snapshot: &dyn Snapshot,
    destination: &str,
) -> Result<Vec<BlockedGroupInLane>, StoreError> {
    let no_limit = u32::MAX;
    let mut held_groups = snapshot.keys(&KeyFilter::of(destination).in_state(BlockedState::Held), no_limit)?;
    held_groups.retain(|held_group| !is_paused(held_group) && held_group.line.kind != OrderingGroupKind::Event);
    Ok(held_groups)
}

/// Fails if the request gives the id of an open dead letter that `replay_groups` lack.
pub(super) fn require_named_letters(
    snapshot: &dyn Snapshot,
    request: InOrderReplayRequest<'_>,
    replay_groups: &[InOrderReplayGroup],
) -> Result<(), StoreError> {
    let selected_ids: HashSet<i64> =
        replay_groups.iter().flat_map(|group| &group.letters).map(|letter| letter.dead_id).collect();
    let is_omitted_and_open =
        |dead_id: &&i64| !selected_ids.contains(*dead_id) && read_unresolved_letter(snapshot, **dead_id).is_ok();

    match request.selection.ids.iter().find(is_omitted_and_open) {
        Some(dead_id) => Err(refused(
            format!("dead letter {dead_id} holds no key or topic that this replay releases"),
            hint!("give its --key or --topic; `litepost dead list` shows them"),
        )),
        None => Ok(()),
    }
}
