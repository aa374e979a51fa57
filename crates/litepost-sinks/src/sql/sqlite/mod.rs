//! `sqlite`: executes statement events in another SQLite file, each exactly once.
//!
//! A batch and its ledger row commit in one transaction of the target, so a crash anywhere applies nothing twice and
//! a relay with an older fencing token cannot commit. A statement that fails is undone alone; what stands
//! before it commits. Works on threads that may block, with one connection per lane.

mod bind;
mod cascades;
mod checks;
mod executor;
mod guard;
mod inspect;
mod ledger;
mod numbers;
mod session;
mod worker;

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use litepost_core::pipeline::DeliveryOrder;
use litepost_core::{AppliedEvents, EventRef, Outcome, Seq, Unavailable, UnavailableKind};
use litepost_engine::recovery::Ledger;
use litepost_engine::sink::SinkCapabilities;
use litepost_sql::ledger::records::LedgerGauge;
use litepost_sql::sqlite::{Database, check_url_options};
use rusqlite::InterruptHandle;

use self::session::SqliteSession;
use self::worker::WorkerHandle;
use super::shared::timeouts::{LaneTimeouts, trial_limit, was_stopped};
use super::shared::{SqlSinkOptions, TimeoutTracker};
use crate::inspect::InspectionFinding;
use crate::sink::{
    Batch, LedgerAccess, LedgerSelector, Sink, SinkConfigError, SinkContext, SinkFactory, SinkSettings, SinkType,
};
use crate::warning;

pub(crate) const TYPE: SinkType = SinkType {
    name: "sqlite",
    summary: "executes statement events in another SQLite file",
    acknowledged: "the statement and its ledger row are committed and synced to disk",
    duplicates: "none, because the ledger commits with the statements. With `dedupe = \"none\"`, a crash can repeat \
        recent statements",
    statements: true,
    connection_schema: || schemars::schema_for!(Database),
    build,
};

/// What to write instead of the options that other clients read in a SQLite URL.
const URL_REPLACEMENTS: &[(&[&str], &str)] = &[
    (&["mode"], "the relay writes to the file in any case; to let it create the file, set connection.create = true"),
    (&["foreignkeys", "fk"], "set connection.foreign_keys"),
    (&["pragma"], "the relay sets its own pragmas; for foreign keys, set connection.foreign_keys"),
];

#[derive(Clone, Debug)]
struct TargetSettings {
    database: Database,
    options: SqlSinkOptions,
}

struct Factory {
    settings: TargetSettings,
    timeouts: TimeoutTracker,
}

fn build(settings: &SinkSettings) -> Result<Arc<dyn SinkFactory>, SinkConfigError> {
    let (database, options) = (Database::new(settings)?, SqlSinkOptions::read_with_outbox_seq(settings)?);
    let factory = Factory { settings: TargetSettings { database, options }, timeouts: TimeoutTracker::default() };
    Ok(warning::attach(Arc::new(factory), check_url_options(settings, URL_REPLACEMENTS)?))
}

impl SinkFactory for Factory {
    fn connect<'a>(&'a self, context: &'a SinkContext) -> BoxFuture<'a, Result<Box<dyn Sink>, Unavailable>> {
        Box::pin(async move {
            let (settings, context) = (self.settings.clone(), context.clone());
            let opened = blocking({
                let context = context.clone();
                move || SqliteSession::open(&settings, context)
            });
            let mut target = opened.await?;
            target.check_against_log().await?;
            let (is_stamped, target) = blocking(move || Ok((target.begin_delivery()?, target))).await?;
            if is_stamped {
                litepost_engine::out_of_order::record_now(&context).await?;
            }
            let (interrupt, applied, gauge) = (target.interrupt_handle(), target.applied(), target.gauge());
            let worker = WorkerHandle::begin(target)?;
            let (timeouts, limit) = (self.timeouts.of(&context), trial_limit(context.deadline));
            Ok(Box::new(SqliteSink { worker, interrupt: Arc::new(interrupt), applied, gauge, timeouts, limit })
                as Box<dyn Sink>)
        })
    }

    fn inspect<'a>(&'a self, context: &'a SinkContext) -> BoxFuture<'a, Result<Vec<InspectionFinding>, Unavailable>> {
        Box::pin(async move {
            let (settings, context) = (self.settings.clone(), context.clone());
            blocking(move || inspect::inspect(&settings, &context)).await
        })
    }

    fn capabilities(&self) -> SinkCapabilities {
        // The ledger's watermark follows the batches of a lane, one after the other. (SQLite has one writer anyway.)
        SinkCapabilities {
            needs_watermark: true,
            remembers: self.settings.options.keeps_ledger(),
            ..SinkCapabilities::default()
        }
    }

    fn ledger(&self) -> Option<Arc<dyn LedgerAccess>> {
        self.settings.options.keeps_ledger().then(|| Arc::new(FileLedger(self.settings.database.clone())) as _)
    }
}

struct FileLedger(Database);

impl LedgerAccess for FileLedger {
    fn read<'a>(
        &'a self,
        selector: &'a LedgerSelector,
        with_events: bool,
    ) -> BoxFuture<'a, Result<Ledger, Unavailable>> {
        Box::pin(async move {
            let (path, selector) = (self.0.path.clone(), selector.clone());
            if self.0.create && !path.exists() {
                return Ok(Ledger::default());
            }
            blocking(move || session::read_ledger(&path, &selector, with_events)).await
        })
    }

    fn rename<'a>(&'a self, from: &'a LedgerSelector, to: &'a str) -> BoxFuture<'a, Result<(), Unavailable>> {
        let (path, from, to) = (self.0.path.clone(), from.clone(), to.to_owned());
        Box::pin(async move { blocking(move || ledger::rename(&path, &from, &to)).await })
    }
}

struct SqliteSink {
    worker: WorkerHandle,
    interrupt: Arc<InterruptHandle>,
    applied: Option<AppliedEvents>,
    gauge: Option<Arc<LedgerGauge>>,
    timeouts: LaneTimeouts,
    /// How long a statement may run in its trial.
    limit: Duration,
}

impl SqliteSink {
    /// Applies a batch. If the delivery is dropped meanwhile, its events have timed out.
    async fn apply(&self, batch: &Batch, limit: Option<Duration>) -> Vec<Outcome> {
        let events: Vec<&EventRef> = batch.events.iter().collect();
        let watch = self.timeouts.watch(&events);
        let mut stop = InterruptOnDrop(Some(Arc::clone(&self.interrupt)));
        let outcomes = self.worker.apply(batch, limit).await;
        stop.0 = None;
        match outcomes.as_deref() {
            Ok([Outcome::Rejected(rejection)]) if was_stopped(rejection) => {
                watch.cancel();
                return vec![Outcome::Rejected(self.timeouts.charge_if_at_fault(&batch.events[0], rejection.clone()))];
            }
            Ok(outcomes) if outcomes.contains(&Outcome::Delivered) => watch.record_commit(),
            Ok(_) => watch.record_answer(),
            Err(_) => watch.cancel(),
        }
        outcomes.unwrap_or_else(|unavailable| vec![Outcome::Unavailable(unavailable); batch.events.len()])
    }
}

/// Stops the statement under way when the delivery is dropped at its deadline.
struct InterruptOnDrop(Option<Arc<InterruptHandle>>);

impl Drop for InterruptOnDrop {
    fn drop(&mut self) {
        if let Some(handle) = &self.0 {
            handle.interrupt();
        }
    }
}

impl Sink for SqliteSink {
    fn applied(&self) -> Option<AppliedEvents> {
        self.applied.clone()
    }

    fn confirmed(&self) -> Option<Seq> {
        self.gauge.as_ref().map(|gauge| Seq(gauge.reached()))
    }

    fn is_closed(&mut self) -> bool {
        self.gauge.as_ref().is_some_and(|gauge| gauge.is_due())
    }

    fn deliver<'a>(&'a mut self, batch: &'a Batch) -> BoxFuture<'a, Vec<Outcome>> {
        Box::pin(async move {
            let only = match batch.order {
                DeliveryOrder::InOrder => {
                    batch.events.first().filter(|event| self.timeouts.goes_alone(event)).map(|_| 0)
                }
                DeliveryOrder::OutOfOrder => self.timeouts.pick_single_event(&batch.events),
            };
            let Some(at) = only else { return self.apply(batch, None).await };
            let event = &batch.events[at];
            let alone = Batch { events: vec![event.clone()], ..*batch };
            let limit = self.timeouts.is_suspect(event).then_some(self.limit);
            let outcome = self.apply(&alone, limit).await.pop().unwrap_or(Outcome::Deferred);
            if batch.events.len() > 1 && matches!(&outcome, Outcome::Rejected(rejection) if !was_stopped(rejection)) {
                // A deferred constraint may need the events that follow.
                return self.apply(batch, None).await;
            }
            let mut outcomes = vec![Outcome::Deferred; batch.events.len()];
            outcomes[at] = outcome;
            outcomes
        })
    }
}

/// Begins at once.
fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, Unavailable> + Send + 'static,
) -> impl Future<Output = Result<T, Unavailable>> {
    let begun = tokio::task::spawn_blocking(work);
    let broken = |e| Unavailable::new(UnavailableKind::Server, format!("the destination's thread failed: {e}"));
    async move { begun.await.unwrap_or_else(|e| Err(broken(e))) }
}
