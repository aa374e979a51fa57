//! What an outbox records about delivery, from which its status at any moment follows without another read.
//!
//! Invariant: it holds times and not ages, and nothing about which processes are alive.

use litepost_core::pipeline::DeliveryCounters;
use litepost_core::{Millis, Seq, TopicFilter};

use super::{
    DestinationCondition, DestinationStatus, FileStatus, LaneStatus, OutboxSize, readable_cursors, total, unread,
    unserved,
};
use crate::breaker::BreakerState;
use crate::dead::DeadFilter;
use crate::health::{self, HealthAssessor, HealthEvidence, HealthProblem, ProcessLivenessCache};
use crate::operations::RecopyRecord;
use crate::snapshot::{BlockedTotals, Cursor, OutboxIdentity, event_from};
use crate::{Snapshot, StoreError};

/// How many scheduled events are passed over in search of the oldest due one.
const SCHEDULED_PASSED_MAX: usize = 100;

/// One reading of an outbox.
#[derive(Debug)]
pub struct RecordedStatus {
    /// Without its destinations.
    file: FileStatus,
    evidence: HealthEvidence,
    destinations: Vec<RecordedDestination>,
    unregistered: Vec<RecordedDestination>,
    read_at: Millis,
}

#[derive(Debug, Default)]
pub(super) struct RecordedDestination {
    /// Without its ages and problems.
    found: DestinationStatus,
    lanes: Vec<Cursor>,
    blocked: BlockedTotals,
    has_lost_data: bool,
    /// When the oldest pending event became due.
    oldest: Option<Millis>,
    /// When an older one becomes due, which was passed over for that reason.
    next_due: Option<Millis>,
    /// When the oldest event of the lanes without an owner is due. Blocked events wait for another reason, and do not count.
    unowned_due_at: Option<Millis>,
}

impl RecordedStatus {
    /// Reads it.
    pub fn read(snapshot: &dyn Snapshot, now: Millis) -> Result<Self, StoreError> {
        let (tail, head) = snapshot.bounds()?.unzip();
        let head = head.unwrap_or(Seq::ZERO);
        let (cursors, evidence) = (readable_cursors(snapshot)?, HealthEvidence::read(snapshot)?);
        let (mut destinations, intake) = (Vec::new(), total(&snapshot.intake_topics()?));
        for lanes in cursors.chunk_by(|a, b| a.destination == b.destination) {
            destinations.push(RecordedDestination::read(snapshot, lanes, head, intake, now)?);
        }
        let OutboxIdentity { origin, epoch } = snapshot.identity()?;
        // The log has no gaps, and counting would read all of it.
        let log_rows = tail.map_or(0, |tail| head.0 - tail.0 + 1) + intake.0;
        let (growth, max_pending) = (OutboxSize { log_rows, ..snapshot.disk_usage()? }, snapshot.max_pending()?);
        let (copied, pauses) = (evidence.copied, evidence.pauses.clone());
        let file = FileStatus { origin, epoch, copied, head, tail, growth, max_pending, pauses, destinations: vec![] };
        Ok(Self { file, evidence, destinations, unregistered: Vec::new(), read_at: now })
    }

    /// Reads the backlog of a configured destination too, unless it is registered. That reads the whole log.
    pub fn expect(&mut self, snapshot: &dyn Snapshot, name: &str, topics: &TopicFilter) -> Result<(), StoreError> {
        if self.destinations.iter().all(|known| known.found.destination != name) {
            self.unregistered.push(RecordedDestination::unregistered(snapshot, name, topics)?);
        }
        Ok(())
    }

    /// When it was read.
    pub fn read_at(&self) -> Millis {
        self.read_at
    }

    /// Whether an unchanged outbox would give the same reading at `now`.
    pub fn is_valid_at(&self, now: Millis) -> bool {
        self.read_at <= now && self.destinations.iter().filter_map(|found| found.next_due).all(|due| now < due)
    }

    /// Replaces the free space that was measured with the reading.
    pub fn set_free_disk_bytes(&mut self, bytes: Option<u64>) {
        self.evidence.free_disk_bytes = bytes;
    }

    /// The status at `now`.
    pub fn status(&self, now: Millis, holders: &ProcessLivenessCache) -> FileStatus {
        let moment = self.evidence.at(now, holders);
        let destinations = self.destinations.iter().map(|found| found.status(&moment)).collect();
        FileStatus { destinations, ..self.file.clone() }
    }

    /// The same for the destinations that [`RecordedStatus::expect`] has added.
    pub fn unregistered(&self, now: Millis, holders: &ProcessLivenessCache) -> Vec<DestinationStatus> {
        self.unregistered.iter().map(|found| found.status(&self.evidence.at(now, holders))).collect()
    }
}

impl RecordedDestination {
    fn read(
        snapshot: &dyn Snapshot,
        lanes: &[Cursor],
        head: Seq,
        (intake, intake_since): (i64, Option<Millis>),
        now: Millis,
    ) -> Result<Self, StoreError> {
        let name = &lanes[0].destination;
        let blocked = snapshot.blocked_totals(name)?;
        let open = DeadFilter { destination: Some(name.clone()), done: Some(false), ..DeadFilter::default() };
        let pending = unread(snapshot, lanes, head)? + intake + blocked.events;
        let first_unread = lanes.iter().filter(|lane| lane.acked < head).map(|lane| lane.acked.next()).min();
        let (written, next_due) = match [blocked.first, first_unread].into_iter().flatten().min() {
            Some(oldest) if pending > blocked.scheduled => match RecopyRecord::pending(snapshot, &lanes[0])? {
                Some(recopy) => (Some(recopy.since), None),
                None => due_since(snapshot, oldest, now)?,
            },
            _ => (None, None),
        };
        let (unowned_due_at, unowned_next_due) = unowned_due_since(snapshot, lanes, &blocked, head, now)?;
        let next_due = next_due.into_iter().chain(unowned_next_due).min();

        let worst = lanes.iter().max_by_key(|lane| severity(lane)).unwrap_or(&lanes[0]);
        let retry_error = if blocked.retrying > 0 { snapshot.oldest_retry_error(name)? } else { None };
        let sum = |count: fn(&DeliveryCounters) -> i64| lanes.iter().map(|lane| count(&lane.counters)).sum();
        let found = DestinationStatus {
            destination: name.clone(),
            pending,
            dead: snapshot.count_dead(&open)?,
            blocked_keys: blocked.keys,
            blocked_error: crate::dead::without_traceback(retry_error),
            held_keys: blocked.held,
            scheduled: blocked.scheduled,
            state: worst.state.clone(),
            error: crate::breaker::message(worst.state_error.as_deref()),
            state_since: worst.state_since,
            delivered: sum(|counters| counters.delivered),
            dead_total: sum(|counters| counters.dead),
            expired: sum(|counters| counters.expired),
            skipped: sum(|counters| counters.skipped),
            left_out: crate::left_out::total(snapshot.stored(), &snapshot.state_name(name)?)?,
            lanes: lanes.iter().cloned().map(lane_status).collect(),
            ..DestinationStatus::default()
        };
        let (has_lost_data, oldest) = (snapshot.has_lost_data(name)?, written.or(intake_since));
        Ok(Self { found, lanes: lanes.to_vec(), blocked, has_lost_data, oldest, next_due, unowned_due_at })
    }

    pub(super) fn unregistered(snapshot: &dyn Snapshot, name: &str, topics: &TopicFilter) -> Result<Self, StoreError> {
        let (pending, oldest) = unserved(snapshot, topics)?;
        let (destination, state) = (name.to_owned(), BreakerState::New.name().to_owned());
        let found = DestinationStatus { destination, pending, state, ..DestinationStatus::default() };
        Ok(Self { found, oldest, ..Self::default() })
    }

    pub(super) fn status(&self, moment: &HealthAssessor<'_>) -> DestinationStatus {
        let age = |since: Option<Millis>| since.map(|at| moment.now.since(at).max(0));
        let mut found = DestinationStatus {
            // A scheduled event waits from when it is due, not from when it was written.
            oldest_age_ms: age(self.oldest).max(age(self.blocked.due.filter(|due| *due <= moment.now))),
            blocked_age_ms: age(self.blocked.since),
            ..self.found.clone()
        };
        found.problems =
            health::problems(&found, &self.lanes, &self.blocked, self.has_lost_data, self.unowned_due_at, moment);
        found.condition =
            found.problems.iter().map(HealthProblem::condition).max().unwrap_or(DestinationCondition::Delivering);
        found
    }
}

/// When the first event at or after `from` that is not scheduled for later became due, and when one before it will.
fn due_since(
    snapshot: &dyn Snapshot,
    mut from: Seq,
    now: Millis,
) -> Result<(Option<Millis>, Option<Millis>), StoreError> {
    let (mut written, mut next_due) = (None, None::<Millis>);
    for _ in 0..SCHEDULED_PASSED_MAX {
        let Some(event) = event_from(snapshot, from)? else { return Ok((None, next_due)) };
        written = Some(event.created_at);
        match crate::search::body(snapshot, event.seq, 0)?.and_then(|body| body.deliver_after) {
            Some(due) if due > now => (from, next_due) = (event.seq.next(), Some(due.min(next_due.unwrap_or(due)))),
            due => return Ok((written.max(due), next_due)),
        }
    }
    Ok((written, next_due))
}

/// As [`due_since`], for the unread and the scheduled events of the lanes that have no owner.
fn unowned_due_since(
    snapshot: &dyn Snapshot,
    lanes: &[Cursor],
    blocked: &BlockedTotals,
    head: Seq,
    now: Millis,
) -> Result<(Option<Millis>, Option<Millis>), StoreError> {
    let lagging_lanes = lanes.iter().filter(|lane| lane.owner.is_none() && lane.acked < head);
    let (unread_due_at, next_due) = match lagging_lanes.map(|lane| lane.acked.next()).min() {
        Some(first_unread) => due_since(snapshot, first_unread, now)?,
        None => (None, None),
    };

    // The totals do not say which lane has a scheduled event.
    let scheduled_due_at = blocked.due.filter(|_| lanes.iter().all(|lane| lane.owner.is_none()));
    Ok((unread_due_at.into_iter().chain(scheduled_due_at).min(), next_due))
}

fn lane_status(cursor: Cursor) -> LaneStatus {
    let Cursor { lane, acked, owner, holder, token, state, updated_at, .. } = cursor;
    LaneStatus { lane, acked, owner, holder, token, state, updated_at }
}

/// A destination whose records contradict the outbox ranks above any outage, and below a gap.
fn severity(lane: &Cursor) -> (BreakerState, bool) {
    let is_stop = lane.stop().is_some();
    match BreakerState::of(&lane.state) {
        BreakerState::HalfOpen | BreakerState::Open if is_stop => (BreakerState::Open, true),
        state => (state, false),
    }
}
