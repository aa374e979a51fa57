//! Questions about cursors that several operations ask.

use litepost_core::pipeline::BlockedState;
use litepost_core::{Event, LaneAssignment, OrderingGroup, Seq, SeqRanges};

use super::{DeliveryProgress, OperationScope};
use crate::StoreError;
use crate::admin::{BlockedGroupInLane, KeyFilter};
use crate::snapshot::{Cursor, Snapshot};

/// The registered destinations, sorted.
pub fn destinations(state: &dyn Snapshot) -> Result<Vec<String>, StoreError> {
    let mut names: Vec<String> = state.cursors()?.into_iter().map(|lane| lane.destination).collect();
    names.dedup();
    Ok(names)
}

/// The newest position; [`Seq::ZERO`] if the log is empty.
pub fn head(state: &dyn Snapshot) -> Result<Seq, StoreError> {
    Ok(state.bounds()?.map_or(Seq::ZERO, |(_, newest)| newest))
}

/// How close a destination is to `until`.
pub fn progress(state: &dyn Snapshot, destination: &str, until: Seq) -> Result<DeliveryProgress, StoreError> {
    let Some(acked) = of(state, Some(destination))?.iter().map(|lane| lane.acked).min() else {
        return Err(StoreError::UnknownDestination { destination: destination.into() });
    };
    let keys = KeyFilter { last: Some(until), ..KeyFilter::of(destination) };
    let events = |wanted| state.key_totals(&keys.in_state(wanted)).map(|totals| totals.events);
    Ok(DeliveryProgress {
        until,
        acked,
        retrying: events(BlockedState::Backoff)? + events(BlockedState::Releasing)?,
        waiting: events(BlockedState::Held)? + events(BlockedState::Scheduled)?,
    })
}

/// The lanes of one destination, or of all.
pub(super) fn of(state: &dyn Snapshot, destination: Option<&str>) -> Result<Vec<Cursor>, StoreError> {
    let mut lanes = state.cursors()?;
    lanes.retain(|lane| destination.is_none_or(|name| lane.destination == name));
    Ok(lanes)
}

/// As [`of`], but fails if the settled ranges of a lane are unreadable.
pub(super) fn readable(state: &dyn Snapshot, destination: Option<&str>) -> Result<Vec<Cursor>, StoreError> {
    let lanes = of(state, destination)?;
    if lanes.iter().any(|lane| lane.acked_above.is_none()) {
        return Err(StoreError::BadState { table: "litepost_cursor", column: "acked_above" });
    }
    Ok(lanes)
}

/// One lane, whose settled ranges are readable.
pub(super) fn lane(state: &dyn Snapshot, destination: &str, lane: u32) -> Result<Cursor, StoreError> {
    let found = readable(state, Some(destination))?.into_iter().find(|cursor| cursor.lane == lane);
    found.ok_or_else(|| StoreError::UnknownLane { destination: destination.into(), lane })
}

/// Whether the lane has read the event at `seq`, and settled or blocked it.
pub(super) fn has_passed(lane: &Cursor, seq: Seq) -> bool {
    seq <= lane.acked || lane.acked_above.as_ref().is_some_and(|above| above.contains(seq))
}

/// The number of positions that the lane has passed, counted from the first of the log.
pub(super) fn passed(lane: &Cursor) -> i64 {
    lane.acked.0 + lane.acked_above.as_ref().map_or(0, SeqRanges::count)
}

/// The position up to which a destination has settled every event.
pub(super) fn settled_up_to(state: &dyn Snapshot, destination: &str) -> Result<Seq, StoreError> {
    let blocked = state.key_totals(&KeyFilter::of(destination))?.first.map(Seq::prev);
    Ok(of(state, Some(destination))?.iter().map(|lane| lane.acked).chain(blocked).min().unwrap_or(Seq::ZERO))
}

/// Visits the events of the log after `after` and up to `last`, leaving out those that are set aside.
pub(super) fn each_logged(
    state: &dyn Snapshot,
    after: Seq,
    last: Seq,
    visit: &mut dyn FnMut(Event),
) -> Result<(), StoreError> {
    match state.bounds()? {
        Some((oldest, _)) => state.each_envelope(after.max(oldest.prev()), last, visit),
        None => Ok(()),
    }
}

/// Visits the events in `after + 1..=last` that a destination takes and has not settled, without their ids and payloads. `visit` may use
/// the store.
pub fn each_pending(
    state: &dyn Snapshot,
    destination: &str,
    (mut after, last): (Seq, Seq),
    visit: &mut dyn FnMut(Event) -> Result<(), StoreError>,
) -> Result<(), StoreError> {
    const PAGE: u32 = 5_000;
    let (pending, routing) = (PendingEventFilter::read(state, destination)?, state.routing(destination, 0)?);
    loop {
        let page = state.positions(destination, &OperationScope::Destination, after, last, PAGE)?;
        let Some(&end) = page.last() else { return Ok(()) };
        for seq in page {
            if let Some(event) = state.envelope(seq)?
                && routing.as_ref().is_none_or(|routing| routing.takes(&event))
                && pending.contains(state, &event)?
            {
                visit(event)?;
            }
        }
        after = end;
    }
}

/// Decides which events a destination may still deliver.
pub(super) struct PendingEventFilter<'a> {
    destination: &'a str,
    lanes: Vec<Cursor>,
    split: LaneAssignment,
    settled_in_keys: Vec<Seq>,
}

impl<'a> PendingEventFilter<'a> {
    pub(super) fn read(state: &dyn Snapshot, destination: &'a str) -> Result<Self, StoreError> {
        Ok(Self {
            destination,
            lanes: readable(state, Some(destination))?,
            split: state.split(destination)?,
            settled_in_keys: state.stored().settled_in_lines(destination)?,
        })
    }

    /// Whether the event's lane has not read it, or it waits in a blocked key.
    pub(super) fn contains(&self, state: &dyn Snapshot, event: &Event) -> Result<bool, StoreError> {
        let index = self.split.lane_of(event);
        let lane = self.lanes.binary_search_by_key(&index, |lane| lane.lane);
        if lane.is_ok_and(|at| !has_passed(&self.lanes[at], event.seq)) {
            return Ok(true);
        }
        Ok(self.settled_in_keys.binary_search(&event.seq).is_err() && self.blocked_key(state, event)?.is_some())
    }

    /// The blocked key that the event waits in: its own, or else that of its ordering group.
    pub(super) fn blocked_key(
        &self,
        state: &dyn Snapshot,
        event: &Event,
    ) -> Result<Option<BlockedGroupInLane>, StoreError> {
        let keys =
            KeyFilter { last: Some(event.seq), ..KeyFilter::of(self.destination) }.in_lane(self.split.lane_of(event));
        match state.keys(&keys.in_line(&OrderingGroup::event(event.seq)), 1)?.pop() {
            None => Ok(state.keys(&keys.in_line(&OrderingGroup::of(event, self.split.ordering)), 1)?.pop()),
            own => Ok(own),
        }
    }
}
