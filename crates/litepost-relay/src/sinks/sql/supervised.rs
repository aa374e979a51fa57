//! The two decisions about a SQL destination that need its outbox file: it does not connect under a new name, and a
//! foreign key violation costs no attempt while the missing row may still be on its way.
//!
//! Put around every SQL destination's factory by the configuration. Invariant: the file is only read.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use futures_util::future::BoxFuture;
use litepost::StoreError;
use litepost::connection::{self, Access};
use litepost::lanes::{Dependent, may_wait_for_earlier};
use litepost_core::{Applied, Line, Outcome, Rejection, RetryHint, Seq, Unavailable, UnavailableKind};

use crate::inspect::Finding;
use crate::rename::Detector;
use crate::sink::{Batch, LedgerOf, LedgerRow, Sink, SinkContext, SinkFactory};

/// A SQL destination's factory, for one outbox file.
pub(crate) struct Supervised {
    pub(crate) inner: Arc<dyn SinkFactory>,
    pub(crate) outbox: PathBuf,
    pub(crate) renames: Detector,
}

#[warn(clippy::missing_trait_methods, reason = "a default method would hide the destination's own")]
impl SinkFactory for Supervised {
    fn connect<'a>(&'a self, context: &'a SinkContext) -> BoxFuture<'a, Result<Box<dyn Sink>, Unavailable>> {
        Box::pin(async move {
            if let Some(Finding { message, hint, .. }) = self.renames.find().await? {
                return Err(Unavailable::new(UnavailableKind::Denied, format!("{message}; {hint}")));
            }
            let inner = self.inner.connect(context).await?;
            Ok(Box::new(SupervisedSink { inner, outbox: self.outbox.clone(), context: context.clone() })
                as Box<dyn Sink>)
        })
    }

    fn inspect<'a>(&'a self, context: &'a SinkContext) -> BoxFuture<'a, Result<Vec<Finding>, Unavailable>> {
        self.inner.inspect(context)
    }

    fn needs_watermark(&self) -> bool {
        self.inner.needs_watermark()
    }

    fn remembers(&self) -> bool {
        self.inner.remembers()
    }

    fn reads_ahead(&self) -> bool {
        self.inner.reads_ahead()
    }

    fn is_exclusive(&self) -> bool {
        self.inner.is_exclusive()
    }

    fn batches_at_once(&self) -> usize {
        self.inner.batches_at_once()
    }

    fn ledger<'a>(&'a self, who: &'a LedgerOf) -> BoxFuture<'a, Result<Option<Vec<LedgerRow>>, Unavailable>> {
        self.inner.ledger(who)
    }

    fn rename_ledger<'a>(&'a self, from: &'a LedgerOf, to: &'a str) -> BoxFuture<'a, Result<(), Unavailable>> {
        self.inner.rename_ledger(from, to)
    }
}

struct SupervisedSink {
    inner: Box<dyn Sink>,
    outbox: PathBuf,
    context: SinkContext,
}

#[warn(clippy::missing_trait_methods, reason = "a default method would hide the destination's own")]
impl Sink for SupervisedSink {
    fn deliver<'a>(&'a mut self, batch: &'a Batch) -> BoxFuture<'a, Vec<Outcome>> {
        Box::pin(async move {
            let mut outcomes = self.inner.deliver(batch).await;
            let mut violations: Vec<(&mut Rejection, (Seq, Line))> = Vec::new();
            for (outcome, event) in outcomes.iter_mut().zip(&batch.events) {
                if let Outcome::Rejected(rejection) = outcome
                    && rejection.retry == RetryHint::Policy
                    && violates_foreign_key(&rejection.code, &rejection.message)
                {
                    violations.push((rejection, (event.seq, Line::of(event, self.context.ordering))));
                }
            }
            if !violations.is_empty() {
                let events: Vec<(Seq, Line)> = violations.iter().map(|(_, event)| event.clone()).collect();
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

    fn applied(&self) -> Option<Applied> {
        self.inner.applied()
    }

    fn confirmed(&self) -> Option<Seq> {
        self.inner.confirmed()
    }

    fn close(&mut self) -> BoxFuture<'_, ()> {
        self.inner.close()
    }
}

/// For each event, whether it may depend on an earlier one that is not delivered yet.
fn dependents(outbox: &Path, context: &SinkContext, events: &[(Seq, Line)]) -> Result<Vec<bool>, StoreError> {
    let file = connection::open(outbox, Access::ReadOnly)?;
    let (destination, lane) = (&*context.destination, context.lane.index);
    let waits = |(seq, line): &(Seq, Line)| {
        may_wait_for_earlier(&file, &Dependent { destination, lane, seq: *seq, line }, violates_foreign_key)
    };
    events.iter().map(waits).collect()
}

/// By PostgreSQL's SQLSTATE, MySQL's error number, or SQLite's message: sqld has no extended result codes.
fn violates_foreign_key(code: &str, message: &str) -> bool {
    matches!(code, "23503" | "23001" | "1216" | "1217" | "1451" | "1452")
        || message.to_ascii_lowercase().contains("foreign key constraint failed")
}
