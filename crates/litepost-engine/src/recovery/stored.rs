//! Decodes and encodes the rows of a ledger, as every release has written them.
//!
//! `litepost_ledger` has one row per epoch, lane assignment and lane. What else is known about that lane is in
//! `litepost_ledger_event`, whose `seq` gives the kind of [`LedgerEventRow`]:
//!
//! | `seq` | Entry | `hash` | `applied_at` |
//! |---|---|---|---|
//! | Positive | An event that was applied out of log order | Its hash | Its stamp; 0 if the entries before it were deleted |
//! | 0 | The adoption that began the epoch | Its signature | The time |
//! | Negative | A gap that ends before `-seq` | Four numbers | The time |
//! | [`STAMP_SEQ`] | The newest stamp | The stamp | The largest integer, so that no release deletes it |
//! | Below that | A recovery, at the time `STAMP_SEQ - seq` | Empty | The same |

use std::collections::BTreeMap;

use litepost_core::BindValue;
use litepost_store::lineage::AdoptionSignature;

use super::gaps::{LaneGaps, LedgerGap};
use super::ledger::{LaneLedgerRow, Ledger, LedgerMark};

/// The `seq` of the signature of the adoption that began the epoch.
const SIGNATURE_SEQ: i64 = 0;

/// The `seq` of a lane's stamp, which is below every gap.
pub const STAMP_SEQ: i64 = -(1 << 62);

/// Every release keeps an event's entry and a gap for at least this long.
pub(super) const ENTRY_RETENTION_MS: i64 = 86_400_000;

/// The lowest `updated_at` in microseconds. Version 0.1.1 stores milliseconds.
const MICROSECONDS_MIN: i64 = 100_000_000_000_000;

/// A row of `litepost_ledger_event`.
#[derive(Clone, Debug)]
pub enum LedgerEventRow {
    /// An event that was applied out of log order.
    Event(RetriedEvent),
    /// The adoption that began the epoch.
    Signature(AdoptionSignature),
    /// Positions that the watermark has passed.
    Gap(LedgerGap),
    /// Identifies the lane's last transaction out of log order.
    Stamp(i64),
    /// When an operator recovered or accepted a loss of the destination's data.
    Recovery(i64),
}

/// An event that was applied out of log order.
#[derive(Clone, Debug)]
pub struct RetriedEvent {
    /// Its position.
    pub seq: i64,
    /// Its [`super::hash()`].
    pub hash: String,
    /// The stamp of its transaction; 0 if it only marks how many entries were deleted.
    pub stamp: i64,
}

impl LedgerEventRow {
    /// Decodes a row of `litepost_ledger_event`; `None` if it is a malformed stamp. The range that `seq` is in selects
    /// the kind of entry, and so the meaning of the `text` in its `hash` column.
    fn read(epoch: i64, seq: i64, text: String, applied_at: i64) -> Option<Self> {
        Some(match seq {
            1.. => Self::Event(RetriedEvent { seq, hash: text, stamp: applied_at }),
            SIGNATURE_SEQ => Self::Signature(AdoptionSignature::read(epoch, &text)),
            STAMP_SEQ => Self::Stamp(text.parse().ok()?),
            ..STAMP_SEQ => Self::Recovery(STAMP_SEQ - seq),
            _ => {
                // Between `STAMP_SEQ` and 0: the lane has passed the positions `first..-seq` without applying them in
                // order.
                let mut numbers = text.split(' ').map(|number| number.parse().unwrap_or(0));
                let [first, previous, term, accepted_from] = [(); 4].map(|()| numbers.next().unwrap_or(0));
                Self::Gap(LedgerGap { first, next: -seq, previous, term, accepted_from })
            }
        })
    }

    /// Encodes the entry as the columns `seq`, `hash` and `applied_at`, for a write at the time `now`. The range that
    /// `seq` is in identifies the kind of entry. An `applied_at` of `i64::MAX` keeps it from being deleted.
    #[must_use]
    pub fn columns(&self, now: i64) -> (i64, String, i64) {
        match self {
            Self::Event(event) => (event.seq, event.hash.clone(), event.stamp),
            Self::Signature(signature) => (SIGNATURE_SEQ, signature.to_string(), now),
            Self::Gap(LedgerGap { first, next, previous, term, accepted_from }) => {
                (-next, format!("{first} {previous} {term} {accepted_from}"), now)
            }
            Self::Stamp(last_transaction_stamp) => (STAMP_SEQ, last_transaction_stamp.to_string(), i64::MAX),
            Self::Recovery(recovered_at) => (STAMP_SEQ - recovered_at, String::new(), i64::MAX),
        }
    }
}

impl LedgerMark {
    /// Reads `seq, last_hash, updated_at, token`.
    #[must_use]
    pub fn read(row: &[BindValue]) -> Self {
        let integer_at = |column: usize| integer(row.get(column));
        Self { seq: integer_at(0), last_hash: text(row.get(1)), updated_at: integer_at(2), token: integer_at(3) }
    }

    /// A row that is created at `now` (milliseconds) for a lane that has settled every event up to `seq`.
    #[must_use]
    pub const fn new(seq: i64, token: i64, now: i64) -> Self {
        Self { seq, token, last_hash: String::new(), updated_at: now.saturating_mul(1_000) }
    }

    /// Whether the row has applied nothing in order, and version 0.1.1 has not created it.
    pub(super) fn is_new(&self) -> bool {
        // Version 0.1.1 stores `updated_at` in milliseconds, and later ones in microseconds.
        self.watermark() == 0 && self.updated_at >= MICROSECONDS_MIN
    }

    /// Whether version 0.1.1, which records no gaps and no stamps, has moved the watermark last.
    pub(super) fn is_moved_by_0_1_1(&self) -> bool {
        // That version stores `updated_at` in milliseconds, and later ones in microseconds.
        self.watermark() > 0 && self.updated_at < MICROSECONDS_MIN
    }
}

impl Ledger {
    /// Reads rows of `litepost_ledger` as `epoch, generation, lane, lanes, seq, last_hash, updated_at, token`, and those of
    /// `litepost_ledger_event` as `epoch, generation, lane, -1, seq, hash, applied_at`.
    #[must_use]
    pub fn read(stored_rows: &[Vec<BindValue>]) -> Self {
        let lane_key = |row: &[BindValue]| [0, 1, 2].map(|column| integer(row.get(column)));
        let lane_count = |row: &[BindValue]| integer(row.get(3));
        let (lane_rows, entry_rows): (Vec<_>, Vec<_>) = stored_rows.iter().partition(|row| lane_count(row) >= 0);

        let mut entries_by_lane = BTreeMap::<_, Vec<LedgerEventRow>>::new();
        for row in entry_rows {
            let epoch = integer(row.first());
            let seq = integer(row.get(4));
            let hash = text(row.get(5));
            let applied_at = integer(row.get(6));
            let entry = LedgerEventRow::read(epoch, seq, hash, applied_at);
            entries_by_lane.entry(lane_key(row)).or_default().extend(entry);
        }

        let rows = lane_rows.into_iter().map(|row| {
            let entries = entries_by_lane.remove(&lane_key(row)).unwrap_or_default();
            read_lane_row(row, entries)
        });
        Self::new(rows.collect())
    }
}

/// Combines a row of `litepost_ledger` with its `entries` from `litepost_ledger_event`.
fn read_lane_row(columns: &[BindValue], entries: Vec<LedgerEventRow>) -> LaneLedgerRow {
    let u32_at = |index: usize| u32::try_from(integer(columns.get(index))).unwrap_or(u32::MAX);
    let epoch = integer(columns.first());
    let generation = integer(columns.get(1));
    let lane = u32_at(2);
    let lane_count = Some(u32_at(3));
    let mark = LedgerMark::read(columns.get(4..).unwrap_or_default());
    let mut row = LaneLedgerRow { lane_count, ..LaneLedgerRow::new(epoch, generation, lane, mark) };

    let mut gaps = Vec::new();
    for entry in entries {
        match entry {
            LedgerEventRow::Event(event) => row.retried_events.push(event),
            LedgerEventRow::Signature(signature) => row.signature = Some(signature),
            LedgerEventRow::Gap(gap) => gaps.push(gap),
            LedgerEventRow::Stamp(stamp) => row.stamp = Some(stamp),
            LedgerEventRow::Recovery(recovered_at) => row.recovery_times.push(recovered_at),
        }
    }

    row.retried_events.sort_unstable_by_key(|event| event.seq);
    // A stamp identifies an out-of-order transaction, but 0 marks the position up to which entries were deleted.
    row.forgotten_up_to = row.retried_events.iter().rfind(|event| event.stamp == 0).map_or(0, |event| event.seq);
    row.gaps = LaneGaps::new(gaps, &row.mark);
    row
}

/// The value of an integer column, or 0 if it is missing or has another type.
#[must_use]
pub fn integer(value: Option<&BindValue>) -> i64 {
    match value {
        Some(BindValue::Integer(number)) => *number,
        _ => 0,
    }
}

/// The value of a text column, or an empty string if it is missing or has another type.
#[must_use]
pub fn text(value: Option<&BindValue>) -> String {
    match value {
        Some(BindValue::Text(text)) => text.clone(),
        _ => String::new(),
    }
}
