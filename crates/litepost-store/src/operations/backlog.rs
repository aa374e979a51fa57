//! Decides whether a destination is drained.

use litepost_core::pipeline::BlockedState;
use litepost_core::{Millis, Seq};
use serde::Serialize;

use super::{DeliveryProgress, progress};
use crate::admin::KeyFilter;
use crate::browse::{WaitReason, WaitingList, WaitingListPosition};
use crate::lanes::DestinationFilter;
use crate::routing::FilterChange;
use crate::{Snapshot, StoreError};

/// The events that a destination has yet to deliver up to a position.
#[derive(Clone, Copy, Debug, Serialize)]
#[non_exhaustive]
pub struct DestinationBacklog {
    /// Its cursors and blocked keys.
    #[serde(flatten)]
    pub progress: DeliveryProgress,
    /// The events that are paused or held, and so need an operator.
    pub held: i64,
    /// Whether a scheduled event is due.
    pub has_due: bool,
    /// Whether a change of its topics or tables may still queue older events.
    pub is_changing: bool,
}

impl DestinationBacklog {
    /// Whether everything is settled that is due and needs no operator.
    #[must_use]
    pub fn is_done(&self) -> bool {
        self.progress.is_done() && !self.has_due && !self.is_changing
    }
}

/// Summarises the destination's pending events up to `until` that are due by `due_by`. If `configured_filters` has its
/// filter, a change of filter is noticed even before a relay has begun it.
pub fn backlog(
    snapshot: &dyn Snapshot,
    destination: &str,
    (until, due_by): (Seq, Millis),
    configured_filters: &[DestinationFilter],
) -> Result<DestinationBacklog, StoreError> {
    let held_keys_in_range = KeyFilter { last: Some(until), ..KeyFilter::of(destination) }.in_state(BlockedState::Held);
    let progress = progress(snapshot, destination, until)?;
    let held_count = snapshot.key_totals(&held_keys_in_range)?.events;

    // `waiting` counts both held and scheduled events.
    let has_scheduled_events = progress.waiting > held_count;
    let has_due = has_scheduled_events && {
        // The list is ordered by due time, so its first event decides.
        let list_start = WaitingListPosition::default();
        let next_scheduled_event = snapshot.blocked_after(
            WaitingList::new(WaitReason::Scheduled, Some(destination)),
            &list_start,
            /* limit */ 1,
        )?;
        next_scheduled_event.iter().any(|event| event.next_attempt <= due_by)
    };

    // A change of the filter may still queue older events.
    let configured_filter = configured_filters.iter().find(|filter| filter.destination == destination);
    let is_changing = snapshot.filter_change(destination, configured_filter)? == Some(FilterChange::MayGain);
    Ok(DestinationBacklog { progress, held: held_count, has_due, is_changing })
}
