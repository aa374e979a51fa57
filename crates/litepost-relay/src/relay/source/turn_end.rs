//! Ends a turn in two steps, so that a long call does not stop the file's other lanes.
//!
//! The lanes first start no new calls. If the running ones end soon, the file is closed. Otherwise it continues in
//! overtime, until no call is long. Invariant: while files wait for a turn, overtime needs one of a few permits, so the
//! other open files make room.

use std::time::{Duration, Instant};

use litepost_engine::CallGate;

use super::turns::{TurnPermit, TurnSemaphore};

const LONG_CALL: Duration = Duration::from_secs(2);

#[derive(Default)]
pub(super) struct TurnEnd {
    gate_closed_at: Option<Instant>,
    /// Whether a long call has outlasted an attempt to end the turn.
    needs_overtime: bool,
    overtime_permit: Option<TurnPermit>,
}

impl TurnEnd {
    /// Closes the gate for new calls once the turn is over, and returns true when no call is running any more. If a
    /// long call outlasts that, the turn continues in overtime. `overtime_permits` is `None` if no other file waits,
    /// and overtime then needs no permit.
    pub(super) fn advance(
        &mut self,
        gate: &CallGate,
        is_turn_over: bool,
        overtime_permits: Option<&TurnSemaphore>,
        now: Instant,
    ) -> bool {
        let is_long_ago = |instant| now.saturating_duration_since(instant) >= LONG_CALL;
        let has_long_call = gate.oldest_call().is_some_and(is_long_ago);
        self.needs_overtime = has_long_call && (self.needs_overtime || self.gate_closed_at.is_some_and(is_long_ago));
        self.overtime_permit = if self.needs_overtime {
            self.overtime_permit.take().or_else(|| overtime_permits?.try_acquire())
        } else {
            None
        };

        let has_overtime = self.overtime_permit.is_some() || (self.needs_overtime && overtime_permits.is_none());
        let is_ending = is_turn_over && !has_overtime;
        self.gate_closed_at = is_ending.then(|| self.gate_closed_at.unwrap_or(now));
        gate.set_closed(is_ending);

        is_ending && gate.oldest_call().is_none()
    }

    pub(super) fn is_in_overtime(&self) -> bool {
        self.overtime_permit.is_some()
    }
}
