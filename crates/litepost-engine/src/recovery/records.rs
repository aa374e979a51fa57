//! The records of what a lane has applied in log order: one per transaction, with the position and hash of each event.
//!
//! A watermark proves nothing to an outbox that lacks its event, but a record does. Events out of log order need none, because each
//! has an entry. Invariant: a row's records span disjoint ranges of positions, so they are unbroken if their spans add up.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD_NO_PAD;
use litepost_core::EventRef;

use super::hash::{HashPrefix, hash_prefix, parse_hash_prefix};
use super::ledger::LedgerMark;

/// One transaction.
#[derive(Clone, Debug)]
pub struct TransactionRecord {
    /// The watermark before it.
    pub previous: i64,
    /// The watermark after it.
    pub seq: i64,
    /// How many of its events are replays.
    pub replays: i64,
    /// Base64 of, for each event: as LEB128, twice its distance from the position before, plus 1 for a replay; then 12 bytes of its
    /// hash.
    pub events: String,
}

impl TransactionRecord {
    /// Encodes a transaction that applies `events` in order. Each event becomes a LEB128 header and a hash prefix.
    pub(super) fn new(previous_watermark: i64, events: &[&EventRef]) -> Self {
        const ESTIMATED_BYTES_PER_EVENT: usize = 14;
        let mut bytes = Vec::with_capacity(events.len() * ESTIMATED_BYTES_PER_EVENT);
        let mut last_seq = previous_watermark;
        let mut replays = 0;

        for event in events {
            let is_replay = event.only_for.is_some();
            let distance = (event.seq.0 - last_seq).unsigned_abs();
            let mut header = distance << 1 | u64::from(is_replay);
            while header >= 0x80 {
                bytes.push(header.to_le_bytes()[0] | 0x80);
                header >>= 7;
            }
            bytes.push(header.to_le_bytes()[0]);
            bytes.extend(hash_prefix(event));

            last_seq = event.seq.0;
            replays += i64::from(is_replay);
        }

        Self { previous: previous_watermark, seq: last_seq, replays, events: STANDARD_NO_PAD.encode(bytes) }
    }
}

#[derive(Clone, Copy, Debug)]
pub(super) struct RecordedEvent {
    pub(super) seq: i64,
    pub(super) hash: HashPrefix,
    pub(super) is_replay: bool,
}

/// Which records of a row a lane needs.
#[derive(Clone, Copy, Debug)]
pub struct RecordRange {
    /// The row's index in [`super::Ledger::rows`].
    pub row: usize,
    /// Only the records that end after this position matter.
    pub after: i64,
    /// Of those, the lane needs the events of the ones that begin before this position, of those with replays, and of the last.
    pub before: i64,
}

/// The transaction records that were read for one ledger row.
#[derive(Clone, Debug, Default)]
pub struct LoadedRecords {
    /// Where the first one begins, and the number of positions that all of them span.
    extent: Option<(i64, i64)>,
    pub(super) events: Vec<RecordedEvent>,
    is_damaged: bool,
}

impl LoadedRecords {
    /// Sets where the records after [`RecordRange::after`] start (their lowest `previous`), and how many positions they
    /// span (the sum of `seq - previous`).
    pub fn set_extent(&mut self, start_seq: i64, position_count: i64) {
        self.extent = Some((start_seq, position_count));
    }

    /// Adds the events of the next record.
    pub fn add(&mut self, previous_watermark: i64, encoded_events: &str) {
        let bytes = STANDARD_NO_PAD.decode(encoded_events).ok();
        let events = bytes.and_then(|bytes| decode_events(previous_watermark, &bytes));
        self.is_damaged |= events.is_none();
        self.events.extend(events.into_iter().flatten());
    }

    /// The position after which the records list every event that the row with this `mark` has applied in order. `None`
    /// unless they form an unbroken chain up to its watermark.
    pub(super) fn complete_from(&self, mark: &LedgerMark) -> Option<i64> {
        let (start_seq, position_count) = self.extent?;
        let last_event = self.events.last()?;

        // A rename by an earlier release leaves the records behind, where they may meet another destination's row.
        let ends_at_mark = last_event.seq == mark.seq && Some(last_event.hash) == parse_hash_prefix(&mark.last_hash);
        // Records never overlap, so none is missing if their spans add up.
        let is_complete = ends_at_mark && !self.is_damaged && start_seq + position_count == mark.seq;
        is_complete.then_some(start_seq)
    }
}

/// Decodes the events of a record that starts after `seq`; `None` if it is damaged. Each event is a LEB128 header
/// (twice its distance from the previous position, plus 1 for a replay) and a hash prefix.
fn decode_events(mut seq: i64, mut bytes: &[u8]) -> Option<Vec<RecordedEvent>> {
    let mut events = Vec::new();
    while !bytes.is_empty() {
        let header_len = bytes.iter().take(9).position(|byte| *byte < 0x80)? + 1;
        let (header_bytes, after_header) = bytes.split_at(header_len);
        let header = header_bytes.iter().rev().fold(0, |value, byte| value << 7 | i64::from(byte & 0x7f));
        let (hash, after_hash) = after_header.split_first_chunk()?;

        seq = seq.checked_add(header >> 1)?;
        bytes = after_hash;
        events.push(RecordedEvent { seq, hash: *hash, is_replay: header & 1 == 1 });
    }
    Some(events)
}

#[cfg(test)]
mod tests {
    use litepost_core::{Event, LogChunk, Seq};

    use super::*;
    use crate::recovery::hash;

    #[test]
    fn the_format_is_pinned_and_damage_makes_records_incomplete() {
        let events = [3, 300]
            .map(|seq| EventRef::new(&LogChunk::new(vec![Event::new(Seq(seq), "id", "orders", "{}")]), 0).unwrap());
        let record = TransactionRecord::new(2, &[&events[0], &events[1]]);
        assert_eq!((record.seq, &*record.events), (300, "As5QPpXe2dm7wFtuYNIEzlA+ld7Z2bvAW25g"));
        let mark = LedgerMark { seq: 300, last_hash: hash(&events[1]), ..LedgerMark::default() };
        for (text, expected) in [(&record.events[..], Some(2)), (&record.events[..32], None), ("?", None)] {
            let mut records = LoadedRecords::default();
            records.set_extent(2, 298);
            records.add(2, text);
            assert_eq!(records.complete_from(&mark), expected, "{text}");
        }
    }
}
