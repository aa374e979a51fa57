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
use litepost_engine::recovery::Ledger;
use litepost_engine::sink::SinkCapabilities;

use litepost_core::{Event, OrderingGroup, Outcome, Rejection, RetryHint, Seq, StopReason, Unavailable};
use litepost_store::earlier;
use litepost_store::lanes::DestinationFilter;

use self::moved::{MovedEventMatches, MovedTableCheck};
use self::parents::ParentTables;
use self::uncertain::UncertainEvents;
use crate::inspect::InspectionFinding;
use crate::rename::RenameDetector;
use crate::sink::{Batch, LedgerAccess, LedgerSelector, Sink, SinkContext, SinkFactory};
use crate::stores::OutboxLocation;

/// A SQL destination's factory, for one outbox file.
pub(crate) struct CheckedFactory {
    pub(crate) inner: Arc<dyn SinkFactory>,
    pub(crate) outbox: OutboxLocation,
    pub(crate) rename_detector: RenameDetector,
    /// The filters of the file's other SQL destinations; `None` if this one executes no statements.
    pub(crate) other_filters: Option<Arc<[DestinationFilter]>>,
    /// In a `db_dir`, the files of the tables that the destination lists before this one.
    pub(crate) earlier_files: Arc<[PathBuf]>,
    /// Whether sqloutbox would have sent this file's INSERTs as `INSERT OR IGNORE`.
    pub(crate) drops_bad_rows: bool,
    /// Whether a statement without a key follows a dead letter for its row.
    pub(crate) follows_dead_rows: bool,
}

impl SinkFactory for CheckedFactory {
    fn wrapped_factory(&self) -> Option<Arc<dyn SinkFactory>> {
        Some(Arc::clone(&self.inner))
    }

    fn capabilities(&self) -> SinkCapabilities {
        let mut capabilities = self.inner.capabilities();
        capabilities.orders_lanes |= !self.earlier_files.is_empty();
        capabilities
    }

    /// Connects, and wraps the sink in the checks that read the outbox. Refuses a destination that seems to have been
    /// renamed, because it would repeat statements.
    fn connect<'a>(&'a self, context: &'a SinkContext) -> BoxFuture<'a, Result<Box<dyn Sink>, Unavailable>> {
        Box::pin(async move {
            if let Some(InspectionFinding { message, hint, .. }) = self.rename_detector.find_rename().await? {
                return Err(Unavailable::stopped(StopReason::Renamed, &message, hint));
            }

            let dead_rows = self.follows_dead_rows.then(|| self.outbox.store().into());
            let inner = self.inner.connect(&SinkContext { dead_rows, ..context.clone() }).await?;
            let moved_table_check = MovedTableCheck::new(
                Arc::clone(&self.inner),
                self.outbox.clone(),
                self.other_filters.clone(),
                context.clone(),
            );
            let uncertain_events = UncertainEvents::new(self.outbox.clone(), context.clone());

            Ok(Box::new(CheckedSink {
                inner,
                moved_table_check,
                uncertain_events,
                parent_tables: ParentTables::new(Arc::clone(&self.earlier_files), Arc::clone(&context.destination)),
                drops_bad_rows: self.drops_bad_rows,
                outbox: self.outbox.clone(),
                context: context.clone(),
            }) as Box<dyn Sink>)
        })
    }

    fn ledger(&self) -> Option<Arc<dyn LedgerAccess>> {
        Some(Arc::new(CheckedLedger {
            inner: self.inner.ledger()?,
            factory: Arc::clone(&self.inner),
            outbox: self.outbox.clone(),
            other_filters: self.other_filters.clone(),
        }))
    }
}

/// A destination's ledger, together with what the previous destinations of its tables have applied.
struct CheckedLedger {
    inner: Arc<dyn LedgerAccess>,
    factory: Arc<dyn SinkFactory>,
    outbox: OutboxLocation,
    other_filters: Option<Arc<[DestinationFilter]>>,
}

impl LedgerAccess for CheckedLedger {
    fn read<'a>(
        &'a self,
        selector: &'a LedgerSelector,
        with_events: bool,
    ) -> BoxFuture<'a, Result<Ledger, Unavailable>> {
        self.inner.read(selector, with_events)
    }

    fn rename<'a>(&'a self, from: &'a LedgerSelector, to: &'a str) -> BoxFuture<'a, Result<(), Unavailable>> {
        self.inner.rename(from, to)
    }

    fn inherited<'a>(&'a self, context: &'a SinkContext) -> BoxFuture<'a, Result<Vec<Seq>, Unavailable>> {
        let check = MovedTableCheck::new(
            Arc::clone(&self.factory),
            self.outbox.clone(),
            self.other_filters.clone(),
            context.clone(),
        );
        Box::pin(check.applied_expiring_events())
    }
}

struct CheckedSink {
    inner: Box<dyn Sink>,
    moved_table_check: MovedTableCheck,
    uncertain_events: UncertainEvents,
    parent_tables: ParentTables,
    drops_bad_rows: bool,
    outbox: OutboxLocation,
    context: SinkContext,
}

impl CheckedSink {
    /// Delivers the events before the first one that an operator must decide about, or rejects that one if it leads the
    /// batch. The remaining events are deferred.
    async fn deliver_until_uncertain(&mut self, batch: &Batch) -> Result<Vec<Outcome>, Unavailable> {
        // An event is uncertain if it may have been applied before the outbox was restored, repaired or failed over.
        let mut first_rejection = self.uncertain_events.find_first_uncertain(batch).await?;
        let certain_count = first_rejection.as_ref().map_or(batch.events.len(), |(index, _)| *index);
        let events: Vec<&Event> = batch.events[..certain_count].iter().map(|event| &**event).collect();

        // An event is superseded if its table's previous destination may have applied later statements. It is rejected
        // too, unless an operator has already replayed it.
        let MovedEventMatches { applied_indexes, superseded_indexes } =
            self.moved_table_check.find_moved_events(&events, || batch.is_late()).await?;
        for index in superseded_indexes {
            if !self.uncertain_events.was_replayed_in_place(batch, index, moved::SUPERSEDED).await? {
                first_rejection = Some((index, moved::superseded_rejection()));
                break;
            }
        }

        let mut outcomes = match first_rejection {
            None => return Ok(self.deliver_unapplied(batch, &applied_indexes).await),
            Some((0, rejection)) => vec![Outcome::Rejected(rejection)],
            Some((index, _)) => {
                let events = batch.events[..index].to_vec();
                let leading_batch = Batch { order: batch.order, events, begin_until: batch.begin_until };
                self.deliver_unapplied(&leading_batch, &applied_indexes).await
            }
        };
        outcomes.resize(batch.events.len(), Outcome::Deferred);
        Ok(outcomes)
    }

    /// Delivers the events except those at `applied_indexes`, which the database has from another destination.
    async fn deliver_unapplied(&mut self, batch: &Batch, applied_indexes: &[usize]) -> Vec<Outcome> {
        if applied_indexes.is_empty() {
            return self.inner.deliver(batch).await;
        }

        let unapplied_indexes: Vec<usize> =
            (0..batch.events.len()).filter(|index| applied_indexes.binary_search(index).is_err()).collect();
        let mut outcomes = vec![Outcome::Delivered; batch.events.len()];
        if unapplied_indexes.is_empty() {
            return outcomes;
        }

        let events = unapplied_indexes.iter().map(|&index| batch.events[index].clone()).collect();
        let unapplied_batch = Batch { order: batch.order, events, begin_until: batch.begin_until };
        let mut sink_outcomes = self.inner.deliver(&unapplied_batch).await.into_iter();

        // An applied event counts as delivered, unless an earlier event of its ordering group was not delivered.
        let mut stopped_groups = HashSet::new();
        for (index, event) in batch.events.iter().enumerate() {
            let group = OrderingGroup::of(event, self.context.ordering);
            if unapplied_indexes.binary_search(&index).is_ok() {
                outcomes[index] = sink_outcomes.next().unwrap_or(Outcome::Deferred);
            } else if stopped_groups.contains(&group) {
                outcomes[index] = Outcome::Deferred;
            }
            if !matches!(outcomes[index], Outcome::Delivered) {
                stopped_groups.insert(group);
            }
        }
        outcomes
    }
}

impl Sink for CheckedSink {
    /// Delivers the batch, and then adjusts how its constraint violations are retried.
    fn deliver<'a>(&'a mut self, batch: &'a Batch) -> BoxFuture<'a, Vec<Outcome>> {
        Box::pin(async move {
            let mut outcomes = match self.deliver_until_uncertain(batch).await {
                Ok(outcomes) => outcomes,
                Err(outage) => return vec![Outcome::Unavailable(outage.unsent()); batch.events.len()],
            };

            for (outcome, event) in outcomes.iter_mut().zip(&batch.events) {
                let Outcome::Rejected(rejection) = outcome else { continue };
                // A row that sqloutbox's `INSERT OR IGNORE` would have dropped is not retried.
                if self.drops_bad_rows {
                    bad_rows::make_rejection_permanent(event, rejection);
                }
            }

            // In a `db_dir`, the missing parent row may be pending in an earlier table's file. Then try again.
            if let Some(index) = outcomes.iter().position(is_foreign_key_violation)
                && self.parent_tables.wait_for_parent(&batch.events[index]).await
            {
                outcomes
                    .iter_mut()
                    .filter(|outcome| is_foreign_key_violation(outcome))
                    .for_each(|outcome| *outcome = Outcome::Deferred);
            }

            // It may also come from an earlier event of this outbox. Then the violation costs no attempt.
            let mut violations: Vec<(&mut Rejection, (Seq, OrderingGroup))> = Vec::new();
            for (outcome, event) in outcomes.iter_mut().zip(&batch.events) {
                if is_foreign_key_violation(outcome)
                    && let Outcome::Rejected(rejection) = outcome
                {
                    violations.push((rejection, (event.seq, OrderingGroup::of(event, self.context.ordering))));
                }
            }
            if !violations.is_empty() {
                let events: Vec<(Seq, OrderingGroup)> = violations.iter().map(|(_, event)| event.clone()).collect();
                let outbox = self.outbox.clone();
                let context = self.context.clone();
                let task_result =
                    tokio::task::spawn_blocking(move || may_depend_on_earlier_events(&outbox, &context, &events)).await;

                // If the file cannot be read, no attempt is counted.
                let dependency_flags =
                    task_result.ok().and_then(Result::ok).unwrap_or_else(|| vec![true; violations.len()]);
                let dependent_violations =
                    violations.into_iter().zip(dependency_flags).filter(|(_, may_depend)| *may_depend);
                for ((rejection, _event), _may_depend) in dependent_violations {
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
fn may_depend_on_earlier_events(
    outbox: &OutboxLocation,
    context: &SinkContext,
    events: &[(Seq, OrderingGroup)],
) -> Result<Vec<bool>, StoreError> {
    let destination = &*context.destination;
    let lane = context.lane.index;
    outbox
        .store()
        .read(|snapshot| earlier::may_wait(snapshot, destination, lane, events, Rejection::violates_foreign_key))
}

/// Whether the outcome is a foreign key violation that would cost the event an attempt.
fn is_foreign_key_violation(outcome: &Outcome) -> bool {
    let Outcome::Rejected(Rejection { retry, code, message, .. }) = outcome else { return false };
    *retry == RetryHint::Policy && Rejection::violates_foreign_key(code, message)
}
