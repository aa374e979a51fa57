//! What the lists of blocked keys and dead letters show of an event, so that it can be recognised.

use litepost_core::Seq;

use super::WaitingEvent;
use crate::dead::DeadSummary;
use crate::{Snapshot, StoreError, StoredValue, search, text};

/// Characters of a payload that a list shows.
const SHOWN_CHARS: usize = 100;
/// Enough bytes for one more character than that.
const READ_BYTES: usize = 4 * (SHOWN_CHARS + 1);

/// The start of an event's payload, and its attempts.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct EventPreview {
    /// The start of a text payload, or the size of a binary one.
    pub payload_start: String,
    /// The destination's limit on attempts; `None` if it is unknown or there is none.
    pub max_attempts: Option<i64>,
    attempts: i64,
}

impl EventPreview {
    /// Of the first event of a blocked key. `max_attempts` is that of the configuration.
    pub fn of_waiting(
        snapshot: &dyn Snapshot,
        row: &WaitingEvent,
        max_attempts: Option<u32>,
    ) -> Result<Self, StoreError> {
        let start = if row.events > 0 { payload_start(snapshot, row.seq)? } else { String::new() };
        Ok(Self::new(start, row.attempts, max_attempts.map(i64::from)))
    }

    /// Of a dead letter. One that has used up its attempts keeps the limit that applied to it.
    pub fn of_dead(snapshot: &dyn Snapshot, row: &DeadSummary, max_attempts: Option<u32>) -> Result<Self, StoreError> {
        let body = snapshot.dead_letter(row.dead_id, READ_BYTES)?;
        let start = body.map(|(letter, bytes)| start_of(&letter.payload, bytes)).unwrap_or_default();
        let limit = if row.reason == "max_attempts" { Some(row.attempts) } else { max_attempts.map(i64::from) };
        Ok(Self::new(start, row.attempts, limit))
    }

    fn new(payload_start: String, attempts: i64, max_attempts: Option<i64>) -> Self {
        Self { payload_start, max_attempts, attempts }
    }

    /// The last failed attempt, as in `attempt 9 of 10`.
    pub fn attempt(&self) -> String {
        match (self.attempts, self.max_attempts) {
            (0, _) => "no attempt used".into(),
            (attempts, Some(limit)) if attempts <= limit => format!("attempt {attempts} of {limit}"),
            (attempts, _) => format!("attempt {attempts}"),
        }
    }
}

fn payload_start(snapshot: &dyn Snapshot, seq: Seq) -> Result<String, StoreError> {
    let body = search::body(snapshot, seq, READ_BYTES)?;
    let start =
        |body: search::EventWithBody| start_of(&body.payload, usize::try_from(body.event.payload_bytes).unwrap_or(0));
    Ok(body.map(start).unwrap_or_default())
}

fn start_of(payload: &StoredValue, bytes: usize) -> String {
    match payload {
        StoredValue::Text(start) => text::clip(start, SHOWN_CHARS),
        _ => format!("(binary, {})", text::size(bytes as u64)),
    }
}
