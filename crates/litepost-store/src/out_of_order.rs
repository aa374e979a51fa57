//! Records the events that a SQL destination has applied out of log order, which its watermarks do not cover.
//!
//! The ledger stamps each such transaction with a number that grows per lane. Invariant: the outbox has the stamp before it settles
//! the events. So a ledger with an older stamp has lost exactly the events of the later transactions.
//!
//! The record is in `litepost_meta`, under the destination's state name. A transaction is dropped once the log is pruned past it.

use std::ops::Range;

use litepost_core::{Seq, SeqRanges};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::StoreError;
use crate::StoredState;
use crate::lanes::Lease;
use crate::lineage::state_name;
use crate::meta;

// Names from earlier releases.
#[doc(no_inline)]
pub use self::{
    AppliedTransaction as Applied, LedgerStamp as Stamp, OutOfOrderComparison as Comparison, OutOfOrderRecord as Record,
};

/// The newest transactions move to a setting of their own when they take about this many bytes.
const PAGE_BYTES: usize = 4_096;
/// The size of a transaction without its positions.
const ENTRY_BYTES: usize = 24;
/// The most pages that one write deletes.
const PAGES_PER_WRITE: usize = 8;

const BAD_RECORD: StoreError = StoreError::BadState { table: "litepost_meta", column: "value" };

/// A ledger row, and one of its transactions.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct LedgerStamp {
    /// The outbox's epoch.
    pub epoch: i64,
    /// The lane assignment.
    pub generation: i64,
    /// The lane.
    pub lane: u32,
    /// Grows with each transaction; 0 before the first.
    pub at: i64,
}

impl LedgerStamp {
    /// The `at` that [`OutOfOrderRecord::compare`] gives a lane that has lost nothing.
    pub const COMPLETE: i64 = i64::MAX;

    /// The `at` of a row that version 0.1.1 has moved, and that has no stamp.
    pub const UNSTAMPED: i64 = -1;

    /// Whether both belong to the same ledger row.
    #[must_use]
    pub fn is_of_lane(&self, other: &Self) -> bool {
        (self.epoch, self.generation, self.lane) == (other.epoch, other.generation, other.lane)
    }
}

/// The events that one transaction has applied. If there are none, it stands for earlier ones whose events are unknown.
pub type AppliedTransaction = (LedgerStamp, SeqRanges);

#[derive(Debug, Serialize, Deserialize)]
struct LaneStamps {
    /// Its newest transaction.
    stamp: LedgerStamp,
    /// Its newest transaction that was dropped.
    pruned_at: i64,
    /// Its newest transaction that stands for unknown events.
    unknown_at: i64,
    /// Whether the destination was stopped for lost data when the epoch ended.
    was_stopped: bool,
}

/// A transaction: the index of its lane, its stamp, and its positions.
#[derive(Debug, Serialize, Deserialize)]
struct StampedPositions(usize, i64, String);

impl StampedPositions {
    fn events(&self) -> Result<SeqRanges, StoreError> {
        SeqRanges::parse(&self.2).ok_or(BAD_RECORD)
    }

    fn is_pruned(&self, oldest: Seq) -> bool {
        self.events().is_ok_and(|events| events.as_slice().last().is_none_or(|range| range.1 < oldest))
    }
}

/// A recovery that applies in order what the ledger had passed or retried. A backup made between its starting point and the recovery
/// belongs to a history that has ended, and the record says nothing about it.
#[derive(Debug, Serialize, Deserialize)]
struct RecoveryFork {
    /// The stamp of the empty transaction that begins the new history.
    at: i64,
    /// The restored ledger's watermarks.
    marks: Vec<(i64, u32, i64)>,
    /// Its stamps.
    stamps: Vec<LedgerStamp>,
}

impl RecoveryFork {
    /// Whether a ledger is no further than the restored one.
    fn contains(&self, marks: &[LaneWatermark], stamps: &[LedgerStamp]) -> bool {
        let has_mark = |&(generation, lane, seq): &LaneWatermark| {
            self.marks.iter().any(|own| (own.0, own.1) == (generation, lane) && seq.0 <= own.2)
        };
        let has_stamp = |stamp: &LedgerStamp| {
            stamp.at <= 0 || self.stamps.iter().any(|own| own.is_of_lane(stamp) && stamp.at <= own.at)
        };
        marks.iter().all(has_mark) && stamps.iter().all(has_stamp)
    }
}

/// A ledger row's lane assignment, lane and position.
type LaneWatermark = (i64, u32, Seq);

/// The recorded events, divided by what a ledger still has.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct OutOfOrderComparison {
    /// Whether it lacks any transaction, even an empty one.
    pub is_behind: bool,
    /// Those that it has.
    pub kept: SeqRanges,
    /// Those that it has lost.
    pub lost: SeqRanges,
    /// Whether it has also lost events that are pruned.
    pub has_pruned_loss: bool,
    /// Whether it may lack events that were never recorded.
    pub has_unknown_loss: bool,
}

/// The record of one destination.
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct OutOfOrderRecord {
    #[serde(skip)]
    state_name: String,
    lanes: Vec<LaneStamps>,
    forks: Vec<RecoveryFork>,
    /// The numbers of the settings with the older transactions.
    pages: Range<u64>,
    newest: Vec<StampedPositions>,
}

fn load<T: DeserializeOwned + Default>(store: &dyn StoredState, setting: &str) -> Result<T, StoreError> {
    store.setting(setting)?.map_or_else(|| Ok(T::default()), |json| serde_json::from_str(&json).map_err(|_| BAD_RECORD))
}

fn save(store: &dyn StoredState, setting: &str, value: &impl Serialize) -> Result<(), StoreError> {
    store.save_setting(setting, &serde_json::json!(value).to_string())
}

impl OutOfOrderRecord {
    /// Reads the record, without its older transactions.
    pub fn read(store: &dyn StoredState, destination: &str) -> Result<Self, StoreError> {
        let empty = Self { state_name: state_name(store, destination)?, ..Self::default() };
        let stored = load(store, &empty.setting())?;
        Ok(Self { state_name: empty.state_name, ..stored })
    }

    fn setting(&self) -> String {
        meta::out_of_order(&self.state_name)
    }

    fn page(&self, number: u64) -> String {
        meta::out_of_order_page(&self.state_name, number)
    }

    /// Whether the destination has applied nothing out of order.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.lanes.is_empty()
    }

    /// Whether it has transactions of an epoch before `epoch`.
    #[must_use]
    pub fn has_epoch_before(&self, epoch: i64) -> bool {
        self.lanes.iter().any(|lane| lane.stamp.epoch < epoch && lane.stamp.at > 0)
    }

    /// Whether the transaction is recorded, or was.
    #[must_use]
    pub fn has(&self, stamp: &LedgerStamp) -> bool {
        self.lanes.iter().any(|lane| lane.stamp.is_of_lane(stamp) && lane.stamp.at >= stamp.at)
    }

    /// The stamp that a lane must write before it applies anything, if none has since the last recovery.
    #[must_use]
    pub fn due_stamp(&self) -> Option<i64> {
        self.forks.last().map(|fork| fork.at).filter(|at| self.lanes.iter().all(|lane| lane.stamp.at < *at))
    }

    /// The stamp up to which a ledger with the stamps `found` has each lane's transactions, or [`LedgerStamp::COMPLETE`]. `epoch` is the
    /// outbox's. A ledger that began after an earlier epoch is that of a new database, to which a copy of the outbox may deliver.
    #[must_use]
    pub fn compare(&self, epoch: i64, found: &[LedgerStamp]) -> Vec<LedgerStamp> {
        let first_epoch = found.iter().map(|stamp| stamp.epoch).fold(epoch, i64::min);
        let kept = |LaneStamps { stamp, .. }: &LaneStamps| {
            let at = found.iter().find(|found| found.is_of_lane(stamp)).map_or(0, |found| found.at.max(0));
            LedgerStamp { at: if at < stamp.at { at } else { LedgerStamp::COMPLETE }, ..*stamp }
        };
        self.lanes.iter().filter(|lane| lane.was_stopped || lane.stamp.epoch >= first_epoch).map(kept).collect()
    }

    /// The lanes that have lost events, according to [`OutOfOrderRecord::compare`].
    pub fn behind(&self, epoch: i64, found: &[LedgerStamp]) -> impl Iterator<Item = LedgerStamp> + use<> {
        self.compare(epoch, found).into_iter().filter(|kept| kept.at != LedgerStamp::COMPLETE)
    }

    /// For each lane, its stamp among `kept`.
    fn limits(&self, kept: &[LedgerStamp]) -> Vec<Option<i64>> {
        self.lanes
            .iter()
            .map(|lane| kept.iter().find(|kept| kept.is_of_lane(&lane.stamp)).map(|kept| kept.at))
            .collect()
    }

    /// Whether the ledger belongs to a history that a recovery has ended.
    fn is_superseded(&self, marks: &[LaneWatermark], kept: &[LedgerStamp]) -> bool {
        let stamp =
            |(lane, at): (&LaneStamps, Option<i64>)| Some(LedgerStamp { at: at?.min(lane.stamp.at), ..lane.stamp });
        let stamps: Vec<LedgerStamp> = self.lanes.iter().zip(self.limits(kept)).filter_map(stamp).collect();
        let ends_it =
            |fork: &RecoveryFork| stamps.iter().all(|stamp| stamp.at < fork.at) && !fork.contains(marks, &stamps);
        self.forks.iter().any(ends_it)
    }

    /// Divides the recorded events by a ledger's watermarks and the result of [`OutOfOrderRecord::compare`].
    pub(crate) fn divide(
        &self,
        store: &dyn StoredState,
        marks: &[LaneWatermark],
        kept: &[LedgerStamp],
    ) -> Result<OutOfOrderComparison, StoreError> {
        let limits = self.limits(kept);
        let lacks = |of: fn(&LaneStamps) -> i64| {
            self.lanes.iter().zip(&limits).any(|(lane, at)| at.is_some_and(|at| at < of(lane)))
        };
        let mut found = OutOfOrderComparison {
            is_behind: lacks(|lane| lane.stamp.at),
            has_pruned_loss: lacks(|lane| lane.pruned_at),
            has_unknown_loss: lacks(|lane| lane.unknown_at)
                || kept.iter().any(|kept| kept.at == LedgerStamp::UNSTAMPED)
                || self.is_superseded(marks, kept),
            ..OutOfOrderComparison::default()
        };
        let mut add = |entry: &StampedPositions| {
            let Some(limit) = limits.get(entry.0).ok_or(BAD_RECORD)? else { return Ok(()) };
            let set = if entry.1 <= *limit { &mut found.kept } else { &mut found.lost };
            for &(first, last) in entry.events()?.as_slice() {
                set.insert_range(first, last);
            }
            Ok::<_, StoreError>(())
        };
        for number in self.pages.clone() {
            load::<Vec<StampedPositions>>(store, &self.page(number))?.iter().try_for_each(&mut add)?;
        }
        self.newest.iter().try_for_each(add)?;
        Ok(found)
    }

    /// Drops the transactions after `kept`, so that the ledger is no longer expected to have them. If there are any, or the recovery
    /// `unblocks` keys, it is a [`RecoveryFork`].
    pub(crate) fn truncate(
        mut self,
        store: &dyn StoredState,
        (marks, kept): (&[LaneWatermark], &[LedgerStamp]),
        unblocks: bool,
    ) -> Result<(), StoreError> {
        let used = self.lanes.iter().map(|lane| lane.stamp.at).chain(self.forks.iter().map(|fork| fork.at));
        let at = used.map(|at| at + 1).fold(crate::clock::wall().0, i64::max);
        let limits = self.limits(kept);
        let is_kept =
            |entry: &StampedPositions| limits.get(entry.0).copied().flatten().is_none_or(|limit| entry.1 <= limit);
        if !unblocks && limits.iter().flatten().all(|limit| *limit == LedgerStamp::COMPLETE) {
            return Ok(());
        }
        for setting in self.pages.clone().map(|number| self.page(number)) {
            let entries: Vec<StampedPositions> = load(store, &setting)?;
            if !entries.iter().all(is_kept) {
                save(store, &setting, &entries.into_iter().filter(is_kept).collect::<Vec<_>>())?;
            }
        }
        self.newest.retain(is_kept);
        for (lane, limit) in self.lanes.iter_mut().zip(&limits).filter_map(|(lane, limit)| Some((lane, (*limit)?))) {
            for at in [&mut lane.stamp.at, &mut lane.pruned_at, &mut lane.unknown_at] {
                *at = limit.min(*at);
            }
        }
        let marks = marks.iter().map(|&(generation, lane, seq)| (generation, lane, seq.0)).collect();
        self.forks.push(RecoveryFork { at, marks, stamps: self.lanes.iter().map(|lane| lane.stamp).collect() });
        save(store, &self.setting(), &self)
    }

    /// Notes that `epoch` ends while the destination is stopped for lost data, so that an empty ledger is no new database.
    pub(crate) fn keep_stop(mut self, store: &dyn StoredState, epoch: i64) -> Result<(), StoreError> {
        self.lanes.iter_mut().for_each(|lane| lane.was_stopped |= lane.stamp.epoch == epoch);
        if self.is_empty() { Ok(()) } else { save(store, &self.setting(), &self) }
    }

    /// Deletes the record.
    pub(crate) fn delete(self, store: &dyn StoredState) -> Result<(), StoreError> {
        self.pages.clone().try_for_each(|number| store.delete_setting(&self.page(number)))?;
        store.delete_setting(&self.setting())
    }

    fn push(&mut self, store: &dyn StoredState, (stamp, events): &AppliedTransaction) -> Result<(), StoreError> {
        let index = self.lanes.iter().position(|lane| lane.stamp.is_of_lane(stamp)).unwrap_or(self.lanes.len());
        if index == self.lanes.len() {
            self.lanes.push(LaneStamps { stamp: *stamp, pruned_at: 0, unknown_at: 0, was_stopped: false });
        }
        self.lanes[index].stamp = *stamp;
        if !events.is_empty() {
            self.newest.push(StampedPositions(index, stamp.at, events.to_text(usize::MAX)));
        } else if self.forks.iter().all(|fork| fork.at != stamp.at) {
            self.lanes[index].unknown_at = stamp.at;
        }
        if self.newest.iter().map(|entry| ENTRY_BYTES + entry.2.len()).sum::<usize>() >= PAGE_BYTES {
            save(store, &self.page(self.pages.end), &self.newest)?;
            self.pages.end += 1;
            self.newest.clear();
        }
        Ok(())
    }

    /// Drops transactions whose events all precede the log.
    fn prune(&mut self, store: &dyn StoredState) -> Result<(), StoreError> {
        let oldest = store.oldest_position()?.unwrap_or_default();
        let mut pruned: Vec<StampedPositions> = self.newest.extract_if(.., |entry| entry.is_pruned(oldest)).collect();
        for number in self.pages.clone().take(PAGES_PER_WRITE) {
            let entries: Vec<StampedPositions> = load(store, &self.page(number))?;
            if !entries.iter().all(|entry| entry.is_pruned(oldest)) {
                break;
            }
            store.delete_setting(&self.page(number))?;
            self.pages.start += 1;
            pruned.extend(entries);
        }
        for StampedPositions(index, at, _) in pruned {
            let lane = self.lanes.get_mut(index).ok_or(BAD_RECORD)?;
            lane.pruned_at = lane.pruned_at.max(at);
        }
        Ok(())
    }
}

/// See [`crate::LaneWrite::record_out_of_order`].
pub fn record(store: &dyn StoredState, lease: &Lease, applied: &[AppliedTransaction]) -> Result<(), StoreError> {
    let tx = store.begin_write("recording events that were applied out of order")?;
    let held = (&*lease.destination, lease.lane, lease.token);
    if !store.lane_positions()?.iter().any(|at| (&*at.destination, at.lane, at.token) == held) {
        return Ok(());
    }
    let mut record = OutOfOrderRecord::read(store, &lease.destination)?;
    for transaction in applied {
        if !record.has(&transaction.0) {
            record.push(store, transaction)?;
        }
    }
    record.prune(store)?;
    save(store, &record.setting(), &record)?;
    tx.commit()
}
