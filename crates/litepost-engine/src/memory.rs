//! What the lanes of a file that takes turns are doing, and the outages, counts and lane assignments that they remember between turns.
//!
//! Invariant: this state only delays attempts. It is never stored, and an operator's command or a changed setting ends a pause.

use std::collections::HashMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use litepost_core::pipeline::PipelineBackoff;
use litepost_core::{LaneAssignment, Millis, Seq};
use litepost_store::lanes::DestinationFilter;
use litepost_store::{LaneWrite, StoreError};
use tokio::sync::Notify;

use crate::assignment::AssignmentTracker;
use crate::call_gate::CallGate;
use crate::clock;
use crate::destination::{DestinationConfig, split_of};
use crate::lane::LoggedOutage;

/// How long an attempt is postponed in a turn that may not retry.
const POSTPONED_MS: i64 = 3_000;

/// A destination and one of its lanes.
pub type LaneId = (Arc<str>, u32);

/// What a lane that holds its lease is doing.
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
    pub(crate) operation: Option<(i64, Millis)>,
    /// `None` once the pause was ended.
    pub(crate) backoff: Option<PipelineBackoff>,
    pub(crate) logged: Option<LoggedOutage>,
    pub(crate) times: OutageTimes,
    /// The newest event that the lane knew of.
    pub(crate) head: Seq,
    /// When a newer event was noticed that may be sent during the pause.
    pub(crate) woken_at: Option<Millis>,
}

/// Times on the monotonic clock.
#[derive(Clone, Copy)]
pub(crate) struct OutageTimes {
    pub(crate) began: Millis,
    /// The end of the breaker's pause.
    pub(crate) until: Millis,
    /// When the file is opened for the next attempt.
    pub(crate) next_turn: Millis,
}

impl RememberedOutage {
    fn due_at(&self) -> Millis {
        self.woken_at.map_or(self.times.next_turn, |at| at.min(self.times.next_turn))
    }

    fn end_pause(&mut self) {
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
    settled: Notify,
    gate: CallGate,
}

#[derive(Default)]
struct LaneMemoryState {
    outages: Vec<(LaneId, RememberedOutage)>,
    activities: Vec<(LaneId, LaneActivity)>,
    may_retry: bool,
    left_out: HashMap<LaneId, usize>,
    assignments: HashMap<Arc<str>, AssignmentTracker>,
}

impl LaneMemory {
    /// It remembers no outage unless `takes_turns` is set.
    #[must_use]
    pub fn new(takes_turns: Arc<AtomicBool>) -> Self {
        Self(Arc::new(SharedLaneMemory { takes_turns, ..SharedLaneMemory::default() }))
    }

    /// Holds calls back at the end of a turn.
    #[must_use]
    pub fn gate(&self) -> &CallGate {
        &self.0.gate
    }

    /// How many events a lane's `where` has left out in this run.
    #[must_use]
    pub fn left_out(&self, destination: &str, lane: u32) -> usize {
        self.state().left_out.get(&(destination.into(), lane)).copied().unwrap_or(0)
    }

    pub(crate) fn count_left_out(&self, lane: &LaneId, events: usize) {
        *self.state().left_out.entry(lane.clone()).or_default() += events;
    }

    /// Reads or changes the state of the destination's lane assignment.
    pub(crate) fn with_assignment<T>(
        &self,
        destination: &DestinationConfig,
        with: impl FnOnce(&mut AssignmentTracker) -> T,
    ) -> T {
        let (mut state, new) = (self.state(), || AssignmentTracker::new(destination));
        let known = state.assignments.entry(Arc::clone(&destination.name)).or_insert_with(new);
        if known.split != split_of(destination) {
            *known = new();
        }
        with(known)
    }

    /// After a reload, the relay tries again to apply each lane assignment for which it stands by. Returns whether there is one.
    pub fn reload_assignments(&self, destinations: &[DestinationConfig]) -> bool {
        let is_configured = |name: &Arc<str>| destinations.iter().any(|destination| destination.name == *name);
        self.state().assignments.extract_if(|name, known| !known.has_joined() || !is_configured(name)).count() > 0
    }

    /// `wanted` without the changes of lanes that are postponed, or for which this relay stands by. Those are no reason for a turn, or
    /// two relays would keep changing an idle file. Blocks.
    pub fn without_standby(
        &self,
        store: &dyn LaneWrite,
        mut wanted: Vec<(DestinationFilter, LaneAssignment)>,
    ) -> Result<Vec<(DestinationFilter, LaneAssignment)>, StoreError> {
        let is_standing_by =
            |name: &str| self.state().assignments.get(name).is_some_and(AssignmentTracker::is_standing_by);
        if !wanted.iter().any(|(routing, _)| is_standing_by(&routing.destination)) {
            return Ok(wanted);
        }
        let lanes = store.lane_positions()?;
        wanted.retain_mut(|(routing, split)| {
            let stored =
                lanes.iter().find(|at| at.destination == routing.destination && is_standing_by(&at.destination));
            stored.inspect(|at| split.clone_from(&at.split)).is_none_or(|at| !at.is_changing_lanes())
        });
        Ok(wanted)
    }

    /// Ends the pauses of the destinations whose settings have changed.
    pub fn follow(&self, destinations: &[DestinationConfig]) {
        for (_, outage) in &mut self.state().outages {
            if !destinations.iter().any(|destination| destination.is_same(&outage.settings)) {
                outage.end_pause();
            }
        }
    }

    /// Ends a destination's pause after an operator's command, and notes new events that may be sent during a pause. Blocks.
    pub fn refresh(&self, store: &dyn LaneWrite, head: Seq) -> Result<(), StoreError> {
        for ((destination, _), outage) in &mut self.state().outages {
            if store.last_operation(destination)? != outage.operation {
                outage.end_pause();
            } else if head > outage.head && outage.backoff.as_ref().is_some_and(PipelineBackoff::has_early_probes) {
                outage.woken_at.get_or_insert(clock::mono());
            }
        }
        Ok(())
    }

    /// Unless `may_retry`, attempts that are due are postponed for a moment.
    pub fn begin_turn(&self, may_retry: bool) {
        self.gate().set_closed(false);
        let mut state = self.state();
        state.outages.retain(|(_, outage)| outage.backoff.is_some());
        state.may_retry = may_retry;
    }

    /// The earliest time, from `from` on, at which a remembered outage needs a turn.
    #[must_use]
    pub fn next_attempt(&self, from: Millis) -> Option<Millis> {
        self.state().outages.iter().map(|(_, outage)| outage.due_at()).filter(|at| *at >= from).min()
    }

    /// The lanes that send nothing for now, because their destination is unavailable.
    #[must_use]
    pub fn waiting(&self) -> Vec<LaneId> {
        let (state, now) = (self.state(), clock::mono());
        let closed = state.outages.iter().filter(|(_, outage)| now < outage.due_at()).map(|(lane, _)| lane);
        let open =
            state.activities.iter().filter(|(_, activity)| *activity == LaneActivity::Waiting).map(|(lane, _)| lane);
        closed.chain(open).cloned().collect()
    }

    /// Whether a lane has yet to learn if its destination is back.
    #[must_use]
    pub fn is_trying(&self) -> bool {
        self.state().activities.iter().any(|(_, activity)| *activity == LaneActivity::Trying)
    }

    /// Waits until a lane has become idle, or has begun to wait.
    pub async fn settled(&self) {
        self.0.settled.notified().await;
    }

    pub(crate) fn takes_turns(&self) -> bool {
        self.0.takes_turns.load(Ordering::Relaxed)
    }

    /// `None` when the lane gives up its lease.
    pub(crate) fn set_activity(&self, lane: &LaneId, activity: Option<LaneActivity>) {
        let mut state = self.state();
        let before = state.activities.iter().position(|(known, _)| known == lane);
        let before = before.map(|at| state.activities.swap_remove(at).1);
        state.activities.extend(activity.map(|activity| (lane.clone(), activity)));
        if activity != before && matches!(activity, Some(LaneActivity::Idle | LaneActivity::Waiting)) {
            self.0.settled.notify_one();
        }
    }

    pub(crate) fn remember(&self, lane: LaneId, outage: RememberedOutage) {
        self.state().outages.push((lane, outage));
    }

    /// Takes the lane's outage, with the pause that applies in this turn.
    pub(crate) fn recall(&self, lane: &LaneId) -> Option<RememberedOutage> {
        let mut state = self.state();
        let at = state.outages.iter().position(|(known, _)| known == lane)?;
        let (_, mut outage) = state.outages.swap_remove(at);
        let earliest = if state.may_retry { Millis(0) } else { clock::mono().plus(POSTPONED_MS) };
        outage.backoff.as_mut()?.set_until(outage.times.until.max(earliest));
        Some(outage)
    }

    fn state(&self) -> MutexGuard<'_, LaneMemoryState> {
        self.0.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
