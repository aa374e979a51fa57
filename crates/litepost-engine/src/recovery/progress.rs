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
    retried: HashMap<i64, String>,
    /// The watermarks of earlier lane assignments.
    former: Vec<FormerLaneWatermarks>,
    gaps: LaneGaps,
    /// See [`LaneGaps::passed_positions`].
    passed: SeqRanges,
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

/// What a transaction changes in the ledger.
#[derive(Clone, Debug)]
pub enum LedgerChange {
    /// Events are applied in order.
    Advance {
        /// The lane's row afterwards.
        mark: LedgerMark,
        /// What the watermark passes.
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
    /// The entries that it adds. A stamp replaces the one before.
    #[must_use]
    pub fn entries(&self) -> Vec<LedgerEventRow> {
        match self {
            Self::Advance { gaps, .. } => gaps.iter().copied().map(LedgerEventRow::Gap).collect(),
            Self::Retry { stamp, events } => [LedgerEventRow::Stamp(*stamp)]
                .into_iter()
                .chain(events.iter().cloned().map(LedgerEventRow::Event))
                .collect(),
            Self::Hold => Vec::new(),
        }
    }
}

impl LedgerProgress {
    pub(super) fn new(outbox: &OutboxEvidence<'_>, lane: &LeasedLane<'_>, ledger: &Ledger) -> Self {
        let Some(own) = ledger.row(outbox.epoch, lane.generation, lane.index) else { return Self::default() };
        let rows = rows_in_scope(outbox, ledger);
        let retried =
            rows.clone().rev().flat_map(|row| &row.retried_events).map(|event| (event.seq, event.hash.clone()));
        let stamp = LedgerStamp { at: own.stamp().at.max(0), ..own.stamp() };
        let is_unstamped = |event: &RetriedEvent| stamp.at == 0 || event.stamp > stamp.at;
        Self {
            mark: own.mark.clone(),
            retried: retried.collect(),
            former: former_lanes(outbox, lane, ledger),
            gaps: own.gaps.clone(),
            passed: own.gaps.passed_positions(lane.settled),
            stamp: Some(stamp),
            has_unrecorded_work: (own.mark.is_moved_by_0_1_1() && stamp.at <= own.mark.updated_at)
                || own.retried_events.iter().any(is_unstamped),
            transactions: transactions(rows),
            ..Self::default()
        }
    }

    /// Adds what other epochs have applied. `cursor` is that of an outbox which has accepted the unknown events as applied.
    pub(super) fn inherit(
        &mut self,
        outbox: &OutboxEvidence<'_>,
        ledger: &Ledger,
        mut inherited: InheritedEvents,
        cursor: Option<Seq>,
    ) {
        // A standby, or a file that was restored in place, may lack the release of a blocked key or the replay of a dead letter.
        let positions = self.gaps.applied_positions(outbox.lineage.filter_changed_at.0, self.mark.seq);
        inherited.applied_in_order.push(LaneSpan { lane: None, positions });
        if outbox.lineage.failed_over_in(outbox.epoch) {
            for event in rows_in_scope(outbox, ledger).flat_map(|row| &row.retried_events) {
                inherited.hashes.add_hex(event.seq, &event.hash, PositionMatch::Same);
            }
        }
        inherited.hashes.finish();
        self.has_unrecorded_work |= inherited.has_unrecorded_work && self.stamp.is_none_or(|stamp| stamp.at == 0);
        self.inherited = Arc::new(inherited);
        if let Some(cursor) = cursor {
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

    /// What is applied, without the hashes.
    #[must_use]
    pub fn remembered(&self) -> AppliedEvents {
        // `in_order` cannot have gaps.
        let (in_order, with_gaps) = match Seq(self.mark.seq) {
            mark if self.passed.is_empty() => (mark, None),
            mark => (
                Seq::ZERO,
                Some(
                    FormerLaneWatermarks::new(LaneAssignment::from(1), vec![mark]).with_gaps(vec![self.passed.clone()]),
                ),
            ),
        };
        AppliedEvents {
            in_order,
            one_by_one: self
                .retried
                .keys()
                .copied()
                .map(Seq)
                .chain(self.inherited.applied_out_of_order.iter().copied())
                .collect(),
            former: self.former.iter().chain(&self.inherited.watermarks).cloned().chain(with_gaps).collect(),
        }
    }

    /// Whether the destination has applied this event already.
    pub fn has_applied(&self, event: &EventRef, order: DeliveryOrder) -> Result<bool, LedgerConflict> {
        let (seq, in_order) = (event.seq.0, order == DeliveryOrder::InOrder);
        let last = (in_order && seq == self.mark.watermark()).then_some(&self.mark.last_hash);
        match self.retried.get(&seq).or(last) {
            Some(applied) if *applied != hash(event) => {
                Err(LedgerConflict::AnotherEvent { lane: self.stamp.map_or(0, |stamp| stamp.lane), seq })
            }
            Some(_) => Ok(true),
            None if self.inherited.has_applied(event, order) => Ok(true),
            None if !in_order => Ok(false),
            None if self.former.iter().any(|lanes| lanes.covers(event)) => Ok(true),
            None if self.passed.contains(event.seq) => Err(LedgerConflict::Passed { seq }),
            // Below the watermark everything else that is in order was applied: the log was compared at connect.
            None => Ok(seq <= self.mark.seq),
        }
    }

    /// The transaction that applies `events` at the time `now`. `passed` is [`crate::sink::SinkContext::passed`].
    #[must_use]
    pub fn change(&self, events: &[&EventRef], order: DeliveryOrder, passed: &SeqRanges, now: i64) -> LedgerChange {
        if order == DeliveryOrder::InOrder && !events.is_empty() {
            return self.advance(&self.mark, events, self.gaps_before(events, passed), now);
        }
        let stamp = self.due_stamp.unwrap_or(now).max(self.stamp.map_or(0, |stamp| stamp.at) + 1);
        LedgerChange::Retry {
            stamp,
            events: events.iter().map(|event| RetriedEvent { seq: event.seq.0, hash: hash(event), stamp }).collect(),
        }
    }

    /// Consecutive transactions of `size` events in order; `None` if they would leave a gap.
    #[must_use]
    pub fn changes(
        &self,
        events: &[&EventRef],
        size: usize,
        passed: &SeqRanges,
        now: i64,
    ) -> Option<Vec<LedgerChange>> {
        let mut from = self.mark.clone();
        let next = |events: &[&EventRef]| {
            let change = self.advance(&from, events, Vec::new(), now);
            if let LedgerChange::Advance { mark, .. } = &change {
                from.clone_from(mark);
            }
            change
        };
        self.gaps_before(events, passed).is_empty().then(|| events.chunks(size).map(next).collect())
    }

    fn advance(&self, from: &LedgerMark, events: &[&EventRef], gaps: Vec<LedgerGap>, now: i64) -> LedgerChange {
        let Some(last) = events.last() else { return LedgerChange::Hold };
        let mark = LedgerMark { last_hash: hash(last), ..LedgerMark::new(last.seq.0, from.token, now) };
        LedgerChange::Advance {
            mark,
            gaps,
            record: self.keeps_records.then(|| TransactionRecord::new(from.watermark(), events)),
        }
    }

    fn gaps_before(&self, events: &[&EventRef], passed: &SeqRanges) -> Vec<LedgerGap> {
        self.gaps.plan_gaps(events, &self.mark, passed, term_of(self.mark.token))
    }

    /// The transaction is committed. Returns it if the outbox must record it.
    pub fn committed(&mut self, change: LedgerChange) -> Option<out_of_order::AppliedTransaction> {
        match change {
            LedgerChange::Advance { mark, gaps, .. } => {
                self.gaps.record_commit(&gaps);
                self.mark = mark;
                None
            }
            LedgerChange::Retry { stamp: at, events } => {
                self.mark.updated_at += 1;
                (self.stamp, self.due_stamp) = (self.stamp.map(|stamp| LedgerStamp { at, ..stamp }), None);
                let mut positions = SeqRanges::default();
                for event in events {
                    positions.insert(Seq(event.seq));
                    self.retried.insert(event.seq, event.hash);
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

/// The watermarks of each earlier lane assignment that counts, without what they have
/// [passed](LaneGaps::passed_positions).
fn former_lanes(outbox: &OutboxEvidence<'_>, lane: &LeasedLane<'_>, ledger: &Ledger) -> Vec<FormerLaneWatermarks> {
    let splits = lane.former_assignments.iter().filter(|former| former.counts);
    let lanes = splits.map(|former| {
        let rows = (0..former.split.lanes).map(|index| ledger.row(outbox.epoch, former.generation, index));
        let (marks, gaps) = rows
            .map(|row| row.map(|row| (Seq(row.mark.seq), row.gaps.passed_positions(lane.settled))).unwrap_or_default())
            .unzip();
        FormerLaneWatermarks::new(former.split.clone(), marks).with_gaps(gaps)
    });
    lanes.collect()
}

/// The stamped transactions of `rows`, with those of their events that are not forgotten.
fn transactions<'l>(rows: impl Iterator<Item = &'l LaneLedgerRow>) -> Vec<out_of_order::AppliedTransaction> {
    let mut all = BTreeMap::<LedgerStamp, SeqRanges>::new();
    for (row, newest) in rows.map(|row| (row, row.stamp())).filter(|(_, newest)| newest.at > 0) {
        all.entry(newest).or_default();
        // Version 0.1.1 applies events without moving the stamp.
        for event in row.retried_events.iter().filter(|event| (1..=newest.at).contains(&event.stamp)) {
            all.entry(LedgerStamp { at: event.stamp, ..newest }).or_default().insert(Seq(event.seq));
        }
    }
    all.into_iter().collect()
}
