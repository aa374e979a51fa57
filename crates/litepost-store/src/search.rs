//! Finds events by id, key, topic, type or time.
//!
//! The log has no index except its position, because every enqueue would pay for one. A search therefore reads from the newest
//! event backwards, stops after a given number of rows, and reports where to continue.

use std::collections::BTreeMap;
use std::ops::ControlFlow;

use litepost_core::{Millis, Seq, TopicFilter};
use serde::Serialize;
use serde_json::value::{RawValue, to_raw_value};

use crate::snapshot::ScanDirection;
use crate::{Snapshot, StoreError, StoredValue};

/// The conditions of a search; all that are given must match.
#[derive(Clone, Debug, Default)]
pub struct SearchQuery {
    /// The event's id.
    pub id: Option<String>,
    /// Its key.
    pub key: Option<String>,
    /// Its topic: a name or a pattern.
    pub topics: Option<TopicFilter>,
    /// Its type.
    pub kind: Option<String>,
    /// Written at or after this time.
    pub since: Option<Millis>,
    /// Written before this time.
    pub until: Option<Millis>,
    /// Before this position, to continue a search.
    pub before: Option<Seq>,
    /// The maximum number of results.
    pub limit: usize,
    /// The maximum number of rows to read.
    pub rows_max: i64,
}

/// An event without its body.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct SearchHit {
    /// Its position.
    pub seq: Seq,
    /// Its id.
    pub id: String,
    /// Its topic.
    pub topic: String,
    /// Its key.
    pub key: Option<String>,
    /// Its type.
    #[serde(rename = "type")]
    pub kind: String,
    /// When it was written, in milliseconds since the Unix epoch.
    pub created_at: Millis,
    /// The size of its payload.
    pub payload_bytes: i64,
}

/// The result of a search.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct SearchResults {
    /// The matching events, newest first.
    pub events: Vec<SearchHit>,
    /// The `before` that continues the search; `None` if it reached the oldest event.
    pub next_before: Option<Seq>,
}

/// An event with its body.
#[derive(Clone, Debug, PartialEq)]
pub struct EventWithBody {
    /// Everything but the body.
    pub event: SearchHit,
    /// The payload as it is stored.
    pub payload: StoredValue,
    /// A JSON object as text.
    pub headers: Option<String>,
    /// The aggregate's version.
    pub version: Option<i64>,
    /// The program that wrote the event.
    pub source: Option<String>,
    /// The earliest time of delivery.
    pub deliver_after: Option<Millis>,
    /// The time from which the event is no longer delivered.
    pub expires_at: Option<Millis>,
}

/// Reads the stored events backwards from `query.before`, or from the newest one.
pub fn search(snapshot: &dyn Snapshot, query: &SearchQuery) -> Result<SearchResults, StoreError> {
    let mut results = SearchResults { events: Vec::new(), next_before: None };
    if query.rows_max == 0 {
        return Ok(results);
    }

    let last_seq = Seq(query.before.map_or(i64::MAX, |before_seq| before_seq.0.saturating_sub(1)));
    let mut rows_read = 0;
    snapshot.each_event(Seq::ZERO..=last_seq, ScanDirection::Descending, &mut |mut event| {
        rows_read += 1;
        // An empty key counts as no key.
        event.key.take_if(|key| key.is_empty());

        let seq = event.seq;
        let is_match = query.matches(&event);
        if is_match {
            results.events.push(event);
        }

        let is_page_full = is_match && results.events.len() >= query.limit;
        if rows_read == query.rows_max || is_page_full {
            results.next_before = Some(seq);
            return ControlFlow::Break(());
        }
        ControlFlow::Continue(())
    })?;

    Ok(results)
}

/// The event at `seq`, with at most the first `bytes_max` bytes of its payload; `None` if it is not stored.
pub fn body(snapshot: &dyn Snapshot, seq: Seq, bytes_max: usize) -> Result<Option<EventWithBody>, StoreError> {
    let Some(mut body) = snapshot.event_body(seq, bytes_max)? else { return Ok(None) };

    // Empty text counts as absent.
    for field in [&mut body.event.key, &mut body.headers, &mut body.source] {
        field.take_if(|text| text.is_empty());
    }
    Ok(Some(body))
}

/// Adds stored `headers` to an event's JSON object. They are not parsed, so any depth and every digit is kept. Text that is not
/// JSON becomes a string.
#[must_use]
pub fn with_headers(document: &serde_json::Value, headers: Option<&str>) -> BTreeMap<String, Box<RawValue>> {
    let fields = document.as_object().into_iter().flatten();
    let mut raw_fields: BTreeMap<_, _> =
        fields.map(|(name, value)| (name.clone(), to_raw_value(value).unwrap_or_default())).collect();

    // JSON allows a line break only between tokens, where a space means the same.
    let to_raw_json =
        |text: &str| RawValue::from_string(text.replace(['\n', '\r'], " ")).or_else(|_| to_raw_value(text)).ok();
    let raw_headers = headers.filter(|text| !text.is_empty()).and_then(to_raw_json).unwrap_or_default();

    raw_fields.insert("headers".into(), raw_headers);
    raw_fields
}

impl SearchQuery {
    /// Finds the newest `count` events.
    pub fn newest(count: usize) -> Self {
        Self { limit: count, rows_max: i64::MAX, ..Self::default() }
    }

    fn matches(&self, event: &SearchHit) -> bool {
        self.id.as_ref().is_none_or(|id| *id == event.id)
            && self.key.as_ref().is_none_or(|key| Some(key) == event.key.as_ref())
            && self.topics.as_ref().is_none_or(|topics| topics.matches(&event.topic))
            && self.kind.as_ref().is_none_or(|kind| *kind == event.kind)
            && self.since.is_none_or(|since| event.created_at >= since)
            && self.until.is_none_or(|until| event.created_at < until)
    }
}
