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

    fn session(&self, read_only: bool) -> impl Future<Output = Result<Self::Session, Unavailable>> + Send;

    /// A session for the lane that delivers. Refuses a database to which statements cannot be delivered with these options.
    fn lane_session(
        &self,
        _: &SinkContext,
        _: &SqlSinkOptions,
    ) -> impl Future<Output = Result<Self::Session, Unavailable>> + Send {
        self.session(false)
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
    Arc::new(Factory { timeout: server.limits().batch, server, options, timeouts: TimeoutTracker::default() })
}

struct Factory<S> {
    server: S,
    options: SqlSinkOptions,
    timeout: Duration,
    timeouts: TimeoutTracker,
}

impl<S: ServerBackend> SinkFactory for Factory<S> {
    fn connect<'a>(&'a self, context: &'a SinkContext) -> BoxFuture<'a, Result<Box<dyn Sink>, Unavailable>> {
        Box::pin(async move {
            let session = self.server.lane_session(context, &self.options).await?;
            engine::open(session, context, &self.options, self.timeout, &self.timeouts).await
        })
    }

    fn whole_ledger<'a>(
        &'a self,
        who: &'a LedgerSelector,
        with_events: bool,
    ) -> BoxFuture<'a, Result<Option<Ledger>, Unavailable>> {
        Box::pin(async move {
            if !self.options.keeps_ledger() {
                return Ok(None);
            }
            let mut session = self.server.session(true).await?;
            let read = tokio::time::timeout(self.timeout, read_ledger(&mut session, who, with_events)).await;
            session.close().await;
            read.unwrap_or_else(|_| Err(engine::late(self.timeout))).map(Some)
        })
    }

    fn ledger<'a>(&'a self, who: &'a LedgerSelector) -> BoxFuture<'a, Result<Option<Vec<LedgerRow>>, Unavailable>> {
        Box::pin(async move { Ok(self.whole_ledger(who, true).await?.map(|ledger| ledger.summary(who.epoch))) })
    }

    fn inspect<'a>(&'a self, context: &'a SinkContext) -> BoxFuture<'a, Result<Vec<InspectionFinding>, Unavailable>> {
        Box::pin(async move {
            let (session, particular) = self.server.inspect(context, &self.options).await?;
            let mut found = inspect::inspect(session, context, &self.options, self.timeout).await?;
            found.extend(particular);
            Ok(found)
        })
    }

    fn rename_ledger<'a>(&'a self, from: &'a LedgerSelector, to: &'a str) -> BoxFuture<'a, Result<(), Unavailable>> {
        Box::pin(async move { rename::rename(self.server.session(false).await?, from, to, self.timeout).await })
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
