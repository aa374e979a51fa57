//! What the lanes of a file that takes turns are doing, and the outages, counts and lane assignments that they remember between turns.
//!
//! Invariant: this state only delays attempts. It is never stored, and an operator's command or a changed setting ends a pause.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use litepost_core::pipeline::PipelineBackoff;
use litepost_core::{LaneAssignment, Millis, Seq};
use litepost_store::lanes::DestinationFilter;
use litepost_store::{LaneWrite, StoreError};
use parking_lot::Mutex;
use tokio::sync::Notify;

use crate::assignment::AssignmentTracker;
use crate::call_gate::CallGate;
use crate::clock;
use crate::destination::{DestinationConfig, configured_assignment_of};
use crate::lane::LoggedOutage;

/// How long an attempt is postponed in a turn that may not retry.
const RETRY_POSTPONEMENT_MS: i64 = 3_000;

/// A destination and one of its lanes.
pub type LaneId = (Arc<str>, u32);

/// The activity of a lane that holds its lease.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum LaneActivity {
    Busy,
    /// It has saved everything that it has read.
    Idle,
    /// Its first attempt of the turn has not ended.
    Trying,
    /// It sends nothing until its breaker's pause is over, or another event arrives.
    Waiting,
}

/// A lane's outage at the end of its last turn.
pub(crate) struct RememberedOutage {
    pub(crate) settings: DestinationConfig,
    /// See [`LaneWrite::last_operation`].
    pub(crate) last_operation: Option<(i64, Millis)>,
    /// `None` once the pause was ended.
    pub(crate) backoff: Option<PipelineBackoff>,
    pub(crate) logged_outage: Option<LoggedOutage>,
    pub(crate) times: OutageTimes,
    /// The newest event that the lane knew of.
    pub(crate) head: Seq,
    /// When a newer event was noticed that may be sent during the pause.
    pub(crate) woken_at: Option<Millis>,
}

/// Times on the monotonic clock.
#[derive(Clone, Copy)]
pub(crate) struct OutageTimes {
    pub(crate) began_at: Millis,
    /// The end of the breaker's pause.
    pub(crate) paused_until: Millis,
    /// When the file is opened for the next attempt.
    pub(crate) next_turn: Millis,
}

impl RememberedOutage {
    /// When the file must be opened for the next attempt: at its planned turn, or earlier if the lane was woken.
    fn due_at(&self) -> Millis {
        self.woken_at.map_or(self.times.next_turn, |woken_at| woken_at.min(self.times.next_turn))
    }

    /// Discards the backoff, if there is one, so that the next attempt is due now.
    fn end_backoff(&mut self) {
        if self.backoff.take().is_some() {
            self.woken_at = Some(clock::mono());
        }
    }
}

/// Shared by the lanes of one file and the task that opens and closes it. Cheap to clone.
#[derive(Clone, Default)]
pub struct LaneMemory(Arc<SharedLaneMemory>);

#[derive(Default)]
struct SharedLaneMemory {
    takes_turns: Arc<AtomicBool>,
    state: Mutex<LaneMemoryState>,
    idle_or_waiting: Notify,
    gate: CallGate,
}

#[derive(Default)]
struct LaneMemoryState {
    outages: Vec<(LaneId, RememberedOutage)>,
    activities: Vec<(LaneId, LaneActivity)>,
    may_retry: bool,
    left_out_counts: HashMap<LaneId, usize>,
    assignments: HashMap<Arc<str>, AssignmentTracker>,
}

impl LaneMemory {
    /// Creates an empty memory. It keeps outages only while `takes_turns` is set, that is, while the file is opened and
    /// closed in turn with others.
    #[must_use]
    pub fn new(takes_turns: Arc<AtomicBool>) -> Self {
        Self(Arc::new(SharedLaneMemory { takes_turns, ..SharedLaneMemory::default() }))
    }

    /// The gate that keeps lanes from starting calls while the file is about to be closed.
    #[must_use]
    pub fn gate(&self) -> &CallGate {
        &self.0.gate
    }

    /// How many events a lane's `where` has left out in this run.
    #[must_use]
    pub fn left_out(&self, destination: &str, lane: u32) -> usize {
        self.0.state.lock().left_out_counts.get(&(destination.into(), lane)).copied().unwrap_or(0)
    }

    /// Adds to the number of events that the lane's `where` filter has left out.
    pub(crate) fn count_left_out(&self, lane: &LaneId, event_count: usize) {
        *self.0.state.lock().left_out_counts.entry(lane.clone()).or_default() += event_count;
    }

    /// Runs `access` on the tracker of the destination's lane assignment. The tracker is reset if the configured
    /// assignment has changed.
    pub(crate) fn with_assignment<T>(
        &self,
        destination: &DestinationConfig,
        access: impl FnOnce(&mut AssignmentTracker) -> T,
    ) -> T {
        let mut state = self.0.state.lock();
        let new_tracker = || AssignmentTracker::new(destination);
        let tracker = state.assignments.entry(Arc::clone(&destination.name)).or_insert_with(new_tracker);
        if tracker.configured_assignment != configured_assignment_of(destination) {
            *tracker = new_tracker();
        }

        access(tracker)
    }

    /// After a reload, forgets each lane assignment under which this relay does not deliver, so that it tries again to
    /// apply it. Also forgets those of removed destinations. Returns whether it forgot any.
    pub fn reload_assignments(&self, destinations: &[DestinationConfig]) -> bool {
        let is_configured = |name: &Arc<str>| destinations.iter().any(|destination| destination.name == *name);

        let mut state = self.0.state.lock();
        let removed_count =
            state.assignments.extract_if(|name, tracker| !tracker.has_joined() || !is_configured(name)).count();
        removed_count > 0
    }

    /// Returns the configured `routes` without the new lane assignments that this relay is waiting to apply, because
    /// they are postponed or it stands by for another relay. Blocks.
    ///
    /// A closed file is opened if its stored routes differ from the result. Without this step, two relays with
    /// different assignments would keep opening an idle file to undo each other's change.
    pub fn without_standby(
        &self,
        store: &dyn LaneWrite,
        mut routes: Vec<(DestinationFilter, LaneAssignment)>,
    ) -> Result<Vec<(DestinationFilter, LaneAssignment)>, StoreError> {
        let is_standing_by =
            |name: &str| self.0.state.lock().assignments.get(name).is_some_and(AssignmentTracker::is_standing_by);
        if !routes.iter().any(|(filter, _)| is_standing_by(&filter.destination)) {
            return Ok(routes);
        }

        // A waiting destination gets its stored assignment instead, and is omitted while that is being changed.
        let stored_lanes = store.lane_positions()?;
        routes.retain_mut(|(filter, assignment)| {
            let standby_lane = stored_lanes
                .iter()
                .find(|lane| lane.destination == filter.destination && is_standing_by(&lane.destination));
            let Some(lane) = standby_lane else { return true };

            assignment.clone_from(&lane.split);
            !lane.is_changing_lanes()
        });
        Ok(routes)
    }

    /// Ends the backoff of the unavailable destinations whose settings have changed, so that they are retried at once.
    pub fn follow(&self, destinations: &[DestinationConfig]) {
        for (_, outage) in &mut self.0.state.lock().outages {
            if !destinations.iter().any(|destination| destination.is_same(&outage.settings)) {
                outage.end_backoff();
            }
        }
    }

    /// Makes an unavailable destination's next attempt due now if an operator has run a command for it, which ends its
    /// backoff, or if it has new events that may be sent during the backoff. `head` is the log's newest position.
    /// Blocks.
    pub fn refresh(&self, store: &dyn LaneWrite, head: Seq) -> Result<(), StoreError> {
        for ((destination, _), outage) in &mut self.0.state.lock().outages {
            let has_new_command = store.last_operation(destination)? != outage.last_operation;
            let has_new_events = head > outage.head;
            let may_send_during_backoff = outage.backoff.as_ref().is_some_and(PipelineBackoff::has_early_probes);

            if has_new_command {
                outage.end_backoff();
            } else if has_new_events && may_send_during_backoff {
                outage.woken_at.get_or_insert(clock::mono());
            }
        }
        Ok(())
    }

    /// Lets the lanes start calls when the file is opened, and forgets the outages whose pause was ended. Unless
    /// `may_retry`, attempts that are due are postponed for a moment.
    pub fn begin_turn(&self, may_retry: bool) {
        self.gate().set_closed(false);

        let mut state = self.0.state.lock();
        state.outages.retain(|(_, outage)| outage.backoff.is_some());
        state.may_retry = may_retry;
    }

    /// The earliest time, from `not_before` on, at which the file must be opened to retry after an outage.
    #[must_use]
    pub fn next_attempt(&self, not_before: Millis) -> Option<Millis> {
        self.0
            .state
            .lock()
            .outages
            .iter()
            .map(|(_, outage)| outage.due_at())
            .filter(|due_at| *due_at >= not_before)
            .min()
    }

    /// The lanes that send nothing for now, because their destination is unavailable.
    #[must_use]
    pub fn waiting(&self) -> Vec<LaneId> {
        let state = self.0.state.lock();
        let now = clock::mono();

        let unleased_lanes = state.outages.iter().filter(|(_, outage)| now < outage.due_at()).map(|(lane, _)| lane);
        let leased_lanes =
            state.activities.iter().filter(|(_, activity)| *activity == LaneActivity::Waiting).map(|(lane, _)| lane);
        unleased_lanes.chain(leased_lanes).cloned().collect()
    }

    /// Whether a lane has yet to learn if its destination is back.
    #[must_use]
    pub fn is_trying(&self) -> bool {
        self.0.state.lock().activities.iter().any(|(_, activity)| *activity == LaneActivity::Trying)
    }

    /// Waits until a lane has become idle, or has begun to wait.
    pub async fn settled(&self) {
        self.0.idle_or_waiting.notified().await;
    }

    /// Whether the file is opened and closed in turn with others.
    pub(crate) fn takes_turns(&self) -> bool {
        self.0.takes_turns.load(Ordering::Relaxed)
    }

    /// Replaces the lane's activity, and signals if it has become idle or begun to wait. `activity` is `None` when the
    /// lane gives up its lease.
    pub(crate) fn set_activity(&self, lane: &LaneId, activity: Option<LaneActivity>) {
        let mut state = self.0.state.lock();
        let index = state.activities.iter().position(|(lane_id, _)| lane_id == lane);
        let previous_entry = index.map(|index| state.activities.swap_remove(index));
        let previous_activity = previous_entry.map(|(_, activity)| activity);
        state.activities.extend(activity.map(|activity| (lane.clone(), activity)));

        if activity != previous_activity && matches!(activity, Some(LaneActivity::Idle | LaneActivity::Waiting)) {
            self.0.idle_or_waiting.notify_one();
        }
    }

    pub(crate) fn remember_outage(&self, lane: LaneId, outage: RememberedOutage) {
        self.0.state.lock().outages.push((lane, outage));
    }

    /// Removes and returns the outage that the lane had in its last turn; `None` if it had none, or its backoff was
    /// ended. The backoff is extended if this turn may not retry unavailable destinations.
    pub(crate) fn take_outage(&self, lane: &LaneId) -> Option<RememberedOutage> {
        let mut state = self.0.state.lock();
        let index = state.outages.iter().position(|(lane_id, _)| lane_id == lane)?;
        let (_, mut outage) = state.outages.swap_remove(index);

        let any_time = Millis(0);
        let earliest_retry = if state.may_retry { any_time } else { clock::mono().plus(RETRY_POSTPONEMENT_MS) };
        let pause_end = outage.times.paused_until.max(earliest_retry);
        outage.backoff.as_mut()?.set_until(pause_end);
        Some(outage)
    }
}
