//! Settles scheduled events that were cancelled.
//!
//! Invariant: the driver reports a cancellation at the latest with the event's fetch, so a cancelled event is never in flight.

use super::Pipeline;
use crate::{ClockReading, OrderingGroup, Seq};

impl Pipeline {
    /// Settles these cancelled events without delivering them, and counts them as unrouted. Those that are not waiting in this
    /// lane, or are being fetched, are ignored. Call it directly after [`Pipeline::fetched`], and optionally at any earlier time.
    #[doc(hidden)]
    pub fn cancelled(&mut self, seqs: &[Seq], now: ClockReading) {
        for &seq in seqs {
            let is_in_memory = self.blocked.get(&OrderingGroup::event(seq)).is_some();
            if is_in_memory {
                self.settle_unsent(seq, now);
            } else {
                // An event that is due much later has only a row in the store.
                self.distant.note_cancelled(seq);
            }
        }
    }

    /// Settles a scheduled event and counts it as unrouted, unless it is being fetched or sent.
    pub(super) fn settle_unsent(&mut self, seq: Seq, now: ClockReading) {
        // Each scheduled event waits in a blocked group of its own.
        let group = OrderingGroup::event(seq);
        let has_fetch_started = self.blocked.get(&group).is_some_and(|entry| entry.travelling > 0);
        let is_waiting = self.is_front(&group, seq);
        if !is_waiting {
            return;
        }
        // Once its fetch has started, the event can be withdrawn only while it is queued for a connection.
        if has_fetch_started && !self.remove_fetched_event(seq) {
            return;
        }

        // The event may have been suspected of causing an outage.
        self.suspects.forget(group.hash());
        self.count(now, |counters| counters.unrouted += 1);

        // The first call removes the event from its blocked group, and the second releases the empty group.
        self.leave_line(&group, seq, now);
        self.back_in_line(&group, now);
    }

    /// Removes an event that was fetched and not sent, and frees its bytes in the window of buffered events. Returns
    /// false if there is none.
    fn remove_fetched_event(&mut self, seq: Seq) -> bool {
        let removed_event = self.slots.iter_mut().find_map(|slot| {
            let event = slot.due.take(seq)?;
            // The queue holds back the group's later events until this call.
            slot.due.advance_group(self.grouping.hash(&event));
            Some(event)
        });

        let freed_bytes = removed_event.as_ref().map_or(0, |event| event.weight());
        self.window = self.window.saturating_sub(freed_bytes);
        removed_event.is_some()
    }
}
