//! Waiting while a file is closed: for it to appear, for its turn, or for something to deliver.
//!
//! Invariant: a closed file is not written to and holds no descriptor. A change is noticed from its metadata.

use std::path::Path;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use litepost::lanes::{Demand, LaneStore};
use litepost::ownership::wal_files;
use litepost_core::Millis;
use litepost_engine::Coverage;
use litepost_replicate::{Backlogs, Capture};
use tokio::sync::{Notify, OwnedSemaphorePermit, Semaphore};

use super::Source;
use crate::clock;
use crate::relay::changes;
use crate::relay::replaced::{Stamp, stamp};
use crate::relay::unrouted::FileSettings;

/// Between two checks of the metadata, without and with notifications.
const POLL_MS: i64 = 250;
const WATCHED_POLL_MS: i64 = 5_000;
/// A notification comes with a transaction's first write, and its commit a moment later.
const COMMIT_DELAY: Duration = Duration::from_millis(20);
/// A commit can become visible well after it changed the metadata, so the file is read again after growing pauses.
const RECHECK_MS: i64 = 1_000;
const RECHECK_MS_MAX: i64 = 3_600_000;
/// Before a file whose destination is unavailable is opened again.
const OBSTRUCTED_MS: i64 = 10_000;
/// An idle file is opened this often for pruning.
const HOUSEKEEPING_MS: i64 = 6 * 3_600_000;
/// With `sleep`, it is opened after that time instead, but no more often than this. Events need not wait for it.
const SLEEP_MS_MIN: i64 = 3_600_000;

/// Limits the descriptors and threads used for reading closed files.
static READING: Semaphore = Semaphore::const_new(8);

/// The metadata of a database and of its -wal.
pub(super) type Stamps = [Stamp; 2];

pub(super) fn stamps(path: &Path) -> Stamps {
    [stamp(path), stamp(&wal_files(path)[0])]
}

/// Runs `read`, which opens a file outside its turn.
pub(super) async fn read_closed<T: Send + 'static>(read: impl FnOnce() -> T + Send + 'static) -> Option<T> {
    let _reading = READING.acquire().await.ok()?;
    tokio::task::spawn_blocking(read).await.ok()
}

/// Why waiting ended.
#[derive(PartialEq, Eq)]
pub(super) enum Woken {
    Changed,
    Due,
    /// The relay stops, or the file has other destinations or settings.
    Interrupted,
}

impl Source {
    /// Waits until the file may be opened; `None` if it needs no turn, or the relay stops.
    pub(super) async fn wait_for_turn(&mut self) -> Option<OwnedSemaphorePermit> {
        if self.config.may_be_missing {
            return None;
        }
        let mut turn = pin!(Arc::clone(&self.turns).take());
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
    pub(super) async fn wait_for_change(&mut self, seen: &Stamps, until: Millis) -> Woken {
        let (written, watched) = (Arc::new(Notify::new()), self.closes_when_idle());
        let hint = Arc::clone(&written);
        let _subscription =
            watched.then(|| self.notifier.watch(&self.config.path, Arc::new(move || hint.notify_one())));
        if watched && stamps(&self.config.path) != *seen {
            tokio::time::sleep(COMMIT_DELAY).await;
            return Woken::Changed;
        }
        let (wal, settings) = (wal_files(&self.config.path)[0].clone(), self.unrouted.all_of(&self.config.path));
        let every = if watched { WATCHED_POLL_MS } else { POLL_MS };
        loop {
            // All files check at the same moments, which wakes the process once.
            let poll_at = Millis((clock::mono().0 / every + 1) * every);
            tokio::select! {
                () = self.end.cancelled() => return Woken::Interrupted,
                order = self.orders.next() => {
                    if self.take_while_closed(order) || self.unrouted.all_of(&self.config.path) != settings {
                        return Woken::Interrupted;
                    }
                }
                () = written.notified() => tokio::time::sleep(COMMIT_DELAY).await,
                () = tokio::time::sleep_until(clock::timer(poll_at.min(until))) => {}
            }
            if [stamp(&self.config.path), stamp(&wal)] != *seen {
                return Woken::Changed;
            }
            if clock::mono() >= until {
                return Woken::Due;
            }
        }
    }

    /// Waits until the file has work, or cannot be read. `settings` are those that it was last opened with.
    pub(super) async fn wait_for_demand(&mut self, settings: &FileSettings) {
        let closed = clock::mono();
        let idle_ms = self.config.sleep_ms().map_or(HOUSEKEEPING_MS, |sleep_ms| sleep_ms.max(SLEEP_MS_MIN));
        let mut recheck_ms = RECHECK_MS;
        while self.closes_when_idle() && self.unrouted.all_of(&self.config.path) == *settings {
            let seen = stamps(&self.config.path);
            let Some(demand) = self.read_demand(&seen).await.filter(|demand| !demand.ready) else { return };
            let now = clock::mono();
            let open_at = closed.plus(if demand.obstructed { OBSTRUCTED_MS } else { idle_ms });
            if now >= open_at {
                return;
            }
            let due_ms = demand.due.map_or(recheck_ms, |due| due.since(clock::wall()).clamp(1, recheck_ms));
            recheck_ms = match self.wait_for_change(&seen, open_at.min(now.plus(due_ms))).await {
                Woken::Interrupted => return,
                Woken::Changed => RECHECK_MS,
                // Without a -wal, a read waits for a commit in progress.
                Woken::Due if seen[1].is_none() => RECHECK_MS_MAX,
                Woken::Due => (recheck_ms * 8).min(RECHECK_MS_MAX),
            };
        }
    }

    async fn read_demand(&self, seen: &Stamps) -> Option<Demand> {
        seen[0]?;
        let (path, coverage, owner) = (self.config.path.clone(), Coverage::default(), self.owner.clone());
        coverage.set(&self.config.destinations);
        let (settings, has_replicas, has_failed) =
            (self.unrouted.clone(), self.replicas().next().is_some(), self.woken.has_failed);
        let read = move || {
            let store = LaneStore::open(&path).ok()?;
            let mut demand = store.demand_of(&coverage.wanted(), &owner, clock::wall()).ok()?;
            // Only an open file imports sqloutbox's rows.
            demand.obstructed |= store.has_sqloutbox().ok()?;
            demand.ready |= changes::is_outdated(&path, &settings);
            demand.obstructed |= has_failed;
            // The events of a paused replica do not open its file.
            if !demand.ready && !demand.obstructed && store.replicated_log_rows().ok()? >= Backlogs::EVENTS_MIN {
                demand.obstructed = Backlogs::open(&path).and_then(|backlogs| backlogs.need_relay()).unwrap_or(false);
            }
            demand.ready = demand.ready || (has_replicas && !has_failed && Capture::is_outdated(&path).ok()?);
            Some(demand)
        };
        read_closed(read).await?
    }
}
