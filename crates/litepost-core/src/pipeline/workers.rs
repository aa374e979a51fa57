//! Continuous dispatch, for destinations that answer per event.
//!
//! The lane has one slot with several workers. Each delivery is one event, and any free worker takes the oldest event
//! whose group has nothing in flight; `queue.rs` holds the others back.

use super::Pipeline;
use super::slots::SentBatch;
use super::types::{BlockedGroup, BlockedState, Delivery, DeliveryOrder};
use crate::{ClockReading, Millis, Seq};

/// A group whose calls take this long may be moved out of the window.
const SLOW_CALL_MS: i64 = 100;

impl Pipeline {
    /// Sends single events, up to `workers` at once. The destination may defer any of them. Call it before the first poll.
    #[doc(hidden)]
    pub fn dispatch_per_event(&mut self, workers: usize) {
        self.workers = Some(workers.max(1));
        // Calls are independent: retries need not alternate with new events, and a probe need not wait for a hung one.
        self.retries_in_turns = false;
        self.may_defer_all = true;
        self.breaker.overlaps_probes = true;
        self.reset_slots();
    }

    /// Never lets the cursor pass the backlog of a slow group, so that it counts towards `max_pending`.
    #[doc(hidden)]
    pub fn keep_backlogs_in_window(&mut self) {
        self.keeps_backlogs = true;
    }

    /// Whether a blocked group may hold only its next event in memory, so that the rest of the window is left to the
    /// other groups.
    pub(super) fn limits_blocked_groups_to_one_event(&self) -> bool {
        self.workers.is_some() && self.window >= self.config.window_bytes / 2
    }

    /// The attempt number of a delivery's first event, starting at 1.
    #[doc(hidden)]
    #[must_use]
    pub fn attempt_of(&self, delivery: &Delivery) -> u32 {
        let is_from_blocked_group = delivery.order == DeliveryOrder::OutOfOrder;
        let blocked_event = delivery.events.first().filter(|_| is_from_blocked_group);
        let blocked_entry = blocked_event.and_then(|event| self.blocked.get(&self.group_of(event)));

        let failed_attempts = blocked_entry.map_or(0, |entry| entry.row.attempts);
        failed_attempts.saturating_add(1)
    }

    /// The events of a delivery that have failed before, each with the number of this attempt.
    #[doc(hidden)]
    #[must_use]
    pub fn retries_in(&self, delivery: &Delivery) -> Vec<(Seq, u32)> {
        let is_from_blocked_groups = delivery.order == DeliveryOrder::OutOfOrder;
        let blocked_events = delivery.events.iter().filter(|_| is_from_blocked_groups);

        blocked_events
            .filter_map(|event| {
                let failed_attempts = self.blocked.get(&self.group_of(event))?.row.attempts;
                (failed_attempts > 0).then_some((event.seq, failed_attempts.saturating_add(1)))
            })
            .collect()
    }

    /// The events of a delivery whose outcomes are not known yet.
    #[doc(hidden)]
    #[must_use]
    pub fn in_flight_events(&self, id: super::DeliveryId) -> &[crate::EventRef] {
        let mut deliveries = self.slots.iter().flat_map(|slot| &slot.in_flight);
        deliveries.find(|delivery| delivery.id == id).map_or(&[], |delivery| &delivery.events)
    }

    /// The calls in flight whose groups have a backlog (followers that wait for the call), with their indices. Empty
    /// unless such backlogs keep a worker idle by pausing reads, and may be moved out of the buffer.
    fn backlogged_calls(&self) -> impl Iterator<Item = (usize, &SentBatch)> {
        // All workers share one slot.
        let slot = &self.slots[0];
        let is_buffer_full = self.window >= self.config.window_bytes;
        let has_too_many_settled_ranges = self.acked_above.as_slice().len() > self.config.ranges_max;
        let is_reading_paused = is_buffer_full || has_too_many_settled_ranges;
        let may_move_backlogs = self.workers.is_some() && !self.keeps_backlogs;
        let has_idle_worker = !slot.is_full() && slot.queue.is_empty();

        let calls = if may_move_backlogs && is_reading_paused && has_idle_worker { &slot.in_flight[..] } else { &[] };
        calls.iter().enumerate().filter(|(_, call)| {
            call.order == DeliveryOrder::InOrder && slot.queue.has_followers(self.grouping.hash(&call.events[0]))
        })
    }

    /// When the next of the [`Pipeline::backlogged_calls`] becomes slow.
    pub(super) fn next_slow_call_at(&self, now: Millis) -> Option<Millis> {
        self.backlogged_calls().map(|(_, call)| call.sent_at.plus(SLOW_CALL_MS)).filter(|slow_at| *slow_at > now).min()
    }

    /// Records the group of each slow, backlogged call as blocked, so that its backlog takes one stored row and no room
    /// in the window of buffered events. The call continues as the blocked group's first event.
    pub(super) fn move_slow_groups_out_of_window(&mut self, now: ClockReading) {
        let slow_calls = self.backlogged_calls().filter(|(_, call)| now.mono.since(call.sent_at) >= SLOW_CALL_MS);
        let call_indices: Vec<_> = slow_calls.map(|(index, _)| index).collect();

        for call_index in call_indices {
            // All workers share one slot, and each call has one event.
            let event = self.slots[0].in_flight[call_index].events[0].clone();
            let group = self.group_of(&event);
            let group_hash = self.grouping.hash(&event);
            // Blocked events are sent from the `due` queue. The reservation makes them wait there for this call.
            if self.blocked.get(&group).is_some() || !self.slots[0].due.try_reserve_group(group_hash) {
                continue;
            }

            // Nothing has failed, so the group starts as `Releasing`: its events are sent in order, without backoff.
            let row = BlockedGroup {
                first: event.seq,
                waiting: 1,
                state: BlockedState::Releasing,
                attempts: 0,
                error_code: None,
                error: None,
                blocked_at: now.wall,
                next_attempt: now.wall,
            };
            let max_delay_ms = self.config.retry.longest_ms();
            self.blocked.add(&group, row, Some(event.seq), now, max_delay_ms);

            // The event stays in flight (`travelling`), so the window gets back the bytes that `leave_queue` subtracts.
            self.blocked.update(&group, now, max_delay_ms, |entry| entry.travelling = 1);
            self.slots[0].in_flight[call_index].order = DeliveryOrder::OutOfOrder;
            self.leave_queue(&event);
            self.window += event.weight();
            self.mark_passed(event.seq);

            // The queued backlog joins the blocked group (its "line").
            self.move_to_blocked_line(/* slot */ 0, group_hash, now);
            self.slots[0].queue.advance_group(group_hash);

            self.save_line(&group, now.mono);
            self.unsaved.require_durable();
        }
    }
}
