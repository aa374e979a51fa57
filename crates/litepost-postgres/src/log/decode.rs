//! Turns rows of the log into events.
//!
//! The sequencer has already converted times to milliseconds and removed empty keys. Invariant: payload bytes are unchanged.

use std::sync::Arc;

use bytes::Bytes;
use litepost_core::{Event, LogChunk, Millis, Payload, Seq};
use litepost_store::StoreError;
use tokio_postgres::Row;

use crate::db::RowColumns as _;

/// SQL for the destination that a row is addressed to, after any rename of that destination.
macro_rules! only_for {
    () => {
        "CASE WHEN only_for <> '' THEN \
         coalesce((SELECT value FROM litepost_meta WHERE name = 'only_for:' || seq), only_for) END"
    };
}
pub(crate) use only_for;

/// The columns of `litepost_log` or `litepost_aside` that [`decode`] reads.
macro_rules! columns {
    () => {
        concat!(
            "seq, id, topic, key, type, payload, is_binary, created_at, headers, version, source, deliver_after, \
             expires_at, ",
            $crate::log::only_for!(),
            " AS only_for"
        )
    };
}
pub(crate) use columns;

/// Decodes rows that start with [`columns`].
pub(crate) fn decode(rows: &[Row]) -> Result<Arc<LogChunk>, StoreError> {
    events(rows).map(LogChunk::new)
}

pub(super) fn events(rows: &[Row]) -> Result<Vec<Event>, StoreError> {
    let mut events = Vec::with_capacity(rows.len());
    for row in rows {
        events.push(event(events.last(), row)?);
    }
    Ok(events)
}

/// Shares the topic and the type with `previous` if they are equal.
fn event(previous: Option<&Event>, row: &Row) -> Result<Event, StoreError> {
    let shared = |known: Option<&Arc<str>>, text: &str| {
        known.filter(|known| &***known == text).map_or_else(|| Arc::from(text), Arc::clone)
    };
    let text = |index| row.column::<Option<&str>>(index).map(|text| text.filter(|text| !text.is_empty()));
    let time = |index| row.column::<Option<i64>>(index).map(|time| time.map(Millis));
    let payload = Bytes::copy_from_slice(row.column(5)?);
    Ok(Event {
        seq: Seq(row.column(0)?),
        id: row.column::<&str>(1)?.into(),
        topic: shared(previous.map(|event| &event.topic), row.column(2)?),
        key: text(3)?.map(Into::into),
        kind: shared(previous.map(|event| &event.kind), row.column(4)?),
        payload: if row.column(6)? { Payload::Blob(payload) } else { Payload::Text(payload) },
        created_at: Millis(row.column(7)?),
        headers: text(8)?.map(Into::into),
        version: row.column(9)?,
        source: text(10)?.map(Into::into),
        deliver_after: time(11)?,
        expires_at: time(12)?,
        only_for: text(13)?.map(Into::into),
        defect: None,
    })
}
