//! Retries held lines early when another line that was held for the same error is delivered.
//!
//! Called by the pipeline with every answer, and by the driver for repairs seen in other lanes. Invariants: only
//! rejections that cost no attempt are retried early, and never before a pause that the destination asked for. A line
//! that keeps failing is retried early at growing intervals, so a stream of successes causes no storm of retries.

use super::Pipeline;
use super::blocked::BlockedEntry;
use super::types::BlockedState;
use crate::{ClockReading, EventRef, Millis, Outcome, RetryHint};

/// Least time between the first two early retries of a line; doubles with each one.
const FIRST_INTERVAL_MS: i64 = 1_000;
/// The most error codes that are kept until the driver takes them.
const REPAIRS_MAX: usize = 16;

/// A blocked line's early retries.
#[derive(Debug, Default)]
pub(super) struct EarlyRetry {
    count: u32,
    not_before: Option<Millis>,
    /// Whether another line's success caused its next attempt. Its own success then triggers no further retries.
    follows_repair: bool,
    /// Whether its last rejection cost no attempt; `None` for a line read from the file.
    was_free: Option<bool>,
}

impl EarlyRetry {
    /// The line's first event was rejected.
    pub(super) fn rejected(&mut self, retry: RetryHint, retry_after_ms: Option<i64>, now: ClockReading) {
        self.was_free = Some(retry == RetryHint::Hold);
        self.follows_repair = false;
        self.not_before = self.not_before.max(retry_after_ms.map(|pause| now.mono.plus(pause)));
    }
}

/// The code of the error that holds the line, if retrying costs no attempt.
fn held_for(entry: &BlockedEntry) -> Option<&str> {
    let is_held = entry.row.state == BlockedState::Backoff && entry.early.was_free.unwrap_or(entry.row.attempts == 0);
    entry.row.error_code.as_deref().filter(|_| is_held)
}

impl Pipeline {
    /// The error codes of held lines that were delivered since the last call. The driver passes them to
    /// [`Pipeline::retry_held`] of the destination's other lanes.
    pub fn take_repairs(&mut self) -> Vec<String> {
        std::mem::take(&mut self.repairs)
    }

    /// Makes the lines due that are held for `error_code`.
    pub fn retry_held(&mut self, error_code: &str, now: ClockReading) {
        let may_retry = |entry: &BlockedEntry| entry.early.not_before.is_none_or(|at| at <= now.mono);
        for line in self.blocked.matching(|entry| held_for(entry) == Some(error_code) && may_retry(entry)) {
            self.blocked.update(&line, now, 0, |entry| {
                entry.row.next_attempt = entry.row.next_attempt.min(now.wall);
                entry.early.not_before = Some(now.mono.plus(FIRST_INTERVAL_MS << entry.early.count.min(20)));
                entry.early.count = entry.early.count.saturating_add(1);
                entry.early.follows_repair = true;
            });
        }
    }

    /// The error codes for which the delivered events among `events` had been held.
    pub(super) fn repairs_in(&self, events: &[EventRef], outcomes: &[Outcome]) -> Vec<String> {
        let delivered = events.iter().zip(outcomes).filter(|(_, outcome)| **outcome == Outcome::Delivered);
        let entries = delivered.filter_map(|(event, _)| self.blocked.get(&self.line_of(event)));
        let mut codes: Vec<&str> = entries.filter(|entry| !entry.early.follows_repair).filter_map(held_for).collect();
        codes.sort_unstable();
        codes.dedup();
        codes.into_iter().map(str::to_owned).collect()
    }

    pub(super) fn repaired(&mut self, error_code: String, now: ClockReading) {
        self.retry_held(&error_code, now);
        if self.repairs.len() < REPAIRS_MAX && !self.repairs.contains(&error_code) {
            self.repairs.push(error_code);
        }
    }
}
