//! Derives a destination's problems from what its outbox records.

use std::cell::RefCell;
use std::collections::HashMap;

use litepost_core::{Hint, Millis, StopReason, Unavailable, hint};

use super::{DISK_FULL_BELOW, HealthProblem, ReachedLimit};
use crate::breaker::BreakerState;
use crate::lanes::{HandoverRequest, HolderInfo, describe_holder, holder_is_gone};
use crate::operations::PauseRecord;
use crate::relays::{RelayRegistration, registered};
use crate::snapshot::{BlockedTotals, Cursor};
use crate::status::DestinationStatus;
use crate::{LaneError, Snapshot, StoreError};

/// A relay that cannot use a lane releases it, and takes it again within this time.
const LANE_RETAKE_MS: i64 = 10_000;

/// Which processes are alive. Each is looked up once, however many outboxes name it.
#[derive(Debug, Default)]
pub struct ProcessLivenessCache(RefCell<HashMap<String, ProcessLiveness>>);

#[derive(Clone, Copy, Debug)]
struct ProcessLiveness {
    is_gone: bool,
    /// Its id, if it runs on this machine.
    local_pid: Option<u32>,
}

impl ProcessLivenessCache {
    /// The liveness of the process that a lease's `holder` JSON describes. Only the first call inspects the process.
    fn look_up(&self, holder: &str) -> ProcessLiveness {
        let inspect_process = || ProcessLiveness {
            is_gone: holder_is_gone(holder),
            local_pid: HolderInfo::of(holder).filter(HolderInfo::runs_here).map(|holder| holder.pid),
        };
        *self.0.borrow_mut().entry(holder.to_owned()).or_insert_with(inspect_process)
    }
}

/// What an outbox records for all of its destinations.
#[derive(Debug)]
pub(crate) struct HealthEvidence {
    pub(crate) is_copy: bool,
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
            is_copy: snapshot.is_copy(),
            pauses: snapshot.pauses()?,
            free_disk_bytes: snapshot.free_disk_bytes(),
            reached_limit: snapshot.stored().reached_limit()?,
            handover_requests: snapshot.lane_requests()?,
        })
    }

    /// Prepares an assessment at `now`, which ignores the registered relays whose processes have ended.
    pub(crate) fn assessor_at<'a>(
        &'a self,
        now: Millis,
        liveness_cache: &'a ProcessLivenessCache,
    ) -> HealthAssessor<'a> {
        let relays =
            self.relays.iter().filter(|relay| !liveness_cache.look_up(&relay.process.to_json()).is_gone).collect();
        HealthAssessor { evidence: self, relays, liveness_cache, now }
    }
}

/// Assesses the evidence at one time.
pub(crate) struct HealthAssessor<'a> {
    evidence: &'a HealthEvidence,
    /// The relays that have registered, and are not known to have ended.
    relays: Vec<&'a RelayRegistration>,
    liveness_cache: &'a ProcessLivenessCache,
    pub(crate) now: Millis,
}

impl HealthAssessor<'_> {
    /// Whether a live relay is responsible for the lane. A killed relay leaves its name in the lease, so the owner
    /// alone proves nothing. `lane.owner` identifies the lease's owner, and `lane.holder` describes a process.
    fn is_served(&self, lane: &Cursor, is_caught_up: bool) -> bool {
        let last_activity_at = lane.renewed_at.unwrap_or_default().max(lane.updated_at);
        let silent_ms = self.now.since(last_activity_at);
        let holder_process = lane.holder.as_deref().map(|holder| self.liveness_cache.look_up(holder));

        match (&lane.owner, holder_process) {
            (Some(_), process) => silent_ms <= lane.lease_ms && !process.is_some_and(|process| process.is_gone),
            // A relay with many outboxes has closed this one, and watches it without owning the lease.
            (None, Some(process)) if is_caught_up => !process.is_gone,
            // With unread events, that relay counts only if it is known to be running on this host.
            (None, Some(process)) => process.local_pid.is_some(),
            // A relay that cannot use a lane releases it, and soon takes it again.
            (None, None) => {
                !self.relays.is_empty()
                    && BreakerState::of(&lane.state) != BreakerState::Closed
                    && silent_ms <= LANE_RETAKE_MS
            }
        }
    }

    /// Explains why no relay serves `lanes`: it is asleep, it runs without renewing its lease, or there is none.
    fn explain_missing_relay(&self, status: &DestinationStatus, lanes: &[Cursor]) -> HealthProblem {
        let wakes_in_ms = self
            .relays
            .iter()
            .filter_map(|relay| relay.sleep.as_ref())
            .filter(|sleep| sleep.destinations.contains(&status.destination))
            .map(|sleep| sleep.until - self.now.0)
            // A relay that has just woken needs time to take its lanes.
            .filter(|remaining_ms| *remaining_ms > -LANE_RETAKE_MS)
            .min();
        let local_holder_pid = |lane: &Cursor| self.liveness_cache.look_up(lane.holder.as_deref()?).local_pid;

        if let Some(wakes_in_ms) = wakes_in_ms {
            HealthProblem::Asleep { left_ms: wakes_in_ms.max(0) }
        } else if let Some(pid) = lanes.iter().find_map(local_holder_pid) {
            HealthProblem::SilentRelay { pid }
        } else {
            HealthProblem::NoRelay { is_needed: status.oldest_age_ms.is_some() }
        }
    }

    /// A request for a lane that a live relay still holds. Without running calls, it would have released the lane at once.
    fn find_pending_handover(&self, lanes: &[Cursor]) -> Option<HealthProblem> {
        let is_waiting = |request: &&HandoverRequest| {
            lanes.iter().any(|lane| {
                let is_requested = *request.destination == *lane.destination && request.lane == lane.lane;
                let requester_id = &request.nonce;
                let has_other_owner = lane.owner.as_ref().is_some_and(|owner| owner != requester_id);
                is_requested && has_other_owner && self.is_served(lane, /* is_caught_up */ false)
            })
        };

        let request = self.evidence.handover_requests.iter().find(is_waiting)?;
        Some(HealthProblem::Handover { requester: describe_holder(&request.holder) })
    }

    /// Reports that the destination waits for its turn at a relay, if an event in a lane without an owner has been due
    /// for longer than the lease time.
    fn find_wait_for_turn(&self, lanes: &[Cursor], unowned_due_at: Option<Millis>) -> Option<HealthProblem> {
        let age_ms = self.now.since(unowned_due_at?);
        let lease_ms = lanes.iter().map(|lane| lane.lease_ms).max()?;
        (age_ms > lease_ms).then_some(HealthProblem::AwaitingTurn { age_ms })
    }

    /// Whether every pending event is held, or scheduled for later.
    fn is_idle(&self, status: &DestinationStatus, blocked_totals: &BlockedTotals) -> bool {
        status.pending == blocked_totals.events
            && blocked_totals.retrying + blocked_totals.catching_up == 0
            && blocked_totals.due.is_none_or(|due_at| due_at > self.now)
    }
}

/// Reports the latest next attempt that the lanes have stored with their errors, if it is in the future.
fn find_longest_backoff(lanes: &[Cursor], now: Millis) -> Option<HealthProblem> {
    let retry_at = lanes.iter().filter_map(|lane| lane.error()?.next_attempt).max()?;
    (retry_at > now).then(|| HealthProblem::Waiting { until: retry_at, left_ms: retry_at.since(now) })
}

/// The problems of a destination, causes before their consequences. `unowned_due_at` is the earliest due time of the
/// events in its lanes that have no owner.
pub(crate) fn find_problems(
    status: &DestinationStatus,
    lanes: &[Cursor],
    blocked_totals: &BlockedTotals,
    has_lost_data: bool,
    unowned_due_at: Option<Millis>,
    assessor: &HealthAssessor<'_>,
) -> Vec<HealthProblem> {
    let evidence = assessor.evidence;
    let error = status.error.clone().unwrap_or_default();
    let breaker_state = BreakerState::of(&status.state);
    let is_outage = matches!(breaker_state, BreakerState::Open | BreakerState::HalfOpen);
    let is_stopped = breaker_state == BreakerState::Stalled || (is_outage && error.stop.is_some());

    let pauses = evidence.pauses.iter().filter(|pause| pause.destination == status.destination);
    let pauses: Vec<PauseRecord> = pauses.cloned().collect();
    let is_paused = pauses.iter().any(|pause| pause.kind == "destination");

    let has_read_whole_log = status.pending == blocked_totals.events;
    let has_relay = lanes.iter().any(|lane| assessor.is_served(lane, has_read_whole_log));

    let mut problems = Vec::new();
    let mut past_outage = None;
    if evidence.is_copy {
        problems.push(HealthProblem::Copied);
    } else if is_stopped {
        problems.push(HealthProblem::Stopped { error });
    } else if has_lost_data {
        // A later error has replaced the message of the stop.
        let outage = if is_outage { hint!(", and is now unavailable: {}", error.describe()) } else { Hint::default() };
        let remedy = hint!("Let a relay reach the destination; `litepost status` then shows how to recover");
        let stop = LaneError::from(Unavailable::stopped(StopReason::DestinationBehind, "", remedy));
        let error = LaneError { cause: hint!("the destination has lost data{outage}"), ..stop };
        problems.push(HealthProblem::Stopped { error });
    } else if !is_paused {
        if evidence.free_disk_bytes.is_some_and(|free_bytes| free_bytes < DISK_FULL_BELOW) {
            problems.push(HealthProblem::DiskFull);
        }

        let missing_relay = (!has_relay).then(|| assessor.explain_missing_relay(status, lanes));
        // A relay that closes an idle file gives up its leases (`owner`), but stays recorded as their `holder`.
        let is_outbox_closed = matches!(missing_relay, Some(HealthProblem::Asleep { .. }))
            || lanes.iter().all(|lane| lane.owner.is_none() && lane.holder.is_some());
        problems.extend(missing_relay);

        if is_outage && is_outbox_closed && assessor.is_idle(status, blocked_totals) {
            // Nothing tries the destination, so the stored error outlives a repair.
            past_outage = Some(HealthProblem::PastOutage { error });
        } else if is_outage {
            problems.push(HealthProblem::Unavailable { error });
            problems.extend(find_longest_backoff(lanes, assessor.now).filter(|_| has_relay));
        }
    }
    let is_delivering = problems.is_empty() && !is_paused;

    let &BlockedTotals { held: held_keys, retrying: retrying_keys, errors_differ, .. } = blocked_totals;
    problems.extend((!pauses.is_empty()).then_some(HealthProblem::Paused(pauses)));
    problems.extend((held_keys > 0).then_some(HealthProblem::Held { keys: held_keys }));
    if let Some(error) = status.blocked_error.clone() {
        problems.push(HealthProblem::Rejected { keys: retrying_keys, error, errors_differ });
    }
    problems.extend((status.dead > 0).then_some(HealthProblem::DeadLetters { count: status.dead }));

    let reached_limit = evidence.reached_limit.as_ref().filter(|limit| limit.is_caused_by(&status.destination));
    problems.extend(reached_limit.cloned().map(HealthProblem::OutboxFull));

    // A handover also explains why the destination's other lanes have no owner.
    let wait_for_turn = assessor.find_wait_for_turn(lanes, unowned_due_at).filter(|_| is_delivering);
    problems.extend(assessor.find_pending_handover(lanes).or(wait_for_turn));
    problems.extend(past_outage);
    if is_delivering && blocked_totals.catching_up > 0 {
        problems.push(HealthProblem::CatchingUp { keys: blocked_totals.catching_up });
    }

    problems
}
