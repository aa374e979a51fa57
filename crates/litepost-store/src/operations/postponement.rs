//! Decides whether blocked events postpone a change of `ordering` or `priority`, instead of stopping the destination.

use litepost_core::{Hint, LaneAssignment, Ordering, hint};

use super::lanes::{is_lane_change_unfinished, require_unblocked};
use crate::{Snapshot, StoreError};

/// The text with which commands and the log report a postponed change.
pub const SUMMARY: &str =
    "the old order still applies, because blocked events postpone the change of ordering or priority";
/// The action that ends the postponement.
#[must_use]
pub fn next_step() -> Hint {
    hint!("repair or skip the events that `litepost blocked` lists")
}

/// Returns the stored lane assignment, if blocked events postpone the change to `new_assignment`. A relay delivers
/// under the stored one meanwhile.
pub fn interim_assignment(
    snapshot: &dyn Snapshot,
    destination: &str,
    new_assignment: &LaneAssignment,
) -> Result<Option<LaneAssignment>, StoreError> {
    let stored_assignment = match snapshot.split(destination) {
        Err(StoreError::UnknownDestination { .. }) => return Ok(None),
        result => result?,
    };

    // Only a change of order is postponed, and only if it can wait and no change of lanes has begun.
    let is_reordered =
        stored_assignment.ordering != new_assignment.ordering || stored_assignment.priority != new_assignment.priority;
    if !is_reordered
        || !may_postpone(&stored_assignment, new_assignment)
        || is_lane_change_unfinished(snapshot, destination)?
    {
        return Ok(None);
    }

    match require_unblocked(snapshot, destination, &stored_assignment, new_assignment) {
        Err(StoreError::Postponed { .. }) => Ok(Some(stored_assignment)),
        result => result.map(|()| None),
    }
}

/// Whether delivery may continue under the old assignment for now. A change to `strict` or from `none` cannot wait,
/// because it asks for an order that the old assignment would keep breaking.
pub(super) fn may_postpone(old_assignment: &LaneAssignment, new_assignment: &LaneAssignment) -> bool {
    old_assignment.ordering == new_assignment.ordering
        || (old_assignment.ordering != Ordering::None && new_assignment.ordering != Ordering::Strict)
}
