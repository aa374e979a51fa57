//! Implements the delivery traits of `litepost-store` for SQLite.

use std::sync::Arc;

use litepost_core::pipeline::{BlockedGroup, ScheduledRows, Settlement};
use litepost_core::{EventRef, LaneAssignment, LogChunk, Millis, Seq};
use litepost_store::jobs::{JobWrite, JobWriteOutcome};
use litepost_store::lanes::{
    AsideCleanupReport, HandoverRequest, Lease, LeaseClaim, LeaseHeartbeat, LeaseResponse, PruneReport,
    RetentionPolicy, SettlementOutcome, StartPosition,
};
use litepost_store::lease::LaneHolder;
use litepost_store::receipts::{PruneBudget, ReceiptWriteReport};
use litepost_store::{LaneWrite, LoadedLane, LogRead, StoreError, StoredState};

use super::LaneStore;
use crate::aside::SqliteState;
use crate::cached::CachedStatements as _;
use crate::error::ErrorContext as _;
use crate::log::LogReader;

impl LogRead for LogReader {
    fn read_stored_after(
        &mut self,
        after: Seq,
        max_events: usize,
        max_bytes: usize,
    ) -> Result<Arc<LogChunk>, StoreError> {
        Self::read_stored_after(self, after, max_events, max_bytes)
    }

    fn fetch(&mut self, seqs: &[Seq]) -> Result<Vec<EventRef>, StoreError> {
        Self::fetch(self, seqs)
    }

    fn cancelled_after(&self, after: Seq, limit: u16) -> Result<Vec<Seq>, StoreError> {
        crate::cancelled::positions_after(self.connection(), after, limit)
    }

    fn scheduled(
        &self,
        destination: &str,
        lane: u32,
        selection: &ScheduledRows,
    ) -> Result<Vec<BlockedGroup>, StoreError> {
        super::blocked::load_scheduled(self.connection(), destination, lane, selection)
    }

    fn count_blocked(&self, destination: &str, lane: u32, due_by: Millis) -> Result<usize, StoreError> {
        super::blocked::count_groups(self.connection(), destination, lane, due_by)
    }

    fn recognise(&mut self) -> Result<(), StoreError> {
        Self::recognise(self)
    }

    fn head(&self) -> Result<Seq, StoreError> {
        Self::head(self)
    }

    fn data_version(&self) -> Result<i64, StoreError> {
        Self::data_version(self)
    }

    fn wishes(&self) -> Result<Vec<HandoverRequest>, StoreError> {
        Self::wishes(self)
    }

    fn make_durable_upto(&mut self, seq: Seq) -> Result<bool, StoreError> {
        Self::make_durable_upto(self, seq)
    }

    fn make_durable(&mut self) -> Result<(), StoreError> {
        Self::make_durable(self)
    }

    fn origin(&self) -> Result<String, StoreError> {
        Self::origin(self)
    }

    fn epoch(&self) -> Result<i64, StoreError> {
        Self::epoch(self)
    }
}

impl LaneWrite for LaneStore {
    fn stored(&self) -> &dyn StoredState {
        &self.connection
    }

    fn register(
        &mut self,
        destination: &str,
        assignment: LaneAssignment,
        start: StartPosition,
    ) -> Result<(), StoreError> {
        Self::register(self, destination, assignment, start)
    }

    fn note_ledger(&mut self, destination: &str, has_ledger: bool) -> Result<(), StoreError> {
        Self::note_ledger(self, destination, has_ledger)
    }

    fn note_stalled(&mut self, destination: &str, reason: &str) -> Result<(), StoreError> {
        Self::note_stalled(self, destination, reason)
    }

    fn acquire(
        &mut self,
        destination: &str,
        lane: u32,
        claim: &LeaseClaim,
        expired_heartbeat: Option<&LeaseHeartbeat>,
    ) -> Result<LeaseResponse, StoreError> {
        Self::acquire(self, destination, lane, claim, expired_heartbeat)
    }

    fn holdings(&mut self, destination: &str) -> Result<Vec<LaneHolder>, StoreError> {
        super::lease::holdings(&self.connection, destination)
    }

    /// Updates the description of a lease's holder, unless the lease has been lost.
    fn describe_holder(&mut self, lease: &Lease, holder_json: &str) -> Result<(), StoreError> {
        let doing = "describing the holder of a lease";
        let sql = "UPDATE main.litepost_cursor SET holder = ?5 \
            WHERE destination = ?1 AND lane = ?2 AND token = ?3 AND owner = ?4";
        let tx = self.write(doing)?;
        tx.run(doing, sql, (&*lease.destination, lease.lane, lease.token, &*lease.owner, holder_json))?;
        tx.commit().doing(doing)
    }

    fn ask_for_share(&mut self, destination: &str, lane: u32, claim: &LeaseClaim) -> Result<bool, StoreError> {
        Self::ask_for_share(self, destination, lane, claim)
    }

    fn test_write_lock(&mut self) -> Result<(), StoreError> {
        self.write("testing the write lock").map(drop)
    }

    fn lapse(&mut self, request: &HandoverRequest) -> Result<bool, StoreError> {
        Self::lapse(self, request)
    }

    fn renew_all(&mut self, leases: &[&Lease]) -> Result<Vec<bool>, StoreError> {
        Self::renew_all(self, leases)
    }

    fn release(&mut self, lease: &Lease) -> Result<bool, StoreError> {
        Self::release(self, lease)
    }

    fn load_until(&self, destination: &str, lane: u32, horizon: Option<Millis>) -> Result<LoadedLane, StoreError> {
        let snapshot = self.connection.unchecked_transaction().doing("loading a lane")?;
        super::register::load_until(&snapshot, destination, lane, horizon)
    }

    /// The id and time of the newest audit entry that concerns the destination, apart from reloads.
    fn last_operation(&self, destination: &str) -> Result<Option<(i64, Millis)>, StoreError> {
        let sql = "SELECT audit_id, at FROM main.litepost_audit WHERE coalesce(destination, ?1) = ?1 AND action <> 'reload' \
            ORDER BY audit_id DESC LIMIT 1";
        self.connection.row("reading the audit log", sql, [destination], |row| Ok((row.get(0)?, Millis(row.get(1)?))))
    }

    fn claim_scheduled(&mut self, destination: &str, seqs: &[Seq]) -> Result<Option<Vec<Seq>>, StoreError> {
        crate::cancelled::claim_scheduled(&self.connection, destination, seqs).map(Some)
    }

    fn write_jobs(
        &mut self,
        lease: &Lease,
        writes: &[JobWrite],
        now_wall: Millis,
    ) -> Result<Vec<JobWriteOutcome>, StoreError> {
        self.retry_if_disk_full(|store| {
            let tx = store.write(crate::jobs::DOING)?;
            if !crate::jobs::has_table(&tx)? {
                return Err(StoreError::NotMigrated);
            }

            let outcomes = litepost_store::jobs::write(&SqliteState(&*tx), lease, writes, now_wall)?;
            tx.commit().doing(crate::jobs::DOING).map(|()| outcomes)
        })
    }

    fn settle(
        &mut self,
        settlements: &[(&Lease, &Settlement)],
        now_wall: Millis,
    ) -> Result<Vec<SettlementOutcome>, StoreError> {
        Self::settle(self, settlements, now_wall)
    }

    fn set_health(
        &mut self,
        lease: &Lease,
        state: &str,
        error: Option<&str>,
        now_wall: Millis,
    ) -> Result<bool, StoreError> {
        Self::set_health(self, lease, state, error, now_wall)
    }

    fn write_receipts(&mut self, keep_ms: i64, now_wall: Millis, limit: u32) -> Result<usize, StoreError> {
        Self::write_receipts(self, keep_ms, now_wall, limit)
    }

    fn write_receipts_ahead(
        &mut self,
        keep_ms: i64,
        now_wall: Millis,
        limit: u32,
        budget: PruneBudget,
    ) -> Result<ReceiptWriteReport, StoreError> {
        self.write_receipts_and_prune(keep_ms, now_wall, limit, Some(budget))
    }

    fn tend_aside(&mut self, max_steps: u32, now_wall: Millis) -> Result<AsideCleanupReport, StoreError> {
        Self::tend_aside(self, max_steps, now_wall)
    }

    fn data_version(&mut self) -> Result<i64, StoreError> {
        let (pruning_connection, _schema_version) = self.sweeper()?;
        pruning_connection.pragma_query_value(None, "data_version", |row| row.get(0)).doing("checking for commits")
    }

    fn prune_some(&mut self, retention: RetentionPolicy, now_wall: Millis) -> Result<PruneReport, StoreError> {
        Self::prune_some(self, retention, now_wall)
    }
}
