//! Predicts what would keep a relay from delivering to a destination.
//!
//! Invariant: it checks what the relay checks when it acquires a lane.

use litepost_core::{LaneAssignment, hint};

use super::gaps::log_needed_after;
use super::lanes::require_unblocked;
use super::pause::find_pause;
use super::postponement::interim_assignment;
use super::{OperationScope, head, refused};
use crate::StoreError;
use crate::lanes::StartPosition;
use crate::snapshot::Snapshot;

/// A prediction of whether and how a relay would deliver to a destination.
#[derive(Debug)]
#[non_exhaustive]
pub struct RoutingForecast {
    /// Why delivery would stop or never start; each has a hint.
    pub obstacles: Vec<StoreError>,
    /// The lane assignment that the relay would deliver under, as a ledger numbers it.
    pub generation: i64,
    /// Whether blocked events postpone a change of `ordering` or `priority`.
    pub is_change_postponed: bool,
}

/// Predicts the obstacles that a relay would meet at a destination that is configured with `assignment` and `start`.
pub fn outlook(
    snapshot: &dyn Snapshot,
    destination: &str,
    assignment: &LaneAssignment,
    start: StartPosition,
) -> Result<RoutingForecast, StoreError> {
    // While blocked events postpone a change of ordering, the stored assignment still applies.
    let interim_assignment = interim_assignment(snapshot, destination, assignment)?;
    let assignment = interim_assignment.as_ref().unwrap_or(assignment);

    let mut obstacles = Vec::new();
    let stored_assignment = match snapshot.split(destination) {
        Err(StoreError::UnknownDestination { .. }) => None,
        result => Some(result?),
    };

    // The generation numbers the lane assignments. A new or changed assignment gets the next number.
    let former_assignments = snapshot.former_splits(destination)?;
    let mut generation = former_assignments.last().map_or(0, |assignment| assignment.generation + 1);

    if let Some(stored_assignment) = &stored_assignment {
        let head = head(snapshot)?;
        let mut max_acked = head;
        for lane in 0..stored_assignment.lanes {
            let (lane_state, cursor_row) = match snapshot.load_unscheduled(destination, lane) {
                // The relay creates it again.
                Err(StoreError::UnknownLane { .. }) => continue,
                result => result?,
            };
            max_acked = max_acked.max(lane_state.acked);
            generation = cursor_row.generation + i64::from(stored_assignment != assignment);
        }

        if max_acked > head {
            obstacles.push(refused(
                format!(
                    "{destination} has settled event {max_acked}, but the log ends at {head}: the database was restored"
                ),
                hint!("put the original database back, or run `litepost adopt` or `litepost fast-forward`"),
            ));
        }
        if stored_assignment.ordering != assignment.ordering || stored_assignment.priority != assignment.priority {
            obstacles.extend(require_unblocked(snapshot, destination, stored_assignment, assignment).err());
        }
    }

    let is_registered = stored_assignment.is_some();
    if is_registered || matches!(start, StartPosition::Earliest) {
        let operator_decisions = snapshot.decisions(destination)?;
        let mut gaps = snapshot.gaps(log_needed_after(snapshot, destination)?)?;
        // A gap that begins at position 1 is the pruned part of the log, and a new destination starts after it.
        gaps.retain(|&(first, last)| (is_registered || first.0 > 1) && !operator_decisions.accepts(first, last));
        if let Some((gap_start, gap_end)) = gaps.first() {
            obstacles.push(refused(
                format!("{destination} stops at a gap in the log: events {gap_start} to {gap_end} are missing"),
                hint!("restore the events, or accept their loss with `litepost skip {destination} --hole`"),
            ));
        }
    }

    if find_pause(snapshot, destination, &OperationScope::Destination)?.is_some() {
        obstacles.push(refused(format!("{destination} is paused"), hint!("run `litepost resume {destination}`")));
    }
    Ok(RoutingForecast { obstacles, generation, is_change_postponed: interim_assignment.is_some() })
}
