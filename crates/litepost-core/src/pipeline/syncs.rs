//! Decides what waits until a decision to block, dead-letter or release is on disk.
//!
//! A crash undoes such a decision, together with everything after it. The order of a group survives that if none of its later events
//! was sent meanwhile. A watermark would pass the decision with any event, so there the whole lane waits. So does a lane that sends
//! batches, which share one sync anyway. Between single calls only the group waits, and many decisions share a sync.

use std::collections::HashSet;

use super::Pipeline;
use super::types::DeliveryOrder;
use crate::{ClockReading, EventRef, Millis};

/// How long a decision waits for others to share its sync, while every worker has something to do.
const SHARED_SYNC_DELAY_MS: i64 = 50;

/// What waits for the sync of one settlement.
#[derive(Debug, Default)]
pub(super) struct SyncWait {
    holds_lane: bool,
    group_hashes: HashSet<u64>,
    /// When the first of those groups began to wait.
    since: Option<Millis>,
}

impl SyncWait {
    pub(super) fn is_needed(&self) -> bool {
        self.holds_lane || self.since.is_some()
    }

    pub(super) fn hold_lane(&mut self) {
        self.holds_lane = true;
    }

    /// When the settlement must begin, for the sake of the waiting groups.
    pub(super) fn latest_start(&self) -> Option<Millis> {
        self.since.map(|since| since.plus(SHARED_SYNC_DELAY_MS))
    }
}

impl Pipeline {
    /// Whether a decision to block, dead-letter or release is not on disk yet.
    #[must_use]
    pub fn has_unsaved_decision(&self) -> bool {
        self.sync_waits().any(SyncWait::is_needed)
    }

    /// Holds a group until the decision that was just made about it is on disk.
    pub(super) fn require_sync(&mut self, group_hash: u64, now: ClockReading) {
        let sync_wait = self.unsaved.sync_wait_mut();
        // Under a rate limit, events that pass the waiting groups would only be refused too.
        if self.workers.is_none() || self.config.watermark || self.throttle.is_recent() {
            return sync_wait.hold_lane();
        }
        sync_wait.group_hashes.insert(group_hash);
        sync_wait.since.get_or_insert(now.mono);
    }

    /// Whether the unsaved decisions must be saved at once, because they keep a connection idle.
    pub(super) fn is_sync_urgent(&self) -> bool {
        let sync_wait = self.unsaved.sync_wait();
        let has_idle_worker = || !self.slots[0].is_full() && self.find_unaffected_event().is_none();
        sync_wait.holds_lane || (sync_wait.is_needed() && has_idle_worker())
    }

    /// Takes the next event whose group waits for no sync, if it may be sent.
    pub(super) fn take_unaffected_event(&mut self, now: ClockReading) -> Option<(DeliveryOrder, EventRef)> {
        let (order, offset) = self.find_unaffected_event()?;
        let event = &self.slots[0].events(order)[offset];
        if self.reason_not_to_send(event, order, now).is_some() || !self.congestion.admits(event) {
            return None;
        }

        self.slots[0].take_turn(order);
        Some((order, self.slots[0].events_mut(order).remove(offset)?))
    }

    /// The queue and the offset of that event. All workers share one slot, whose queues offer one event of each group.
    fn find_unaffected_event(&self) -> Option<(DeliveryOrder, usize)> {
        use DeliveryOrder::{InOrder, OutOfOrder};

        // The search for the cause of an outage chooses its own events.
        if !self.may_call() || self.suspects.is_searching() || self.sync_waits().any(|wait| wait.holds_lane) {
            return None;
        }

        let slot = &self.slots[0];
        let orders = if slot.next_order()? == InOrder { [InOrder, OutOfOrder] } else { [OutOfOrder, InOrder] };
        orders.into_iter().find_map(|order| {
            let (offset, _) = slot.events(order).with_offsets().find(|(_, event)| {
                let group_hash = self.grouping.hash(event);
                !self.sync_waits().any(|wait| wait.group_hashes.contains(&group_hash))
            })?;
            Some((order, offset))
        })
    }

    fn sync_waits(&self) -> impl Iterator<Item = &SyncWait> {
        std::iter::once(self.unsaved.sync_wait()).chain(self.saving.iter().map(|saving| &saving.sync_wait))
    }
}
