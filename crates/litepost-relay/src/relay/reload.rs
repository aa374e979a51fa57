//! Another configuration for a relay that runs: what stays goes on untouched, the rest is stopped, started, restarted.
//!
//! Called by the relay's own loop; asked for through a [`Reloader`]. Invariants: two tasks never work on one file; a
//! destination stops by settling what is in flight, exactly as at the relay's own end.

use std::collections::{HashMap, HashSet};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use futures_util::future;
use litepost_core::{DbDirTest, HintScope, OutboxFlag};
use litepost_engine::log_scope::outbox_span;
use litepost_engine::{
    DestinationConfig, DestinationUpdate, DestinationUpdates, LaneMemory, LaneReport, RelayHeartbeats, RunReport,
    SharedBudget, rng,
};
use serde::Serialize;
use tokio::sync::{mpsc, oneshot};
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;
use tracing::Instrument as _;

use super::config::{OutboxConfig, RelayConfig, SourceConfig};
use super::live_settings::SharedLiveSettings;
use super::notifier::FileNotifier;
use super::source::{RecurringScheduler, ReplicaWakeState, SourceTask, StateBetweenTurns, TurnLimits};
use super::starts;
use super::table_order::TableFiles;
use crate::sink::SinkFactory;
use crate::stores::OutboxLocation;

/// A stop waits for the deliveries in flight, and a start may ask another relay for its lanes. Both go on after this time.
const SETTLED_WITHIN: Duration = Duration::from_secs(30);

/// The result of a reload. Destinations are named in full, once for each outbox file.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub struct ReloadReport {
    /// Not there before.
    pub started: Vec<String>,
    /// Not there any more.
    pub stopped: Vec<String>,
    /// Stopped and started with other settings.
    pub restarted: Vec<String>,
    /// Went on untouched.
    pub kept: Vec<String>,
    /// Whether everything has stopped and started; if not, it goes on by itself.
    pub settled: bool,
}

pub(super) struct ReloadRequest {
    config: RelayConfig,
    /// See [`DestinationUpdate::is_reload`].
    is_reload: bool,
    answer: oneshot::Sender<ReloadReport>,
}

pub(super) type ReloadReceiver = mpsc::Receiver<ReloadRequest>;

/// Gives a running relay another configuration. Cheap to clone.
#[derive(Clone)]
pub struct Reloader {
    requests: mpsc::Sender<ReloadRequest>,
}

impl Reloader {
    /// Has the relay carry out `config` from now on; waits until it does. `None` when the relay has ended.
    pub async fn reload(&self, config: RelayConfig) -> Option<ReloadReport> {
        self.request(config, true).await
    }

    /// As [`Reloader::reload`]. Without `is_reload` only the files differ, so no other relay is asked for its lanes again.
    #[doc(hidden)]
    pub async fn request(&self, config: RelayConfig, is_reload: bool) -> Option<ReloadReport> {
        let (answer, reloaded) = oneshot::channel();
        self.requests.send(ReloadRequest { config, is_reload, answer }).await.ok()?;
        reloaded.await.ok()
    }
}

pub(super) fn channel() -> (Reloader, ReloadReceiver) {
    let (requests, inbox) = mpsc::channel(1);
    (Reloader { requests }, inbox)
}

/// The next request; for ever when none can come, `None` when no reloader is left.
pub(super) async fn next(inbox: &mut Option<ReloadReceiver>) -> Option<ReloadRequest> {
    match inbox {
        Some(inbox) => inbox.recv().await,
        None => future::pending().await,
    }
}

struct RunningSource {
    id: usize,
    config: SourceConfig,
    stop: CancellationToken,
    orders: Option<mpsc::UnboundedSender<DestinationUpdate>>,
    scheduler: RecurringScheduler,
    /// Dropped, and so answered, when its task has ended.
    ended: Vec<oneshot::Sender<()>>,
}

impl RunningSource {
    /// Whether its task is still there.
    fn works(&self) -> bool {
        self.orders.as_ref().is_none_or(|orders| !orders.is_closed())
    }
}

/// Starts and stops the tasks of all outboxes.
pub(super) struct SourceSupervisor {
    stop: CancellationToken,
    pub(super) abort: CancellationToken,
    until_idle: bool,
    pub(super) final_drain: Option<Duration>,
    pub(super) enqueues_recurring: bool,
    pub(super) config_flag: Option<OutboxFlag>,
    reloads: bool,
    owner: String,
    notifier: Arc<FileNotifier>,
    shares: Arc<SharedBudget>,
    turns: Arc<TurnLimits>,
    table_files: TableFiles,
    pulse: RelayHeartbeats,
    live_settings: SharedLiveSettings,
    tasks: JoinSet<(usize, Vec<LaneReport>)>,
    running: Vec<RunningSource>,
    /// Files that begin when the tasks that still work on them have ended.
    waiting: Vec<(SourceConfig, oneshot::Sender<()>)>,
    next_id: usize,
    reports: Vec<(usize, Vec<LaneReport>)>,
    /// One for each destination.
    factories: Vec<Arc<dyn SinkFactory>>,
}

impl SourceSupervisor {
    pub(super) fn new(stop: CancellationToken, until_idle: bool, reloads: bool, pulse: RelayHeartbeats) -> Self {
        Self {
            stop,
            abort: CancellationToken::new(),
            until_idle,
            final_drain: None,
            enqueues_recurring: true,
            config_flag: None,
            reloads,
            owner: rng::identity(),
            notifier: Arc::default(),
            shares: Arc::default(),
            turns: Arc::new(TurnLimits::new()),
            table_files: TableFiles::default(),
            pulse,
            live_settings: SharedLiveSettings::default(),
            tasks: JoinSet::new(),
            running: Vec::new(),
            waiting: Vec::new(),
            next_id: 0,
            reports: Vec::new(),
            factories: Vec::new(),
        }
    }

    /// Starts all; the future ends when they are under way.
    pub(super) fn start(&mut self, mut sources: Vec<SourceConfig>) -> impl Future<Output = ()> + Send + 'static {
        starts::backdate_starts(&mut sources, |_| false);
        self.configure(&sources);
        let mut started = Vec::with_capacity(sources.len());
        for source in sources {
            let (sender, receiver) = oneshot::channel();
            self.spawn(source, vec![sender]);
            started.push(receiver);
        }
        async move {
            // One that was dropped is a file that cannot be opened yet.
            future::join_all(started).await;
        }
    }

    fn configure(&mut self, sources: &[SourceConfig]) {
        self.turns.count_files(sources);
        self.live_settings.configure(sources);
        let destinations = sources.iter().flat_map(|source| &source.destinations);
        let by_name: HashMap<_, _> =
            destinations.map(|destination| (&destination.name, &destination.factory)).collect();
        self.factories = by_name.into_values().cloned().collect();
    }

    fn spawn(&mut self, config: SourceConfig, waiting: Vec<oneshot::Sender<()>>) {
        let id = self.next_id;
        self.next_id += 1;
        let stop = self.stop.child_token();
        let (sender, receiver) = mpsc::unbounded_channel();
        let is_one_of_many = config.outbox.tenant.is_some() || config.outbox.may_be_missing;
        let file = config.outbox.location.file().filter(|_| is_one_of_many).map(Path::to_owned);
        let is_table = config.outbox.may_be_missing;
        let hint_scope = HintScope {
            selection: self.config_flag.clone(),
            omits_selection: true,
            has_several_outboxes: is_one_of_many,
            outbox: file.as_ref().map(|file| file.display().to_string()),
            is_in_db_dir: Some(DbDirTest(Arc::new(move |_| is_table))),
        };

        let scheduler = RecurringScheduler::new(config.outbox.location.clone());
        if self.enqueues_recurring {
            scheduler.configure(&config.live.recurring);
        }
        let source = SourceTask {
            config: OutboxConfig { hint_scope, ..config.outbox.clone() },
            destinations: config.destinations.clone(),
            owner: self.owner.clone(),
            notifier: Arc::clone(&self.notifier),
            share: self.shares.one_more(),
            pulse: self.pulse.clone(),
            live_settings: self.live_settings.clone(),
            turns: Arc::clone(&self.turns),
            table_files: self.table_files.clone(),
            end: stop.clone(),
            stop: stop.clone(),
            abort: self.abort.clone(),
            until_idle: self.until_idle,
            final_drain: self.final_drain,
            orders: DestinationUpdates {
                inbox: self.reloads.then_some(receiver),
                waiting,
                intermittent: self.turns.takes_turns_flag(&config.outbox),
                sleeps: config.outbox.sleep_ms.is_some(),
            },
            woken: ReplicaWakeState::default(),
            memory: LaneMemory::new(self.turns.takes_turns_flag(&config.outbox)),
            between: StateBetweenTurns::default(),
            scheduler: scheduler.clone(),
        };
        let span = file.as_deref().map_or_else(tracing::Span::none, outbox_span);
        self.tasks.spawn(async move { (id, run_source(source, file).await) }.instrument(span));
        let orders = self.reloads.then_some(sender);
        self.running.push(RunningSource { id, config, stop, orders, scheduler, ended: Vec::new() });
    }

    pub(super) fn is_empty(&self) -> bool {
        self.tasks.is_empty() && self.waiting.is_empty()
    }

    /// Waits until the task of one file has ended.
    pub(super) async fn one_ended(&mut self) {
        match self.tasks.join_next().await {
            Some(Ok((id, lanes))) => {
                self.running.retain(|running| running.id != id);
                self.reports.push((id, lanes));
            }
            Some(Err(error)) => {
                tracing::error!(%error, "a source ended unexpectedly");
                self.running.retain(RunningSource::works);
            }
            None => {}
        }
        if self.waiting.is_empty() {
            return;
        }
        let busy: HashSet<OutboxLocation> =
            self.running.iter().map(|running| running.config.outbox.location.clone()).collect();
        for (config, done) in std::mem::take(&mut self.waiting) {
            if self.stop.is_cancelled() {
                continue;
            }
            if busy.contains(&config.outbox.location) {
                self.waiting.push((config, done));
            } else {
                self.spawn(config, vec![done]);
            }
        }
    }

    /// Carries out another configuration; the answer comes when it is under way.
    pub(super) fn apply(&mut self, ReloadRequest { config, is_reload, answer }: ReloadRequest) {
        // A task that broke down takes no more orders: its file begins anew.
        self.running.retain(RunningSource::works);
        let mut sources = config.sources;

        // The running tasks get a rotated password, and the new configuration's users see their errors.
        let running: HashSet<&OutboxLocation> =
            self.running.iter().map(|running| &running.config.outbox.location).collect();
        for location in sources.iter().map(|source| &source.outbox.location) {
            if let Some(running_location) = running.get(location) {
                location.succeed(running_location);
            }
        }

        starts::backdate_starts(&mut sources, |location| running.contains(location));
        let mut reloaded = self.compare(&sources);
        let mut done = Vec::new();
        let mut wait = || {
            let (sender, receiver) = oneshot::channel();
            done.push(receiver);
            sender
        };
        // What waited for its turn waits in vain: the new configuration decides.
        self.waiting.clear();
        self.configure(&sources);
        let wanted = by_location(sources.iter());
        for running in &mut self.running {
            let kept = wanted
                .get(&running.config.outbox.location)
                .copied()
                .filter(|source| source.outbox == running.config.outbox);
            match (kept, &running.orders) {
                (Some(source), Some(orders)) if !running.stop.is_cancelled() => {
                    running.config = source.clone();
                    if self.enqueues_recurring {
                        running.scheduler.configure(&source.live.recurring);
                    }
                    let _ = orders.send(DestinationUpdate {
                        destinations: source.destinations.clone(),
                        is_reload,
                        done: wait(),
                    });
                }
                _ => {
                    running.stop.cancel();
                    running.ended.push(wait());
                }
            }
        }
        let stopping: HashMap<OutboxLocation, bool> = self
            .running
            .iter()
            .map(|running| (running.config.outbox.location.clone(), running.stop.is_cancelled()))
            .collect();
        for source in sources {
            match stopping.get(&source.outbox.location) {
                Some(false) => {}
                Some(true) => self.waiting.push((source, wait())),
                None => self.spawn(source, vec![wait()]),
            }
        }
        tokio::spawn(async move {
            // An error is an end, too.
            let all = future::join_all(done);
            reloaded.settled = tokio::time::timeout(SETTLED_WITHIN, all).await.is_ok();
            let _ = answer.send(reloaded);
        });
    }

    fn compare(&self, sources: &[SourceConfig]) -> ReloadReport {
        let mut reloaded = ReloadReport::default();
        let before = || self.running.iter().filter(|running| !running.stop.is_cancelled()).map(|r| &r.config);
        let (old, new) = (by_location(before()), by_location(sources.iter()));
        for source in before() {
            for destination in &source.destinations {
                let name = destination.name.to_string();
                let after = new.get(&source.outbox.location);
                let found = after.and_then(|after| after.destinations.iter().find(|d| d.name == destination.name));
                match found {
                    None => reloaded.stopped.push(name),
                    Some(same) if same.is_same(destination) && after.is_some_and(|a| a.outbox == source.outbox) => {
                        reloaded.kept.push(name);
                    }
                    Some(_) => reloaded.restarted.push(name),
                }
            }
        }
        for source in sources {
            let known = old.get(&source.outbox.location);
            let is_new =
                |d: &&DestinationConfig| !known.is_some_and(|k| k.destinations.iter().any(|o| o.name == d.name));
            reloaded.started.extend(source.destinations.iter().filter(is_new).map(|d| d.name.to_string()));
        }
        reloaded
    }

    /// To be called when all files have ended.
    pub(super) async fn finish(mut self) -> RunReport {
        future::join_all(self.factories.iter().map(|factory| factory.close_shared())).await;
        let _ = tokio::task::spawn_blocking(super::replaced::join_wal_cleanup_threads).await;
        self.reports.sort_by_key(|(id, _)| *id);
        RunReport { lanes: self.reports.into_iter().flat_map(|(_, lanes)| lanes).collect() }
    }
}

/// Runs the task of one outbox. `file` is its path if it belongs to a pattern or a `db_dir`.
async fn run_source(source: SourceTask, file: Option<PathBuf>) -> Vec<LaneReport> {
    let memory = source.memory.clone();
    let drained_table = source.table_files.of_outbox(&source.config).filter(|_| source.until_idle);

    let mut reports = source.run().await;
    let mut left_statements = match drained_table {
        Some(table) => table.finish_drain(&reports).await,
        None => HashMap::new(),
    };

    for report in &mut reports {
        report.left_out = memory.left_out(&report.destination, report.lane);
        report.file.clone_from(&file);
        report.left_for_next_run = left_statements.remove(&report.destination).filter(|count| *count > 0);
    }
    reports
}

fn by_location<'a>(sources: impl Iterator<Item = &'a SourceConfig>) -> HashMap<&'a OutboxLocation, &'a SourceConfig> {
    sources.map(|source| (&source.outbox.location, source)).collect()
}
