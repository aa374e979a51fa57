//! Derives a destination's problems from what its outbox records.

use std::cell::RefCell;
use std::collections::HashMap;

use litepost_core::{DeliveryStop, Millis, StopReason, Unavailable};

use super::{DISK_FULL_BELOW, HealthProblem, ReachedLimit};
use crate::breaker::{BreakerState, split_next_attempt};
use crate::lanes::{HandoverRequest, HolderInfo, describe_holder, holder_is_gone};
use crate::operations::PauseRecord;
use crate::relays::{RelayRegistration, registered};
use crate::snapshot::{BlockedTotals, Cursor};
use crate::status::DestinationStatus;
use crate::{Snapshot, StoreError};

/// A relay that cannot use a lane releases it, and takes it again within this time.
const RETAKEN_WITHIN_MS: i64 = 10_000;

/// Which processes are alive. Each is looked up once, however many outboxes name it.
#[derive(Debug, Default)]
pub struct ProcessLivenessCache(RefCell<HashMap<String, ProcessLiveness>>);

#[derive(Clone, Copy, Debug)]
struct ProcessLiveness {
    is_gone: bool,
    /// Its id, if it runs on this machine.
    pid: Option<u32>,
}

impl ProcessLivenessCache {
    fn life(&self, holder: &str) -> ProcessLiveness {
        let look = || ProcessLiveness {
            is_gone: holder_is_gone(holder),
            pid: HolderInfo::of(holder).filter(HolderInfo::runs_here).map(|holder| holder.pid),
        };
        *self.0.borrow_mut().entry(holder.to_owned()).or_insert_with(look)
    }
}

/// What an outbox records for all of its destinations.
#[derive(Debug)]
pub(crate) struct HealthEvidence {
    pub(crate) copied: bool,
    pub(crate) pauses: Vec<PauseRecord>,
    pub(crate) free_disk_bytes: Option<u64>,
    relays: Vec<RelayRegistration>,
    reached_limit: Option<ReachedLimit>,
    handover_requests: Vec<HandoverRequest>,
}

impl HealthEvidence {
    pub(crate) fn read(snapshot: &dyn Snapshot) -> Result<Self, StoreError> {
        Ok(Self {
            relays: registered(snapshot)?,
            copied: snapshot.is_copy(),
            pauses: snapshot.pauses()?,
            free_disk_bytes: snapshot.free_disk_bytes(),
            reached_limit: snapshot.stored().reached_limit()?,
            handover_requests: snapshot.lane_requests()?,
        })
    }

    pub(crate) fn at<'a>(&'a self, now: Millis, holders: &'a ProcessLivenessCache) -> HealthAssessor<'a> {
        let relays = self.relays.iter().filter(|relay| !holders.life(&relay.process.to_json()).is_gone).collect();
        HealthAssessor { evidence: self, relays, holders, now }
    }
}

/// Assesses the evidence at one time.
pub(crate) struct HealthAssessor<'a> {
    evidence: &'a HealthEvidence,
    /// The relays that have registered, and are not known to have ended.
    relays: Vec<&'a RelayRegistration>,
    holders: &'a ProcessLivenessCache,
    pub(crate) now: Millis,
}

impl HealthAssessor<'_> {
    /// A killed relay leaves its name in the lease, so the owner alone proves nothing.
    fn is_served(&self, lane: &Cursor, is_caught_up: bool) -> bool {
        let silent_ms = self.now.since(lane.renewed_at.unwrap_or_default().max(lane.updated_at));
        match (&lane.owner, lane.holder.as_deref().map(|holder| self.holders.life(holder))) {
            (Some(_), holder) => silent_ms <= lane.lease_ms && !holder.is_some_and(|holder| holder.is_gone),
            // A relay with many outboxes has closed this one, and watches it.
            (None, Some(holder)) if is_caught_up => !holder.is_gone,
            (None, Some(holder)) => holder.pid.is_some(),
            (None, None) => {
                !self.relays.is_empty()
                    && BreakerState::of(&lane.state) != BreakerState::Closed
                    && silent_ms <= RETAKEN_WITHIN_MS
            }
        }
    }

    /// Why no relay serves `lanes`.
    fn absence(&self, found: &DestinationStatus, lanes: &[Cursor]) -> HealthProblem {
        let sleeps = self.relays.iter().filter_map(|relay| relay.sleep.as_ref());
        let sleeps = sleeps.filter(|sleep| sleep.destinations.contains(&found.destination));
        let left_ms = sleeps.map(|sleep| sleep.until - self.now.0).filter(|left| *left > -RETAKEN_WITHIN_MS).min();
        if let Some(left_ms) = left_ms {
            HealthProblem::Asleep { left_ms: left_ms.max(0) }
        } else if let Some(pid) = lanes.iter().find_map(|lane| self.holders.life(lane.holder.as_deref()?).pid) {
            HealthProblem::SilentRelay { pid }
        } else {
            HealthProblem::NoRelay { is_needed: found.oldest_age_ms.is_some() }
        }
    }

    /// A request for a lane that a live relay still holds. Without running calls, it would have released the lane at once.
    fn handover(&self, lanes: &[Cursor]) -> Option<HealthProblem> {
        let is_waiting = |request: &&HandoverRequest| {
            lanes.iter().any(|lane| {
                let is_requested = *request.destination == *lane.destination && request.lane == lane.lane;
                let has_other_owner = lane.owner.as_ref().is_some_and(|owner| *owner != request.nonce);
                is_requested && has_other_owner && self.is_served(lane, false)
            })
        };

        let request = self.evidence.handover_requests.iter().find(is_waiting)?;
        Some(HealthProblem::Handover { requester: describe_holder(&request.holder) })
    }

    fn awaiting_turn(&self, lanes: &[Cursor], unowned_due_at: Option<Millis>) -> Option<HealthProblem> {
        let age_ms = self.now.since(unowned_due_at?);
        let lease_ms = lanes.iter().map(|lane| lane.lease_ms).max()?;
        (age_ms > lease_ms).then_some(HealthProblem::AwaitingTurn { age_ms })
    }

    /// Whether every pending event is held, or scheduled for later.
    fn is_idle(&self, status: &DestinationStatus, blocked: &BlockedTotals) -> bool {
        status.pending == blocked.events
            && blocked.retrying + blocked.catching_up == 0
            && blocked.due.is_none_or(|due| due > self.now)
    }
}

/// The pause of the lane that waits longest.
fn waiting(lanes: &[Cursor], now: Millis) -> Option<HealthProblem> {
    let until = lanes.iter().filter_map(|lane| split_next_attempt(lane.state_error.as_deref()?).1).max()?;
    (until > now).then(|| HealthProblem::Waiting { until, left_ms: until.since(now) })
}

/// The problems of a destination, causes before their consequences.
pub(crate) fn problems(
    found: &DestinationStatus,
    lanes: &[Cursor],
    blocked: &BlockedTotals,
    has_lost_data: bool,
    unowned_due_at: Option<Millis>,
    moment: &HealthAssessor<'_>,
) -> Vec<HealthProblem> {
    let evidence = moment.evidence;
    let error = found.error.clone().unwrap_or_default();
    let state = BreakerState::of(&found.state);
    let is_outage = matches!(state, BreakerState::Open | BreakerState::HalfOpen);
    let is_stopped = state == BreakerState::Stalled || (is_outage && DeliveryStop::read(&error).is_some());
    let pauses = evidence.pauses.iter().filter(|pause| pause.destination == found.destination);
    let pauses: Vec<PauseRecord> = pauses.cloned().collect();
    let is_paused = pauses.iter().any(|pause| pause.kind == "destination");
    let is_served = lanes.iter().any(|lane| moment.is_served(lane, found.pending == blocked.events));

    let mut problems = Vec::new();
    let mut past_outage = None;
    if evidence.copied {
        problems.push(HealthProblem::Copied);
    } else if is_stopped {
        problems.push(HealthProblem::Stopped { error });
    } else if has_lost_data {
        // A later error has replaced the message of the stop.
        let outage = if is_outage { format!(", and is now unavailable: {error}") } else { String::new() };
        let remedy = "Let a relay reach the destination; `litepost status` then shows how to recover";
        let cause = format!("the destination has lost data{outage}");
        let error = Unavailable::stopped(StopReason::DestinationBehind, &cause, remedy).message;
        problems.push(HealthProblem::Stopped { error });
    } else if !is_paused {
        problems
            .extend(evidence.free_disk_bytes.filter(|free| *free < DISK_FULL_BELOW).map(|_| HealthProblem::DiskFull));
        let absence = (!is_served).then(|| moment.absence(found, lanes));
        let is_closed = matches!(absence, Some(HealthProblem::Asleep { .. }))
            || lanes.iter().all(|lane| lane.owner.is_none() && lane.holder.is_some());
        problems.extend(absence);

        if is_outage && is_closed && moment.is_idle(found, blocked) {
            // Nothing tries the destination, so the stored error outlives a repair.
            past_outage = Some(HealthProblem::PastOutage { error });
        } else if is_outage {
            problems.push(HealthProblem::Unavailable { error });
            problems.extend(waiting(lanes, moment.now).filter(|_| is_served));
        }
    }

    let is_flowing = problems.is_empty() && !is_paused;
    problems.extend((!pauses.is_empty()).then_some(HealthProblem::Paused(pauses)));
    problems.extend((blocked.held > 0).then_some(HealthProblem::Held { keys: blocked.held }));
    let (keys, errors_differ) = (blocked.retrying, blocked.errors_differ);
    problems.extend(found.blocked_error.clone().map(|error| HealthProblem::Rejected { keys, error, errors_differ }));
    problems.extend((found.dead > 0).then_some(HealthProblem::DeadLetters { count: found.dead }));
    let reached_limit = evidence.reached_limit.as_ref().filter(|reached| reached.is_caused_by(&found.destination));
    problems.extend(reached_limit.cloned().map(HealthProblem::OutboxFull));

    // A handover also explains why the destination's other lanes have no owner.
    let awaiting_turn = moment.awaiting_turn(lanes, unowned_due_at).filter(|_| is_flowing);
    problems.extend(moment.handover(lanes).or(awaiting_turn));
    problems.extend(past_outage);
    let keys = blocked.catching_up;
    problems.extend((is_flowing && keys > 0).then_some(HealthProblem::CatchingUp { keys }));
    problems
}
