//! What a connected lane has applied, and what its next transaction changes in the ledger.
//!
//! Invariants: an event that is known to be applied is never sent again, and a position never counts as applied if it now holds a
//! different event. A stamp commits with its events, and only grows.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;

use litepost_core::pipeline::DeliveryOrder;
use litepost_core::{AppliedEvents, EventRef, FormerLaneWatermarks, LaneAssignment, Seq, SeqRanges};
use litepost_store::lineage::term_of;
use litepost_store::out_of_order::{self, LedgerStamp};

use super::conflict::LedgerConflict;
use super::decide::rows_in_scope;
use super::gaps::{LaneGaps, LedgerGap};
use super::hash;
use super::hashes::PositionMatch;
use super::inherited::{InheritedEvents, LaneSpan};
use super::ledger::{LaneLedgerRow, Ledger, LedgerMark};
use super::outbox::{LeasedLane, OutboxEvidence};
use super::records::TransactionRecord;
use super::stored::{LedgerEventRow, RetriedEvent};

/// The state of a connected lane.
#[derive(Clone, Debug, Default)]
pub struct LedgerProgress {
    mark: LedgerMark,
    /// The events that were applied out of order, with their hashes. Includes those of earlier lane assignments.
    retried_hashes: HashMap<i64, String>,
    /// The watermarks of earlier lane assignments.
    former_watermarks: Vec<FormerLaneWatermarks>,
    gaps: LaneGaps,
    /// See [`LaneGaps::passed_positions`].
    passed_positions: SeqRanges,
    pub(super) inherited: Arc<InheritedEvents>,
    /// The stamp of the last transaction out of log order; its `at` is 0 if there was none.
    stamp: Option<LedgerStamp>,
    /// Whether the ledger has work that the outbox has no record of: that of version 0.1.1, or of an epoch that went on after
    /// the outbox's backup. A ledger from before then may lack any of it, so the lane stamps an empty transaction.
    pub(super) has_unrecorded_work: bool,
    /// The stamp of the empty transaction that must come next.
    pub(super) due_stamp: Option<i64>,
    /// The transactions out of log order that the ledger has and the outbox may lack.
    pub(super) transactions: Vec<out_of_order::AppliedTransaction>,
    keeps_records: bool,
}

/// The change that a transaction makes to the ledger.
#[derive(Clone, Debug)]
pub enum LedgerChange {
    /// Events are applied in order.
    Advance {
        /// The lane's row afterwards.
        mark: LedgerMark,
        /// The positions that the watermark passes without applying their events.
        gaps: Vec<LedgerGap>,
        /// Its events, if the lane keeps records.
        record: Option<TransactionRecord>,
    },
    /// Events are applied out of order.
    Retry {
        /// Identifies the transaction.
        stamp: i64,
        /// Its events.
        events: Vec<RetriedEvent>,
    },
    /// The row is only locked.
    Hold,
}

impl LedgerChange {
    /// The rows that the change adds to `litepost_ledger_event`. A stamp identifies the newest transaction out of log
    /// order, and replaces the previous one.
    #[must_use]
    pub fn entries(&self) -> Vec<LedgerEventRow> {
        match self {
            Self::Advance { gaps, .. } => gaps.iter().copied().map(LedgerEventRow::Gap).collect(),
            Self::Retry { stamp, events } => [LedgerEventRow::Stamp(*stamp)]
                .into_iter()
                .chain(events.iter().cloned().map(LedgerEventRow::Event))
                .collect(),
            // This change only locks the lane's row.
            Self::Hold => Vec::new(),
        }
    }
}

impl LedgerProgress {
    /// Reads the lane's progress from the ledger rows of the current epoch. It is empty if the lane has no row.
    pub(super) fn new(outbox: &OutboxEvidence<'_>, lane: &LeasedLane<'_>, ledger: &Ledger) -> Self {
        let Some(own_row) = ledger.row(outbox.epoch, lane.generation, lane.index) else { return Self::default() };
        let rows = rows_in_scope(outbox, ledger);
        // Oldest lane assignment first, so that the hash from a newer one wins.
        let retried_events = rows.clone().rev().flat_map(|row| &row.retried_events);

        // The outbox learns of transactions out of log order by their stamps. Version 0.1.1 writes none, so the outbox
        // has no record of its work. Its rows have a negative `at`, which becomes 0 (no stamp yet).
        let stamp = LedgerStamp { at: own_row.stamp().at.max(0), ..own_row.stamp() };
        let has_unstamped_advance = own_row.mark.is_moved_by_0_1_1() && stamp.at <= own_row.mark.updated_at;
        let is_unstamped = |event: &RetriedEvent| stamp.at == 0 || event.stamp > stamp.at;

        Self {
            mark: own_row.mark.clone(),
            retried_hashes: retried_events.map(|event| (event.seq, event.hash.clone())).collect(),
            former_watermarks: former_watermarks(outbox, lane, ledger),
            gaps: own_row.gaps.clone(),
            passed_positions: own_row.gaps.passed_positions(lane.settled),
            stamp: Some(stamp),
            has_unrecorded_work: has_unstamped_advance || own_row.retried_events.iter().any(is_unstamped),
            transactions: out_of_order_transactions(rows),
            ..Self::default()
        }
    }

    /// Adds the events that other epochs have applied. If the ledger cannot show whether some events were applied, and
    /// the outbox has accepted them as applied, `accepted_at_cursor` is the lane's saved cursor.
    pub(super) fn inherit(
        &mut self,
        outbox: &OutboxEvidence<'_>,
        ledger: &Ledger,
        mut inherited: InheritedEvents,
        accepted_at_cursor: Option<Seq>,
    ) {
        // A standby, or a file that was restored in place, may lack the release of a blocked key or the replay of a
        // dead letter. So the events that this epoch has applied are added too.
        let positions = self.gaps.applied_positions(outbox.lineage.filter_changed_at.0, self.mark.seq);
        inherited.applied_in_order.push(LaneSpan { lane: None, positions });
        if outbox.lineage.failed_over_in(outbox.epoch) {
            for event in rows_in_scope(outbox, ledger).flat_map(|row| &row.retried_events) {
                inherited.hashes.add_hex(event.seq, &event.hash, PositionMatch::Same);
            }
        }
        inherited.hashes.finish();

        // Work that the outbox has no record of makes the lane stamp an empty transaction, so that a restore of an
        // older ledger is noticed. An existing stamp serves the same purpose.
        let has_no_stamp = self.stamp.is_none_or(|stamp| stamp.at == 0);
        self.has_unrecorded_work |= inherited.has_unrecorded_work && has_no_stamp;
        self.inherited = Arc::new(inherited);
        if let Some(cursor) = accepted_at_cursor {
            self.gaps.accept_unknown_events(cursor);
        }
    }

    /// The lane's row, as the last transaction has left it.
    #[must_use]
    pub fn mark(&self) -> &LedgerMark {
        &self.mark
    }

    /// Whether the lane must first commit a transaction out of order that has no events.
    #[must_use]
    pub fn needs_stamp(&self) -> bool {
        self.due_stamp.is_some()
    }

    /// Sets whether each transaction in log order gets a [`TransactionRecord`].
    pub fn keep_records(&mut self, keeps_records: bool) {
        self.keeps_records = keeps_records;
    }

    /// The positions of the events that the destination has applied, without their hashes.
    #[must_use]
    pub fn remembered(&self) -> AppliedEvents {
        // `in_order` cannot have gaps, so a watermark with gaps is listed as a former assignment with a single lane.
        let watermark = Seq(self.mark.seq);
        let has_gaps = !self.passed_positions.is_empty();
        let watermark_with_gaps = has_gaps.then(|| {
            FormerLaneWatermarks::new(LaneAssignment::from(1), vec![watermark])
                .with_gaps(vec![self.passed_positions.clone()])
        });

        let retried_positions = self.retried_hashes.keys().copied().map(Seq);
        let former_watermarks = self.former_watermarks.iter().chain(&self.inherited.watermarks).cloned();
        AppliedEvents {
            in_order: if has_gaps { Seq::ZERO } else { watermark },
            one_by_one: retried_positions.chain(self.inherited.applied_out_of_order.iter().copied()).collect(),
            former: former_watermarks.chain(watermark_with_gaps).collect(),
        }
    }

    /// Whether the destination has applied this event already. Fails if it has applied a different event at that
    /// position, or if the event is sent in order although the watermark has passed it without applying it.
    pub fn has_applied(&self, event: &EventRef, order: DeliveryOrder) -> Result<bool, LedgerConflict> {
        let seq = event.seq.0;
        let is_in_order = order == DeliveryOrder::InOrder;
        let watermark_hash = (is_in_order && seq == self.mark.watermark()).then_some(&self.mark.last_hash);

        match self.retried_hashes.get(&seq).or(watermark_hash) {
            Some(applied_hash) if *applied_hash != hash(event) => {
                Err(LedgerConflict::AnotherEvent { lane: self.stamp.map_or(0, |stamp| stamp.lane), seq })
            }
            Some(_) => Ok(true),
            None if self.inherited.has_applied(event, order) => Ok(true),
            None if !is_in_order => Ok(false),
            None if self.former_watermarks.iter().any(|watermarks| watermarks.covers(event)) => Ok(true),
            None if self.passed_positions.contains(event.seq) => Err(LedgerConflict::Passed { seq }),
            // Below the watermark everything else that is in order was applied: the log was compared at connect.
            None => Ok(seq <= self.mark.seq),
        }
    }

    /// Plans the ledger change of a transaction that applies `events` at the time `now`. `passed_positions` has the
    /// events that the lane has passed without applying them ([`crate::sink::SinkContext::passed`]).
    #[must_use]
    pub fn change(
        &self,
        events: &[&EventRef],
        order: DeliveryOrder,
        passed_positions: &SeqRanges,
        now: i64,
    ) -> LedgerChange {
        if order == DeliveryOrder::InOrder && !events.is_empty() {
            let gaps = self.plan_gaps(events, passed_positions);
            return self.plan_advance(&self.mark, events, gaps, now);
        }

        // Any other transaction is identified by a stamp: the one that was reserved when the lane connected, or else
        // the time. It must grow even if the clock does not.
        let previous_stamp = self.stamp.map_or(0, |stamp| stamp.at);
        let stamp = self.due_stamp.unwrap_or(now).max(previous_stamp + 1);
        let retried_events = events.iter().map(|event| RetriedEvent { seq: event.seq.0, hash: hash(event), stamp });
        LedgerChange::Retry { stamp, events: retried_events.collect() }
    }

    /// Plans consecutive transactions of `batch_size` events in order. Returns `None` if they would leave a gap, by
    /// moving the watermark over `passed_positions`, whose events the lane has not applied.
    #[must_use]
    pub fn changes(
        &self,
        events: &[&EventRef],
        batch_size: usize,
        passed_positions: &SeqRanges,
        now: i64,
    ) -> Option<Vec<LedgerChange>> {
        let mut previous_mark = self.mark.clone();
        let plan_batch = |batch: &[&EventRef]| {
            let gaps = Vec::new();
            let change = self.plan_advance(&previous_mark, batch, gaps, now);
            if let LedgerChange::Advance { mark, .. } = &change {
                previous_mark.clone_from(mark);
            }
            change
        };

        let leaves_no_gap = self.plan_gaps(events, passed_positions).is_empty();
        leaves_no_gap.then(|| events.chunks(batch_size).map(plan_batch).collect())
    }

    /// Plans the change that moves the watermark to the last of `events`. Without events, the row is only locked.
    fn plan_advance(
        &self,
        previous_mark: &LedgerMark,
        events: &[&EventRef],
        gaps: Vec<LedgerGap>,
        now: i64,
    ) -> LedgerChange {
        let Some(last_event) = events.last() else { return LedgerChange::Hold };

        let mark =
            LedgerMark { last_hash: hash(last_event), ..LedgerMark::new(last_event.seq.0, previous_mark.token, now) };
        let record = self.keeps_records.then(|| TransactionRecord::new(previous_mark.watermark(), events));
        LedgerChange::Advance { mark, gaps, record }
    }

    /// The gaps that the ledger must store when `events` are applied in order.
    fn plan_gaps(&self, events: &[&EventRef], passed_positions: &SeqRanges) -> Vec<LedgerGap> {
        self.gaps.plan_gaps(events, &self.mark, passed_positions, term_of(self.mark.token))
    }

    /// Updates the progress to match the ledger after `change` was committed. Returns the transaction if it was out of
    /// log order, because the outbox must then record it.
    pub fn committed(&mut self, change: LedgerChange) -> Option<out_of_order::AppliedTransaction> {
        // A transaction that does not move the watermark increments the row's `updated_at`. The next one compares that
        // value, to detect writes by another connection.
        match change {
            LedgerChange::Advance { mark, gaps, .. } => {
                self.gaps.record_commit(&gaps);
                self.mark = mark;
                None
            }
            LedgerChange::Retry { stamp: stamped_at, events } => {
                self.mark.updated_at += 1;
                self.stamp = self.stamp.map(|stamp| LedgerStamp { at: stamped_at, ..stamp });
                // If a stamp was reserved, this transaction has used it.
                self.due_stamp = None;

                let mut positions = SeqRanges::default();
                for event in events {
                    positions.insert(Seq(event.seq));
                    self.retried_hashes.insert(event.seq, event.hash);
                }
                Some((self.stamp?, positions))
            }
            LedgerChange::Hold => {
                self.mark.updated_at += 1;
                None
            }
        }
    }
}

/// The watermarks of each earlier lane assignment that no rewind has invalidated. They exclude the positions that they
/// have [passed](LaneGaps::passed_positions) without applying them.
fn former_watermarks(outbox: &OutboxEvidence<'_>, lane: &LeasedLane<'_>, ledger: &Ledger) -> Vec<FormerLaneWatermarks> {
    let watermark_and_gaps = |row: &LaneLedgerRow| {
        let unsettled_gaps = row.gaps.passed_positions(lane.settled);
        (Seq(row.mark.seq), unsettled_gaps)
    };

    let valid_assignments = lane.former_assignments.iter().filter(|former| former.counts);
    valid_assignments
        .map(|former| {
            let assignment = &former.split;
            let rows = (0..assignment.lanes).map(|index| ledger.row(outbox.epoch, former.generation, index));
            let (watermarks, gaps) = rows.map(|row| row.map_or_default(watermark_and_gaps)).unzip();
            FormerLaneWatermarks::new(assignment.clone(), watermarks).with_gaps(gaps)
        })
        .collect()
}

/// Groups the retried events of `rows` by their transaction's stamp, whose `at` is positive and grows with each
/// transaction. A row's newest transaction is included even if the entries of its events were deleted.
fn out_of_order_transactions<'l>(
    rows: impl Iterator<Item = &'l LaneLedgerRow>,
) -> Vec<out_of_order::AppliedTransaction> {
    let stamped_rows = rows.map(|row| (row, row.stamp())).filter(|(_, stamp)| stamp.at > 0);

    let mut positions_by_stamp = BTreeMap::<LedgerStamp, SeqRanges>::new();
    for (row, newest_stamp) in stamped_rows {
        positions_by_stamp.entry(newest_stamp).or_default();
        // Version 0.1.1 applies events without moving the stamp.
        for event in row.retried_events.iter().filter(|event| (1..=newest_stamp.at).contains(&event.stamp)) {
            let stamp = LedgerStamp { at: event.stamp, ..newest_stamp };
            positions_by_stamp.entry(stamp).or_default().insert(Seq(event.seq));
        }
    }
    positions_by_stamp.into_iter().collect()
}
