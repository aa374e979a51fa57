//! Recurring events: what one is, and the transaction that enqueues its occurrence.
//!
//! Invariant: the stored time of a name never decreases, and an occurrence is enqueued only by the transaction that raises that time to
//! it. So any number of relays may try, without a leader.

mod calendar;

use jiff::Timestamp;
use jiff::tz::TimeZone;
use litepost_core::{Millis, Seq};
use litepost_store::admin::{AdminConnection, CommitOrder};
use litepost_store::operations::RecurringOccurrence;
use litepost_store::{Snapshot, StoreError, locate, meta};
use serde::{Deserialize, Serialize};

pub use self::calendar::CronExpression;

/// A stored time that is further ahead of the clock was written by a wrong clock.
const AHEAD_MS_MAX: i64 = 86_400_000;

/// `[app.NAME.recurring.R]`.
#[derive(Clone, Debug, PartialEq)]
pub struct RecurringEvent {
    pub(crate) app: String,
    pub(crate) name: String,
    pub(crate) cron: CronExpression,
    pub(crate) zone: TimeZone,
    pub(crate) topic: String,
    pub(crate) kind: String,
    pub(crate) payload: String,
    /// The full name of the destination that must have settled the last occurrence.
    pub(crate) wait_for: Option<String>,
    pub(crate) enabled: bool,
}

/// The row of one name.
#[derive(Serialize, Deserialize)]
struct ScheduleRow {
    cron: String,
    time_zone: String,
    /// No occurrence up to this time is enqueued any more.
    time: i64,
    /// The time and the position of the last occurrence. Release 0.1.4 drops them.
    #[serde(skip_serializing_if = "Option::is_none")]
    last_at: Option<i64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    last_seq: Option<i64>,
}

/// The last occurrence, while it is pending at the destination of `wait_for`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[non_exhaustive]
pub struct PendingOccurrence {
    /// The destination's full name.
    pub destination: String,
    /// The event's position.
    pub seq: Seq,
}

/// The state of a name after an attempt to enqueue.
pub(crate) struct ScheduleState {
    /// The stored time.
    pub(crate) time: Millis,
    /// Set if a due occurrence was not enqueued.
    pub(crate) waiting_for: Option<PendingOccurrence>,
}

/// What `status` shows of a recurring event.
#[derive(Debug, Serialize)]
#[non_exhaustive]
pub struct RecurringStatus {
    /// The name of its app.
    pub app: String,
    /// Its name within the app.
    pub name: String,
    /// The type of its events.
    #[serde(rename = "type")]
    pub kind: String,
    /// Its expression.
    pub cron: String,
    /// The time zone of the expression.
    pub time_zone: String,
    /// False if the configuration switches it off. It then has no next occurrence.
    pub enabled: bool,
    /// The next occurrence that will be enqueued, which may be due already.
    pub next_at: Option<Millis>,
    /// The time of the last occurrence that was enqueued.
    pub last_at: Option<Millis>,
    /// The position of that event.
    pub last_seq: Option<Seq>,
    /// Set if the next occurrence is due, and waits for the last one.
    pub waiting_for: Option<PendingOccurrence>,
    /// Set if a wrong clock has put the next occurrence off.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub warning: Option<String>,
}

impl RecurringEvent {
    /// Its name within the app.
    #[must_use]
    pub fn name(&self) -> &str {
        &self.name
    }

    /// Its name with that of its app, as `app.name`.
    #[must_use]
    pub fn full_name(&self) -> String {
        format!("{}.{}", self.app, self.name)
    }

    /// Reads the event's last and next occurrence, and the pending one that a due occurrence waits for, if any.
    /// `snapshot` is `None` for an outbox that does not exist yet.
    pub fn outlook(&self, snapshot: Option<&dyn Snapshot>, now: Millis) -> Result<RecurringStatus, StoreError> {
        let stored_row = snapshot.map(|snapshot| self.read_row(snapshot)).transpose()?.flatten();
        // Use the row as a relay would store it: a new or changed schedule starts no earlier than `now`.
        let ScheduleRow { cron, time_zone, time, last_at, last_seq } = self.row_for_definition(stored_row, now);
        // No occurrence up to this time is enqueued any more.
        let handled_until = Millis(time);

        let due_at = self.cron.latest_due(&self.zone, handled_until, now);
        let next_at = due_at.or_else(|| self.next_after(handled_until)).filter(|_| self.enabled);
        let is_due = next_at.is_some_and(|next_at| next_at <= now);
        let snapshot_if_due = snapshot.filter(|_| is_due);

        Ok(RecurringStatus {
            app: self.app.clone(),
            name: self.name.clone(),
            kind: self.kind.clone(),
            cron,
            time_zone,
            enabled: self.enabled,
            next_at,
            last_at: last_at.map(Millis),
            last_seq: last_seq.map(Seq),
            waiting_for: snapshot_if_due.map(|snapshot| self.pending_occurrence(snapshot)).transpose()?.flatten(),
            warning: clock_warning(handled_until, now),
        })
    }

    /// The last occurrence, if it is still pending at the destination of `wait_for`. A due occurrence waits for it.
    pub(crate) fn pending_occurrence(&self, snapshot: &dyn Snapshot) -> Result<Option<PendingOccurrence>, StoreError> {
        let Some(destination) = self.wait_for.clone() else { return Ok(None) };
        let Some(seq) = self.read_row(snapshot)?.and_then(|row| row.last_seq).map(Seq) else { return Ok(None) };

        // After a repair of the log, another event may have the position. An occurrence has this name as its key.
        let Some(event) = snapshot.event(seq)?.filter(|event| event.key.as_deref() == Some(&self.name)) else {
            return Ok(None);
        };

        let is_pending = locate::is_pending(snapshot, &destination, &event.id, seq)?;
        Ok(is_pending.then_some(PendingOccurrence { destination, seq }))
    }

    pub(crate) fn next_after(&self, after: Millis) -> Option<Millis> {
        self.cron.next_after(&self.zone, after)
    }

    /// Enqueues the latest occurrence that is due, if no relay has. Only a relay's first attempt with this expression
    /// and zone stores them; later ones leave another relay's expression alone.
    pub(crate) fn enqueue(
        &self,
        admin: &dyn AdminConnection,
        is_first_attempt: bool,
        now: Millis,
    ) -> Result<ScheduleState, StoreError> {
        // `VisibleFirst` may release the locks before the sync, so that producers do not wait for the disk.
        let tx = admin.begin("enqueueing a recurring event", CommitOrder::VisibleFirst)?;
        // No occurrence may be enqueued in a copy of the outbox.
        RecurringOccurrence::require_original(&*tx)?;
        let mut row = match self.read_row(&*tx)? {
            Some(row) if !is_first_attempt => row,
            stored_row => self.row_for_definition(stored_row, now),
        };

        // No occurrence up to `row.time` is enqueued any more.
        let due_at = self.cron.latest_due(&self.zone, Millis(row.time), now);
        // With `wait_for`, nothing is enqueued while the previous occurrence is pending at that destination.
        let waiting_for = if due_at.is_some() { self.pending_occurrence(&*tx)? } else { None };
        let occurrence_time = due_at.filter(|_| waiting_for.is_none());
        if let Some(Millis(occurrence_ms)) = occurrence_time {
            let occurrence = self.build_occurrence(&tx.identity()?.origin, Millis(occurrence_ms));
            let Seq(seq) = occurrence.append(&*tx, now)?;
            row.time = occurrence_ms;
            row.last_at = Some(occurrence_ms);
            row.last_seq = Some(seq);
        }

        // An unchanged row means that nothing was enqueued, so there is nothing to commit.
        let row_json = serde_json::json!(row).to_string();
        if tx.stored().setting(&meta::recurring(&self.name))?.as_ref() != Some(&row_json) {
            tx.stored().save_setting(&meta::recurring(&self.name), &row_json)?;
            tx.commit()?;
        }

        if let Some(occurrence) = occurrence_time.map(rfc_3339) {
            tracing::info!(
                app = self.app,
                recurring = self.name,
                occurrence,
                seq = row.last_seq,
                "enqueued a recurring event"
            );
        }
        Ok(ScheduleState { time: Millis(row.time), waiting_for })
    }

    fn read_row(&self, snapshot: &dyn Snapshot) -> Result<Option<ScheduleRow>, StoreError> {
        let row_json = snapshot.stored().setting(&meta::recurring(&self.name))?;
        let row = row_json.map(|json| serde_json::from_str(&json)).transpose();
        row.map_err(|_| StoreError::BadState { table: "litepost_meta", column: "value" })
    }

    /// The row after a relay has started with this definition. A new or changed schedule starts no earlier than `now`,
    /// so none of its past occurrences is due.
    fn row_for_definition(&self, stored_row: Option<ScheduleRow>, now: Millis) -> ScheduleRow {
        let cron = self.cron.normalized_text();
        let time_zone = self.zone.iana_name().unwrap_or("UTC").to_owned();

        match stored_row {
            Some(row) if row.cron == cron && row.time_zone == time_zone => row,
            Some(row) => ScheduleRow { cron, time_zone, time: row.time.max(now.0), ..row },
            None => ScheduleRow { cron, time_zone, time: now.0, last_at: None, last_seq: None },
        }
    }

    /// An occurrence outside the schedule; `None` if that is disabled. Its id is random, because an inbox would drop a scheduled
    /// occurrence with the same one.
    #[must_use]
    pub fn extra_occurrence(&self, now: Millis) -> Option<RecurringOccurrence> {
        self.enabled.then(|| {
            let random_origin = litepost_engine::rng::identity();
            self.build_occurrence(&random_origin, now)
        })
    }

    fn build_occurrence(&self, origin: &str, time: Millis) -> RecurringOccurrence {
        let Self { name, topic, kind, payload, .. } = self.clone();
        RecurringOccurrence { name, id: self.occurrence_id(origin, time), topic, kind, payload, time: rfc_3339(time) }
    }

    /// A UUID of version 7 whose random bits are a hash, so that an occurrence which a restore repeats keeps its id.
    fn occurrence_id(&self, origin: &str, occurrence_time: Millis) -> String {
        let hash_input = serde_json::json!([origin, self.name, occurrence_time.0]).to_string();
        let hash = ring::digest::digest(&ring::digest::SHA256, hash_input.as_bytes());

        let random_bytes = hash.as_ref().first_chunk().unwrap_or(&[0; 10]);
        uuid::Builder::from_unix_timestamp_millis(occurrence_time.0.unsigned_abs(), random_bytes)
            .into_uuid()
            .to_string()
    }
}

/// Explains a stored `time` that is too far ahead.
pub(crate) fn clock_warning(time: Millis, now: Millis) -> Option<String> {
    (time > now.plus(AHEAD_MS_MAX)).then(|| {
        format!(
            "no occurrence is enqueued until {}, because a clock has shown that time; a new name starts afresh",
            rfc_3339(time)
        )
    })
}

/// In UTC, without a fraction of a second.
#[must_use]
pub fn rfc_3339(time: Millis) -> String {
    Timestamp::from_second(time.0.div_euclid(1_000)).unwrap_or(Timestamp::MAX).to_string()
}
