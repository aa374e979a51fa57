//! Waits for an outbox in PostgreSQL, and delivers from it until the relay stops, the outbox is replaced or it may sleep.
//!
//! Invariants: the relay never creates the tables, and closes a replaced outbox before it opens the new one.

use std::sync::Arc;
use std::time::Duration;

use litepost_core::Millis;
use litepost_engine::{Dispatcher, LaneReport, OpenOutbox};
use litepost_postgres::PostgresStore;
use litepost_store::{LaneError, Store as _, StoreError, StoreReader};
use parking_lot::Mutex;
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;

use super::session::merge_reports;
use super::{SourceTask, sleep};
use crate::relay::config::start_from_earliest;
use crate::relay::postgres::{self, OpenPostgresOutbox};
use crate::stores::PostgresOutbox;

/// The bounds of the pause between two attempts to open the outbox.
const REOPEN_PAUSE_MIN: Duration = Duration::from_millis(250);
const REOPEN_PAUSE_MAX: Duration = Duration::from_secs(2);
/// Between two checks of the outbox's identity.
const IDENTITY_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Why delivery from an open outbox has ended.
enum CloseReason {
    Finished,
    Replaced,
    /// It is opened again at this time.
    Asleep(Millis),
}

impl SourceTask {
    /// Delivers from an outbox in PostgreSQL until the task ends. Opens it again after a sleep, a replacement or,
    /// unless this is a drain, a failure to open it.
    pub(super) async fn run_on_server(mut self, outbox: &PostgresOutbox) -> Vec<LaneReport> {
        let mut reports = Vec::new();
        let mut reopen_pause = REOPEN_PAUSE_MIN;
        let mut logged_error = String::new();

        // If the outbox is open only in turns, pin `start = "now"`, so that no event is skipped while it waits.
        self.orders.fix_start(&mut self.destinations);

        loop {
            // `stop` ends only this session, and `end` the whole task.
            self.stop = self.end.child_token();
            let store = &outbox.store();
            match self.open_on_server(store).await {
                Some(Ok(open_outbox)) => {
                    reopen_pause = REOPEN_PAUSE_MIN;
                    logged_error = String::new();

                    match self.run_server_session(outbox, store, open_outbox, &mut reports).await {
                        CloseReason::Asleep(wake_at) => self.sleep_until(outbox, wake_at).await,
                        CloseReason::Replaced if !self.end.is_cancelled() => tracing::warn!(
                            database = store.id(),
                            "the outbox was dropped or restored, or its server has changed; opening it again"
                        ),
                        CloseReason::Replaced | CloseReason::Finished => return reports,
                    }

                    if self.end.is_cancelled() {
                        return reports;
                    }

                    // The outbox may be a new one by now, and `start = "now"` must not skip its first events.
                    start_from_earliest(&mut self.destinations);
                }
                None if self.until_idle => return self.failed(&LaneError::new("stopped before delivery began")),
                None => return reports,
                Some(Err(error)) if self.until_idle => return self.failed(&self.describe_open_error(&error)),
                Some(Err(error)) => {
                    self.handle_open_error(&error, &mut logged_error);
                    // For the health check.
                    outbox.state().lock().last_error = Some(error.to_string());
                    // A start or reload must not wait for an outbox that cannot be opened.
                    self.orders.waiting.clear();

                    tokio::select! {
                        () = self.end.cancelled() => return reports,
                        // New destinations are stored for the next attempt, which follows at once.
                        update = self.orders.next() => drop(self.take_while_closed(update)),
                        () = tokio::time::sleep(reopen_pause) => {
                            reopen_pause = (reopen_pause * 2).min(REOPEN_PAUSE_MAX);
                        }
                    }
                }
            }
        }
    }

    /// Opens the outbox on a blocking thread. Returns `None` if the relay stops first.
    async fn open_on_server(&self, store: &PostgresStore) -> Option<Result<OpenPostgresOutbox, StoreError>> {
        let store = store.clone();
        let config = self.config.clone();
        let live_settings = self.live_settings.clone();
        let destinations = self.destinations.clone();
        let memory_budget = self.share.clone();
        let task_stop = self.end.clone();
        let until_idle = self.until_idle;
        let open_task = tokio::task::spawn_blocking(move || {
            postgres::open(&store, &config, &destinations, memory_budget, live_settings, task_stop, until_idle)
        });

        let to_store_error = |error: tokio::task::JoinError| StoreError::Server {
            doing: "opening the outbox",
            message: error.to_string(),
        };
        let join_result = self.end.run_until_cancelled(open_task).await?;
        Some(join_result.unwrap_or_else(|error| Err(to_store_error(error))))
    }

    /// Delivers until the session ends, adds to `reports`, and closes the outbox. Returns why the session ended.
    async fn run_server_session(
        &mut self,
        outbox: &PostgresOutbox,
        store: &PostgresStore,
        open_outbox: OpenPostgresOutbox,
        reports: &mut Vec<LaneReport>,
    ) -> CloseReason {
        // A drain (`until_idle`) ends by itself, so it runs neither watcher.
        let replaced_token = open_outbox.replaced.clone();
        let identity_watcher = watch_identity(
            store.clone(),
            (open_outbox.origin.clone(), open_outbox.term),
            replaced_token,
            self.stop.clone(),
        );
        let identity_task = (!self.until_idle).then(|| tokio::spawn(identity_watcher));

        let destination_filters = open_outbox.outbox.coverage.clone();
        let scheduler = self.scheduler.clone();
        let idle_watcher =
            sleep::stop_when_idle(outbox.clone(), store.clone(), destination_filters, scheduler, self.stop.clone());
        let idle_task = (!self.until_idle).then(|| tokio::spawn(idle_watcher));

        let session_reports = self.run_lanes(&open_outbox.outbox).await;
        merge_reports(reports, session_reports);

        // The lanes of a replaced outbox can end before its watcher does.
        let is_replaced = abort_and_take_result(identity_task).await.is_some() || open_outbox.replaced.is_cancelled();
        let wake_at = abort_and_take_result(idle_task).await;

        // A relay that only drains ends before its sequencer would delete the pruned events.
        let store_to_reclaim = self.until_idle.then(|| store.clone());
        let close_outbox = move || {
            drop(open_outbox);
            if let Some(Err(error)) = store_to_reclaim.map(|store| store.reclaim()) {
                tracing::warn!(%error, "cannot delete pruned events");
            }
        };
        let _ = tokio::task::spawn_blocking(close_outbox).await;

        // Releases any start or reload that still waits for the lanes to run.
        self.orders.waiting.clear();
        if is_replaced { CloseReason::Replaced } else { wake_at.map_or(CloseReason::Finished, CloseReason::Asleep) }
    }

    /// Registers the destinations and runs their lanes, while enqueuing recurring events.
    async fn run_lanes(&mut self, open_outbox: &OpenOutbox) -> Vec<LaneReport> {
        let settings = self.settings();
        let destination_updates = &mut self.orders;
        let mut dispatcher =
            match Dispatcher::register(open_outbox, &mut self.destinations, destination_updates, settings).await {
                Ok(dispatcher) => dispatcher,
                Err(error) => return self.failed(&error.into()),
            };

        if self.until_idle {
            self.scheduler.drain(&open_outbox.outbox, &mut dispatcher).await;
        } else {
            self.scheduler.enqueue_during(&open_outbox.outbox, dispatcher.run()).await;
        }
        dispatcher.finish()
    }
}

/// Ends a task, and returns its result if it had finished.
async fn abort_and_take_result<T>(task: Option<JoinHandle<T>>) -> Option<T> {
    task.inspect(JoinHandle::abort)?.await.ok()
}

/// Ends the session when the server's outbox no longer has the id `origin`, is a copy, or has failed over since `term`.
/// Opening the outbox again resumes, or reports what to do.
///
/// Except after a failover, this also cancels `replaced_token`, which forbids further use of the open connections.
async fn watch_identity(
    store: PostgresStore,
    (origin, term): (String, i64),
    replaced_token: CancellationToken,
    session_stop: CancellationToken,
) {
    let cached_reader = Mutex::new(None::<Box<dyn StoreReader>>);
    let token_for_check = replaced_token.clone();
    let polled_store = store.clone();
    let has_identity_changed = Arc::new(move || -> Result<bool, StoreError> {
        let mut reader_slot = cached_reader.lock();
        let reader = reader_slot.take().map_or_else(|| store.reader(), Ok)?;
        let snapshot = reader_slot.insert(reader).snapshot()?;

        if snapshot.identity()?.origin != origin || snapshot.is_copy() {
            token_for_check.cancel();
        }
        // After a failover the server is neither a copy nor the original, or has a new term. The lanes are then
        // released, and registered again in case the standby lacks them.
        Ok(token_for_check.is_cancelled() || !snapshot.is_original()? || snapshot.term()? != term)
    });

    let mut checked_idle_period = None;
    loop {
        tokio::time::sleep(IDENTITY_CHECK_INTERVAL).await;

        // One check per idle period is enough, because a change of identity ends the period.
        let idle_period = polled_store.idle_since();
        let has_identity_changed = Arc::clone(&has_identity_changed);
        if idle_period.is_some() && idle_period == checked_idle_period {
            continue;
        }

        match tokio::task::spawn_blocking(move || has_identity_changed()).await {
            Ok(Ok(true)) => break,
            // The outbox was dropped.
            Ok(Err(error)) if error.is_not_migrated() => {
                replaced_token.cancel();
                break;
            }
            Ok(Ok(false)) => checked_idle_period = idle_period,
            // A failed check proves nothing, and is repeated.
            Ok(Err(_)) | Err(_) => {}
        }
    }

    session_stop.cancel();
}
