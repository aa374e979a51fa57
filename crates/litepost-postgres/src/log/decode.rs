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

/// The columns of `litepost_log` or `litepost_aside` that [`decode_chunk`] reads.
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
pub(crate) fn decode_chunk(rows: &[Row]) -> Result<Arc<LogChunk>, StoreError> {
    decode_events(rows).map(LogChunk::new)
}

pub(super) fn decode_events(rows: &[Row]) -> Result<Vec<Event>, StoreError> {
    let mut events = Vec::with_capacity(rows.len());
    for row in rows {
        events.push(decode_event(events.last(), row)?);
    }
    Ok(events)
}

/// Decodes a row of the log. Reuses the topic and type strings of `previous` if they are equal, to save allocations.
fn decode_event(previous: Option<&Event>, row: &Row) -> Result<Event, StoreError> {
    let share_or_allocate = |previous_text: Option<&Arc<str>>, text: &str| {
        previous_text.filter(|previous_text| &***previous_text == text).map_or_else(|| Arc::from(text), Arc::clone)
    };
    let non_empty_text = |index| row.column::<Option<&str>>(index).map(|text| text.filter(|text| !text.is_empty()));
    let payload = Bytes::copy_from_slice(row.column(5)?);

    Ok(Event {
        seq: Seq(row.column(0)?),
        id: row.column::<&str>(1)?.into(),
        topic: share_or_allocate(previous.map(|event| &event.topic), row.column(2)?),
        key: non_empty_text(3)?.map(Into::into),
        kind: share_or_allocate(previous.map(|event| &event.kind), row.column(4)?),
        // Column 6 is `is_binary`.
        payload: if row.column(6)? { Payload::Blob(payload) } else { Payload::Text(payload) },
        created_at: Millis(row.column(7)?),
        headers: non_empty_text(8)?.map(Into::into),
        version: row.column(9)?,
        source: non_empty_text(10)?.map(Into::into),
        deliver_after: row.optional_millis(11)?,
        expires_at: row.optional_millis(12)?,
        only_for: non_empty_text(13)?.map(Into::into),
        defect: None,
    })
}
