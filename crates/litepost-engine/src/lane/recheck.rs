//! Checks an idle lane's destination now and then, to notice that it was restored to an older state, or truncated.
//!
//! Invariant: it delivers nothing. The next connection decides whether the lane stops.

use std::sync::Arc;

use futures_util::FutureExt as _;
use futures_util::future::BoxFuture;
use litepost_core::{Millis, Seq};
use litepost_store::failpoint::timer_ms;

use crate::sink::{SinkContext, SinkFactory};
use crate::{clock, recovery};

/// Between two checks. Each opens a connection, so many lanes check less often.
const EVERY_MS: u32 = 20_000;
const LANES_PER_INTERVAL: u32 = 8;
/// A connection to a SQL server costs traffic and keeps a serverless database awake. So each such check multiplies the interval
/// by this factor, up to an hour. A delivery checks the ledger itself, and does not reset the interval.
const BACKOFF: i64 = 8;
const SERVER_EVERY_MS_MAX: u32 = 3_600_000;

pub(super) struct LedgerRecheck {
    factory: Arc<dyn SinkFactory>,
    context: SinkContext,
    every_ms: i64,
    /// What the destination had confirmed when `due_at` was set.
    confirmed: Seq,
    due_at: Millis,
    request: Option<BoxFuture<'static, Option<String>>>,
}

impl LedgerRecheck {
    pub(super) fn new(factory: &Arc<dyn SinkFactory>, context: &SinkContext) -> Self {
        Self {
            factory: Arc::clone(factory),
            context: context.clone(),
            every_ms: i64::from(timer_ms(EVERY_MS)) * i64::from(context.lane.count.div_ceil(LANES_PER_INTERVAL)),
            confirmed: Seq::ZERO,
            due_at: Millis(0),
            request: None,
        }
    }

    /// Returns the error to report once the destination has lost events. Dropping the future loses nothing.
    pub(super) async fn loss(&mut self, confirmed: Seq) -> String {
        if confirmed == Seq::ZERO && !self.factory.is_exclusive() && !self.factory.remembers() {
            return std::future::pending().await;
        }
        if std::mem::replace(&mut self.confirmed, confirmed) != confirmed {
            self.postpone();
        }
        loop {
            if self.request.is_none() {
                tokio::time::sleep_until(clock::timer(self.due_at)).await;
                self.request = Some(self.check());
            }
            let loss = super::pending(&mut self.request).await;
            if self.factory.extra_settings().is_sql_server {
                self.every_ms = (self.every_ms * BACKOFF).min(timer_ms(SERVER_EVERY_MS_MAX).into());
            }
            self.postpone();
            if let Some(error) = loss {
                return error;
            }
        }
    }

    fn postpone(&mut self) {
        (self.due_at, self.request) = (clock::mono().plus(self.every_ms), None);
    }

    /// `None` if the destination cannot be reached, which the next delivery reports.
    fn check(&self) -> BoxFuture<'static, Option<String>> {
        let (factory, confirmed) = (Arc::clone(&self.factory), self.confirmed);
        let context = SinkContext { confirmed: confirmed.0, ..self.context.clone() };
        async move { recovery::recheck(&*factory, &context).await.ok()? }.boxed()
    }
}
