//! Finds the positions of an event id. A replay or a rescheduled event has the id of an earlier event.

use litepost_core::Seq;

use super::cursors::PendingEventFilter;
use crate::{Snapshot, StoreError};

/// Returns the positions of the stored events with this id that are not cancelled, in order; with a `destination`, only
/// those that it may still deliver. If there is none, returns that of the newest event with the id. Reads the whole
/// log.
pub fn positions_of(snapshot: &dyn Snapshot, id: &str, destination: Option<&str>) -> Result<Vec<Seq>, StoreError> {
    let mut positions = Vec::new();
    let mut newest_seq = None::<Seq>;
    while let Some(seq) = snapshot.position_of(id, newest_seq.unwrap_or_default().next()..=Seq(i64::MAX))? {
        newest_seq = Some(seq);
        let is_cancelled = snapshot.cancelled_at(seq)?.is_some();
        if !is_cancelled && destination.map_or(Ok(true), |name| is_pending(snapshot, name, seq))? {
            positions.push(seq);
        }
    }

    Ok(if positions.is_empty() { newest_seq.into_iter().collect() } else { positions })
}

/// Whether the destination may still deliver the event at `seq`. An event that a replay replaces is not pending.
fn is_pending(snapshot: &dyn Snapshot, destination: &str, seq: Seq) -> Result<bool, StoreError> {
    let Some(event) = snapshot.envelope(seq)? else { return Ok(false) };
    let is_for_destination = event.only_for.as_deref().is_none_or(|addressee| addressee == destination);
    Ok(is_for_destination
        && !snapshot.decisions(destination)?.replayed.contains(&seq)
        && PendingEventFilter::read(snapshot, destination)?.contains(snapshot, &event)?)
}
