//! Follows the schema of captured tables, and ends a session when the file is replaced, may sleep or has had its turn.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use litepost::lanes::{HolderInfo, LaneDemand};
use litepost_core::Millis;
use litepost_engine::{LaneMemory, TopicCoverage, WriterHandle};
use litepost_replicate::TOPIC;
use litepost_store::failpoint::timer_ms;
use tokio_util::sync::CancellationToken;

use super::turn_end::TurnEnd;
use super::turns::{TurnLimits, TurnPermit};
use crate::clock;
use crate::relay::replaced::OpenFile;
use crate::relay::sqlite::SqliteLanes;

/// Between two checks of an open file.
const CHECK_EVERY: Duration = Duration::from_secs(1);
/// The same for a file with captured tables. A rebuilt table loses its changes for this long.
const CHECK_CAPTURE_EVERY: Duration = Duration::from_millis(100);
/// The same for a turn that should end soon, at first and at most. Not every change has a notification: another relay may deliver.
const CHECK_SOON: (Duration, Duration) = (Duration::from_millis(25), Duration::from_millis(250));
/// An idle file stays open this long, unless its turn is brief or another file waits.
pub(super) const LINGER_MS: i64 = 3_000;
/// With `sleep`, an outbox must have been idle this long.
pub(super) const SLEEP_AFTER_MS: u32 = 10_000;
/// Time for a stopped lane to find out that it can continue.
const OBSTRUCTED_TURN_MS: i64 = 500;
/// A busy file makes room after this long.
const BUSY_TURN_MS: i64 = 3_000;
/// The same if it has settled nothing yet: a slow delivery must be able to finish.
const TURN_MS_MAX: i64 = 60_000;

pub(super) struct OpenFileMonitor {
    pub(super) path: PathBuf,
    pub(super) file: Arc<OpenFile>,
    pub(super) writer: WriterHandle,
    pub(super) coverage: TopicCoverage,
    pub(super) memory: LaneMemory,
    pub(super) owner: String,
    pub(super) origin: Option<String>,
    pub(super) captures: bool,
    pub(super) turns: Option<Arc<TurnLimits>>,
    pub(super) turn: FileTurn,
    /// Whether `on_copy` applies when the file is opened again.
    pub(super) settles_copies: bool,
    pub(super) session: CancellationToken,
}

/// A file that cannot be read has no demand, so that it does not keep its turn.
#[derive(Default)]
struct FileCheckResult {
    captures: bool,
    origin: Option<String>,
    /// Whether another file's backup was restored into this one.
    is_copy: bool,
    demand: LaneDemand,
    replicas: LaneDemand,
}

impl OpenFileMonitor {
    /// True if the file, or the outbox in it, was replaced.
    pub(super) async fn run(&mut self) -> bool {
        let (mut soon, mut end) = (CHECK_SOON.0, TurnEnd::default());
        let replaced = loop {
            self.pause(&mut soon).await;
            self.file.record_wal_ids();
            if self.file.is_no_longer_at(&self.path) {
                break true;
            }
            let turns = self.turns.clone().filter(|turns| turns.files_take_turns());
            let may_end = turns.is_some() || self.turn.sleeps;
            let (is_connecting, has_waiting) = (self.coverage.has_connecting_replica(), self.has_waiting());
            let found = self.check(may_end).await;
            self.captures = found.captures;
            if found.is_copy || found.origin.is_some_and(|now| *self.origin.get_or_insert_with(|| now.clone()) != now) {
                break true;
            }
            if !may_end {
                end.advance(self.memory.gate(), false, None, clock::instant());
                continue;
            }
            let awaits_replica = self.turn.awaits_replica(found.replicas) || is_connecting;
            let lanes = LaneActivitySummary { demand: found.demand, has_waiting, is_trying: self.memory.is_trying() };
            let is_over = self.turn.is_over(lanes, turns.as_deref(), clock::mono()) && !awaits_replica;
            if end.is_in_overtime() && found.demand.ready {
                // Overtime has no limit, and other files need this place to retry.
                self.turn.retry = None;
            }
            let overtime =
                turns.as_deref().filter(|turns| self.turn.is_contended(turns)).map(|turns| &turns.overtime_permits);
            if end.advance(self.memory.gate(), is_over, overtime, clock::instant()) {
                let holder = HolderInfo::current().to_json();
                let watch = |lanes: &mut SqliteLanes| {
                    lanes.store().release_to_watcher(holder);
                    Ok(())
                };
                let _ = self.writer.call_as(watch).await;
                break false;
            }
        };
        self.session.cancel();
        replaced
    }

    fn has_waiting(&self) -> bool {
        !self.memory.waiting().is_empty()
    }

    /// Waits until the next check is due, or something has happened that may end the turn.
    async fn pause(&self, soon: &mut Duration) {
        let mut pause = if self.captures { CHECK_CAPTURE_EVERY } else { CHECK_EVERY };
        let Some(turns) = self.turns.as_ref().filter(|turns| turns.files_take_turns()) else {
            return tokio::time::sleep(pause).await;
        };
        let is_pressed = self.turn.is_brief || self.turn.is_contended(turns);
        if is_pressed {
            pause = pause.min(std::mem::replace(soon, (*soon * 2).min(CHECK_SOON.1)));
        }
        let settled = async {
            self.memory.settled().await;
            while !is_pressed && !self.has_waiting() {
                self.memory.settled().await;
            }
        };
        let contended = async {
            tokio::select! {
                () = turns.open_permits.wait_until_contended() => {}
                () = turns.retry_permits.wait_until_contended(), if self.turn.retry.is_some() => {}
            }
            // The lanes, a snapshot and an import get time to start.
            tokio::time::sleep_until(clock::timer(self.turn.began) + CHECK_SOON.0).await;
        };
        tokio::select! {
            () = tokio::time::sleep(pause) => {}
            () = settled, if self.turn.cause.is_some() => {}
            () = self.memory.gate().drained() => {}
            () = contended, if !is_pressed => {}
        }
    }

    async fn check(&self, with_demand: bool) -> FileCheckResult {
        let (path, settles_copies, owner) = (self.path.clone(), self.settles_copies, self.owner.clone());
        let wanted = with_demand.then(|| (self.coverage.wanted(), self.coverage.of(TOPIC).0, self.memory.waiting()));
        let memory = self.memory.clone();
        let read = move |lanes: &mut SqliteLanes| {
            let (captures, store, now) = (lanes.poll_change_capture(), lanes.store(), clock::wall());
            let demands = wanted.and_then(|(wanted, replicas, waiting)| {
                let wanted = memory.without_standby(store, wanted).ok()?;
                store.demand_of(&wanted, &owner, now, &waiting).ok().zip(store.demand(&replicas, &owner, now).ok())
            });
            let (demand, replicas) = demands.unwrap_or_default();
            let is_copy = settles_copies && store.is_copy(&path).unwrap_or(false);
            Ok(FileCheckResult { captures, origin: store.origin().ok(), is_copy, demand, replicas })
        };
        self.writer.call_as(read).await.unwrap_or_default()
    }
}

/// What the lanes of an open file are doing.
#[derive(Clone, Copy)]
struct LaneActivitySummary {
    demand: LaneDemand,
    /// See [`LaneMemory::waiting`]. Such lanes have no demand.
    has_waiting: bool,
    is_trying: bool,
}

/// The time for which one file has been open.
pub(super) struct FileTurn {
    began: Millis,
    sleeps: bool,
    /// Whether the file is closed as soon as it is idle.
    pub(super) is_brief: bool,
    /// What has opened the file, if that was only work for its lanes.
    cause: Option<LaneDemand>,
    /// Its place among the files that only retry.
    retry: Option<TurnPermit>,
    active_at: Millis,
    progress: Option<i64>,
    has_progressed: bool,
    /// The progress of the replicas when the turn began.
    replicated: Option<i64>,
}

impl FileTurn {
    pub(super) fn new(demand: Option<LaneDemand>, is_brief: bool, sleeps: bool, retry: Option<TurnPermit>) -> Self {
        let now = clock::mono();
        Self {
            began: now,
            sleeps,
            is_brief,
            cause: demand,
            retry,
            active_at: now,
            progress: demand.map(|demand| demand.progress),
            has_progressed: false,
            replicated: None,
        }
    }

    /// Whether the file was opened for events that can be delivered.
    pub(super) fn has_events(&self) -> bool {
        self.cause.is_some_and(|demand| demand.ready)
    }

    fn is_contended(&self, turns: &TurnLimits) -> bool {
        turns.open_permits.is_contended() || (self.retry.is_some() && turns.retry_permits.is_contended())
    }

    /// Whether the replicas are working on their first transaction of the turn. A copy that is interrupted starts again, so a
    /// time limit could keep it from ever finishing.
    fn awaits_replica(&mut self, replicas: LaneDemand) -> bool {
        *self.replicated.get_or_insert(replicas.progress) == replicas.progress && replicas.ready
    }

    /// `turns` is `None` if there are places for all files.
    fn is_over(
        &mut self,
        LaneActivitySummary { demand, has_waiting, is_trying }: LaneActivitySummary,
        turns: Option<&TurnLimits>,
        now: Millis,
    ) -> bool {
        let progressed = self.progress.replace(demand.progress).is_some_and(|before| before != demand.progress);
        self.has_progressed |= progressed;
        if progressed || demand.ready || demand.obstructed {
            self.active_at = now;
        }
        let only_retries = demand.obstructed && !demand.ready;
        if let Some(turns) = turns.filter(|_| only_retries && self.retry.is_none()) {
            self.retry = turns.retry_permits.try_acquire();
        } else if progressed && !demand.obstructed {
            self.retry = None;
        }
        let is_idle = !demand.ready && !demand.obstructed;
        if is_idle && (self.is_brief || (has_waiting && !self.has_progressed)) {
            return true;
        }
        if !turns.is_some_and(|turns| self.is_contended(turns) || (only_retries && self.retry.is_none())) {
            return now.since(self.active_at) >= if self.sleeps { timer_ms(SLEEP_AFTER_MS).into() } else { LINGER_MS };
        }
        now.since(self.began)
            >= match (demand.ready, demand.obstructed) {
                (true, _) if self.has_progressed => BUSY_TURN_MS,
                (false, true) if !is_trying => OBSTRUCTED_TURN_MS,
                (false, false) => 0,
                _ => TURN_MS_MAX,
            }
    }
}
