//! The factory of every SQL destination that is reached over a network.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use litepost_core::{Unavailable, UnavailableKind};
use litepost_engine::extra::ExtraSettings;
use litepost_engine::recovery::Ledger;
use litepost_sql::TimeLimits;

use super::{SqlSession, SqlSinkOptions, TimeoutTracker, engine, inspect, read_ledger, rename};
use crate::inspect::InspectionFinding;
use crate::sink::{LedgerRow, LedgerSelector, Sink, SinkContext, SinkFactory};

/// What differs between database servers.
pub(crate) trait ServerBackend: Send + Sync + 'static {
    type Session: SqlSession + 'static;

    /// How many batches one delivery may have, if there is a ledger to keep a batch from committing after a failed one.
    const BATCHES_AT_ONCE: usize = 1;

    fn limits(&self) -> TimeLimits;

    fn open_session(&self, read_only: bool) -> impl Future<Output = Result<Self::Session, Unavailable>> + Send;

    /// A session for the lane that delivers. Refuses a database to which statements cannot be delivered with these options.
    fn open_lane_session(
        &self,
        _: &SinkContext,
        _: &SqlSinkOptions,
    ) -> impl Future<Output = Result<Self::Session, Unavailable>> + Send {
        let read_only = false;
        self.open_session(read_only)
    }

    /// A read-only session, and the findings that are particular to this kind of server.
    fn inspect(
        &self,
        context: &SinkContext,
        options: &SqlSinkOptions,
    ) -> impl Future<Output = Result<(Self::Session, Vec<InspectionFinding>), Unavailable>> + Send;
}

/// Runs `work`, and reports a timeout with `message` after `limit`.
pub(crate) async fn within<T>(
    limit: Duration,
    message: impl Into<String>,
    work: impl Future<Output = Result<T, Unavailable>>,
) -> Result<T, Unavailable> {
    tokio::time::timeout(limit, work).await.map_err(|_| Unavailable::new(UnavailableKind::Timeout, message))?
}

pub(crate) fn factory(server: impl ServerBackend, options: SqlSinkOptions) -> Arc<dyn SinkFactory> {
    Arc::new(Factory { timeout: server.limits().batch, server, options, timeout_tracker: TimeoutTracker::default() })
}

struct Factory<S> {
    server: S,
    options: SqlSinkOptions,
    timeout: Duration,
    timeout_tracker: TimeoutTracker,
}

impl<S: ServerBackend> SinkFactory for Factory<S> {
    fn connect<'a>(&'a self, context: &'a SinkContext) -> BoxFuture<'a, Result<Box<dyn Sink>, Unavailable>> {
        Box::pin(async move {
            let session = self.server.open_lane_session(context, &self.options).await?;
            engine::open(session, context, &self.options, self.timeout, &self.timeout_tracker).await
        })
    }

    fn whole_ledger<'a>(
        &'a self,
        selector: &'a LedgerSelector,
        with_events: bool,
    ) -> BoxFuture<'a, Result<Option<Ledger>, Unavailable>> {
        Box::pin(async move {
            if !self.options.keeps_ledger() {
                return Ok(None);
            }

            let read_only = true;
            let mut session = self.server.open_session(read_only).await?;
            let result = tokio::time::timeout(self.timeout, read_ledger(&mut session, selector, with_events)).await;
            session.close().await;
            result.unwrap_or_else(|_| Err(engine::late(self.timeout))).map(Some)
        })
    }

    fn ledger<'a>(
        &'a self,
        selector: &'a LedgerSelector,
    ) -> BoxFuture<'a, Result<Option<Vec<LedgerRow>>, Unavailable>> {
        Box::pin(async move {
            let with_events = true;
            let ledger = self.whole_ledger(selector, with_events).await?;
            Ok(ledger.map(|ledger| ledger.summary(selector.epoch)))
        })
    }

    fn inspect<'a>(&'a self, context: &'a SinkContext) -> BoxFuture<'a, Result<Vec<InspectionFinding>, Unavailable>> {
        Box::pin(async move {
            let (session, server_findings) = self.server.inspect(context, &self.options).await?;
            let mut findings = inspect::inspect(session, context, &self.options, self.timeout).await?;
            findings.extend(server_findings);
            Ok(findings)
        })
    }

    fn rename_ledger<'a>(&'a self, from: &'a LedgerSelector, to: &'a str) -> BoxFuture<'a, Result<(), Unavailable>> {
        Box::pin(async move {
            let read_only = false;
            let session = self.server.open_session(read_only).await?;
            rename::rename(session, from, to, self.timeout).await
        })
    }

    fn needs_watermark(&self) -> bool {
        self.options.keeps_ledger()
    }

    fn remembers(&self) -> bool {
        self.options.keeps_ledger()
    }

    fn extra_settings(&self) -> ExtraSettings {
        let mut settings = ExtraSettings::default();
        settings.is_sql_server = true;
        settings
    }

    fn batches_at_once(&self) -> usize {
        if self.options.keeps_ledger() { S::BATCHES_AT_ONCE } else { 1 }
    }
}
