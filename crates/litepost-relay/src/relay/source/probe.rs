//! Checks whether a closed file has work, through its warm connection or a new one.
//!
//! Invariants: it writes nothing. A new connection outlives the check only together with a place for the file's turn.

use std::path::PathBuf;
use std::sync::Arc;

use litepost::lanes::LaneDemand;
use litepost_engine::{LaneMemory, TopicCoverage, warn_if_full};
use litepost_replicate::changes::CaptureDeclaration;
use litepost_replicate::{ReplicaBacklogs, SchemaWatcher};
use litepost_store::LaneWrite;
use tokio::sync::OwnedMutexGuard;

use super::turns::{TurnLimits, TurnPermit};
use super::warm::IdleConnection;
use crate::clock;
use crate::relay::changes::AppliedChanges;
use crate::relay::connection::FileConnection;

pub(super) struct ClosedFileProbe {
    pub(super) path: PathBuf,
    pub(super) coverage: TopicCoverage,
    pub(super) owner: String,
    pub(super) memory: LaneMemory,
    pub(super) declaration: Option<CaptureDeclaration>,
    pub(super) applied: AppliedChanges,
    /// Whether the file has replicas, and the last attempt to wake them has not failed.
    pub(super) checks_replicas: bool,
    pub(super) turns: Arc<TurnLimits>,
}

pub(super) struct ClosedFileWork {
    pub(super) demand: LaneDemand,
    /// The triggers of a capture or a replica must be installed, or a snapshot written.
    pub(super) is_outdated: bool,
    /// The file must be opened regularly, to import sqloutbox's rows or to limit a replica's backlog.
    pub(super) has_chores: bool,
    /// Set if the lanes have work and a place was free: the new connection, and that place.
    pub(super) opened: Option<(FileConnection, TurnPermit)>,
}

impl ClosedFileWork {
    /// Whether the lanes can deliver, and nothing else is to be done.
    pub(super) fn has_only_events(&self) -> bool {
        self.demand.ready && !self.is_outdated && !self.has_chores
    }
}

impl ClosedFileProbe {
    /// `None` if the file cannot be read. Blocks.
    pub(super) fn run(self, mut warm: Option<OwnedMutexGuard<Option<IdleConnection>>>) -> Option<ClosedFileWork> {
        if let Some(slot) = warm.as_deref_mut() {
            drop(slot.take_if(|kept| !kept.is_reusable()));
            if let Some(IdleConnection { connection, .. }) = slot {
                let work = self.read(connection);
                let is_idle = work.as_ref().is_none_or(|work| !work.demand.ready);
                if is_idle && (connection.file.is_last_user_of_wal() || connection.store.reset().is_err()) {
                    *slot = None;
                }
                return work;
            }
        }
        let mut connection = FileConnection::open(&self.path).ok()?;
        let work = self.read(&mut connection)?;
        let place = work.has_only_events().then(|| self.turns.open_permits.try_acquire()).flatten();
        Some(ClosedFileWork { opened: place.map(|place| (connection, place)), ..work })
    }

    fn read(&self, connection: &mut FileConnection) -> Option<ClosedFileWork> {
        let mut is_outdated = self.applied.is_outdated(connection, self.declaration.clone());
        let store = &mut connection.store;
        self.memory.refresh(store, store.head().ok()?).ok()?;
        let wanted = self.memory.without_standby(store, self.coverage.wanted()).ok()?;
        let demand = store.demand_of(&wanted, &self.owner, clock::wall(), &self.memory.waiting()).ok()?;
        // A file whose destination is paused or waits can fill up without being opened.
        if !demand.ready {
            warn_if_full(&self.path.to_string_lossy(), LaneWrite::stored(store));
        }
        if self.checks_replicas && !SchemaWatcher::is_installed(store.connection()).ok()? {
            is_outdated |= demand.ready || SchemaWatcher::is_outdated(store.connection()).ok()?;
        }
        let mut has_chores = connection.has_sqloutbox;
        // The events of a paused or waiting replica do not open its file.
        if !demand.ready && !has_chores && store.replicated_log_rows().ok()? >= ReplicaBacklogs::EVENTS_MIN {
            has_chores = ReplicaBacklogs::open(&self.path).and_then(|backlogs| backlogs.need_relay()).unwrap_or(false);
        }
        litepost_store::failpoint::delay_probe();
        Some(ClosedFileWork { demand, is_outdated, has_chores, opened: None })
    }
}
