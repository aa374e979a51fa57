//! What a destination knows about one outbox.

use litepost_store::lineage::{AdoptionSignature, FormerName, LedgerWatermark};
use litepost_store::out_of_order::LedgerStamp;

use super::gaps::LaneGaps;
use super::records::LoadedRecords;
use super::stored::RetriedEvent;
use crate::sink::LedgerRow;

/// A lane's position and fencing token.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct LedgerMark {
    /// The last position that was applied in order. A new row starts at the lane's settled position.
    pub seq: i64,
    /// The newest fencing token.
    pub token: i64,
    /// The [`super::hash()`] of the event at `seq`; empty in a new row.
    pub last_hash: String,
    /// Changes with every claim, and when a copy of the outbox connects. Each transaction checks that no other connection has changed it.
    pub updated_at: i64,
}

impl LedgerMark {
    /// `seq`, or 0 if the row has applied nothing in order.
    #[must_use]
    pub fn watermark(&self) -> i64 {
        if self.last_hash.is_empty() { 0 } else { self.seq }
    }
}

/// The state that a ledger holds for one epoch, lane assignment and lane.
#[derive(Clone, Debug, Default)]
pub struct LaneLedgerRow {
    /// The outbox's epoch.
    pub epoch: i64,
    /// The lane assignment.
    pub generation: i64,
    /// The lane.
    pub lane: u32,
    /// Its position.
    pub mark: LedgerMark,
    /// Those of its records that were read.
    pub records: LoadedRecords,
    /// The number of lanes, if the destination reports it.
    pub(super) lane_count: Option<u32>,
    /// The events that were applied out of log order, ascending by position.
    pub(super) retried_events: Vec<RetriedEvent>,
    /// Entries of `retried_events` were deleted up to here.
    pub(super) forgotten_up_to: i64,
    pub(super) gaps: LaneGaps,
    pub(super) signature: Option<AdoptionSignature>,
    pub(super) stamp: Option<i64>,
    pub(super) recovery_times: Vec<i64>,
}

impl LaneLedgerRow {
    /// A row of which only the position is known.
    #[must_use]
    pub fn new(epoch: i64, generation: i64, lane: u32, mark: LedgerMark) -> Self {
        Self { epoch, generation, lane, mark, ..Self::default() }
    }

    /// The stamp that identifies the row's newest transaction out of log order.
    pub(super) fn stamp(&self) -> LedgerStamp {
        // Version 0.1.1 writes no stamps, so its rows may have had such transactions without one.
        let default_stamp = if self.mark.is_moved_by_0_1_1() { LedgerStamp::UNSTAMPED } else { 0 };
        let stamped_at = self.stamp.unwrap_or(default_stamp);
        LedgerStamp { epoch: self.epoch, generation: self.generation, lane: self.lane, at: stamped_at }
    }

    /// The position and hash of the watermark's event.
    pub(super) fn watermark_event(&self) -> Option<(i64, &str)> {
        (self.mark.watermark() > 0).then_some((self.mark.seq, &self.mark.last_hash))
    }

    /// The position and hash of the watermark's event, then of the events applied out of log order, newest first.
    pub(super) fn event_hashes(&self) -> impl Iterator<Item = (i64, &str)> {
        let retried_hashes = self.retried_events.iter().rev().map(|event| (event.seq, &*event.hash));
        self.watermark_event().into_iter().chain(retried_hashes)
    }

    /// The highest position of an event that it has applied out of log order, or 0.
    pub(super) fn last_retried_seq(&self) -> i64 {
        self.retried_events.last().map_or(0, |event| event.seq)
    }
}

/// An event in a ledger row that a repaired outbox no longer knows as its own.
#[derive(Clone, Debug)]
pub struct StrayLedgerEvent {
    /// Its position.
    pub seq: i64,
    /// Its [`super::hash()`].
    pub hash: String,
    /// The row's lane assignment.
    pub generation: i64,
    /// The row's lane.
    pub lane: i64,
    /// The row's number of lanes.
    pub lanes: i64,
}

/// The rows of one destination, in all epochs.
#[derive(Clone, Debug, Default)]
pub struct Ledger {
    /// Sorted by epoch, lane assignment and lane.
    pub rows: Vec<LaneLedgerRow>,
    /// Its rows under the outbox's [first origin](litepost_store::lineage::OutboxLineage::first_origin).
    pub of_first_origin: Vec<LaneLedgerRow>,
    /// Descending by position.
    pub strays: Vec<StrayLedgerEvent>,
    /// Whether the destination keeps no stamps, and may have rows of further epochs.
    pub is_partial: bool,
    /// Whether anything but its rows shows that the outbox delivered to this database in an earlier epoch.
    pub is_known: bool,
    /// Set if the rows are not under the present name, because the ledger was restored to before a rename.
    pub former_name: Option<FormerName>,
}

impl Ledger {
    /// A ledger with these rows.
    #[must_use]
    pub fn new(mut rows: Vec<LaneLedgerRow>) -> Self {
        rows.sort_unstable_by_key(|row| (row.epoch, row.generation, row.lane));
        Self { rows, ..Self::default() }
    }

    /// The row of one lane.
    #[must_use]
    pub fn row(&self, epoch: i64, generation: i64, lane: u32) -> Option<&LaneLedgerRow> {
        self.rows.iter().find(|row| (row.epoch, row.generation, row.lane) == (epoch, generation, lane))
    }

    pub(super) fn rows_in_epoch(&self, epoch: i64) -> impl DoubleEndedIterator<Item = &LaneLedgerRow> + Clone {
        self.rows.iter().filter(move |row| row.epoch == epoch)
    }

    /// The rows of `epoch`, in the form that [`crate::sink::ledger_rows`] returns.
    #[must_use]
    pub fn summary(&self, epoch: i64) -> Vec<LedgerRow> {
        let summarize_row = |row: &LaneLedgerRow| LedgerRow {
            generation: row.generation,
            lane: row.lane,
            seq: row.mark.seq,
            token: row.mark.token,
            hash: row.mark.last_hash.clone(),
            events: row.retried_events.iter().map(|event| (event.seq, event.hash.clone())).collect(),
        };
        self.rows_in_epoch(epoch).map(summarize_row).collect()
    }

    /// The watermarks of the newest epoch, in order.
    #[must_use]
    pub fn watermarks(&self) -> Vec<LedgerWatermark> {
        let newest_epoch = self.rows.last().map_or(0, |row| row.epoch);
        self.rows_in_epoch(newest_epoch)
            .map(|row| (row.generation, row.lane, row.mark.seq, row.mark.last_hash.clone()))
            .collect()
    }

    pub(super) fn stamps(&self) -> Vec<LedgerStamp> {
        self.rows.iter().map(LaneLedgerRow::stamp).collect()
    }

    /// Identifies the adoptions that began `epoch` and later epochs. An adoption is the decision to deliver from a
    /// copied or restored outbox.
    pub(super) fn adoptions_since(&self, epoch: i64) -> Vec<AdoptionSignature> {
        let stored_signatures: Vec<_> =
            self.rows.iter().filter(|row| row.epoch >= epoch).filter_map(|row| row.signature).collect();

        // Version 0.1.1 wrote no signatures. A later epoch without one is assumed to share the outbox's events up to
        // the last one that it applied.
        let is_unsigned = |epoch| stored_signatures.iter().all(|signature| signature.epoch != epoch);
        let unsigned_rows = self.rows.iter().filter(|row| row.epoch > epoch && is_unsigned(row.epoch));
        let has_applied_events = |signature: &AdoptionSignature| signature.head > 0;
        let assumed_signatures = unsigned_rows
            .map(|row| AdoptionSignature::unrecorded(row.epoch, row.mark.watermark().max(row.last_retried_seq())))
            .filter(has_applied_events);

        stored_signatures.iter().copied().chain(assumed_signatures).collect()
    }
}
