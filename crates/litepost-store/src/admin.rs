//! What the operator rules need of a store. The rules themselves are in [`crate::operations`].
//!
//! Invariant: an [`AdminTx`] excludes settlement, lease grants, registration, pruning and other admin transactions until it ends.

mod read;

use std::fmt::Debug;
use std::ops::RangeInclusive;

use litepost_core::{LaneAssignment, Millis, Seq};
use serde_json::Value as Json;

pub use self::read::{BlockedGroupInLane, KeyFilter, KeyTotals, SelectorField, StateRead};
use crate::dead::DeadFilter;
use crate::lanes::FormerAssignment;
use crate::ledger::EpochCarryover;
use crate::operations::{AuditAttribution, NewBody, PauseRecord};
use crate::routing::SettledByLanes;
use crate::routing::undelivered::{self, UndeliveredReason};
use crate::snapshot::{Cursor, Snapshot};
use crate::{Cancellation, StoreError};

/// Names the writes of a rename in errors.
pub const RENAMING: &str = "renaming a destination";

/// The ids and positions of selected dead letters.
pub type SelectedDeadLetters = Box<dyn Iterator<Item = Result<(i64, Seq), StoreError>>>;

/// The order in which a commit takes effect. Either way it survives a power failure once [`AdminTx::commit`] has returned.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CommitOrder {
    /// It is synced before other connections see it.
    DurableFirst,
    /// The store may release its locks before it syncs, so that producers do not wait for the disk.
    VisibleFirst,
}

/// An event that a relay writes itself.
#[derive(Clone, Copy, Debug)]
#[expect(missing_docs, reason = "the fields are columns of the log")]
pub struct RelayEvent<'a> {
    pub id: &'a str,
    pub topic: &'a str,
    pub key: &'a str,
    pub kind: &'a str,
    pub payload: &'a str,
    pub headers: &'a str,
}

/// An operator's connection. It has one snapshot or transaction at a time.
pub trait AdminConnection: Debug + Send {
    /// Begins a read transaction, which blocks no writer.
    fn snapshot(&self) -> Result<Box<dyn Snapshot + '_>, StoreError>;

    /// Begins a write transaction, which is rolled back when dropped. `doing` names it in errors.
    fn begin(&self, doing: &'static str, commit: CommitOrder) -> Result<Box<dyn AdminTx + '_>, StoreError>;

    /// Lists the dead letters that `filter` selects now, and counts them. Takes linear time, constant memory and no lock.
    fn select_dead(&self, filter: &DeadFilter) -> Result<(SelectedDeadLetters, i64), StoreError>;

    /// See [`crate::lineage::disputed_epoch`].
    fn disputed_epoch(&self) -> Result<i64, StoreError>;

    /// 32 hexadecimal digits that no other call returns. The last eight are random.
    fn random_id(&self) -> String;
}

/// A write transaction. Its reads see its writes.
pub trait AdminTx: Snapshot + LeaseAdmin + CursorAdmin + DeadAdmin + DecisionAdmin + IdentityAdmin {
    /// Adds an entry to the audit trail.
    fn audit(
        &self,
        attribution: &AuditAttribution,
        action: &str,
        destination: Option<&str>,
        detail: &Json,
    ) -> Result<(), StoreError>;

    /// Commits.
    fn commit(self: Box<Self>) -> Result<(), StoreError>;
}

/// Takes lanes from relays. A `destination` of `None` means all.
pub trait LeaseAdmin {
    /// Requests each lane that is not requested yet, see [`crate::lanes::HandoverRequest`].
    fn request_lanes(
        &self,
        destination: Option<&str>,
        nonce: &str,
        holder: &str,
        timeout_ms: i64,
    ) -> Result<(), StoreError>;

    /// Deletes the requests with this nonce.
    fn withdraw_requests(&self, destination: Option<&str>, nonce: &str) -> Result<(), StoreError>;

    /// Ends the leases, and raises each lane's token and heartbeat by one.
    fn fence(&self, destination: Option<&str>) -> Result<(), StoreError>;
}

/// Changes cursors, blocked keys and what depends on them.
pub trait CursorAdmin: StateRead {
    /// Updates a lane, except for its lease, `lanes`, `ledger` and `state_since`. Fails if it does not exist.
    fn save_cursor(&self, cursor: &Cursor) -> Result<(), StoreError>;

    /// Replaces the destination's lanes, which start free and healthy, and get the filter of the old ones.
    fn replace_lanes(
        &self,
        destination: &str,
        assignment: &LaneAssignment,
        cursors: &[Cursor],
        settled: &SettledByLanes,
    ) -> Result<(), StoreError>;

    /// Inserts or replaces a blocked key.
    fn save_key(&self, destination: &str, key: &BlockedGroupInLane) -> Result<(), StoreError>;

    /// Deletes blocked keys.
    fn delete_keys(&self, filter: &KeyFilter<'_>) -> Result<(), StoreError>;

    /// Sets keys to `releasing`, due `now`, and removes the error code `paused`.
    fn release_keys(&self, filter: &KeyFilter<'_>, now: Millis) -> Result<(), StoreError>;

    /// Makes keys due `now` at the latest.
    fn expedite_keys(&self, filter: &KeyFilter<'_>, now: Millis) -> Result<(), StoreError>;

    /// Inserts a former lane assignment that ends now, or updates its `counts` and `reached`.
    fn save_split(&self, destination: &str, former: &FormerAssignment) -> Result<(), StoreError>;

    /// Keeps a later destination with this name from taking over the routes, or the former lane assignments as a rewind.
    fn disown(&self, destination: &str) -> Result<(), StoreError>;

    /// Deletes the former lane assignments that ended before `before`, when the log had no event after `settled`.
    fn delete_splits(&self, destination: &str, before: Millis, settled: Seq) -> Result<(), StoreError>;

    /// Adds to the number of events of `topic` that the destination reads again.
    fn add_rewound(&self, destination: &str, topic: &[u8], events: i64) -> Result<(), StoreError>;

    /// Makes the per-topic counters agree with the cursors, and allows every event counted so far to be read again.
    fn rebase_tallies(&self, destination: &str) -> Result<(), StoreError>;

    /// Records why these settled events do not count as delivered. See [`crate::routing::undelivered::record`].
    fn record_undelivered(
        &self,
        destination: &str,
        reason: UndeliveredReason,
        events: RangeInclusive<Seq>,
    ) -> Result<(), StoreError> {
        undelivered::record(self.stored(), &self.state_name(destination)?, reason, events)
    }

    /// Replaces the record of the positions that the destination confirmed in an earlier epoch; `None` deletes it.
    /// See [`EpochCarryover::save`].
    fn save_carried_over(&self, destination: &str, record: Option<&EpochCarryover>) -> Result<(), StoreError> {
        EpochCarryover::save(self.stored(), &self.state_name(destination)?, record)
    }

    /// Ends the destination's stop for lost data. See [`crate::loss::clear`].
    fn clear_loss(&self, destination: &str) -> Result<(), StoreError> {
        crate::loss::clear(self.stored(), &self.state_name(destination)?)
    }

    /// Deletes the records of undelivered events from `first` on, because those events will be read again.
    /// See [`crate::routing::undelivered::clear`].
    fn clear_undelivered(&self, destination: &str, first: Seq) -> Result<(), StoreError> {
        undelivered::clear(self.stored(), &self.state_name(destination)?, first)
    }
}

/// Changes dead letters, and appends to the log.
pub trait DeadAdmin {
    /// Keeps others from appending to the log until this transaction ends. Later reads see all that they have appended.
    fn lock_log(&self) -> Result<(), StoreError>;

    /// Appends the dead letter's event to the log, for its destination only, and marks it as replayed. Returns the new
    /// position; `None` if a limit on pending events refuses it.
    fn append_replay(&self, dead_id: i64, body: &NewBody, now: Millis) -> Result<Option<Seq>, StoreError>;

    /// Appends a stored event to the log again, for one destination only and without its `dedup_key` and `deliver_after`.
    /// Returns as [`DeadAdmin::append_replay`] does.
    fn append_copy(&self, destination: &str, seq: Seq) -> Result<Option<Seq>, StoreError>;

    /// Appends a new event to the log. Returns as [`DeadAdmin::append_replay`] does.
    fn append_event(&self, event: RelayEvent<'_>, now: Millis) -> Result<Option<Seq>, StoreError>;

    /// Marks the dead letter as replayed at its own position, and lowers its topic's counts of dead and purged letters. Its
    /// event is set aside again if it was pruned and the store can do that.
    fn reinstate(&self, dead_id: i64, now: Millis) -> Result<(), StoreError>;

    /// Marks the destination's dead letters from `first` on as replayed at their own positions and not discarded, unless they
    /// are replayed already. Stops after about `limit` of them, and returns where to continue.
    fn resolve_from(&self, destination: &str, first: Seq, limit: u16, now: Millis) -> Result<Option<Seq>, StoreError>;

    /// Marks a dead letter as discarded.
    fn discard(&self, dead_id: i64, now: Millis) -> Result<(), StoreError>;

    /// Deletes a dead letter and counts it as purged, for its topic and in the destination's lowest lane.
    fn purge(&self, destination: &str, dead_id: i64) -> Result<(), StoreError>;
}

/// Records what a relay loads as [`litepost_core::pipeline::OperatorDecisions`].
pub trait DecisionAdmin {
    /// Inserts or replaces a pause.
    fn save_pause(&self, pause: &PauseRecord) -> Result<(), StoreError>;

    /// Deletes a pause.
    fn delete_pause(&self, destination: &str, kind: &str, name: &str) -> Result<(), StoreError>;

    /// Marks an event to be skipped. False if it was marked already.
    fn mark_skipped(&self, destination: &str, seq: Seq) -> Result<bool, StoreError>;

    /// Marks an event as replaced by a replay or a copy, if it is still stored.
    fn mark_replaced(&self, destination: &str, seq: Seq) -> Result<(), StoreError>;

    /// Deletes up to `limit` marks of both kinds, and returns their number.
    fn delete_marks(&self, destination: &str, limit: u32) -> Result<usize, StoreError>;

    /// Cancels scheduled events as a producer does. False if there was none to cancel.
    fn cancel(&self, cancellation: &Cancellation) -> Result<bool, StoreError>;

    /// Cancels a tracked job as a producer does, or with `stop` asks a running one to stop. False if it has done neither.
    /// Needs the table of tracked jobs.
    fn cancel_job(&self, id: &str, stop: bool) -> Result<bool, StoreError>;

    /// Accepts a gap in the log, or extends the accepted gap that starts at `first`.
    fn accept_gap(&self, first: Seq, last: Seq, attribution: &AuditAttribution, now: Millis) -> Result<(), StoreError>;
}

/// Changes the names of destinations and the identity of the outbox.
pub trait IdentityAdmin {
    /// Moves all state of `from` to `to`, including pending replays, with tokens above those of both. Of the state of `to`, only
    /// pauses and imported receipts stay. Returns the number of rows moved.
    fn move_destination(&self, from: &str, to: &str) -> Result<usize, StoreError>;

    /// Deletes the destination's cursors, blocked keys, counters, receipts, pauses and lane requests.
    fn delete_destination(&self, destination: &str) -> Result<(), StoreError>;

    /// Starts a new epoch, not marked as a copy. Deletes the receipts that end after `head`, and the former lane
    /// assignments that cannot have applied a pending event.
    fn begin_epoch(&self, epoch: i64, head: Seq) -> Result<(), StoreError>;
}
