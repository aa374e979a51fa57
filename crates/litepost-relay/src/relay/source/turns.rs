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

use crate::relay::config::{OutboxConfig, SourceConfig, UnpackedSourceConfig};

const OPEN_FILES_MAX: usize = 16;
/// Those of the open files that only retry an unavailable destination.
const RETRYING_MAX: usize = 4;
/// Those of the open files that continue after their turn, because of a long call, while others wait.
const OVERTIME_MAX: usize = 8;
const WARM_FILES_MAX: usize = 1_000;
/// Warm files take at most one such part of the descriptors.
const DESCRIPTOR_PARTS: u64 = 4;
/// The database, its -wal and -shm, and its pin. SQLite keeps those of the reader and the pruner open too, to keep its locks.
const DESCRIPTORS_PER_FILE: u64 = 6;

pub(super) type TurnPermit = OwnedSemaphorePermit;

/// Keeps its position in the queue for a permit until it is dropped.
pub(super) type QueuedAcquire = Pin<Box<dyn Future<Output = Option<TurnPermit>> + Send + Sync>>;

/// A limited number of permits, and a count of the files that wait for one.
pub(super) struct TurnSemaphore {
    free: Arc<Semaphore>,
    waiting: watch::Sender<usize>,
}

struct WaiterGuard(watch::Sender<usize>);

impl Drop for WaiterGuard {
    fn drop(&mut self) {
        self.0.send_modify(|count| *count -= 1);
    }
}

impl TurnSemaphore {
    fn new(count: usize) -> Self {
        Self { free: Arc::new(Semaphore::new(count)), waiting: watch::Sender::new(0) }
    }

    /// Never overtakes a file that waits.
    pub(super) fn try_acquire(&self) -> Option<TurnPermit> {
        Arc::clone(&self.free).try_acquire_owned().ok()
    }

    pub(super) fn acquire(&self) -> QueuedAcquire {
        let (free, waiting) = (Arc::clone(&self.free), self.waiting.clone());
        Box::pin(async move {
            if let Ok(place) = Arc::clone(&free).try_acquire_owned() {
                return Some(place);
            }
            waiting.send_modify(|count| *count += 1);
            let _waiting = WaiterGuard(waiting);
            free.acquire_owned().await.ok()
        })
    }

    pub(super) fn is_contended(&self) -> bool {
        *self.waiting.borrow() > 0 || closes_idle_files()
    }

    /// Waits until a file is waiting.
    pub(super) async fn wait_until_contended(&self) {
        // The sender is alive, so this cannot fail.
        let _ = self.waiting.subscribe().wait_for(|count| *count > 0).await;
    }
}

/// Shared by all files of a relay.
pub(in crate::relay) struct TurnLimits {
    pub(super) open_permits: TurnSemaphore,
    /// Taken before one of `open_permits`.
    pub(super) retry_permits: TurnSemaphore,
    /// Taken in addition to one of `open_permits`.
    pub(super) overtime_permits: TurnSemaphore,
    files: AtomicUsize,
    limited: Arc<AtomicBool>,
    /// Each warm file holds a permit.
    warm: Arc<Semaphore>,
}

impl TurnLimits {
    pub(in crate::relay) fn new() -> Self {
        Self {
            open_permits: TurnSemaphore::new(OPEN_FILES_MAX),
            retry_permits: TurnSemaphore::new(RETRYING_MAX),
            overtime_permits: TurnSemaphore::new(OVERTIME_MAX),
            files: AtomicUsize::new(0),
            limited: Arc::default(),
            warm: Arc::new(Semaphore::new(WARM_FILES_MAX)),
        }
    }

    /// Decides whether `sources` have to take turns.
    pub(in crate::relay) fn count_files(&self, sources: &[UnpackedSourceConfig]) {
        let databases = sources.iter().filter(|source| source.outbox.may_be_closed).count();
        self.files.store(databases, Ordering::Relaxed);
        self.limited.store(databases > OPEN_FILES_MAX || closes_idle_files(), Ordering::Relaxed);
    }

    /// See [`crate::relay::RelayConfig::descriptors_wanted`].
    pub(in crate::relay) fn descriptors_wanted(sources: &[SourceConfig]) -> Option<u64> {
        let databases = sources.iter().filter(|source| source.may_be_closed()).count();
        (databases > OPEN_FILES_MAX).then_some(WARM_FILES_MAX as u64 * DESCRIPTORS_PER_FILE * DESCRIPTOR_PARTS)
    }

    /// The number of files that may be closed.
    pub(super) fn closable_files(&self) -> usize {
        self.files.load(Ordering::Relaxed)
    }

    /// Set while `source` has to take turns.
    pub(in crate::relay) fn takes_turns_flag(&self, outbox: &OutboxConfig) -> Arc<AtomicBool> {
        if outbox.may_be_closed { Arc::clone(&self.limited) } else { Arc::default() }
    }

    /// Whether there are more files than may be open.
    pub(super) fn files_take_turns(&self) -> bool {
        self.limited.load(Ordering::Relaxed)
    }

    /// The right to keep a connection between turns. Windows has none, because it cannot delete or replace an open file.
    pub(super) fn try_acquire_warm_permit(&self) -> Option<TurnPermit> {
        let allowed = descriptor_limit()? / DESCRIPTOR_PARTS / DESCRIPTORS_PER_FILE;
        let place = Arc::clone(&self.warm).try_acquire_owned().ok()?;
        ((WARM_FILES_MAX - self.warm.available_permits()) as u64 <= allowed).then_some(place)
    }
}
