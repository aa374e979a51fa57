//! A lane's part in the turns of its file: it reports its activity, and keeps its backoff for the next turn.

use std::sync::Arc;
use std::time::Instant;

use litepost_core::pipeline::LaneHealth;
use litepost_core::{DeliveryStop, Millis, Pipeline, Seq};
use litepost_store::lanes::Lease;
use tokio::sync::watch;

use super::InitialLaneState;
use super::notices::OutageReporter;
use crate::clock;
use crate::destination::DestinationConfig;
use crate::memory::{LaneActivity, LaneId, LaneMemory, OutageTimes, RememberedOutage};
use crate::sink::ResourceSharing;

/// Opening a file costs more than a request. So the interval between turns is at least the age of the outage, up to this limit.
const TURNS_APART_MS: i64 = 10_000;

pub(crate) struct LaneTurns {
    memory: LaneMemory,
    lane: LaneId,
    settings: DestinationConfig,
    is_tenant: bool,
    sleeps: bool,
}

/// The lane's state at the start of a lease.
pub(super) struct ResumedLaneState {
    operation: Option<(i64, Millis)>,
    head: Seq,
    outage: Option<OutageTimes>,
}

impl LaneTurns {
    pub(crate) fn new(memory: &LaneMemory, settings: &DestinationConfig, lane: u32, sleeps: bool) -> Self {
        let (lane, is_tenant) =
            ((Arc::clone(&settings.name), lane), settings.factory.extra_settings().tenant.is_some());
        Self { memory: memory.clone(), lane, settings: settings.clone(), is_tenant, sleeps }
    }

    pub(super) fn takes_turns(&self) -> bool {
        self.memory.takes_turns()
    }

    /// Whether the destination's processes and clients outlive the lane.
    pub(super) fn shares(&self) -> bool {
        self.is_tenant || self.memory.takes_turns()
    }

    pub(super) fn sharing(&self, standing: &InitialLaneState) -> Option<ResourceSharing> {
        let operated_at = standing.operation.map(|(_, at)| at);
        self.shares().then_some(ResourceSharing { sleeps: self.sleeps, operated_at, is_trial: false })
    }

    pub(super) fn trial_sharing(&self) -> Option<ResourceSharing> {
        self.shares().then_some(ResourceSharing { sleeps: self.sleeps, operated_at: None, is_trial: true })
    }

    /// Continues the last turn's backoff, unless the settings have changed, a command has run, or another relay has ended the outage.
    pub(super) fn resume(
        &self,
        standing: &InitialLaneState,
        pipeline: &mut Pipeline,
        notices: &mut OutageReporter,
    ) -> ResumedLaneState {
        let mut resumed = ResumedLaneState { operation: standing.operation, head: standing.head, outage: None };
        if let Some(RememberedOutage { settings, operation, backoff: Some(backoff), logged, times, .. }) =
            self.memory.recall(&self.lane)
            && settings.is_same(&self.settings)
            && operation == standing.operation
            && (backoff.until().is_none() || !standing.is_healthy)
        {
            if backoff.until().is_some() {
                notices.resume_outage(logged);
                resumed.outage = Some(times);
            }
            pipeline.resume_backoff(backoff);
        }
        resumed
    }

    /// The lane begins to deliver. It counts as calling until its first report, because a file can begin to take turns during a call.
    pub(super) fn enter(&self) -> watch::Receiver<bool> {
        self.memory.gate().admit(&self.lane);
        self.memory.gate().subscribe()
    }

    fn may_be_closed(&self) -> bool {
        self.sleeps || self.memory.takes_turns()
    }

    /// False while the turn is ending. [`LaneTurns::report_calls`] must follow.
    pub(super) fn may_start_calls(&self) -> bool {
        !self.may_be_closed() || self.memory.gate().admit(&self.lane)
    }

    /// Reports when each running call began. A replica's do not count, because a stop abandons them.
    pub(super) fn report_calls(&self, starts: impl Iterator<Item = Instant>) {
        if self.may_be_closed() {
            self.memory.gate().report(&self.lane, starts.min().filter(|_| !self.settings.factory.is_long_running()));
        }
    }

    /// `is_busy`: a request or a write is in progress. `has_read`: the log is read to its known end, or as far as the window allows.
    pub(super) fn report(&self, pipeline: &Pipeline, notices: &OutageReporter, is_busy: bool, has_read: bool) {
        if !self.memory.takes_turns() {
            return;
        }
        let activity = match pipeline.health() {
            LaneHealth::Closed if has_read && pipeline.is_idle() => LaneActivity::Idle,
            LaneHealth::Open { .. } if !is_busy && (has_read || pipeline.is_pausing(clock::mono())) => {
                LaneActivity::Waiting
            }
            _ if is_busy && !notices.has_finished_attempt() => LaneActivity::Trying,
            _ => LaneActivity::Busy,
        };
        self.memory.set_activity(&self.lane, Some(activity));
    }

    /// Whether a webhook's requests have yet to show that the outage of another relay's turn has ended. A handler's call may take too
    /// long for that.
    pub(super) fn is_probing(&self, pipeline: &Pipeline, head: Seq, notices: &OutageReporter) -> bool {
        notices.has_inherited_outage()
            && self.memory.takes_turns()
            && self.settings.factory.per_event().is_some_and(|calls| !calls.limits_time)
            && (pipeline.read_position() < head || !pipeline.is_decided())
    }

    /// Takes the events that were left out since the last settlement, and counts them.
    pub(super) fn take_left_out(&self, pipeline: &mut Pipeline) -> Vec<Seq> {
        let events = pipeline.take_left_out();
        if !events.is_empty() {
            self.memory.count_left_out(&self.lane, events.len());
        }
        events
    }

    /// The lane no longer holds its lease.
    pub(super) fn leave(&self) {
        self.memory.set_activity(&self.lane, None);
        self.memory.gate().report(&self.lane, None);
    }

    /// Keeps the backoff of a lane that has stopped gracefully. A stop that needs an operator has none.
    pub(super) fn remember(
        &self,
        lease: &Lease,
        resumed: &ResumedLaneState,
        pipeline: Pipeline,
        notices: &mut OutageReporter,
    ) {
        if !self.memory.takes_turns() {
            return;
        }
        if notices.has_finished_attempt() {
            // The last answer may have arrived during the stop.
            notices.report_health(lease, pipeline.health(), self.is_probing(&pipeline, resumed.head, notices));
        }
        if matches!(pipeline.health(), LaneHealth::Open { error, .. } if DeliveryStop::read(error).is_some()) {
            return;
        }
        let (now, head) = (clock::mono(), resumed.head.max(pipeline.read_position()));
        let earlier = resumed.outage.filter(|_| pipeline.totals().delivered == 0);
        let Some(backoff) = pipeline.into_backoff() else { return };
        let (began, until) = (earlier.map_or(now, |times| times.began), backoff.until().unwrap_or(now));
        let times = OutageTimes { began, until, next_turn: until.max(now.plus(now.since(began).min(TURNS_APART_MS))) };
        let outage = RememberedOutage {
            settings: self.settings.clone(),
            operation: resumed.operation,
            backoff: Some(backoff),
            logged: notices.take_outage(),
            times: earlier.filter(|_| !notices.has_finished_attempt()).unwrap_or(times),
            head,
            woken_at: None,
        };
        self.memory.remember(self.lane.clone(), outage);
    }
}
