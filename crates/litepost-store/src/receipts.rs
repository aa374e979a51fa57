//! The rules of receipts, for every store: which range of the log a lane's next receipt covers, and when a new one begins.

use crate::StoreError;
use crate::digest::RangeDigest;
use crate::lanes::RetentionPolicy;

/// A receipt that has this many events is full.
const MAX_RECEIPT_EVENTS: i64 = 10_000;
/// A receipt of this age takes no more events, so that its times stay precise enough to be useful.
const MAX_RECEIPT_AGE_MS: i64 = 3_600_000;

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
    /// The events that must be kept.
    pub keep: RetentionPolicy,
    /// The maximum number of transactions.
    pub batches: u32,
}

/// The result of [`crate::LaneWrite::write_receipts_ahead`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ReceiptWriteReport {
    /// How many lanes have more receipts to write.
    pub more: usize,
    /// The pruning that was done meanwhile. `None` if the round's pruning is left to the caller.
    pub pruned: Option<PrunedBatches>,
}

/// The totals of several pruning transactions.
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
        self.acked - self.last_covered_seq()
    }

    /// The last position that the lane's receipts cover. Without any, the position after which the first one begins.
    fn last_covered_seq(&self) -> i64 {
        self.last.map_or(self.begin, |last_receipt| last_receipt.last_seq)
    }

    /// Whether the lane has passed or delivered events since its last receipt. Events of blocked groups are delivered
    /// after the cursor has passed them, and count towards the last receipt.
    fn needs_receipt(&self) -> bool {
        self.acked > self.last_covered_seq()
            || self.last.is_some_and(|last_receipt| self.delivered > last_receipt.delivered_total)
    }

    /// Extends the lane's last receipt to `last_seq`, or begins a new one if that receipt is full or too old.
    /// `added_digest` is the digest of the newly covered events.
    fn into_receipt_write(self, last_seq: i64, added_digest: RangeDigest, now: i64) -> ReceiptWrite {
        let last_receipt = self.last;
        let last_covered_seq = self.last_covered_seq();
        let previous_total = last_receipt.map_or(0, |receipt| receipt.delivered_total);
        let new_deliveries = (self.delivered - previous_total).max(0);

        // A new receipt needs at least one position, so deliveries alone extend even a full or old one.
        let receipt_to_extend = last_receipt.filter(|receipt| {
            let adds_no_positions = last_seq == last_covered_seq;
            let has_room = receipt.digest.events < MAX_RECEIPT_EVENTS;
            // The age is negative if the clock was set back.
            let is_recent = (0..MAX_RECEIPT_AGE_MS).contains(&now.saturating_sub(receipt.first_at));
            adds_no_positions || (has_room && is_recent)
        });

        let new_receipt = ReceiptRow {
            first_seq: last_covered_seq + 1,
            last_seq,
            digest: added_digest,
            delivered: new_deliveries,
            delivered_total: self.delivered,
            first_at: now,
        };
        let row = receipt_to_extend.map_or(new_receipt, |receipt| ReceiptRow {
            first_seq: receipt.first_seq,
            digest: receipt.digest.plus(added_digest),
            delivered: receipt.delivered + new_deliveries,
            first_at: receipt.first_at,
            ..new_receipt
        });

        let old_end_of_extended_receipt = receipt_to_extend.map(|_| last_covered_seq);
        ReceiptWrite {
            destination: self.destination,
            lane: self.lane,
            range: row,
            extends: old_end_of_extended_receipt,
        }
    }
}

/// Plans the writes that add at most `limit` events to each lane's receipts. Also returns the number of lanes that
/// still have uncovered events afterwards.
pub fn plan(
    mut lanes: Vec<LaneReceipts>,
    limit: u32,
    now: i64,
    read_hashes: ReadHashes<'_>,
) -> Result<(Vec<ReceiptWrite>, usize), StoreError> {
    lanes.retain(LaneReceipts::needs_receipt);
    // In order of position, so that rows several lanes need are hashed once.
    lanes.sort_by_key(LaneReceipts::last_covered_seq);

    let mut hash_cache = RowHashCache::default();
    let mut writes = Vec::new();
    let mut unfinished_lanes = 0;
    for lane in lanes {
        // After a full receipt, a new one begins.
        let room_in_last_receipt = lane.last.map_or(0, |receipt| MAX_RECEIPT_EVENTS - receipt.digest.events);
        let room = if room_in_last_receipt > 0 { room_in_last_receipt } else { MAX_RECEIPT_EVENTS };
        let max_events = i64::from(limit).min(room);

        let last_covered_seq = lane.last_covered_seq();
        let new_last_seq = lane.acked.clamp(last_covered_seq, last_covered_seq.saturating_add(max_events));
        unfinished_lanes += usize::from(lane.acked > new_last_seq);

        let added_digest = hash_cache.digest_range(read_hashes, last_covered_seq + 1, new_last_seq)?;
        writes.push(lane.into_receipt_write(new_last_seq, added_digest, now));
    }
    Ok((writes, unfinished_lanes))
}

/// Hashes of consecutive rows, shared by lanes whose cursors are close together.
#[derive(Debug, Default)]
struct RowHashCache {
    first_seq: i64,
    /// One per position from `first_seq` on; `None` where a row is missing.
    hashes: Vec<Option<u128>>,
}

impl RowHashCache {
    /// The digest of the events from `first_seq` to `last_seq`. Extends the cache if the range starts in it or directly
    /// after it, and otherwise replaces the cache.
    fn digest_range(
        &mut self,
        read_hashes: ReadHashes<'_>,
        first_seq: i64,
        last_seq: i64,
    ) -> Result<RangeDigest, StoreError> {
        let cache_end = self.first_seq + i64::try_from(self.hashes.len()).unwrap_or(i64::MAX);
        let starts_outside_cache = self.hashes.is_empty() || first_seq < self.first_seq || first_seq > cache_end;
        let first_uncached_seq = if starts_outside_cache {
            self.first_seq = first_seq;
            self.hashes.clear();
            first_seq
        } else {
            cache_end
        };

        // The slot of a missing event stays `None`.
        for _ in first_uncached_seq..=last_seq {
            self.hashes.push(None);
        }
        if first_uncached_seq <= last_seq {
            read_hashes(first_uncached_seq, last_seq, &mut |seq, hash| {
                if let Ok(index) = usize::try_from(seq - self.first_seq)
                    && let Some(slot) = self.hashes.get_mut(index)
                {
                    *slot = Some(hash);
                }
            })?;
        }

        let mut digest = RangeDigest::default();
        let first_index = usize::try_from(first_seq - self.first_seq).unwrap_or(0);
        let range_length = usize::try_from(last_seq - first_seq + 1).unwrap_or(0);
        for &hash in self.hashes.iter().skip(first_index).take(range_length).flatten() {
            digest.add(hash);
        }
        Ok(digest)
    }
}
