//! Waits for an outbox in PostgreSQL, and delivers from it until the relay stops, the outbox is replaced or it may sleep.
//!
//! Invariants: the relay never creates the tables, and closes a replaced outbox before it opens the new one.

use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use litepost_core::Millis;
use litepost_engine::{Dispatcher, LaneReport, OpenOutbox};
use litepost_postgres::PostgresStore;
use litepost_store::{Store as _, StoreError, StoreReader};
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;

use super::session::merge_reports;
use super::{SourceTask, sleep};
use crate::relay::config::start_from_earliest;
use crate::relay::postgres::{self, OpenPostgresOutbox};
use crate::stores::PostgresOutbox;

/// Between two attempts to open the outbox: at first, and at most.
const OPEN_AGAIN: (Duration, Duration) = (Duration::from_millis(250), Duration::from_secs(2));
/// Between two checks of the outbox's identity.
const CHECK_EVERY: Duration = Duration::from_secs(1);

/// Why delivery from an open outbox has ended.
enum CloseReason {
    Finished,
    Replaced,
    /// It is opened again at this time.
    Asleep(Millis),
}

impl SourceTask {
    pub(super) async fn run_on_server(mut self, outbox: &PostgresOutbox) -> Vec<LaneReport> {
        let (mut reports, mut pause, mut logged) = (Vec::new(), OPEN_AGAIN.0, String::new());
        self.orders.fix_start(&mut self.destinations);
        loop {
            self.stop = self.end.child_token();
            let store = &outbox.store();
            match self.connect(store).await {
                Some(Ok(opened)) => {
                    (pause, logged) = (OPEN_AGAIN.0, String::new());
                    match self.serve(outbox, store, opened, &mut reports).await {
                        CloseReason::Asleep(until) => self.sleep_until(outbox, until).await,
                        CloseReason::Replaced if !self.end.is_cancelled() => tracing::warn!(
                            database = store.id(),
                            "the outbox was dropped or restored, or its server has changed; opening it again"
                        ),
                        CloseReason::Replaced | CloseReason::Finished => return reports,
                    }
                    if self.end.is_cancelled() {
                        return reports;
                    }
                    start_from_earliest(&mut self.destinations);
                }
                None if self.until_idle => return self.failed("stopped before delivery began"),
                None => return reports,
                Some(Err(error)) if self.until_idle => return self.failed(&self.describe_open_error(&error)),
                Some(Err(error)) => {
                    self.handle_open_error(&error, &mut logged);
                    outbox.state().trouble = Some(error.to_string());
                    self.orders.waiting.clear();
                    tokio::select! {
                        () = self.end.cancelled() => return reports,
                        order = self.orders.next() => drop(self.take_while_closed(order)),
                        () = tokio::time::sleep(pause) => pause = (pause * 2).min(OPEN_AGAIN.1),
                    }
                }
            }
        }
    }

    /// `None` if the relay stops first.
    async fn connect(&self, store: &PostgresStore) -> Option<Result<OpenPostgresOutbox, StoreError>> {
        let (store, config, unrouted) = (store.clone(), self.config.clone(), self.unrouted.clone());
        let (destinations, share, end, until_idle) =
            (self.destinations.clone(), self.share.clone(), self.end.clone(), self.until_idle);
        let opening = tokio::task::spawn_blocking(move || {
            postgres::open(&store, &config, &destinations, share, unrouted, end, until_idle)
        });
        let panicked = |error: tokio::task::JoinError| StoreError::Server {
            doing: "opening the outbox",
            message: error.to_string(),
        };
        Some(self.end.run_until_cancelled(opening).await?.unwrap_or_else(|error| Err(panicked(error))))
    }

    /// Delivers, then closes the outbox.
    async fn serve(
        &mut self,
        outbox: &PostgresOutbox,
        store: &PostgresStore,
        opened: OpenPostgresOutbox,
        reports: &mut Vec<LaneReport>,
    ) -> CloseReason {
        let replaced = opened.replaced.clone();
        let watching = watch_identity(store.clone(), (opened.origin.clone(), opened.term), replaced, self.stop.clone());
        let watching = (!self.until_idle).then(|| tokio::spawn(watching));
        let (coverage, scheduler) = (opened.outbox.coverage.clone(), self.scheduler.clone());
        let resting = sleep::stop_when_idle(outbox.clone(), store.clone(), coverage, scheduler, self.stop.clone());
        let resting = (!self.until_idle).then(|| tokio::spawn(resting));
        merge_reports(reports, self.dispatch(&opened.outbox).await);
        // The lanes of a replaced outbox can end before its watcher does.
        let is_replaced = outcome(watching).await.is_some() || opened.replaced.is_cancelled();
        let wake_at = outcome(resting).await;

        // A relay that only drains ends before its sequencer would delete what was pruned.
        let reclaims = self.until_idle.then(|| store.clone());
        let close = move || {
            drop(opened);
            if let Some(Err(error)) = reclaims.map(|store| store.reclaim()) {
                tracing::warn!(%error, "cannot delete pruned events");
            }
        };
        let _ = tokio::task::spawn_blocking(close).await;
        self.orders.waiting.clear();
        if is_replaced { CloseReason::Replaced } else { wake_at.map_or(CloseReason::Finished, CloseReason::Asleep) }
    }

    async fn dispatch(&mut self, open: &OpenOutbox) -> Vec<LaneReport> {
        let settings = self.settings();
        let mut lanes = match Dispatcher::register(open, &mut self.destinations, &mut self.orders, settings).await {
            Ok(lanes) => lanes,
            Err(error) => return self.failed(&error),
        };
        if self.until_idle {
            self.scheduler.drain(&open.outbox, &mut lanes).await;
        } else {
            self.scheduler.enqueue_during(&open.outbox, lanes.run()).await;
        }
        lanes.finish()
    }
}

/// Ends a task, and returns its result if it had finished.
async fn outcome<T>(task: Option<JoinHandle<T>>) -> Option<T> {
    task.inspect(JoinHandle::abort)?.await.ok()
}

/// Ends the session when the server has another outbox than `origin` or a copy of it, or has failed over since `term`. Opening the
/// outbox again resumes, or reports what to do.
async fn watch_identity(
    store: PostgresStore,
    (origin, term): (String, i64),
    replaced: CancellationToken,
    session: CancellationToken,
) {
    let (reader, ends_abruptly) = (Mutex::new(None::<Box<dyn StoreReader>>), replaced.clone());
    let polled = store.clone();
    let is_replaced = Arc::new(move || -> Result<bool, StoreError> {
        let mut kept = reader.lock().unwrap_or_else(PoisonError::into_inner);
        let open = kept.take().map_or_else(|| store.reader(), Ok)?;
        let snapshot = kept.insert(open).snapshot()?;
        if snapshot.identity()?.origin != origin || snapshot.is_copy() {
            ends_abruptly.cancel();
        }
        // After a failover the lanes are released, and registered again in case the standby lacks them.
        Ok(ends_abruptly.is_cancelled() || !snapshot.is_original()? || snapshot.term()? != term)
    });
    let mut checked_in = None;
    loop {
        tokio::time::sleep(CHECK_EVERY).await;
        // Another identity ends the idle period.
        let (period, check) = (polled.idle_since(), Arc::clone(&is_replaced));
        if period.is_some() && period == checked_in {
            continue;
        }
        match tokio::task::spawn_blocking(move || check()).await {
            Ok(Ok(true)) => break,
            Ok(Err(StoreError::NotMigrated)) => break replaced.cancel(),
            Ok(Ok(false)) => checked_in = period,
            Ok(Err(_)) | Err(_) => {}
        }
    }
    session.cancel();
}
