//! Follows the schema of captured tables, and ends a session when the file is replaced, may sleep or has had its turn.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use litepost_core::{Millis, REPLICATION_TOPIC};
use litepost_engine::{LaneMemory, TopicCoverage, WriterHandle};
use litepost_store::failpoint::timer_ms;
use litepost_store::lanes::{HolderInfo, LaneDemand};
use tokio_util::sync::CancellationToken;

use super::probe::read_lane_demand;
use super::turn_end::TurnEnd;
use super::turns::{TurnLimits, TurnPermit};
use crate::clock;
use crate::relay::replaced::OpenFile;
use crate::relay::sqlite::SqliteLanes;

/// The interval between two checks of an open file.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// The same for a file with captured tables. A rebuilt table loses its changes for this long.
const CAPTURE_CHECK_INTERVAL: Duration = Duration::from_millis(100);
/// The interval's bounds in a turn that should end soon. Not every change is signalled: another relay may deliver.
const FAST_CHECK_INTERVAL_MIN: Duration = Duration::from_millis(25);
const FAST_CHECK_INTERVAL_MAX: Duration = Duration::from_millis(250);
/// An idle file stays open this long, unless its turn is brief or another file waits.
pub(super) const LINGER_MS: i64 = 3_000;
/// With `sleep`, an outbox must have been idle this long.
pub(super) const SLEEP_AFTER_MS: u32 = 10_000;
/// Time for a stopped lane to find out that it can continue.
const RETRY_TURN_MS: i64 = 500;
/// A busy file makes room after this long.
const BUSY_TURN_MS: i64 = 3_000;
/// The same if it has settled nothing yet: a slow delivery must be able to finish.
const TURN_MS_MAX: i64 = 60_000;

pub(super) struct OpenFileMonitor {
    pub(super) path: PathBuf,
    pub(super) file: Arc<OpenFile>,
    pub(super) writer: WriterHandle,
    pub(super) coverage: TopicCoverage,
    pub(super) lane_memory: LaneMemory,
    pub(super) owner: String,
    pub(super) origin: Option<String>,
    pub(super) has_captured_tables: bool,
    pub(super) turn_limits: Option<Arc<TurnLimits>>,
    pub(super) turn: FileTurn,
    /// Whether `on_copy` applies when the file is opened again.
    pub(super) resolves_copies: bool,
    pub(super) session_stop: CancellationToken,
}

/// A file that cannot be read has no demand, so that it does not keep its turn.
#[derive(Default)]
struct FileCheckResult {
    has_captured_tables: bool,
    origin: Option<String>,
    /// Whether another file's backup was restored into this one.
    holds_foreign_backup: bool,
    demand: LaneDemand,
    replica_demand: LaneDemand,
}

impl OpenFileMonitor {
    /// Checks the open file repeatedly, and ends the session when it is replaced or its turn is over. Returns true if
    /// the file, or the outbox in it, was replaced.
    pub(super) async fn run(&mut self) -> bool {
        let mut fast_interval = FAST_CHECK_INTERVAL_MIN;
        let mut turn_end = TurnEnd::default();

        let is_replaced = loop {
            self.wait_for_next_check(&mut fast_interval).await;
            // If the file is replaced, its -wal and -shm must be told apart from those of the new one.
            self.file.record_wal_ids();
            if self.file.is_no_longer_at(&self.path) {
                break true;
            }

            let turn_limits = self.turn_limits.clone().filter(|limits| limits.files_take_turns());
            let turn_may_end = turn_limits.is_some() || self.turn.may_sleep;
            let is_replica_connecting = self.coverage.has_connecting_replica();
            let has_lanes_in_backoff = self.has_lanes_in_backoff();
            let file_state = self.check_file(turn_may_end).await;
            self.has_captured_tables = file_state.has_captured_tables;

            // The origin is the outbox's random id, so a different one means that the outbox was replaced in place.
            let is_other_origin = |origin: String| *self.origin.get_or_insert_with(|| origin.clone()) != origin;
            if file_state.holds_foreign_backup || file_state.origin.is_some_and(is_other_origin) {
                break true;
            }

            if !turn_may_end {
                // Lets calls start again, in case the turn was ending when a reload removed the need for turns.
                let is_turn_over = false;
                let overtime_permits = None;
                turn_end.advance(self.lane_memory.gate(), is_turn_over, overtime_permits, clock::instant());
                continue;
            }

            let awaits_replica = self.turn.awaits_replica(file_state.replica_demand) || is_replica_connecting;
            let activity = LaneActivitySummary {
                demand: file_state.demand,
                has_lanes_in_backoff,
                is_first_attempt_in_flight: self.lane_memory.is_trying(),
            };
            let is_turn_over = self.turn.is_over(activity, turn_limits.as_deref(), clock::mono()) && !awaits_replica;
            if turn_end.is_in_overtime() && file_state.demand.ready {
                // Overtime lasts as long as a slow call does, and other files need this permit to retry.
                self.turn.retry_permit = None;
            }

            let overtime_permits = turn_limits
                .as_deref()
                .filter(|limits| self.turn.is_contended(limits))
                .map(|limits| &limits.overtime_permits);
            let can_close = turn_end.advance(self.lane_memory.gate(), is_turn_over, overtime_permits, clock::instant());
            if can_close {
                // The released lanes name this process as their watcher, so that they never appear to have no relay.
                let holder_json = HolderInfo::current().to_json();
                let set_watcher = |lanes: &mut SqliteLanes| {
                    lanes.store().release_to_watcher(holder_json);
                    Ok(())
                };
                let _ = self.writer.call_as(set_watcher).await;
                break false;
            }
        };

        self.session_stop.cancel();
        is_replaced
    }

    fn has_lanes_in_backoff(&self) -> bool {
        !self.lane_memory.waiting().is_empty()
    }

    /// Waits until the next check is due, or something has happened that may end the turn. `fast_interval` applies
    /// while the turn should end soon, and doubles with each use.
    async fn wait_for_next_check(&self, fast_interval: &mut Duration) {
        let mut pause = if self.has_captured_tables { CAPTURE_CHECK_INTERVAL } else { CHECK_INTERVAL };
        let Some(turn_limits) = self.turn_limits.as_ref().filter(|limits| limits.files_take_turns()) else {
            return tokio::time::sleep(pause).await;
        };

        let should_end_soon = self.turn.is_brief || self.turn.is_contended(turn_limits);
        if should_end_soon {
            pause = pause.min(*fast_interval);
            *fast_interval = (*fast_interval * 2).min(FAST_CHECK_INTERVAL_MAX);
        }

        // `settled` returns when a lane goes idle or backs off. Idleness matters only if the turn should end soon.
        let lane_stops_sending = async {
            self.lane_memory.settled().await;
            while !should_end_soon && !self.has_lanes_in_backoff() {
                self.lane_memory.settled().await;
            }
        };
        let another_file_waits = async {
            tokio::select! {
                () = turn_limits.open_permits.wait_until_contended() => {}
                () = turn_limits.retry_permits.wait_until_contended(), if self.turn.retry_permit.is_some() => {}
            }
            // The lanes, a snapshot and an import get time to start.
            tokio::time::sleep_until(clock::timer(self.turn.began_at) + FAST_CHECK_INTERVAL_MIN).await;
        };

        let was_opened_only_to_deliver = self.turn.opening_demand.is_some();
        // The gate closes when the turn is over, and is drained once the last call to a destination has ended.
        let call_gate = self.lane_memory.gate();
        tokio::select! {
            () = tokio::time::sleep(pause) => {}
            () = lane_stops_sending, if was_opened_only_to_deliver => {}
            () = call_gate.drained() => {}
            () = another_file_waits, if !should_end_soon => {}
        }
    }

    /// Updates the capture triggers and reads the outbox's identity, on the writer's thread. With `reads_demand`, also
    /// reads the pending work of all lanes, and that of the replicas. A file that cannot be read reports no work, so
    /// that it does not keep its turn.
    async fn check_file(&self, reads_demand: bool) -> FileCheckResult {
        let path = self.path.clone();
        let resolves_copies = self.resolves_copies;
        let owner = self.owner.clone();
        let demand_query = reads_demand.then(|| {
            let (replica_names, _executes_statements) = self.coverage.of(REPLICATION_TOPIC);
            let lanes_in_backoff = self.lane_memory.waiting();
            (self.coverage.clone(), replica_names, lanes_in_backoff)
        });
        let lane_memory = self.lane_memory.clone();

        let run_check = move |lanes: &mut SqliteLanes| {
            let has_captured_tables = lanes.poll_change_capture();
            let store = lanes.store();
            let now = clock::wall();

            let demands = demand_query.and_then(|(coverage, replica_names, lanes_in_backoff)| {
                let demand = read_lane_demand(store, &coverage, &lane_memory, &owner, &lanes_in_backoff).ok();
                let replica_demand = store.demand(&replica_names, &owner, now).ok();
                demand.zip(replica_demand)
            });
            let (demand, replica_demand) = demands.unwrap_or_default();

            // Reopening the file helps only if `on_copy` then resolves the restored copy.
            let holds_foreign_backup = resolves_copies && store.is_copy(&path).unwrap_or(false);
            Ok(FileCheckResult {
                has_captured_tables,
                origin: store.origin().ok(),
                holds_foreign_backup,
                demand,
                replica_demand,
            })
        };
        self.writer.call_as(run_check).await.unwrap_or_default()
    }
}

/// The activity of an open file's lanes.
#[derive(Clone, Copy)]
struct LaneActivitySummary {
    demand: LaneDemand,
    /// See [`LaneMemory::waiting`]. Such lanes have no demand.
    has_lanes_in_backoff: bool,
    /// Whether a lane has yet to learn, in this turn, if its destination is available.
    is_first_attempt_in_flight: bool,
}

/// One period for which a file is open.
pub(super) struct FileTurn {
    began_at: Millis,
    may_sleep: bool,
    /// Whether the file is closed as soon as it is idle.
    pub(super) is_brief: bool,
    /// The demand for which the file was opened, if there was no other reason.
    opening_demand: Option<LaneDemand>,
    /// Its permit as one of the files that only retry.
    retry_permit: Option<TurnPermit>,
    last_active_at: Millis,
    last_progress: Option<i64>,
    has_progressed: bool,
    /// The progress of the replicas when the turn began.
    initial_replica_progress: Option<i64>,
}

impl FileTurn {
    /// Begins a turn. A brief one ends as soon as the file is idle; with `may_sleep`, an idle file is closed even if
    /// all files can be open at once. `opening_demand` is the pending work, if the file was opened for nothing else.
    pub(super) fn new(
        opening_demand: Option<LaneDemand>,
        is_brief: bool,
        may_sleep: bool,
        retry_permit: Option<TurnPermit>,
    ) -> Self {
        let now = clock::mono();
        Self {
            began_at: now,
            may_sleep,
            is_brief,
            opening_demand,
            retry_permit,
            last_active_at: now,
            last_progress: opening_demand.map(|demand| demand.progress),
            has_progressed: false,
            initial_replica_progress: None,
        }
    }

    /// Whether the file was opened for events that can be delivered.
    pub(super) fn has_events(&self) -> bool {
        self.opening_demand.is_some_and(|demand| demand.ready)
    }

    /// Whether another file waits for a kind of permit that this turn holds.
    fn is_contended(&self, turn_limits: &TurnLimits) -> bool {
        turn_limits.open_permits.is_contended()
            || (self.retry_permit.is_some() && turn_limits.retry_permits.is_contended())
    }

    /// Whether the replicas are working on their first transaction of the turn. A copy that is interrupted starts
    /// again, so a time limit could keep it from ever finishing.
    fn awaits_replica(&mut self, replica_demand: LaneDemand) -> bool {
        let initial_progress = *self.initial_replica_progress.get_or_insert(replica_demand.progress);
        replica_demand.progress == initial_progress && replica_demand.ready
    }

    /// Records the lanes' activity, takes or releases the retry permit, and returns whether the file should be closed.
    /// `turn_limits` is `None` if all files can be open at once.
    fn is_over(&mut self, activity: LaneActivitySummary, turn_limits: Option<&TurnLimits>, now: Millis) -> bool {
        let LaneActivitySummary { demand, has_lanes_in_backoff, is_first_attempt_in_flight } = activity;
        let can_deliver = demand.ready;
        let has_outage = demand.obstructed;

        let previous_progress = self.last_progress.replace(demand.progress);
        let has_just_progressed = previous_progress.is_some_and(|progress| progress != demand.progress);
        self.has_progressed |= has_just_progressed;
        if has_just_progressed || can_deliver || has_outage {
            self.last_active_at = now;
        }

        // Only a few files may stay open just to retry an unavailable destination. Each needs a permit.
        let only_retries = has_outage && !can_deliver;
        if let Some(limits) = turn_limits
            && only_retries
            && self.retry_permit.is_none()
        {
            self.retry_permit = limits.retry_permits.try_acquire();
        } else if has_just_progressed && !has_outage {
            self.retry_permit = None;
        }

        let is_idle = !can_deliver && !has_outage;
        let only_backs_off = has_lanes_in_backoff && !self.has_progressed;
        let closes_once_idle = self.is_brief;
        if is_idle && (closes_once_idle || only_backs_off) {
            return true;
        }

        // A turn has a time limit only if the file must make room. Otherwise it lasts until the file stays idle.
        let lacks_retry_permit = only_retries && self.retry_permit.is_none();
        let must_make_room = turn_limits.is_some_and(|limits| self.is_contended(limits) || lacks_retry_permit);
        if !must_make_room {
            let max_idle_ms = if self.may_sleep { timer_ms(SLEEP_AFTER_MS).into() } else { LINGER_MS };
            return now.since(self.last_active_at) >= max_idle_ms;
        }

        let max_turn_ms = match (can_deliver, has_outage) {
            (true, _) if self.has_progressed => BUSY_TURN_MS,
            (false, true) if !is_first_attempt_in_flight => RETRY_TURN_MS,
            (false, false) => 0,
            // A slow delivery must be able to finish.
            _ => TURN_MS_MAX,
        };
        now.since(self.began_at) >= max_turn_ms
    }
}
