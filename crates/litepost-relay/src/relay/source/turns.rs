//! Limits how many application databases a relay has open, and decides when an open one is closed.
//!
//! An open file costs two threads, several descriptors, heartbeats, and a connection for each lane. Invariant: a file that
//! waits for its turn gets one, however busy or broken the open files are.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use litepost::lanes::Demand;
use litepost_core::Millis;
use litepost_store::failpoint::{closes_idle_files, timer_ms};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use crate::relay::config::SourceConfig;

const OPEN_FILES_MAX: usize = 16;
/// How often an open file asks whether another one is waiting.
const CONTENTION_POLL: Duration = Duration::from_millis(25);
/// An idle file stays open this long, unless another one waits.
const LINGER_MS: i64 = 3_000;
/// With `sleep`, an outbox must have been idle this long.
pub(super) const SLEEP_AFTER_MS: u32 = 10_000;
/// Time for a lane to find out that its destination is back.
const OBSTRUCTED_TURN_MS: i64 = 500;
/// A busy file makes room after this long.
const BUSY_TURN_MS: i64 = 3_000;
/// The same if it has settled nothing yet: a slow delivery must be able to finish.
const TURN_MS_MAX: i64 = 60_000;

/// Shared by all files of a relay.
pub(in crate::relay) struct Turns {
    open: Arc<Semaphore>,
    waiting: AtomicUsize,
    limited: Arc<AtomicBool>,
}

struct Waiting<'a>(&'a AtomicUsize);

impl Drop for Waiting<'_> {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::Relaxed);
    }
}

impl Turns {
    pub(in crate::relay) fn new() -> Self {
        let open = Arc::new(Semaphore::new(OPEN_FILES_MAX));
        Self { open, waiting: AtomicUsize::new(0), limited: Arc::default() }
    }

    /// Decides whether `sources` have to take turns.
    pub(in crate::relay) fn count(&self, sources: &[SourceConfig]) {
        let databases = sources.iter().filter(|source| source.may_be_closed()).count();
        self.limited.store(databases > OPEN_FILES_MAX || closes_idle_files(), Ordering::Relaxed);
    }

    /// Set while `source` has to take turns.
    pub(in crate::relay) fn limited_for(&self, source: &SourceConfig) -> Arc<AtomicBool> {
        if source.may_be_closed() { Arc::clone(&self.limited) } else { Arc::default() }
    }

    /// Whether there are more files than may be open.
    pub(super) fn is_limited(&self) -> bool {
        self.limited.load(Ordering::Relaxed)
    }

    pub(super) async fn take(self: Arc<Self>) -> Option<OwnedSemaphorePermit> {
        self.waiting.fetch_add(1, Ordering::Relaxed);
        let _waiting = Waiting(&self.waiting);
        Arc::clone(&self.open).acquire_owned().await.ok()
    }

    /// Pauses briefly, and then until a file is waiting.
    pub(super) async fn contended(&self) {
        loop {
            tokio::time::sleep(CONTENTION_POLL).await;
            if self.is_contended() {
                return;
            }
        }
    }

    pub(super) fn is_contended(&self) -> bool {
        self.waiting.load(Ordering::Relaxed) > 0 || closes_idle_files()
    }
}

/// The time for which one file has been open.
pub(super) struct Turn {
    began: Millis,
    linger_ms: i64,
    active_at: Millis,
    progress: Option<i64>,
    has_progressed: bool,
    /// The progress of the replicas when the turn began.
    replicated: Option<i64>,
}

impl Turn {
    pub(super) fn new(now: Millis, sleeps: bool) -> Self {
        let linger_ms = if sleeps { timer_ms(SLEEP_AFTER_MS).into() } else { LINGER_MS };
        Self { began: now, linger_ms, active_at: now, progress: None, has_progressed: false, replicated: None }
    }

    /// Whether the replicas are working on their first transaction of the turn. A copy that is interrupted starts again, so a
    /// time limit could keep it from ever finishing.
    pub(super) fn awaits_replica(&mut self, replicas: Demand) -> bool {
        *self.replicated.get_or_insert(replicas.progress) == replicas.progress && replicas.ready
    }

    pub(super) fn is_over(&mut self, demand: Demand, contended: bool, now: Millis) -> bool {
        let progressed = self.progress.replace(demand.progress).is_some_and(|before| before != demand.progress);
        self.has_progressed |= progressed;
        if progressed || demand.ready || demand.obstructed {
            self.active_at = now;
        }
        if !contended {
            return now.since(self.active_at) >= self.linger_ms;
        }
        now.since(self.began)
            >= match (demand.ready, demand.obstructed) {
                (true, _) if self.has_progressed => BUSY_TURN_MS,
                (true, _) => TURN_MS_MAX,
                (false, true) => OBSTRUCTED_TURN_MS,
                (false, false) => 0,
            }
    }
}
