//! The delivery status of an outbox, for `litepost status`, health checks and the dashboard.

mod recorded;

use litepost_core::{Millis, Seq, SeqRanges, TopicFilter};
use serde::Serialize;

use self::recorded::RecordedDestination;
pub use self::recorded::RecordedStatus;
pub use crate::health::ProcessLivenessCache;
use crate::health::{HealthEvidence, HealthProblem};
use crate::operations::PauseRecord;
use crate::snapshot::{Cursor, TopicCount};
use crate::{LaneError, Snapshot, StoreError};

/// How many events are read to count the backlog of lanes at different positions.
const SAMPLE_EVENTS: i64 = 1_000;

/// The status of one outbox.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct FileStatus {
    /// The random id of the outbox.
    pub origin: String,
    /// Grows when a copy is adopted.
    pub epoch: i64,
    /// Whether it is a copy of the outbox that was delivered from. Delivery is then stopped until an operator decides.
    pub copied: bool,
    /// The newest position; 0 when the log is empty.
    pub head: Seq,
    /// The oldest position that is not pruned.
    pub tail: Option<Seq>,
    /// Its size.
    pub growth: OutboxSize,
    /// The limit on pending events, if one is set.
    pub max_pending: Option<i64>,
    /// What an operator has paused.
    pub pauses: Vec<PauseRecord>,
    /// The destinations, by name.
    pub destinations: Vec<DestinationStatus>,
}

/// The size of an outbox.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize)]
pub struct OutboxSize {
    /// Events in the log, delivered ones that are not pruned yet included.
    pub log_rows: i64,
    /// The size of the database, including the application's tables.
    pub file_bytes: i64,
    /// The part of it that is reused before the database grows.
    pub free_bytes: i64,
    /// The size of the write-ahead log.
    pub wal_bytes: i64,
}

/// What a destination is doing, as shown to people. When several apply, the greatest is shown.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum DestinationCondition {
    /// A relay is running and nothing is failing.
    #[default]
    Delivering,
    /// A topic or a key is paused.
    PartlyPaused,
    /// The destination rejected an event, which will be retried.
    Retrying,
    /// The relay cannot use the destination, or cannot write to the outbox.
    Unavailable,
    /// No live relay holds a lease.
    NoRelayRunning,
    /// An operator paused the destination.
    Paused,
    /// Delivery cannot continue without an operator.
    Stopped,
}

impl DestinationCondition {
    /// The text that `status`, `top` and the dashboard show.
    pub const fn label(self) -> &'static str {
        match self {
            Self::Delivering => "delivering",
            Self::PartlyPaused => "partly paused",
            Self::Retrying => "retrying",
            Self::Unavailable => "unavailable",
            Self::NoRelayRunning => "no relay running",
            Self::Paused => "paused",
            Self::Stopped => "stopped",
        }
    }
}

/// The state of one destination, its lanes together.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub struct DestinationStatus {
    /// Full name, `app.name`.
    pub destination: String,
    /// Events that are unread or blocked. For lanes that are far apart the unread part is an estimate. It is 0 only if all are read.
    pub pending: i64,
    /// How long the oldest pending event has waited. A scheduled event, and those after it, wait from its `deliver_after`.
    pub oldest_age_ms: Option<i64>,
    /// How long the oldest blocked key has waited.
    pub blocked_age_ms: Option<i64>,
    /// Dead letters that were neither replayed nor discarded.
    pub dead: i64,
    /// Keys that are blocked, other than by a schedule.
    pub blocked_keys: i64,
    /// The error of the event that has waited longest for a retry.
    pub blocked_error: Option<String>,
    /// Keys that wait for an operator after a dead letter (`on_dead = "hold"`).
    pub held_keys: i64,
    /// Events whose `deliver_after` is in the future.
    pub scheduled: i64,
    /// The worst of the lanes: `stalled`, `open`, `half_open`, `closed`.
    pub state: String,
    /// The worst that `problems` imply.
    pub condition: DestinationCondition,
    /// What holds up delivery. [`DestinationStatus::assess`] adds the one that depends on the configuration.
    #[serde(skip)]
    pub problems: Vec<HealthProblem>,
    /// The reason for `state`.
    #[serde(skip)]
    pub error: Option<LaneError>,
    /// When `state` began, in milliseconds since the Unix epoch.
    pub state_since: Option<Millis>,
    /// Events confirmed by the destination so far.
    pub delivered: i64,
    /// Events that became dead letters so far, expired ones left out.
    pub dead_total: i64,
    /// Events that expired so far.
    pub expired: i64,
    /// Events that an operator skipped so far.
    pub skipped: i64,
    /// Events that `where` has left out so far.
    pub left_out: i64,
    /// The lanes.
    pub lanes: Vec<LaneStatus>,
}

impl DestinationStatus {
    /// The destination's problems, including [`HealthProblem::Overdue`] if an event has waited longer than
    /// `freshness_ms`.
    pub fn assess(&self, freshness_ms: i64) -> Vec<HealthProblem> {
        let overdue_age_ms = self.oldest_age_ms.filter(|age_ms| *age_ms > freshness_ms);
        let overdue_problem = overdue_age_ms.map(|age_ms| HealthProblem::Overdue { age_ms, limit_ms: freshness_ms });
        self.problems.iter().cloned().chain(overdue_problem).collect()
    }

    /// Whether a relay holds or watches the destination, or would if it were not paused or stopped.
    pub fn has_relay(&self) -> bool {
        let is_relay_missing = |problem: &HealthProblem| {
            matches!(problem, HealthProblem::NoRelay { .. } | HealthProblem::SilentRelay { .. })
        };
        !self.problems.iter().any(is_relay_missing)
    }
}

/// The state of one lane.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct LaneStatus {
    /// Its number.
    pub lane: u32,
    /// Its cursor.
    pub acked: Seq,
    /// The identity of the lease's holder.
    pub owner: Option<String>,
    /// Where the holder runs.
    pub holder: Option<String>,
    /// Fencing token.
    pub token: i64,
    /// Its state.
    pub state: String,
    /// When the row was last settled, milliseconds since the Unix epoch.
    pub updated_at: Millis,
}

/// Reads the status.
pub fn read(snapshot: &dyn Snapshot, now_wall: Millis) -> Result<FileStatus, StoreError> {
    Ok(RecordedStatus::read(snapshot, now_wall)?.status(now_wall, &ProcessLivenessCache::default()))
}

/// Each destination's name and [`DestinationStatus::pending`]. Cheaper than [`read`]: it reads no dead letters.
pub fn pending(snapshot: &dyn Snapshot) -> Result<Vec<(String, i64)>, StoreError> {
    let log_head = snapshot.bounds()?.map_or(Seq::ZERO, |(_, newest_seq)| newest_seq);
    // Events in the intake table are committed, but have no position in the log yet.
    let (intake_count, _) = sum_topic_counts(&snapshot.intake_topics()?);

    let count_pending = |lanes: &[Cursor]| {
        let destination = &lanes[0].destination;
        let unread_count = count_unread_events(snapshot, lanes, log_head)? + intake_count;
        let blocked_count = snapshot.blocked_totals(destination)?.events;
        Ok((destination.clone(), unread_count + blocked_count))
    };
    read_valid_cursors(snapshot)?.chunk_by(|a, b| a.destination == b.destination).map(count_pending).collect()
}

/// The backlog of a destination that is not registered yet: the number of events of `topics` in the log, and when the oldest was
/// written. Reads the whole log.
pub fn unserved(snapshot: &dyn Snapshot, topics: &TopicFilter) -> Result<(i64, Option<Millis>), StoreError> {
    let mut topic_counts = snapshot.log_topics(Seq(i64::MAX))?;
    topic_counts.extend(snapshot.intake_topics()?);
    topic_counts.retain(|count| topics.matches(&count.topic));
    Ok(sum_topic_counts(&topic_counts))
}

/// The status of a destination that no relay has registered. Reads the whole log.
pub fn unregistered(
    snapshot: &dyn Snapshot,
    name: &str,
    topics: &TopicFilter,
    now_wall: Millis,
) -> Result<DestinationStatus, StoreError> {
    let evidence = HealthEvidence::read(snapshot)?;
    let destination = RecordedDestination::read_unregistered(snapshot, name, topics)?;

    let liveness_cache = ProcessLivenessCache::default();
    let assessor = evidence.assessor_at(now_wall, &liveness_cache);
    Ok(destination.assess_status(&assessor))
}

/// The number of events, and when the oldest was written.
fn sum_topic_counts(topic_counts: &[TopicCount]) -> (i64, Option<Millis>) {
    let event_count = topic_counts.iter().map(|count| count.events).sum();
    let oldest_written_at = topic_counts.iter().filter_map(|count| count.since).min();
    (event_count, oldest_written_at)
}

/// Reads every lane's cursor. Fails if the settled ranges that one stores in `acked_above` could not be parsed.
fn read_valid_cursors(snapshot: &dyn Snapshot) -> Result<Vec<Cursor>, StoreError> {
    let cursors = snapshot.cursors()?;
    if cursors.iter().any(|cursor| cursor.acked_above.is_none()) {
        return Err(StoreError::BadState { table: "litepost_cursor", column: "acked_above" });
    }
    Ok(cursors)
}

/// Counts the events that their own lane has not read yet. A lane's cursor also covers the events of other lanes, so
/// the events between the slowest and the fastest lane are counted one by one, or estimated from the first
/// [`SAMPLE_EVENTS`] of them.
fn count_unread_events(snapshot: &dyn Snapshot, lanes: &[Cursor], log_head: Seq) -> Result<i64, StoreError> {
    let slowest_seq = lanes.iter().map(|lane| lane.acked).fold(log_head, Seq::min);
    let fastest_seq = lanes.iter().map(Cursor::furthest).fold(slowest_seq, Seq::max).min(log_head);

    // In the total lag, a position counts once for each lane that has not read it.
    let lag_of = |lane: &Cursor| fastest_seq.0 - lane.acked.0 - lane.acked_above.as_ref().map_or(0, SeqRanges::count);
    let total_lag: i64 = lanes.iter().map(|lane| lag_of(lane).max(0)).sum();
    if lanes.len() == 1 || total_lag == 0 {
        return Ok(log_head.0 - fastest_seq.0 + total_lag);
    }

    let lane_assignment = snapshot.split(&lanes[0].destination)?;
    let sample_end = fastest_seq.min(Seq(slowest_seq.0 + SAMPLE_EVENTS));
    let mut sampled_lag = 0_i64;
    let mut unread_in_sample = 0;
    snapshot.each_envelope(slowest_seq, sample_end, &mut |event| {
        let assigned_lane = lane_assignment.lane_of(&event);
        let has_read_event = |lane: &Cursor| {
            event.seq <= lane.acked || lane.acked_above.as_ref().is_some_and(|ranges| ranges.contains(event.seq))
        };
        for lane in lanes.iter().filter(|lane| !has_read_event(lane)) {
            sampled_lag += 1;
            unread_in_sample += i64::from(lane.lane == assigned_lane);
        }
    })?;

    // Only part of the remaining lag is in the events' own lanes. The larger of two estimates of that part is used, up
    // to the number of events after the sample.
    let unsampled_lag = total_lag - sampled_lag;
    let estimate_from_sample = unsampled_lag.saturating_mul(unread_in_sample) / sampled_lag.max(1);
    let estimate_if_evenly_spread = unsampled_lag / i64::from(lane_assignment.lanes.max(1));
    let unread_by_all_lanes = log_head.0 - fastest_seq.0;
    let unread_after_sample = estimate_from_sample.max(estimate_if_evenly_spread).min(fastest_seq.0 - sample_end.0);

    // Some lane still lags, and 0 would mean that all have caught up.
    Ok((unread_by_all_lanes + unread_in_sample + unread_after_sample).max(1))
}
