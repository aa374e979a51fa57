//! The operator for a SQLite outbox. The rules are in [`litepost_store::operations`].

use std::any::Any;
use std::path::Path;
use std::time::Duration;

use litepost_core::{LaneAssignment, Seq};
use litepost_store::operations;
use rusqlite::Connection;
use rusqlite::types::Value;
use serde_json::Value as Json;

use super::{
    AuditAttribution, DestinationLoss, EpochChangeReport, ForgetReport, InOrderReplayReport, LaneChangeReport,
    OperationScope, ReplayedDeadLetter, ResumeReport, RewindReport, RewindTo,
};
use crate::admin::SqliteAdmin;
use crate::dead::{DeadFilter, DeadSummary};
use crate::value::from_sqlite;
use crate::{SqliteStore, StoreError};

/// What an edited replay changes.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct NewBody {
    /// TEXT or BLOB; `None` keeps the payload.
    pub payload: Option<Value>,
    /// A JSON object as text; `Some(None)` removes the headers, `None` keeps them.
    pub headers: Option<Option<String>>,
}

/// Performs operations on one outbox file. [`operations::Operator`] describes each in full.
#[derive(Debug)]
pub struct Operator(operations::Operator);

impl Operator {
    /// Opens the outbox in `path`, which must be migrated.
    pub fn open(path: impl AsRef<Path>, attribution: AuditAttribution) -> Result<Self, StoreError> {
        operations::Operator::open(&SqliteStore::new(path.as_ref()), attribution).map(Self)
    }

    /// The operator's connection, for reading.
    #[must_use]
    pub fn connection(&self) -> &Connection {
        match (self.0.admin() as &dyn Any).downcast_ref() {
            Some(SqliteAdmin(connection)) => connection,
            None => unreachable!("`open` connects to SQLite"),
        }
    }

    /// How long a relay is given to hand over its lanes.
    #[must_use]
    pub fn patience(self, timeout: Duration) -> Self {
        Self(self.0.patience(timeout))
    }

    /// Waits at least long enough to know that the holder of the destination's lanes is dead.
    pub fn outlast_leases(self, destination: &str) -> Result<Self, StoreError> {
        self.0.outlast_leases(destination).map(Self)
    }

    /// Stops waiting for lanes as soon as `is_cancelled` returns true.
    #[must_use]
    pub fn until(self, is_cancelled: impl Fn() -> bool + Send + 'static) -> Self {
        Self(self.0.until(is_cancelled))
    }

    /// Whether lanes that are not handed over in time are taken anyway.
    #[must_use]
    pub fn force(self, force: bool) -> Self {
        Self(self.0.force(force))
    }

    /// Whether operations only read, without the write lock, and return what they would have done.
    #[must_use]
    pub fn dry_run(self, dry_run: bool) -> Self {
        Self(self.0.dry_run(dry_run))
    }

    /// Whether a rewind may make a destination with a ledger apply events again.
    #[must_use]
    pub fn reapply(self, reapply: bool) -> Self {
        Self(self.0.reapply(reapply))
    }

    /// Adds something that was done elsewhere to the audit trail, such as a reload of the configuration.
    pub fn record(&mut self, action: &'static str, detail: &Json) -> Result<(), StoreError> {
        self.0.record(action, detail)
    }

    /// Stops delivery of a destination, topic or key.
    pub fn pause(&mut self, destination: &str, scope: &OperationScope) -> Result<bool, StoreError> {
        self.0.pause(destination, scope)
    }

    /// Ends a pause.
    pub fn resume(&mut self, destination: &str, scope: &OperationScope) -> Result<ResumeReport, StoreError> {
        self.0.resume(destination, scope)
    }

    /// Marks events to be skipped by a destination, and returns those that were not marked yet.
    pub fn skip(&mut self, destination: &str, seqs: &[Seq]) -> Result<Vec<Seq>, StoreError> {
        self.0.skip(destination, seqs)
    }

    /// Marks the pending events in `scope` that are stored now, up to `up_to` if given.
    pub fn skip_all(
        &mut self,
        destination: &str,
        scope: &OperationScope,
        up_to: Option<Seq>,
    ) -> Result<Vec<Seq>, StoreError> {
        self.0.skip_all(destination, scope, up_to)
    }

    /// Accepts that the events missing from the log are lost, so that delivery continues.
    pub fn accept_holes(&mut self, destination: &str) -> Result<Vec<(Seq, Seq)>, StoreError> {
        self.0.accept_holes(destination)
    }

    /// Replays the unresolved dead letters that `filter` selects, at most `filter.limit`, in the order of the log.
    pub fn replay(&mut self, filter: &DeadFilter) -> Result<Vec<ReplayedDeadLetter>, StoreError> {
        self.0.replay(filter)
    }

    /// Marks the selected dead letters as resolved, and keeps them.
    pub fn discard(&mut self, filter: &DeadFilter) -> Result<Vec<DeadSummary>, StoreError> {
        self.0.discard(filter)
    }

    /// Deletes dead letters that are replayed or discarded and older than `older_than_ms`, at most `filter.limit`; returns how
    /// many.
    pub fn purge(&mut self, filter: &DeadFilter, older_than_ms: i64) -> Result<usize, StoreError> {
        self.0.purge(filter, older_than_ms)
    }

    /// Replays one dead letter with another body.
    pub fn replay_edited(&mut self, dead_id: i64, body: &NewBody) -> Result<ReplayedDeadLetter, StoreError> {
        let body =
            operations::NewBody { payload: body.payload.clone().map(from_sqlite), headers: body.headers.clone() };
        self.0.replay_edited(dead_id, &body)
    }

    /// Replays the unresolved dead letters of a key in the order of the log.
    pub fn replay_in_order(&mut self, destination: &str, key: &str) -> Result<InOrderReplayReport, StoreError> {
        self.0.replay_in_order(destination, key)
    }

    /// Moves a destination's cursors back in one transaction, then resolves the dead letters of that range in chunks.
    pub fn rewind(&mut self, destination: &str, to: RewindTo) -> Result<RewindReport, StoreError> {
        self.0.rewind(destination, to)
    }

    /// Accepts that a destination has lost events it had confirmed, so that delivery continues.
    pub fn accept_loss(&mut self, destination: &str) -> Result<Seq, StoreError> {
        self.0.accept_loss(destination)
    }

    /// Makes a destination apply the events that it lacks and no others, from `from` on if given.
    pub fn reapply_lost(
        &mut self,
        destination: &str,
        loss: &DestinationLoss,
        from: Option<RewindTo>,
    ) -> Result<RewindReport, StoreError> {
        self.0.reapply_lost(destination, loss, from)
    }

    /// Assigns a destination's events to lanes in another way.
    pub fn change_lanes(
        &mut self,
        destination: &str,
        assignment: impl Into<LaneAssignment>,
    ) -> Result<LaneChangeReport, StoreError> {
        self.0.change_lanes(destination, assignment)
    }

    /// Starts a new epoch that is delivered from the saved cursors on.
    pub fn adopt(&mut self) -> Result<EpochChangeReport, StoreError> {
        self.0.adopt()
    }

    /// Starts a new epoch, and counts the events up to `to` (or all) as delivered, including blocked ones, for `destination` or
    /// for all destinations.
    pub fn fast_forward(
        &mut self,
        destination: Option<&str>,
        to: Option<Seq>,
    ) -> Result<EpochChangeReport, StoreError> {
        self.0.fast_forward(destination, to)
    }

    /// Removes all state of a destination.
    pub fn forget(&mut self, destination: &str) -> Result<ForgetReport, StoreError> {
        self.0.forget(destination)
    }
}
