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
const PROMPT_MAX: Duration = Duration::from_secs(1);
/// The link is measured before the trial of an event of this size.
const LARGE_EVENT_BYTES: usize = 8 << 10;

impl<S: SqlSession> SqlSink<S> {
    /// Applies `work`, the statements of `events`.
    pub(super) async fn apply(
        &mut self,
        work: &TransactionPlan<'_>,
        events: &[&EventRef],
    ) -> Result<(), TransactionFailure> {
        let suspect = events.first().filter(|event| events.len() == 1 && self.timeouts.is_suspect(event));
        let deadline = self.deadline.min(self.context.deadline);
        let limit = trial_limit(deadline);
        let is_large = matches!(events, [event] if event.weight() >= LARGE_EVENT_BYTES);
        if let Some(event) = suspect.filter(|_| is_large) {
            let measured = tokio::time::timeout(deadline, self.require_fit(event, limit)).await;
            measured.unwrap_or_else(|_| Err(TransactionFailure::Unavailable(late(deadline))))?;
        }
        let (began, was_alone) = (clock::instant(), matches!(events, [event] if self.timeouts.goes_alone(event)));
        let watch = self.timeouts.watch(events);
        let applying =
            if suspect.is_some() { self.session.apply_within(work, limit) } else { self.session.apply(work) };
        let answer = tokio::time::timeout(self.deadline, applying).await;
        let answer = answer.unwrap_or_else(|_| Err(TransactionFailure::Unavailable(late(self.deadline))));
        match (&answer, suspect) {
            (Ok(()), _) => {
                watch.committed();
                if was_alone {
                    self.timeouts.regroup_if_slow(clock::instant().duration_since(began), deadline);
                }
            }
            (Err(TransactionFailure::Step(_, rejection)), Some(event)) if was_stopped(rejection) => {
                watch.cancel();
                return Err(self.verdict(event, rejection.clone(), limit).await);
            }
            (Err(TransactionFailure::Unavailable(why)), _) if why.kind == UnavailableKind::Timeout => drop(watch),
            // The link may drop before the timeout ends.
            (Err(TransactionFailure::Unavailable(why)), _) if why.kind == UnavailableKind::Connect && is_large => {
                drop(watch);
            }
            (Err(TransactionFailure::Unavailable(why)), Some(event)) if why.kind == UnavailableKind::Busy => {
                watch.cancel();
                self.timeouts.acquit(event);
            }
            (Err(TransactionFailure::Unavailable(_) | TransactionFailure::Guard), _) => watch.cancel(),
            (Err(TransactionFailure::Step(..) | TransactionFailure::Whole(_)), _) => watch.answered(),
        }
        answer
    }

    /// Holds an event that cannot be sent within `limit`.
    async fn require_fit(&mut self, event: &EventRef, limit: Duration) -> Result<(), TransactionFailure> {
        let bytes = event.payload.bytes().len();
        let mut estimate = TransferEstimate::new(bytes, limit);
        let needed = loop {
            let took = self.time_to_send(estimate.sample_bytes()).await?;
            if let Some(needed) = estimate.measured(took) {
                break needed;
            }
        };
        if needed <= limit {
            return Ok(());
        }
        let message = format!(
            "the event is too large for the timeout on this link: its {bytes} bytes would take about {} s; raise \
             `timeout` and `batch_timeout_ms`",
            needed.as_secs().max(1)
        );
        Err(TransactionFailure::Step(0, Rejection::hold("too_large_for_timeout", message)))
    }

    async fn time_to_send(&mut self, bytes: usize) -> Result<Duration, TransactionFailure> {
        let (sql, began) = (format!("SELECT /* {} */ 1", "x".repeat(bytes)), clock::instant());
        self.session.query(&sql, &[]).await.map_err(|fault| TransactionFailure::Unavailable(unavailable(fault)))?;
        Ok(clock::instant().duration_since(began))
    }

    async fn verdict(&mut self, event: &EventRef, rejection: Rejection, limit: Duration) -> TransactionFailure {
        let prompt = (limit / 5).min(PROMPT_MAX);
        let check = async {
            // In libSQL, the abandoned statement may still hold the only write lock.
            if self.ledger.is_some() && self.session.dialect() != Dialect::Sqlite {
                self.make_durable().await
            } else {
                self.session.query("SELECT 1", &[]).await.map(drop).map_err(unavailable)
            }
        };
        match tokio::time::timeout(prompt, check).await.unwrap_or_else(|_| Err(late(prompt))) {
            Ok(()) => TransactionFailure::Step(0, self.timeouts.judge(event, rejection)),
            Err(why) => TransactionFailure::Unavailable(why),
        }
    }
}
