//! What a relay needs of a store.
//!
//! Invariants: positions in the log are consecutive and in commit order; a write that names a lease changes nothing once a newer
//! fencing token was granted.

use std::sync::Arc;

use litepost_core::pipeline::{BlockedGroup, LaneState, OvertakingEvent, ScheduledRows, Settlement};
use litepost_core::{AppliedEvents, EventRef, LaneAssignment, LogChunk, Millis, Seq};

use crate::horizon::LaneHorizon;
use crate::jobs::{JobWrite, JobWriteOutcome};
use crate::lanes::{
    AsideCleanupReport, CursorRow, HandoverRequest, Lease, LeaseClaim, LeaseHeartbeat, LeaseResponse, PruneReport,
    RetentionPolicy, SettlementOutcome, StartPosition,
};
use crate::lease::LaneHolder;
use crate::lineage::OutboxLineage;
use crate::loss::LossReport;
use crate::receipts::{PruneBudget, ReceiptWriteReport};
use crate::routing::{
    ConfiguredDestination, FilterChangeOutcome, LanePosition, ReceiverDifferences, RemovedSinkReport,
};
use crate::{StoreError, StoredState, left_out, lineage, loss, out_of_order, retention, routing};

/// See [`LogRead::fetch`]. The pipeline asks again for the rest.
pub const FETCH_BYTES_MAX: usize = 8 << 20;

/// The result of [`LaneWrite::load_until`].
#[derive(Debug)]
pub struct LoadedLane {
    /// The pipeline's initial state.
    pub state: LaneState,
    /// The lane's cursor.
    pub row: CursorRow,
    /// If scheduled events were left out, the first position of all the lane's blocked groups.
    pub first_blocked: Option<Seq>,
}

impl LoadedLane {
    /// The position up to which the lane has settled every event.
    #[must_use]
    pub fn settled(&self) -> Seq {
        let first_blocked_seqs = self.state.blocked.values().map(|group| group.first).chain(self.first_blocked);
        first_blocked_seqs.map(Seq::prev).fold(self.state.acked, Seq::min)
    }
}

/// Reads the log.
pub trait LogRead: Send {
    /// Reads the events after `after` as they are stored, including those that were set aside. Returns at least one if there is any.
    fn read_stored_after(
        &mut self,
        after: Seq,
        max_events: usize,
        max_bytes: usize,
    ) -> Result<Arc<LogChunk>, StoreError>;

    /// Reads single events in ascending order, leaving out those that are gone. Ends with the one that brings their size to
    /// [`FETCH_BYTES_MAX`].
    fn fetch(&mut self, seqs: &[Seq]) -> Result<Vec<EventRef>, StoreError>;

    /// The first `limit` positions after `after` of stored events that are cancelled, in order.
    fn cancelled_after(&self, after: Seq, limit: u16) -> Result<Vec<Seq>, StoreError>;

    /// Some rows of a lane's scheduled events, in any order.
    fn scheduled(
        &self,
        destination: &str,
        lane: u32,
        selection: &ScheduledRows,
    ) -> Result<Vec<BlockedGroup>, StoreError>;

    /// The number of a lane's blocked groups, except for holds without events, and scheduled events that are due after `due_by`.
    fn count_blocked(&self, destination: &str, lane: u32, due_by: Millis) -> Result<usize, StoreError>;

    /// Fails with [`StoreError::Restored`] if an event that was read has changed since.
    fn recognise(&mut self) -> Result<(), StoreError>;

    /// The newest position; [`Seq::ZERO`] if the log was never written to.
    fn head(&self) -> Result<Seq, StoreError>;

    /// A number that changes when another connection commits.
    fn data_version(&self) -> Result<i64, StoreError>;

    /// The open requests for lanes.
    fn wishes(&self) -> Result<Vec<HandoverRequest>, StoreError>;

    /// Makes the events up to `seq` survive a power failure. True if that took a sync.
    fn make_durable_upto(&mut self, seq: Seq) -> Result<bool, StoreError>;

    /// Makes everything that is committed survive a power failure.
    fn make_durable(&mut self) -> Result<(), StoreError>;

    /// The random id of the outbox.
    fn origin(&self) -> Result<String, StoreError>;

    /// The epoch of the outbox, which grows when a copy is adopted.
    fn epoch(&self) -> Result<i64, StoreError>;
}

/// Writes the delivery state. Each call is atomic, except [`LaneWrite::set_routing`], [`LaneWrite::tend_aside`] and those that
/// write receipts, which take several atomic steps.
pub trait LaneWrite: Send {
    /// The same connection, for the rules that all stores share.
    fn stored(&self) -> &dyn StoredState;

    /// Creates the lanes of a new destination. Fails if it exists with another lane assignment.
    fn register(
        &mut self,
        destination: &str,
        assignment: LaneAssignment,
        start: StartPosition,
    ) -> Result<(), StoreError>;

    /// Every lane, sorted by destination and lane.
    fn lane_positions(&self) -> Result<Vec<LanePosition>, StoreError> {
        self.stored().lane_positions()
    }

    /// Stores the configured profiles of the registered destinations, and returns the other differences between the
    /// configuration and the outbox. Takes the write lock only if a profile has changed.
    fn compare(&mut self, configured: &[ConfiguredDestination]) -> Result<ReceiverDifferences, StoreError> {
        routing::compare(self.stored(), configured)
    }

    /// Records whether the destination keeps a ledger.
    fn note_ledger(&mut self, destination: &str, has_ledger: bool) -> Result<(), StoreError>;

    /// Records why the destination cannot be delivered to.
    fn note_stalled(&mut self, destination: &str, reason: &str) -> Result<(), StoreError>;

    /// Takes a lane that is free, or whose heartbeat still equals `observed`.
    fn acquire(
        &mut self,
        destination: &str,
        lane: u32,
        claim: &LeaseClaim,
        observed: Option<&LeaseHeartbeat>,
    ) -> Result<LeaseResponse, StoreError>;

    /// The holder of each lane of the destination. The answer may be slightly out of date.
    fn holdings(&mut self, destination: &str) -> Result<Vec<LaneHolder>, StoreError>;

    /// Replaces the description of a lease's holder, unless the lease is lost.
    fn describe_holder(&mut self, lease: &Lease, holder_json: &str) -> Result<(), StoreError>;

    /// Requests a lane from its holder, if [`crate::lease::may_request`] allows that. True if the request was made.
    fn ask_for_share(&mut self, destination: &str, lane: u32, claim: &LeaseClaim) -> Result<bool, StoreError>;

    /// Takes and releases the write lock, if applications share it.
    fn test_write_lock(&mut self) -> Result<(), StoreError> {
        Ok(())
    }

    /// Removes an abandoned request. True if it was still there.
    fn lapse(&mut self, request: &HandoverRequest) -> Result<bool, StoreError>;

    /// Renews leases; false for each one that is lost.
    fn renew_all(&mut self, leases: &[&Lease]) -> Result<Vec<bool>, StoreError>;

    /// Gives a lane back. False if the lease was lost.
    fn release(&mut self, lease: &Lease) -> Result<bool, StoreError>;

    /// The saved state of a lane, including all its scheduled events, and its cursor row.
    fn load(&self, destination: &str, lane: u32) -> Result<(LaneState, CursorRow), StoreError> {
        self.load_until(destination, lane, None).map(|LoadedLane { state, row, .. }| (state, row))
    }

    /// As [`LaneWrite::load`], without the scheduled events that are due after `horizon`. Their number does not slow it down.
    fn load_until(&self, destination: &str, lane: u32, horizon: Option<Millis>) -> Result<LoadedLane, StoreError>;

    /// The destination's name before any rename, under which it keeps its own state.
    fn state_name(&self, destination: &str) -> Result<String, StoreError> {
        lineage::state_name(self.stored(), destination)
    }

    /// How often the destination was rewound or forgotten. See [`crate::routing::restarts`].
    fn restarts(&self, destination: &str) -> Result<i64, StoreError> {
        routing::restarts(self.stored(), destination)
    }

    /// The id and time of the newest audit entry of an operation on the destination. Only an outbox that takes turns needs it.
    fn last_operation(&self, _destination: &str) -> Result<Option<(i64, Millis)>, StoreError> {
        Ok(None)
    }

    /// Records that a destination's records contradict the outbox in `epoch`. See [`crate::lineage::record_dispute`].
    fn record_dispute(&mut self, epoch: i64) -> Result<(), StoreError> {
        lineage::record_dispute(self.stored(), epoch)
    }

    /// The outbox's history, as far as it concerns the destination. See [`OutboxLineage::read`].
    fn lineage(&self, destination: &str) -> Result<OutboxLineage, StoreError> {
        OutboxLineage::read(self.stored(), destination)
    }

    /// Puts the lane's filter in `configured` into effect, or returns why that must wait. The lane must not deliver
    /// before the result is [`FilterChangeOutcome::Applied`]. `ledger_is_read` is true if
    /// [`FilterChangeOutcome::NeedsLedger`] was answered under this lease. The lane of a destination that is not
    /// configured keeps its filter.
    fn set_routing(
        &mut self,
        lease: &Lease,
        configured: &[ConfiguredDestination],
        ledger_is_read: bool,
        now_wall: Millis,
    ) -> Result<FilterChangeOutcome, StoreError> {
        routing::set_routing(self.stored(), lease, configured, ledger_is_read, now_wall)
    }

    /// Settles the events that the destination's ledger has and the lane's cursor lacks.
    fn record_applied(&mut self, lease: &Lease, applied_events: &AppliedEvents) -> Result<(), StoreError> {
        let Some(settlement) = routing::unsaved(self.stored(), lease, applied_events)? else { return Ok(()) };
        self.settle(&[(lease, &settlement)], crate::clock::wall()).map(drop)
    }

    /// Must precede the delivery of these scheduled events. Makes later cancellations of them fail, unless `destination` skips
    /// them, and returns those that are cancelled. `None` while a transaction that may have cancelled one is open.
    fn claim_scheduled(&mut self, destination: &str, seqs: &[Seq]) -> Result<Option<Vec<Seq>>, StoreError>;

    /// Records steps of the lane's tracked jobs. Fails with [`StoreError::NotMigrated`] if the outbox has no table for them.
    fn write_jobs(
        &mut self,
        lease: &Lease,
        writes: &[JobWrite],
        now_wall: Millis,
    ) -> Result<Vec<JobWriteOutcome>, StoreError>;

    /// Saves the progress of several lanes in one transaction.
    fn settle(
        &mut self,
        settlements: &[(&Lease, &Settlement)],
        now_wall: Millis,
    ) -> Result<Vec<SettlementOutcome>, StoreError>;

    /// Records the state of the lane's circuit breaker. False if the lease is lost.
    fn set_health(
        &mut self,
        lease: &Lease,
        state: &str,
        error: Option<&str>,
        now_wall: Millis,
    ) -> Result<bool, StoreError>;

    /// Records the result of a lane's check for lost data. `generation` is that of its lane assignment.
    fn report_loss(&mut self, lease: &Lease, generation: i64, report: LossReport) -> Result<(), StoreError> {
        loss::report(self.stored(), lease, generation, report)
    }

    /// Reads which events the destination has applied out of log order.
    fn out_of_order(&mut self, destination: &str) -> Result<out_of_order::OutOfOrderRecord, StoreError> {
        out_of_order::OutOfOrderRecord::read(self.stored(), destination)
    }

    /// Records transactions that the destination has applied out of log order, unless the lease is lost. Those of one
    /// lane must be in ascending order.
    fn record_out_of_order(
        &mut self,
        lease: &Lease,
        transactions: &[out_of_order::AppliedTransaction],
    ) -> Result<(), StoreError> {
        out_of_order::record(self.stored(), lease, transactions)
    }

    /// Records which events the destination's `where` has left out. See [`crate::left_out::record`].
    fn record_left_out(&mut self, lease: &Lease, verdicts: &[left_out::WhereVerdict]) -> Result<(), StoreError> {
        left_out::record(self.stored(), lease, verdicts)
    }

    /// Records events that were delivered after a dead letter of their key.
    fn record_overtaking(&mut self, destination: &str, events: &[OvertakingEvent]) -> Result<(), StoreError> {
        crate::overtaken::record(self.stored(), destination, events)
    }

    /// Those of `events` that the destination's `where` has left out. See [`crate::left_out::among`].
    fn left_out_among(&self, state_name: &str, events: &[Seq]) -> Result<Option<Vec<Seq>>, StoreError> {
        left_out::among(self.stored(), state_name, events)
    }

    /// Reads how far the destination's ledger may forget the lane's events. See [`LaneHorizon::read`].
    fn horizon(&self, destination: &str, lane: u32) -> Result<Option<LaneHorizon>, StoreError> {
        LaneHorizon::read(self.stored(), destination, lane)
    }

    /// Stores how far the destination's ledger may forget the lane's events. See [`LaneHorizon::save`].
    fn save_horizon(&mut self, destination: &str, lane: u32, horizon: &LaneHorizon) -> Result<(), StoreError> {
        horizon.save(self.stored(), destination, lane)
    }

    /// Adds up to `limit` settled events to each lane's receipts. Returns how many lanes have more.
    fn write_receipts(&mut self, retention_ms: i64, now_wall: Millis, limit: u32) -> Result<usize, StoreError>;

    /// As [`LaneWrite::write_receipts`]. While it hashes a backlog, a store may prune the events of earlier receipts.
    fn write_receipts_ahead(
        &mut self,
        retention_ms: i64,
        now_wall: Millis,
        limit: u32,
        _budget: PruneBudget,
    ) -> Result<ReceiptWriteReport, StoreError> {
        let unfinished_lanes = self.write_receipts(retention_ms, now_wall, limit)?;
        Ok(ReceiptWriteReport { more: unfinished_lanes, pruned: None })
    }

    /// Advances the lanes of the destinations that are no longer configured. See [`crate::routing::pass_removed`].
    fn pass_removed(&mut self, configured_names: &[String]) -> Result<RemovedSinkReport, StoreError> {
        routing::pass_removed(self.stored(), configured_names)
    }

    /// Takes up to `steps` steps of classifying, expiring and deleting events that are set aside.
    fn tend_aside(&mut self, steps: u32, now_wall: Millis) -> Result<AsideCleanupReport, StoreError>;

    /// A number that changes when another program commits, and not by receipts or pruning.
    fn data_version(&mut self) -> Result<i64, StoreError>;

    /// Records when events were settled, and returns the last position that is old enough to prune.
    /// See [`crate::retention::track`]. [`LaneWrite::prune_some`] does this too.
    fn track_retention(&mut self, policy: RetentionPolicy, now_wall: Millis) -> Result<Seq, StoreError> {
        retention::track(self.stored(), policy.retain_ms, now_wall)
    }

    /// Deletes some of the oldest events that nothing needs, without delaying producers for long.
    fn prune_some(&mut self, policy: RetentionPolicy, now_wall: Millis) -> Result<PruneReport, StoreError>;
}
