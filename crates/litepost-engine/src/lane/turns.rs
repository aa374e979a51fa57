//! A lane's part in the turns of its file: it reports its activity, and keeps its backoff for the next turn.

use std::sync::Arc;
use std::time::Instant;

use litepost_core::pipeline::LaneHealth;
use litepost_core::{Millis, Pipeline, Seq};
use litepost_store::lanes::Lease;
use tokio::sync::watch;

use super::InitialLaneState;
use super::notices::OutageReporter;
use crate::clock;
use crate::destination::DestinationConfig;
use crate::memory::{LaneActivity, LaneId, LaneMemory, OutageTimes, RememberedOutage};
use crate::sink::ResourceSharing;

/// Opening a file costs more than a request. So the interval between turns is at least the age of the outage, up to this limit.
const TURN_GAP_MS_MAX: i64 = 10_000;

pub(crate) struct LaneTurns {
    memory: LaneMemory,
    lane: LaneId,
    settings: DestinationConfig,
    is_tenant: bool,
    /// Whether `sleep` is set, so that the file is closed when it is idle.
    closes_when_idle: bool,
}

/// The lane's state at the start of a lease.
pub(super) struct ResumedLaneState {
    last_operation: Option<(i64, Millis)>,
    head: Seq,
    outage_times: Option<OutageTimes>,
}

impl LaneTurns {
    pub(crate) fn new(memory: &LaneMemory, settings: &DestinationConfig, lane: u32, closes_when_idle: bool) -> Self {
        Self {
            memory: memory.clone(),
            lane: (Arc::clone(&settings.name), lane),
            settings: settings.clone(),
            is_tenant: settings.settings.tenant.is_some(),
            closes_when_idle,
        }
    }

    /// Whether the file is open only in turns, to make room for other files.
    pub(super) fn takes_turns(&self) -> bool {
        self.memory.takes_turns()
    }

    /// Whether the destination's processes and clients outlive the lane.
    pub(super) fn shares_resources(&self) -> bool {
        self.is_tenant || self.memory.takes_turns()
    }

    /// The settings for processes and clients that outlive the lane; `None` if they do not.
    pub(super) fn resource_sharing(&self, initial_state: &InitialLaneState) -> Option<ResourceSharing> {
        let operated_at = initial_state.last_operation.map(|(_audit_id, time)| time);
        self.shares_resources().then_some(ResourceSharing {
            sleeps: self.closes_when_idle,
            operated_at,
            is_trial: false,
        })
    }

    /// As [`Self::resource_sharing`], for a connection that only tests whether the handler starts.
    pub(super) fn trial_sharing(&self) -> Option<ResourceSharing> {
        self.shares_resources().then_some(ResourceSharing {
            sleeps: self.closes_when_idle,
            operated_at: None,
            is_trial: true,
        })
    }

    /// Continues the backoff from the file's last turn, unless the settings have changed, an operator's command has
    /// run, or another relay has ended the outage.
    pub(super) fn resume_backoff(
        &self,
        initial_state: &InitialLaneState,
        pipeline: &mut Pipeline,
        reporter: &mut OutageReporter,
    ) -> ResumedLaneState {
        let mut resumed_state = ResumedLaneState {
            last_operation: initial_state.last_operation,
            head: initial_state.head,
            outage_times: None,
        };

        if let Some(RememberedOutage { settings, last_operation, backoff: Some(backoff), logged_outage, times, .. }) =
            self.memory.take_outage(&self.lane)
            && settings.is_same(&self.settings)
            && last_operation == initial_state.last_operation
        {
            let was_breaker_open = backoff.until().is_some();
            let has_outage_ended = was_breaker_open && initial_state.is_healthy;
            if has_outage_ended {
                return resumed_state;
            }

            if was_breaker_open {
                reporter.resume_outage(logged_outage);
                resumed_state.outage_times = Some(times);
            }
            pipeline.resume_backoff(backoff);
        }
        resumed_state
    }

    /// Registers the lane at its file's call gate, and subscribes to the gate's changes. The lane counts as calling
    /// until its first report, because a file can begin to take turns during a call.
    pub(super) fn enter(&self) -> watch::Receiver<bool> {
        self.memory.gate().admit(&self.lane);
        self.memory.gate().subscribe()
    }

    fn file_may_be_closed(&self) -> bool {
        self.closes_when_idle || self.memory.takes_turns()
    }

    /// False while the turn is ending. [`LaneTurns::report_calls`] must follow.
    pub(super) fn may_start_calls(&self) -> bool {
        !self.file_may_be_closed() || self.memory.gate().admit(&self.lane)
    }

    /// Tells the file's call gate when the oldest running call began. A replica's calls do not count, because a stop
    /// abandons them.
    pub(super) fn report_calls(&self, call_starts: impl Iterator<Item = Instant>) {
        if self.file_may_be_closed() {
            let oldest_call_start = call_starts.min().filter(|_| !self.settings.factory.capabilities().is_long_running);
            self.memory.gate().set_oldest_call(&self.lane, oldest_call_start);
        }
    }

    /// Publishes the lane's activity for the task that ends the file's turn. `is_busy`: a request or a write is in
    /// progress. `has_read_log`: the log is read to its known end, or as far as the buffer allows.
    pub(super) fn report_activity(
        &self,
        pipeline: &Pipeline,
        reporter: &OutageReporter,
        is_busy: bool,
        has_read_log: bool,
    ) {
        if !self.memory.takes_turns() {
            return;
        }

        let breaker_state = pipeline.health();
        let allows_no_probe = || pipeline.is_pausing(clock::mono());
        let activity = match breaker_state {
            LaneHealth::Closed if has_read_log && pipeline.is_idle() => LaneActivity::Idle,
            // An event that is still unread could be sent as a probe during the breaker's pause.
            LaneHealth::Open { .. } if !is_busy && (has_read_log || allows_no_probe()) => LaneActivity::Waiting,
            _ if is_busy && !reporter.has_finished_attempt() => LaneActivity::Trying,
            _ => LaneActivity::Busy,
        };
        self.memory.set_activity(&self.lane, Some(activity));
    }

    /// Whether a webhook's requests have yet to show that an outage from before this lease has ended, in a file that
    /// takes turns. A handler's call may take too long for that.
    pub(super) fn is_probing(&self, pipeline: &Pipeline, head: Seq, reporter: &OutageReporter) -> bool {
        let is_webhook = || self.settings.factory.capabilities().per_event.is_some_and(|calls| !calls.limits_time);
        let has_pending_events = || pipeline.read_position() < head || !pipeline.is_decided();

        reporter.has_inherited_outage() && self.memory.takes_turns() && is_webhook() && has_pending_events()
    }

    /// Takes the events that `where` has left out since the last settlement, and counts them.
    pub(super) fn take_left_out(&self, pipeline: &mut Pipeline) -> Vec<Seq> {
        let events = pipeline.take_left_out();
        if !events.is_empty() {
            self.memory.count_left_out(&self.lane, events.len());
        }
        events
    }

    /// Clears the activity and the running calls of a lane that no longer holds its lease.
    pub(super) fn leave(&self) {
        self.memory.set_activity(&self.lane, None);
        self.memory.gate().set_oldest_call(&self.lane, None);
    }

    /// Keeps the backoff of a lane that has stopped gracefully, for the file's next turn. A stop that needs an operator
    /// has no backoff.
    pub(super) fn remember_backoff(
        &self,
        lease: &Lease,
        resumed_state: &ResumedLaneState,
        pipeline: Pipeline,
        reporter: &mut OutageReporter,
    ) {
        if !self.memory.takes_turns() {
            return;
        }

        if reporter.has_finished_attempt() {
            // The last answer may have arrived during the stop.
            let is_probing = self.is_probing(&pipeline, resumed_state.head, reporter);
            reporter.report_health(lease, pipeline.health(), is_probing);
        }

        let needs_operator = matches!(pipeline.health(), LaneHealth::Open { error, .. } if error.stop.is_some());
        if needs_operator {
            return;
        }

        let now = clock::mono();
        let head = resumed_state.head.max(pipeline.read_position());
        // The last turn's outage continues only if this turn has delivered nothing.
        let previous_times = resumed_state.outage_times.filter(|_| pipeline.totals().delivered == 0);
        let Some(backoff) = pipeline.into_backoff() else { return };

        // Opening a file is costly, so the turns become rarer as the outage gets older.
        let began_at = previous_times.map_or(now, |times| times.began_at);
        let pause_end = backoff.until().unwrap_or(now);
        let turn_gap_ms = now.since(began_at).min(TURN_GAP_MS_MAX);
        let next_turn = pause_end.max(now.plus(turn_gap_ms));
        let new_times = OutageTimes { began_at, paused_until: pause_end, next_turn };

        let outage = RememberedOutage {
            settings: self.settings.clone(),
            last_operation: resumed_state.last_operation,
            backoff: Some(backoff),
            logged_outage: reporter.take_outage(),
            // A turn without an attempt does not postpone the next one.
            times: previous_times.filter(|_| !reporter.has_finished_attempt()).unwrap_or(new_times),
            head,
            woken_at: None,
        };
        self.memory.remember_outage(self.lane.clone(), outage);
    }
}
