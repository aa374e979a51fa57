//! What in an outbox file would keep a relay from delivering to one destination.
//!
//! Called by `litepost check --connect`. Invariant: it only reads, in one snapshot, and asks what the relay asks when it
//! takes a lane.

use rusqlite::Connection;

use super::{pauses, refused};
use crate::error::{Doing as _, StoreError};
use crate::lanes::{self, Split, Start};
use crate::log::newest;

/// What a relay would find for a destination.
#[derive(Debug)]
#[non_exhaustive]
pub struct Outlook {
    /// Why delivery would stop or never start; each has a hint.
    pub obstacles: Vec<StoreError>,
    /// The lane assignment that the relay would deliver under, as a ledger numbers it.
    pub generation: i64,
}

/// Predicts what happens to a destination that is configured with `split` and `start`.
pub fn outlook(connection: &Connection, destination: &str, split: &Split, start: Start) -> Result<Outlook, StoreError> {
    let snapshot = connection.unchecked_transaction().doing("checking a destination")?;
    let mut obstacles = Vec::new();
    let known = match lanes::split(&snapshot, destination) {
        Err(StoreError::UnknownDestination { .. }) => None,
        found => Some(found?),
    };
    let mut generation = lanes::former(&snapshot, destination)?.last().map_or(0, |former| former.generation + 1);
    if let Some(known) = &known {
        let head = newest(&snapshot)?;
        let mut acked = head;
        for lane in 0..known.lanes {
            let (state, row) = match lanes::load(&snapshot, destination, lane) {
                // The relay creates it again.
                Err(StoreError::UnknownLane { .. }) => continue,
                loaded => loaded?,
            };
            acked = acked.max(state.acked);
            generation = row.generation + i64::from(known != split);
        }
        if acked > head {
            obstacles.push(refused(
                format!("{destination} has settled event {acked}, but the log ends at {head}: the file was restored"),
                "put the original database back, or run `litepost adopt` or `litepost fast-forward`",
            ));
        }
        if known.ordering != split.ordering || known.priority != split.priority {
            obstacles.extend(super::lanes::no_line_waits(&snapshot, destination).err());
        }
    }
    if known.is_some() || matches!(start, Start::Earliest) {
        let decisions = lanes::decisions(&snapshot, destination)?;
        let mut gaps = super::skip::holes(&snapshot, destination)?;
        // A new destination starts after the events that were pruned.
        gaps.retain(|&(first, last)| (known.is_some() || first.0 > 1) && !decisions.accepts(first, last));
        obstacles.extend(gaps.first().map(|(first, last)| {
            refused(
                format!("{destination} stops at a gap in the log: events {first} to {last} are missing"),
                "restore the events, or accept their loss with `litepost skip DESTINATION --hole`",
            )
        }));
    }
    if pauses(&snapshot)?.iter().any(|pause| pause.destination == destination && pause.kind == "destination") {
        obstacles.push(refused(format!("{destination} is paused"), "run `litepost resume DESTINATION`"));
    }
    Ok(Outlook { obstacles, generation })
}
