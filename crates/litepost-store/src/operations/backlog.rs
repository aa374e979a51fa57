//! Decides whether a destination is drained.

use litepost_core::pipeline::BlockedState;
use litepost_core::{Millis, Seq};
use serde::Serialize;

use super::{DeliveryProgress, progress};
use crate::admin::KeyFilter;
use crate::browse::{WaitReason, WaitingListPosition};
use crate::lanes::DestinationFilter;
use crate::routing::FilterChange;
use crate::{Snapshot, StoreError};

/// What a destination has yet to deliver up to a position.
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

/// The destination's events up to `until` that are due by `due_by`. `configured` may have its filter.
pub fn backlog(
    snapshot: &dyn Snapshot,
    destination: &str,
    (until, due_by): (Seq, Millis),
    configured: &[DestinationFilter],
) -> Result<DestinationBacklog, StoreError> {
    let held = KeyFilter { last: Some(until), ..KeyFilter::of(destination) }.in_state(BlockedState::Held);
    let (progress, held) = (progress(snapshot, destination, until)?, snapshot.key_totals(&held)?.events);
    let has_due = progress.waiting > held && {
        let next =
            snapshot.blocked_after(WaitReason::Scheduled, Some(destination), &WaitingListPosition::default(), 1)?;
        next.iter().any(|event| event.next_attempt <= due_by)
    };
    let configured = configured.iter().find(|routing| routing.destination == destination);
    let is_changing = snapshot.filter_change(destination, configured)? == Some(FilterChange::MayGain);
    Ok(DestinationBacklog { progress, held, has_due, is_changing })
}
