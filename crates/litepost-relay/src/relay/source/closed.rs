//! Waiting while a file is closed: for it to appear, for its turn, or for something to deliver.
//!
//! Invariant: a closed file is not written to, and holds no descriptor unless it is warm. A change is noticed from its metadata.

use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt as _;
use litepost::lanes::LaneDemand;
use litepost_core::Millis;
use litepost_engine::TopicCoverage;
use litepost_engine::log_scope::in_current_span;
use tokio::sync::{Notify, Semaphore};

use super::SourceTask;
use super::probe::{ClosedFileProbe, ClosedFileWork};
use super::turns::{QueuedAcquire, TurnPermit};
use crate::clock;
use crate::relay::connection::FileConnection;
use crate::relay::unrouted::FileSettings;
use crate::stores::stamps::{FileStamps, wal_of};

/// Between two checks of the metadata, without and with notifications.
const POLL_MS: i64 = 250;
const WATCHED_POLL_MS: i64 = 5_000;
/// Where notifications are reliable, that pause is added for each further such number of files.
const FILES_PER_POLL: usize = 1_000;
/// A notification comes with a transaction's first write, and its commit a moment later.
const COMMIT_DELAY: Duration = Duration::from_millis(20);
/// A commit can become visible well after it changed the metadata, so the file is read again after growing pauses.
const RECHECK_MS: i64 = 1_000;
const RECHECK_MS_MAX: i64 = 3_600_000;
/// Before a file is opened again for a stopped lane, or for its chores.
const OBSTRUCTED_MS: i64 = 10_000;
/// An idle file is opened this often for pruning.
const HOUSEKEEPING_MS: i64 = 6 * 3_600_000;
/// With `sleep`, it is opened after that time instead, but no more often than this. Events need not wait for it.
const SLEEP_MS_MIN: i64 = 3_600_000;

/// Limits the descriptors and threads used for reading closed files.
static READING: Semaphore = Semaphore::const_new(8);

/// Runs `read`, which opens a file outside its turn.
pub(super) async fn read_closed_file<T: Send + 'static>(read: impl FnOnce() -> T + Send + 'static) -> Option<T> {
    let _reading = READING.acquire().await.ok()?;
    tokio::task::spawn_blocking(in_current_span(read)).await.ok()
}

#[derive(PartialEq, Eq)]
pub(super) enum WakeReason {
    Changed,
    Due,
    /// The relay stops, or the file has other destinations or settings.
    Interrupted,
}

/// What a file brings to its next turn.
#[derive(Default)]
pub(super) struct TurnRequest {
    /// Set if only the lanes have work. Otherwise the file is opened for another reason, or for an unknown one.
    pub(super) demand: Option<LaneDemand>,
    /// A new connection that has found this, and a place that was free.
    pub(super) opened: Option<(FileConnection, TurnPermit)>,
    /// Set if the turn only retries.
    pub(super) retry: Option<TurnPermit>,
}

impl SourceTask {
    /// Waits until the file may be opened; `None` if it needs no turn, or the relay stops.
    pub(super) async fn wait_for_turn(&mut self) -> Option<TurnPermit> {
        if self.config.may_be_missing {
            return None;
        }
        let mut turn = self.turns.open_permits.acquire();
        loop {
            tokio::select! {
                permit = &mut turn => return permit,
                () = self.end.cancelled() => return None,
                order = self.orders.next() => {
                    self.take_while_closed(order);
                }
            }
        }
    }

    /// Waits until the file differs from `seen`, at most until `until` on the monotonic clock.
    ///
    /// Each poll also compares `due_at` with the wall clock, which jumps ahead of the monotonic one after a suspend.
    pub(super) async fn wait_for_change(
        &mut self,
        seen: &FileStamps,
        until: Millis,
        due_at: Option<Millis>,
    ) -> WakeReason {
        let (written, watched) = (Arc::new(Notify::new()), self.closes_when_idle());
        let hint = Arc::clone(&written);
        let _subscription =
            watched.then(|| self.notifier.watch(&self.config.path, Arc::new(move || hint.notify_one())));
        let (wal, settings) = (wal_of(&self.config.path), self.unrouted.file_settings(&self.config.path));
        if watched && FileStamps::with_wal(&self.config.path, &wal) != *seen {
            tokio::time::sleep(COMMIT_DELAY).await;
            return WakeReason::Changed;
        }
        let polls = if watched && self.notifier.is_reliable() {
            self.turns.closable_files().div_ceil(FILES_PER_POLL)
        } else {
            1
        };
        let every = if watched { WATCHED_POLL_MS } else { POLL_MS } * i64::try_from(polls.max(1)).unwrap_or(1);
        loop {
            // All files check at the same moments, which wakes the process once.
            let poll_at = Millis((clock::mono().0 / every + 1) * every);
            tokio::select! {
                () = self.end.cancelled() => return WakeReason::Interrupted,
                order = self.orders.next() => {
                    if self.take_while_closed(order) || self.unrouted.file_settings(&self.config.path) != settings {
                        return WakeReason::Interrupted;
                    }
                }
                () = written.notified() => tokio::time::sleep(COMMIT_DELAY).await,
                () = tokio::time::sleep_until(clock::timer(poll_at.min(until))) => {}
            }
            if FileStamps::with_wal(&self.config.path, &wal) != *seen {
                return WakeReason::Changed;
            }
            if clock::mono() >= until || due_at.is_some_and(|due_at| clock::wall() >= due_at) {
                return WakeReason::Due;
            }
        }
    }

    /// Waits until the file has work or an occurrence, or cannot be read. `settings` are those that it was last opened with.
    pub(super) async fn wait_while_closed(&mut self, settings: &FileSettings) -> TurnRequest {
        let scheduler = self.scheduler.clone();
        tokio::select! {
            call = self.wait_for_demand(settings) => call,
            () = scheduler.wait_until_due() => TurnRequest::default(),
        }
    }

    async fn wait_for_demand(&mut self, settings: &FileSettings) -> TurnRequest {
        let closed = clock::mono();
        let idle_ms = self.config.sleep_ms.map_or(HOUSEKEEPING_MS, |sleep_ms| sleep_ms.max(SLEEP_MS_MIN));
        let (unpruned, again_at) = (self.between.unpruned, closed.plus(OBSTRUCTED_MS));
        // A later turn prunes what the last one has left, unless there is none.
        let needs_housekeeping = unpruned.events > 0 || self.between.withdrawn.is_watching();
        let idle_at = closed.plus(if needs_housekeeping { super::warm::WARM_MS } else { idle_ms });
        let (mut recheck_ms, mut queued) = (RECHECK_MS, self.between.queued.take());
        self.memory.follow(&self.destinations);
        while self.closes_when_idle() && self.unrouted.file_settings(&self.config.path) == *settings {
            // The probe leaves out the lanes that are not due yet, and one of them may fall due before it returns.
            let (seen, probed_at) = (FileStamps::of(&self.config.path), clock::mono());
            let Some(work) = self.probe(&seen).await else { break };
            let (demand, now) = (work.demand, clock::mono());
            if work.has_only_events() && !self.woken.has_failed {
                self.between.queued = queued;
                return TurnRequest { demand: Some(demand), opened: work.opened, retry: None };
            }
            let open_at = if work.has_chores || self.woken.has_failed { again_at } else { idle_at };
            if demand.ready || work.is_outdated || now >= open_at {
                break;
            }
            let attempt_at =
                self.memory.next_attempt(if demand.obstructed { self.between.retried_at } else { probed_at });
            let retry_at = attempt_at.into_iter().chain(demand.obstructed.then_some(again_at)).min();
            let is_due = demand.obstructed && retry_at.is_some_and(|at| at <= now);
            queued = is_due.then(|| queued.take().unwrap_or_else(|| self.turns.retry_permits.acquire()));
            let due_ms = demand.due.map_or(recheck_ms, |due| due.since(clock::wall()).clamp(1, recheck_ms));
            let until = retry_at.filter(|_| !is_due).into_iter().fold(open_at.min(now.plus(due_ms)), Millis::min);
            let woken = tokio::select! {
                biased;
                retry = granted(&mut queued) => return TurnRequest { demand: Some(demand), opened: None, retry },
                woken = self.wait_for_change(&seen, until, demand.due) => woken,
            };
            recheck_ms = match woken {
                WakeReason::Interrupted => break,
                WakeReason::Changed => RECHECK_MS,
                // Without a -wal, a read waits for a commit in progress.
                WakeReason::Due if seen.wal.is_none() => RECHECK_MS_MAX,
                // Another deadline has cut the pause short, so a slow commit may still be invisible.
                WakeReason::Due if until.min(clock::mono()) < now.plus(recheck_ms) => recheck_ms,
                WakeReason::Due => (recheck_ms * 8).min(RECHECK_MS_MAX),
            };
        }
        TurnRequest::default()
    }

    /// A place for the retries that are due in a turn that has other work, if one is free.
    pub(super) fn try_retry(&mut self) -> Option<TurnPermit> {
        self.memory.next_attempt(Millis(0)).filter(|at| *at <= clock::mono())?;
        let Some(queued) = &mut self.between.queued else { return self.turns.retry_permits.try_acquire() };
        let place = queued.now_or_never()?;
        self.between.queued = None;
        place
    }

    async fn probe(&self, seen: &FileStamps) -> Option<ClosedFileWork> {
        seen.database?;
        let probe = ClosedFileProbe {
            path: self.config.path.clone(),
            coverage: TopicCoverage::default(),
            owner: self.owner.clone(),
            memory: self.memory.clone(),
            declaration: self.unrouted.capture_declaration(&self.config.path),
            applied: self.between.applied.clone(),
            checks_replicas: self.replicas().next().is_some() && !self.woken.has_failed,
            turns: Arc::clone(&self.turns),
        };
        probe.coverage.set(&self.destinations);
        let warm = self.between.warm.as_ref().map(super::warm::IdleConnectionGuard::slot);
        read_closed_file(move || probe.run(warm.map(tokio::sync::Mutex::blocking_lock_owned))).await?
    }
}

async fn granted(queued: &mut Option<QueuedAcquire>) -> Option<TurnPermit> {
    match queued {
        Some(queued) => queued.await,
        None => std::future::pending().await,
    }
}
