//! Passes over the events before a destination's start, if that was still in the future at its registration.
//!
//! Invariant: the lane ends up as if it had been registered at that time. So it takes every event from the first one
//! that is not older than the start, and the earlier ones move its start position instead of a counter.

use super::Pipeline;
use crate::{ClockReading, Event, Millis};

impl Pipeline {
    /// Passes over the events before the first one that was written at `start` or later.
    pub fn start_at(&mut self, start: Millis) {
        self.awaited_start = Some(start);
    }

    /// Settles the event if it is before the start.
    pub(super) fn passes_before_start(&mut self, event: &Event, now: ClockReading) -> bool {
        let Some(start) = self.awaited_start else { return false };

        let is_own_replay = event.only_for.as_deref() == Some(&*self.config.destination);
        if self.accounted(event.seq) || is_own_replay {
            return false;
        }

        if event.created_at < start {
            self.mark_passed(event.seq);
            self.unsaved.count_before_start(now.mono);
            return true;
        }

        // The start position is saved before a destination's watermark passes it.
        self.awaited_start = None;
        self.unsaved.touch(now.mono);
        self.unsaved.require_durable();
        false
    }
}
