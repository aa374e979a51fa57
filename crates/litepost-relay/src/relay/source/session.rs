//! Opens a file, delivers from it until it is idle or replaced, closes it, and begins again.
//!
//! Invariants: the relay never creates a database, and closes a replaced file before it opens the new one.

use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt as _;
use litepost::StoreError;
use litepost::write_lock::MigrationGuard;
use litepost_core::{Millis, hint};
use litepost_engine::log_scope::in_current_span;
use litepost_engine::settings::OnCopy;
use litepost_engine::{HousekeepingCarryover, LaneReport, WithdrawnSinks};
use litepost_store::LaneError;
use litepost_store::lanes::HolderInfo;
use tracing::Instrument as _;

use super::SourceTask;
use super::backlogs::BacklogLimiter;
use super::closed::TurnRequest;
use super::monitor::{FileTurn, LINGER_MS, OpenFileMonitor};
use super::turns::QueuedAcquire;
use super::warm::{IdleConnection, IdleConnectionGuard, WARM_MS};
use crate::clock;
use crate::relay::changes::AppliedChanges;
use crate::relay::config::start_from_earliest;
use crate::relay::connection::FileConnection;
use crate::relay::replaced::OpenFile;
use crate::relay::sqlite::{OpenRequest, OpenSqliteOutbox, SqliteLanes};
use crate::stores::stamps::{FileStamp, FileStamps};

/// The bounds of the pause between two attempts to open a file that has not changed.
const REOPEN_PAUSE_MS_MIN: i64 = 500;
const REOPEN_PAUSE_MS_MAX: i64 = 10_000;
/// The upper bound while files take turns.
const MANY_FILES_REOPEN_PAUSE_MS_MAX: i64 = 300_000;
/// Before the next attempt, however often the file changes.
const PAUSE_AFTER_FAILURE: Duration = Duration::from_millis(200);

/// The state that a file keeps from one turn to the next, apart from the memory of its lanes.
#[derive(Default)]
pub(in crate::relay) struct StateBetweenTurns {
    pub(super) warm_connection: Option<IdleConnectionGuard>,
    /// Until when the file may stay warm.
    warm_until: Millis,
    /// Its position in the queue of files that retry.
    pub(super) queued_retry: Option<QueuedAcquire>,
    /// When the last turn began that could retry.
    pub(super) retried_at: Millis,
    /// When the last turn with events ended.
    last_active_at: Option<Millis>,
    pub(super) applied_changes: AppliedChanges,
    pub(super) housekeeping_carryover: HousekeepingCarryover,
    pub(super) withdrawn_sinks: WithdrawnSinks,
    pub(super) migration_guard: Option<Arc<MigrationGuard>>,
}

impl SourceTask {
    pub(in crate::relay) async fn run(mut self) -> Vec<LaneReport> {
        #[cfg(feature = "postgres")]
        if let crate::stores::OutboxLocation::Postgres(outbox) = self.config.location.clone() {
            return self.run_on_server(&outbox).boxed().await;
        }

        let reports = self.run_on_file().await;
        self.close_warm_connection().await;
        reports
    }

    /// Opens the file, delivers, closes it and waits for more work, until the task ends. Returns the merged reports.
    async fn run_on_file(&mut self) -> Vec<LaneReport> {
        let mut reports = Vec::<LaneReport>::new();
        let mut leftover_wal = None::<(Arc<OpenFile>, FileStamp)>;
        let mut reopen_pause_ms = REOPEN_PAUSE_MS_MIN;
        let mut logged_error = String::new();
        let mut next_request = TurnRequest::default();
        // `start = "now"` must not skip the events that are written while the file waits for its turn.
        self.orders.fix_start(&mut self.destinations);

        loop {
            // A new database at this path must not inherit the previous one's -wal.
            let clear_leftover_wal = || leftover_wal.iter().for_each(|(file, stamp)| file.clear_leftover_wal(*stamp));
            clear_leftover_wal();

            // If the file is opened for a reason other than delivery, its schema may be changing.
            let mut request = std::mem::take(&mut next_request);
            let is_only_for_delivery = request.demand.is_some();
            if !is_only_for_delivery {
                self.close_warm_connection().await;
                self.wait_for_migration().await;
            }

            let (connection, open_permit) = request.connection_and_permit.take().unzip();
            let open_permit = if open_permit.is_some() { open_permit } else { self.wait_for_turn().await };
            if self.end.is_cancelled() {
                return reports;
            }

            // The new database may have appeared during the wait.
            clear_leftover_wal();

            // Each session can be stopped without ending the task.
            self.stop = self.end.child_token();
            let stamps = FileStamps::of(self.config.path());
            let settings_at_open = self.live_settings.file_settings(self.config.path());

            // Boxed, so that a closed file does not hold the memory of an open one.
            match self.open_file(&stamps, connection).boxed().await {
                Ok(open_outbox) => {
                    reopen_pause_ms = REOPEN_PAUSE_MS_MIN;
                    logged_error = String::new();

                    let file = Arc::clone(&open_outbox.file);
                    let turn = self.begin_turn(request);
                    let is_replaced = self.run_file_session(open_outbox, turn, &mut reports).boxed().await;
                    drop(open_permit);

                    // The file is opened again only if the session (`stop`) was cancelled but not the task (`end`).
                    if self.until_idle || self.end.is_cancelled() || !self.stop.is_cancelled() {
                        return reports;
                    }

                    leftover_wal = file.leftover_wal().map(|stamp| (file, Some(stamp)));
                    if is_replaced {
                        let database = &self.config.location;
                        tracing::warn!(%database, "the database was deleted or replaced; opening it again");
                        start_from_earliest(&mut self.destinations);
                    } else {
                        next_request = self.wait_while_closed(&settings_at_open).await;
                    }
                }
                Err(StoreError::Missing { .. }) if self.config.may_be_missing && self.until_idle => return reports,
                Err(error) if self.until_idle => return self.failed(&self.describe_open_error(&error)),
                Err(error) => {
                    // A file that cannot be opened must not hold up other files, a start or a reload.
                    drop(open_permit);
                    drop(request);
                    self.between.queued_retry = None;
                    self.handle_open_error(&error, &mut logged_error);
                    self.orders.waiting.clear();

                    tokio::time::sleep(PAUSE_AFTER_FAILURE).await;
                    let event_due_at = None;
                    self.wait_for_change(&stamps, clock::mono().plus(reopen_pause_ms), event_due_at).await;

                    let takes_turns = self.orders.is_intermittent();
                    let max_pause_ms = if takes_turns { MANY_FILES_REOPEN_PAUSE_MS_MAX } else { REOPEN_PAUSE_MS_MAX };
                    reopen_pause_ms = (reopen_pause_ms * 2).min(max_pause_ms);
                }
            }
        }
    }

    /// Decides whether the new turn may retry unavailable destinations, and whether it is brief, which means that it
    /// ends as soon as the file is idle.
    fn begin_turn(&mut self, TurnRequest { demand, retry_permit, .. }: TurnRequest) -> FileTurn {
        let now = clock::mono();
        // With the `sleep` setting, an idle file is closed even if no other file needs a turn.
        let may_sleep = self.orders.sleeps;

        // Staying open pays only if more events follow soon. An intermittent file is one that takes turns with others.
        let had_recent_events = self.between.last_active_at.is_some_and(|active_at| now.since(active_at) < LINGER_MS);
        let is_only_for_delivery = demand.is_some();
        let is_brief = is_only_for_delivery && self.orders.is_intermittent() && !may_sleep && !had_recent_events;

        // Ends the backoff of destinations whose settings have changed.
        self.memory.follow(&self.destinations);

        // Among files that take turns, permits limit how many retry at once.
        let retry_permit = retry_permit.or_else(|| self.try_acquire_retry_permit());
        let may_retry = retry_permit.is_some() || !self.orders.is_intermittent();
        self.memory.begin_turn(may_retry);

        if retry_permit.is_some() {
            self.between.retried_at = now;
        }
        if !is_brief {
            // A permit that is granted during a long turn would go unused.
            self.between.queued_retry = None;
        }

        FileTurn::new(demand, is_brief, may_sleep, retry_permit)
    }

    async fn close_warm_connection(&mut self) {
        if let Some(guard) = self.between.warm_connection.take() {
            guard.close().await;
        }
    }

    /// The error's message, prefixed with the outbox's name unless the message already has that name.
    pub(super) fn describe_open_error(&self, error: &StoreError) -> LaneError {
        let outbox_name = self.config.location.to_string();
        let prefix = if error.to_string().contains(&outbox_name) { String::new() } else { format!("{outbox_name}: ") };
        LaneError::new(hint!("{prefix}{}", error.explain()))
    }

    /// Logs why the outbox cannot be opened, unless that repeats `logged_error`. If the outbox does not exist yet, all
    /// its events will be new, so `start = "now"` then means its first event.
    pub(super) fn handle_open_error(&mut self, error: &StoreError, logged_error: &mut String) {
        const WAITING: &str = "waiting for the database and its litepost tables to be created";

        let is_not_created_yet = matches!(error, StoreError::Missing { .. }) || error.is_not_migrated();
        if is_not_created_yet {
            start_from_earliest(&mut self.destinations);
        }

        // An outbox that appears in another schema during the wait is logged too.
        let is_plain_wait = matches!(error, StoreError::Missing { .. } | StoreError::NotMigrated);
        let message = error.explain().render(&self.config.hint_scope);
        let reason = if is_plain_wait { WAITING.to_owned() } else { message.clone() };
        let is_expected = self.config.may_be_missing && matches!(error, StoreError::Missing { .. });
        if *logged_error == reason || is_expected {
            return;
        }

        let database = &self.config.location;
        if is_not_created_yet {
            tracing::warn!(%database, error = message, "{WAITING}");
        } else {
            tracing::error!(%database, error = reason, "cannot open the outbox; retrying");
        }
        *logged_error = reason;
    }

    /// Delivers until the session ends, adds to `reports`, and closes the file. Returns true if it was replaced.
    async fn run_file_session(
        &mut self,
        open_outbox: OpenSqliteOutbox,
        turn: FileTurn,
        reports: &mut Vec<LaneReport>,
    ) -> bool {
        let writer = open_outbox.outbox.writer.handle();
        let is_brief = turn.is_brief;
        let has_events = turn.has_events();
        // A closed file is opened for pending events, so replica work without an event gets a marker event.
        self.wake_replicas(&writer, /* is_turn_start */ true).await;

        let mut limiter = BacklogLimiter::new(writer.clone(), self.config.path());
        limiter.enforce_limit().await;
        let limiter_task = tokio::spawn(limiter.run().in_current_span());

        let is_in_db_dir = self.config.may_be_missing;
        let mut monitor = OpenFileMonitor {
            path: self.config.path().to_owned(),
            file: Arc::clone(&open_outbox.file),
            writer: writer.clone(),
            coverage: open_outbox.outbox.coverage.clone(),
            lane_memory: self.memory.clone(),
            owner: self.owner.clone(),
            origin: open_outbox.origin.clone(),
            has_captured_tables: open_outbox.has_captured_tables,
            // The files of a `db_dir` stay open, and take no turns.
            turn_limits: (!is_in_db_dir).then(|| Arc::clone(&self.turns)),
            turn,
            resolves_copies: self.config.on_copy != OnCopy::Stop,
            session_stop: self.stop.clone(),
        };
        // The monitor is returned, so that its turn keeps its permit until the deliveries in flight have ended.
        let monitor_task = (!self.until_idle).then(|| tokio::spawn(async move { (monitor.run().await, monitor) }));

        let session_reports = self.deliver(&open_outbox.outbox, is_brief).await;
        if has_events || session_reports.iter().any(|report| report.delivered + report.dead > 0) {
            self.between.last_active_at = Some(clock::mono());
            self.between.warm_until = clock::mono().plus(WARM_MS);
        }
        merge_reports(reports, session_reports);

        // The limiter's connection must be closed before the file is.
        limiter_task.abort();
        let _ = limiter_task.await;

        let mut is_replaced = false;
        if let Some(monitor_task) = monitor_task {
            monitor_task.abort();
            is_replaced = monitor_task.await.is_ok_and(|(is_replaced, _)| is_replaced)
                || open_outbox.file.is_no_longer_at(self.config.path());
        }

        let will_watch_closed_file =
            !self.until_idle && !is_replaced && !self.end.is_cancelled() && self.closes_when_idle();
        if will_watch_closed_file {
            self.wake_replicas(&writer, /* is_turn_start */ false).await;

            // Lets `status` and `reload` find this process while it holds no lease.
            let destination_names = self.names();
            let holder_json = HolderInfo::current().to_json();
            let record_watcher =
                move |lanes: &mut SqliteLanes| lanes.store().note_watcher(&destination_names, &holder_json);
            let _ = writer.call_as(record_watcher).await;
        }

        // A warm file keeps its connection for the next turn. The `sleep` setting asks for it to be closed.
        let may_stay_warm = will_watch_closed_file && !self.orders.sleeps;
        self.close_file(open_outbox, may_stay_warm).await;
        // Releases any start or reload that still waits for the lanes to run.
        self.orders.waiting.clear();
        is_replaced
    }

    /// Closes the outbox. With `may_stay_warm`, its housekeeping state is kept for the next turn, and so is its
    /// connection if the file was recently active and a permit is free.
    async fn close_file(&mut self, open_outbox: OpenSqliteOutbox, may_stay_warm: bool) {
        let should_stay_warm = may_stay_warm && clock::mono() < self.between.warm_until;
        let path = self.config.path().to_owned();
        let warm_permit = should_stay_warm.then(|| self.turns.try_acquire_warm_permit()).flatten();

        // Closing waits for the outbox's threads, and housekeeping may take a while.
        let close_outbox = move || {
            let (connection, carryover) = open_outbox.close()?;
            let idle_connection = warm_permit.and_then(|permit| IdleConnection::new(connection, &path, permit));
            Some((idle_connection, carryover))
        };
        let (idle_connection, carryover) =
            tokio::task::spawn_blocking(in_current_span(close_outbox)).await.ok().flatten().unwrap_or_default();

        self.between.housekeeping_carryover = if may_stay_warm { carryover } else { HousekeepingCarryover::default() };
        self.between.warm_connection = idle_connection.map(|connection| {
            IdleConnectionGuard::start(connection, &self.notifier, clock::timer(self.between.warm_until))
        });
    }

    /// Opens the outbox on a blocking thread. Reuses `connection`, or else the one kept from the last turn, if any.
    async fn open_file(
        &mut self,
        stamps: &FileStamps,
        connection: Option<FileConnection>,
    ) -> Result<OpenSqliteOutbox, StoreError> {
        let warm_guard = self.between.warm_connection.take();

        // Do not open an empty file, which has no stamp: SQLite would delete the -wal that its creator may be about to
        // use.
        let is_empty_file = stamps.database.is_none() && self.config.path().is_file();
        if is_empty_file {
            return Err(StoreError::NotMigrated);
        }

        let idle_connection = match warm_guard {
            Some(guard) => guard.take().await,
            None => None,
        };
        let mut request = OpenRequest {
            config: self.config.clone(),
            destinations: self.destinations.clone(),
            connection,
            applied_changes: self.between.applied_changes.clone(),
            housekeeping_carryover: self.between.housekeeping_carryover,
            withdrawn_sinks: self.between.withdrawn_sinks.clone(),
            migration_guard: self.migration_guard(),
            notifier: Arc::clone(&self.notifier),
            memory_budget: self.share.clone(),
            live_settings: self.live_settings.clone(),
            stop: self.end.clone(),
            session_stop: self.stop.clone(),
            until_idle: self.until_idle,
        };

        let open_outbox = move || {
            request.connection = request.connection.or(idle_connection.and_then(IdleConnection::reuse));
            request.open()
        };
        match tokio::task::spawn_blocking(in_current_span(open_outbox)).await {
            Ok(result) => result,
            Err(error) => {
                Err(StoreError::CannotOpen { path: self.config.path().to_owned(), reason: error.to_string() })
            }
        }
    }
}

/// Adds the reports of a session to those of the earlier ones.
pub(super) fn merge_reports(reports: &mut Vec<LaneReport>, session_reports: Vec<LaneReport>) {
    for report in session_reports {
        let is_same_lane = |earlier_report: &&mut LaneReport| {
            earlier_report.destination == report.destination && earlier_report.lane == report.lane
        };
        match reports.iter_mut().find(is_same_lane) {
            // Adds up the counters, and keeps the later state.
            Some(earlier_report) => earlier_report.goes_on(report),
            None => reports.push(report),
        }
    }
}
