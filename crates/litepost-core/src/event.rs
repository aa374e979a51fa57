//! An event as it is delivered: read from the log once, shared by every destination, and never changed.
//!
//! Invariant: a [`LogChunk`] is immutable once built, so destinations share it without a lock.

use std::ops::Deref;
use std::sync::Arc;

use bytes::Bytes;

use crate::{InlineStr, Millis, Seq};

/// The body of an event, with the type it has in the log.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Payload {
    /// TEXT. SQLite does not validate UTF-8, so the bytes may be invalid: see [`Payload::as_str`].
    Text(Bytes),
    /// BLOB.
    Blob(Bytes),
}

impl Payload {
    /// The bytes as stored in the log.
    #[must_use]
    #[inline]
    pub fn bytes(&self) -> &Bytes {
        match self {
            Self::Text(b) | Self::Blob(b) => b,
        }
    }

    /// The text, when the column is TEXT and holds valid UTF-8.
    #[must_use]
    pub fn as_str(&self) -> Option<&str> {
        match self {
            Self::Text(b) => std::str::from_utf8(b).ok(),
            Self::Blob(_) => None,
        }
    }
}

/// One row of `litepost_outbox`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Event {
    /// Position in the log.
    pub seq: Seq,
    /// Stable and globally unique; what consumers use to recognise a redelivery.
    pub id: InlineStr,
    /// The name by which destinations select the event. Shared, since a batch has few topics.
    pub topic: Arc<str>,
    /// Ordering key: the aggregate's id. Events without one are ordered by topic.
    pub key: Option<InlineStr>,
    /// What happened, for example `OrderCreated`; `sql` marks a statement event.
    pub kind: Arc<str>,
    /// The body.
    pub payload: Payload,
    /// A JSON object as text, when the producer gave one.
    pub headers: Option<Box<str>>,
    /// Version of the aggregate, when the producer keeps one.
    pub version: Option<i64>,
    /// The program or host that wrote it, when the producer gave one.
    pub source: Option<Box<str>>,
    /// When the row was written, by the producer's clock.
    pub created_at: Millis,
    /// The earliest time of delivery.
    pub deliver_after: Option<Millis>,
    /// The time from which the event is dead-lettered as expired instead of delivered.
    pub expires_at: Option<Millis>,
    /// Set on a replayed dead letter: the only destination that takes it.
    pub only_for: Option<Box<str>>,
    /// Why the row is malformed, such as a topic that is not UTF-8. No destination receives such an event: it is
    /// dead-lettered with this text, and its row is left unchanged.
    pub defect: Option<Box<str>>,
}

impl Event {
    /// A plain event for tests and builders: everything optional is absent.
    #[must_use]
    pub fn new(seq: Seq, id: &str, topic: &str, payload: &str) -> Self {
        Self {
            seq,
            id: id.into(),
            topic: topic.into(),
            key: None,
            kind: "".into(),
            payload: Payload::Text(Bytes::copy_from_slice(payload.as_bytes())),
            headers: None,
            version: None,
            source: None,
            created_at: Millis(0),
            deliver_after: None,
            expires_at: None,
            only_for: None,
            defect: None,
        }
    }

    /// Roughly what the event occupies in memory, in bytes; what `max_in_flight_bytes` counts.
    #[must_use]
    #[inline]
    pub fn weight(&self) -> usize {
        const FIXED: usize = 192;
        FIXED
            + self.payload.bytes().len()
            + self.headers.as_ref().map_or(0, |h| h.len())
            + self.key.as_ref().map_or(0, |k| k.as_bytes().len())
    }
}

/// Consecutive events of the log, read once and shared by all destinations.
#[derive(Debug)]
pub struct LogChunk {
    events: Vec<Event>,
    pruned_upto: Seq,
    /// See [`EventRef::original`].
    original: Option<EventRef>,
}

impl LogChunk {
    /// Wraps events that were read in one snapshot, in order.
    #[must_use]
    pub fn new(events: Vec<Event>) -> Arc<Self> {
        Self::with_gaps(events, Seq::ZERO)
    }

    /// Wraps events from a part of the log that was pruned up to `pruned_upto`, except for the events still needed.
    #[must_use]
    pub fn with_gaps(events: Vec<Event>, pruned_upto: Seq) -> Arc<Self> {
        Arc::new(Self { events, pruned_upto, original: None })
    }

    /// Up to this position, a gap before or between the events is not a loss.
    #[must_use]
    pub fn pruned_upto(&self) -> Seq {
        self.pruned_upto
    }

    /// The events, ascending by `seq`.
    #[must_use]
    pub fn events(&self) -> &[Event] {
        &self.events
    }
}

/// One event of a shared [`LogChunk`]: cheap to clone, keeps the chunk alive.
#[derive(Clone, Debug)]
pub struct EventRef {
    chunk: Arc<LogChunk>,
    index: usize,
}

impl EventRef {
    /// Refers to `chunk.events()[index]`; `None` when there is no such event.
    #[must_use]
    pub fn new(chunk: &Arc<LogChunk>, index: usize) -> Option<Self> {
        (index < chunk.events.len()).then(|| Self { chunk: Arc::clone(chunk), index })
    }

    /// Whether both refer to the very same event of the same chunk, and not merely to one with the same position.
    #[must_use]
    pub fn is(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.chunk, &other.chunk) && self.index == other.index
    }

    /// Refers to `event`, which a destination gets in place of this one.
    #[doc(hidden)]
    #[must_use]
    pub fn replaced_by(&self, event: Event) -> Self {
        let chunk = LogChunk { events: vec![event], pruned_upto: Seq::ZERO, original: Some(self.original().clone()) };
        Self { chunk: Arc::new(chunk), index: 0 }
    }

    /// The event as the log has it, before any [`EventRef::replaced_by`].
    #[doc(hidden)]
    #[must_use]
    pub fn original(&self) -> &Self {
        self.chunk.original.as_ref().unwrap_or(self)
    }
}

impl From<Event> for EventRef {
    fn from(event: Event) -> Self {
        Self { chunk: LogChunk::new(vec![event]), index: 0 }
    }
}

impl Deref for EventRef {
    type Target = Event;

    #[inline]
    fn deref(&self) -> &Event {
        &self.chunk.events[self.index]
    }
}
