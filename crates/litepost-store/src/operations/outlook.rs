//! Predicts what would keep a relay from delivering to a destination.
//!
//! Invariant: it checks what the relay checks when it acquires a lane.

use litepost_core::LaneAssignment;

use super::gaps::log_needed_after;
use super::lanes::require_unblocked;
use super::pause::find_pause;
use super::postponement::interim_assignment;
use super::{OperationScope, head, refused};
use crate::StoreError;
use crate::lanes::StartPosition;
use crate::remedy::Remedy;
use crate::snapshot::Snapshot;

/// What a relay would find for a destination.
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

/// Predicts what happens to a destination that is configured with `split` and `start`.
pub fn outlook(
    snapshot: &dyn Snapshot,
    destination: &str,
    split: &LaneAssignment,
    start: StartPosition,
) -> Result<RoutingForecast, StoreError> {
    let interim = interim_assignment(snapshot, destination, split)?;
    let split = interim.as_ref().unwrap_or(split);

    let mut obstacles = Vec::new();
    let known = match snapshot.split(destination) {
        Err(StoreError::UnknownDestination { .. }) => None,
        found => Some(found?),
    };
    let mut generation = snapshot.former_splits(destination)?.last().map_or(0, |former| former.generation + 1);
    if let Some(known) = &known {
        let head = head(snapshot)?;
        let mut acked = head;
        for lane in 0..known.lanes {
            let (state, row) = match snapshot.load(destination, lane) {
                // The relay creates it again.
                Err(StoreError::UnknownLane { .. }) => continue,
                loaded => loaded?,
            };
            acked = acked.max(state.acked);
            generation = row.generation + i64::from(known != split);
        }
        if acked > head {
            obstacles.push(refused(
                format!(
                    "{destination} has settled event {acked}, but the log ends at {head}: the database was restored"
                ),
                "put the original database back, or run `litepost adopt` or `litepost fast-forward`",
            ));
        }
        if known.ordering != split.ordering || known.priority != split.priority {
            obstacles.extend(require_unblocked(snapshot, destination, known, split).err());
        }
    }
    if known.is_some() || matches!(start, StartPosition::Earliest) {
        let decisions = snapshot.decisions(destination)?;
        let mut gaps = snapshot.gaps(log_needed_after(snapshot, destination)?)?;
        // A new destination starts after the events that were pruned.
        gaps.retain(|&(first, last)| (known.is_some() || first.0 > 1) && !decisions.accepts(first, last));
        obstacles.extend(gaps.first().map(|(first, last)| {
            refused(
                format!("{destination} stops at a gap in the log: events {first} to {last} are missing"),
                Remedy::AcceptGap.hint(),
            )
        }));
    }
    if find_pause(snapshot, destination, &OperationScope::Destination)?.is_some() {
        obstacles.push(refused(format!("{destination} is paused"), Remedy::Resume.hint()));
    }
    Ok(RoutingForecast { obstacles, generation, is_change_postponed: interim.is_some() })
}
