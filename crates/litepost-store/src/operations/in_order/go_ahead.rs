//! Replays the selected dead letters of one ordering group ahead of its pending events, and releases its hold.
//!
//! Invariants: no relay delivers meanwhile; an event that a ledger may have applied is never appended again, because the ledger would
//! not recognise its copy.

use std::collections::{HashMap, HashSet, hash_map};

use litepost_core::pipeline::{BlockedGroup, BlockedState};
use litepost_core::{Millis, OrderingGroup, OrderingGroupKind, Seq};

use super::group_letters::LaneAndGroup;
use super::groups::{find_blocked_group, lane_and_group_of_letter, letters_in_scope};
use super::holds::{find_holding_letter, find_open_holders, is_in_doubt, is_paused};
use super::key_history::{KeyProgress, PendingEvent};
use super::plain::{ChunkState, read_if_still_open};
use super::plan::{RefusedReplay, ReplayPlan, ReplayRefusal};
use super::{InOrderReplayRequest, append_replays, put_back, requeue, require_well_formed, scope_of};
use crate::admin::BlockedGroupInLane;
use crate::breaker::BreakerState;
use crate::dead::DeadSummary;
use crate::lanes::holder_is_gone;
use crate::operations::operator::OperationTx;
use crate::operations::{ReplayedDeadLetter, cursors};
use crate::snapshot::{Cursor, Snapshot};
use crate::{StoreError, routing};

/// The dead letters of one group that are not overtaken.
#[derive(Default)]
struct GroupLetters {
    /// Each with its original position.
    letters: Vec<(Seq, DeadSummary)>,
    /// The pending events of their keys.
    pending: Vec<PendingEvent>,
    /// Whether any of those is later than a dead letter of its key.
    has_later_events: bool,
}

/// Replays the remaining dead letters in the group of the one at `index`, or adds them to the plan's refusals.
pub(super) fn replay_group(
    tx: OperationTx<'_>,
    request: InOrderReplayRequest<'_>,
    (plan, index): (&mut ReplayPlan, usize),
    chunk: &mut ChunkState<'_>,
) -> Result<(), StoreError> {
    let Some((group, selected)) = read_group_letters(&*tx, plan, index, chunk)? else { return Ok(()) };
    let letters: Vec<DeadSummary> = selected.letters.iter().map(|(_, letter)| letter.clone()).collect();
    let (lane, ordering_group) = &group;
    let blocked_group = find_blocked_group(&*tx, request.destination, *lane, ordering_group)?;
    let is_held =
        blocked_group.as_ref().is_some_and(|group| group.row.state == BlockedState::Held && !is_paused(group));

    let outcome = if !is_held && !selected.has_later_events {
        Err(None)
    } else if is_held && let Some(holding_id) = find_unselected_holder(&*tx, plan, &group, &letters)? {
        let may_be_applied = tx.dead_summary(holding_id)?.is_some_and(|(letter, _)| is_in_doubt(&letter));
        Err(Some(if may_be_applied {
            ReplayRefusal::InDoubt { holding_id }
        } else {
            ReplayRefusal::HeldByAnother { holding_id }
        }))
    } else {
        go_ahead(tx, request, (&group, blocked_group), (&selected, &letters), plan, chunk)?.map_err(Some)
    };

    match outcome {
        Ok(replays) => {
            // A malformed replay would hold nothing, and the released events would go on without it.
            let is_edited = |replay: &&ReplayedDeadLetter| request.edit.is_some_and(|(id, _)| id == replay.dead_id);
            tx.write(|tx| replays.iter().filter(is_edited).try_for_each(|replay| require_well_formed(tx, replay)))?;
            chunk.replays.extend(replays);
            chunk.has_gone_ahead = true;
        }
        Err(Some(refusal)) if !request.out_of_order => {
            plan.refusals.extend(letters.iter().map(|letter| RefusedReplay::new(letter, refusal)));
        }
        Err(_) => chunk.replays.extend(append_replays(tx, request, &letters, chunk.appender, &mut chunk.budget)?),
    }
    Ok(())
}

/// Marks the group's dead letters as done, and reads those that are still open and not overtaken. `None` if there are none.
fn read_group_letters(
    snapshot: &dyn Snapshot,
    plan: &mut ReplayPlan,
    index: usize,
    chunk: &mut ChunkState<'_>,
) -> Result<Option<(LaneAndGroup, GroupLetters)>, StoreError> {
    let mut selected = GroupLetters::default();
    let mut progress_by_key: HashMap<u64, KeyProgress> = HashMap::new();
    let mut group = None;

    for index in plan.remaining_in_group_of(index) {
        plan.letters[index].is_done = true;
        chunk.budget.add_rows(1);
        let planned_letter = plan.letters[index];
        let Some((letter, _)) = read_if_still_open(snapshot, &planned_letter)? else { continue };
        let group = group.get_or_insert_with(|| lane_and_group_of_letter(&letter, &plan.histories.assignment));

        if let Some(key_hash) = planned_letter.ordered_key() {
            let progress = match progress_by_key.entry(key_hash) {
                hash_map::Entry::Occupied(entry) => entry.into_mut(),
                hash_map::Entry::Vacant(entry) => {
                    entry.insert(plan.histories.progress(snapshot, key_hash, &mut chunk.lane_states)?)
                }
            };
            if plan.refuse_if_overtaken(snapshot, index, progress)? {
                continue;
            }

            let is_later = |event: &PendingEvent| event.original_seq > planned_letter.original_seq;
            selected.has_later_events = selected.has_later_events || progress.pending_in(group).iter().any(is_later);
        }
        selected.letters.push((planned_letter.original_seq, letter));
    }

    let Some(group) = group.filter(|_| !selected.letters.is_empty()) else { return Ok(None) };
    let pending_groups = progress_by_key.into_values().flat_map(|progress| progress.pending);
    selected.pending = pending_groups.filter(|(name, _)| *name == group).flat_map(|(_, events)| events).collect();
    Ok(Some((group, selected)))
}

/// An open dead letter that holds `group`, and is not among `letters`.
fn find_unselected_holder(
    snapshot: &dyn Snapshot,
    plan: &ReplayPlan,
    group: &LaneAndGroup,
    letters: &[DeadSummary],
) -> Result<Option<i64>, StoreError> {
    let holding_ids = if let Some(holding_ids) = plan.holding_ids.get(group) {
        holding_ids.clone()
    } else {
        // The hold has begun since the plan was made.
        let (lane, ordering_group) = group;
        let assignment = &plan.histories.assignment;
        let all_letters = letters_in_scope(snapshot, &plan.destination, &scope_of(ordering_group), assignment)?;
        find_open_holders(find_holding_letter(snapshot, &all_letters, assignment, *lane)?, &all_letters)
    };

    let selected_ids: HashSet<i64> = letters.iter().map(|letter| letter.dead_id).collect();
    Ok(holding_ids.into_iter().find(|dead_id| !selected_ids.contains(dead_id)))
}

/// Puts the dead letters back at their own positions if that gives the right order, and otherwise appends the whole group again.
fn go_ahead(
    tx: OperationTx<'_>,
    request: InOrderReplayRequest<'_>,
    ((lane, group), blocked_group): (&LaneAndGroup, Option<BlockedGroupInLane>),
    (selected, letters): (&GroupLetters, &[DeadSummary]),
    plan: &ReplayPlan,
    chunk: &mut ChunkState<'_>,
) -> Result<Result<Vec<ReplayedDeadLetter>, ReplayRefusal>, StoreError> {
    let cursor = cursors::read_lane(&*tx, request.destination, *lane)?;
    // Nothing of a held group is sent.
    let may_have_been_sent = blocked_group.as_ref().is_none_or(|group| group.row.state != BlockedState::Held);
    let in_doubt_through = if may_have_been_sent { find_doubt(&*tx, &cursor)? } else { Seq::ZERO };
    let first_pending_seq =
        blocked_group.as_ref().map_or(Seq(i64::MAX), |group| group.row.first).min(cursor.acked.next());
    if first_pending_seq <= in_doubt_through {
        return Ok(Err(ReplayRefusal::PossiblyOvertaken));
    }

    let has_pending_replay = selected.pending.iter().any(|event| event.dead_id.is_some());
    if let Some(blocked_group) = blocked_group.as_ref().filter(|_| !has_pending_replay)
        && put_back::is_possible(&*tx, request, blocked_group, letters, chunk.key_positions, &mut chunk.budget)?
    {
        let releases_group = true;
        return put_back::reinstate_letters(tx, blocked_group.clone(), letters, releases_group, &mut chunk.budget)
            .map(Ok);
    }

    let blocked_group = blocked_group.unwrap_or_else(|| unread_group(&cursor, group));

    // A topic has the events of other keys too.
    let is_fully_listed = group.kind == OrderingGroupKind::Key
        && selected.has_later_events
        && blocked_group.row.first > plan.histories.scanned_after;
    let known_seqs = is_fully_listed.then(|| selected.pending.iter().map(|event| event.seq).collect());
    let (_, decisions) = chunk.lane_states.get(&*tx, request.destination)?;
    let ordered_letters = with_pending_replays(&*tx, selected)?;

    let fallback_filter = plan.histories.filter.as_ref();
    let pending_group = requeue::PendingGroup { blocked_group: &blocked_group, known_seqs, decisions, fallback_filter };
    let replays =
        requeue::requeue_group(tx, request, pending_group, &ordered_letters, chunk.appender, &mut chunk.budget)?;
    let moved_ids: HashSet<i64> = selected.pending.iter().filter_map(|event| event.dead_id).collect();
    let is_new = |replay: &ReplayedDeadLetter| !moved_ids.contains(&replay.dead_id);
    Ok(replays.map(|replays| replays.into_iter().filter(is_new).collect()).ok_or(ReplayRefusal::TooManyPending))
}

/// The position up to which the destination may have applied pending events of the lane, if it must not get them twice.
fn find_doubt(snapshot: &dyn Snapshot, cursor: &Cursor) -> Result<Seq, StoreError> {
    let recorded_doubt = routing::in_doubt_through(snapshot.stored(), &cursor.destination, cursor.lane)?;
    if recorded_doubt.is_none() && !cursor.ledger {
        return Ok(Seq::ZERO);
    }

    // Taking the lanes records a crash, but a dry run takes none.
    let has_crashed = cursor.owner.is_some() && cursor.holder.as_deref().is_some_and(holder_is_gone);
    if has_crashed || BreakerState::of(&cursor.state) != BreakerState::Closed {
        return Ok(Seq(i64::MAX));
    }
    Ok(recorded_doubt.unwrap_or_default())
}

/// Describes a group that is not blocked, whose pending events the lane has yet to read.
fn unread_group(cursor: &Cursor, group: &OrderingGroup) -> BlockedGroupInLane {
    let row = BlockedGroup {
        first: cursor.acked.next(),
        waiting: 0,
        state: BlockedState::Releasing,
        attempts: 0,
        error_code: None,
        error: None,
        blocked_at: Millis(0),
        next_attempt: Millis(0),
    };
    BlockedGroupInLane { lane: cursor.lane, line: group.clone(), row }
}

/// The selected dead letters and those whose replays are pending, in the order of their original positions.
fn with_pending_replays(snapshot: &dyn Snapshot, selected: &GroupLetters) -> Result<Vec<DeadSummary>, StoreError> {
    let mut letters = selected.letters.clone();
    for event in &selected.pending {
        let Some(dead_id) = event.dead_id else { continue };
        let Some((letter, _)) = snapshot.dead_summary(dead_id)? else { continue };
        // The pending event may be a copy of the replay.
        letters.push((event.original_seq, DeadSummary { replayed_as: Some(event.seq), ..letter }));
    }

    letters.sort_by_key(|(original_seq, _)| *original_seq);
    Ok(letters.into_iter().map(|(_, letter)| letter).collect())
}
