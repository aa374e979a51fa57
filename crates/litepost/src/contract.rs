//! The SQL contract for Rust, independent of any driver: the INSERT and its bind values.
//!
//! [`crate::enqueue()`] runs it through rusqlite; adapters run the same text through sqlx and others. The statement is
//! defined only here, so every driver writes the same row and passes the same triggers.

use std::borrow::Cow;

use litepost_core::{Millis, Seq};

use crate::enqueue_error::EnqueueError;
use crate::event::{AggregateVersion, NewEvent, NewPayload};

/// The INSERT. Twelve values, in the order of [`OutboxInsert::binds`].
///
/// The table is qualified with `main.`, because a temporary table of the application could shadow the bare name.
pub const INSERT: &str = "INSERT INTO main.litepost_outbox \
    (id, topic, key, type, payload, headers, version, dedup_key, source, created_at, deliver_after, expires_at) \
    VALUES (?1, ?2, ?3, ?4, ?5, ?6, ?7, ?8, ?9, ?10, ?11, ?12)";

/// As [`INSERT`], with the same twelve values, for an event whose version is assigned ([`OutboxInsert::takes_next_version`]).
/// Returns `seq` and `version`, or no row if the deduplication trigger skipped the event.
pub const INSERT_NEXT: &str = "INSERT INTO main.litepost_outbox \
    (id, topic, key, type, payload, headers, version, dedup_key, source, created_at, deliver_after, expires_at) \
    VALUES (?1, ?2, ?3, ?4, ?5, ?6, \
    coalesce(?7, (SELECT coalesce(max(version), 0) + 1 FROM main.litepost_version WHERE topic = ?2 AND key = ?3)), \
    ?8, ?9, ?10, ?11, ?12) RETURNING seq, version";

/// The same for an event that has none of the optional columns but its key, as most have: what is not bound costs
/// nothing. Six values, in the order of [`OutboxInsert::few_binds`].
#[cfg(feature = "rusqlite")]
pub(crate) const INSERT_FEW: &str =
    "INSERT INTO main.litepost_outbox (id, topic, key, type, payload, created_at) VALUES (?1, ?2, ?3, ?4, ?5, ?6)";

/// Cancels scheduled events. Takes [`crate::Cancellation::columns`], and changes one row if it has cancelled anything.
pub const CANCEL: &str = "INSERT INTO main.litepost_relay_cancel (id, topic, dedup_key) VALUES (?1, ?2, ?3)";

/// A stored time in milliseconds. Values that can only be Unix seconds, microseconds or nanoseconds are converted.
///
/// As milliseconds, they would be before March 1973 or after the year 39,000. Common sentinels for "never", such as
/// `i64::MAX`, are outside these ranges.
pub const fn millis(stored: i64) -> Millis {
    Millis(match stored {
        1_000_000_000..100_000_000_000 => stored * 1_000,
        1_200_000_000_000_000..4_000_000_000_000_000 => stored / 1_000,
        1_200_000_000_000_000_000..4_000_000_000_000_000_000 => stored / 1_000_000,
        _ => stored,
    })
}

/// Refuses a reserved topic. Every adapter calls this, because the database's triggers must accept litepost's own events.
pub fn check_topic(topic: &str) -> Result<(), EnqueueError> {
    if litepost_core::is_internal_topic(topic) { Err(EnqueueError::ReservedTopic) } else { Ok(()) }
}

/// One bind value.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum InsertValue<'a> {
    /// NULL
    Null,
    /// INTEGER
    Integer(i64),
    /// TEXT
    Text(Cow<'a, str>),
    /// BLOB
    Blob(&'a [u8]),
}

impl<'a> InsertValue<'a> {
    fn text(text: &'a str) -> Self {
        Self::Text(Cow::Borrowed(text))
    }

    fn payload(payload: &'a NewPayload) -> Self {
        match payload {
            NewPayload::Text(text) => Self::text(text),
            NewPayload::Blob(bytes) => Self::Blob(bytes),
        }
    }

    fn optional_text(text: Option<&'a String>) -> Self {
        text.map_or(Self::Null, |t| Self::text(t))
    }

    fn optional_integer(number: Option<i64>) -> Self {
        number.map_or(Self::Null, Self::Integer)
    }
}

/// An event with the id and the creation time that its row gets.
#[derive(Debug)]
pub struct OutboxInsert<'a> {
    event: &'a NewEvent,
    id: Cow<'a, str>,
    created_at: Millis,
}

impl<'a> OutboxInsert<'a> {
    /// Gives `event` the current time, and an id unless it has one.
    pub fn new(event: &'a NewEvent) -> Self {
        Self::at(event, crate::clock::wall())
    }

    /// As [`OutboxInsert::new`], written at `now`.
    pub fn at(event: &'a NewEvent, now: Millis) -> Self {
        let id =
            event.id.as_ref().map_or_else(|| Cow::Owned(crate::ids::event_id(now)), |id| Cow::Borrowed(id.as_str()));
        Self { event, id, created_at: now }
    }

    /// The event's id.
    pub fn id(&self) -> &str {
        &self.id
    }

    /// The values for [`INSERT_FEW`]; `None` when the event has more than fits there.
    #[cfg(feature = "rusqlite")]
    pub(crate) fn few_binds(&self) -> Option<[InsertValue<'_>; 6]> {
        let event = self.event;
        let more = event.headers.is_some()
            || event.version.is_some()
            || event.dedup_key.is_some()
            || event.source.is_some()
            || event.deliver_after.is_some()
            || event.expires_at.is_some();
        (!more).then(|| {
            [
                InsertValue::text(&self.id),
                InsertValue::text(&event.topic),
                InsertValue::optional_text(event.key.as_ref()),
                InsertValue::text(&event.kind),
                InsertValue::payload(&event.payload),
                InsertValue::Integer(self.created_at.0),
            ]
        })
    }

    /// Whether the event is to be written by [`INSERT_NEXT`].
    pub fn takes_next_version(&self) -> bool {
        self.event.version == Some(AggregateVersion::Next)
    }

    fn given_version(&self) -> Option<i64> {
        match self.event.version {
            Some(AggregateVersion::Given(version)) => Some(version),
            Some(AggregateVersion::Next) | None => None,
        }
    }

    /// The values for [`INSERT`] and [`INSERT_NEXT`].
    pub fn binds(&self) -> [InsertValue<'_>; 12] {
        let event = self.event;
        // A map of JSON values always serialises; the guard would refuse the empty text all the same.
        let headers = event.headers.as_ref().map(|map| serde_json::to_string(map).unwrap_or_default());
        [
            InsertValue::text(&self.id),
            InsertValue::text(&event.topic),
            InsertValue::optional_text(event.key.as_ref()),
            InsertValue::text(&event.kind),
            InsertValue::payload(&event.payload),
            headers.map_or(InsertValue::Null, |json| InsertValue::Text(Cow::Owned(json))),
            InsertValue::optional_integer(self.given_version()),
            // The trigger of format 1 would treat an empty key as a value.
            InsertValue::optional_text(event.dedup_key.as_ref().filter(|key| !key.is_empty())),
            InsertValue::optional_text(event.source.as_ref()),
            InsertValue::Integer(self.created_at.0),
            InsertValue::optional_integer(event.deliver_after),
            InsertValue::optional_integer(event.expires_at),
        ]
    }

    /// The result of [`INSERT`]. No changed row means that the deduplication trigger skipped the event.
    pub fn enqueued(self, rows: u64, last_insert_rowid: i64) -> Enqueued {
        if rows == 0 {
            return Enqueued::Duplicate;
        }
        Enqueued::Written { seq: Seq(last_insert_rowid), version: self.given_version(), id: self.id.into_owned() }
    }

    /// The result of [`INSERT_NEXT`], from the `seq` and `version` that it returned.
    pub fn enqueued_next(self, returned: Option<(i64, i64)>) -> Enqueued {
        match returned {
            None => Enqueued::Duplicate,
            Some((seq, version)) => {
                Enqueued::Written { seq: Seq(seq), version: Some(version), id: self.id.into_owned() }
            }
        }
    }
}

/// What became of an event that was accepted.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Enqueued {
    /// It is in the log, and is delivered once the transaction has committed.
    Written {
        /// Its position.
        seq: Seq,
        /// Its id.
        id: String,
        /// Its version, given or assigned, if it has one.
        version: Option<i64>,
    },
    /// An event with the same topic and `dedup_key` was written within the deduplication window; nothing was added.
    Duplicate,
}

impl Enqueued {
    /// The position, when a row was written.
    pub fn seq(&self) -> Option<Seq> {
        match self {
            Self::Written { seq, .. } => Some(*seq),
            Self::Duplicate => None,
        }
    }

    /// The version, given or assigned, when a row was written that has one.
    pub fn version(&self) -> Option<i64> {
        match self {
            Self::Written { version, .. } => *version,
            Self::Duplicate => None,
        }
    }
}
