//! When a lane that runs until it is idle gives up, and how it reports its end.

use litepost_core::pipeline::LaneHealth;
use litepost_core::{Millis, Seq};

use crate::report::DrainOutcome;

/// An unavailable destination gets this many tries.
const TRIES: u32 = 3;
/// The limit while a single event may be the cause of the outage: high enough that another event is tried too.
const TRIES_FOR_OTHERS: u32 = 6;

pub(super) fn tries(suspects_an_event: bool, concurrency: usize) -> u32 {
    // Each connection may fail by itself.
    let connections = u32::try_from(concurrency.max(1)).unwrap_or(u32::MAX);
    if suspects_an_event { TRIES_FOR_OTHERS.saturating_mul(connections) } else { TRIES }
}

pub(super) fn result(
    health: &LaneHealth,
    blocked_lines: usize,
    has_caught_up: bool,
    mask: impl Fn(&str) -> String,
) -> DrainOutcome {
    match health {
        LaneHealth::Stalled { expected, found } => DrainOutcome::Stalled { expected: *expected, found: *found },
        LaneHealth::Open { error, .. } | LaneHealth::HalfOpen { error } => {
            DrainOutcome::Unavailable { error: mask(error) }
        }
        LaneHealth::Closed if blocked_lines > 0 => DrainOutcome::Blocked { lines: blocked_lines },
        LaneHealth::Closed if has_caught_up => DrainOutcome::Everything,
        LaneHealth::Closed => DrainOutcome::Stopped,
    }
}

/// Counts consecutive pauses of the circuit breaker. Deliveries that fail during one pause count once.
#[derive(Default)]
pub(super) struct OutageCounter {
    pub(super) in_a_row: u32,
    /// The end of the pause that was counted last.
    counted_pause: Option<Millis>,
}

impl OutageCounter {
    pub(super) fn count(&mut self, health: &LaneHealth) {
        match *health {
            LaneHealth::Open { until, .. } => {
                self.in_a_row += u32::from(self.counted_pause.replace(until) != Some(until));
            }
            _ => self.in_a_row = 0,
        }
    }
}

impl super::LaneTask {
    /// Whether the log ends at `read`. Updates `head`, the newest known position, if the lane has reached it.
    pub(super) async fn ends_at(&self, read: Seq, head: &mut Seq) -> Result<bool, String> {
        // A request for the head waits for the read in progress, so make it only when needed.
        if *head <= read {
            let outbox = std::sync::Arc::clone(&self.outbox);
            let extended = tokio::task::spawn_blocking(move || outbox.extend_log(read)).await;
            extended.map_err(|error| error.to_string())?.map_err(|error| crate::explain(&error))?;
            let Ok(newest) = self.reader.head().await else { return Ok(false) };
            *head = newest;
        }
        Ok(*head <= read)
    }
}
