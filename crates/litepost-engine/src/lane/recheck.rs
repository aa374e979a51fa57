//! Checks an idle lane's destination now and then, to notice that it was restored to an older state, or truncated.
//!
//! Invariant: it delivers nothing. The next connection decides whether the lane stops.

use std::sync::Arc;

use futures_util::FutureExt as _;
use futures_util::future::BoxFuture;
use litepost_core::{Millis, Seq};

use crate::clock;
use crate::sink::{LedgerOf, SinkContext, SinkFactory};

/// Between two checks. Each opens a connection, so many lanes check less often.
const EVERY_MS: i64 = 20_000;
const LANES_PER_INTERVAL: u32 = 8;

pub(super) struct Recheck {
    factory: Arc<dyn SinkFactory>,
    who: LedgerOf,
    /// The generation and the lane of the ledger's row.
    row: (i64, u32),
    every_ms: i64,
    /// What the destination had confirmed when `due_at` was set.
    confirmed: Seq,
    due_at: Millis,
    request: Option<BoxFuture<'static, Option<String>>>,
}

impl Recheck {
    pub(super) fn new(factory: &Arc<dyn SinkFactory>, context: &SinkContext) -> Self {
        let (origin, destination) = (context.origin.to_string(), context.destination.to_string());
        Self {
            factory: Arc::clone(factory),
            who: LedgerOf { origin, epoch: context.epoch, destination },
            row: (context.generation, context.lane.index),
            every_ms: EVERY_MS * i64::from(context.lane.count.div_ceil(LANES_PER_INTERVAL)),
            confirmed: Seq::ZERO,
            due_at: Millis(0),
            request: None,
        }
    }

    /// Returns the error to report once the destination has lost events. Dropping the future loses nothing.
    pub(super) async fn loss(&mut self, confirmed: Seq) -> String {
        if confirmed == Seq::ZERO && !self.factory.is_exclusive() {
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
        let (factory, who, own, confirmed) = (Arc::clone(&self.factory), self.who.clone(), self.row, self.confirmed);
        async move {
            if confirmed == Seq::ZERO {
                return factory.recheck(&who).await.err().map(|loss| loss.message);
            }
            let rows = factory.ledger(&who).await.ok()??;
            let is_behind = !rows.iter().any(|row| (row.generation, row.lane) == own && row.seq >= confirmed.0);
            is_behind.then(|| "the destination's ledger is behind the events that it has confirmed".to_owned())
        }
        .boxed()
    }
}
