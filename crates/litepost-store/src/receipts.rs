//! The rules of receipts, for every store: which range of the log a lane's next receipt covers, and when a new one begins.

use crate::StoreError;
use crate::digest::RangeDigest;
use crate::lanes::RetentionPolicy;

// Names from earlier releases.
#[doc(no_inline)]
pub use self::{ReceiptRow as Range, ReceiptWrite as Change, ReceiptWriteReport as Written};

/// A range that has this many events is full.
const RANGE_EVENTS: i64 = 10_000;
/// A range that was begun this long ago is full, milliseconds: what a receipt says of the time stays useful.
const RANGE_AGE_MS: i64 = 3_600_000;

/// Visits the position and hash of each event of the log from a first to a last position.
pub type ReadHashes<'a> = &'a dyn Fn(i64, i64, &mut dyn FnMut(i64, u128)) -> Result<(), StoreError>;

/// A row of `litepost_receipt`.
#[derive(Clone, Copy, Debug)]
pub struct ReceiptRow {
    /// Its first position.
    pub first_seq: i64,
    /// Its last position.
    pub last_seq: i64,
    /// The digest of its events.
    pub digest: RangeDigest,
    /// Events that were confirmed while it grew.
    pub delivered: i64,
    /// Events that were confirmed since the lane began.
    pub delivered_total: i64,
    /// When it began.
    pub first_at: i64,
}

/// A lane's cursor and its last receipt.
#[derive(Clone, Debug)]
pub struct LaneReceipts {
    /// The destination.
    pub destination: String,
    /// The lane.
    pub lane: i64,
    /// Its first receipt starts after this position.
    pub begin: i64,
    /// Its cursor.
    pub acked: i64,
    /// Its count of delivered events.
    pub delivered: i64,
    /// Its last receipt.
    pub last: Option<ReceiptRow>,
}

/// A receipt to write.
#[derive(Clone, Debug)]
pub struct ReceiptWrite {
    /// The destination.
    pub destination: String,
    /// The lane.
    pub lane: i64,
    /// The new row.
    pub range: ReceiptRow,
    /// If it replaces the lane's last receipt, where that must still end. Otherwise it is inserted, unless another relay has
    /// written a receipt that reaches it.
    pub extends: Option<i64>,
}

/// The pruning of one round of housekeeping.
#[derive(Clone, Copy, Debug)]
pub struct PruneBudget {
    /// What must stay.
    pub keep: RetentionPolicy,
    /// The most transactions.
    pub batches: u32,
}

/// The result of [`crate::LaneWrite::write_receipts_ahead`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ReceiptWriteReport {
    /// How many lanes have more receipts to write.
    pub more: usize,
    /// What was pruned meanwhile. `None` if the round's pruning is left to the caller.
    pub pruned: Option<PrunedBatches>,
}

/// What several transactions of pruning have deleted.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct PrunedBatches {
    /// The number of events.
    pub rows: u32,
    /// The number of transactions.
    pub batches: u32,
}

impl PrunedBatches {
    /// Counts a transaction that has deleted `rows` events.
    pub fn add(&mut self, rows: u32) {
        self.rows += rows;
        self.batches += 1;
    }
}

impl LaneReceipts {
    /// The number of settled events that are in no receipt.
    #[must_use]
    pub fn unwritten(&self) -> i64 {
        self.acked - self.after()
    }

    fn after(&self) -> i64 {
        self.last.map_or(self.begin, |last| last.last_seq)
    }

    /// Events of blocked lines are delivered after the cursor has passed them. They count into the last range.
    fn is_behind(&self) -> bool {
        self.acked > self.after() || self.last.is_some_and(|last| self.delivered > last.delivered_total)
    }

    /// Lets the last range grow to `upto`, or begins a new one.
    fn change(self, upto: i64, added: RangeDigest, now: i64) -> ReceiptWrite {
        let (after, delivered_total) = (self.after(), self.delivered);
        let delivered = (delivered_total - self.last.map_or(0, |last| last.delivered_total)).max(0);
        let open = self.last.filter(|last| {
            upto == after
                || last.digest.events < RANGE_EVENTS && (0..RANGE_AGE_MS).contains(&now.saturating_sub(last.first_at))
        });
        let new = ReceiptRow {
            first_seq: after + 1,
            last_seq: upto,
            digest: added,
            delivered,
            delivered_total,
            first_at: now,
        };
        let range = open.map_or(new, |last| ReceiptRow {
            first_seq: last.first_seq,
            digest: last.digest.plus(added),
            delivered: last.delivered + delivered,
            first_at: last.first_at,
            ..new
        });
        ReceiptWrite { destination: self.destination, lane: self.lane, range, extends: open.map(|_| after) }
    }
}

/// The receipts that add up to `limit` events to each lane's, and the number of lanes that have more after that.
pub fn plan(
    mut lanes: Vec<LaneReceipts>,
    limit: u32,
    now: i64,
    read: ReadHashes<'_>,
) -> Result<(Vec<ReceiptWrite>, usize), StoreError> {
    lanes.retain(LaneReceipts::is_behind);
    // In order of position, so that rows several lanes need are hashed once.
    lanes.sort_by_key(LaneReceipts::after);
    let (mut hashed, mut changes, mut more) = (RowHashCache::default(), Vec::new(), 0);
    for lane in lanes {
        // After a range that is full a new one begins.
        let room = lane.last.map_or(0, |last| RANGE_EVENTS - last.digest.events);
        let (after, most) = (lane.after(), i64::from(limit).min(if room > 0 { room } else { RANGE_EVENTS }));
        let upto = lane.acked.clamp(after, after.saturating_add(most));
        more += usize::from(lane.acked > upto);
        changes.push(lane.change(upto, hashed.range(read, after + 1, upto)?, now));
    }
    Ok((changes, more))
}

/// Hashes of consecutive rows, shared by lanes whose cursors are close together.
#[derive(Debug, Default)]
struct RowHashCache {
    first: i64,
    /// One per position from `first` on; `None` where a row is missing.
    rows: Vec<Option<u128>>,
}

impl RowHashCache {
    fn range(&mut self, read: ReadHashes<'_>, first: i64, last: i64) -> Result<RangeDigest, StoreError> {
        let end = self.first + i64::try_from(self.rows.len()).unwrap_or(i64::MAX);
        let read_from = if self.rows.is_empty() || first < self.first || first > end {
            self.first = first;
            self.rows.clear();
            first
        } else {
            end
        };
        for _ in read_from..=last {
            self.rows.push(None);
        }
        if read_from <= last {
            let (base, rows) = (self.first, &mut self.rows);
            read(read_from, last, &mut |seq, hash| {
                if let Some(place) = usize::try_from(seq - base).ok().and_then(|at| rows.get_mut(at)) {
                    *place = Some(hash);
                }
            })?;
        }
        let mut sum = RangeDigest::default();
        let from = usize::try_from(first - self.first).unwrap_or(0);
        let count = usize::try_from(last - first + 1).unwrap_or(0);
        for &hash in self.rows.iter().skip(from).take(count).flatten() {
            sum.add(hash);
        }
        Ok(sum)
    }
}
