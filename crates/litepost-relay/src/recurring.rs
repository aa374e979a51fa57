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

// Names from earlier releases.
#[doc(no_inline)]
pub use self::{CronExpression as Expression, RecurringEvent as Recurring, RecurringStatus as Outlook};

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

    /// Reads when it occurs next. `snapshot` is `None` for an outbox that does not exist yet.
    pub fn outlook(&self, snapshot: Option<&dyn Snapshot>, now: Millis) -> Result<RecurringStatus, StoreError> {
        let ScheduleRow { cron, time_zone, time, last_at, last_seq } =
            self.registered(snapshot.map(|state| self.read(state)).transpose()?.flatten(), now);
        let time = Millis(time);
        let next_at = self.cron.latest(&self.zone, time, now).or_else(|| self.next(time)).filter(|_| self.enabled);
        let if_due = snapshot.filter(|_| next_at.is_some_and(|at| at <= now));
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
            waiting_for: if_due.map(|state| self.pending_occurrence(state)).transpose()?.flatten(),
            warning: clock_warning(time, now),
        })
    }

    /// What a due occurrence would wait for.
    pub(crate) fn pending_occurrence(&self, snapshot: &dyn Snapshot) -> Result<Option<PendingOccurrence>, StoreError> {
        let Some(destination) = self.wait_for.clone() else { return Ok(None) };
        let Some(seq) = self.read(snapshot)?.and_then(|row| row.last_seq).map(Seq) else { return Ok(None) };
        // After a repair of the log, another event may have the position.
        let Some(event) = snapshot.event(seq)?.filter(|event| event.key.as_deref() == Some(&self.name)) else {
            return Ok(None);
        };
        Ok(locate::is_pending(snapshot, &destination, &event.id, seq)?
            .then_some(PendingOccurrence { destination, seq }))
    }

    pub(crate) fn next(&self, after: Millis) -> Option<Millis> {
        self.cron.next(&self.zone, after)
    }

    /// Enqueues the latest occurrence that is due, if no relay has. `is_first` marks this relay's first attempt with this expression
    /// and zone; later ones leave another relay's expression alone.
    pub(crate) fn enqueue(
        &self,
        admin: &dyn AdminConnection,
        is_first: bool,
        now: Millis,
    ) -> Result<ScheduleState, StoreError> {
        let tx = admin.begin("enqueueing a recurring event", CommitOrder::VisibleFirst)?;
        RecurringOccurrence::require_original(&*tx)?;
        let mut row = match self.read(&*tx)? {
            Some(row) if !is_first => row,
            stored => self.registered(stored, now),
        };
        let due = self.cron.latest(&self.zone, Millis(row.time), now);
        let waiting_for = if due.is_some() { self.pending_occurrence(&*tx)? } else { None };
        let enqueued = due.filter(|_| waiting_for.is_none());
        if let Some(occurrence) = enqueued {
            let seq = self.occurrence(&tx.identity()?.origin, occurrence).append(&*tx, now)?;
            (row.time, row.last_at, row.last_seq) = (occurrence.0, Some(occurrence.0), Some(seq.0));
        }
        let json = serde_json::json!(row).to_string();
        if tx.stored().setting(&meta::recurring(&self.name))?.as_ref() != Some(&json) {
            tx.stored().save_setting(&meta::recurring(&self.name), &json)?;
            tx.commit()?;
        }
        if let Some(occurrence) = enqueued.map(rfc_3339) {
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

    fn read(&self, snapshot: &dyn Snapshot) -> Result<Option<ScheduleRow>, StoreError> {
        let row = snapshot
            .stored()
            .setting(&meta::recurring(&self.name))?
            .map(|json| serde_json::from_str(&json))
            .transpose();
        row.map_err(|_| StoreError::BadState { table: "litepost_meta", column: "value" })
    }

    /// The row after a relay has started with this definition.
    fn registered(&self, stored: Option<ScheduleRow>, now: Millis) -> ScheduleRow {
        let (cron, time_zone) = (self.cron.text(), self.zone.iana_name().unwrap_or("UTC").to_owned());
        match stored {
            Some(row) if row.cron == cron && row.time_zone == time_zone => row,
            Some(row) => ScheduleRow { cron, time_zone, time: row.time.max(now.0), ..row },
            None => ScheduleRow { cron, time_zone, time: now.0, last_at: None, last_seq: None },
        }
    }

    /// An occurrence outside the schedule; `None` if that is disabled. Its id is random, because an inbox would drop a scheduled
    /// occurrence with the same one.
    #[must_use]
    pub fn extra_occurrence(&self, now: Millis) -> Option<RecurringOccurrence> {
        self.enabled.then(|| self.occurrence(&litepost_engine::rng::identity(), now))
    }

    fn occurrence(&self, origin: &str, time: Millis) -> RecurringOccurrence {
        let Self { name, topic, kind, payload, .. } = self.clone();
        RecurringOccurrence { name, id: self.id(origin, time), topic, kind, payload, time: rfc_3339(time) }
    }

    /// A UUID of version 7 whose random bits are a hash, so that an occurrence which a restore repeats keeps its id.
    fn id(&self, origin: &str, occurrence: Millis) -> String {
        let input = serde_json::json!([origin, self.name, occurrence.0]).to_string();
        let hash = ring::digest::digest(&ring::digest::SHA256, input.as_bytes());
        let bits = hash.as_ref().first_chunk().unwrap_or(&[0; 10]);
        uuid::Builder::from_unix_timestamp_millis(occurrence.0.unsigned_abs(), bits).into_uuid().to_string()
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
