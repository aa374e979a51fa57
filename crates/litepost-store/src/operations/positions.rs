//! Finds the positions of an event id. A replay or a rescheduled event has the id of an earlier event.

use litepost_core::Seq;

use super::cursors::PendingEventFilter;
use crate::{Snapshot, StoreError};

/// The stored events with this id that are not cancelled, in order; with `pending_at`, only those that this destination may still
/// deliver. If there is none, the newest event with the id. Reads the whole log.
pub fn positions_of(snapshot: &dyn Snapshot, id: &str, pending_at: Option<&str>) -> Result<Vec<Seq>, StoreError> {
    let (mut found, mut newest) = (Vec::new(), None::<Seq>);
    while let Some(seq) = snapshot.position_of(id, newest.unwrap_or_default().next()..=Seq(i64::MAX))? {
        newest = Some(seq);
        if snapshot.cancelled_at(seq)?.is_none()
            && pending_at.map_or(Ok(true), |name| is_pending(snapshot, name, seq))?
        {
            found.push(seq);
        }
    }
    Ok(if found.is_empty() { newest.into_iter().collect() } else { found })
}

fn is_pending(snapshot: &dyn Snapshot, destination: &str, seq: Seq) -> Result<bool, StoreError> {
    let Some(event) = snapshot.envelope(seq)? else { return Ok(false) };
    Ok(event.only_for.as_deref().is_none_or(|only| only == destination)
        && !snapshot.decisions(destination)?.replayed.contains(&seq)
        && PendingEventFilter::read(snapshot, destination)?.contains(snapshot, &event)?)
}
