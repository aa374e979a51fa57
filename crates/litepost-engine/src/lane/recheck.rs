//! Checks an idle lane's destination now and then, to notice that it was restored to an older state, or truncated.
//!
//! Invariant: it delivers nothing. The next connection decides whether the lane stops.

use std::sync::Arc;

use futures_util::FutureExt as _;
use futures_util::future::BoxFuture;
use litepost_core::{Millis, Seq};
use litepost_store::{LaneError, failpoint};

use crate::sink::{SinkContext, SinkFactory};
use crate::{clock, recovery};

/// Between two checks, for up to [`LANES_PER_INTERVAL`] lanes.
const CHECK_INTERVAL_MS: u32 = 20_000;
const LANES_PER_INTERVAL: u32 = 8;
/// A connection to a SQL server costs traffic and keeps a serverless database awake. So each such check multiplies the interval
/// by this factor, up to an hour. A delivery checks the ledger itself, and does not reset the interval.
const BACKOFF_FACTOR: i64 = 8;
const SERVER_INTERVAL_MS_MAX: u32 = 3_600_000;

pub(super) struct LedgerRecheck {
    factory: Arc<dyn SinkFactory>,
    context: SinkContext,
    interval_ms: i64,
    /// The position that the destination had confirmed when `due_at` was set.
    confirmed_seq: Seq,
    due_at: Millis,
    running_check: Option<BoxFuture<'static, Option<LaneError>>>,
}

impl LedgerRecheck {
    /// Starts with a check that is already due.
    pub(super) fn new(factory: &Arc<dyn SinkFactory>, context: &SinkContext) -> Self {
        // Each check opens a connection, so many lanes check less often.
        let interval_factor = context.lane.count.div_ceil(LANES_PER_INTERVAL);

        Self {
            factory: Arc::clone(factory),
            context: context.clone(),
            interval_ms: i64::from(failpoint::timer_ms(CHECK_INTERVAL_MS)) * i64::from(interval_factor),
            confirmed_seq: Seq::ZERO,
            due_at: Millis(0),
            running_check: None,
        }
    }

    /// Checks the destination at intervals, and returns the error to report once it has lost events. `confirmed_seq` is
    /// the highest position that it has confirmed. Cancel safe.
    pub(super) async fn wait_for_loss(&mut self, confirmed_seq: Seq) -> LaneError {
        // Before it has confirmed a position, only a file (`is_exclusive`) or a ledger (`remembers`) can be checked.
        let has_no_state_to_check = confirmed_seq == Seq::ZERO
            && !self.factory.capabilities().is_exclusive
            && !self.factory.capabilities().remembers;
        if has_no_state_to_check {
            return std::future::pending().await;
        }

        if self.confirmed_seq != confirmed_seq {
            self.confirmed_seq = confirmed_seq;
            self.schedule_next_check();
        }

        loop {
            // The check is kept in `self`, so that the next call resumes it if this one is cancelled.
            if self.running_check.is_none() {
                tokio::time::sleep_until(clock::timer(self.due_at)).await;
                self.running_check = Some(self.check_for_loss());
            }
            let check_completion = super::pending(&mut self.running_check);
            let loss = check_completion.await;

            // Each check costs traffic, and keeps a serverless database awake.
            if self.factory.capabilities().is_sql_server {
                self.interval_ms =
                    (self.interval_ms * BACKOFF_FACTOR).min(failpoint::timer_ms(SERVER_INTERVAL_MS_MAX).into());
            }
            self.schedule_next_check();

            if let Some(error) = loss {
                return error;
            }
        }
    }

    fn schedule_next_check(&mut self) {
        self.due_at = clock::mono().plus(self.interval_ms);
        self.running_check = None;
    }

    /// Yields a description of the destination's lost events. `None` if it has lost none, or if it cannot be reached,
    /// which the next delivery reports.
    fn check_for_loss(&self) -> BoxFuture<'static, Option<LaneError>> {
        let factory = Arc::clone(&self.factory);
        let context = SinkContext { confirmed: self.confirmed_seq.0, ..self.context.clone() };
        async move { recovery::check_for_loss(&*factory, &context).await.ok()? }.boxed()
    }
}
