//! Turns rows into events, fast: payloads share one buffer per chunk, topics and types are interned.
//!
//! Used by the log reader. Invariant: payload bytes are those in the row, except that a captured row change is rendered
//! as JSON; text that is no UTF-8 elsewhere makes the event defective, with the text as near as Unicode can say it.

use std::collections::HashMap;
use std::sync::Arc;

use bytes::Bytes;
use litepost_core::{Event, LogChunk, Payload, Seq, change};
use rusqlite::types::ValueRef;

use crate::contract::millis;
use crate::stored::optional_time;

/// The columns in the order in which [`ChunkDecoder::push`] asks for them.
macro_rules! columns {
    () => {
        $crate::log::decode::columns!(
            $crate::stored::key!(),
            $crate::stored::deliver_after!(),
            $crate::log::only_for!()
        )
    };
    ($only_for:expr) => {
        $crate::log::decode::columns!("key", "deliver_after", $only_for)
    };
    ($key:expr, $deliver_after:expr, $only_for:expr) => {
        concat!(
            "seq, id, topic, ",
            $key,
            ", type, payload, created_at, headers, version, source, ",
            $deliver_after,
            ", expires_at, ",
            $only_for
        )
    };
}
pub(super) use columns;
/// How many they are.
pub(super) const COLUMNS: i32 = 13;

/// Shares the strings that repeat often: topics and types.
#[derive(Debug, Default)]
struct StringInterner {
    known: HashMap<Box<[u8]>, Arc<str>>,
    last: Option<Arc<str>>,
}

impl StringInterner {
    /// Names that hold more than this are no topics; start over rather than grow.
    const LIMIT: usize = 4_096;

    /// What is shared from now on is not shared with what was read before.
    fn renew(&mut self) {
        self.known.clear();
        self.last = None;
    }

    /// The shared text, and whether it was valid UTF-8.
    #[inline]
    fn intern(&mut self, bytes: &[u8]) -> (Arc<str>, bool) {
        match &self.last {
            Some(last) if last.as_bytes() == bytes => (Arc::clone(last), true),
            _ => self.look_up(bytes),
        }
    }

    /// Kept out of line, so that the comparison with the previous text is inlined into the loop over rows.
    #[inline(never)]
    fn look_up(&mut self, bytes: &[u8]) -> (Arc<str>, bool) {
        if let Some(known) = self.known.get(bytes) {
            self.last = Some(Arc::clone(known));
            return (Arc::clone(known), true);
        }
        let Ok(text) = std::str::from_utf8(bytes) else {
            return (String::from_utf8_lossy(bytes).into(), false);
        };
        if self.known.len() >= Self::LIMIT {
            self.known.clear();
        }
        let shared: Arc<str> = text.into();
        self.known.insert(bytes.into(), Arc::clone(&shared));
        self.last = Some(Arc::clone(&shared));
        (shared, true)
    }
}

/// Large chunks have topics and types of their own: while one thread reads the next chunk another one lets go of the one
/// before, and a count that both change for each event goes to and fro between their processors.
const SHARED_EVENTS_MAX: usize = 256;

/// Builds a chunk, and keeps its buffers for the next one.
#[derive(Debug, Default)]
pub(super) struct ChunkDecoder {
    topics: StringInterner,
    kinds: StringInterner,
    /// How large the last chunk was: the next is likely as large.
    last_events: usize,
    last_bytes: usize,
    events: Vec<Event>,
    /// The payloads, one behind the other, and where each ends.
    buffer: Vec<u8>,
    ends: Vec<usize>,
    weight: usize,
}

impl ChunkDecoder {
    /// Room for as many events as the last chunk had, or twice as many when so many are asked for: chunks grow like that. The
    /// chunk ends with the event that makes it `bytes_max`: room for more would only have to be given back, by a copy.
    pub(super) fn begin(&mut self, events_max: usize, bytes_max: usize) {
        let events = if events_max > self.last_events { (2 * self.last_events).min(events_max) } else { events_max };
        let each = self.last_bytes.div_ceil(self.last_events.max(1));
        let each = each + each / 16;
        let bytes = (events * each).min(bytes_max.saturating_add(each));
        if self.last_events >= SHARED_EVENTS_MAX {
            self.topics.renew();
            self.kinds.renew();
        }
        (self.events, self.ends) = (Vec::with_capacity(events), Vec::with_capacity(events));
        (self.buffer, self.weight) = (Vec::with_capacity(bytes), 0);
    }

    /// What the events weigh that were added so far.
    pub(super) fn weight(&self) -> usize {
        self.weight
    }

    /// Adds the event at `seq`, whose values `column` gives by their numbers.
    pub(super) fn push<'a>(&mut self, seq: Seq, column: impl Fn(usize) -> ValueRef<'a>) {
        let mut defects = RowDefects::default();
        let start = self.buffer.len();
        let event = Event {
            seq,
            id: text(column(1), "id", &mut defects).unwrap_or_default(),
            topic: interned(&mut self.topics, column(2), "topic", &mut defects),
            key: text(column(3), "key", &mut defects),
            kind: interned(&mut self.kinds, column(4), "type", &mut defects),
            payload: self.payload(column(5), &mut defects),
            created_at: millis(integer(column(6)).unwrap_or(0)),
            headers: text(non_empty(column(7)), "headers", &mut defects),
            version: integer(column(8)),
            source: text(non_empty(column(9)), "source", &mut defects),
            deliver_after: integer(column(10)).map(millis),
            expires_at: optional_time(integer(column(11))),
            only_for: text(column(12), "only_for", &mut defects),
            defect: defects.finish(),
        };
        self.ends.push(self.buffer.len());
        self.weight += event.weight() + (self.buffer.len() - start);
        self.events.push(event);
    }

    /// An empty payload of the value's type: its bytes move into their place when the buffer is complete.
    #[inline]
    fn payload(&mut self, value: ValueRef<'_>, defects: &mut RowDefects) -> Payload {
        if let ValueRef::Blob(stored) = value
            && change::is_change(stored)
            && let Some(json) = change::render(stored)
        {
            self.buffer.extend_from_slice(json.as_bytes());
            return Payload::Text(Bytes::new());
        }
        match value {
            ValueRef::Text(bytes) | ValueRef::Blob(bytes) => self.buffer.extend_from_slice(bytes),
            other => defects.add("payload", &format!("is {}, not TEXT or BLOB", other.data_type())),
        }
        if matches!(value, ValueRef::Blob(_)) { Payload::Blob(Bytes::new()) } else { Payload::Text(Bytes::new()) }
    }

    /// The events that were added.
    pub(super) fn finish(&mut self) -> Arc<LogChunk> {
        let (mut events, buffer) = (std::mem::take(&mut self.events), std::mem::take(&mut self.buffer));
        (self.last_events, self.last_bytes) = (events.len(), buffer.len());
        // A small chunk behind a large one would keep the large one's room for as long as it lives.
        if events.capacity() > 2 * events.len() {
            events.shrink_to_fit();
        }
        let buffer = if buffer.capacity() > 2 * buffer.len() { Bytes::copy_from_slice(&buffer) } else { buffer.into() };
        let mut start = 0;
        for (event, end) in events.iter_mut().zip(std::mem::take(&mut self.ends)) {
            let (Payload::Text(bytes) | Payload::Blob(bytes)) = &mut event.payload;
            *bytes = buffer.slice(start..end);
            start = end;
        }
        LogChunk::new(events)
    }
}

#[derive(Default)]
struct RowDefects(Option<String>);

impl RowDefects {
    fn add(&mut self, column: &str, problem: &str) {
        let text = self.0.get_or_insert_default();
        if !text.is_empty() {
            text.push_str("; ");
        }
        text.push_str(column);
        text.push(' ');
        text.push_str(problem);
    }

    fn finish(self) -> Option<Box<str>> {
        self.0.map(String::into_boxed_str)
    }
}

#[inline]
fn text<'a, T: From<&'a str> + From<String>>(value: ValueRef<'a>, column: &str, defects: &mut RowDefects) -> Option<T> {
    // The table is STRICT: anything else is NULL.
    let ValueRef::Text(bytes) = value else { return None };
    Some(std::str::from_utf8(bytes).map_or_else(|_| lossy(bytes, column, defects), Into::into))
}

#[cold]
fn lossy<T: From<String>>(bytes: &[u8], column: &str, defects: &mut RowDefects) -> T {
    defects.add(column, "is not valid UTF-8");
    String::from_utf8_lossy(bytes).into_owned().into()
}

#[inline]
fn interned(interner: &mut StringInterner, value: ValueRef<'_>, column: &str, defects: &mut RowDefects) -> Arc<str> {
    let bytes = match value {
        ValueRef::Text(bytes) => bytes,
        _ => b"",
    };
    let (shared, valid) = interner.intern(bytes);
    if !valid {
        defects.add(column, "is not valid UTF-8");
    }
    shared
}

#[inline]
fn non_empty(value: ValueRef<'_>) -> ValueRef<'_> {
    if matches!(value, ValueRef::Text([])) { ValueRef::Null } else { value }
}

fn integer(value: ValueRef<'_>) -> Option<i64> {
    match value {
        ValueRef::Integer(number) => Some(number),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use rusqlite::Connection;

    use super::*;

    fn chunk(decoder: &mut ChunkDecoder, outbox: &Connection, events: u32) -> Arc<LogChunk> {
        let sql = "WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < ?1) \
             SELECT i, 'id', 't', NULL, '', printf('%.*c', 1000, 'x'), NULL, NULL, NULL, 1, NULL, NULL, NULL FROM n";
        let mut statement = outbox.prepare(sql).unwrap();
        let mut rows = statement.query([events]).unwrap();
        decoder.begin(1_000, usize::MAX);
        while let Some(row) = rows.next().unwrap() {
            decoder.push(Seq(row.get(0).unwrap()), |column| row.get_ref_unwrap(column));
        }
        decoder.finish()
    }

    #[test]
    fn a_small_chunk_keeps_no_room_of_a_large_one() {
        let outbox = Connection::open_in_memory().unwrap();
        let mut decoder = ChunkDecoder::default();
        chunk(&mut decoder, &outbox, 1_000);
        let small = chunk(&mut decoder, &outbox, 1);
        let (Payload::Text(bytes) | Payload::Blob(bytes)) = small.events()[0].payload.clone();
        drop(small);
        assert_eq!(bytes.len(), 1_000);
        // The only one that is left: its buffer can be had back, with all its room.
        let room = bytes.try_into_mut().unwrap().capacity();
        assert!(room < 4_000, "{room} bytes for a payload of 1,000");
    }
    #[test]
    fn large_payloads_get_no_more_room_than_a_chunk_may_have() {
        let outbox = Connection::open_in_memory().unwrap();
        let mut decoder = ChunkDecoder::default();
        chunk(&mut decoder, &outbox, 10);
        let room = |decoder: &mut ChunkDecoder, bytes_max| {
            decoder.begin(1_000, bytes_max);
            decoder.buffer.capacity()
        };
        assert!(room(&mut decoder, usize::MAX) >= 20_000, "chunks grow");
        let little = room(&mut decoder, 4_000);
        assert!((5_000..6_000).contains(&little), "{little}: room for 4,000 bytes and the event that goes beyond");
    }
}
