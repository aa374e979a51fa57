//! Decides when a relay applies its lane assignment (`lanes`, `ordering` and `priority`) in place of a different stored one.
//!
//! Invariants: a relay takes a destination's lanes from others at most once per start or reload, so relays with different
//! configurations do not alternate. After that it stands by, and applies its assignment when nobody uses the lanes.

use std::time::Duration;

use litepost_core::LaneAssignment;
use litepost_store::lanes::HolderInfo;
use litepost_store::lease::cannot_start;
use litepost_store::routing::{ConfiguredDestination, LanePosition, has_other_filter};
use litepost_store::{LaneError, StoreError, StoredState};

use crate::destination::{DestinationConfig, configured_assignment_of};
use crate::lane::HandlerStarts;
use crate::lane_usage::LaneUsage;
use crate::report::DrainOutcome;

/// Longer than a live relay leaves its lanes free.
const TAKE_BACK_AFTER: Duration = Duration::from_secs(5);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum AssignmentPhase {
    /// The assignment has been neither in effect nor refused since the start or reload.
    New,
    InEffect,
    StandingBy,
    /// The relay has begun to apply it again, so it may finish an unfinished change.
    TakingBack,
}

/// What the relay does next.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum AssignmentStep {
    /// The stored assignment is its own, or its interim one.
    Join,
    /// It asks the holders for the lanes, and changes them.
    AskHolders,
    /// It changes the lanes, unless somebody has taken one meanwhile.
    TakeUnused,
    StandBy,
}

/// The state of one destination's configured assignment. It outlives the turns of the outbox.
#[derive(Clone)]
pub(crate) struct AssignmentTracker {
    pub(crate) configured_assignment: LaneAssignment,
    pub(crate) usage: LaneUsage,
    /// The trial starts of a handler.
    pub(crate) handler_starts: Option<HandlerStarts>,
    pub(crate) is_standby_logged: bool,
    /// The stored assignment, which applies while blocked events postpone the change.
    pub(crate) interim_assignment: Option<LaneAssignment>,
    was_postponed: bool,
    phase: AssignmentPhase,
    /// Why the last change was refused.
    refusal: Option<LaneError>,
}

impl AssignmentTracker {
    pub(crate) fn new(destination: &DestinationConfig) -> Self {
        let handler_starts = HandlerStarts::for_program(destination.factory.capabilities().program);
        Self {
            configured_assignment: configured_assignment_of(destination),
            usage: LaneUsage::default(),
            handler_starts,
            is_standby_logged: false,
            interim_assignment: None,
            was_postponed: false,
            phase: AssignmentPhase::New,
            refusal: None,
        }
    }

    /// Whether the relay delivers, under the configured assignment or the interim one.
    pub(crate) fn has_joined(&self) -> bool {
        self.phase == AssignmentPhase::InEffect || self.interim_assignment.is_some()
    }

    /// Whether the relay waits to apply its configured assignment, because it stands by or the change is postponed.
    pub(crate) fn is_standing_by(&self) -> bool {
        self.phase == AssignmentPhase::StandingBy || self.interim_assignment.is_some()
    }

    /// Sets the assignment that applies while the change is postponed. Returns whether it is postponed for the first
    /// time.
    pub(crate) fn set_interim_assignment(&mut self, interim_assignment: Option<LaneAssignment>) -> bool {
        self.interim_assignment = interim_assignment;

        let is_first_postponement = self.interim_assignment.is_some() && !self.was_postponed;
        self.was_postponed |= is_first_postponement;
        is_first_postponement
    }

    /// Notes that the relay has registered under the stored assignment: the configured one, unless its change is
    /// postponed. Either way, it forgets what it has observed of the lanes' use so far.
    pub(crate) fn mark_joined(&mut self) {
        if self.interim_assignment.is_some() {
            self.usage = LaneUsage::default();
        } else {
            self.mark_applied();
        }
    }

    /// Notes that the configured assignment is in effect.
    pub(crate) fn mark_applied(&mut self) {
        self.phase = AssignmentPhase::InEffect;
        self.refusal = None;
        self.is_standby_logged = false;
        self.usage = LaneUsage::default();
    }

    /// Notes that the store has refused the change. Returns whether the error differs from the last one.
    pub(crate) fn mark_refused(&mut self, error: &LaneError) -> bool {
        self.phase = AssignmentPhase::StandingBy;
        self.usage = LaneUsage::default();

        let previous_error = self.refusal.replace(error.clone());
        previous_error.as_ref() != Some(error)
    }

    /// Decides from the last observation of the lanes whether the relay joins them as they are stored, changes them to
    /// its configured assignment, or stands by.
    pub(crate) fn next_step(&mut self, may_ask_holders: bool) -> AssignmentStep {
        let LaneUsage { lanes, heartbeat_changes, unused_for, .. } = &self.usage;
        let is_change_unfinished = lanes.iter().any(LanePosition::is_changing_lanes);
        let is_stored = |assignment: &LaneAssignment| {
            !is_change_unfinished && lanes.iter().all(|position| position.split == *assignment)
        };

        let configured_assignment = &self.configured_assignment;
        // The interim assignment of a postponed change applies only while it is the stored one.
        self.interim_assignment.take_if(|assignment| !is_stored(assignment));
        if self.interim_assignment.is_some() || is_stored(configured_assignment) {
            return AssignmentStep::Join;
        }

        let was_never_seen_in_use = unused_for.is_some() && *heartbeat_changes == 0;
        let is_abandoned = *unused_for >= Some(TAKE_BACK_AFTER) && !self.is_paused();
        let is_handler_backoff_over = self.handler_starts.as_ref().is_none_or(HandlerStarts::is_trial_due);
        let is_held = lanes.iter().any(LanePosition::is_held);

        // Holders are asked only after a start or reload, so relays with different configurations do not alternate.
        let (next_phase, step) = match self.phase {
            AssignmentPhase::New if is_abandoned || was_never_seen_in_use => {
                (AssignmentPhase::New, AssignmentStep::TakeUnused)
            }
            AssignmentPhase::New if is_held && may_ask_holders && is_handler_backoff_over => {
                (AssignmentPhase::New, AssignmentStep::AskHolders)
            }
            AssignmentPhase::New => (AssignmentPhase::New, AssignmentStep::StandBy),
            // This relay has begun to change the abandoned lanes, so it may finish that.
            AssignmentPhase::TakingBack if is_change_unfinished => {
                (AssignmentPhase::TakingBack, AssignmentStep::TakeUnused)
            }
            _ if is_abandoned => (AssignmentPhase::TakingBack, AssignmentStep::TakeUnused),
            _ => (AssignmentPhase::StandingBy, AssignmentStep::StandBy),
        };
        self.phase = next_phase;
        step
    }

    fn is_paused(&self) -> bool {
        self.usage.lanes.iter().any(|position| position.pause.is_some())
    }

    /// The outcome that a drain reports for a destination that stands by.
    pub(crate) fn standby_reason(&self) -> DrainOutcome {
        let holder = self.usage.lanes.iter().find_map(|position| position.holder.clone());
        match &self.refusal {
            Some(error) => DrainOutcome::Failed { error: error.clone() },
            None if self.is_paused() => DrainOutcome::Paused,
            None => DrainOutcome::HeldElsewhere { by: holder.unwrap_or_else(|| "a relay with other lanes".to_owned()) },
        }
    }

    /// Whether a drain should wait for the lanes, because no other relay is known to serve them. `final_drain_timeout`
    /// is set only in the final drain, which ends `litepost run -- COMMAND`.
    pub(crate) fn may_become_unused(&self, final_drain_timeout: Option<Duration>) -> bool {
        // A final drain also gives up on a holder that runs on this machine, or whose lease outlasts the drain.
        let is_served = |position: &LanePosition| {
            let runs_here =
                position.holder.as_deref().and_then(HolderInfo::of).is_some_and(|holder| holder.runs_here());
            let lease_duration = Duration::from_millis(position.lease_ms.unsigned_abs());
            self.usage.heartbeat_changes > 0
                || final_drain_timeout.is_some_and(|timeout| runs_here || lease_duration >= timeout)
        };

        // A relay that stops changes each lane's heartbeat once, by releasing it. More changes show that it is alive.
        let holder_may_have_stopped = self.usage.heartbeat_changes as usize <= self.usage.lanes.len();
        let is_in_use = self.usage.lanes.iter().any(|position| position.is_held() && is_served(position));
        self.refusal.is_none() && !self.is_paused() && holder_may_have_stopped && !is_in_use
    }
}

/// Whether a relay with a working handler holds one of `lanes` under another filter than the configured one.
pub(crate) fn is_served_with_other_filter(
    store: &dyn StoredState,
    configured: &[ConfiguredDestination],
    lanes: &[LanePosition],
) -> Result<bool, StoreError> {
    let holders = lanes.iter().filter_map(|position| position.holder.as_deref());
    // Only a lane that has had a job reports a failed start, so one report counts for all of its holder's lanes.
    let broken_holders: Vec<_> = holders.filter(|holder| cannot_start(holder)).map(HolderInfo::of).collect();

    for position in lanes.iter().filter(|position| position.is_held()) {
        let is_holder_broken = broken_holders.contains(&position.holder.as_deref().and_then(HolderInfo::of));
        if !is_holder_broken && has_other_filter(store, configured, &position.destination, position.lane)? {
            return Ok(true);
        }
    }
    Ok(false)
}
