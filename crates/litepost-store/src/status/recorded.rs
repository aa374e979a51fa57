//! What an outbox records about delivery, from which its status at any moment follows without another read.
//!
//! Invariant: it holds times and not ages, and nothing about which processes are alive.

use litepost_core::pipeline::DeliveryCounters;
use litepost_core::{Millis, Seq, TopicFilter};

use super::{
    DestinationCondition, DestinationStatus, FileStatus, LaneStatus, OutboxSize, count_unread_events,
    read_valid_cursors, sum_topic_counts, unserved,
};
use crate::breaker::BreakerState;
use crate::dead::DeadFilter;
use crate::health::{self, HealthAssessor, HealthEvidence, HealthProblem, ProcessLivenessCache};
use crate::operations::RecopyRecord;
use crate::snapshot::{BlockedTotals, Cursor, OutboxIdentity, first_event_at_or_after};
use crate::{Snapshot, StoreError};

/// How many scheduled events are passed over in search of the oldest due one.
const SCHEDULED_SKIPS_MAX: usize = 100;

/// One reading of an outbox.
#[derive(Debug)]
pub struct RecordedStatus {
    /// Without its destinations.
    file_status: FileStatus,
    evidence: HealthEvidence,
    destinations: Vec<RecordedDestination>,
    unregistered_destinations: Vec<RecordedDestination>,
    read_at: Millis,
}

#[derive(Debug, Default)]
pub(super) struct RecordedDestination {
    /// Without its ages and problems.
    base_status: DestinationStatus,
    lanes: Vec<Cursor>,
    blocked_totals: BlockedTotals,
    has_lost_data: bool,
    /// When the oldest pending event became due.
    oldest_due_at: Option<Millis>,
    /// The earliest due time of the scheduled events that the search for a due event has skipped.
    next_due_at: Option<Millis>,
    /// When the oldest event of the lanes without an owner is due. Blocked events wait for another reason, and do not count.
    unowned_due_at: Option<Millis>,
}

impl RecordedStatus {
    /// Reads the stored state of the outbox and of each registered destination.
    pub fn read(snapshot: &dyn Snapshot, now: Millis) -> Result<Self, StoreError> {
        let (log_tail, log_head) = snapshot.bounds()?.unzip();
        let log_head = log_head.unwrap_or(Seq::ZERO);
        let cursors = read_valid_cursors(snapshot)?;
        let evidence = HealthEvidence::read(snapshot)?;
        // Events in the intake table are committed, but have no position in the log yet.
        let (intake_count, oldest_intake_at) = sum_topic_counts(&snapshot.intake_topics()?);

        let mut destinations = Vec::new();
        for lanes in cursors.chunk_by(|a, b| a.destination == b.destination) {
            let destination =
                RecordedDestination::read(snapshot, lanes, log_head, (intake_count, oldest_intake_at), now)?;
            destinations.push(destination);
        }

        let OutboxIdentity { origin, epoch } = snapshot.identity()?;
        // The log has no gaps, and counting would read all of it.
        let log_rows = log_tail.map_or(0, |log_tail| log_head.0 - log_tail.0 + 1) + intake_count;
        let outbox_size = OutboxSize { log_rows, ..snapshot.disk_usage()? };
        let max_pending = snapshot.max_pending()?;

        let file_status = FileStatus {
            origin,
            epoch,
            copied: evidence.is_copy,
            head: log_head,
            tail: log_tail,
            growth: outbox_size,
            max_pending,
            pauses: evidence.pauses.clone(),
            // `Self::status` fills these in, because their health depends on the time.
            destinations: vec![],
        };
        Ok(Self { file_status, evidence, destinations, unregistered_destinations: Vec::new(), read_at: now })
    }

    /// Reads the backlog of a configured destination too, unless it is registered. That reads the whole log.
    pub fn expect(&mut self, snapshot: &dyn Snapshot, name: &str, topics: &TopicFilter) -> Result<(), StoreError> {
        let is_registered = self.destinations.iter().any(|destination| destination.base_status.destination == name);
        if !is_registered {
            let destination = RecordedDestination::read_unregistered(snapshot, name, topics)?;
            self.unregistered_destinations.push(destination);
        }
        Ok(())
    }

    /// The destinations that have a blocked group which is not scheduled.
    pub fn blocked_destinations(&self) -> impl Iterator<Item = &str> {
        let statuses = self.destinations.iter().map(|destination| &destination.base_status);
        statuses.filter(|status| status.blocked_keys > 0).map(|status| status.destination.as_str())
    }

    /// When it was read.
    pub fn read_at(&self) -> Millis {
        self.read_at
    }

    /// Whether an unchanged outbox would give the same reading at `now`.
    pub fn is_valid_at(&self, now: Millis) -> bool {
        let mut upcoming_due_times = self.destinations.iter().filter_map(|destination| destination.next_due_at);
        self.read_at <= now && upcoming_due_times.all(|due_at| now < due_at)
    }

    /// Replaces the free space that was measured with the reading.
    pub fn set_free_disk_bytes(&mut self, bytes: Option<u64>) {
        self.evidence.free_disk_bytes = bytes;
    }

    /// The status at `now`.
    pub fn status(&self, now: Millis, liveness_cache: &ProcessLivenessCache) -> FileStatus {
        let assessor = self.evidence.assessor_at(now, liveness_cache);
        let destinations = self.destinations.iter().map(|destination| destination.assess_status(&assessor)).collect();
        FileStatus { destinations, ..self.file_status.clone() }
    }

    /// The status at `now` of the unregistered destinations that [`RecordedStatus::expect`] has added.
    pub fn unregistered(&self, now: Millis, liveness_cache: &ProcessLivenessCache) -> Vec<DestinationStatus> {
        self.unregistered_destinations
            .iter()
            .map(|destination| destination.assess_status(&self.evidence.assessor_at(now, liveness_cache)))
            .collect()
    }
}

impl RecordedDestination {
    /// Reads the backlog and counters of the destination that has these `lanes`. Intake events are committed, but have
    /// no position in the log yet.
    fn read(
        snapshot: &dyn Snapshot,
        lanes: &[Cursor],
        log_head: Seq,
        (intake_count, oldest_intake_at): (i64, Option<Millis>),
        now: Millis,
    ) -> Result<Self, StoreError> {
        let name = &lanes[0].destination;
        let blocked_totals = snapshot.blocked_totals(name)?;
        let pending_count = count_unread_events(snapshot, lanes, log_head)? + intake_count + blocked_totals.events;

        let first_unread_seq = lanes.iter().filter(|lane| lane.acked < log_head).map(|lane| lane.acked.next()).min();
        let first_pending_seq = [blocked_totals.first, first_unread_seq].into_iter().flatten().min();
        let has_unscheduled_events = pending_count > blocked_totals.scheduled;
        let (oldest_due_at, next_due_at) = match first_pending_seq {
            Some(seq) if has_unscheduled_events => {
                match RecopyRecord::read_pending(snapshot, &lanes[0])? {
                    // A replica whose backlog was dropped has waited since the oldest dropped event was written.
                    Some(recopy) => (Some(recopy.since), None),
                    None => find_due_times(snapshot, seq, now)?,
                }
            }
            _ => (None, None),
        };
        let (unowned_due_at, unowned_next_due_at) =
            find_unowned_due_times(snapshot, lanes, &blocked_totals, log_head, now)?;
        let next_due_at = next_due_at.into_iter().chain(unowned_next_due_at).min();

        let worst_lane = lanes.iter().max_by_key(|lane| severity_rank(lane)).unwrap_or(&lanes[0]);
        let retry_error = if blocked_totals.retrying > 0 { snapshot.oldest_retry_error(name)? } else { None };
        let unresolved_filter =
            DeadFilter { destination: Some(name.clone()), done: Some(false), ..DeadFilter::default() };
        let sum_lanes = |counter: fn(&DeliveryCounters) -> i64| lanes.iter().map(|lane| counter(&lane.counters)).sum();
        let base_status = DestinationStatus {
            destination: name.clone(),
            pending: pending_count,
            dead: snapshot.count_dead(&unresolved_filter)?,
            blocked_keys: blocked_totals.keys,
            blocked_error: crate::dead::without_traceback(retry_error),
            held_keys: blocked_totals.held,
            scheduled: blocked_totals.scheduled,
            state: worst_lane.state.clone(),
            error: worst_lane.error(),
            state_since: worst_lane.state_since,
            delivered: sum_lanes(|counters| counters.delivered),
            dead_total: sum_lanes(|counters| counters.dead),
            expired: sum_lanes(|counters| counters.expired),
            skipped: sum_lanes(|counters| counters.skipped),
            left_out: crate::left_out::read_total(snapshot.stored(), &snapshot.state_name(name)?)?,
            lanes: lanes.iter().cloned().map(lane_status).collect(),
            ..DestinationStatus::default()
        };

        let has_lost_data = snapshot.has_lost_data(name)?;
        Ok(Self {
            base_status,
            lanes: lanes.to_vec(),
            blocked_totals,
            has_lost_data,
            oldest_due_at: oldest_due_at.or(oldest_intake_at),
            next_due_at,
            unowned_due_at,
        })
    }

    /// Reads the backlog of a destination that no relay has registered: every event that matches `topics`.
    pub(super) fn read_unregistered(
        snapshot: &dyn Snapshot,
        name: &str,
        topics: &TopicFilter,
    ) -> Result<Self, StoreError> {
        let (pending_count, oldest_due_at) = unserved(snapshot, topics)?;

        let base_status = DestinationStatus {
            destination: name.to_owned(),
            pending: pending_count,
            state: BreakerState::New.name().to_owned(),
            ..DestinationStatus::default()
        };
        Ok(Self { base_status, oldest_due_at, ..Self::default() })
    }

    /// Completes the recorded status with the ages, problems and condition at the assessor's time.
    pub(super) fn assess_status(&self, assessor: &HealthAssessor<'_>) -> DestinationStatus {
        let age_ms_of = |time: Option<Millis>| time.map(|time| assessor.now.since(time).max(0));
        // A scheduled event waits from when it is due, not from when it was written.
        let scheduled_due_at = self.blocked_totals.due.filter(|due_at| *due_at <= assessor.now);
        let mut status = DestinationStatus {
            oldest_age_ms: age_ms_of(self.oldest_due_at).max(age_ms_of(scheduled_due_at)),
            blocked_age_ms: age_ms_of(self.blocked_totals.since),
            ..self.base_status.clone()
        };

        status.problems = health::find_problems(
            &status,
            &self.lanes,
            &self.blocked_totals,
            self.has_lost_data,
            self.unowned_due_at,
            assessor,
        );
        status.condition =
            status.problems.iter().map(HealthProblem::condition).max().unwrap_or(DestinationCondition::Delivering);
        status
    }
}

/// Finds the first event at or after `from_seq` that is not scheduled for later. Returns when it became due, and the
/// earliest due time of the scheduled events before it.
fn find_due_times(
    snapshot: &dyn Snapshot,
    mut from_seq: Seq,
    now: Millis,
) -> Result<(Option<Millis>, Option<Millis>), StoreError> {
    let mut created_at = None;
    let mut next_due_at = None::<Millis>;

    for _ in 0..SCHEDULED_SKIPS_MAX {
        let Some(event) = first_event_at_or_after(snapshot, from_seq)? else { return Ok((None, next_due_at)) };
        created_at = Some(event.created_at);

        let deliver_after =
            crate::search::body(snapshot, event.seq, /* bytes_max */ 0)?.and_then(|body| body.deliver_after);
        match deliver_after {
            Some(due_at) if due_at > now => {
                from_seq = event.seq.next();
                next_due_at = Some(due_at.min(next_due_at.unwrap_or(due_at)));
            }
            // An event is due from its creation or its scheduled time, whichever is later.
            _ => return Ok((created_at.max(deliver_after), next_due_at)),
        }
    }

    // The search gives up, and uses the creation time of the last scheduled event as an estimate.
    Ok((created_at, next_due_at))
}

/// Returns two times for the lanes that have no owner: when their earliest unread or scheduled event is due, and when
/// the next of the future events that [`find_due_times`] has skipped becomes due.
fn find_unowned_due_times(
    snapshot: &dyn Snapshot,
    lanes: &[Cursor],
    blocked_totals: &BlockedTotals,
    log_head: Seq,
    now: Millis,
) -> Result<(Option<Millis>, Option<Millis>), StoreError> {
    let lagging_lanes = lanes.iter().filter(|lane| lane.owner.is_none() && lane.acked < log_head);
    let (unread_due_at, next_due_at) = match lagging_lanes.map(|lane| lane.acked.next()).min() {
        Some(first_unread_seq) => find_due_times(snapshot, first_unread_seq, now)?,
        None => (None, None),
    };

    // The totals do not say which lane has a scheduled event.
    let scheduled_due_at = blocked_totals.due.filter(|_| lanes.iter().all(|lane| lane.owner.is_none()));
    Ok((unread_due_at.into_iter().chain(scheduled_due_at).min(), next_due_at))
}

fn lane_status(cursor: Cursor) -> LaneStatus {
    let Cursor { lane, acked, owner, holder, token, state, updated_at, .. } = cursor;
    LaneStatus { lane, acked, owner, holder, token, state, updated_at }
}

/// A sort key that is greatest for the least healthy lane. A lane that has stopped because the destination's records
/// contradict the outbox ranks above any outage, and below a gap in the log.
fn severity_rank(lane: &Cursor) -> (BreakerState, bool) {
    let is_stopped = lane.stop().is_some();
    match BreakerState::of(&lane.state) {
        BreakerState::HalfOpen | BreakerState::Open if is_stopped => (BreakerState::Open, true),
        state => (state, false),
    }
}
