//! What the lists of blocked keys and dead letters show of an event, so that it can be recognised.

use litepost_core::Seq;

use super::WaitingEvent;
use crate::dead::DeadSummary;
use crate::stored_error::decode_event_error;
use crate::{Snapshot, StoreError, StoredValue, search, text};

/// Characters of a payload that a list shows.
const PREVIEW_CHARS: usize = 100;
/// Enough bytes for one more character than that.
const PREVIEW_READ_BYTES: usize = 4 * (PREVIEW_CHARS + 1);

/// The start of an event's payload, and its attempts.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct EventPreview {
    /// The start of a text payload, or the size of a binary one.
    pub payload_start: String,
    /// The job's own limit on attempts, or else the destination's; `None` if it is unknown or there is none.
    pub max_attempts: Option<i64>,
    attempts: i64,
}

impl EventPreview {
    /// Previews the first event of a blocked key. `max_attempts` is the configured limit.
    pub fn of_waiting(
        snapshot: &dyn Snapshot,
        row: &WaitingEvent,
        max_attempts: Option<u32>,
    ) -> Result<Self, StoreError> {
        let payload_start = if row.events > 0 { read_payload_preview(snapshot, row.seq)? } else { String::new() };
        Ok(Self::new(payload_start, row.attempts, row.own_max_attempts.or(max_attempts).map(i64::from)))
    }

    /// Previews a dead letter. One that has used up its attempts keeps the limit that applied to it.
    pub fn of_dead(snapshot: &dyn Snapshot, row: &DeadSummary, max_attempts: Option<u32>) -> Result<Self, StoreError> {
        let letter_and_size = snapshot.dead_letter(row.dead_id, PREVIEW_READ_BYTES)?;
        let payload_start =
            letter_and_size.map_or_default(|(letter, total_bytes)| preview_payload(&letter.payload, total_bytes));

        let own_max_attempts =
            snapshot.whole_error(row.dead_id)?.and_then(|error| decode_event_error(&error).max_attempts).map(u32::from);
        let attempt_limit = match own_max_attempts {
            None if row.reason == "max_attempts" => Some(row.attempts),
            _ => own_max_attempts.or(max_attempts).map(i64::from),
        };
        Ok(Self::new(payload_start, row.attempts, attempt_limit))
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

/// Previews the payload of the event at `seq`; empty if that event is not stored.
fn read_payload_preview(snapshot: &dyn Snapshot, seq: Seq) -> Result<String, StoreError> {
    let Some(body) = search::body(snapshot, seq, PREVIEW_READ_BYTES)? else { return Ok(String::new()) };

    let total_bytes = usize::try_from(body.event.payload_bytes).unwrap_or(0);
    Ok(preview_payload(&body.payload, total_bytes))
}

fn preview_payload(payload: &StoredValue, total_bytes: usize) -> String {
    match payload {
        StoredValue::Text(prefix) => text::clip(prefix, PREVIEW_CHARS),
        _ => format!("(binary, {})", text::size(total_bytes as u64)),
    }
}
