//! Opens a file, delivers from it until it is idle or replaced, closes it, and begins again.
//!
//! Invariants: the relay never creates a database, and closes a replaced file before it opens the new one.

use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt as _;
use litepost::StoreError;
use litepost::lanes::HolderInfo;
use litepost::write_lock::MigrationGuard;
use litepost_core::Millis;
use litepost_engine::extra::OnCopy;
use litepost_engine::log_scope::in_current_span;
use litepost_engine::{HousekeepingCarryover, LaneReport, WithdrawnSinks, explain};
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

/// Between two attempts to open a file that has not changed: at first, at most, and at most among many files.
const OPEN_AGAIN_MS: (i64, i64, i64) = (500, 10_000, 300_000);
/// Before the next attempt, however often the file changes.
const FAILED_PAUSE: Duration = Duration::from_millis(200);

/// What a file keeps from one turn to the next, apart from the memory of its lanes.
#[derive(Default)]
pub(in crate::relay) struct StateBetweenTurns {
    pub(super) warm: Option<IdleConnectionGuard>,
    /// Until when the file may stay warm.
    warm_until: Millis,
    /// Its position in the queue of files that retry.
    pub(super) queued: Option<QueuedAcquire>,
    /// When the last turn began that could retry.
    pub(super) retried_at: Millis,
    /// When the last turn with events ended.
    active_at: Option<Millis>,
    pub(super) applied: AppliedChanges,
    pub(super) unpruned: HousekeepingCarryover,
    pub(super) withdrawn: WithdrawnSinks,
    pub(super) migrations: Option<Arc<MigrationGuard>>,
}

impl SourceTask {
    pub(in crate::relay) async fn run(mut self) -> Vec<LaneReport> {
        #[cfg(feature = "postgres")]
        if let crate::stores::OutboxLocation::Postgres(outbox) = self.config.location() {
            return self.run_on_server(&outbox).boxed().await;
        }
        let reports = self.run_on_file().await;
        self.close_warm().await;
        reports
    }

    async fn run_on_file(&mut self) -> Vec<LaneReport> {
        let (mut reports, mut previous) = (Vec::<LaneReport>::new(), None::<(Arc<OpenFile>, FileStamp)>);
        let (mut pause_ms, mut told, mut next) = (OPEN_AGAIN_MS.0, String::new(), TurnRequest::default());
        self.orders.fix_start(&mut self.destinations);
        loop {
            let clear_leftover_wal = || previous.iter().for_each(|(file, leftover)| file.clear_leftover_wal(*leftover));
            clear_leftover_wal();
            let mut call = std::mem::take(&mut next);
            if call.demand.is_none() {
                self.close_warm().await;
                self.wait_for_migration().await;
            }
            let (connection, place) = call.opened.take().unzip();
            let place = if place.is_some() { place } else { self.wait_for_turn().await };
            if self.end.is_cancelled() {
                return reports;
            }
            clear_leftover_wal();
            self.stop = self.end.child_token();
            let (seen, settings) = (FileStamps::of(&self.config.path), self.unrouted.file_settings(&self.config.path));
            // Boxed, so that a closed file does not hold the memory of an open one.
            match self.open(&seen, connection).boxed().await {
                Ok(opened) => {
                    (pause_ms, told) = (OPEN_AGAIN_MS.0, String::new());
                    let (file, turn) = (Arc::clone(&opened.file), self.begin_turn(call));
                    let replaced = self.session(opened, turn, &mut reports).boxed().await;
                    drop(place);
                    if self.until_idle || self.end.is_cancelled() || !self.stop.is_cancelled() {
                        return reports;
                    }
                    previous = file.leftover_wal().map(|leftover| (file, Some(leftover)));
                    if replaced {
                        let database = self.config.path.display();
                        tracing::warn!(%database, "the database was deleted or replaced; opening it again");
                        start_from_earliest(&mut self.destinations);
                    } else {
                        next = self.wait_while_closed(&settings).await;
                    }
                }
                Err(StoreError::Missing { .. }) if self.config.may_be_missing && self.until_idle => return reports,
                Err(error) if self.until_idle => return self.failed(&self.describe_open_error(&error)),
                Err(error) => {
                    drop((place, call, self.between.queued.take()));
                    self.handle_open_error(&error, &mut told);
                    // Nobody is kept waiting for a file that cannot be opened.
                    self.orders.waiting.clear();
                    tokio::time::sleep(FAILED_PAUSE).await;
                    self.wait_for_change(&seen, clock::mono().plus(pause_ms), None).await;
                    let longest_ms = if self.orders.is_intermittent() { OPEN_AGAIN_MS.2 } else { OPEN_AGAIN_MS.1 };
                    pause_ms = (pause_ms * 2).min(longest_ms);
                }
            }
        }
    }

    /// A turn is brief unless the file has just had events: lingering pays only if more follow soon.
    fn begin_turn(&mut self, TurnRequest { demand, retry, .. }: TurnRequest) -> FileTurn {
        let (now, sleeps) = (clock::mono(), self.orders.sleeps);
        let is_busy = self.between.active_at.is_some_and(|at| now.since(at) < LINGER_MS);
        let is_brief = demand.is_some() && self.orders.is_intermittent() && !sleeps && !is_busy;
        self.memory.follow(&self.destinations);
        let retry = retry.or_else(|| self.try_retry());
        self.memory.begin_turn(retry.is_some() || !self.orders.is_intermittent());
        if retry.is_some() {
            self.between.retried_at = now;
        }
        if !is_brief {
            // A place that is granted during a long turn would go unused.
            self.between.queued = None;
        }
        FileTurn::new(demand, is_brief, sleeps, retry)
    }

    async fn close_warm(&mut self) {
        if let Some(warm) = self.between.warm.take() {
            warm.close().await;
        }
    }

    pub(super) fn describe_open_error(&self, error: &StoreError) -> String {
        let (name, error) = (self.config.path.display().to_string(), explain(error));
        if error.contains(&name) { error } else { format!("{name}: {error}") }
    }

    /// Logs each reason once.
    pub(super) fn handle_open_error(&mut self, error: &StoreError, told: &mut String) {
        const WAITING: &str = "waiting for the database and its litepost tables to be created";
        let is_awaited = matches!(error, StoreError::Missing { .. } | StoreError::NotMigrated);
        if is_awaited {
            start_from_earliest(&mut self.destinations);
        }
        let reason = if is_awaited { WAITING.to_owned() } else { explain(error) };
        if *told == reason || (self.config.may_be_missing && matches!(error, StoreError::Missing { .. })) {
            return;
        }
        let database = self.config.path.display();
        if is_awaited {
            tracing::warn!(%database, error = explain(error), "{WAITING}");
        } else {
            tracing::error!(%database, error = reason, "cannot open the outbox; retrying");
        }
        *told = reason;
    }

    /// Delivers, then closes the file. True if it was replaced.
    async fn session(&mut self, opened: OpenSqliteOutbox, turn: FileTurn, reports: &mut Vec<LaneReport>) -> bool {
        let (writer, is_brief, has_events) = (opened.outbox.writer.handle(), turn.is_brief, turn.has_events());
        self.wake_replicas(&writer, true).await;
        let mut limiter = BacklogLimiter::new(writer.clone(), &self.config.path);
        limiter.check().await;
        let limiter = tokio::spawn(limiter.run().in_current_span());
        let mut monitor = OpenFileMonitor {
            path: self.config.path.clone(),
            file: Arc::clone(&opened.file),
            writer: writer.clone(),
            coverage: opened.outbox.coverage.clone(),
            memory: self.memory.clone(),
            owner: self.owner.clone(),
            origin: opened.origin.clone(),
            captures: opened.has_captured_tables,
            turns: (!self.config.may_be_missing).then(|| Arc::clone(&self.turns)),
            turn,
            settles_copies: self.config.on_copy != OnCopy::Stop,
            session: self.stop.clone(),
        };
        // The monitor is returned, so that its turn keeps its place until the deliveries in flight have ended.
        let monitor = (!self.until_idle).then(|| tokio::spawn(async move { (monitor.run().await, monitor) }));
        let session = self.deliver(&opened.outbox, is_brief).await;
        if has_events || session.iter().any(|report| report.delivered + report.dead > 0) {
            (self.between.active_at, self.between.warm_until) = (Some(clock::mono()), clock::mono().plus(WARM_MS));
        }
        merge_reports(reports, session);
        limiter.abort();
        // Its connection must be closed before the file is.
        let _ = limiter.await;
        let mut replaced = false;
        if let Some(monitor) = monitor {
            monitor.abort();
            replaced =
                monitor.await.is_ok_and(|(replaced, _)| replaced) || opened.file.is_no_longer_at(&self.config.path);
        }
        let is_watched = !self.until_idle && !replaced && !self.end.is_cancelled() && self.closes_when_idle();
        if is_watched {
            self.wake_replicas(&writer, false).await;
            let (names, holder) = (self.names(), HolderInfo::current().to_json());
            let _ = writer.call_as(move |lanes: &mut SqliteLanes| lanes.store().note_watcher(&names, &holder)).await;
        }
        self.close(opened, is_watched && !self.orders.sleeps).await;
        self.orders.waiting.clear();
        replaced
    }

    /// With `may_keep`, a recently active file stays warm if there is room.
    async fn close(&mut self, opened: OpenSqliteOutbox, may_keep: bool) {
        let is_recent = may_keep && clock::mono() < self.between.warm_until;
        let (path, place) =
            (self.config.path.clone(), is_recent.then(|| self.turns.try_acquire_warm_permit()).flatten());
        // That waits for its threads, and housekeeping may take a while.
        let close = move || {
            let (connection, unpruned) = opened.close()?;
            Some((place.and_then(|place| IdleConnection::new(connection, &path, place)), unpruned))
        };
        let (kept, unpruned) =
            tokio::task::spawn_blocking(in_current_span(close)).await.ok().flatten().unwrap_or_default();
        self.between.unpruned = if may_keep { unpruned } else { HousekeepingCarryover::default() };
        self.between.warm =
            kept.map(|kept| IdleConnectionGuard::start(kept, &self.notifier, clock::timer(self.between.warm_until)));
    }

    /// Uses `connection` or the warm one, if there is either.
    async fn open(
        &mut self,
        seen: &FileStamps,
        connection: Option<FileConnection>,
    ) -> Result<OpenSqliteOutbox, StoreError> {
        let warm = self.between.warm.take();
        // SQLite deletes the -wal of an empty file, which its creator may be about to use.
        if seen.database.is_none() && self.config.path.is_file() {
            return Err(StoreError::NotMigrated);
        }
        let kept = match warm {
            Some(warm) => warm.take().await,
            None => None,
        };
        let mut opening = OpenRequest {
            config: self.config.clone(),
            destinations: self.destinations.clone(),
            connection,
            applied_changes: self.between.applied.clone(),
            housekeeping_carryover: self.between.unpruned,
            withdrawn_sinks: self.between.withdrawn.clone(),
            migration_guard: self.migration_guard(),
            notifier: Arc::clone(&self.notifier),
            memory_budget: self.share.clone(),
            live_settings: self.unrouted.clone(),
            stop: self.end.clone(),
            session_stop: self.stop.clone(),
            until_idle: self.until_idle,
        };
        let open = move || {
            opening.connection = opening.connection.or(kept.and_then(IdleConnection::reuse));
            opening.open()
        };
        match tokio::task::spawn_blocking(in_current_span(open)).await {
            Ok(opened) => opened,
            Err(error) => Err(StoreError::CannotOpen { path: self.config.path.clone(), reason: error.to_string() }),
        }
    }
}

/// Adds the reports of a session to those of the earlier ones.
pub(super) fn merge_reports(reports: &mut Vec<LaneReport>, session: Vec<LaneReport>) {
    for report in session {
        let same = |known: &&mut LaneReport| known.destination == report.destination && known.lane == report.lane;
        match reports.iter_mut().find(same) {
            Some(known) => known.goes_on(report),
            None => reports.push(report),
        }
    }
}
