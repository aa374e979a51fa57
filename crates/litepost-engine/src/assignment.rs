//! Decides when a relay applies its lane assignment (`lanes`, `ordering` and `priority`) in place of a different stored one.
//!
//! Invariants: a relay takes a destination's lanes from others at most once per start or reload, so relays with different
//! configurations do not alternate. After that it stands by, and applies its assignment when nobody uses the lanes.

use std::time::Duration;

use litepost_core::LaneAssignment;
use litepost_store::lanes::HolderInfo;
use litepost_store::lease::cannot_start;
use litepost_store::routing::{ConfiguredDestination, LanePosition, has_other_filter};
use litepost_store::{StoreError, StoredState};

use crate::destination::{DestinationConfig, split_of};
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
    pub(crate) split: LaneAssignment,
    pub(crate) usage: LaneUsage,
    /// The trial starts of a handler.
    pub(crate) starts: Option<HandlerStarts>,
    /// Whether the standby was logged.
    pub(crate) is_logged: bool,
    /// The stored assignment, which applies while blocked events postpone the change.
    pub(crate) interim: Option<LaneAssignment>,
    was_postponed: bool,
    phase: AssignmentPhase,
    /// Why the last change was refused.
    refusal: Option<String>,
}

impl AssignmentTracker {
    pub(crate) fn new(destination: &DestinationConfig) -> Self {
        let starts = HandlerStarts::for_program(destination.factory.extra_settings().program);
        Self {
            split: split_of(destination),
            usage: LaneUsage::default(),
            starts,
            is_logged: false,
            interim: None,
            was_postponed: false,
            phase: AssignmentPhase::New,
            refusal: None,
        }
    }

    /// Whether the relay delivers, under the configured assignment or the interim one.
    pub(crate) fn has_joined(&self) -> bool {
        self.phase == AssignmentPhase::InEffect || self.interim.is_some()
    }

    pub(crate) fn is_standing_by(&self) -> bool {
        self.phase == AssignmentPhase::StandingBy || self.interim.is_some()
    }

    /// Returns whether the change is postponed for the first time.
    pub(crate) fn set_interim(&mut self, interim: Option<LaneAssignment>) -> bool {
        self.interim = interim;
        self.interim.is_some() && !std::mem::replace(&mut self.was_postponed, true)
    }

    /// The relay has registered under the stored assignment.
    pub(crate) fn joined(&mut self) {
        if self.interim.is_some() {
            self.usage = LaneUsage::default();
        } else {
            self.applied();
        }
    }

    pub(crate) fn applied(&mut self) {
        (self.phase, self.refusal, self.is_logged, self.usage) =
            (AssignmentPhase::InEffect, None, false, LaneUsage::default());
    }

    /// Returns whether the error differs from the last one.
    pub(crate) fn refused(&mut self, error: &str) -> bool {
        (self.phase, self.usage) = (AssignmentPhase::StandingBy, LaneUsage::default());
        self.refusal.replace(error.to_owned()).as_deref() != Some(error)
    }

    /// Decides from the last observation in `usage`.
    pub(crate) fn next_step(&mut self, may_ask: bool) -> AssignmentStep {
        let LaneUsage { lanes, changes, unused_for, .. } = &self.usage;
        let is_unfinished = lanes.iter().any(LanePosition::is_changing_lanes);
        let is_stored = |assignment: &LaneAssignment| !is_unfinished && lanes.iter().all(|at| at.split == *assignment);
        self.interim.take_if(|interim| !is_stored(interim));
        if self.interim.is_some() || is_stored(&self.split) {
            return AssignmentStep::Join;
        }
        let is_abandoned = *unused_for >= Some(TAKE_BACK_AFTER) && !self.is_paused();
        let is_trial_due = self.starts.as_ref().is_none_or(HandlerStarts::is_trial_due);
        let is_held = lanes.iter().any(LanePosition::is_held);
        let step;
        (self.phase, step) = match self.phase {
            AssignmentPhase::New if is_abandoned || (unused_for.is_some() && *changes == 0) => {
                (AssignmentPhase::New, AssignmentStep::TakeUnused)
            }
            AssignmentPhase::New if is_held && may_ask && is_trial_due => {
                (AssignmentPhase::New, AssignmentStep::AskHolders)
            }
            AssignmentPhase::New => (AssignmentPhase::New, AssignmentStep::StandBy),
            AssignmentPhase::TakingBack if is_unfinished => (AssignmentPhase::TakingBack, AssignmentStep::TakeUnused),
            _ if is_abandoned => (AssignmentPhase::TakingBack, AssignmentStep::TakeUnused),
            _ => (AssignmentPhase::StandingBy, AssignmentStep::StandBy),
        };
        step
    }

    fn is_paused(&self) -> bool {
        self.usage.lanes.iter().any(|at| at.pause.is_some())
    }

    /// What a drain reports of a destination that stands by.
    pub(crate) fn standby_reason(&self) -> DrainOutcome {
        let holder = self.usage.lanes.iter().find_map(|at| at.holder.clone());
        match &self.refusal {
            Some(error) => DrainOutcome::Failed { error: error.clone() },
            None if self.is_paused() => DrainOutcome::Paused,
            None => DrainOutcome::HeldElsewhere { by: holder.unwrap_or_else(|| "a relay with other lanes".to_owned()) },
        }
    }

    /// Whether a drain should wait, because no other relay is known to serve the lanes. See [`crate::DispatcherSettings::final_drain`].
    pub(crate) fn may_become_unused(&self, final_drain: Option<Duration>) -> bool {
        let is_served = |at: &LanePosition| {
            let runs_here = at.holder.as_deref().and_then(HolderInfo::of).is_some_and(|holder| holder.runs_here());
            let lease = Duration::from_millis(at.lease_ms.unsigned_abs());
            self.usage.changes > 0 || final_drain.is_some_and(|timeout| runs_here || lease >= timeout)
        };
        // A relay that stops releases each lane once.
        let may_have_stopped = self.usage.changes as usize <= self.usage.lanes.len();
        let is_in_use = self.usage.lanes.iter().any(|at| at.is_held() && is_served(at));
        self.refusal.is_none() && !self.is_paused() && may_have_stopped && !is_in_use
    }
}

/// Whether a relay with a working handler holds one of `lanes` under another filter than the configured one.
pub(crate) fn is_served_with_other_filter(
    store: &dyn StoredState,
    configured: &[ConfiguredDestination],
    lanes: &[LanePosition],
) -> Result<bool, StoreError> {
    let holders = lanes.iter().filter_map(|at| at.holder.as_deref());
    // Only a lane that has had a job reports a failed start.
    let broken: Vec<_> = holders.filter(|holder| cannot_start(holder)).map(HolderInfo::of).collect();
    for at in lanes.iter().filter(|at| at.is_held()) {
        let is_broken = broken.contains(&at.holder.as_deref().and_then(HolderInfo::of));
        if !is_broken && has_other_filter(store, configured, &at.destination, at.lane)? {
            return Ok(true);
        }
    }
    Ok(false)
}
