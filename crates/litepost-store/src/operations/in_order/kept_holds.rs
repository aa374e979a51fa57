//! Decides which holds outlast a rewind.
//!
//! Invariant: a rewind releases a held group only if it sends the holding event before the group's later events.

use std::collections::{BTreeMap, BTreeSet};

use litepost_core::{LaneAssignment, Seq};

use super::all_holds::list_groups_held_by_letters;
use super::group_letters::{LaneAndGroup, LettersByGroup};
use super::groups::{appended_replay, is_unresolved, lane_and_group_of};
use super::holds::is_in_doubt;
use crate::StoreError;
use crate::admin::BlockedGroupInLane;
use crate::dead::DeadSummary;
use crate::snapshot::Snapshot;

/// The positions of a holding event and of the replay that a rewind sends in its place.
struct ReplaySpan {
    original_seq: Seq,
    replay_seq: Seq,
}

/// Returns the held groups that must stay held after a rewind to `rewind_start`: those whose holding dead letter comes
/// before it, and those with an event between that dead letter and its appended replay.
pub(crate) fn groups_held_after_rewind(
    snapshot: &dyn Snapshot,
    destination: &str,
    rewind_start: Seq,
) -> Result<Vec<BlockedGroupInLane>, StoreError> {
    let name_of = |held_group: &BlockedGroupInLane| (held_group.lane, held_group.line.clone());
    let mut held_groups = list_groups_held_by_letters(snapshot, destination)?;
    let letters_by_group = LettersByGroup::read(snapshot, destination, held_groups.iter().map(name_of))?;

    let mut kept_groups = BTreeSet::new();
    let mut replay_spans = BTreeMap::new();
    for group in held_groups.iter().map(name_of) {
        let Some(holding_letter) = letters_by_group.holding_letter(snapshot, &group)? else { continue };
        let letters = letters_by_group.of(&group);

        // Dead letters that the destination may have applied hold their group together.
        let is_earlier_doubt =
            |letter: &DeadSummary| is_in_doubt(letter) && is_unresolved(letter) && letter.seq < rewind_start;
        if holding_letter.seq < rewind_start || (is_in_doubt(holding_letter) && letters.iter().any(is_earlier_doubt)) {
            kept_groups.insert(group);
        } else if let Some(replay_seq) = find_last_replay(holding_letter, letters) {
            replay_spans.insert(group, ReplaySpan { original_seq: holding_letter.seq, replay_seq });
        }
    }
    kept_groups.extend(find_overtaken_replays(snapshot, destination, &letters_by_group.assignment, &replay_spans)?);

    held_groups.retain(|held_group| kept_groups.contains(&name_of(held_group)));
    Ok(held_groups)
}

/// The position of the appended replay of `letter`. If that replay was skipped and replayed again, the later one.
fn find_last_replay(letter: &DeadSummary, group_letters: &[DeadSummary]) -> Option<Seq> {
    let next_replay = |&seq: &Seq| group_letters.iter().filter(|other| other.seq == seq).find_map(appended_replay);
    std::iter::successors(appended_replay(letter), next_replay).last()
}

/// Finds, in one pass over the log, the groups that have an event to deliver inside their span.
fn find_overtaken_replays(
    snapshot: &dyn Snapshot,
    destination: &str,
    assignment: &LaneAssignment,
    replay_spans: &BTreeMap<LaneAndGroup, ReplaySpan>,
) -> Result<BTreeSet<LaneAndGroup>, StoreError> {
    let mut overtaken_groups = BTreeSet::new();
    let first_original = replay_spans.values().map(|span| span.original_seq).min();
    let last_replay = replay_spans.values().map(|span| span.replay_seq).max();
    let Some((first_original, last_replay)) = first_original.zip(last_replay) else { return Ok(overtaken_groups) };

    let replaced_seqs = snapshot.decisions(destination)?.replayed;
    let lanes: BTreeSet<u32> = replay_spans.keys().map(|(lane, _)| *lane).collect();
    let mut routing_filters = BTreeMap::new();
    for lane in lanes {
        routing_filters.extend(snapshot.routing(destination, lane)?.map(|filter| (lane, filter)));
    }

    snapshot.each_envelope(first_original, last_replay, &mut |event| {
        let group = lane_and_group_of(&event, assignment);
        let (lane, _) = group;
        let is_in_span =
            replay_spans.get(&group).is_some_and(|span| span.original_seq < event.seq && event.seq < span.replay_seq);
        let is_routed = || routing_filters.get(&lane).is_none_or(|filter| filter.takes(&event));

        if is_in_span && !replaced_seqs.contains(&event.seq) && is_routed() {
            overtaken_groups.insert(group);
        }
    })?;
    Ok(overtaken_groups)
}
