//! One outbox file: opens it, keeps the lanes of its destinations running, and changes them when told to.
//!
//! One tokio task per file, made by the relay. Invariants: a destination whose settings change is stopped gracefully
//! (what is in flight is settled, its lanes are given back) before it begins anew; one whose settings stay is not
//! touched.

mod closed;
mod session;
mod turns;

use std::sync::Arc;
use std::time::Duration;

use litepost::connection::{self, Access};
use litepost::lanes::{HolderInfo, LeaseClaim, Start};
use litepost_core::{Lane, PipelineConfig};
use tokio::sync::{mpsc, oneshot};
use tokio_util::sync::CancellationToken;

pub(super) use self::turns::Turns;
use super::bridge::{Bridging, Takers};
use super::crew::{Crew, Running, failed_lanes, split_of};
use super::lane::{LaneTask, Shared};
use super::meter::Meter;
use super::pace::Pace;
use super::pulse::Pulse;
use super::reader::Reader;
use super::replaced::OpenFile;
use super::report::{Drained, LaneReport};
use super::routing::routing_of;
use super::share::Share;
use super::wake::Wakes;
use super::writer::Writer;
use super::{DestinationConfig, SourceConfig, UnroutedRetention};

/// Between two attempts to register a destination that the file does not know.
const REGISTER_AGAIN: Duration = Duration::from_millis(500);
/// `run_until_idle` gives it so many.
const REGISTER_TRIES_WHEN_DRAINING: u32 = 5;
/// One round queues what a crash has delayed, and one what another destination gave up meanwhile.
const UNROUTED_ROUNDS_MAX: u32 = 2;
/// The longest wait to fill a batch while other files need a turn.
const LINGER_MAX: Duration = Duration::from_secs(5);

/// Other destinations for a file. `done` is sent, or dropped, when they are under way and the others have stopped.
pub(super) struct Order {
    pub(super) destinations: Vec<DestinationConfig>,
    pub(super) done: oneshot::Sender<()>,
}

/// The task of one file.
pub(super) struct Source {
    pub(super) config: SourceConfig,
    pub(super) owner: String,
    pub(super) wakes: Arc<Wakes>,
    /// What the file may keep in memory.
    pub(super) share: Share,
    pub(super) pulse: Pulse,
    pub(super) unrouted: UnroutedRetention,
    pub(super) turns: Arc<Turns>,
    /// Ends the task.
    pub(super) end: CancellationToken,
    /// Closes the file; a child of `end`.
    pub(super) stop: CancellationToken,
    pub(super) until_idle: bool,
    /// Other destinations, as they come; `None` when none can come.
    pub(super) orders: Option<mpsc::UnboundedReceiver<Order>>,
    /// Told when the file's lanes are under way.
    pub(super) waiting: Vec<oneshot::Sender<()>>,
}

/// A file that is open.
struct Opened {
    reader: Reader,
    writer: Writer,
    takers: Takers,
    file: Arc<OpenFile>,
}

impl Source {
    /// Whether the file is closed while it is idle.
    fn takes_turns(&self) -> bool {
        !self.config.may_be_missing && self.turns.is_limited()
    }

    fn names(&self) -> Vec<String> {
        self.config.destinations.iter().map(|destination| destination.name.to_string()).collect()
    }

    /// `start = "now"` must not skip what is written while the file waits for its turn.
    fn fix_start(&mut self) {
        if self.takes_turns() {
            for destination in self.config.destinations.iter_mut().filter(|d| d.start == Start::Now) {
                destination.start = Start::At(crate::clock::wall());
            }
        }
    }

    fn take(&mut self, mut order: Order) {
        // A destination that is not registered yet keeps the start that it was given.
        for destination in order.destinations.iter_mut().filter(|destination| destination.start == Start::Now) {
            let known = self.config.destinations.iter().find(|known| known.name == destination.name);
            destination.start = known.map_or(Start::Now, |known| known.start);
        }
        self.config.destinations = order.destinations;
        self.fix_start();
        self.waiting.push(order.done);
    }

    /// True if the destinations have changed. Otherwise the order is answered at once.
    fn take_while_closed(&mut self, order: Order) -> bool {
        let (old, new) = (&self.config.destinations, &order.destinations);
        let changed = old.len() != new.len() || old.iter().zip(new).any(|(old, new)| !old.is_same(new));
        self.take(order);
        if !changed {
            self.waiting.pop();
        }
        changed
    }

    async fn deliver(&mut self, opened: &Opened) -> Vec<LaneReport> {
        let mut crew = Crew::default();
        let ready = match self.register_all(opened, &mut crew).await {
            Ok(ready) => ready,
            Err(error) => return self.failed(&error),
        };
        // After the destinations are registered: one that starts with the next event gets what waits in an old queue.
        let bridging = Bridging::new(opened.writer.handle(), &self.config.path, Arc::clone(&self.wakes));
        if self.until_idle {
            bridging.once().await;
            let ready = if crew.all_split().await { self.register_missing(opened, &mut crew).await } else { ready };
            self.launch(opened, &mut crew, ready);
            crew.all_ended().await;
            self.drain_unrouted(opened, &mut crew).await;
            self.drain_old_queue(opened, &bridging, &mut crew).await;
            return self.reports(crew);
        }
        let stop = self.stop.clone();
        let bridging = tokio::spawn(async move { bridging.run(stop).await });
        self.launch(opened, &mut crew, ready);
        loop {
            if crew.running.is_empty() && ((self.orders.is_none() && !crew.is_splitting()) || self.stop.is_cancelled())
            {
                break;
            }
            tokio::select! {
                () = crew.changed() => {}
                order = next(&mut self.orders), if !self.stop.is_cancelled() => {
                    self.take(order);
                    crew.failed.clear();
                    opened.takers.set(&self.config.destinations);
                    crew.stop_unwanted(&self.config.destinations);
                }
                () = tokio::time::sleep(REGISTER_AGAIN), if !crew.unknown.is_empty() => {}
                () = self.stop.cancelled(), if crew.running.is_empty() => break,
            }
            if !self.stop.is_cancelled() {
                let ready = self.register_missing(opened, &mut crew).await;
                self.launch(opened, &mut crew, ready);
            }
        }
        bridging.abort();
        self.reports(crew)
    }

    fn reports(&self, mut crew: Crew) -> Vec<LaneReport> {
        for (destination, error) in std::mem::take(&mut crew.unknown) {
            crew.reports.extend(failed_lanes(&destination, &error));
        }
        let order = |name: &str| self.config.destinations.iter().position(|d| *d.name == *name);
        crew.reports.sort_by_key(|report| (order(&report.destination), report.lane));
        crew.reports
    }

    /// Runs a destination again if it has unrouted events that it could not queue when it started.
    async fn drain_unrouted(&mut self, opened: &Opened, crew: &mut Crew) {
        for _ in 0..UNROUTED_ROUNDS_MAX {
            let writer = opened.writer.handle();
            let mut names = writer.call(|store| store.ready_to_queue(crate::clock::wall())).await.unwrap_or_default();
            let failed =
                |report: &&LaneReport| !matches!(report.drained, Drained::Everything | Drained::Blocked { .. });
            names.retain(|name| !crew.reports.iter().filter(failed).any(|report| report.destination == *name));
            if names.is_empty() || self.stop.is_cancelled() {
                return;
            }
            let mut ready = self.register_missing(opened, crew).await;
            ready.retain(|destination| names.iter().any(|name| **name == *destination.name));
            self.launch(opened, crew, ready);
            crew.all_ended().await;
        }
    }

    /// Has what sqloutbox left, and found no room in the log at first, taken over and delivered as well. What cannot be taken over is
    /// told: somebody may rely on the queue being empty. What is written meanwhile is for the next run.
    async fn drain_old_queue(&mut self, opened: &Opened, bridging: &Bridging, crew: &mut Crew) {
        let drained = |crew: &Crew| crew.reports.iter().all(|report| report.drained == Drained::Everything);
        let path = self.config.path.clone();
        let newest = move || litepost::sqloutbox::newest_waiting(&connection::open(&path, Access::ReadOnly)?);
        let Ok(Ok(last @ 1..)) = tokio::task::spawn_blocking(newest).await else { return };
        let path = self.config.path.clone();
        let look = move || litepost::sqloutbox::waiting_up_to(&connection::open(&path, Access::ReadOnly)?, last);
        let waiting = async || {
            let looked = tokio::task::spawn_blocking(look.clone()).await;
            looked.ok().and_then(Result::ok).unwrap_or_default()
        };
        while drained(crew) && !self.stop.is_cancelled() && !waiting().await.is_empty() && bridging.once().await {
            let ready = self.register_missing(opened, crew).await;
            self.launch(opened, crew, ready);
            crew.all_ended().await;
        }
        for (namespace, rows) in waiting().await {
            let takers = opened.takers.of(&namespace);
            let late = |report: &&mut LaneReport| {
                report.drained == Drained::Everything && takers.contains(&report.destination)
            };
            for report in crew.reports.iter_mut().filter(late) {
                let error = format!(
                    "{rows} rows of {namespace} in sqloutbox's queue cannot be imported; run `litepost verify` for \
                     details"
                );
                report.drained = Drained::Failed { error };
            }
        }
    }

    /// Registers every destination before anything is delivered: what one that the file does not know has not registered
    /// for would be pruned as soon as the others have it. The error says why it gave up.
    async fn register_all(&mut self, opened: &Opened, crew: &mut Crew) -> Result<Vec<DestinationConfig>, String> {
        let mut tries = 0;
        loop {
            let ready = self.register_missing(opened, crew).await;
            let Some((_, error)) = crew.unknown.first() else { return Ok(ready) };
            tries += 1;
            if self.stop.is_cancelled() || (self.until_idle && tries >= REGISTER_TRIES_WHEN_DRAINING) {
                return Err(error.clone());
            }
            tokio::select! {
                () = self.stop.cancelled() => return Err(error.clone()),
                order = next(&mut self.orders) => {
                    self.take(order);
                    crew.failed.clear();
                    opened.takers.set(&self.config.destinations);
                }
                () = tokio::time::sleep(REGISTER_AGAIN) => {}
            }
        }
    }

    /// Registers the destinations that are wanted and do not run.
    async fn register_missing(&self, opened: &Opened, crew: &mut Crew) -> Vec<DestinationConfig> {
        let mut ready = Vec::new();
        let before = std::mem::take(&mut crew.unknown);
        for destination in &self.config.destinations {
            let name = &destination.name;
            if !crew.misses(name) {
                continue;
            }
            if let Err(error) = self.register(opened, destination).await {
                if !self.is_known(opened, destination).await {
                    if !before.iter().any(|(told, _)| told.name == *name) {
                        tracing::warn!(destination = %name, %error, "cannot register the destination; retrying, and destinations that start with it wait \
                             until it is registered");
                    }
                    crew.unknown.push((destination.clone(), error));
                    continue;
                }
                crew.split_anew(&self.config.path, destination, error, &self.stop);
                continue;
            }
            ready.push(destination.clone());
        }
        ready
    }

    /// Whether the file has the destination's first lane.
    async fn is_known(&self, opened: &Opened, destination: &DestinationConfig) -> bool {
        opened.writer.handle().load(&destination.name, 0).await.is_ok()
    }

    /// Starts the lanes of `ready`, unless the file does not know all destinations yet. Whoever waits is told when
    /// everything runs as it should.
    fn launch(&mut self, opened: &Opened, crew: &mut Crew, ready: Vec<DestinationConfig>) {
        if !crew.unknown.is_empty() {
            return;
        }
        for destination in ready {
            let shared = Shared::new(destination.rate_limit);
            let (stop, count) = (self.stop.child_token(), destination.lanes.max(1));
            for index in 0..count {
                let lane = self.lane(opened, &destination, Lane { index, count }, shared.clone(), stop.clone());
                let id = crew.tasks.spawn(lane.run()).id();
                crew.destination_of.insert(id, Arc::clone(&destination.name));
            }
            crew.running.push(Running { config: destination, stop, lanes: count });
        }
        if crew.runs_as_it_should() {
            for done in self.waiting.drain(..) {
                // Nobody may be left who waits for the answer.
                let _ = done.send(());
            }
        }
    }

    /// Makes the destination's lanes, unless the file has it split in another way.
    async fn register(&self, opened: &Opened, destination: &DestinationConfig) -> Result<(), String> {
        let ledger = destination.factory.remembers();
        opened.writer.handle().register(&destination.name, split_of(destination), destination.start, ledger).await
    }

    fn lane(
        &self,
        opened: &Opened,
        destination: &DestinationConfig,
        lane: Lane,
        shared: Shared,
        stop: CancellationToken,
    ) -> LaneTask {
        LaneTask {
            path: self.config.path.clone(),
            file: Arc::clone(&opened.file),
            destination: Arc::clone(&destination.name),
            configured: self.config.destinations.iter().map(|other| routing_of(&other.name, &other.pipeline)).collect(),
            lane,
            config: pipeline_of(destination, lane, self.config.max_pending),
            start: destination.start,
            factory: Arc::clone(&destination.factory),
            deadline: destination.deadline,
            batch_events: destination.pipeline.batch_events,
            pace: self.pace_of(destination),
            repairs: shared.repairs.subscribe().into(),
            shared,
            claim: LeaseClaim {
                owner: self.owner.clone(),
                holder_json: HolderInfo::current().to_json(),
                lease_ms: destination.lease_ms,
            },
            reader: opened.reader.handle(),
            writer: opened.writer.handle(),
            takers: opened.takers.clone(),
            stop,
            until_idle: self.until_idle,
            meter: Meter::new(&destination.name, lane),
            beat: self.pulse.lane(&destination.name),
        }
    }

    /// Whoever drains and stops waits for nobody. Nor does a producer wait for a relay that rests, where only so many may wait.
    fn pace_of(&self, destination: &DestinationConfig) -> Option<Pace> {
        let mut pace = destination.pace.filter(|_| !self.until_idle)?;
        if self.takes_turns() {
            pace.max_wait = pace.max_wait.min(LINGER_MAX);
        }
        Some(if self.config.max_pending.is_some() { Pace { rest: Duration::ZERO, ..pace } } else { pace })
    }

    fn failed(&self, error: &str) -> Vec<LaneReport> {
        self.config.destinations.iter().flat_map(|destination| failed_lanes(destination, error)).collect()
    }
}

/// How a lane delivers: what the configuration says, within what the destination and the file allow.
fn pipeline_of(destination: &DestinationConfig, lane: Lane, max_pending: Option<i64>) -> PipelineConfig {
    let (configured, watermark) = (&destination.pipeline, destination.factory.needs_watermark());
    // Where a second has its limit, or only so many may wait, deliveries stay as small as they are asked to be.
    let limited = destination.rate_limit.is_some() || max_pending.is_some();
    let batches = if limited { 1 } else { destination.factory.batches_at_once() };
    // No delivery carries more than a second may: it would wait for longer than anybody expects.
    let a_second = destination.rate_limit.map_or(usize::MAX, |rate| usize::try_from(rate.max(1)).unwrap_or(usize::MAX));
    let mut pipeline = PipelineConfig {
        destination: Arc::clone(&destination.name),
        lane,
        watermark,
        batch_events: configured.batch_events.saturating_mul(batches).min(a_second),
        concurrency: if watermark { 1 } else { configured.concurrency },
        ..configured.clone()
    };
    // Events that are delivered and not saved count as waiting: they are to be a small part of what may wait.
    if let Some(most) = max_pending {
        pipeline.save_after_events = pipeline.save_after_events.min((most / 8).max(1));
        pipeline.save_pause_ms = 0;
    }
    pipeline
}

/// The next order; for ever when none can come.
async fn next(orders: &mut Option<mpsc::UnboundedReceiver<Order>>) -> Order {
    let order = match orders {
        Some(orders) => orders.recv().await,
        None => None,
    };
    match order {
        Some(order) => order,
        None => std::future::pending().await,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::{Config, Purpose};

    #[test]
    fn where_only_so_many_may_wait_what_was_delivered_is_saved_at_once() {
        let folder = tempfile::tempdir().unwrap();
        let file = folder.path().join("litepost.toml");
        let text = "[app.shop]\ndatabase = 'shop.db'\n[app.shop.sink.none]\ntype = 'blackhole'\nconnection = {}\n";
        std::fs::write(&file, text).unwrap();
        let source = Config::load(&file, Purpose::Deliver).unwrap().relay().sources.remove(0);
        let saved = |max_pending| {
            let pipeline = pipeline_of(&source.destinations[0], Lane::ONLY, max_pending);
            (pipeline.save_after_events, pipeline.save_pause_ms)
        };
        let (events, pause) = saved(None);
        assert!(events > 100 && pause > 0);
        assert_eq!([saved(Some(800)), saved(Some(1))], [(100, 0), (1, 0)]);
    }
}
