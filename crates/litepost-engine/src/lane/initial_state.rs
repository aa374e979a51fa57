//! Loads the stored state of a lane when its lease is taken.

use std::sync::Arc;

use litepost_core::pipeline::{LaneState, StoredDeadKeys};
use litepost_core::{Millis, Ordering, Pipeline, Seq, StopReason, Unavailable};
use litepost_store::breaker::BreakerState;
use litepost_store::lanes::{FormerAssignment, Lease};
use litepost_store::lineage::OutboxLineage;
use litepost_store::{LaneError, LoadedLane, future_start};

use super::{LaneTask, restored_remedy};
use crate::out_of_order::UnrecordedOutcomes;
use crate::reader::EpochIdentity;
use crate::sink::PassedPositions;
use crate::{OutboxError, clock, slot};

/// The stored state of a lane when its lease was acquired.
pub(crate) struct InitialLaneState {
    /// Every event of the lane up to this position is settled.
    pub(super) settled: Seq,
    pub(super) settled_by_all: Seq,
    pub(super) generation: i64,
    pub(super) state_name: Arc<str>,
    pub(super) restarts: i64,
    pub(super) lineage: Arc<OutboxLineage>,
    pub(super) passed_positions: PassedPositions,
    pub(crate) unrecorded: UnrecordedOutcomes,
    pub(super) former_assignments: Arc<[FormerAssignment]>,
    /// The highest position that the destination has confirmed, if it stores positions itself.
    pub(crate) last_confirmed: Seq,
    /// The newest known position. The log may be longer by now.
    pub(crate) head: Seq,
    /// Scheduled events that are due after this time were not loaded.
    pub(super) schedule_horizon: Millis,
    /// Whether there are scheduled events after `schedule_horizon`.
    pub(super) has_unloaded_scheduled_events: bool,
    /// Whether a `where` has ever left an event out.
    pub(super) has_left_out_events: bool,
    /// See [`Pipeline::watch_dead_keys`], which takes them.
    pub(super) dead_keys: StoredDeadKeys,
    /// Whether the stored state shows no outage.
    pub(super) is_healthy: bool,
    /// See [`litepost_store::LaneWrite::last_operation`].
    pub(super) last_operation: Option<(i64, Millis)>,
    /// See [`Pipeline::start_at`].
    awaited_start: Option<Millis>,
}

impl InitialLaneState {
    /// Tells the destination's connections which events after its last confirmed position the lane has passed without
    /// applying them, such as dead letters and blocked events. The next delivery may move the ledger past them.
    pub(super) fn publish_passed_positions(&self, pipeline: &mut Pipeline) {
        let mut positions = pipeline.passed_after(self.last_confirmed).clone();

        // Up to this position, the current filter may skip events that an earlier one selected.
        let filter_change_seq = self.lineage.filter_changed_at;
        if self.last_confirmed < filter_change_seq {
            positions.insert_range(self.last_confirmed.next(), filter_change_seq);
        }

        *self.passed_positions.lock() = Arc::new(positions);
    }
}

impl LaneTask {
    /// Creates the pipeline of a lease, with the destination's settings.
    pub(super) fn create_pipeline(&self, lane_state: LaneState, initial_state: &mut InitialLaneState) -> Pipeline {
        let mut pipeline = Pipeline::new(self.config.clone(), lane_state, clock::now());
        pipeline.leave_distant(initial_state.schedule_horizon, initial_state.has_unloaded_scheduled_events);
        pipeline.watch_dead_keys(std::mem::take(&mut initial_state.dead_keys), initial_state.head);

        if let Some(start) = initial_state.awaited_start {
            pipeline.start_at(start);

            let wait_ms = start.since(clock::wall());
            if wait_ms > 0 && self.lane.index == 0 && !self.turns.takes_turns() {
                let wait = litepost_store::text::age(wait_ms);
                tracing::info!(destination = %self.destination, "`start` is in {wait}; earlier events are not delivered");
            }
        }
        if self.has_max_pending {
            pipeline.keep_backlogs_in_window();
        }
        if self.settings.is_keyed {
            pipeline.order_only_keyed();
        }
        if let Some(named_tables) = &self.settings.named_tables {
            pipeline.wait_for_named_tables(Arc::clone(named_tables), clock::now());
        }
        pipeline.retry_undecided_cascades(clock::now());
        pipeline
    }

    /// Loads the lane's stored state, and syncs the outbox if necessary. Fails if the log ends before the cursor.
    pub(crate) async fn load_initial_state(
        &self,
        lease: &Lease,
    ) -> Result<(LaneState, EpochIdentity, InitialLaneState), LaneError> {
        let destination = Arc::clone(&self.destination);
        let supports_where = !self.config.statements_only;
        // A backoff or a process that outlives this lease must notice any operator command since the last one.
        let needs_last_operation = self.turns.shares_resources();
        let metadata_query = self.writer.call(move |store| {
            // The destination's records are stored under this name, which a rename keeps.
            let state_name = store.state_name(&destination)?;
            // Even with an empty list, the answer is `None` only if `where` has never left an event out.
            let has_left_out_events = supports_where && store.left_out_among(&state_name, &[])?.is_some();
            let last_operation = if needs_last_operation { store.last_operation(&destination)? } else { None };
            Ok((
                state_name,
                has_left_out_events,
                last_operation,
                store.restarts(&destination)?,
                store.lineage(&destination)?,
            ))
        });
        let (state_name, has_left_out_events, last_operation, restarts, lineage) = metadata_query.await?;

        let schedule_horizon = Pipeline::horizon_at(clock::wall());
        let loaded_lane = self.writer.load_lane(&self.destination, lease.lane, schedule_horizon).await?;
        let settled = loaded_lane.settled();
        let LoadedLane { state: pipeline_state, row: cursor_row, first_blocked } = loaded_lane;
        // The store sets `first_blocked` only if it has omitted events that are due after the horizon.
        let has_unloaded_scheduled_events = first_blocked.is_some();

        // A power failure must not undo the state that this lane acts on, including its token: a destination with a
        // ledger stores the token, and deletes its entries for the events that the outbox reports as settled.
        let must_sync = slot::asks_what_is_settled(&*self.factory);
        let (identity, head) = self.reader.take_up(must_sync).await?;
        if head < pipeline_state.acked {
            let acked = pipeline_state.acked;
            let cause = format!(
                "the log ends at event {head}, but event {acked} was settled: the outbox was restored from an older copy"
            );
            return Err(Unavailable::stopped(StopReason::OutboxBehind, &cause, restored_remedy()).into());
        }

        // This follows the read of `head`, so that it has every replay up to there.
        let destination = Arc::clone(&self.destination);
        let dead_keys = match self.config.ordering {
            Ordering::None => StoredDeadKeys::default(),
            _ => self.writer.call(move |store| store.stored().dead_keys(&destination, settled)).await?,
        };

        // A rewind asks for earlier events.
        let is_at_start = pipeline_state.acked == cursor_row.start_after;
        let awaited_start = if restarts == 0 { self.load_awaited_start(is_at_start).await? } else { None };

        let has_reported_health = cursor_row.state_since.is_some();
        let initial_state = InitialLaneState {
            settled,
            settled_by_all: cursor_row.settled_by_all,
            generation: cursor_row.generation,
            state_name: state_name.into(),
            restarts,
            lineage: Arc::new(OutboxLineage { is_local: self.outbox.is_local(), ..lineage }),
            passed_positions: PassedPositions::default(),
            unrecorded: UnrecordedOutcomes::default(),
            former_assignments: cursor_row.former,
            last_confirmed: cursor_row.reached,
            head,
            schedule_horizon,
            has_unloaded_scheduled_events,
            has_left_out_events,
            dead_keys,
            is_healthy: BreakerState::of(&cursor_row.state) == BreakerState::Closed && has_reported_health,
            last_operation,
            awaited_start,
        };
        Ok((pipeline_state, identity, initial_state))
    }

    /// The configured `start`, if it was in the future at the registration and the lane has not reached it.
    async fn load_awaited_start(&self, is_at_start: bool) -> Result<Option<Millis>, OutboxError> {
        let Some(start) = self.settings.start_time.filter(|start| is_at_start || *start > clock::wall()) else {
            return Ok(None);
        };

        let destination = Arc::clone(&self.destination);
        let stored_start = self.writer.call(move |store| future_start::read(store.stored(), &destination)).await?;
        Ok(stored_start.filter(|stored_start| *stored_start == start))
    }
}
