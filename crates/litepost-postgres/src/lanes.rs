//! Writes the delivery state: cursors, leases, blocked groups, dead letters and receipts.
//!
//! Only SQL is here; the rules are in `litepost-store`. Invariants: every write holds the state lock; a write that names a lease
//! changes nothing once that lease is lost; frequent writes take one round trip.

mod aside;
mod events;
mod lease;
mod load;
mod prune;
mod receipts;
mod register;
mod routes;
mod settle;
pub(crate) mod tally;

use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use litepost_core::pipeline::Settlement;
use litepost_core::{LaneAssignment, Millis, Seq};
use litepost_store::StoredState;
use litepost_store::jobs::{JobWrite, JobWriteOutcome};
use litepost_store::lanes::{
    AsideCleanupReport, HandoverRequest, Lease, LeaseClaim, LeaseHeartbeat, LeaseResponse, PruneReport,
    RetentionPolicy, SettlementOutcome, StartPosition,
};
use litepost_store::lease::{LaneHolder, WrittenHeartbeats};
use litepost_store::routing;
use litepost_store::{LaneWrite, LoadedLane, Store as _, StoreError};
use tokio_postgres::Row;

pub(crate) use self::aside::restore_pruned_event;
pub(crate) use self::events::{each_envelope, envelope, visit_hashes};
pub(crate) use self::lease::{DATABASE_IS_NOT_A_COPY, StoredLeases, decode_leases, leases_sql, read_handover_requests};
pub(crate) use self::load::{
    count_blocked, load_lane, load_until, read_assignment, read_decisions, read_former_assignments, read_scheduled,
};
pub(crate) use self::settle::{blocked_row_sql, upsert_blocked_group};
use crate::PostgresStore;
use crate::charset::Charset;
use crate::db::{ConnectionPurpose, Db, RowColumns as _};
use crate::idle::{CachedResult, IdleCache};

struct PostgresLaneWriter {
    db: Db,
    /// Names the outbox in errors.
    name: String,
    charset: Charset,
    /// The lane assignments that this process has registered.
    registered_assignments: HashMap<String, LaneAssignment>,
    written_heartbeats: WrittenHeartbeats,
    /// Where the inspection of set-aside events resumes.
    aside_inspected_upto: i64,
    /// When, and with which settings, pruning last reached the events that their deduplication window keeps.
    last_dedup_stop: Option<(Millis, RetentionPolicy)>,
    idle: Arc<IdleCache>,
    /// Leases that were read after this time show this handle's changes. `None` directly after a change.
    leases_fresh_after: Option<Instant>,
    cached_head: CachedResult<i64>,
}

pub(crate) fn open(store: &PostgresStore) -> Result<Box<dyn LaneWrite>, StoreError> {
    let db = store.open_delivery_db(ConnectionPurpose::Delivery)?;
    let charset = db.charset()?;

    Ok(Box::new(PostgresLaneWriter {
        db,
        name: store.id(),
        charset,
        registered_assignments: HashMap::new(),
        written_heartbeats: WrittenHeartbeats::default(),
        aside_inspected_upto: 0,
        last_dedup_stop: None,
        idle: Arc::clone(&store.idle),
        leases_fresh_after: None,
        cached_head: CachedResult::EMPTY,
    }))
}

impl PostgresStore {
    /// Sets how long unrouted events are kept.
    pub fn set_retain_unrouted(&self, retention: routing::UnroutedRetention) -> Result<(), StoreError> {
        let db = self.open_db()?;
        let tx = crate::lock::begin_locked(&db, "setting the retention of unrouted events")?;
        routing::set_retention(&db, retention)?;
        tx.commit()
    }
}

/// A `bigint` column of `table` that holds a lane or a small count.
fn decode_u32(row: &Row, index: usize, table: &'static str, column: &'static str) -> Result<u32, StoreError> {
    u32::try_from(row.column::<i64>(index)?).map_err(|_| StoreError::BadState { table, column })
}

impl LaneWrite for PostgresLaneWriter {
    fn stored(&self) -> &dyn StoredState {
        &self.db
    }

    /// Creates the destination's missing cursors, and remembers `assignment` to check it when a lane is acquired.
    fn register(
        &mut self,
        destination: &str,
        assignment: LaneAssignment,
        start: StartPosition,
    ) -> Result<(), StoreError> {
        litepost_store::lease::check_lanes(&assignment)?;
        self.registered_assignments.insert(destination.to_owned(), assignment.clone());
        // Invalidate the cached leases, which lack the new lanes.
        self.leases_fresh_after = None;
        register::register(&self.db, destination, &assignment, start)
    }

    fn note_ledger(&mut self, destination: &str, has_ledger: bool) -> Result<(), StoreError> {
        register::note_ledger(&self.db, destination, has_ledger)
    }

    fn note_stalled(&mut self, destination: &str, reason: &str) -> Result<(), StoreError> {
        register::note_stalled(&self.db, destination, &self.charset.escape_unsupported(reason))
    }

    fn acquire(
        &mut self,
        destination: &str,
        lane: u32,
        claim: &LeaseClaim,
        observed: Option<&LeaseHeartbeat>,
    ) -> Result<LeaseResponse, StoreError> {
        lease::acquire(self, destination, lane, claim, observed)
    }

    fn holdings(&mut self, destination: &str) -> Result<Vec<LaneHolder>, StoreError> {
        lease::lane_holders(self, destination)
    }

    fn describe_holder(&mut self, lease: &Lease, holder_json: &str) -> Result<(), StoreError> {
        self.leases_fresh_after = None;
        lease::describe_holder(&self.db, lease, holder_json)
    }

    fn ask_for_share(&mut self, destination: &str, lane: u32, claim: &LeaseClaim) -> Result<bool, StoreError> {
        lease::request_handover(self, destination, lane, claim)
    }

    fn lapse(&mut self, request: &HandoverRequest) -> Result<bool, StoreError> {
        lease::delete_handover_request(&self.db, request)
    }

    fn renew_all(&mut self, leases: &[&Lease]) -> Result<Vec<bool>, StoreError> {
        lease::renew_all(self, leases)
    }

    fn release(&mut self, lease: &Lease) -> Result<bool, StoreError> {
        self.leases_fresh_after = None;
        lease::release(&self.db, lease)
    }

    fn load_until(&self, destination: &str, lane: u32, horizon: Option<Millis>) -> Result<LoadedLane, StoreError> {
        let _snapshot = self.db.begin_read_only("loading a lane")?;
        load_until(&self.db, destination, lane, horizon)
    }

    fn claim_scheduled(&mut self, destination: &str, seqs: &[Seq]) -> Result<Option<Vec<Seq>>, StoreError> {
        crate::cancelled::claim(&self.db, destination, seqs)
    }

    fn write_jobs(
        &mut self,
        lease: &Lease,
        writes: &[JobWrite],
        now_wall: Millis,
    ) -> Result<Vec<JobWriteOutcome>, StoreError> {
        litepost_store::jobs::write(&self.db, lease, writes, now_wall)
    }

    fn settle(
        &mut self,
        items: &[(&Lease, &Settlement)],
        now_wall: Millis,
    ) -> Result<Vec<SettlementOutcome>, StoreError> {
        settle::settle(&self.db, &mut self.written_heartbeats, self.charset, items, now_wall)
    }

    /// Stores the lane's state and error; false if the lease is lost.
    fn set_health(
        &mut self,
        lease: &Lease,
        state: &str,
        error: Option<&str>,
        now_wall: Millis,
    ) -> Result<bool, StoreError> {
        lease::set_health(
            &self.db,
            lease,
            state,
            error.map(|error| self.charset.escape_unsupported(error)).as_deref(),
            now_wall,
        )
    }

    fn write_receipts(&mut self, retention_ms: i64, now_wall: Millis, limit: u32) -> Result<usize, StoreError> {
        receipts::write_receipts(&self.db, retention_ms, now_wall, limit)
    }

    fn tend_aside(&mut self, steps: u32, now_wall: Millis) -> Result<AsideCleanupReport, StoreError> {
        aside::clean_up(self, steps, now_wall)
    }

    /// The newest position serves as the version.
    fn data_version(&mut self) -> Result<i64, StoreError> {
        let max_age = Duration::from_secs(60);
        self.cached_head.get_or_read(&self.idle, max_age, || Ok(self.db.newest_position()?.0))
    }

    fn prune_some(&mut self, policy: RetentionPolicy, now_wall: Millis) -> Result<PruneReport, StoreError> {
        prune::prune_some(self, policy, now_wall)
    }
}
