//! Opens a file, delivers from it until it is idle or replaced, closes it, and begins again.
//!
//! Invariants: the relay never creates a database, and closes a replaced file before it opens the new one.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use litepost::StoreError;
use litepost::lanes::HolderInfo;
use litepost_engine::extra::OnCopy;
use litepost_engine::{Coverage, LaneReport, WriterHandle, explain};
use litepost_replicate::TOPIC;
use tokio_util::sync::CancellationToken;

use super::Source;
use super::backlogs::BacklogLimiter;
use super::closed::{Stamps, stamps};
use super::turns::{Turn, Turns};
use crate::clock;
use crate::relay::replaced::{OpenFile, Stamp};
use crate::relay::sqlite::{self, Opened, SqliteLanes};

/// Between two attempts to open a file that has not changed: at first, at most, and at most among many files.
const OPEN_AGAIN_MS: (i64, i64, i64) = (500, 10_000, 300_000);
/// Before the next attempt, however often the file changes.
const FAILED_PAUSE: Duration = Duration::from_millis(200);
/// Between two checks of an open file.
const CHECK_EVERY: Duration = Duration::from_secs(1);
/// The same while files take turns, unless one is waiting.
const CHECK_TURN_EVERY: Duration = Duration::from_millis(250);
/// Between two checks of a file with captured tables. A rebuilt table loses its changes for this long.
const CHECK_CAPTURE_EVERY: Duration = Duration::from_millis(100);

impl Source {
    pub(in crate::relay) async fn run(mut self) -> Vec<LaneReport> {
        #[cfg(feature = "postgres")]
        if let crate::stores::Location::Postgres(outbox) = self.config.location() {
            return self.run_on_server(&outbox).await;
        }
        let (mut reports, mut previous) = (Vec::<LaneReport>::new(), None::<(Arc<OpenFile>, Stamp)>);
        let (mut pause_ms, mut told) = (OPEN_AGAIN_MS.0, String::new());
        self.orders.fix_start(&mut self.config.destinations);
        loop {
            let clear_leftover = || previous.iter().for_each(|(file, leftover)| file.clear_leftover(*leftover));
            clear_leftover();
            self.wait_for_migration().await;
            let turn = self.wait_for_turn().await;
            if self.end.is_cancelled() {
                return reports;
            }
            clear_leftover();
            self.stop = self.end.child_token();
            let (seen, settings) = (stamps(&self.config.path), self.unrouted.all_of(&self.config.path));
            match self.open(&seen).await {
                Ok(opened) => {
                    (pause_ms, told) = (OPEN_AGAIN_MS.0, String::new());
                    let file = Arc::clone(&opened.file);
                    let replaced = self.session(opened, &mut reports).await;
                    drop(turn);
                    if self.until_idle || self.end.is_cancelled() || !self.stop.is_cancelled() {
                        return reports;
                    }
                    previous = file.leftover().map(|leftover| (file, Some(leftover)));
                    if replaced {
                        let database = self.config.path.display();
                        tracing::warn!(%database, "the database was deleted or replaced; opening it again");
                        self.config.begins_now();
                    } else {
                        self.wait_for_demand(&settings).await;
                    }
                }
                Err(StoreError::Missing { .. }) if self.config.may_be_missing && self.until_idle => return reports,
                Err(error) if self.until_idle => return self.failed(&self.about(&error)),
                Err(error) => {
                    drop(turn);
                    self.report_unopened(&error, &mut told);
                    // Nobody is kept waiting for a file that cannot be opened.
                    self.orders.waiting.clear();
                    tokio::time::sleep(FAILED_PAUSE).await;
                    self.wait_for_change(&seen, clock::mono().plus(pause_ms)).await;
                    pause_ms = (pause_ms * 2).min(if self.orders.is_intermittent() {
                        OPEN_AGAIN_MS.2
                    } else {
                        OPEN_AGAIN_MS.1
                    });
                }
            }
        }
    }

    pub(super) fn about(&self, error: &StoreError) -> String {
        let (name, error) = (self.config.path.display().to_string(), explain(error));
        if error.contains(&name) { error } else { format!("{name}: {error}") }
    }

    /// Logs each reason once.
    pub(super) fn report_unopened(&mut self, error: &StoreError, told: &mut String) {
        const WAITING: &str = "waiting for the database and its litepost tables to be created";
        let is_awaited = matches!(error, StoreError::Missing { .. } | StoreError::NotMigrated);
        if is_awaited {
            self.config.begins_now();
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
    async fn session(&mut self, opened: Opened, reports: &mut Vec<LaneReport>) -> bool {
        self.wake_replicas(true).await;
        let mut limiter = BacklogLimiter::new(opened.outbox.writer.handle(), &self.config.path);
        limiter.check().await;
        let limiter = tokio::spawn(limiter.run());
        let monitor = Monitor {
            path: self.config.path.clone(),
            file: Arc::clone(&opened.file),
            writer: opened.outbox.writer.handle(),
            coverage: opened.outbox.coverage.clone(),
            owner: self.owner.clone(),
            turns: (!self.config.may_be_missing).then(|| Arc::clone(&self.turns)),
            sleeps: self.orders.sleeps,
            settles_copies: self.config.on_copy() != OnCopy::Stop,
            session: self.stop.clone(),
        };
        let monitor = (!self.until_idle).then(|| tokio::spawn(monitor.run()));
        merge(reports, self.deliver(&opened.outbox).await);
        limiter.abort();
        // Its connection must be closed before the file is.
        let _ = limiter.await;
        let mut replaced = false;
        if let Some(monitor) = monitor {
            monitor.abort();
            replaced = monitor.await.unwrap_or(false) || opened.file.has_lost(&self.config.path);
            if !replaced && !self.end.is_cancelled() && self.closes_when_idle() {
                self.wake_replicas(false).await;
                let (names, holder) = (self.names(), HolderInfo::current().to_json());
                let _ = opened
                    .outbox
                    .writer
                    .handle()
                    .call_as(move |lanes: &mut SqliteLanes| lanes.store.note_watcher(&names, &holder))
                    .await;
            }
        }
        // That waits for its threads, and housekeeping may take a while.
        let _ = tokio::task::spawn_blocking(move || drop(opened)).await;
        self.orders.waiting.clear();
        replaced
    }

    async fn open(&self, seen: &Stamps) -> Result<Opened, StoreError> {
        // SQLite deletes the -wal of an empty file, which its creator may be about to use.
        if seen[0].is_none() && self.config.path.is_file() {
            return Err(StoreError::NotMigrated);
        }
        let (config, unrouted) = (self.config.clone(), self.unrouted.clone());
        let (notifier, share, end) = (Arc::clone(&self.notifier), self.share.clone(), self.end.clone());
        let (session, until_idle) = (self.stop.clone(), self.until_idle);
        let open = move || sqlite::open(&config, notifier, share, unrouted, end, session, until_idle);
        match tokio::task::spawn_blocking(open).await {
            Ok(opened) => opened,
            Err(error) => Err(StoreError::CannotOpen { path: self.config.path.clone(), reason: error.to_string() }),
        }
    }
}

/// Adds the reports of a session to those of the earlier ones.
pub(super) fn merge(reports: &mut Vec<LaneReport>, session: Vec<LaneReport>) {
    for report in session {
        let same = |known: &&mut LaneReport| known.destination == report.destination && known.lane == report.lane;
        match reports.iter_mut().find(same) {
            Some(known) => known.goes_on(report),
            None => reports.push(report),
        }
    }
}

/// Follows the schema of captured tables, and ends a session when the file is replaced, may sleep or has had its turn.
struct Monitor {
    path: PathBuf,
    file: Arc<OpenFile>,
    writer: WriterHandle,
    coverage: Coverage,
    owner: String,
    turns: Option<Arc<Turns>>,
    sleeps: bool,
    /// Whether `on_copy` applies when the file is opened again.
    settles_copies: bool,
    session: CancellationToken,
}

impl Monitor {
    /// Whether another file's backup was restored into this one.
    async fn is_copy(&self) -> bool {
        let path = self.path.clone();
        self.writer.call_as(move |lanes: &mut SqliteLanes| lanes.store.is_copy(&path)).await.unwrap_or(false)
    }

    /// True if the file, or the outbox in it, was replaced.
    async fn run(self) -> bool {
        let origin = async || self.writer.call_as(|lanes: &mut SqliteLanes| lanes.store.origin()).await.ok();
        let mut first = origin().await;
        let mut turn = Turn::new(clock::mono(), self.sleeps);
        let replaced = loop {
            let turns = self.turns.as_ref().filter(|turns| turns.is_limited());
            let captures = self.writer.call_as(|lanes: &mut SqliteLanes| Ok(lanes.changes.poll())).await;
            let pause = if captures.unwrap_or(false) { CHECK_CAPTURE_EVERY } else { CHECK_EVERY };
            match turns {
                Some(turns) => _ = tokio::time::timeout(pause.min(CHECK_TURN_EVERY), turns.contended()).await,
                None => tokio::time::sleep(pause).await,
            }
            self.file.note_wal();
            if self.file.has_lost(&self.path)
                || origin().await.is_some_and(|now| *first.get_or_insert_with(|| now.clone()) != now)
                || (self.settles_copies && self.is_copy().await)
            {
                break true;
            }
            if turns.is_none() && !self.sleeps {
                continue;
            }
            let was_connecting = self.coverage.has_connecting_replica();
            let (wanted, replicas, owner) = (self.coverage.wanted(), self.coverage.of(TOPIC).0, self.owner.clone());
            let read = move |SqliteLanes { store, .. }: &mut SqliteLanes| {
                Ok((store.demand_of(&wanted, &owner, clock::wall())?, store.demand(&replicas, &owner, clock::wall())?))
            };
            // A file that cannot be read must not keep its turn.
            let (demand, replicas) = self.writer.call_as(read).await.unwrap_or_default();
            let awaits_replica = turn.awaits_replica(replicas) || was_connecting;
            if turn.is_over(demand, turns.is_some_and(|turns| turns.is_contended()), clock::mono()) && !awaits_replica {
                break false;
            }
        };
        self.session.cancel();
        replaced
    }
}
