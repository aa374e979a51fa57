//! Waiting while a file is closed: for it to appear, for its turn, or for something to deliver.
//!
//! Invariant: a closed file is not written to, and holds no descriptor unless it is warm. A change is noticed from its metadata.

use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt as _;
use litepost_core::Millis;
use litepost_engine::TopicCoverage;
use litepost_engine::log_scope::in_current_span;
use litepost_store::lanes::LaneDemand;
use tokio::sync::{Notify, Semaphore};

use super::SourceTask;
use super::probe::{ClosedFileProbe, ClosedFileWork};
use super::turns::{QueuedAcquire, TurnPermit};
use crate::clock;
use crate::relay::connection::FileConnection;
use crate::relay::live_settings::FileSettings;
use crate::stores::stamps::{FileStamps, wal_path_of};

/// Between two checks of the metadata, without and with notifications.
const POLL_MS: i64 = 250;
const WATCHED_POLL_MS: i64 = 5_000;
/// Where notifications are reliable, that pause is added once for every this many files.
const FILES_PER_POLL: usize = 1_000;
/// A notification comes with a transaction's first write, and its commit a moment later.
const COMMIT_DELAY: Duration = Duration::from_millis(20);
/// A commit can become visible well after it changed the metadata, so the file is read again after growing pauses.
const RECHECK_MS: i64 = 1_000;
const RECHECK_MS_MAX: i64 = 3_600_000;
/// Before a file is opened again for a stopped lane, or for periodic maintenance.
const REOPEN_DELAY_MS: i64 = 10_000;
/// An idle file is opened this often for pruning.
const HOUSEKEEPING_MS: i64 = 6 * 3_600_000;
/// With `sleep`, it is opened after that time instead, but no more often than this. Events need not wait for it.
const SLEEP_MS_MIN: i64 = 3_600_000;

/// Limits the descriptors and threads used for reading closed files.
static READ_PERMITS: Semaphore = Semaphore::const_new(8);

/// Runs `read`, which opens a file outside its turn, on a blocking thread. Only a few such reads run at once.
pub(super) async fn read_closed_file<T: Send + 'static>(read: impl FnOnce() -> T + Send + 'static) -> Option<T> {
    let _permit = READ_PERMITS.acquire().await.ok()?;
    tokio::task::spawn_blocking(in_current_span(read)).await.ok()
}

#[derive(PartialEq, Eq)]
pub(super) enum WakeReason {
    Changed,
    Due,
    /// The relay stops, or the file has other destinations or settings.
    Interrupted,
}

/// The reason for a file's next turn, and the resources that it already holds.
#[derive(Default)]
pub(super) struct TurnRequest {
    /// Set if only the lanes have work. Otherwise the file is opened for another reason, or for an unknown one.
    pub(super) demand: Option<LaneDemand>,
    /// A new connection that has found this demand, and the permit to open the file.
    pub(super) connection_and_permit: Option<(FileConnection, TurnPermit)>,
    /// Set if the turn only retries.
    pub(super) retry_permit: Option<TurnPermit>,
}

impl SourceTask {
    /// Waits until the file may be opened, and applies reloads meanwhile. `None` if it needs no turn, or the relay
    /// stops.
    pub(super) async fn wait_for_turn(&mut self) -> Option<TurnPermit> {
        // The limit on open files does not apply to the tables of a `db_dir`.
        let is_in_db_dir = self.config.may_be_missing;
        if is_in_db_dir {
            return None;
        }

        let mut permit_request = self.turns.open_permits.acquire();
        loop {
            tokio::select! {
                permit = &mut permit_request => return permit,
                () = self.end.cancelled() => return None,
                update = self.orders.next() => {
                    self.take_while_closed(update);
                }
            }
        }
    }

    /// Waits until the file's metadata differs from `last_stamps`, at most until `deadline` on the monotonic clock.
    ///
    /// Each poll also compares `due_at` with the wall clock, which jumps ahead of the monotonic one after a suspend.
    pub(super) async fn wait_for_change(
        &mut self,
        last_stamps: &FileStamps,
        deadline: Millis,
        due_at: Option<Millis>,
    ) -> WakeReason {
        let write_signal = Arc::new(Notify::new());
        let is_watched = self.closes_when_idle();
        let signal_sender = Arc::clone(&write_signal);
        let _subscription =
            is_watched.then(|| self.notifier.watch(self.config.path(), Arc::new(move || signal_sender.notify_one())));

        let wal_path = wal_path_of(self.config.path());
        let initial_settings = self.live_settings.file_settings(self.config.path());
        // A write before the subscription has no notification.
        if is_watched && FileStamps::with_wal(self.config.path(), &wal_path) != *last_stamps {
            tokio::time::sleep(COMMIT_DELAY).await;
            return WakeReason::Changed;
        }

        // With reliable notifications, polling is only a precaution, and gets rarer as the number of files grows.
        let interval_factor = if is_watched && self.notifier.is_reliable() {
            self.turns.closable_files().div_ceil(FILES_PER_POLL)
        } else {
            1
        };
        let base_interval_ms = if is_watched { WATCHED_POLL_MS } else { POLL_MS };
        let interval_ms = base_interval_ms * i64::try_from(interval_factor.max(1)).unwrap_or(1);

        loop {
            // All files check at the same moments, which wakes the process once.
            let poll_at = Millis((clock::mono().0 / interval_ms + 1) * interval_ms);
            tokio::select! {
                () = self.end.cancelled() => return WakeReason::Interrupted,
                update = self.orders.next() => {
                    let destinations_changed = self.take_while_closed(update);
                    if destinations_changed || self.live_settings.file_settings(self.config.path()) != initial_settings {
                        return WakeReason::Interrupted;
                    }
                }
                () = write_signal.notified() => tokio::time::sleep(COMMIT_DELAY).await,
                () = tokio::time::sleep_until(clock::timer(poll_at.min(deadline))) => {}
            }

            if FileStamps::with_wal(self.config.path(), &wal_path) != *last_stamps {
                return WakeReason::Changed;
            }
            if clock::mono() >= deadline || due_at.is_some_and(|due_at| clock::wall() >= due_at) {
                return WakeReason::Due;
            }
        }
    }

    /// Waits until the file has work, a recurring event is due, or the file cannot be read. `settings` are those that
    /// it was last opened with. The default request asks for a turn without saying which lanes have work.
    pub(super) async fn wait_while_closed(&mut self, settings: &FileSettings) -> TurnRequest {
        let scheduler = self.scheduler.clone();
        tokio::select! {
            request = self.wait_for_demand(settings) => request,
            () = scheduler.wait_until_due() => TurnRequest::default(),
        }
    }

    /// Probes the closed file, whenever it changes or a deadline passes, until there is a reason to open it. Returns
    /// the default request for any reason other than deliverable events or a retry.
    async fn wait_for_demand(&mut self, settings: &FileSettings) -> TurnRequest {
        let closed_at = clock::mono();
        // A file that needs maintenance or has an outage is opened again soon, even without new events.
        let early_reopen_at = closed_at.plus(REOPEN_DELAY_MS);

        // Unfinished housekeeping is left to the next turn, but gets a turn of its own if none comes soon.
        let housekeeping_interval_ms =
            self.config.sleep_ms.map_or(HOUSEKEEPING_MS, |sleep_ms| sleep_ms.max(SLEEP_MS_MIN));
        let unpruned_events = self.between.housekeeping_carryover.events;
        let has_removed_sinks_to_check = || self.between.withdrawn_sinks.is_watching();
        let needs_housekeeping = unpruned_events > 0 || has_removed_sinks_to_check();
        let housekeeping_at =
            closed_at.plus(if needs_housekeeping { super::warm::WARM_MS } else { housekeeping_interval_ms });

        let mut recheck_ms = RECHECK_MS;
        let mut queued_retry = self.between.queued_retry.take();
        // Ends the backoff of destinations whose settings have changed.
        self.memory.follow(&self.destinations);

        while self.closes_when_idle() && self.live_settings.file_settings(self.config.path()) == *settings {
            let stamps = FileStamps::of(self.config.path());
            // The probe leaves out the lanes that are not due yet, and one of them may fall due before it returns.
            let probed_at = clock::mono();
            let Some(work) = self.probe_for_work(&stamps).await else { break };
            let demand = work.demand;
            let now = clock::mono();

            // Set if the last turn failed to append the marker event that gives the replicas their work.
            let must_wake_replicas = self.woken.has_failed;
            if work.has_only_events() && !must_wake_replicas {
                self.between.queued_retry = queued_retry;
                return TurnRequest {
                    demand: Some(demand),
                    connection_and_permit: work.connection_and_permit,
                    retry_permit: None,
                };
            }
            let open_at = if work.needs_maintenance || must_wake_replicas { early_reopen_at } else { housekeeping_at };
            if demand.ready || work.is_capture_outdated || now >= open_at {
                break;
            }

            // A turn that only retries an unavailable destination must queue for a retry permit. During an outage,
            // every attempt that has fallen due since the last retry counts.
            let has_outage = demand.obstructed;
            let not_before = if has_outage { self.between.retried_at } else { probed_at };
            let next_attempt_at = self.memory.next_attempt(not_before);
            let retry_at = next_attempt_at.into_iter().chain(has_outage.then_some(early_reopen_at)).min();
            let is_retry_due = has_outage && retry_at.is_some_and(|retry_at| retry_at <= now);
            queued_retry =
                is_retry_due.then(|| queued_retry.take().unwrap_or_else(|| self.turns.retry_permits.acquire()));

            let pause_ms = demand.due.map_or(recheck_ms, |due_at| due_at.since(clock::wall()).clamp(1, recheck_ms));
            let next_probe_at = open_at.min(now.plus(pause_ms));
            let deadline = match retry_at {
                Some(retry_at) if !is_retry_due => next_probe_at.min(retry_at),
                _ => next_probe_at,
            };
            let wake_reason = tokio::select! {
                biased;
                retry_permit = wait_for_permit(&mut queued_retry) => {
                    return TurnRequest { demand: Some(demand), connection_and_permit: None, retry_permit };
                }
                wake_reason = self.wait_for_change(&stamps, deadline, demand.due) => wake_reason,
            };

            // A commit can become visible well after its write, so the file is probed again after growing pauses.
            recheck_ms = match wake_reason {
                WakeReason::Interrupted => break,
                WakeReason::Changed => RECHECK_MS,
                // Without a -wal, a read waits for a commit in progress.
                WakeReason::Due if stamps.wal.is_none() => RECHECK_MS_MAX,
                // Another deadline has cut the pause short, so a slow commit may still be invisible.
                WakeReason::Due if deadline.min(clock::mono()) < now.plus(recheck_ms) => recheck_ms,
                WakeReason::Due => (recheck_ms * 8).min(RECHECK_MS_MAX),
            };
        }

        TurnRequest::default()
    }

    /// Takes a permit to retry unavailable destinations, for a turn that has other work. `None` if no retry is due, or
    /// no permit is free.
    pub(super) fn try_acquire_retry_permit(&mut self) -> Option<TurnPermit> {
        let not_before = Millis(0);
        let earliest_retry_at = self.memory.next_attempt(not_before)?;
        if earliest_retry_at > clock::mono() {
            return None;
        }

        // A file that is already queued for a permit keeps its position until it gets one.
        let Some(queued_retry) = &mut self.between.queued_retry else { return self.turns.retry_permits.try_acquire() };
        let permit = queued_retry.now_or_never()?;
        self.between.queued_retry = None;
        permit
    }

    /// Checks the closed file for work, through its warm connection if it has one. `None` if it cannot be read.
    async fn probe_for_work(&self, stamps: &FileStamps) -> Option<ClosedFileWork> {
        // A missing or empty database has no stamp.
        stamps.database?;

        // A failed attempt to wake the replicas is repeated after a delay. Checking their triggers here could reopen
        // the file at once.
        let has_replica_wake_failed = self.woken.has_failed;
        let probe = ClosedFileProbe {
            hint_scope: self.config.hint_scope.clone(),
            path: self.config.path().to_owned(),
            coverage: TopicCoverage::default(),
            owner: self.owner.clone(),
            lane_memory: self.memory.clone(),
            declaration: self.live_settings.capture_declaration(self.config.path()),
            applied_changes: self.between.applied_changes.clone(),
            checks_replicas: self.replicas().next().is_some() && !has_replica_wake_failed,
            turn_limits: Arc::clone(&self.turns),
        };
        probe.coverage.set(&self.destinations);

        let warm_slot = self.between.warm_connection.as_ref().map(super::warm::IdleConnectionGuard::slot);
        let run_probe = move || {
            let locked_slot = warm_slot.map(tokio::sync::Mutex::blocking_lock_owned);
            probe.run(locked_slot)
        };
        read_closed_file(run_probe).await?
    }
}

/// Waits until the queued request is granted. Never returns if there is none.
async fn wait_for_permit(queued_request: &mut Option<QueuedAcquire>) -> Option<TurnPermit> {
    match queued_request {
        Some(request) => request.await,
        None => std::future::pending().await,
    }
}
