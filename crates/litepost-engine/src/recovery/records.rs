//! The records of what a lane has applied in log order: one per transaction, with the position and hash of each event.
//!
//! A watermark proves nothing to an outbox that lacks its event, but a record does. Events out of log order need none, because each
//! has an entry. Invariant: a row's records span disjoint ranges of positions, so they are unbroken if their spans add up.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD_NO_PAD;
use litepost_core::EventRef;

use super::hash::{HashPrefix, prefix, prefix_of_text};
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
    pub(super) fn new(previous: i64, events: &[&EventRef]) -> Self {
        let (mut bytes, mut seq, mut replays) = (Vec::with_capacity(events.len() * 14), previous, 0);
        for event in events {
            let is_replay = event.only_for.is_some();
            let mut number = (event.seq.0 - seq).unsigned_abs() << 1 | u64::from(is_replay);
            while number >= 0x80 {
                bytes.push(number.to_le_bytes()[0] | 0x80);
                number >>= 7;
            }
            bytes.push(number.to_le_bytes()[0]);
            bytes.extend(prefix(event));
            (seq, replays) = (event.seq.0, replays + i64::from(is_replay));
        }
        Self { previous, seq, replays, events: STANDARD_NO_PAD.encode(bytes) }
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

/// What was read of a row's records.
#[derive(Clone, Debug, Default)]
pub struct LoadedRecords {
    /// Where the first one begins, and the number of positions that all of them span.
    extent: Option<(i64, i64)>,
    pub(super) events: Vec<RecordedEvent>,
    is_damaged: bool,
}

impl LoadedRecords {
    /// Sets the least `previous`, and the sum of `seq - previous`, over the [`RecordRange::after`] records.
    pub fn set_extent(&mut self, first: i64, positions: i64) {
        self.extent = Some((first, positions));
    }

    /// Adds the events of the next record.
    pub fn add(&mut self, previous: i64, events: &str) {
        let decoded = STANDARD_NO_PAD.decode(events).ok().and_then(|bytes| decode(previous, &bytes));
        self.is_damaged |= decoded.is_none();
        self.events.extend(decoded.into_iter().flatten());
    }

    /// The position from which they show, without a break, everything that the row with this `mark` has applied in order.
    pub(super) fn complete_from(&self, mark: &LedgerMark) -> Option<i64> {
        let ((first, positions), last) = (self.extent?, self.events.last()?);
        // A rename by an earlier release leaves the records behind, where they may meet another destination's row.
        let ends_at_mark = last.seq == mark.seq && Some(last.hash) == prefix_of_text(&mark.last_hash);
        (ends_at_mark && !self.is_damaged && first + positions == mark.seq).then_some(first)
    }
}

fn decode(mut seq: i64, mut bytes: &[u8]) -> Option<Vec<RecordedEvent>> {
    let mut events = Vec::new();
    while !bytes.is_empty() {
        let (digits, rest) = bytes.split_at(bytes.iter().take(9).position(|byte| *byte < 0x80)? + 1);
        let number = digits.iter().rev().fold(0, |number, byte| number << 7 | i64::from(byte & 0x7f));
        let (hash, rest) = rest.split_first_chunk()?;
        (seq, bytes) = (seq.checked_add(number >> 1)?, rest);
        events.push(RecordedEvent { seq, hash: *hash, is_replay: number & 1 == 1 });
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
