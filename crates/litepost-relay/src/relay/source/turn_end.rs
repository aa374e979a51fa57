//! Ends a turn in two steps, so that a long call does not stop the file's other lanes.
//!
//! The lanes first start no new calls. If the running ones end soon, the file is closed. Otherwise it continues in overtime, until no
//! call is long. Invariant: while files wait for a turn, overtime needs one of a few places, so the other open files make room.

use std::time::{Duration, Instant};

use litepost_engine::CallGate;

use super::turns::{TurnPermit, TurnSemaphore};

const LONG_CALL: Duration = Duration::from_secs(2);

#[derive(Default)]
pub(super) struct TurnEnd {
    gate_closed_at: Option<Instant>,
    /// Whether a long call has outlasted an attempt to end the turn.
    needs_overtime: bool,
    overtime: Option<TurnPermit>,
}

impl TurnEnd {
    /// Takes the next step, and returns whether the file can be closed now. `overtime` is `None` if no other file waits.
    pub(super) fn advance(
        &mut self,
        gate: &CallGate,
        is_over: bool,
        overtime: Option<&TurnSemaphore>,
        now: Instant,
    ) -> bool {
        let is_long = |since| now.saturating_duration_since(since) >= LONG_CALL;
        self.needs_overtime = gate.oldest_call().is_some_and(is_long)
            && (self.needs_overtime || self.gate_closed_at.is_some_and(is_long));
        self.overtime =
            if self.needs_overtime { self.overtime.take().or_else(|| overtime?.try_acquire()) } else { None };
        let continues = !is_over || self.overtime.is_some() || (self.needs_overtime && overtime.is_none());
        self.gate_closed_at = (!continues).then(|| self.gate_closed_at.unwrap_or(now));
        gate.set_closed(!continues);
        !continues && gate.oldest_call().is_none()
    }

    pub(super) fn is_in_overtime(&self) -> bool {
        self.overtime.is_some()
    }
}
