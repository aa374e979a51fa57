//! One turn of retries, scheduled events and the backlogs of released keys.
//!
//! Part of the engine. Invariants: a turn ends at the database's first rejection, so that new events need not wait for the others.
//! Statements share a transaction until one has failed, because a deferred constraint may need several of them.

use std::collections::HashSet;

use litepost_core::pipeline::DeliveryOrder::OutOfOrder;
use litepost_core::{EventRef, OrderingGroup, Outcome, Rejection, RetryHint, Unavailable};
use litepost_sql::SqlFault;

use super::answer::{EventOutcomes, give_up};
use super::{SqlSink, planning};
use crate::sql::shared::{PlannedStatement, SqlSession, TransactionFailure};

struct PlannedRetry<'a> {
    /// Its index in the delivery.
    index: usize,
    event: &'a EventRef,
    group: OrderingGroup,
    statement: PlannedStatement,
}

/// The retry that has ended a turn.
type RejectedRetry<'a> = (&'a PlannedRetry<'a>, Rejection);

impl<S: SqlSession> SqlSink<S> {
    pub(super) async fn out_of_order(&mut self, events: &[EventRef]) -> Vec<Outcome> {
        let mut answer = EventOutcomes::new(events.len());
        match self.take_retry_turn(events, &mut answer).await {
            Ok(()) => answer.finish(),
            Err(outage) => give_up(answer, &outage),
        }
    }

    async fn take_retry_turn(&mut self, events: &[EventRef], answer: &mut EventOutcomes) -> Result<(), Unavailable> {
        let expects_rejection = std::mem::take(&mut self.has_deferred_retries);
        // They may have failed because the table was dropped or altered.
        self.prepare_events_table().await?;

        let batch = &events[..events.len().min(self.context.batch_events.max(1))];
        let retries = self.plan_retries(batch, answer).await?;

        let first_size = if expects_rejection { 1 } else { retries.len() };
        if let Some((rejected, rejection)) = self.commit_retries(&retries, first_size, answer).await? {
            self.has_deferred_retries =
                retries.iter().any(|retry| retry.index > rejected.index && retry.group != rejected.group);
            self.forget_prepared_table(rejected.event, &rejection);
            answer.set(rejected.index, Outcome::Rejected(rejection));
        }
        Ok(())
    }

    /// Plans the events that are not applied yet. If the database rejects one meanwhile, it returns none, so that the others stay
    /// together.
    async fn plan_retries<'a>(
        &mut self,
        events: &'a [EventRef],
        answer: &mut EventOutcomes,
    ) -> Result<Vec<PlannedRetry<'a>>, Unavailable> {
        let only_index = self.timeouts.only(events);
        let mut retries: Vec<PlannedRetry<'a>> = Vec::with_capacity(events.len());
        let mut ended_groups = HashSet::new();

        for (index, event) in events.iter().enumerate() {
            if self.applied(event, OutOfOrder)? {
                answer.set(index, Outcome::Delivered);
                continue;
            }
            let group = OrderingGroup::of(event, self.context.ordering);
            if only_index.is_some_and(|only| only != index) || ended_groups.contains(&group) {
                continue;
            }

            let follows_writes = retries.iter().any(|retry| planning::writes(&retry.statement));
            match self.plan(event, follows_writes).await {
                Ok(Some(statement)) => retries.push(PlannedRetry { index, event, group, statement }),
                Ok(None) => break,
                // It can be rejected only after the earlier events of its group are committed.
                Err(SqlFault::Rejected(_)) if retries.iter().any(|retry| retry.group == group) => {
                    ended_groups.insert(group);
                }
                Err(SqlFault::Rejected(malformed)) if malformed.retry == RetryHint::Never => {
                    answer.set(index, Outcome::Rejected(malformed));
                    ended_groups.insert(group);
                }
                Err(SqlFault::Rejected(rejection)) => {
                    answer.set(index, Outcome::Rejected(rejection));
                    return Ok(Vec::new());
                }
                Err(SqlFault::Unavailable(outage)) => return Err(outage),
            }
        }
        Ok(retries)
    }

    /// Commits the first `size` retries, and then the rest. After a failure, it commits those before the one that is at fault.
    async fn commit_retries<'a>(
        &mut self,
        mut remaining: &'a [PlannedRetry<'a>],
        mut size: usize,
        answer: &mut EventOutcomes,
    ) -> Result<Option<RejectedRetry<'a>>, Unavailable> {
        let mut has_failed = false;

        while let [first, later @ ..] = remaining {
            let (tried, untried) = remaining.split_at(size);
            let (statements, events): (Vec<_>, Vec<_>) =
                tried.iter().map(|retry| (&retry.statement, retry.event)).unzip();
            let committed = self.commit(&statements, &events, OutOfOrder).await;
            has_failed |= committed.is_err();

            match committed {
                Ok(()) => {
                    for retry in tried {
                        answer.set(retry.index, Outcome::Delivered);
                    }
                    remaining = untried;
                    size = if has_failed { 1 } else { remaining.len() };
                }
                Err(TransactionFailure::Step(index @ 1.., _)) if size > 1 => size = index.min(size - 1),
                Err(TransactionFailure::Whole(_)) if size > 1 => size = 1,
                Err(TransactionFailure::Whole(_)) if later.iter().any(|retry| retry.group == first.group) => {
                    return self.commit_first_group(remaining, answer).await;
                }
                Err(TransactionFailure::Step(_, rejection) | TransactionFailure::Whole(rejection)) => {
                    return Ok(Some((first, rejection)));
                }
                Err(TransactionFailure::Guard) => return Err(self.explain_guard().await),
                Err(TransactionFailure::Unavailable(outage)) => return Err(outage),
            }
        }
        Ok(None)
    }

    /// Tries a statement that cannot commit alone with the later ones of its group, which may satisfy a deferred constraint.
    async fn commit_first_group<'a>(
        &mut self,
        retries: &'a [PlannedRetry<'a>],
        answer: &mut EventOutcomes,
    ) -> Result<Option<RejectedRetry<'a>>, Unavailable> {
        let group: Vec<_> = retries.iter().filter(|retry| retry.group == retries[0].group).collect();
        let (statements, events): (Vec<_>, Vec<_>) = group.iter().map(|retry| (&retry.statement, retry.event)).unzip();

        let (committed, rejected) = self.beginning(&statements, &events, OutOfOrder, false).await?;
        group[..committed].iter().for_each(|retry| answer.set(retry.index, Outcome::Delivered));
        Ok(rejected.map(|(index, rejection)| (group[index], rejection)))
    }
}
