//! The decisions about a SQL destination that need its outbox file: it does not connect under a new name, it does not
//! repeat what was applied before a table moved to it or the outbox was restored, and a foreign key violation costs no attempt
//! while the missing row may still be on its way. In a `db_dir`, a bad row does not stop its table.
//!
//! Put around every SQL destination's factory by the configuration. Invariant: the file is only read.

mod bad_rows;
mod moved;
mod parents;
mod uncertain;

use std::collections::HashSet;
use std::path::PathBuf;
use std::sync::Arc;

use futures_util::future::BoxFuture;
use litepost::StoreError;

use litepost::locate::DestinationFilter;
use litepost_core::{Event, OrderingGroup, Outcome, Rejection, RetryHint, Seq, StopReason, Unavailable};
use litepost_store::earlier;

use self::moved::{MovedEventMatches, MovedTableCheck};
use self::parents::ParentTables;
use self::uncertain::UncertainEvents;
use crate::inspect::InspectionFinding;
use crate::rename::RenameDetector;
use crate::sink::{Batch, Sink, SinkContext, SinkFactory};
use crate::stores::OutboxLocation;

/// A SQL destination's factory, for one outbox file.
pub(crate) struct CheckedFactory {
    pub(crate) inner: Arc<dyn SinkFactory>,
    pub(crate) outbox: OutboxLocation,
    pub(crate) renames: RenameDetector,
    /// The filters of the file's other SQL destinations; `None` if this one executes no statements.
    pub(crate) others: Option<Arc<[DestinationFilter]>>,
    /// In a `db_dir`, the files of the tables that the destination lists before this one.
    pub(crate) earlier_files: Arc<[PathBuf]>,
    /// Whether sqloutbox would have sent this file's INSERTs as `INSERT OR IGNORE`.
    pub(crate) drops_bad_rows: bool,
}

impl SinkFactory for CheckedFactory {
    fn wrapped_factory(&self) -> Option<Arc<dyn SinkFactory>> {
        Some(Arc::clone(&self.inner))
    }

    fn orders_lanes(&self) -> bool {
        !self.earlier_files.is_empty() || self.inner.orders_lanes()
    }

    fn connect<'a>(&'a self, context: &'a SinkContext) -> BoxFuture<'a, Result<Box<dyn Sink>, Unavailable>> {
        Box::pin(async move {
            if let Some(InspectionFinding { message, hint, .. }) = self.renames.find().await? {
                return Err(Unavailable::stopped(StopReason::Renamed, &message, &hint));
            }
            let inner = self.inner.connect(context).await?;
            let moved = MovedTableCheck::new(
                Arc::clone(&self.inner),
                self.outbox.clone(),
                self.others.clone(),
                context.clone(),
            );
            let uncertain = UncertainEvents::new(self.outbox.clone(), context.clone());
            Ok(Box::new(CheckedSink {
                inner,
                moved,
                uncertain,
                parents: ParentTables::new(Arc::clone(&self.earlier_files), Arc::clone(&context.destination)),
                drops_bad_rows: self.drops_bad_rows,
                outbox: self.outbox.clone(),
                context: context.clone(),
            }) as Box<dyn Sink>)
        })
    }

    fn inherited<'a>(&'a self, context: &'a SinkContext) -> BoxFuture<'a, Result<Vec<Seq>, Unavailable>> {
        Box::pin(
            MovedTableCheck::new(Arc::clone(&self.inner), self.outbox.clone(), self.others.clone(), context.clone())
                .expiring(),
        )
    }
}

struct CheckedSink {
    inner: Box<dyn Sink>,
    moved: MovedTableCheck,
    uncertain: UncertainEvents,
    parents: ParentTables,
    drops_bad_rows: bool,
    outbox: OutboxLocation,
    context: SinkContext,
}

impl CheckedSink {
    /// Delivers the events before the first one that an operator must decide about, or rejects that one.
    async fn deliver_certain(&mut self, batch: &Batch) -> Result<Vec<Outcome>, Unavailable> {
        let mut refused = self.uncertain.first(batch).await?;
        let certain = &batch.events[..refused.as_ref().map_or(batch.events.len(), |(at, _)| *at)];
        let events: Vec<&Event> = certain.iter().map(|event| &**event).collect();
        let MovedEventMatches { applied, superseded } = self.moved.find(&events, || batch.is_late()).await?;
        for at in superseded {
            if !self.uncertain.was_put_back(batch, at, moved::SUPERSEDED).await? {
                refused = Some((at, moved::rejection()));
                break;
            }
        }
        let mut outcomes = match refused {
            None => return Ok(self.deliver_new(batch, &applied).await),
            Some((0, rejection)) => vec![Outcome::Rejected(rejection)],
            Some((at, _)) => {
                let (events, upcoming) = (batch.events[..at].to_vec(), Arc::new([]));
                let first = Batch { order: batch.order, events, upcoming, begin_until: batch.begin_until };
                self.deliver_new(&first, &applied).await
            }
        };
        outcomes.resize(batch.events.len(), Outcome::Deferred);
        Ok(outcomes)
    }

    /// Delivers the events except those at the indexes `applied`, which the database has from another destination.
    async fn deliver_new(&mut self, batch: &Batch, applied: &[usize]) -> Vec<Outcome> {
        if applied.is_empty() {
            return self.inner.deliver(batch).await;
        }
        let new: Vec<usize> = (0..batch.events.len()).filter(|at| applied.binary_search(at).is_err()).collect();
        let mut outcomes = vec![Outcome::Delivered; batch.events.len()];
        if new.is_empty() {
            return outcomes;
        }
        let events = new.iter().map(|&at| batch.events[at].clone()).collect();
        let rest = Batch { order: batch.order, events, upcoming: Arc::new([]), begin_until: batch.begin_until };
        let mut answers = self.inner.deliver(&rest).await.into_iter();
        let mut stopped = HashSet::new();
        for (at, event) in batch.events.iter().enumerate() {
            let line = OrderingGroup::of(event, self.context.ordering);
            if new.binary_search(&at).is_ok() {
                outcomes[at] = answers.next().unwrap_or(Outcome::Deferred);
            } else if stopped.contains(&line) {
                outcomes[at] = Outcome::Deferred;
            }
            if !matches!(outcomes[at], Outcome::Delivered) {
                stopped.insert(line);
            }
        }
        outcomes
    }
}

impl Sink for CheckedSink {
    fn deliver<'a>(&'a mut self, batch: &'a Batch) -> BoxFuture<'a, Vec<Outcome>> {
        Box::pin(async move {
            let mut outcomes = match self.deliver_certain(batch).await {
                Ok(outcomes) => outcomes,
                Err(why) => return vec![Outcome::Unavailable(why.unsent()); batch.events.len()],
            };
            for (outcome, event) in outcomes.iter_mut().zip(&batch.events) {
                let Outcome::Rejected(rejection) = outcome else { continue };
                if self.drops_bad_rows {
                    bad_rows::reject_for_good(event, rejection);
                }
            }
            if let Some(at) = outcomes.iter().position(is_violation)
                && self.parents.may_arrive(&batch.events[at]).await
            {
                outcomes.iter_mut().filter(|outcome| is_violation(outcome)).for_each(|one| *one = Outcome::Deferred);
            }
            let mut violations: Vec<(&mut Rejection, (Seq, OrderingGroup))> = Vec::new();
            for (outcome, event) in outcomes.iter_mut().zip(&batch.events) {
                if is_violation(outcome)
                    && let Outcome::Rejected(rejection) = outcome
                {
                    violations.push((rejection, (event.seq, OrderingGroup::of(event, self.context.ordering))));
                }
            }
            if !violations.is_empty() {
                let events: Vec<(Seq, OrderingGroup)> = violations.iter().map(|(_, event)| event.clone()).collect();
                let (outbox, context) = (self.outbox.clone(), self.context.clone());
                let asked = tokio::task::spawn_blocking(move || dependents(&outbox, &context, &events)).await;
                // If the file cannot be read, no attempt is counted.
                let waits = asked.ok().and_then(Result::ok).unwrap_or_else(|| vec![true; violations.len()]);
                for ((rejection, _), _) in violations.into_iter().zip(waits).filter(|(_, waits)| *waits) {
                    rejection.retry = RetryHint::Hold;
                    rejection.message.push_str(" (not counted while an earlier event is blocked or pending)");
                }
            }
            outcomes
        })
    }

    litepost_sinks::forward_sink!(inner);
}

/// For each event, whether it may depend on an earlier one that is not delivered yet.
fn dependents(
    outbox: &OutboxLocation,
    context: &SinkContext,
    events: &[(Seq, OrderingGroup)],
) -> Result<Vec<bool>, StoreError> {
    let (destination, lane) = (&*context.destination, context.lane.index);
    outbox
        .store()
        .read(|snapshot| earlier::may_wait(snapshot, destination, lane, events, Rejection::violates_foreign_key))
}

/// Whether a foreign key violation would cost the event an attempt.
fn is_violation(outcome: &Outcome) -> bool {
    let Outcome::Rejected(Rejection { retry, code, message, .. }) = outcome else { return false };
    *retry == RetryHint::Policy && Rejection::violates_foreign_key(code, message)
}
