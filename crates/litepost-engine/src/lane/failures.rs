//! Logs the first rejection of each key, and each dead letter, once they are saved.
//!
//! Invariant: a flood produces a bounded number of lines, and a summary counts the rest. No payload is logged.

use std::collections::HashSet;
use std::sync::Arc;

use futures_util::future::BoxFuture;
use litepost_core::pipeline::{BlockedState, Settlement};
use litepost_core::{DeadReason, Event, Millis, OrderingGroup, Rejection, Seq, split_traceback};
use litepost_store::lanes::{Lease, SettlementOutcome};

use super::quotation::PayloadWords;
use super::traceback;
use crate::clock;
use crate::out_of_order::UnrecordedOutcomes;
use crate::reader::ReaderHandle;
use crate::writer::{WriteError, WriterHandle};

/// The most log lines of each kind in one interval, shared by the lanes of a destination.
const LINES_MAX: u32 = 32;
const INTERVAL_MS: i64 = 30_000;

#[derive(Clone, Copy, PartialEq, Eq)]
enum FailureKind {
    Rejected,
    /// The destination lacks something, such as a table.
    Missing,
    /// A handler cannot connect to its service.
    Outage,
    Dead(DeadReason),
}

impl FailureKind {
    /// A rejection that has cost no attempt means that something is missing, unless its code names another cause.
    fn of_rejection(attempts: u32, error_code: Option<&str>) -> Self {
        match (attempts, error_code) {
            (1.., _)
            | (0, Some("unavailable" | "too_large_for_timeout" | "statement_timeout" | "TRANSACTION_TIMEOUT")) => {
                Self::Rejected
            }
            (0, Some(Rejection::CONNECT_FAILED)) => Self::Outage,
            (0, _) => Self::Missing,
        }
    }
}

/// A failure that is about to be saved.
pub(super) struct EventFailure {
    kind: FailureKind,
    pub(super) seq: Seq,
    attempts: u32,
    error: Option<String>,
    traceback: Option<String>,
    /// The event's id and topic.
    event: Option<(String, Arc<str>)>,
}

/// The failures of one kind in the current interval.
#[derive(Default)]
struct FailureCounts {
    logged: u32,
    omitted: u64,
}

impl FailureCounts {
    fn admits(&mut self, lines_max: u32) -> bool {
        let is_logged = self.logged < lines_max;
        self.logged += u32::from(is_logged);
        self.omitted += u64::from(!is_logged);
        is_logged
    }
}

pub(super) struct FailureLog {
    destination: Arc<str>,
    lines_max: u32,
    /// The blocked keys whose rejection was reported.
    reported: HashSet<OrderingGroup>,
    interval_ends: Millis,
    rejections: FailureCounts,
    dead_letters: FailureCounts,
}

impl FailureLog {
    pub(super) fn new(destination: Arc<str>, lanes: u32) -> Self {
        let (rejections, dead_letters) = (FailureCounts::default(), FailureCounts::default());
        let lines_max = LINES_MAX.div_ceil(lanes.max(1)).max(4);
        Self {
            destination,
            lines_max,
            reported: HashSet::new(),
            interval_ends: Millis(i64::MIN),
            rejections,
            dead_letters,
        }
    }

    /// Saves the settlement, and then logs its failures.
    pub(super) fn settle(
        &mut self,
        writer: WriterHandle,
        reader: ReaderHandle,
        lease: Lease,
        unrecorded: UnrecordedOutcomes,
        settlement: Settlement,
    ) -> BoxFuture<'static, Result<SettlementOutcome, WriteError>> {
        let (failures, destination) = (self.select(&settlement), Arc::clone(&lease.destination));
        Box::pin(async move {
            // Read first, because a settled event can be pruned.
            let mut described = Vec::new();
            for failure in failures {
                let events = reader.fetch(vec![failure.seq]).await.unwrap_or_default();
                described.push(failure.about(events.first().map(|event| &**event)));
            }
            let settled = writer.settle(lease, unrecorded, settlement).await;
            if matches!(settled, Ok(SettlementOutcome::Committed | SettlementOutcome::Unsynced)) {
                for failure in described {
                    failure.log(&destination);
                }
            }
            settled
        })
    }

    /// The failures in `settlement` that are logged individually.
    fn select(&mut self, settlement: &Settlement) -> Vec<EventFailure> {
        for line in &settlement.released {
            self.reported.remove(line);
        }
        let mut failures = Vec::new();
        if settlement.dead.is_empty() && settlement.blocked.is_empty() {
            return failures;
        }
        let now = clock::mono();
        if now >= self.interval_ends {
            self.summarise();
            self.interval_ends = now.plus(INTERVAL_MS);
        }
        for (line, row) in &settlement.blocked {
            let is_rejected = row.state == BlockedState::Backoff && row.error.is_some();
            if is_rejected && self.reported.insert(line.clone()) && self.rejections.admits(self.lines_max) {
                failures.push(EventFailure {
                    kind: FailureKind::of_rejection(row.attempts, row.error_code.as_deref()),
                    seq: row.first,
                    attempts: row.attempts,
                    error: row.error.clone(),
                    traceback: None,
                    event: None,
                });
            }
        }
        for letter in settlement.dead.iter().filter(|_| self.dead_letters.admits(self.lines_max)) {
            let (kind, error) = (FailureKind::Dead(letter.reason), letter.error.clone());
            failures.push(EventFailure {
                kind,
                seq: letter.seq,
                attempts: letter.attempts,
                error,
                traceback: None,
                event: None,
            });
        }
        failures
    }

    /// When a summary is due.
    pub(super) fn next_timer(&self) -> Option<Millis> {
        (self.rejections.omitted + self.dead_letters.omitted > 0).then_some(self.interval_ends)
    }

    /// Ends the interval, and logs how many failures were omitted.
    pub(super) fn summarise(&mut self) {
        let destination = &self.destination;
        if let count @ 1.. = std::mem::take(&mut self.rejections).omitted {
            tracing::warn!(%destination, count, "more events were rejected; see `litepost status`");
        }
        if let count @ 1.. = std::mem::take(&mut self.dead_letters).omitted {
            tracing::error!(%destination, count, "more events became dead letters; see `litepost dead list`");
        }
    }
}

impl EventFailure {
    /// Adds the failed event's details. If the event could not be read, the error cannot be masked and is omitted.
    pub(super) fn about(self, event: Option<&Event>) -> Self {
        let words = event.map(|event| PayloadWords::of(event.payload.bytes()));
        let masked = self.error.as_deref().zip(words).map(|(error, words)| match split_traceback(error) {
            (message, Some(text)) => (traceback::mask(message, &words), Some(traceback::mask(text, &words))),
            (message, None) => (words.mask(message), None),
        });
        let (error, traceback) = masked.unzip();
        let event = event.map(|event| (event.id.to_string(), Arc::clone(&event.topic)));
        Self { error, traceback: traceback.flatten(), event, ..self }
    }

    pub(super) fn log(&self, destination: &str) {
        let (event_id, topic) = self.event.as_ref().map(|(id, topic)| (&**id, &**topic)).unzip();
        let (seq, attempts, error) = (self.seq.0, self.attempts, self.error.as_deref());
        let traceback = self.traceback.as_deref();
        match self.kind {
            FailureKind::Rejected => {
                tracing::warn!(destination, event_id, seq, topic, error, traceback, "event rejected; retrying");
            }
            FailureKind::Outage => tracing::warn!(
                destination,
                event_id,
                seq,
                topic,
                error,
                traceback,
                "the handler cannot connect; retrying for three days without counting attempts"
            ),
            FailureKind::Missing => tracing::warn!(
                destination,
                event_id,
                seq,
                topic,
                error,
                "an event requires something that is missing at the destination; retrying until it exists"
            ),
            FailureKind::Dead(DeadReason::Expired) => {
                tracing::warn!(destination, event_id, seq, topic, error, "event expired and became a dead letter");
            }
            FailureKind::Dead(reason) => {
                let reason = reason.as_str();
                tracing::error!(
                    destination,
                    event_id,
                    seq,
                    topic,
                    reason,
                    attempts,
                    error,
                    traceback,
                    "event became a dead letter"
                );
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::FailureKind;

    #[test]
    fn a_timeout_is_not_logged_as_something_missing() {
        for code in ["statement_timeout", "TRANSACTION_TIMEOUT"] {
            assert!(FailureKind::of_rejection(0, Some(code)) == FailureKind::Rejected, "{code}");
        }
        assert!(FailureKind::of_rejection(0, Some("42P01")) == FailureKind::Missing);
    }
}
