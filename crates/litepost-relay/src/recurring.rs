//! Recurring events: what one is, and the transaction that enqueues its occurrence.
//!
//! Invariant: the stored time of a name never decreases, and an occurrence is enqueued only by the transaction that raises that time to
//! it. So any number of relays may try, without a leader.

mod calendar;

use jiff::Timestamp;
use jiff::tz::TimeZone;
use litepost_core::Millis;
use litepost_store::admin::{Admin, AdminTx, Commit, OwnEvent};
use litepost_store::meta;
use litepost_store::{Snapshot, StoreError};
use serde::{Deserialize, Serialize};

pub use self::calendar::Expression;

/// A stored time that is further ahead of the clock was written by a wrong clock.
const AHEAD_MS_MAX: i64 = 86_400_000;

/// `[app.NAME.recurring.R]`.
#[derive(Clone, Debug, PartialEq)]
pub struct Recurring {
    pub(crate) name: String,
    pub(crate) cron: Expression,
    pub(crate) zone: TimeZone,
    pub(crate) topic: String,
    pub(crate) kind: String,
    pub(crate) payload: String,
}

/// The row of one name.
#[derive(Serialize, Deserialize)]
struct Row {
    cron: String,
    time_zone: String,
    /// No occurrence up to this time is enqueued any more.
    time: i64,
}

/// What `status` shows of a recurring event.
#[derive(Debug, Serialize)]
#[non_exhaustive]
pub struct Outlook {
    /// Its name within the app.
    pub name: String,
    /// Its expression.
    pub cron: String,
    /// The time zone of the expression.
    pub time_zone: String,
    /// The next occurrence that will be enqueued, which may be due already.
    pub next_at: Option<Millis>,
    /// Set if a wrong clock has put that off.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub warning: Option<String>,
}

impl Recurring {
    /// Reads when it occurs next. `snapshot` is `None` for an outbox that does not exist yet.
    pub fn outlook(&self, snapshot: Option<&dyn Snapshot>, now: Millis) -> Result<Outlook, StoreError> {
        let Row { cron, time_zone, time } =
            self.registered(snapshot.map(|state| self.read(state)).transpose()?.flatten(), now);
        let time = Millis(time);
        let next_at = self.cron.latest(&self.zone, time, now).or_else(|| self.next(time));
        Ok(Outlook { name: self.name.clone(), cron, time_zone, next_at, warning: clock_warning(time, now) })
    }

    pub(crate) fn next(&self, after: Millis) -> Option<Millis> {
        self.cron.next(&self.zone, after)
    }

    /// Enqueues the latest occurrence that is due, if no relay has. `is_first` marks this relay's first attempt with this expression
    /// and zone; later ones leave another relay's expression alone. Returns the stored time.
    pub(crate) fn enqueue(&self, admin: &dyn Admin, is_first: bool, now: Millis) -> Result<Millis, StoreError> {
        let tx = admin.begin("enqueueing a recurring event", Commit::VisibleFirst)?;
        if tx.is_copy() {
            return Err(StoreError::Refused {
                message: "the outbox is a copy".into(),
                way_out: "see `litepost adopt`",
            });
        }
        let mut row = match self.read(&*tx)? {
            Some(row) if !is_first => row,
            stored => self.registered(stored, now),
        };
        if let Some(occurrence) = self.cron.latest(&self.zone, Millis(row.time), now) {
            self.append(&*tx, occurrence, now)?;
            row.time = occurrence.0;
        }
        let json = serde_json::json!(row).to_string();
        if tx.stored().setting(&meta::recurring(&self.name))?.as_ref() != Some(&json) {
            tx.stored().save_setting(&meta::recurring(&self.name), &json)?;
            tx.commit()?;
        }
        Ok(Millis(row.time))
    }

    fn read(&self, snapshot: &dyn Snapshot) -> Result<Option<Row>, StoreError> {
        let row = snapshot
            .stored()
            .setting(&meta::recurring(&self.name))?
            .map(|json| serde_json::from_str(&json))
            .transpose();
        row.map_err(|_| StoreError::BadState { table: "litepost_meta", column: "value" })
    }

    /// The row after a relay has started with this definition.
    fn registered(&self, stored: Option<Row>, now: Millis) -> Row {
        let (cron, time_zone) = (self.cron.text(), self.zone.iana_name().unwrap_or("UTC").to_owned());
        match stored {
            Some(row) if row.cron == cron && row.time_zone == time_zone => row,
            _ => Row { cron, time_zone, time: stored.map_or(now.0, |row| row.time.max(now.0)) },
        }
    }

    fn append(&self, tx: &dyn AdminTx, occurrence: Millis, now: Millis) -> Result<(), StoreError> {
        let (id, headers) =
            (self.id(&tx.identity()?.origin, occurrence), serde_json::json!({ "occurrence": rfc_3339(occurrence) }));
        let Self { name, topic, kind, payload, .. } = self;
        match tx
            .append_event(OwnEvent { id: &id, topic, key: name, kind, payload, headers: &headers.to_string() }, now)?
        {
            Some(_) => Ok(()),
            None => Err(StoreError::Refused {
                message: "the outbox is full".into(),
                way_out: "deliver the pending events, or raise max_pending or max_pending_bytes",
            }),
        }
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
