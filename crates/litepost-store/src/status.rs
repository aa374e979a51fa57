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
use crate::{Snapshot, StoreError};

// Names from earlier releases.
#[doc(no_inline)]
pub use self::{
    DestinationCondition as Condition, OutboxSize as Growth, ProcessLivenessCache as Holders,
    RecordedStatus as Recorded,
};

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
    pub error: Option<String>,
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
    /// Its problems, if an event may be pending for `freshness_ms`.
    pub fn assess(&self, freshness_ms: i64) -> Vec<HealthProblem> {
        let late = self.oldest_age_ms.filter(|age| *age > freshness_ms);
        let overdue = late.map(|age_ms| HealthProblem::Overdue { age_ms, limit_ms: freshness_ms });
        self.problems.iter().cloned().chain(overdue).collect()
    }

    /// Whether a relay holds or watches the destination, or would if it were not paused or stopped.
    pub fn has_relay(&self) -> bool {
        let absent = |problem: &HealthProblem| {
            matches!(problem, HealthProblem::NoRelay { .. } | HealthProblem::SilentRelay { .. })
        };
        !self.problems.iter().any(absent)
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
    let head = snapshot.bounds()?.map_or(Seq::ZERO, |(_, newest)| newest);
    let (intake, _) = total(&snapshot.intake_topics()?);
    let count = |lanes: &[Cursor]| {
        let name = &lanes[0].destination;
        Ok((name.clone(), unread(snapshot, lanes, head)? + intake + snapshot.blocked_totals(name)?.events))
    };
    readable_cursors(snapshot)?.chunk_by(|a, b| a.destination == b.destination).map(count).collect()
}

/// The backlog of a destination that is not registered yet: the number of events of `topics` in the log, and when the oldest was
/// written. Reads the whole log.
pub fn unserved(snapshot: &dyn Snapshot, topics: &TopicFilter) -> Result<(i64, Option<Millis>), StoreError> {
    let mut found = snapshot.log_topics(Seq(i64::MAX))?;
    found.extend(snapshot.intake_topics()?);
    found.retain(|count| topics.matches(&count.topic));
    Ok(total(&found))
}

/// The status of a destination that no relay has registered. Reads the whole log.
pub fn unregistered(
    snapshot: &dyn Snapshot,
    name: &str,
    topics: &TopicFilter,
    now_wall: Millis,
) -> Result<DestinationStatus, StoreError> {
    let evidence = HealthEvidence::read(snapshot)?;
    Ok(RecordedDestination::unregistered(snapshot, name, topics)?
        .status(&evidence.at(now_wall, &ProcessLivenessCache::default())))
}

/// The number of events, and when the oldest was written.
fn total(topics: &[TopicCount]) -> (i64, Option<Millis>) {
    (topics.iter().map(|count| count.events).sum(), topics.iter().filter_map(|count| count.since).min())
}

fn readable_cursors(snapshot: &dyn Snapshot) -> Result<Vec<Cursor>, StoreError> {
    let cursors = snapshot.cursors()?;
    if cursors.iter().any(|cursor| cursor.acked_above.is_none()) {
        return Err(StoreError::BadState { table: "litepost_cursor", column: "acked_above" });
    }
    Ok(cursors)
}

/// The events that their lane has not read yet. A lane's cursor also covers the events of other lanes, so the events between
/// the slowest and the fastest lane are counted one by one, or estimated from the first of them.
fn unread(snapshot: &dyn Snapshot, lanes: &[Cursor], head: Seq) -> Result<i64, StoreError> {
    let slowest = lanes.iter().map(|lane| lane.acked).fold(head, Seq::min);
    let fastest = lanes.iter().map(Cursor::furthest).fold(slowest, Seq::max).min(head);
    let of_lane = |lane: &Cursor| fastest.0 - lane.acked.0 - lane.acked_above.as_ref().map_or(0, SeqRanges::count);
    // A position counts once for each lane that has not read it.
    let mut positions: i64 = lanes.iter().map(|lane| of_lane(lane).max(0)).sum();
    if lanes.len() == 1 || positions == 0 {
        return Ok(head.0 - fastest.0 + positions);
    }
    let (split, last) = (snapshot.split(&lanes[0].destination)?, fastest.min(Seq(slowest.0 + SAMPLE_EVENTS)));
    let (mut sampled, mut found) = (0_i64, 0);
    snapshot.each_envelope(slowest, last, &mut |event| {
        let (seq, owner) = (event.seq, split.lane_of(&event));
        let is_above = |lane: &Cursor| lane.acked_above.as_ref().is_some_and(|above| above.contains(seq));
        for lane in lanes.iter().filter(|lane| seq > lane.acked && !is_above(lane)) {
            sampled += 1;
            found += i64::from(lane.lane == owner);
        }
    })?;
    positions -= sampled;
    let rest = (positions.saturating_mul(found) / sampled.max(1)).max(positions / i64::from(split.lanes.max(1)));
    Ok((head.0 - fastest.0 + found + rest.min(fastest.0 - last.0)).max(1))
}
