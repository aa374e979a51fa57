//! Continuous dispatch, for destinations that answer per event.
//!
//! The lane has one slot with several workers. Each delivery is one event, and any free worker takes the oldest event whose line has
//! nothing in flight; `queue.rs` holds the others back.

use super::Pipeline;
use super::slots::SentBatch;
use super::types::{BlockedGroup, BlockedState, Delivery, DeliveryOrder};
use crate::{ClockReading, Millis, Seq};

/// A line whose calls take this long may be moved out of the window.
const SLOW_CALL_MS: i64 = 100;

impl Pipeline {
    /// Sends single events, up to `workers` at once. The destination may defer any of them. Call it before the first poll.
    #[doc(hidden)]
    pub fn dispatch_per_event(&mut self, workers: usize) {
        self.workers = Some(workers.max(1));
        self.retries_in_turns = false;
        (self.may_defer_all, self.breaker.overlaps_probes) = (true, true);
        self.reset_slots();
    }

    /// Never lets the cursor pass the backlog of a slow line, so that it counts towards `max_pending`.
    #[doc(hidden)]
    pub fn keep_backlogs_in_window(&mut self) {
        self.keeps_backlogs = true;
    }

    /// Whether a blocked line may hold only its next event in memory, so that the rest of the window is left to the other lines.
    pub(super) fn rations_blocked_lines(&self) -> bool {
        self.workers.is_some() && self.window >= self.config.window_bytes / 2
    }

    /// The number of the attempt that a delivery is for its first event, from 1.
    #[doc(hidden)]
    #[must_use]
    pub fn attempt_of(&self, delivery: &Delivery) -> u32 {
        let retried = delivery.events.first().filter(|_| delivery.order == DeliveryOrder::OutOfOrder);
        let entry = retried.and_then(|event| self.blocked.get(&self.line_of(event)));
        entry.map_or(0, |entry| entry.row.attempts).saturating_add(1)
    }

    /// The events of a delivery that have failed before, each with the number of this attempt.
    #[doc(hidden)]
    #[must_use]
    pub fn retries_in(&self, delivery: &Delivery) -> Vec<(Seq, u32)> {
        let retried = delivery.events.iter().filter(|_| delivery.order == DeliveryOrder::OutOfOrder);
        let rows = retried.filter_map(|event| Some((event.seq, &self.blocked.get(&self.line_of(event))?.row)));
        rows.filter(|(_, row)| row.attempts > 0).map(|(seq, row)| (seq, row.attempts.saturating_add(1))).collect()
    }

    /// The events of a delivery whose outcomes are not known yet.
    #[doc(hidden)]
    #[must_use]
    pub fn in_flight_events(&self, id: super::DeliveryId) -> &[crate::EventRef] {
        let mut all = self.slots.iter().flat_map(|slot| &slot.in_flight);
        all.find(|delivery| delivery.id == id).map_or(&[], |delivery| &delivery.events)
    }

    /// The calls whose lines have a backlog, if a worker is idle because such backlogs keep the lane from reading.
    fn clogging(&self) -> impl Iterator<Item = (usize, &SentBatch)> {
        let slot = &self.slots[0];
        let is_clogged =
            self.window >= self.config.window_bytes || self.acked_above.as_slice().len() > self.config.ranges_max;
        let is_starved =
            self.workers.is_some() && !self.keeps_backlogs && is_clogged && !slot.is_full() && slot.queue.is_empty();
        let calls = if is_starved { &slot.in_flight[..] } else { &[] };
        calls.iter().enumerate().filter(|(_, call)| {
            call.order == DeliveryOrder::InOrder && slot.queue.has_followers(self.grouping.hash(&call.events[0]))
        })
    }

    /// When the next such call becomes slow.
    pub(super) fn next_slow_call(&self, now: Millis) -> Option<Millis> {
        self.clogging().map(|(_, call)| call.sent_at.plus(SLOW_CALL_MS)).filter(|at| *at > now).min()
    }

    /// Records the line of each such call that is slow as a blocked line, which takes one row and no room in the window. The call
    /// goes on as the line's first event.
    pub(super) fn move_slow_lines_out_of_window(&mut self, now: ClockReading) {
        let slow = self.clogging().filter(|(_, call)| now.mono.since(call.sent_at) >= SLOW_CALL_MS);
        for at in slow.map(|(at, _)| at).collect::<Vec<_>>() {
            let event = self.slots[0].in_flight[at].events[0].clone();
            let (line, hash) = (self.line_of(&event), self.grouping.hash(&event));
            if self.blocked.get(&line).is_some() || !self.slots[0].due.occupy(hash) {
                continue;
            }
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
            let longest = self.config.retry.longest_ms();
            self.blocked.add(&line, row, Some(event.seq), now, longest);
            self.blocked.update(&line, now, longest, |entry| entry.travelling = 1);
            self.slots[0].in_flight[at].order = DeliveryOrder::OutOfOrder;
            self.leave_queue(&event);
            self.window += event.weight();
            self.pass(event.seq);
            self.move_to_blocked_line(0, hash, now);
            self.slots[0].queue.advance(hash);
            self.save_line(&line, now.mono);
            self.unsaved.require_durable();
        }
    }
}
