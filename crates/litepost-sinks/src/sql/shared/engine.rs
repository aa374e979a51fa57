//! Delivery into a SQL database: what is applied is skipped, what is new commits with the ledger, what fails is found.
//!
//! Made by each SQL sink's factory through [`open`]. Invariants: [`Outcome::Delivered`] is answered only for what the
//! ledger shows as committed (or the target has confirmed, without a ledger); after an unavailability the sink is used
//! up, since nobody knows whether its last transaction committed, and the next one reads the ledger.

mod answer;
mod in_turn;
mod planning;
mod retries;
mod transfer;
mod trial;

use std::time::Duration;

use futures_util::future::BoxFuture;
use litepost_core::pipeline::DeliveryOrder;
use litepost_core::{
    AppliedEvents, EventRef, OrderingGroup, Outcome, Rejection, RetryHint, Seq, Unavailable, UnavailableKind,
};
use litepost_engine::recovery::LedgerMark;
use litepost_sql::SqlFault;
use litepost_store::failpoint::{self, Failpoint};

use self::answer::{EventOutcomes, give_up};
use super::claim::{claim, clean_up};
use super::dead_rows::DeadRows;
use super::events_table::EventsTable;
use super::ledger::{LedgerState, records};
use super::options::SqlSinkOptions;
use super::outbox_seq::OutboxSeqNumbering;
use super::plan::{PlannedStatement, StatementPlanner};
use super::prefix_search::{GROWN_MAX, PrefixSearch};
use super::session::{SqlSession, TransactionFailure, TransactionPlan};
use super::timeouts::{LaneTimeouts, TimeoutTracker};
use crate::clock;
use crate::sink::{Batch, Sink, SinkContext};

/// After a failure so many events are tried at once, doubled with each success: a run of bad events costs each a small
/// transaction and not a full batch.
const CAUTIOUS_EVENTS: usize = 16;

/// A sink over one session.
struct SqlSink<S> {
    session: S,
    context: SinkContext,
    planner: StatementPlanner,
    options: SqlSinkOptions,
    numbers: OutboxSeqNumbering,
    rows: Option<EventsTable>,
    dead_rows: Option<DeadRows>,
    ledger: Option<LedgerState>,
    deadline: Duration,
    timeouts: LaneTimeouts,
    cautious: Option<usize>,
    /// Whether a rejection has left retries for the next turn. They often fail in the same way, so one is tried alone.
    has_deferred_retries: bool,
    /// Whether the last full batch took so little time that several may be under way.
    swift: bool,
    used_up: bool,
}

/// Makes a sink of a connected session: creates the ledger if asked to, claims the lane, compares it with the log.
pub(crate) async fn open<S: SqlSession + 'static>(
    session: S,
    context: &SinkContext,
    options: &SqlSinkOptions,
    deadline: Duration,
    timeouts: &TimeoutTracker,
) -> Result<Box<dyn Sink>, Unavailable> {
    let mut planner = StatementPlanner::new(session.dialect());
    planner.targets_partial_indexes = session.targets_partial_indexes();
    let mut sink = SqlSink {
        rows: options.rows(session.dialect(), context)?,
        dead_rows: DeadRows::new(context, /* may_block */ false),
        session,
        context: context.clone(),
        planner,
        options: options.clone(),
        numbers: OutboxSeqNumbering::new(context),
        ledger: None,
        deadline,
        timeouts: timeouts.of(context),
        cautious: None,
        has_deferred_retries: false,
        swift: false,
        used_up: false,
    };
    if options.keeps_ledger() {
        let claimed = tokio::time::timeout(deadline, claim(&mut sink.session, context, options)).await;
        let claim = claimed.unwrap_or_else(|_| Err(late(deadline)))?;
        let cleanup =
            sink.ledger.insert(LedgerState::admit(context, &claim, sink.session.dialect()).await?).take_cleanup();
        let cleaned = tokio::time::timeout(deadline, clean_up(&mut sink.session, context, &cleanup)).await;
        cleaned.unwrap_or_else(|_| Err(late(deadline)))?;
        sink.stamp_if_needed().await?;
    }
    sink.prepare_events_table().await?;
    Ok(Box::new(sink))
}

pub(super) fn late(deadline: Duration) -> Unavailable {
    Unavailable::new(UnavailableKind::Timeout, format!("no answer within {} ms", deadline.as_millis()))
}

/// A deferred foreign key's violation uses no attempt while a later statement of its key, which may write the parent, awaits a migration.
fn hold_for_parent(violation: Rejection, missing_object: Option<String>) -> Rejection {
    match missing_object.filter(|_| Rejection::violates_foreign_key(&violation.code, &violation.message)) {
        Some(cause) => Rejection::hold(
            violation.code,
            format!("{}; a later statement of its key fails: {cause}", violation.message),
        ),
        None => violation,
    }
}

/// A fault of a statement that is the sink's own.
pub(crate) fn unavailable(fault: SqlFault) -> Unavailable {
    match fault {
        SqlFault::Unavailable(u) => u,
        SqlFault::Rejected(r) => Unavailable::new(
            UnavailableKind::Denied,
            format!("the destination rejected a ledger statement: {} ({})", r.message, r.code),
        ),
    }
}

impl<S: SqlSession> SqlSink<S> {
    /// See [`LedgerState::needs_stamp`].
    async fn stamp_if_needed(&mut self) -> Result<(), Unavailable> {
        if !self.ledger.as_ref().is_some_and(LedgerState::needs_stamp) {
            return Ok(());
        }
        match self.commit(&[], &[], DeliveryOrder::OutOfOrder).await {
            Ok(()) => litepost_engine::out_of_order::record_now(&self.context).await,
            Err(failure) => Err(self.explain_ledger_failure(failure).await),
        }
    }

    /// For a transaction that writes only to the ledger.
    async fn explain_ledger_failure(&mut self, failure: TransactionFailure) -> Unavailable {
        match failure {
            TransactionFailure::Unavailable(unavailable) => unavailable,
            TransactionFailure::Guard => self.explain_guard().await,
            TransactionFailure::Step(_, refused) | TransactionFailure::Whole(refused) => {
                unavailable(SqlFault::Rejected(refused))
            }
        }
    }

    fn applied(&self, event: &EventRef, order: DeliveryOrder) -> Result<bool, Unavailable> {
        self.ledger.as_ref().map_or(Ok(false), |state| state.applied(event, order))
    }

    /// One transaction with the ledger's part, under the deadline.
    async fn commit(
        &mut self,
        steps: &[&PlannedStatement],
        events: &[&EventRef],
        order: DeliveryOrder,
    ) -> Result<(), TransactionFailure> {
        let (mut guards, mut change) = (Vec::new(), None);
        if let Some(state) = &self.ledger {
            let (writes, after) = state.after(events, order);
            if !self.session.counts_rows() {
                guards.push(state.fence());
            }
            guards.extend(writes);
            change = Some(after);
        }
        let work = TransactionPlan { steps, guards: &guards };
        if failpoint::hit(Failpoint::RemoteBeforeApply) {
            return Err(TransactionFailure::Unavailable(late(self.deadline)));
        }
        let began = clock::instant();
        self.apply(&work, events).await.map_err(|failure| match failure {
            // No event is at fault. The next connection finds out whether it can keep records.
            TransactionFailure::Whole(refused) if refused.message.contains(records::TABLE) => {
                TransactionFailure::Unavailable(unavailable(SqlFault::Rejected(refused)))
            }
            other => other,
        })?;
        if steps.len() >= self.context.batch_events {
            self.swift = clock::instant().duration_since(began) < in_turn::SWIFT;
        }
        // An answer that was lost after its effect.
        if failpoint::hit(Failpoint::RemoteAfterApply) {
            return Err(TransactionFailure::Unavailable(late(self.deadline)));
        }
        if let (Some(state), Some(change)) = (&mut self.ledger, change) {
            state.committed(change);
        }
        Ok(())
    }

    /// Why the ledger is not as it was left.
    async fn explain_guard(&mut self) -> Unavailable {
        let Some(state) = &self.ledger else { return late(self.deadline) };
        let read = state.read();
        match self
            .session
            .query(&read.sql, &read.values)
            .await
            .map(|rows| rows.first().map(|row| LedgerMark::read(row)))
        {
            Ok(Some(mark)) => state.explain(&mark),
            Ok(None) => Unavailable::new(
                UnavailableKind::Denied,
                "the lane's row in litepost_ledger was deleted during delivery; the relay cannot tell which events \
                 were applied",
            ),
            Err(fault) => unavailable(fault),
        }
    }

    /// The missing object may be a table's column or index, so the next attempt checks again.
    fn forget_prepared_table(&mut self, event: &EventRef, rejection: &Rejection) {
        if rejection.retry == RetryHint::Hold {
            self.numbers.forget(&event.topic);
        }
    }

    async fn in_order(&mut self, events: &[EventRef]) -> Vec<Outcome> {
        let mut answer = EventOutcomes::new(events.len());
        let mut fresh = Vec::new();
        for (at, event) in events.iter().enumerate() {
            match self.applied(event, DeliveryOrder::InOrder) {
                Ok(true) => answer.set(at, Outcome::Delivered),
                Ok(false) => fresh.push(at),
                Err(u) => return give_up(answer, &u),
            }
        }
        let alone = fresh.first().is_some_and(|&at| self.timeouts.goes_alone(&events[at]));
        let most = if self.swift && !alone { usize::MAX } else { self.context.batch_events.max(1) };
        let most = if alone { most.min(GROWN_MAX) } else { most };
        fresh.truncate(self.cautious.unwrap_or(usize::MAX).min(most));
        let mut stop: Option<(usize, Rejection)> = None;
        let mut planned = Vec::with_capacity(fresh.len());
        for &at in &fresh {
            match self.plan(&events[at], planned.iter().any(planning::changes_destination)).await {
                Ok(Some(p)) => planned.push(p),
                Ok(None) => break,
                Err(SqlFault::Rejected(rejection)) => {
                    stop = Some((at, rejection));
                    break;
                }
                Err(SqlFault::Unavailable(u)) => return give_up(answer, &u),
            }
        }
        let steps: Vec<&PlannedStatement> = planned.iter().collect();
        let committing: Vec<&EventRef> = fresh.iter().take(steps.len()).map(|&at| &events[at]).collect();
        let done = match self.in_turn(&steps, &committing).await {
            Ok(done) => done,
            Err(u) => return give_up(answer, &u),
        };
        fresh.drain(..done).for_each(|at| answer.set(at, Outcome::Delivered));
        let (steps, committing) = (&steps[done..], &committing[done..]);
        let (len, refused) = match self.beginning(steps, committing, DeliveryOrder::InOrder, alone).await {
            Ok(committed) => committed,
            Err(u) => return give_up(answer, &u),
        };
        // What cannot be planned is refused once all before it is committed: otherwise it is for the next delivery.
        stop = refused.map(|(at, rejection)| (fresh[at], rejection)).or(stop.filter(|_| len == steps.len()));
        fresh[..len].iter().for_each(|&at| answer.set(at, Outcome::Delivered));
        self.cautious = match (&stop, self.cautious) {
            (Some(_), _) => Some(CAUTIOUS_EVENTS),
            (None, Some(events)) if events < 1 << 20 => Some(events * 2),
            _ => None,
        };
        if let Some((at, rejection)) = stop {
            self.forget_prepared_table(&events[at], &rejection);
            answer.set(at, Outcome::Rejected(rejection));
        }
        answer.finish()
    }

    /// Commits one batch of these, or as much of its beginning as the target takes: how many that were, and which one was
    /// refused. With `alone` only the first, unless a deferred constraint needs the others.
    async fn beginning(
        &mut self,
        steps: &[&PlannedStatement],
        events: &[&EventRef],
        order: DeliveryOrder,
        mut alone: bool,
    ) -> Result<(usize, Option<(usize, Rejection)>), Unavailable> {
        let whole = steps.len().min(self.context.batch_events.max(1));
        let mut len = if alone { whole.min(1) } else { whole };
        let mut refused = None;
        let mut missing_object = None;
        let mut beginnings = PrefixSearch::default();
        while len > 0 {
            match self.commit(&steps[..len], &events[..len], order).await {
                Ok(()) => break,
                Err(TransactionFailure::Step(index, rejection)) => {
                    len = index.min(len - 1);
                    let group_at = |index: usize| OrderingGroup::of(events[index], self.context.ordering);
                    if rejection.retry == RetryHint::Hold && group_at(len) == group_at(0) {
                        missing_object = Some(rejection.message.clone());
                    }
                    refused = Some((len, rejection));
                    beginnings = PrefixSearch::default();
                }
                Err(TransactionFailure::Whole(_)) if alone && whole > 1 => (len, alone) = (whole, false),
                Err(TransactionFailure::Whole(rejection)) => match beginnings.after(len) {
                    // What is refused for good (too large) is not healed by more events.
                    Some(other) if len > 1 || rejection.retry != RetryHint::Never => {
                        len = other;
                        refused = None;
                    }
                    _ => {
                        len = 0;
                        refused = Some((0, hold_for_parent(rejection, missing_object.take())));
                    }
                },
                Err(TransactionFailure::Guard) => return Err(self.explain_guard().await),
                Err(TransactionFailure::Unavailable(u)) => return Err(u),
            }
        }
        Ok((len, refused))
    }
}

impl<S: SqlSession> Sink for SqlSink<S> {
    fn deliver<'a>(&'a mut self, batch: &'a Batch) -> BoxFuture<'a, Vec<Outcome>> {
        Box::pin(async move {
            if self.used_up {
                let why =
                    Unavailable::new(UnavailableKind::Connect, "the connection was abandoned and must be reopened");
                return give_up(EventOutcomes::new(batch.events.len()), &why);
            }
            // Dropped in the middle, the session is in an unknown state: only a full answer makes it usable again.
            self.used_up = true;
            let mut outcomes = match batch.order {
                DeliveryOrder::InOrder => self.in_order(&batch.events).await,
                DeliveryOrder::OutOfOrder => self.deliver_out_of_order(&batch.events).await,
            };
            if let Some(dead_rows) = &mut self.dead_rows {
                dead_rows.note_outcomes(&batch.events, &mut outcomes).await;
            }
            self.used_up = outcomes.iter().any(|o| matches!(o, Outcome::Unavailable(_)));
            outcomes
        })
    }

    fn applied(&self) -> Option<AppliedEvents> {
        self.ledger.as_ref().map(LedgerState::remembered)
    }

    /// Of a transaction that got no answer nobody knows whether it will be there tomorrow.
    fn confirmed(&self) -> Option<Seq> {
        self.ledger.as_ref().filter(|_| !self.used_up).map(|state| Seq(state.mark().seq))
    }

    fn is_closed(&mut self) -> bool {
        self.ledger.as_ref().is_some_and(|state| state.gauge().is_due())
    }

    fn close(&mut self) -> BoxFuture<'_, ()> {
        self.session.close()
    }
}
