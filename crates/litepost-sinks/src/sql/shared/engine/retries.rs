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
    /// Delivers retries, scheduled events and the backlogs of released keys.
    pub(super) async fn deliver_out_of_order(&mut self, events: &[EventRef]) -> Vec<Outcome> {
        let mut outcomes = EventOutcomes::new(events.len());
        match self.take_retry_turn(events, &mut outcomes).await {
            Ok(()) => outcomes.finish(),
            Err(outage) => give_up(outcomes, &outage),
        }
    }

    /// Plans and commits up to one batch of `events`. At the database's first rejection, the rest are left for the next
    /// call (turn), so that new events need not wait for them.
    async fn take_retry_turn(&mut self, events: &[EventRef], outcomes: &mut EventOutcomes) -> Result<(), Unavailable> {
        // Retries that a rejection has left for this turn often fail in the same way, so the first is tried alone.
        let expects_rejection = std::mem::take(&mut self.has_deferred_retries);
        // They may have failed because the table was dropped or altered.
        self.prepare_events_table().await?;

        let batch = &events[..events.len().min(self.context.batch_events.max(1))];
        let retries = self.plan_retries(batch, outcomes).await?;

        let first_transaction_size = if expects_rejection { 1 } else { retries.len() };
        if let Some((rejected, rejection)) = self.commit_retries(&retries, first_transaction_size, outcomes).await? {
            self.has_deferred_retries =
                retries.iter().any(|retry| retry.index > rejected.index && retry.group != rejected.group);
            // If a column or index may be missing, the next attempt must check the table again.
            self.forget_prepared_table(rejected.event, &rejection);
            outcomes.set(rejected.index, Outcome::Rejected(rejection));
        }
        Ok(())
    }

    /// Builds a statement for each event that is not applied yet. If the database rejects an event during that, this
    /// records the rejection and returns no retries, so that the others can share a transaction in a later call.
    async fn plan_retries<'a>(
        &mut self,
        events: &'a [EventRef],
        outcomes: &mut EventOutcomes,
    ) -> Result<Vec<PlannedRetry<'a>>, Unavailable> {
        // After a timeout, a single event is sent.
        let only_index = self.timeouts.pick_single_event(events);
        let mut retries: Vec<PlannedRetry<'a>> = Vec::with_capacity(events.len());
        let mut groups_with_rejection = HashSet::new();

        for (index, event) in events.iter().enumerate() {
            if self.applied(event, OutOfOrder)? {
                outcomes.set(index, Outcome::Delivered);
                continue;
            }
            let group = OrderingGroup::of(event, self.context.ordering);
            // A statement without a key may name the rejected one's table, and the later ones may change what it reads.
            if event.key.is_none() && !groups_with_rejection.is_empty() {
                break;
            }
            if only_index.is_some_and(|only| only != index) || groups_with_rejection.contains(&group) {
                continue;
            }

            let follows_writes = retries.iter().any(|retry| planning::changes_destination(&retry.statement));
            match self.plan(event, follows_writes).await {
                Ok(Some(statement)) => retries.push(PlannedRetry { index, event, group, statement }),
                // The writes planned so far must be committed first.
                Ok(None) => break,
                // It can be rejected only after the earlier events of its group are committed.
                Err(SqlFault::Rejected(_)) if retries.iter().any(|retry| retry.group == group) => {
                    groups_with_rejection.insert(group);
                }
                Err(SqlFault::Rejected(malformed)) if malformed.retry == RetryHint::Never => {
                    outcomes.set(index, Outcome::Rejected(malformed));
                    groups_with_rejection.insert(group);
                }
                Err(SqlFault::Rejected(rejection)) => {
                    outcomes.set(index, Outcome::Rejected(rejection));
                    return Ok(Vec::new());
                }
                Err(SqlFault::Unavailable(outage)) => return Err(outage),
            }
        }
        Ok(retries)
    }

    /// Commits the first `transaction_size` retries, and then the rest. After a failure, it commits those before the
    /// one that is at fault, and returns that one.
    async fn commit_retries<'a>(
        &mut self,
        mut remaining: &'a [PlannedRetry<'a>],
        mut transaction_size: usize,
        outcomes: &mut EventOutcomes,
    ) -> Result<Option<RejectedRetry<'a>>, Unavailable> {
        let mut has_failed = false;

        while let [first, later @ ..] = remaining {
            let (attempted, unattempted) = remaining.split_at(transaction_size);
            let (statements, events): (Vec<_>, Vec<_>) =
                attempted.iter().map(|retry| (&retry.statement, retry.event)).unzip();
            let result = self.commit(&statements, &events, OutOfOrder).await;
            has_failed |= result.is_err();

            match result {
                Ok(()) => {
                    for retry in attempted {
                        outcomes.set(retry.index, Outcome::Delivered);
                    }
                    remaining = unattempted;
                    // After a failure, go on one by one to find the retry that is at fault.
                    transaction_size = if has_failed { 1 } else { remaining.len() };
                }
                // The statement at `index` has failed. Try again with only those before it.
                Err(TransactionFailure::Step(index @ 1.., _)) if transaction_size > 1 => {
                    transaction_size = index.min(transaction_size - 1);
                }
                // `Whole` names no statement, as when a deferred constraint fails at the commit.
                Err(TransactionFailure::Whole(_)) if transaction_size > 1 => transaction_size = 1,
                // Later statements of its ordering group may satisfy that constraint.
                Err(TransactionFailure::Whole(_)) if later.iter().any(|retry| retry.group == first.group) => {
                    return self.commit_first_group(remaining, outcomes).await;
                }
                Err(TransactionFailure::Step(_, rejection) | TransactionFailure::Whole(rejection)) => {
                    return Ok(Some((first, rejection)));
                }
                // The ledger is not as this connection left it.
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
        outcomes: &mut EventOutcomes,
    ) -> Result<Option<RejectedRetry<'a>>, Unavailable> {
        let group: Vec<_> = retries.iter().filter(|retry| retry.group == retries[0].group).collect();
        let (statements, events): (Vec<_>, Vec<_>) = group.iter().map(|retry| (&retry.statement, retry.event)).unzip();

        // `beginning` commits as long a prefix as the database accepts.
        let first_only = false;
        let (committed_count, rejected) = self.beginning(&statements, &events, OutOfOrder, first_only).await?;
        group[..committed_count].iter().for_each(|retry| outcomes.set(retry.index, Outcome::Delivered));
        Ok(rejected.map(|(index, rejection)| (group[index], rejection)))
    }
}
