//! Keeps the lanes of one open outbox running, and changes them on request.
//!
//! Invariant: a destination whose settings change settles its in-flight events and releases its lanes before it restarts. Other
//! destinations are not interrupted.

mod postponement;
mod reassignment;
mod registration;
mod renames;
mod tasks;

use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt as _;
use litepost_core::{Lane, Millis};
use litepost_store::lanes::{HolderInfo, LeaseClaim};
use litepost_store::lease::holder_with_handover;
use litepost_store::routing::{ConfiguredDestination, ReceiverDifferences};
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;
use tracing::Instrument as _;

use self::postponement::{AssignmentChange, interim_settings};
use self::reassignment::ReassignmentTask;
use self::registration::{RegistrationOutcome, RegistrationRequest};
use self::renames::{DeferredRegistration, RenameWatches};
pub use self::tasks::failed_lanes;
use self::tasks::{LaneTasks, RunningDestination, unstarted_lanes};
use crate::assignment::{AssignmentStep, AssignmentTracker};
use crate::destination::{DestinationConfig, pipeline_of};
use crate::lane::{LaneTask, LaneTurns, SharedLaneState, filters_of, stop_within_ms};
use crate::memory::LaneMemory;
use crate::meter::LaneMetrics;
use crate::orders::{DestinationUpdate, DestinationUpdates};
use crate::outbox::OpenOutbox;
use crate::pace::PollingPolicy;
use crate::pulse::RelayHeartbeats;
use crate::report::{DrainOutcome, LaneReport};
use crate::table_gate::TableGateFactory;
use crate::writer::WriterHandle;

/// The delay between attempts to register a destination that the outbox does not know.
const REGISTER_AGAIN: Duration = Duration::from_millis(500);
/// `run_until_idle` gives up after this many attempts to register.
const REGISTER_TRIES_WHEN_DRAINING: u32 = 5;
/// The longest wait to fill a batch while other files need a turn.
const LINGER_MAX: Duration = Duration::from_secs(5);

const FORGOTTEN: &str =
    "it was forgotten; remove it from the configuration, or restart the relay to add it as a new destination";

/// The settings that all lanes of an outbox share.
pub struct DispatcherSettings {
    /// The relay's random identity.
    pub owner: String,
    /// The lanes' heartbeats, for the watchdog.
    pub pulse: RelayHeartbeats,
    /// Stops all lanes gracefully.
    pub stop: CancellationToken,
    /// Whether lanes end when they have nothing to deliver.
    pub until_idle: bool,
    /// The timeout of the drain that ends `run -- COMMAND`, if this is one. It skips the lanes that another relay serves.
    pub final_drain: Option<Duration>,
    /// The outbox's `on_copy`.
    pub on_copy: crate::extra::OnCopy,
    /// The outbox's limit on pending events.
    pub max_pending: Option<i64>,
    /// Whether the outbox is the file of one table in a `db_dir`.
    pub is_table_file: bool,
    /// Kept between the turns of the outbox.
    pub memory: LaneMemory,
    /// Whether the outbox is closed as soon as its lanes have saved their progress. They then do so without delay.
    pub is_brief: bool,
}

/// Runs the lanes of one outbox.
pub struct Dispatcher<'a> {
    open: &'a OpenOutbox,
    destinations: &'a mut Vec<DestinationConfig>,
    orders: &'a mut DestinationUpdates,
    settings: DispatcherSettings,
    tasks: LaneTasks,
    /// Registered and not started yet.
    ready: Vec<DestinationConfig>,
    /// The destinations that wait for a rename, or for their lane assignment.
    waiting: Vec<DeferredRegistration>,
    /// The destinations that the outbox has had under their present settings.
    known: Vec<DestinationConfig>,
    renames: RenameWatches,
    /// The filters of `destinations`, for the lanes.
    configured: watch::Sender<Arc<[ConfiguredDestination]>>,
    table_gates: Option<TableGateFactory>,
}

impl<'a> Dispatcher<'a> {
    /// Registers every destination before any starts; otherwise events could be pruned that an unregistered one needs. If it
    /// gives up, it returns the registration error.
    pub async fn register(
        open: &'a OpenOutbox,
        destinations: &'a mut Vec<DestinationConfig>,
        orders: &'a mut DestinationUpdates,
        settings: DispatcherSettings,
    ) -> Result<Self, String> {
        let configured = watch::Sender::new(filters_of(destinations, settings.is_table_file));
        let mut this = Self {
            open,
            destinations,
            orders,
            settings,
            tasks: LaneTasks::default(),
            ready: Vec::new(),
            waiting: Vec::new(),
            known: Vec::new(),
            renames: RenameWatches::default(),
            configured,
            table_gates: None,
        };
        let mut tries = 0;
        loop {
            this.ready = this.register_missing().await;
            let Some((_, error)) = this.tasks.unknown.first() else { return Ok(this) };
            tries += 1;
            if this.is_stopping() || (this.settings.until_idle && tries >= REGISTER_TRIES_WHEN_DRAINING) {
                return Err(error.clone());
            }
            tokio::select! {
                () = this.settings.stop.cancelled() => return Err(error.clone()),
                order = this.orders.next() => this.apply(order),
                () = tokio::time::sleep(REGISTER_AGAIN) => {}
            }
        }
    }

    /// Makes the lanes wait for the earlier tables of their `db_dir`.
    #[doc(hidden)]
    pub fn set_table_gates(&mut self, gates: TableGateFactory) {
        self.table_gates = Some(gates);
    }

    /// Delivers, and applies configuration changes, until all lanes have ended.
    pub async fn run(&mut self) {
        let ready = std::mem::take(&mut self.ready);
        self.launch(ready);
        loop {
            let can_start = self.orders.inbox.is_some() || self.tasks.is_changing() || !self.waiting.is_empty();
            let (idle, stopping) = (self.tasks.running.is_empty(), self.is_stopping());
            if idle && (!can_start || stopping) {
                break;
            }
            let has_unregistered = !self.tasks.unknown.is_empty() || !self.waiting.is_empty();
            let unregistered = has_unregistered && !stopping;
            tokio::select! {
                () = self.tasks.changed() => {}
                order = self.orders.next(), if !stopping => self.apply(order),
                () = tokio::time::sleep(REGISTER_AGAIN), if unregistered => {}
                () = self.settings.stop.cancelled(), if idle => break,
            }
            if !self.is_stopping() {
                let ready = self.register_missing().await;
                self.launch(ready);
            }
        }

        // A change that has become possible during this turn gives the file another one.
        if self.settings.memory.takes_turns() {
            for destination in &self.destinations.clone() {
                let _ = self.recheck_postponement(destination).await;
            }
        }
    }

    /// Delivers what is pending. Needs [`DispatcherSettings::until_idle`].
    pub async fn drain(&mut self) {
        loop {
            let ready = self.finish_changes().await;
            self.launch(ready);
            if !self.waiting.iter().any(|waiting| waiting.may_expire)
                || self.settings.stop.run_until_cancelled(tokio::time::sleep(REGISTER_AGAIN)).await.is_none()
            {
                break;
            }
            self.ready = self.register_missing().await;
        }
        self.tasks.all_ended().await;
    }

    /// Waits for the reassignments, and returns the destinations that can start.
    async fn finish_changes(&mut self) -> Vec<DestinationConfig> {
        while self.tasks.finish_changes().await {
            self.ready = self.register_missing().await;
        }
        std::mem::take(&mut self.ready)
    }

    /// After [`Dispatcher::drain`], runs the `wanted` destinations once more.
    pub async fn drain_again(&mut self, wanted: impl Fn(&str) -> bool + Send) {
        self.ready = self.register_missing().await;
        let mut ready = self.finish_changes().await;
        ready.retain(|destination| wanted(&destination.name));
        self.launch(ready);
        self.tasks.all_ended().await;
    }

    /// The reports of the lanes that have ended.
    pub fn reports(&mut self) -> &mut [LaneReport] {
        &mut self.tasks.reports
    }

    /// All reports, in the order of the configuration.
    #[must_use]
    pub fn finish(mut self) -> Vec<LaneReport> {
        for report in self.waiting.iter().flat_map(|waiting| unstarted_lanes(&waiting.destination, &waiting.reason)) {
            self.tasks.record(report);
        }
        let mut reports = self.tasks.reports;
        reports.extend(self.tasks.unknown.iter().flat_map(|(destination, error)| failed_lanes(destination, error)));
        let order = |name: &str| self.destinations.iter().position(|destination| *destination.name == *name);
        reports.sort_by_key(|report| (order(&report.destination), report.lane));
        reports
    }

    fn is_stopping(&self) -> bool {
        self.settings.stop.is_cancelled()
    }

    fn apply(&mut self, order: DestinationUpdate) {
        if order.is_reload {
            self.settings.memory.reload_assignments(&order.destinations);
        }
        self.known.retain(|known| order.destinations.iter().any(|destination| destination.is_same(known)));
        self.orders.apply(order, self.destinations);
        self.tasks.failed.clear();
        self.open.coverage.set(self.destinations);
        self.tasks.stop_unwanted(self.destinations);
        self.configured.send_replace(filters_of(self.destinations, self.settings.is_table_file));
    }

    /// Whether the file has the destination's first lane.
    async fn is_known(writer: &WriterHandle, destination: &DestinationConfig) -> bool {
        writer.load(&destination.name, 0, Millis(0)).await.is_ok()
    }

    /// Starts the lanes of `ready`, unless the file does not know all destinations yet. Answers the pending orders once
    /// no lane is starting or stopping.
    fn launch(&mut self, ready: Vec<DestinationConfig>) {
        if !self.tasks.unknown.is_empty() {
            return;
        }
        for destination in ready {
            self.start_lanes(destination);
        }
        if self.tasks.is_steady() {
            for done in self.orders.waiting.drain(..) {
                // The requester may have stopped waiting.
                let _ = done.send(());
            }
        }
    }

    fn start_lanes(&mut self, destination: DestinationConfig) {
        let stop = self.settings.stop.child_token();
        let interim = self.assignment(&destination).interim.map(|stored| interim_settings(&destination, stored));

        let mut postponement = JoinSet::new();
        if interim.is_some() && !self.settings.until_idle {
            let change = AssignmentChange::new(self.open, &destination);
            postponement.spawn(change.stop_when_possible(stop.clone()).in_current_span());
        }

        let effective = interim.as_ref().unwrap_or(&destination);
        let shared = SharedLaneState::new(effective);
        let count = effective.lanes.max(1);
        for index in 0..count {
            let mut lane = self.lane(effective, Lane { index, count }, shared.clone(), stop.clone());
            // A backoff is kept between turns for as long as the configured settings stay the same.
            lane.turns = LaneTurns::new(&self.settings.memory, &destination, index, self.orders.sleeps);
            let id = self.tasks.lanes.spawn(lane.run().in_current_span()).id();
            self.tasks.destination_of.insert(id, Arc::clone(&destination.name));
        }

        let running = RunningDestination { config: destination, stop, lanes: count, _postponement: postponement };
        self.tasks.running.push(running);
    }

    /// Registers the configured destinations that are not running.
    async fn register_missing(&mut self) -> Vec<DestinationConfig> {
        let (mut ready, writer) = (Vec::new(), self.open.writer.handle());
        let (before, waited) = (std::mem::take(&mut self.tasks.unknown), std::mem::take(&mut self.waiting));
        let compared = self.follow_configuration(&waited).await;
        for destination in &self.destinations.clone() {
            let name = &destination.name;
            if !self.tasks.misses(name) || self.waiting.iter().any(|waiting| waiting.destination.name == *name) {
                continue;
            }
            let registered = match &compared {
                // The destination may have been renamed, so it must not be registered as new.
                Err(error) if !Self::is_known(&writer, destination).await => Err(error.clone()),
                _ => self.register_or_postpone(destination).await,
            };
            match registered {
                Ok(RegistrationOutcome::Step(AssignmentStep::Join)) => ready.push(destination.clone()),
                Ok(RegistrationOutcome::Step(AssignmentStep::StandBy)) => self.stand_by(destination),
                Ok(RegistrationOutcome::Step(step)) => {
                    self.change_lanes(destination, step == AssignmentStep::AskHolders);
                }
                Ok(RegistrationOutcome::Refused(error)) => self.tasks.fail(destination, &error),
                Ok(RegistrationOutcome::Forgotten) => self.retry_later(destination, FORGOTTEN, &waited),
                Err(error) if Self::is_known(&writer, destination).await => {
                    self.retry_later(destination, &error, &waited);
                }
                Err(error) => {
                    if !before.iter().any(|(told, _)| told.name == *name) {
                        tracing::warn!(destination = %name, %error, "cannot register the destination; retrying, and destinations that start with it wait \
                             until it is registered");
                    }
                    self.tasks.unknown.push((destination.clone(), error));
                }
            }
        }
        ready
    }

    /// Makes the renames that the configuration implies, and lists those that must wait.
    async fn follow_configuration(&mut self, before: &[DeferredRegistration]) -> Result<(), String> {
        let wanted = Arc::clone(&self.configured.borrow());
        let missing = || self.destinations.iter().filter(|destination| self.tasks.misses(&destination.name));
        if missing().next().is_none() {
            return Ok(());
        }
        let all = Arc::clone(&wanted);
        let ReceiverDifferences { renames, mut changed } =
            self.open.writer.handle().call(move |store| store.compare(&all)).await?;
        for rename in &renames {
            let Some(destination) = missing().find(|destination| *destination.name == *rename.to) else { continue };
            self.known.retain(|known| known.name != destination.name);
            if self.tasks.is_active(&rename.from) {
                self.waiting.push(DeferredRegistration {
                    destination: destination.clone(),
                    reason: DrainOutcome::Stopped,
                    may_expire: true,
                });
                continue;
            }
            let followed = self.renames.follow((self.open, &self.settings), destination, (rename, Arc::clone(&wanted)));
            let Some(waiting) = followed.await else { continue };
            if !before.iter().any(|old| old.destination.name == destination.name && old.reason == waiting.reason) {
                waiting.log(&rename.from);
            }
            self.waiting.push(waiting);
        }
        changed
            .retain(|name| missing().any(|own| *own.name == **name) && renames.iter().all(|rename| rename.to != *name));
        if !changed.is_empty() {
            renames::log_older_events(self.open, wanted, changed).await;
        }
        Ok(())
    }

    /// Registers the destination under its stored lane assignment if blocked events postpone the configured one.
    async fn register_or_postpone(&mut self, destination: &DestinationConfig) -> Result<RegistrationOutcome, String> {
        self.recheck_postponement(destination).await?;
        let outcome = self.register_one(destination).await?;

        let needs_change =
            matches!(outcome, RegistrationOutcome::Step(AssignmentStep::AskHolders | AssignmentStep::TakeUnused));
        let change = || AssignmentChange::new(self.open, destination);
        if needs_change && change().update_postponement(&self.settings.memory).await? {
            return self.register_one(destination).await;
        }
        Ok(outcome)
    }

    async fn recheck_postponement(&mut self, destination: &DestinationConfig) -> Result<(), String> {
        if self.assignment(destination).interim.is_some() {
            AssignmentChange::new(self.open, destination).update_postponement(&self.settings.memory).await?;
        }
        Ok(())
    }

    async fn register_one(&mut self, destination: &DestinationConfig) -> Result<RegistrationOutcome, String> {
        let was_known = self.known.iter().any(|known| known.name == destination.name);
        let mut registration = RegistrationRequest {
            destination: destination.clone(),
            assignment: self.assignment(destination),
            configured: Arc::clone(&self.configured.borrow()),
            is_drain: self.settings.until_idle,
            was_known,
        };
        let (outcome, assignment) = self
            .open
            .writer
            .handle()
            .call(move |store| Ok((registration.attempt(store)?, registration.assignment)))
            .await?;
        self.settings.memory.with_assignment(destination, |known| *known = assignment);
        self.known.extend((!was_known).then(|| destination.clone()));
        Ok(outcome)
    }

    fn assignment(&self, destination: &DestinationConfig) -> AssignmentTracker {
        self.settings.memory.with_assignment(destination, |assignment| assignment.clone())
    }

    fn change_lanes(&mut self, destination: &DestinationConfig, asks_holders: bool) {
        let (AssignmentTracker { usage, starts, .. }, stop) =
            (self.assignment(destination), self.settings.stop.clone());
        let lane = || self.lane(destination, Lane::ONLY, SharedLaneState::new(destination), stop.child_token());
        let trial = starts.filter(|_| asks_holders).map(|starts| lane().try_starting_handler(starts).boxed());
        let change = ReassignmentTask {
            outbox: Arc::clone(&self.open.outbox),
            destination: destination.clone(),
            memory: self.settings.memory.clone(),
            stop,
            unused_lanes: (!asks_holders).then_some(usage.lanes),
        };
        self.tasks.change_lanes(change, trial);
    }

    fn stand_by(&mut self, destination: &DestinationConfig) {
        if !self.settings.memory.with_assignment(destination, |own| std::mem::replace(&mut own.is_logged, true)) {
            tracing::warn!(destination = %destination.name, "standing by: the outbox has other `lanes`, `ordering` or `priority`; \
                 this relay applies its own when no relay uses the lanes");
        }
        let assignment = self.assignment(destination);
        let (reason, may_expire) =
            (assignment.standby_reason(), assignment.may_become_unused(self.settings.final_drain));
        self.waiting.push(DeferredRegistration { destination: destination.clone(), reason, may_expire });
    }

    /// Logs the error unless it is among those that were `waited` for.
    fn retry_later(&mut self, destination: &DestinationConfig, error: &str, waited: &[DeferredRegistration]) {
        let reason = DrainOutcome::Failed { error: error.to_owned() };
        if !waited.iter().any(|old| old.destination.name == destination.name && old.reason == reason) {
            tracing::warn!(destination = %destination.name, error, "cannot register the destination; retrying");
        }
        self.waiting.push(DeferredRegistration { destination: destination.clone(), reason, may_expire: false });
    }

    fn lane(
        &self,
        destination: &DestinationConfig,
        lane: Lane,
        shared: SharedLaneState,
        stop: CancellationToken,
    ) -> LaneTask {
        let mut config = pipeline_of(destination, lane, self.settings.max_pending);
        if self.settings.is_brief {
            config.save_idle_ms = 0;
        }
        LaneTask {
            adoptions: 0.into(),
            outbox: Arc::clone(&self.open.outbox),
            destination: Arc::clone(&destination.name),
            configured: self.configured.subscribe(),
            lane,
            config,
            factory: Arc::clone(&destination.factory),
            deadline: destination.deadline,
            batch_events: destination.pipeline.batch_events,
            has_max_pending: self.settings.max_pending.is_some(),
            pace: self.pace_of(destination),
            repairs: shared.repairs.subscribe().into(),
            shared,
            claim: LeaseClaim {
                owner: self.settings.owner.clone(),
                holder_json: holder_with_handover(&HolderInfo::current(), stop_within_ms(destination.deadline)),
                lease_ms: destination.lease_ms,
            },
            reader: self.open.reader.handle(),
            writer: self.open.writer.handle(),
            coverage: self.open.coverage.clone(),
            stop,
            until_idle: self.settings.until_idle,
            final_drain: self.settings.final_drain,
            on_copy: self.settings.on_copy,
            meter: LaneMetrics::new(&destination.name, lane),
            beat: self.settings.pulse.lane(&destination.name),
            table_gate: self.table_gates.as_ref().and_then(|gate_for| gate_for(destination, lane.index)),
            turns: LaneTurns::new(&self.settings.memory, destination, lane.index, self.orders.sleeps),
        }
    }

    /// A drain does not wait to fill batches. With `max_pending`, a delay between reads would block producers.
    fn pace_of(&self, destination: &DestinationConfig) -> Option<PollingPolicy> {
        let mut pace = destination.pace.filter(|_| !self.settings.until_idle)?;
        if self.orders.is_intermittent() {
            pace.max_wait = pace.max_wait.min(LINGER_MAX);
        }
        Some(if self.settings.max_pending.is_some() { PollingPolicy { rest: Duration::ZERO, ..pace } } else { pace })
    }
}
