//! Several batches of a delivery, each a transaction of its own, sent one behind the other.
//!
//! Part of the engine, for sessions that can. Invariant: each moves the ledger on from where the one before leaves it, so
//! what commits is a beginning of the delivery, and nothing is known as applied that has not committed for good. What is wrong
//! with a batch is found by trying it by itself.

use std::time::Duration;

use litepost_core::{EventRef, Unavailable, UnavailableKind};
use litepost_engine::recovery::LedgerChange;
use litepost_store::failpoint::{self, Failpoint};

use super::{SqlSink, late};
use crate::clock;
use crate::sql::shared::{PlannedStatement, SqlSession, TransactionPlan};

/// Where a batch takes longer they are sent one by one: several would come close to the deadline of a delivery, and what they
/// would save is little.
pub(super) const SWIFT: Duration = Duration::from_millis(100);

impl<S: SqlSession> SqlSink<S> {
    /// Commits what it can of `steps`, the statements of `events`, when they are more than one batch. Returns how many events
    /// that were, from the first one on.
    pub(super) async fn in_turn(
        &mut self,
        steps: &[&PlannedStatement],
        events: &[&EventRef],
    ) -> Result<usize, Unavailable> {
        let size = self.context.batch_events.max(1);
        let Some(state) = self.ledger.as_mut().filter(|_| self.swift && steps.len() > size) else { return Ok(0) };
        let Some(parts) = state.after_each(events, size) else { return Ok(0) };
        let batches = steps.chunks(size).zip(&parts);
        let works: Vec<TransactionPlan<'_>> =
            batches.map(|(steps, (guards, _))| TransactionPlan { steps, guards }).collect();
        if failpoint::hit(Failpoint::RemoteBeforeApply) {
            return Err(late(self.deadline));
        }
        let began = clock::instant();
        let watch = self.timeouts.watch(events);
        let applied = tokio::time::timeout(self.deadline, self.session.apply_in_turn(&works)).await;
        let applied = applied.unwrap_or_else(|_| Err(late(self.deadline)));
        match &applied {
            Err(why) if why.kind == UnavailableKind::Timeout => drop(watch),
            Ok(0) | Err(_) => watch.cancel(),
            Ok(_) => watch.record_commit(),
        }
        let committed = applied?;
        self.swift = clock::instant().duration_since(began) < SWIFT * u32::try_from(works.len()).unwrap_or(1);
        // An answer that was lost after its effect.
        if failpoint::hit(Failpoint::RemoteAfterApply) {
            return Err(late(self.deadline));
        }
        let all = committed == parts.len();
        parts.into_iter().take(committed).for_each(|(_, change)| state.committed(change));
        if committed > 0 && !all {
            self.make_durable().await?;
        }
        Ok(steps.len().min(committed * size))
    }

    /// A commit that changes nothing but the time of the ledger's row: what was committed before is durable with it.
    pub(super) async fn make_durable(&mut self) -> Result<(), Unavailable> {
        let Some(state) = &mut self.ledger else { return Ok(()) };
        let guards = [state.hold()];
        let work = TransactionPlan { steps: &[], guards: &guards };
        match tokio::time::timeout(self.deadline, self.session.apply(&work)).await {
            Ok(Ok(())) => {
                state.committed(LedgerChange::Hold);
                Ok(())
            }
            Ok(Err(failure)) => Err(self.explain_ledger_failure(failure).await),
            Err(_) => Err(late(self.deadline)),
        }
    }
}
