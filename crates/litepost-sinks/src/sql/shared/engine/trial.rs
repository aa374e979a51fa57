//! Runs a transaction under the deadline, or as the trial of a statement that has timed out before.
//!
//! Part of the engine; `timeouts.rs` decides which it is. Invariant: a statement that was stopped is rejected only if the server
//! then answers a request of the relay's own promptly. An event that the link cannot carry in time is held, and costs no attempt.

use std::time::Duration;

use litepost_core::{EventRef, Rejection, UnavailableKind};
use litepost_sql::dialect::Dialect;

use super::transfer::TransferEstimate;
use super::{SqlSink, late, unavailable};
use crate::clock;
use crate::sql::shared::timeouts::{trial_limit, was_stopped};
use crate::sql::shared::{SqlSession, TransactionFailure, TransactionPlan};

/// The longest that a server which is not overloaded takes for an empty transaction.
const HEALTH_CHECK_TIMEOUT_MAX: Duration = Duration::from_secs(1);
/// The link is measured before the trial of an event of this size.
const LARGE_EVENT_BYTES: usize = 8 << 10;
/// The index of a trial's only statement.
const TRIAL_STEP: usize = 0;

impl<S: SqlSession> SqlSink<S> {
    /// Applies `plan`, the statements of `events`, and tracks timeouts. An event that has timed out alone is a suspect,
    /// and runs as a trial: its statement is stopped shortly before the deadline.
    pub(super) async fn apply(
        &mut self,
        plan: &TransactionPlan<'_>,
        events: &[&EventRef],
    ) -> Result<(), TransactionFailure> {
        let suspect = events.first().filter(|event| events.len() == 1 && self.timeouts.is_suspect(event));
        let deadline = self.deadline.min(self.context.deadline);
        let limit = trial_limit(deadline);

        // A large event may have timed out only because the link is slow.
        let is_large = matches!(events, [event] if event.weight() >= LARGE_EVENT_BYTES);
        if let Some(event) = suspect.filter(|_| is_large) {
            let link_check = tokio::time::timeout(deadline, self.require_sendable_within(event, limit)).await;
            link_check.unwrap_or_else(|_| Err(TransactionFailure::Unavailable(late(deadline))))?;
        }

        let started_at = clock::instant();
        let was_alone = matches!(events, [event] if self.timeouts.goes_alone(event));
        let watch = self.timeouts.watch(events);
        let transaction =
            if suspect.is_some() { self.session.apply_within(plan, limit) } else { self.session.apply(plan) };
        let result = tokio::time::timeout(self.deadline, transaction).await;
        let result = result.unwrap_or_else(|_| Err(TransactionFailure::Unavailable(late(self.deadline))));

        // Dropping the watch records a timeout for the events. Each of its methods prevents that.
        match (&result, suspect) {
            (Ok(()), _) => {
                watch.record_commit();
                if was_alone {
                    self.timeouts.regroup_if_slow(clock::instant().duration_since(started_at), deadline);
                }
            }
            (Err(TransactionFailure::Step(_, rejection)), Some(event)) if was_stopped(rejection) => {
                watch.cancel();
                return Err(self.judge_stopped_trial(event, rejection.clone(), limit).await);
            }
            (Err(TransactionFailure::Unavailable(outage)), _) if outage.kind == UnavailableKind::Timeout => drop(watch),
            // The link may drop before the timeout ends.
            (Err(TransactionFailure::Unavailable(outage)), _)
                if outage.kind == UnavailableKind::Connect && is_large =>
            {
                drop(watch);
            }
            // The trial has met a lock or, in libSQL, has finished a slow dry run. Neither shows a timeout.
            (Err(TransactionFailure::Unavailable(outage)), Some(event)) if outage.kind == UnavailableKind::Busy => {
                watch.cancel();
                self.timeouts.clear_suspicion(event);
            }
            (Err(TransactionFailure::Unavailable(_) | TransactionFailure::Guard), _) => watch.cancel(),
            (Err(TransactionFailure::Step(..) | TransactionFailure::Whole(_)), _) => watch.record_answer(),
        }
        result
    }

    /// Holds an event that cannot be sent within `limit`.
    async fn require_sendable_within(&mut self, event: &EventRef, limit: Duration) -> Result<(), TransactionFailure> {
        let bytes = event.payload.bytes().len();
        let mut estimate = TransferEstimate::new(bytes, limit);
        let transfer_time = loop {
            let round_trip = self.time_to_send(estimate.sample_bytes()).await?;
            if let Some(transfer_time) = estimate.record_sample(round_trip) {
                break transfer_time;
            }
        };
        if transfer_time <= limit {
            return Ok(());
        }

        let message = format!(
            "the event is too large for the timeout on this link: its {bytes} bytes would take about {} s; raise \
             `timeout` and `batch_timeout_ms`",
            transfer_time.as_secs().max(1)
        );
        Err(TransactionFailure::Step(TRIAL_STEP, Rejection::hold("too_large_for_timeout", message)))
    }

    /// Measures the round trip of a trivial query that is padded with this many bytes.
    async fn time_to_send(&mut self, bytes: usize) -> Result<Duration, TransactionFailure> {
        let sql = format!("SELECT /* {} */ 1", "x".repeat(bytes));
        let started_at = clock::instant();
        self.session.query(&sql, &[]).await.map_err(|fault| TransactionFailure::Unavailable(unavailable(fault)))?;
        Ok(clock::instant().duration_since(started_at))
    }

    /// Decides who is at fault after the event's statement ran alone and was stopped at `limit`. If the server now
    /// answers promptly, the event is rejected. Otherwise it is an outage.
    async fn judge_stopped_trial(
        &mut self,
        event: &EventRef,
        rejection: Rejection,
        limit: Duration,
    ) -> TransactionFailure {
        let check_timeout = (limit / 5).min(HEALTH_CHECK_TIMEOUT_MAX);
        let health_check = async {
            // Check with a commit to the ledger if possible. In libSQL, the abandoned statement may still hold the only
            // write lock.
            if self.ledger.is_some() && self.session.dialect() != Dialect::Sqlite {
                self.make_durable().await
            } else {
                self.session.query("SELECT 1", &[]).await.map(drop).map_err(unavailable)
            }
        };

        match tokio::time::timeout(check_timeout, health_check).await.unwrap_or_else(|_| Err(late(check_timeout))) {
            // The rejection may use up (charge) one of the event's attempts, but not while other keys time out too.
            Ok(()) => TransactionFailure::Step(TRIAL_STEP, self.timeouts.charge_if_at_fault(event, rejection)),
            Err(outage) => TransactionFailure::Unavailable(outage),
        }
    }
}
