//! When a lane that runs until it is idle gives up, and how it reports its end.

use litepost_core::pipeline::LaneHealth;
use litepost_core::{Millis, Seq, Unavailable};

use crate::OutboxError;
use crate::report::DrainOutcome;

/// An unavailable destination gets this many tries.
const TRIES_MAX: u32 = 3;
/// The limit while a single event may be the cause of the outage: high enough that another event is tried too.
const TRIES_WITH_SUSPECT_MAX: u32 = 6;

/// How many outages in a row make a drain give up. It tries longer while a single event may be their cause.
pub(super) fn max_tries(suspects_an_event: bool, concurrency: usize) -> u32 {
    // Each connection may fail by itself.
    let connections = u32::try_from(concurrency.max(1)).unwrap_or(u32::MAX);
    if suspects_an_event { TRIES_WITH_SUSPECT_MAX.saturating_mul(connections) } else { TRIES_MAX }
}

/// The outcome that a lane reports when it has stopped in this state.
pub(super) fn drain_outcome(
    health: &LaneHealth,
    blocked_groups: usize,
    has_caught_up: bool,
    mask_payload: impl Fn(&Unavailable) -> Unavailable,
) -> DrainOutcome {
    match health {
        LaneHealth::Stalled { expected, found } => DrainOutcome::Stalled { expected: *expected, found: *found },
        LaneHealth::Open { error, .. } | LaneHealth::HalfOpen { error } => {
            DrainOutcome::Unavailable { error: mask_payload(error).into() }
        }
        LaneHealth::Closed if blocked_groups > 0 => DrainOutcome::Blocked { lines: blocked_groups },
        LaneHealth::Closed if has_caught_up => DrainOutcome::Everything,
        LaneHealth::Closed => DrainOutcome::Stopped,
    }
}

/// Counts consecutive pauses of the circuit breaker. Deliveries that fail during one pause count once.
#[derive(Default)]
pub(super) struct OutageCounter {
    pub(super) consecutive_pauses: u32,
    /// The end of the pause that was counted last.
    last_pause_end: Option<Millis>,
}

impl OutageCounter {
    /// Counts the pause of an open breaker, once. Any other state resets the count.
    pub(super) fn observe_health(&mut self, health: &LaneHealth) {
        match *health {
            LaneHealth::Open { until: pause_end, .. } => {
                let previous_pause_end = self.last_pause_end.replace(pause_end);
                if previous_pause_end != Some(pause_end) {
                    self.consecutive_pauses += 1;
                }
            }
            _ => self.consecutive_pauses = 0,
        }
    }
}

impl super::LaneTask {
    /// Whether the log is known to end at `read_position`; false if the reader fails to answer. Refreshes `known_head`,
    /// the newest known position, if the lane has read that far.
    pub(super) async fn log_ends_at(&self, read_position: Seq, known_head: &mut Seq) -> Result<bool, OutboxError> {
        // A request for the head waits for the read in progress, so make it only when needed.
        if *known_head <= read_position {
            // In PostgreSQL, committed events may still wait in the intake table for their positions in the log.
            let outbox = std::sync::Arc::clone(&self.outbox);
            let extend_result = tokio::task::spawn_blocking(move || outbox.extend_log(read_position)).await;
            extend_result??;

            let Ok(current_head) = self.reader.head().await else { return Ok(false) };
            *known_head = current_head;
        }

        Ok(*known_head <= read_position)
    }
}
