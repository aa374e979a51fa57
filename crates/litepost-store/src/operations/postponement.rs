//! Decides whether blocked events postpone a change of `ordering` or `priority`, instead of stopping the destination.

use litepost_core::{LaneAssignment, Ordering};

use super::lanes::{is_lane_change_unfinished, require_unblocked};
use crate::{Snapshot, StoreError};

/// What commands and the log say about a postponed change.
pub const SUMMARY: &str =
    "the old order still applies, because blocked events postpone the change of ordering or priority";
/// What ends the postponement.
pub const NEXT_STEP: &str = "repair or skip the events that `litepost blocked` lists";

/// The stored lane assignment, if blocked events postpone the change to `configured`. A relay delivers under it meanwhile.
pub fn interim_assignment(
    snapshot: &dyn Snapshot,
    destination: &str,
    configured: &LaneAssignment,
) -> Result<Option<LaneAssignment>, StoreError> {
    let stored = match snapshot.split(destination) {
        Err(StoreError::UnknownDestination { .. }) => return Ok(None),
        stored => stored?,
    };
    let is_reordered = stored.ordering != configured.ordering || stored.priority != configured.priority;
    if !is_reordered || !may_postpone(&stored, configured) || is_lane_change_unfinished(snapshot, destination)? {
        return Ok(None);
    }

    match require_unblocked(snapshot, destination, &stored, configured) {
        Err(error) if is_postponement(&error) => Ok(Some(stored)),
        checked => checked.map(|()| None),
    }
}

/// Whether `error` refuses a change of lanes that a relay postpones. See [`interim_assignment`].
#[must_use]
pub fn is_postponement(error: &StoreError) -> bool {
    matches!(error, StoreError::Refused { way_out: NEXT_STEP, .. })
}

/// A change to `strict` or from `none` asks for an order that the stored assignment would keep breaking.
pub(super) fn may_postpone(from: &LaneAssignment, to: &LaneAssignment) -> bool {
    from.ordering == to.ordering || (from.ordering != Ordering::None && to.ordering != Ordering::Strict)
}
