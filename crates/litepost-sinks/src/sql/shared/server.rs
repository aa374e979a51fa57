//! The factory of every SQL destination that is reached over a network.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use litepost_core::{Unavailable, UnavailableKind};
use litepost_engine::recovery::Ledger;
use litepost_engine::sink::SinkCapabilities;
use litepost_sql::TimeLimits;

use super::{SqlSession, SqlSinkOptions, TimeoutTracker, engine, inspect, read_ledger, rename};
use crate::inspect::InspectionFinding;
use crate::sink::{LedgerAccess, LedgerSelector, Sink, SinkContext, SinkFactory};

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
    Arc::new(Factory {
        timeout: server.limits().batch,
        server: Arc::new(server),
        options,
        timeout_tracker: TimeoutTracker::default(),
    })
}

struct Factory<S> {
    server: Arc<S>,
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

    fn ledger(&self) -> Option<Arc<dyn LedgerAccess>> {
        self.options
            .keeps_ledger()
            .then(|| Arc::new(ServerLedger { server: Arc::clone(&self.server), timeout: self.timeout }) as _)
    }

    fn inspect<'a>(&'a self, context: &'a SinkContext) -> BoxFuture<'a, Result<Vec<InspectionFinding>, Unavailable>> {
        Box::pin(async move {
            let (session, server_findings) = self.server.inspect(context, &self.options).await?;
            let mut findings = inspect::inspect(session, context, &self.options, self.timeout).await?;
            findings.extend(server_findings);
            Ok(findings)
        })
    }

    fn capabilities(&self) -> SinkCapabilities {
        let keeps_ledger = self.options.keeps_ledger();
        SinkCapabilities {
            needs_watermark: keeps_ledger,
            remembers: keeps_ledger,
            batches_at_once: if keeps_ledger { S::BATCHES_AT_ONCE } else { 1 },
            is_sql_server: true,
            ..SinkCapabilities::default()
        }
    }
}

struct ServerLedger<S> {
    server: Arc<S>,
    timeout: Duration,
}

impl<S: ServerBackend> LedgerAccess for ServerLedger<S> {
    fn read<'a>(
        &'a self,
        selector: &'a LedgerSelector,
        with_events: bool,
    ) -> BoxFuture<'a, Result<Ledger, Unavailable>> {
        Box::pin(async move {
            let read_only = true;
            let mut session = self.server.open_session(read_only).await?;
            let result = tokio::time::timeout(self.timeout, read_ledger(&mut session, selector, with_events)).await;
            session.close().await;
            result.unwrap_or_else(|_| Err(engine::late(self.timeout)))
        })
    }

    fn rename<'a>(&'a self, from: &'a LedgerSelector, to: &'a str) -> BoxFuture<'a, Result<(), Unavailable>> {
        Box::pin(async move {
            let read_only = false;
            let session = self.server.open_session(read_only).await?;
            rename::rename(session, from, to, self.timeout).await
        })
    }
}
