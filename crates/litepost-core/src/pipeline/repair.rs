//! Retries held groups early when another group that was held for the same error is delivered.
//!
//! Called by the pipeline with every answer, and by the driver for repairs seen in other lanes. Invariants: only
//! rejections that cost no attempt are retried early, and never before a pause that the destination asked for. A group
//! that keeps failing is retried early at growing intervals, so a stream of successes causes no storm of retries.

use super::Pipeline;
use super::blocked::BlockedEntry;
use super::types::BlockedState;
use crate::{ClockReading, EventRef, Millis, Outcome, RetryHint};

/// Least time between the first two early retries of a group; doubles with each one.
const FIRST_INTERVAL_MS: i64 = 1_000;
/// How often that interval doubles at most.
const DOUBLINGS_MAX: u32 = 20;
/// The most error codes that are kept until the driver takes them.
const REPAIRS_MAX: usize = 16;

/// A blocked group's early retries.
#[derive(Debug, Default)]
pub(super) struct EarlyRetry {
    count: u32,
    not_before: Option<Millis>,
    /// Whether another group's success caused its next attempt. Its own success then triggers no further retries.
    follows_repair: bool,
    /// Whether its last rejection cost no attempt; `None` for a group read from the file.
    last_rejection_was_free: Option<bool>,
}

impl EarlyRetry {
    /// Records a rejection of the group's first event. No early retry may come before `retry_after_ms` has elapsed.
    pub(super) fn record_rejection(&mut self, retry_hint: RetryHint, retry_after_ms: Option<i64>, now: ClockReading) {
        // A `Hold` rejection costs no attempt.
        self.last_rejection_was_free = Some(retry_hint == RetryHint::Hold);
        self.follows_repair = false;

        let requested_retry_at = retry_after_ms.map(|delay_ms| now.mono.plus(delay_ms));
        self.not_before = self.not_before.max(requested_retry_at);
    }
}

/// The error code of a group in backoff, if retrying it costs no attempt.
fn free_retry_error_code(entry: &BlockedEntry) -> Option<&str> {
    // For a group that was loaded from the store, only the number of attempts is known.
    let is_free = entry.early.last_rejection_was_free.unwrap_or(entry.row.attempts == 0);
    entry.row.error_code.as_deref().filter(|_| entry.row.state == BlockedState::Backoff && is_free)
}

impl Pipeline {
    /// The error codes of held groups that were delivered since the last call. The driver passes them to
    /// [`Pipeline::retry_held`] of the destination's other lanes.
    pub fn take_repairs(&mut self) -> Vec<String> {
        std::mem::take(&mut self.repairs)
    }

    /// Ends the backoff of the groups that have failed with `error_code`, if retrying costs them no attempt. The
    /// minimum interval between such early retries of a group doubles each time.
    pub fn retry_held(&mut self, error_code: &str, now: ClockReading) {
        let may_retry = |entry: &BlockedEntry| entry.early.not_before.is_none_or(|not_before| not_before <= now.mono);
        let groups =
            self.blocked.matching(|entry| free_retry_error_code(entry) == Some(error_code) && may_retry(entry));

        for group in groups {
            let requested_delay_ms = 0;
            self.blocked.update(&group, now, requested_delay_ms, |entry| {
                entry.row.next_attempt = entry.row.next_attempt.min(now.wall);

                let early_retry = &mut entry.early;
                let interval_ms = FIRST_INTERVAL_MS << early_retry.count.min(DOUBLINGS_MAX);
                early_retry.not_before = Some(now.mono.plus(interval_ms));
                early_retry.count = early_retry.count.saturating_add(1);
                early_retry.follows_repair = true;
            });
        }
    }

    /// The distinct error codes that had blocked the now delivered events without costing them an attempt. Their causes
    /// are probably repaired.
    pub(super) fn repaired_error_codes(&self, events: &[EventRef], outcomes: &[Outcome]) -> Vec<String> {
        let mut error_codes: Vec<&str> = events
            .iter()
            .zip(outcomes)
            .filter(|(_, outcome)| **outcome == Outcome::Delivered)
            .filter_map(|(event, _)| self.blocked.get(&self.group_of(event)))
            // A retry that another group's success has triggered must not trigger more.
            .filter(|entry| !entry.early.follows_repair)
            .filter_map(free_retry_error_code)
            .collect();

        error_codes.sort_unstable();
        error_codes.dedup();
        error_codes.into_iter().map(str::to_owned).collect()
    }

    /// Called when the cause of `error_code` seems repaired. Retries the groups that are held for it early, and keeps
    /// the code for the driver to pass on to the other lanes.
    pub(super) fn record_repair(&mut self, error_code: String, now: ClockReading) {
        self.retry_held(&error_code, now);
        if self.repairs.len() < REPAIRS_MAX && !self.repairs.contains(&error_code) {
            self.repairs.push(error_code);
        }
    }
}
