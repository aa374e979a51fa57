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
            if self.blocked.get(&OrderingGroup::event(seq)).is_some() {
                self.settle_unsent(seq, now);
            } else {
                self.distant.note_cancelled(seq);
            }
        }
    }

    /// Settles a scheduled event and counts it as unrouted, unless it is being fetched or sent.
    pub(super) fn settle_unsent(&mut self, seq: Seq, now: ClockReading) {
        let line = OrderingGroup::event(seq);
        let is_travelling = self.blocked.get(&line).is_some_and(|entry| entry.travelling > 0);
        if self.is_front(&line, seq) && (!is_travelling || self.take_fetched(seq)) {
            self.suspects.forget(line.hash());
            self.count(now, |counters| counters.unrouted += 1);
            self.leave_line(&line, seq, now);
            self.back_in_line(&line, now);
        }
    }

    /// Removes an event that was fetched and not sent. False if there is none.
    fn take_fetched(&mut self, seq: Seq) -> bool {
        let taken = self.slots.iter_mut().find_map(|slot| {
            let event = slot.due.take(seq)?;
            slot.due.advance(self.grouping.hash(&event));
            Some(event)
        });
        self.window = self.window.saturating_sub(taken.as_ref().map_or(0, |event| event.weight()));
        taken.is_some()
    }
}
