//! Finds the dead letter that holds an ordering group, and what to recommend for it.
//!
//! It is not stored. Nothing is sent while a group is held, so it is the last of the group's events that was rejected.

use std::cmp::Reverse;

use litepost_core::pipeline::{BlockedState, OperatorDecisions};
use litepost_core::{LaneAssignment, OrderingGroup};

use super::groups::{self, find_held_group, is_unresolved, lane_and_group_of_letter, letters_in_scope};
use super::{InOrderReplayRequest, replay_chunk, scope_of};
use crate::StoreError;
use crate::admin::{BlockedGroupInLane, KeyFilter};
use crate::dead::{DeadFilter, DeadSummary};
use crate::operations::OperationScope;
use crate::operations::operator::OperationTx;
use crate::snapshot::{DeadRead, Snapshot};
use crate::text::quoted;

const RESOLVED: &str = "the dead letter that holds them is already resolved";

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
    /// What selects it on a command line: the event's id, or the dead letter's if that could be misread.
    pub argument: String,
}

impl HoldingLetter {
    /// The dead letter that holds the group of `letter`, if a replay should name it.
    pub fn in_group_of(snapshot: &dyn Snapshot, letter: &DeadSummary) -> Result<Option<Self>, StoreError> {
        // A dead letter can outlive its destination.
        if !crate::operations::destinations(snapshot)?.contains(&letter.destination) {
            return Ok(None);
        }

        let assignment = snapshot.split(&letter.destination)?;
        let (lane, group) = lane_and_group_of_letter(letter, &assignment);
        match find_held_group(snapshot, &letter.destination, lane, &group)? {
            Some(held) if !is_paused(&held) => Self::find(snapshot, &letter.destination, &assignment, lane, &group),
            _ => Ok(None),
        }
    }

    /// The same for a group that is known to be held.
    pub(crate) fn find(
        snapshot: &dyn DeadRead,
        destination: &str,
        assignment: &LaneAssignment,
        lane: u32,
        group: &OrderingGroup,
    ) -> Result<Option<Self>, StoreError> {
        let letters = letters_in_scope(snapshot, destination, &scope_of(group), assignment)?;
        let holder = find_holding_letter(snapshot, &letters, assignment, lane)?;
        Ok(holder.and_then(|holder| Self::among(holder, &letters, group)))
    }

    fn among(holder: &DeadSummary, letters: &[DeadSummary], group: &OrderingGroup) -> Option<Self> {
        let others = || letters.iter().filter(|letter| is_unresolved(letter) && letter.dead_id != holder.dead_id);
        // Dead letters in doubt hold their group together.
        if !is_unresolved(holder) || is_in_doubt(holder) || others().next().is_none() {
            return None;
        }

        let event_id = holder.id.clone();
        let is_plain_word = quoted(&event_id) == event_id && !event_id.starts_with('-');
        let is_ambiguous = event_id.parse::<i64>().is_ok() || others().any(|letter| letter.id == event_id);
        let argument = if is_plain_word && !is_ambiguous { event_id.clone() } else { holder.dead_id.to_string() };
        Some(Self { dead_id: holder.dead_id, event_id, scope: scope_of(group), argument })
    }
}

/// The oldest hold of a destination, with the result of a dry run of its replay in order.
pub fn oldest_hold(snapshot: &dyn Snapshot, destination: &str) -> Result<Option<HeldGroup>, StoreError> {
    let all_held = snapshot.keys(&KeyFilter::of(destination).in_state(BlockedState::Held), u32::MAX)?;
    let Some(held) = all_held.into_iter().find(|held| !is_paused(held)) else { return Ok(None) };
    let scope = scope_of(&held.line);
    let is_in_doubt = held.row.error_code.as_deref() == Some(OperatorDecisions::MAY_BE_APPLIED);

    let assignment = snapshot.split(destination)?;
    let letters = letters_in_scope(snapshot, destination, &scope, &assignment)?;
    let holder = find_holding_letter(snapshot, &letters, &assignment, held.lane)?;
    let holding_letter = holder.and_then(|holder| HoldingLetter::among(holder, &letters, &held.line));

    // If it is back at its own position, a replay in order was interrupted and must be finished.
    let is_resolved = holder.is_none_or(|holder| !is_unresolved(holder) && holder.replayed_as != Some(holder.seq));
    let refusal = if is_resolved && !is_in_doubt {
        Some(RESOLVED.to_owned())
    } else {
        let ids = holding_letter.iter().map(|letter| letter.dead_id).collect();
        let selection = &DeadFilter { ids, ..DeadFilter::default() };
        predict_refusal(snapshot, InOrderReplayRequest { destination, scope: &scope, selection, edit: None })
    };
    Ok(Some(HeldGroup { scope, refusal, is_in_doubt, holding_letter }))
}

fn predict_refusal(snapshot: &dyn Snapshot, request: InOrderReplayRequest<'_>) -> Option<String> {
    let dry_run = groups::select_groups(snapshot, request)
        .and_then(|mut all| replay_chunk(OperationTx::DryRun(snapshot), request, &mut all));
    match dry_run {
        Ok((report, _)) => (!report.put_back).then(|| RESOLVED.to_owned()),
        Err(error) => Some(error.to_string()),
    }
}

/// The one of a key's or topic's `letters` that holds it in `lane`. Resolved ones count, so that an older dead letter does not take
/// the place of a discarded one.
pub(super) fn find_holding_letter<'a>(
    snapshot: &dyn DeadRead,
    letters: &'a [DeadSummary],
    assignment: &LaneAssignment,
    lane: u32,
) -> Result<Option<&'a DeadSummary>, StoreError> {
    let mut rejected: Vec<_> = letters.iter().filter(|letter| was_rejected(letter)).collect();
    rejected.sort_by_key(|letter| Reverse(letter.dead_id));

    for letter in rejected {
        if lane_and_group_of_letter(letter, assignment).0 == lane && is_unscheduled(snapshot, letter)? {
            return Ok(Some(letter));
        }
    }
    Ok(None)
}

/// A scheduled event has no place in the order of its key.
pub(super) fn is_unscheduled(snapshot: &dyn DeadRead, letter: &DeadSummary) -> Result<bool, StoreError> {
    Ok(snapshot.dead_letter(letter.dead_id, 0)?.is_some_and(|(whole, _)| whole.deliver_after.is_none()))
}

pub(super) fn is_paused(held: &BlockedGroupInLane) -> bool {
    held.row.error_code.as_deref() == Some(OperatorDecisions::PAUSED)
}

/// Whether the destination may have applied it.
pub(super) fn is_in_doubt(letter: &DeadSummary) -> bool {
    was_rejected(letter) && letter.error_code.as_deref() == Some(OperatorDecisions::MAY_BE_APPLIED)
}

fn was_rejected(letter: &DeadSummary) -> bool {
    !matches!(&*letter.reason, "skipped" | "expired" | "malformed")
        && letter.error_code.as_deref() != Some(OperatorDecisions::SUPERSEDED)
}
