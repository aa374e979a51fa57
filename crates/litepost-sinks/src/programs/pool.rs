//! The processes of a handler. Those of a pattern outlive the turns of its files, and serve all of them.
//!
//! Invariants: a borrowed process runs one call at a time. One that is older than a reload or a command is not used again.

use std::collections::{HashSet, VecDeque};
use std::num::NonZeroUsize;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use std::time::Duration;

use futures_util::future::join_all;
use litepost_core::{InlineStr, Millis, Unavailable, UnavailableKind};
use litepost_engine::clock;
use litepost_engine::sink::ResourceSharing;
use litepost_store::failpoint::timer_ms;
use tokio::sync::{Semaphore, oneshot};

use super::LaunchSpec;
use super::host::HandlerProcess;
use crate::sink::SinkContext;

/// An unused process ends after this long, without and with `sleep`.
const IDLE_MS: (u32, u32) = (600_000, 10_000);
/// How often a call that waits at the limit checks whether a process has ended or was retired.
const CHECK_LIMIT_EVERY: Duration = Duration::from_millis(100);
const LOG_LIMIT_EVERY_MS: i64 = 60_000;

/// What distinguishes the processes of two handlers.
#[derive(PartialEq)]
pub(super) struct PoolSpec {
    pub(super) destination: String,
    pub(super) launch: LaunchSpec,
    pub(super) takes_batches: bool,
    /// The number of processes that run several calls at once; 0 if each call has its own.
    pub(super) shared: usize,
    /// The most processes that calls can borrow. Retired ones do not count.
    pub(super) processes_max: Option<usize>,
    /// Whether a failure to connect uses no attempt.
    pub(super) detect_outages: bool,
}

pub(super) struct ProcessPool {
    pub(super) recipe: PoolSpec,
    /// The places of the shared processes.
    shared: Vec<tokio::sync::Mutex<Weak<HandlerProcess>>>,
    /// Importing an application takes a core.
    starts: Arc<Semaphore>,
    state: Mutex<PoolState>,
    /// The ids of events whose process has ended during several calls. Each runs alone next, to find the cause.
    interrupted: Mutex<HashSet<InlineStr>>,
    /// Held during such a call.
    pub(super) alone: tokio::sync::Mutex<()>,
}

#[derive(Default)]
struct PoolState {
    /// With the time at which each ends. The last one is used next, so that a surplus ends.
    idle: Vec<(Arc<HandlerProcess>, Millis)>,
    /// The processes that calls borrow, idle or not, and the number of those that are starting.
    started: Vec<Weak<HandlerProcess>>,
    starting: usize,
    limit_logged_at: Option<Millis>,
    /// The calls that wait for a process.
    waiting: VecDeque<oneshot::Sender<BorrowedProcess>>,
    /// See [`ResourceSharing::operated_at`].
    operated_at: Option<Millis>,
    /// Whether a task is ending the idle processes.
    is_watched: bool,
}

impl PoolState {
    fn count_usable(&mut self) -> usize {
        let operated_at = self.operated_at;
        self.started.retain(|host| host.upgrade().is_some_and(|host| is_usable(&host, operated_at)));
        self.started.len()
    }
}

/// Returns to its pool when dropped.
pub(super) struct BorrowedProcess {
    pub(super) host: Arc<HandlerProcess>,
    /// Unset if the process ends with its connections.
    pool: Weak<ProcessPool>,
    idle_ms: i64,
}

impl BorrowedProcess {
    /// Returns the process, or lets it end and waits for that.
    pub(super) async fn close(self) {
        let host = Arc::clone(&self.host);
        drop(self);
        close(host).await;
    }
}

impl Drop for BorrowedProcess {
    fn drop(&mut self) {
        if let Some(pool) = self.pool.upgrade() {
            pool.give_back(Arc::clone(&self.host), self.idle_ms);
        }
    }
}

impl ProcessPool {
    /// The pool of an earlier configuration with the same recipe, or a new one. After a reload that finds broken code, the closed
    /// files thus keep the running processes too.
    pub(super) fn of(recipe: PoolSpec) -> Arc<Self> {
        static ALL: Mutex<Vec<Weak<ProcessPool>>> = Mutex::new(Vec::new());
        let mut all = ALL.lock().unwrap_or_else(PoisonError::into_inner);
        all.retain(|pool| pool.strong_count() > 0);
        if let Some(known) = all.iter().filter_map(Weak::upgrade).find(|pool| pool.recipe == recipe) {
            return known;
        }
        let pool = Arc::new(Self {
            shared: (0..recipe.shared).map(|_| tokio::sync::Mutex::default()).collect(),
            starts: Arc::new(Semaphore::new(std::thread::available_parallelism().map_or(1, NonZeroUsize::get))),
            state: Mutex::default(),
            interrupted: Mutex::default(),
            alone: tokio::sync::Mutex::default(),
            recipe,
        });
        all.push(Arc::downgrade(&pool));
        pool
    }

    /// Starts a process that belongs to the caller.
    pub(super) async fn start(&self, context: &SinkContext) -> Result<HandlerProcess, Unavailable> {
        let launch = &self.recipe.launch;
        let host =
            HandlerProcess::start(launch, context).await.map_err(|trouble| with_package_hint(launch, trouble))?;
        let key = if self.recipe.takes_batches && !host.takes_lists {
            "batch"
        } else if !self.shared.is_empty() && !host.is_current {
            "processes"
        } else {
            return Ok(host);
        };
        let message = format!("connection.{key} requires a newer litepost package in the application; upgrade it");
        Err(Unavailable::new(UnavailableKind::Connect, message))
    }

    /// As [`ProcessPool::start`], within the destination's `timeout`.
    pub(super) async fn start_in_time(&self, context: &SinkContext) -> Result<HandlerProcess, Unavailable> {
        let late = |_| Err(litepost_engine::slow_start(context.deadline));
        tokio::time::timeout(context.deadline, self.start(context)).await.unwrap_or_else(late)
    }

    /// The process of a new connection; `None` if each of its calls must borrow one.
    pub(super) async fn connect(
        self: &Arc<Self>,
        context: &SinkContext,
    ) -> Result<Option<BorrowedProcess>, Unavailable> {
        let sharing = context.sharing();
        // A time in the future would retire every process.
        if let Some(at) = sharing.and_then(|sharing| sharing.operated_at).filter(|at| *at <= clock::wall()) {
            let mut state = self.state();
            state.operated_at = state.operated_at.max(Some(at));
        }
        let Some(at) = (context.lane.index as usize + context.slot).checked_rem(self.shared.len()) else {
            // A trial does not wait behind the calls of a full pool, whose processes show that the handler starts.
            let is_full = self.recipe.processes_max.is_some_and(|max| self.state().count_usable() >= max);
            return match sharing {
                Some(ResourceSharing { is_trial: true, .. }) if !is_full => self.borrow(context).await.map(Some),
                Some(_) => Ok(None),
                None => Ok(Some(self.lend(self.start(context).await?.into(), None))),
            };
        };
        let mut place = self.shared[at].lock().await;
        let host = match place.upgrade().filter(|host| self.is_usable(host)) {
            Some(host) => host,
            None => Arc::new(self.start(context).await?),
        };
        *place = Arc::downgrade(&host);
        Ok(Some(self.lend(host, sharing)))
    }

    /// Takes an idle process. If there is none it starts one, within the limit, and takes whichever is free first. Calls are
    /// served in order.
    pub(super) async fn borrow(self: &Arc<Self>, context: &SinkContext) -> Result<BorrowedProcess, Unavailable> {
        let (sender, mut lent) = oneshot::channel();
        {
            let mut state = self.state();
            let operated_at = state.operated_at;
            state.idle.retain(|(host, _)| is_usable(host, operated_at));
            if let Some((host, _)) = state.idle.pop() {
                return Ok(self.lend(host, context.sharing()));
            }
            state.waiting.retain(|waiting| !waiting.is_closed());
            state.waiting.push_back(sender);
        }
        loop {
            tokio::select! {
                biased;
                Ok(loan) = &mut lent => return Ok(loan),
                added = self.add_process(context) => added?,
            }
        }
    }

    /// Gives the pool one more process, or pauses if it has enough. A start that has begun goes on if this is cancelled.
    async fn add_process(self: &Arc<Self>, context: &SinkContext) -> Result<(), Unavailable> {
        let starting = Arc::clone(&self.starts).acquire_owned().await;
        if !self.reserve_process() {
            drop(starting);
            tokio::time::sleep(CHECK_LIMIT_EVERY).await;
            return Ok(());
        }
        let (pool, context) = (Arc::clone(self), context.clone());
        let start = tokio::spawn(async move {
            let started = pool.start_in_time(&context).await.map(Arc::new);
            {
                let mut state = pool.state();
                state.starting -= 1;
                state.started.extend(started.iter().map(Arc::downgrade));
            }
            let added = started.map(|host| pool.give_back(host, idle_ms(context.sharing())));
            drop(starting);
            added
        });
        start.await.unwrap_or_else(|error| Err(Unavailable::new(UnavailableKind::Connect, error.to_string())))
    }

    fn reserve_process(&self) -> bool {
        let mut state = self.state();
        let has_room = state.count_usable() + state.starting < self.recipe.processes_max.unwrap_or(usize::MAX);
        state.starting += usize::from(has_room);
        let now = clock::mono();
        if state.starting == 0 && state.limit_logged_at.is_none_or(|at| at.plus(LOG_LIMIT_EVERY_MS) <= now) {
            state.limit_logged_at = Some(now);
            tracing::info!(destination = %self.recipe.destination, "a call waits for a process; connection.processes allows no more");
        }
        has_room
    }

    fn lend(self: &Arc<Self>, host: Arc<HandlerProcess>, sharing: Option<ResourceSharing>) -> BorrowedProcess {
        BorrowedProcess {
            host,
            pool: sharing.map_or_else(Weak::new, |_| Arc::downgrade(self)),
            idle_ms: idle_ms(sharing),
        }
    }

    /// A process that has ended before its first call goes to a waiting call too, which then reports that.
    fn give_back(self: &Arc<Self>, host: Arc<HandlerProcess>, idle_ms: i64) {
        let mut state = self.state();
        let is_usable = is_usable(&host, state.operated_at);
        if (is_usable || host.has_failed_unused())
            && let Some(waiting) = state.waiting.pop_front()
        {
            drop(state);
            // If that call has left, the loan is dropped and returns here.
            return drop(waiting.send(BorrowedProcess { host, pool: Arc::downgrade(self), idle_ms }));
        }
        state.idle.retain(|(known, _)| !Arc::ptr_eq(known, &host));
        state.idle.extend(is_usable.then(|| (host, clock::mono().plus(idle_ms))));
        if let (false, Ok(runtime)) = (state.is_watched, tokio::runtime::Handle::try_current()) {
            state.is_watched = true;
            runtime.spawn(end_idle(Arc::downgrade(self)));
        }
    }

    pub(super) fn is_usable(&self, host: &HandlerProcess) -> bool {
        is_usable(host, self.state().operated_at)
    }

    /// Lets the idle processes end, and waits for them.
    pub(super) async fn close(&self) {
        let idle = std::mem::take(&mut self.state().idle);
        join_all(idle.into_iter().map(|(host, _)| close(host))).await;
    }

    pub(super) fn interrupted(&self) -> MutexGuard<'_, HashSet<InlineStr>> {
        self.interrupted.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn state(&self) -> MutexGuard<'_, PoolState> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

fn with_package_hint(launch: &LaunchSpec, mut trouble: Unavailable) -> Unavailable {
    if ["No module named 'litepost'", "No module named litepost"].iter().any(|text| trouble.message.contains(text)) {
        let interpreter = launch.program.display();
        trouble.message = format!(
            "{}; the interpreter {interpreter} lacks the package: install litepost's Python client for it \
             (see docs/start/install.md), or set connection.interpreter to the application's Python, such as \
             [\".venv/bin/python\"]",
            trouble.message
        );
    }
    trouble
}

fn is_usable(host: &HandlerProcess, operated_at: Option<Millis>) -> bool {
    host.is_usable() && operated_at.is_none_or(|at| host.launched_at >= at)
}

fn idle_ms(sharing: Option<ResourceSharing>) -> i64 {
    timer_ms(if sharing.is_some_and(|sharing| sharing.sleeps) { IDLE_MS.1 } else { IDLE_MS.0 }).into()
}

/// Does nothing while the process has another user.
async fn close(host: Arc<HandlerProcess>) {
    if let Some(host) = Arc::into_inner(host) {
        host.close().await;
    }
}

/// A process ends gracefully when it is dropped.
async fn end_idle(pool: Weak<ProcessPool>) {
    loop {
        let left_ms = {
            let Some(pool) = pool.upgrade() else { return };
            let (mut state, now) = (pool.state(), clock::mono());
            state.idle.retain(|(_, until)| *until > now);
            state.is_watched = !state.idle.is_empty();
            let Some(left_ms) = state.idle.iter().map(|(_, until)| until.since(now)).min() else { return };
            left_ms
        };
        tokio::time::sleep(Duration::from_millis(left_ms.unsigned_abs())).await;
    }
}
