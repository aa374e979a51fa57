//! Limits how many application databases a relay has open, how many of those only retry, and how many stay warm.
//!
//! An open file costs two threads, several descriptors, heartbeats, and a connection for each lane. Invariant: a file that
//! waits for its turn gets one, however busy or broken the open files are.

use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

use litepost::platform::descriptor_limit;
use litepost_store::failpoint::closes_idle_files;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, watch};

use crate::relay::config::{OutboxConfig, SourceConfig};

const OPEN_FILES_MAX: usize = 16;
/// Those of the open files that only retry an unavailable destination.
const RETRYING_MAX: usize = 4;
/// Those of the open files that continue after their turn, because of a long call, while others wait.
const OVERTIME_MAX: usize = 8;
const WARM_FILES_MAX: usize = 1_000;
/// Warm files use at most the descriptor limit divided by this.
const WARM_DESCRIPTOR_DIVISOR: u64 = 4;
/// The database, its -wal and -shm, and its pin. SQLite keeps those of the reader and the pruner open too, to keep its locks.
const DESCRIPTORS_PER_FILE: u64 = 6;

pub(super) type TurnPermit = OwnedSemaphorePermit;

/// Keeps its position in the queue for a permit until it is dropped.
pub(super) type QueuedAcquire = Pin<Box<dyn Future<Output = Option<TurnPermit>> + Send + Sync>>;

/// A limited number of permits, and a count of the files that wait for one.
pub(super) struct TurnSemaphore {
    permits: Arc<Semaphore>,
    waiter_count: watch::Sender<usize>,
}

struct WaiterGuard(watch::Sender<usize>);

impl Drop for WaiterGuard {
    fn drop(&mut self) {
        self.0.send_modify(|count| *count -= 1);
    }
}

impl TurnSemaphore {
    fn new(count: usize) -> Self {
        Self { permits: Arc::new(Semaphore::new(count)), waiter_count: watch::Sender::new(0) }
    }

    /// Takes a permit if one is free. Never overtakes a file that waits.
    pub(super) fn try_acquire(&self) -> Option<TurnPermit> {
        Arc::clone(&self.permits).try_acquire_owned().ok()
    }

    /// Returns a future that queues for a permit, and counts as a waiter until it gets one or is dropped.
    pub(super) fn acquire(&self) -> QueuedAcquire {
        let permits = Arc::clone(&self.permits);
        let waiter_count = self.waiter_count.clone();

        Box::pin(async move {
            if let Ok(permit) = Arc::clone(&permits).try_acquire_owned() {
                return Some(permit);
            }

            waiter_count.send_modify(|count| *count += 1);
            let _waiter = WaiterGuard(waiter_count);
            permits.acquire_owned().await.ok()
        })
    }

    /// Whether a file waits for a permit. A failpoint can force this to be true.
    pub(super) fn is_contended(&self) -> bool {
        *self.waiter_count.borrow() > 0 || closes_idle_files()
    }

    /// Waits until a file is waiting.
    pub(super) async fn wait_until_contended(&self) {
        // The sender is alive, so this cannot fail.
        let _ = self.waiter_count.subscribe().wait_for(|count| *count > 0).await;
    }
}

/// Shared by all files of a relay.
pub(in crate::relay) struct TurnLimits {
    pub(super) open_permits: TurnSemaphore,
    /// Taken before one of `open_permits`.
    pub(super) retry_permits: TurnSemaphore,
    /// Taken in addition to one of `open_permits`.
    pub(super) overtime_permits: TurnSemaphore,
    closable_files: AtomicUsize,
    files_take_turns: Arc<AtomicBool>,
    /// Each warm file holds a permit.
    warm_permits: Arc<Semaphore>,
}

impl TurnLimits {
    pub(in crate::relay) fn new() -> Self {
        Self {
            open_permits: TurnSemaphore::new(OPEN_FILES_MAX),
            retry_permits: TurnSemaphore::new(RETRYING_MAX),
            overtime_permits: TurnSemaphore::new(OVERTIME_MAX),
            closable_files: AtomicUsize::new(0),
            files_take_turns: Arc::default(),
            warm_permits: Arc::new(Semaphore::new(WARM_FILES_MAX)),
        }
    }

    /// Decides whether `sources` have to take turns. A failpoint can force them to.
    pub(in crate::relay) fn count_files(&self, sources: &[SourceConfig]) {
        let closable_files = sources.iter().filter(|source| source.outbox.may_be_closed()).count();
        self.closable_files.store(closable_files, Ordering::Relaxed);
        self.files_take_turns.store(closable_files > OPEN_FILES_MAX || closes_idle_files(), Ordering::Relaxed);
    }

    /// The descriptor limit that allows the maximum number of warm files; `None` if all files can be open at once.
    pub(in crate::relay) fn descriptors_wanted(sources: &[SourceConfig]) -> Option<u64> {
        let closable_files = sources.iter().filter(|source| source.outbox.may_be_closed()).count();
        (closable_files > OPEN_FILES_MAX)
            .then_some(WARM_FILES_MAX as u64 * DESCRIPTORS_PER_FILE * WARM_DESCRIPTOR_DIVISOR)
    }

    /// The number of files that may be closed.
    pub(super) fn closable_files(&self) -> usize {
        self.closable_files.load(Ordering::Relaxed)
    }

    /// A shared flag that is set while `outbox` has to take turns.
    pub(in crate::relay) fn takes_turns_flag(&self, outbox: &OutboxConfig) -> Arc<AtomicBool> {
        if outbox.may_be_closed() { Arc::clone(&self.files_take_turns) } else { Arc::default() }
    }

    /// Whether there are more files than may be open.
    pub(super) fn files_take_turns(&self) -> bool {
        self.files_take_turns.load(Ordering::Relaxed)
    }

    /// A permit to keep a connection between turns, if the descriptor limit allows another one.
    pub(super) fn try_acquire_warm_permit(&self) -> Option<TurnPermit> {
        // Windows reports no limit, and must get no permit because it cannot delete or replace an open file.
        let descriptor_budget = descriptor_limit()? / WARM_DESCRIPTOR_DIVISOR;
        let max_warm_files = descriptor_budget / DESCRIPTORS_PER_FILE;

        let permit = Arc::clone(&self.warm_permits).try_acquire_owned().ok()?;
        let warm_files = (WARM_FILES_MAX - self.warm_permits.available_permits()) as u64;
        (warm_files <= max_warm_files).then_some(permit)
    }
}
