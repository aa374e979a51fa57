//! Checks whether a closed file has work, through its warm connection or a new one.
//!
//! Invariants: it writes nothing. A new connection outlives the check only together with a permit for the file's turn.

use std::path::PathBuf;
use std::sync::Arc;

use litepost::StoreError;
use litepost::lanes::LaneStore;
use litepost_core::{HintScope, Ordering};
use litepost_engine::{LaneMemory, TopicCoverage, warn_if_full};
use litepost_replicate::changes::CaptureDeclaration;
use litepost_replicate::{ReplicaBacklogs, SchemaWatcher};
use litepost_store::LaneWrite;
use litepost_store::lanes::LaneDemand;
use tokio::sync::OwnedMutexGuard;

use super::turns::{TurnLimits, TurnPermit};
use super::warm::IdleConnection;
use crate::clock;
use crate::relay::changes::AppliedChanges;
use crate::relay::connection::FileConnection;

pub(super) struct ClosedFileProbe {
    pub(super) path: PathBuf,
    pub(super) hint_scope: HintScope,
    pub(super) coverage: TopicCoverage,
    pub(super) owner: String,
    pub(super) lane_memory: LaneMemory,
    pub(super) declaration: Option<CaptureDeclaration>,
    pub(super) applied_changes: AppliedChanges,
    /// Whether the file has replicas, and the last attempt to wake them has not failed.
    pub(super) checks_replicas: bool,
    pub(super) turn_limits: Arc<TurnLimits>,
}

pub(super) struct ClosedFileWork {
    pub(super) demand: LaneDemand,
    /// The triggers of a capture or a replica must be installed, or a snapshot written.
    pub(super) is_capture_outdated: bool,
    /// The file must be opened regularly, to import sqloutbox's rows or to limit a replica's backlog.
    pub(super) needs_maintenance: bool,
    /// Set if the lanes have work and a permit was free: the new connection, and that permit.
    pub(super) connection_and_permit: Option<(FileConnection, TurnPermit)>,
}

impl ClosedFileWork {
    /// Whether the lanes can deliver, and nothing else is to be done.
    pub(super) fn has_only_events(&self) -> bool {
        self.demand.ready && !self.is_capture_outdated && !self.needs_maintenance
    }
}

impl ClosedFileProbe {
    /// Checks the file for work, through the idle connection in `warm_slot` or else a new one. `None` if the file
    /// cannot be read. Blocks.
    pub(super) fn run(self, mut warm_slot: Option<OwnedMutexGuard<Option<IdleConnection>>>) -> Option<ClosedFileWork> {
        if let Some(slot) = warm_slot.as_deref_mut() {
            drop(slot.take_if(|idle_connection| !idle_connection.is_reusable()));
            if let Some(IdleConnection { connection, .. }) = slot {
                let work = self.read_work(connection);

                // Without work, the connection frees its caches (`reset`). It is closed if that fails, or if it alone
                // keeps commits in the -wal, which closing checkpoints.
                let is_idle = work.as_ref().is_none_or(|work| !work.demand.ready);
                if is_idle && (connection.file.is_last_user_of_wal() || connection.store.reset().is_err()) {
                    *slot = None;
                }
                return work;
            }
        }

        let mut connection = FileConnection::open(&self.path).ok()?;
        let work = self.read_work(&mut connection)?;

        // The new connection is kept only if the file's turn can begin at once.
        let permit = work.has_only_events().then(|| self.turn_limits.open_permits.try_acquire()).flatten();
        Some(ClosedFileWork { connection_and_permit: permit.map(|permit| (connection, permit)), ..work })
    }

    /// Reads the reasons to open the file: pending events, outdated triggers, or maintenance. `None` if a read fails.
    fn read_work(&self, connection: &mut FileConnection) -> Option<ClosedFileWork> {
        let mut is_capture_outdated = self.applied_changes.is_outdated(connection, self.declaration.clone());

        // An operator's command or a new event may cut a lane's backoff short.
        let store = &mut connection.store;
        let head = store.head().ok()?;
        self.lane_memory.refresh(store, head).ok()?;

        let lanes_in_backoff = self.lane_memory.waiting();
        let demand = read_lane_demand(store, &self.coverage, &self.lane_memory, &self.owner, &lanes_in_backoff).ok()?;
        let lanes_have_work = demand.ready;

        // A file whose destination is paused or in backoff can fill up without being opened.
        if !lanes_have_work {
            warn_if_full(&self.path.to_string_lossy(), LaneWrite::stored(store), &self.hint_scope);
        }

        // The replication triggers count as not installed if the schema has changed, or no replica is recorded yet. The
        // latter can wait until the lanes have work.
        if self.checks_replicas && !SchemaWatcher::is_installed(store.connection()).ok()? {
            is_capture_outdated |= lanes_have_work || SchemaWatcher::is_outdated(store.connection()).ok()?;
        }

        // Rows in a queue of the sqloutbox library must be imported regularly.
        let mut needs_maintenance = connection.has_sqloutbox;
        // The events of a paused or waiting replica do not open its file, but its backlog must still be limited.
        if !lanes_have_work && !needs_maintenance && store.replicated_log_rows().ok()? >= ReplicaBacklogs::EVENTS_MIN {
            needs_maintenance =
                ReplicaBacklogs::open(&self.path).and_then(|backlogs| backlogs.need_relay()).unwrap_or(false);
        }

        litepost_store::failpoint::delay_probe();
        Some(ClosedFileWork { demand, is_capture_outdated, needs_maintenance, connection_and_permit: None })
    }
}

/// The work that the file's lanes have for the relay named `owner`. Neither a lane assignment that this relay is waiting
/// to apply (standby) nor a lane in backoff counts as work. Blocks.
pub(super) fn read_lane_demand(
    store: &LaneStore,
    coverage: &TopicCoverage,
    lane_memory: &LaneMemory,
    owner: &str,
    lanes_in_backoff: &[(Arc<str>, u32)],
) -> Result<LaneDemand, StoreError> {
    let destinations = lane_memory.without_standby(store, coverage.wanted())?;
    let mut demand = store.demand_of(&destinations, owner, clock::wall(), lanes_in_backoff)?;

    // With `ordering = "keyed"`, a topic is blocked only from an earlier setting. Its lane must release the events.
    for (filter, assignment) in &destinations {
        if !demand.ready && assignment.ordering == Ordering::Key && coverage.is_keyed(&filter.destination) {
            demand.ready = store.has_topic_in_backoff(&filter.destination, owner)?;
        }
    }
    Ok(demand)
}
