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
use litepost_store::LaneError;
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
use crate::OutboxError;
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
const REGISTER_RETRY_DELAY: Duration = Duration::from_millis(500);
/// `run_until_idle` gives up after this many attempts to register.
const REGISTER_TRIES_WHEN_DRAINING: u32 = 5;
/// The longest wait to fill a batch while other files need a turn.
const LINGER_MAX: Duration = Duration::from_secs(5);

const FORGOTTEN_ERROR: &str =
    "it was forgotten; remove it from the configuration, or restart the relay to add it as a new destination";

/// The settings that all lanes of an outbox share.
pub struct DispatcherSettings {
    /// The relay's random identity.
    pub owner: String,
    /// The lanes' heartbeats, for the watchdog.
    pub pulse: RelayHeartbeats,
    /// Stops all lanes gracefully.
    pub stop: CancellationToken,
    /// Cancelled some time after `stop`. The deliveries in flight are then interrupted, and use no attempt.
    pub abort: CancellationToken,
    /// Whether lanes end when they have nothing to deliver.
    pub until_idle: bool,
    /// The timeout of the drain that ends `run -- COMMAND`, if this is one. It skips the lanes that another relay serves.
    pub final_drain: Option<Duration>,
    /// The outbox's `on_copy`.
    pub on_copy: crate::settings::OnCopy,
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
    open_outbox: &'a OpenOutbox,
    destinations: &'a mut Vec<DestinationConfig>,
    updates: &'a mut DestinationUpdates,
    settings: DispatcherSettings,
    tasks: LaneTasks,
    /// Registered and not started yet.
    ready_to_start: Vec<DestinationConfig>,
    /// The destinations that wait for a rename, for their lane assignment, or for a retry after an error.
    deferred_registrations: Vec<DeferredRegistration>,
    /// The destinations that the outbox has had under their present settings.
    registered_before: Vec<DestinationConfig>,
    rename_watches: RenameWatches,
    /// The filters of `destinations`, for the lanes.
    filters: watch::Sender<Arc<[ConfiguredDestination]>>,
    table_gates: Option<TableGateFactory>,
}

impl<'a> Dispatcher<'a> {
    /// Registers every destination before any starts; otherwise events could be pruned that an unregistered one needs. If it
    /// gives up, it returns the registration error.
    pub async fn register(
        open_outbox: &'a OpenOutbox,
        destinations: &'a mut Vec<DestinationConfig>,
        updates: &'a mut DestinationUpdates,
        settings: DispatcherSettings,
    ) -> Result<Self, OutboxError> {
        let filters = watch::Sender::new(filters_of(destinations, settings.is_table_file));
        let mut dispatcher = Self {
            open_outbox,
            destinations,
            updates,
            settings,
            tasks: LaneTasks::new(open_outbox.outbox.hint_scope().clone()),
            ready_to_start: Vec::new(),
            deferred_registrations: Vec::new(),
            registered_before: Vec::new(),
            rename_watches: RenameWatches::default(),
            filters,
            table_gates: None,
        };

        let mut failed_attempts = 0;
        loop {
            dispatcher.ready_to_start = dispatcher.register_missing().await;
            let failed_registrations = &dispatcher.tasks.unknown;
            let Some((_, error)) = failed_registrations.first() else { return Ok(dispatcher) };

            failed_attempts += 1;
            let drain_gives_up = dispatcher.settings.until_idle && failed_attempts >= REGISTER_TRIES_WHEN_DRAINING;
            if dispatcher.is_stopping() || drain_gives_up {
                return Err(error.clone());
            }

            tokio::select! {
                () = dispatcher.settings.stop.cancelled() => return Err(error.clone()),
                update = dispatcher.updates.next() => dispatcher.apply_update(update),
                () = tokio::time::sleep(REGISTER_RETRY_DELAY) => {}
            }
        }
    }

    /// Makes the lanes wait for the earlier tables of their `db_dir`.
    pub fn set_table_gates(&mut self, gates: TableGateFactory) {
        self.table_gates = Some(gates);
    }

    /// Delivers, and applies configuration changes, until all lanes have ended.
    pub async fn run(&mut self) {
        let ready_to_start = std::mem::take(&mut self.ready_to_start);
        self.start_destinations(ready_to_start);

        loop {
            let may_start_more =
                self.updates.inbox.is_some() || self.tasks.is_changing() || !self.deferred_registrations.is_empty();
            let is_idle = self.tasks.running.is_empty();
            let is_stopping = self.is_stopping();
            if is_idle && (!may_start_more || is_stopping) {
                break;
            }

            let has_unregistered = !self.tasks.unknown.is_empty() || !self.deferred_registrations.is_empty();
            let should_retry = has_unregistered && !is_stopping;
            tokio::select! {
                () = self.tasks.changed() => {}
                update = self.updates.next(), if !is_stopping => self.apply_update(update),
                () = tokio::time::sleep(REGISTER_RETRY_DELAY), if should_retry => {}
                () = self.settings.stop.cancelled(), if is_idle => break,
            }

            if !self.is_stopping() {
                let ready_to_start = self.register_missing().await;
                self.start_destinations(ready_to_start);
            }
        }

        // If the file is open only in turns, a postponed lane change that has become possible gives it another turn.
        if self.settings.memory.takes_turns() {
            for destination in &self.destinations.clone() {
                let _ = self.recheck_postponement(destination).await;
            }
        }
    }

    /// Delivers the pending events. Needs [`DispatcherSettings::until_idle`].
    pub async fn drain(&mut self) {
        loop {
            let ready_to_start = self.finish_reassignments().await;
            self.start_destinations(ready_to_start);

            // A deferred destination is worth waiting for only while another relay's lease may still expire.
            if !self.deferred_registrations.iter().any(|registration| registration.lease_may_expire) {
                break;
            }

            let retry_delay = tokio::time::sleep(REGISTER_RETRY_DELAY);
            let is_stopped = self.settings.stop.run_until_cancelled(retry_delay).await.is_none();
            if is_stopped {
                break;
            }
            self.ready_to_start = self.register_missing().await;
        }

        self.tasks.all_ended().await;
    }

    /// Waits for the reassignments, and returns the destinations that can start.
    async fn finish_reassignments(&mut self) -> Vec<DestinationConfig> {
        while self.tasks.finish_changes().await {
            self.ready_to_start = self.register_missing().await;
        }
        std::mem::take(&mut self.ready_to_start)
    }

    /// After [`Dispatcher::drain`], runs the selected destinations once more.
    pub async fn drain_again(&mut self, is_selected: impl Fn(&str) -> bool + Send) {
        self.ready_to_start = self.register_missing().await;
        // This takes `self.ready_to_start`, after updating it if a lane change was in progress.
        let mut ready_to_start = self.finish_reassignments().await;
        ready_to_start.retain(|destination| is_selected(&destination.name));

        self.start_destinations(ready_to_start);
        self.tasks.all_ended().await;
    }

    /// The reports of the lanes that have ended.
    pub fn reports(&mut self) -> &mut [LaneReport] {
        &mut self.tasks.reports
    }

    /// All reports, in the order of the configuration, including those of destinations that never started.
    #[must_use]
    pub fn finish(mut self) -> Vec<LaneReport> {
        for DeferredRegistration { destination, reason, .. } in &self.deferred_registrations {
            for report in unstarted_lanes(destination, reason) {
                self.tasks.record(report);
            }
        }

        let mut reports = self.tasks.reports;
        let failed_registrations = &self.tasks.unknown;
        reports.extend(
            failed_registrations
                .iter()
                .flat_map(|(destination, error)| failed_lanes(destination, &error.clone().into())),
        );

        let index_in_config = |name: &str| self.destinations.iter().position(|destination| *destination.name == *name);
        reports.sort_by_key(|report| (index_in_config(&report.destination), report.lane));
        reports
    }

    fn is_stopping(&self) -> bool {
        self.settings.stop.is_cancelled()
    }

    /// Switches to the destinations of `update`, and stops those that it removes or changes.
    fn apply_update(&mut self, update: DestinationUpdate) {
        if update.is_reload {
            self.settings.memory.reload_assignments(&update.destinations);
        }
        self.registered_before
            .retain(|old_config| update.destinations.iter().any(|new_config| new_config.is_same(old_config)));
        self.updates.apply(update, self.destinations);

        // Destinations whose registration was refused get another attempt.
        self.tasks.failed.clear();
        let routed_topics = &self.open_outbox.coverage;
        routed_topics.set(self.destinations);
        self.tasks.stop_unwanted(self.destinations);
        self.filters.send_replace(filters_of(self.destinations, self.settings.is_table_file));
    }

    /// Whether the outbox has the destination's first lane.
    async fn is_registered(writer: &WriterHandle, destination: &DestinationConfig) -> bool {
        let first_lane = 0;
        writer.load_lane(&destination.name, first_lane, Millis(0)).await.is_ok()
    }

    /// Starts the lanes of `ready_to_start`, unless the outbox does not know all destinations yet. Acknowledges the
    /// pending configuration updates once no lane is starting or stopping.
    fn start_destinations(&mut self, ready_to_start: Vec<DestinationConfig>) {
        let has_failed_registrations = !self.tasks.unknown.is_empty();
        if has_failed_registrations {
            return;
        }

        for destination in ready_to_start {
            self.start_lanes(destination);
        }

        if self.tasks.is_steady() {
            for requester in self.updates.waiting.drain(..) {
                // The requester may have stopped waiting.
                let _ = requester.send(());
            }
        }
    }

    /// Spawns a task for each lane. While blocked events postpone a change of the lane assignment, the lanes run with
    /// an interim configuration that keeps the stored one.
    fn start_lanes(&mut self, destination: DestinationConfig) {
        let stop = self.settings.stop.child_token();
        let interim_config = self
            .assignment_tracker(&destination)
            .interim_assignment
            .map(|assignment| interim_settings(&destination, assignment));

        // Once the change becomes possible, a background task stops the lanes, so that the dispatcher can make it.
        let mut postponement = JoinSet::new();
        if interim_config.is_some() && !self.settings.until_idle {
            let change = AssignmentChange::new(self.open_outbox, &destination);
            postponement.spawn(change.stop_when_possible(stop.clone()).in_current_span());
        }

        let effective_config = interim_config.as_ref().unwrap_or(&destination);
        let shared = SharedLaneState::new(effective_config);
        let count = effective_config.lanes.max(1);
        for index in 0..count {
            let mut task = self.build_lane_task(effective_config, Lane { index, count }, shared.clone(), stop.clone());
            // A backoff is kept between turns while the settings stay the same. Compare the configured settings for
            // that, not the interim ones with which the task was built.
            task.turns = LaneTurns::new(&self.settings.memory, &destination, index, self.updates.sleeps);

            let task_id = self.tasks.lanes.spawn(task.run().in_current_span()).id();
            self.tasks.destination_of.insert(task_id, Arc::clone(&destination.name));
        }

        let running = RunningDestination { config: destination, stop, lanes: count, _postponement: postponement };
        self.tasks.running.push(running);
    }

    /// Registers the configured destinations that are not running, and returns those that can start.
    async fn register_missing(&mut self) -> Vec<DestinationConfig> {
        let mut ready_to_start = Vec::new();
        let writer = self.open_outbox.writer.handle();
        let previous_failures = std::mem::take(&mut self.tasks.unknown);
        let previous_deferrals = std::mem::take(&mut self.deferred_registrations);
        let rename_result = self.apply_renames(&previous_deferrals).await;

        for destination in &self.destinations.clone() {
            let name = &destination.name;
            // `misses` is true unless the destination is running, is being reassigned, or was refused.
            let needs_registration = self.tasks.misses(name)
                && !self.deferred_registrations.iter().any(|registration| registration.destination.name == *name);
            if !needs_registration {
                continue;
            }

            let registration_result = match &rename_result {
                // The destination may have been renamed, so it must not be registered as new.
                Err(error) if !Self::is_registered(&writer, destination).await => Err(error.clone()),
                _ => self.register_or_postpone(destination).await,
            };

            match registration_result {
                Ok(RegistrationOutcome::Step(AssignmentStep::Join)) => ready_to_start.push(destination.clone()),
                Ok(RegistrationOutcome::Step(AssignmentStep::StandBy)) => self.stand_by(destination),
                Ok(RegistrationOutcome::Step(step)) => {
                    let asks_holders = step == AssignmentStep::AskHolders;
                    self.change_lanes(destination, asks_holders);
                }
                Ok(RegistrationOutcome::Refused(error)) => self.tasks.fail(destination, &error.into()),
                // An operator has removed it from the outbox. Registering it again would repeat its events.
                Ok(RegistrationOutcome::Forgotten) => {
                    self.retry_later(destination, &LaneError::new(FORGOTTEN_ERROR), &previous_deferrals);
                }
                Err(error) if Self::is_registered(&writer, destination).await => {
                    self.retry_later(destination, &error.into(), &previous_deferrals);
                }
                // The outbox does not know this destination. Others wait to start, or its events could be pruned.
                Err(error) => {
                    let is_already_logged = previous_failures.iter().any(|(config, _)| config.name == *name);
                    if !is_already_logged {
                        tracing::warn!(destination = %name, error = error.render(&self.tasks.hint_scope), "cannot register the destination; retrying, and destinations that start with it wait \
                             until it is registered");
                    }
                    self.tasks.unknown.push((destination.clone(), error));
                }
            }
        }

        ready_to_start
    }

    /// Makes the renames that the configuration implies, and defers the destinations whose rename must wait. Also logs
    /// how many older events the other new or changed destinations will receive.
    async fn apply_renames(&mut self, previous_deferrals: &[DeferredRegistration]) -> Result<(), OutboxError> {
        let filters = Arc::clone(&self.filters.borrow());
        let unstarted_destinations =
            || self.destinations.iter().filter(|destination| self.tasks.misses(&destination.name));
        if unstarted_destinations().next().is_none() {
            return Ok(());
        }

        let filters_for_writer = Arc::clone(&filters);
        let ReceiverDifferences { renames, changed: mut changed_names } =
            self.open_outbox.writer.handle().call(move |store| store.compare(&filters_for_writer)).await?;

        for rename in &renames {
            let Some(destination) = unstarted_destinations().find(|destination| *destination.name == *rename.to) else {
                continue;
            };
            // The outbox lacks the new name, which must not be mistaken for a removal by an operator.
            self.registered_before.retain(|config| config.name != destination.name);

            // This relay's own lanes must first stop under the old name. `lease_may_expire` makes a drain wait for
            // that.
            if self.tasks.is_active(&rename.from) {
                self.deferred_registrations.push(DeferredRegistration {
                    destination: destination.clone(),
                    reason: DrainOutcome::Stopped,
                    lease_may_expire: true,
                });
                continue;
            }

            let attempt = self.rename_watches.rename_or_defer(
                (self.open_outbox, &self.settings),
                destination,
                (rename, Arc::clone(&filters)),
            );
            let Some(deferral) = attempt.await else { continue };
            let is_already_logged = previous_deferrals
                .iter()
                .any(|previous| previous.destination.name == destination.name && previous.reason == deferral.reason);
            if !is_already_logged {
                deferral.log_delayed_rename(&rename.from, &self.tasks.hint_scope);
            }
            self.deferred_registrations.push(deferral);
        }

        changed_names.retain(|name| {
            let is_unstarted = unstarted_destinations().any(|destination| *destination.name == **name);
            is_unstarted && renames.iter().all(|rename| rename.to != *name)
        });
        if !changed_names.is_empty() {
            renames::log_older_events(self.open_outbox, filters, changed_names).await;
        }
        Ok(())
    }

    /// Tries to register the destination. If blocked events postpone the change to its configured lane assignment,
    /// registers it under the stored one.
    async fn register_or_postpone(
        &mut self,
        destination: &DestinationConfig,
    ) -> Result<RegistrationOutcome, OutboxError> {
        self.recheck_postponement(destination).await?;
        let outcome = self.try_register(destination).await?;

        let needs_lane_change =
            matches!(outcome, RegistrationOutcome::Step(AssignmentStep::AskHolders | AssignmentStep::TakeUnused));
        if needs_lane_change {
            let is_postponed =
                AssignmentChange::new(self.open_outbox, destination).update_postponement(&self.settings.memory).await?;
            if is_postponed {
                return self.try_register(destination).await;
            }
        }
        Ok(outcome)
    }

    /// If blocked events have postponed the destination's lane change, finds out whether they still do.
    async fn recheck_postponement(&mut self, destination: &DestinationConfig) -> Result<(), OutboxError> {
        let is_postponed = self.assignment_tracker(destination).interim_assignment.is_some();
        if is_postponed {
            AssignmentChange::new(self.open_outbox, destination).update_postponement(&self.settings.memory).await?;
        }
        Ok(())
    }

    /// Makes one attempt on the writer's thread, with a copy of the assignment tracker, and keeps the updated copy.
    async fn try_register(&mut self, destination: &DestinationConfig) -> Result<RegistrationOutcome, OutboxError> {
        let was_registered = self.registered_before.iter().any(|config| config.name == destination.name);
        let mut registration = RegistrationRequest {
            destination: destination.clone(),
            tracker: self.assignment_tracker(destination),
            configured: Arc::clone(&self.filters.borrow()),
            is_drain: self.settings.until_idle,
            was_registered,
        };

        let (outcome, updated_tracker) = self
            .open_outbox
            .writer
            .handle()
            .call(move |store| Ok((registration.try_register(store)?, registration.tracker)))
            .await?;

        self.settings.memory.with_assignment(destination, |tracker| *tracker = updated_tracker);
        if !was_registered {
            self.registered_before.push(destination.clone());
        }
        Ok(outcome)
    }

    fn assignment_tracker(&self, destination: &DestinationConfig) -> AssignmentTracker {
        self.settings.memory.with_assignment(destination, |tracker| tracker.clone())
    }

    /// Starts to change the stored lane assignment in the background. With `asks_holders`, the lanes are requested from
    /// their holders; otherwise they are taken only if they are still unused.
    fn change_lanes(&mut self, destination: &DestinationConfig, asks_holders: bool) {
        let AssignmentTracker { usage, handler_starts, .. } = self.assignment_tracker(destination);
        let stop = self.settings.stop.clone();

        // If the destination is a handler program, start it once as a trial, so that a relay whose handler cannot start
        // does not take the lanes from another.
        let trial = handler_starts.filter(|_| asks_holders).map(|starts| {
            let task =
                self.build_lane_task(destination, Lane::ONLY, SharedLaneState::new(destination), stop.child_token());
            task.try_starting_handler(starts).boxed()
        });

        let change = ReassignmentTask {
            outbox: Arc::clone(&self.open_outbox.outbox),
            destination: destination.clone(),
            memory: self.settings.memory.clone(),
            stop,
            unused_lanes: (!asks_holders).then_some(usage.lanes),
        };
        self.tasks.change_lanes(change, trial);
    }

    /// Defers a destination whose stored lane assignment differs from the configured one, and logs that once.
    fn stand_by(&mut self, destination: &DestinationConfig) {
        let was_logged = self
            .settings
            .memory
            .with_assignment(destination, |tracker| std::mem::replace(&mut tracker.is_standby_logged, true));
        if !was_logged {
            tracing::warn!(destination = %destination.name, "standing by: the outbox has other `lanes`, `ordering` or `priority`; \
                 this relay applies its own when no relay uses the lanes");
        }

        let tracker = self.assignment_tracker(destination);
        let reason = tracker.standby_reason();
        let lease_may_expire = tracker.may_become_unused(self.settings.final_drain);
        self.deferred_registrations.push(DeferredRegistration {
            destination: destination.clone(),
            reason,
            lease_may_expire,
        });
    }

    /// Defers the destination's registration. Logs the error unless the previous attempt failed in the same way.
    fn retry_later(
        &mut self,
        destination: &DestinationConfig,
        error: &LaneError,
        previous_deferrals: &[DeferredRegistration],
    ) {
        let reason = DrainOutcome::Failed { error: error.clone() };
        let is_already_logged = previous_deferrals
            .iter()
            .any(|previous| previous.destination.name == destination.name && previous.reason == reason);
        if !is_already_logged {
            tracing::warn!(destination = %destination.name, error = error.render(&self.tasks.hint_scope), "cannot register the destination; retrying");
        }

        self.deferred_registrations.push(DeferredRegistration {
            destination: destination.clone(),
            reason,
            lease_may_expire: false,
        });
    }

    /// Assembles everything that one lane of `destination` needs to run. It does not start the lane.
    fn build_lane_task(
        &self,
        destination: &DestinationConfig,
        lane: Lane,
        shared: SharedLaneState,
        stop: CancellationToken,
    ) -> LaneTask {
        let mut config = pipeline_of(destination, lane, self.settings.max_pending);
        if self.settings.is_brief {
            // The outbox is closed as soon as its lanes have saved their progress, so save without delay.
            config.save_idle_ms = 0;
        }

        LaneTask {
            // Counts the attempts to adopt a copied or restored outbox.
            adoptions: 0.into(),
            outbox: Arc::clone(&self.open_outbox.outbox),
            destination: Arc::clone(&destination.name),
            configured: self.filters.subscribe(),
            lane,
            config,
            factory: Arc::clone(&destination.factory),
            settings: Arc::clone(&destination.settings),
            deadline: destination.deadline,
            batch_events: destination.pipeline.batch_events,
            has_max_pending: self.settings.max_pending.is_some(),
            pace: self.polling_policy(destination),
            // Receives the error codes from which the destination's other lanes have recovered.
            repairs: shared.repairs.subscribe().into(),
            shared,
            claim: LeaseClaim {
                owner: self.settings.owner.clone(),
                holder_json: holder_with_handover(&HolderInfo::current(), stop_within_ms(destination.deadline)),
                lease_ms: destination.lease_ms,
            },
            reader: self.open_outbox.reader.handle(),
            writer: self.open_outbox.writer.handle(),
            coverage: self.open_outbox.coverage.clone(),
            stop,
            abort: self.settings.abort.clone(),
            until_idle: self.settings.until_idle,
            final_drain: self.settings.final_drain,
            on_copy: self.settings.on_copy,
            meter: LaneMetrics::new(&destination.name, lane),
            // The lane's heartbeat, for the watchdog.
            beat: self.settings.pulse.lane(&destination.name),
            table_gate: self.table_gates.as_ref().and_then(|gate_for| gate_for(destination, lane.index)),
            turns: LaneTurns::new(&self.settings.memory, destination, lane.index, self.updates.sleeps),
        }
    }

    /// How the destination waits to fill its batches; `None` if it does not, as in a drain.
    fn polling_policy(&self, destination: &DestinationConfig) -> Option<PollingPolicy> {
        let is_drain = self.settings.until_idle;
        let mut policy = destination.pace.filter(|_| !is_drain)?;

        let other_files_need_turns = self.updates.is_intermittent();
        if other_files_need_turns {
            policy.max_wait = policy.max_wait.min(LINGER_MAX);
        }
        if self.settings.max_pending.is_some() {
            // A delay between reads would block producers.
            policy.rest = Duration::ZERO;
        }
        Some(policy)
    }
}
