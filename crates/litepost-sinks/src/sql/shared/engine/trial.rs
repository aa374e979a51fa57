//! Runs a transaction under the deadline, or as the trial of a statement that has timed out before.
//!
//! Part of the engine; `timeouts.rs` decides which it is. Invariant: a statement that was stopped is rejected only if the server
//! then answers a request of the relay's own promptly.

use std::time::Duration;

use litepost_core::{EventRef, Rejection, UnavailableKind};
use litepost_sql::dialect::Dialect;

use super::{SqlSink, late, unavailable};
use crate::sql::shared::timeouts::{trial_limit, was_stopped};
use crate::sql::shared::{Failure, Session, Work};

/// The longest that a server which is not overloaded takes for an empty transaction.
const PROMPT_MAX: Duration = Duration::from_secs(1);

impl<S: Session> SqlSink<S> {
    /// Applies `work`, the statements of `events`.
    pub(super) async fn apply(&mut self, work: &Work<'_>, events: &[&EventRef]) -> Result<(), Failure> {
        let suspect = events.first().filter(|event| events.len() == 1 && self.timeouts.is_suspect(event));
        let limit = trial_limit(self.deadline.min(self.context.deadline));
        let watch = self.timeouts.watch(events);
        let applying =
            if suspect.is_some() { self.session.apply_within(work, limit) } else { self.session.apply(work) };
        let answer = tokio::time::timeout(self.deadline, applying).await;
        let answer = answer.unwrap_or_else(|_| Err(Failure::Unavailable(late(self.deadline))));
        match (&answer, suspect) {
            (Ok(()), _) => watch.committed(),
            (Err(Failure::Step(_, rejection)), Some(event)) if was_stopped(rejection) => {
                watch.cancel();
                return Err(self.verdict(event, rejection.clone(), limit).await);
            }
            (Err(Failure::Unavailable(why)), _) if why.kind == UnavailableKind::Timeout => drop(watch),
            (Err(Failure::Unavailable(why)), Some(event)) if why.kind == UnavailableKind::Busy => {
                watch.cancel();
                self.timeouts.acquit(event);
            }
            (Err(Failure::Unavailable(_) | Failure::Guard), _) => watch.cancel(),
            (Err(Failure::Step(..) | Failure::Whole(_)), _) => watch.answered(),
        }
        answer
    }

    async fn verdict(&mut self, event: &EventRef, rejection: Rejection, limit: Duration) -> Failure {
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
            Ok(()) => Failure::Step(0, self.timeouts.judge(event, rejection)),
            Err(why) => Failure::Unavailable(why),
        }
    }
}
