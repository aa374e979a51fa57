//! Loads the stored state of a lane when its lease is taken.

use std::sync::{Arc, PoisonError};

use litepost_core::pipeline::LaneState;
use litepost_core::{Millis, Pipeline, Seq, StopReason, Unavailable};
use litepost_store::LoadedLane;
use litepost_store::breaker::BreakerState;
use litepost_store::lanes::{FormerAssignment, Lease};
use litepost_store::lineage::OutboxLineage;

use super::{LaneTask, RESTORED_REMEDY};
use crate::out_of_order::UnrecordedOutcomes;
use crate::reader::EpochIdentity;
use crate::sink::PassedPositions;
use crate::{clock, slot};

/// The stored state of a lane when its lease was acquired.
pub(crate) struct InitialLaneState {
    /// Every event of the lane up to this position is settled.
    pub(super) settled: Seq,
    pub(super) settled_by_all: Seq,
    pub(super) generation: i64,
    pub(super) state_name: Arc<str>,
    pub(super) restarts: i64,
    pub(super) lineage: Arc<OutboxLineage>,
    pub(super) passed: PassedPositions,
    pub(crate) unrecorded: UnrecordedOutcomes,
    pub(super) former: Arc<[FormerAssignment]>,
    /// The highest position that the destination has confirmed, if it stores positions itself.
    pub(crate) reached: Seq,
    /// The newest known position. The log may be longer by now.
    pub(crate) head: Seq,
    /// Scheduled events that are due after this time were not loaded.
    pub(super) horizon: Millis,
    /// Whether there are scheduled events after `horizon`.
    pub(super) has_distant: bool,
    /// Whether a `where` has ever left an event out.
    pub(super) has_left_out: bool,
    /// Whether the stored state shows no outage.
    pub(super) is_healthy: bool,
    /// See [`litepost_store::LaneWrite::last_operation`].
    pub(super) operation: Option<(i64, Millis)>,
}

impl InitialLaneState {
    /// Tells the destination's connections which events the next delivery passes.
    pub(super) fn share_passed(&self, pipeline: &mut Pipeline) {
        let mut passed = pipeline.passed_after(self.reached).clone();
        if self.reached < self.lineage.filter_changed_at {
            passed.insert_range(self.reached.next(), self.lineage.filter_changed_at);
        }
        *self.passed.lock().unwrap_or_else(PoisonError::into_inner) = Arc::new(passed);
    }
}

impl LaneTask {
    /// Loads the lane's stored state, and syncs it.
    pub(crate) async fn load(&self, lease: &Lease) -> Result<(LaneState, EpochIdentity, InitialLaneState), String> {
        let destination = Arc::clone(&self.destination);
        let (may_leave_out, shares) = (!self.config.statements_only, self.turns.shares());
        let names = self.writer.call(move |store| {
            let state_name = store.state_name(&destination)?;
            let has_left_out = may_leave_out && store.left_out_among(&state_name, &[])?.is_some();
            let operation = if shares { store.last_operation(&destination)? } else { None };
            Ok((state_name, has_left_out, operation, store.restarts(&destination)?, store.lineage(&destination)?))
        });
        let (state_name, has_left_out, operation, restarts, lineage) = names.await?;
        let horizon = Pipeline::horizon_at(clock::wall());
        let loaded = self.writer.load(&self.destination, lease.lane, horizon).await?;
        let (settled, LoadedLane { state: loaded, row, first_blocked }) = (loaded.settled(), loaded);
        // A power failure must not undo the state that this lane acts on, including its token: a destination with a ledger stores
        // the token, and deletes its entries for the events that the outbox reports as settled.
        let (identity, head) = self.reader.take_up(slot::asks_what_is_settled(&*self.factory)).await?;
        if head < loaded.acked {
            let acked = loaded.acked;
            let cause = format!(
                "the log ends at event {head}, but event {acked} was settled: the outbox was restored from an older copy"
            );
            return Err(Unavailable::stopped(StopReason::OutboxBehind, &cause, RESTORED_REMEDY).message);
        }
        let standing = InitialLaneState {
            settled,
            settled_by_all: row.settled_by_all,
            generation: row.generation,
            state_name: state_name.into(),
            restarts,
            lineage: Arc::new(OutboxLineage { is_local: self.outbox.is_local(), ..lineage }),
            passed: PassedPositions::default(),
            unrecorded: UnrecordedOutcomes::default(),
            former: row.former,
            reached: row.reached,
            head,
            horizon,
            has_distant: first_blocked.is_some(),
            has_left_out,
            is_healthy: BreakerState::of(&row.state) == BreakerState::Closed && row.state_since.is_some(),
            operation,
        };
        Ok((loaded, identity, standing))
    }
}
