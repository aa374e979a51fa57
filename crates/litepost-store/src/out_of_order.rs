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

/// The newest transactions move to a setting of their own when they take about this many bytes.
const PAGE_BYTES: usize = 4_096;
/// The size of a transaction without its positions.
const ENTRY_OVERHEAD_BYTES: usize = 24;
/// The most pages that one write deletes.
const MAX_PAGES_PER_PRUNE: usize = 8;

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

    /// Whether both stamps belong to the same ledger row.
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
    /// The positions of the events that the transaction has applied.
    fn events(&self) -> Result<SeqRanges, StoreError> {
        let Self(_, _, positions_text) = self;
        SeqRanges::parse(positions_text).ok_or(BAD_RECORD)
    }

    /// Whether all of the transaction's events precede `oldest_seq`, the start of the log. False if unreadable.
    fn is_pruned(&self, oldest_seq: Seq) -> bool {
        self.events().is_ok_and(|ranges| ranges.as_slice().last().is_none_or(|&(_, last_seq)| last_seq < oldest_seq))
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
    /// Whether a ledger is no further, in any lane, than the restored one from which this recovery started. A watermark
    /// is a lane's position in the log; a stamp numbers its latest transaction out of log order.
    fn covers_ledger(&self, watermarks: &[LaneWatermark], stamps: &[LedgerStamp]) -> bool {
        let covers_watermark = |&(generation, lane, seq): &LaneWatermark| {
            self.marks.iter().any(|&(restored_generation, restored_lane, restored_seq)| {
                (restored_generation, restored_lane) == (generation, lane) && seq.0 <= restored_seq
            })
        };
        let covers_stamp = |stamp: &LedgerStamp| {
            let is_unstamped = stamp.at <= 0;
            is_unstamped
                || self
                    .stamps
                    .iter()
                    .any(|restored_stamp| restored_stamp.is_of_lane(stamp) && stamp.at <= restored_stamp.at)
        };

        watermarks.iter().all(covers_watermark) && stamps.iter().all(covers_stamp)
    }
}

/// A ledger row's lane assignment, lane and position.
type LaneWatermark = (i64, u32, Seq);

/// The recorded events, divided into those that a ledger still has and those that it has lost.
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

/// Parses a setting as JSON. A missing setting yields the default.
fn load_json<T: DeserializeOwned + Default>(store: &dyn StoredState, setting: &str) -> Result<T, StoreError> {
    store.setting(setting)?.map_or_else(|| Ok(T::default()), |json| serde_json::from_str(&json).map_err(|_| BAD_RECORD))
}

fn save_json(store: &dyn StoredState, setting: &str, value: &impl Serialize) -> Result<(), StoreError> {
    store.save_setting(setting, &serde_json::json!(value).to_string())
}

impl OutOfOrderRecord {
    /// Reads the record, without its older transactions.
    pub fn read(store: &dyn StoredState, destination: &str) -> Result<Self, StoreError> {
        let empty_record = Self { state_name: state_name(store, destination)?, ..Self::default() };
        let stored_record = load_json(store, &empty_record.setting_name())?;
        // The state name is not part of the stored JSON.
        Ok(Self { state_name: empty_record.state_name, ..stored_record })
    }

    /// The name of the setting that holds the record.
    fn setting_name(&self) -> String {
        meta::out_of_order(&self.state_name)
    }

    /// The name of the setting that holds a page of older transactions.
    fn page_setting_name(&self, number: u64) -> String {
        meta::out_of_order_page(&self.state_name, number)
    }

    /// Whether the destination has applied nothing out of order.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.lanes.is_empty()
    }

    /// Whether the record has transactions of an epoch before `epoch`. A lane's `at` is 0 before its first one.
    #[must_use]
    pub fn has_epoch_before(&self, epoch: i64) -> bool {
        self.lanes.iter().any(|lane| lane.stamp.epoch < epoch && lane.stamp.at > 0)
    }

    /// Whether the transaction is or was recorded: its lane's newest stamp is at least as high.
    #[must_use]
    pub fn has(&self, stamp: &LedgerStamp) -> bool {
        self.lanes.iter().any(|lane| lane.stamp.is_of_lane(stamp) && lane.stamp.at >= stamp.at)
    }

    /// The stamp that a lane must write before it applies anything, if none has since the last recovery.
    #[must_use]
    pub fn due_stamp(&self) -> Option<i64> {
        // A fork records a recovery, and its `at` is the stamp that begins the new history.
        let recovery_stamp = self.forks.last()?.at;
        let is_unwritten = self.lanes.iter().all(|lane| lane.stamp.at < recovery_stamp);
        is_unwritten.then_some(recovery_stamp)
    }

    /// Finds out which recorded transactions a ledger still has. Returns a stamp per recorded lane, whose `at` is the
    /// number of the last transaction in the ledger (0 for none), or [`LedgerStamp::COMPLETE`] if the ledger has them
    /// all.
    ///
    /// A copied outbox begins a new epoch and may deliver to a new database, whose ledger never had the earlier epochs.
    /// So lanes of epochs before the ledger's first are omitted, unless they were stopped for lost data.
    #[must_use]
    pub fn compare(&self, outbox_epoch: i64, ledger_stamps: &[LedgerStamp]) -> Vec<LedgerStamp> {
        let first_ledger_epoch = ledger_stamps.iter().map(|stamp| stamp.epoch).fold(outbox_epoch, i64::min);
        let expected_lanes =
            self.lanes.iter().filter(|lane| lane.was_stopped || lane.stamp.epoch >= first_ledger_epoch);

        let compare_lane = |LaneStamps { stamp: recorded_stamp, .. }: &LaneStamps| {
            let ledger_stamp = ledger_stamps.iter().find(|stamp| stamp.is_of_lane(recorded_stamp));
            // `max` turns the negative `LedgerStamp::UNSTAMPED` into 0.
            let last_kept_transaction = ledger_stamp.map_or(0, |stamp| stamp.at.max(0));
            let has_loss = last_kept_transaction < recorded_stamp.at;
            LedgerStamp { at: if has_loss { last_kept_transaction } else { LedgerStamp::COMPLETE }, ..*recorded_stamp }
        };
        expected_lanes.map(compare_lane).collect()
    }

    /// The lanes that have lost events, according to [`OutOfOrderRecord::compare`].
    pub fn behind(
        &self,
        outbox_epoch: i64,
        ledger_stamps: &[LedgerStamp],
    ) -> impl Iterator<Item = LedgerStamp> + use<> {
        self.compare(outbox_epoch, ledger_stamps).into_iter().filter(|stamp| stamp.at != LedgerStamp::COMPLETE)
    }

    /// For each of `self.lanes`, the stamp up to which the ledger has kept its transactions; `None` for a lane that is
    /// not in `kept_stamps`.
    fn kept_stamp_by_lane(&self, kept_stamps: &[LedgerStamp]) -> Vec<Option<i64>> {
        self.lanes
            .iter()
            .map(|lane| kept_stamps.iter().find(|stamp| stamp.is_of_lane(&lane.stamp)).map(|stamp| stamp.at))
            .collect()
    }

    /// Whether the ledger is a backup from a history that a recovery has abandoned: it predates the recovery, but is
    /// further than the restored ledger from which the recovery started. In `kept_stamps`, `at` is the number of each
    /// lane's last transaction in the ledger; these numbers only grow.
    fn is_superseded(&self, watermarks: &[LaneWatermark], kept_stamps: &[LedgerStamp]) -> bool {
        // `min` replaces `LedgerStamp::COMPLETE` with the lane's newest stamp.
        let ledger_stamps: Vec<LedgerStamp> = self
            .lanes
            .iter()
            .zip(self.kept_stamp_by_lane(kept_stamps))
            .filter_map(|(lane, kept_stamp)| Some(LedgerStamp { at: kept_stamp?.min(lane.stamp.at), ..lane.stamp }))
            .collect();

        self.forks.iter().any(|recovery| {
            let predates_recovery = ledger_stamps.iter().all(|stamp| stamp.at < recovery.at);
            predates_recovery && !recovery.covers_ledger(watermarks, &ledger_stamps)
        })
    }

    /// Divides the recorded events into those that a ledger still has and those that it has lost. A lane's transactions
    /// have growing numbers, called stamps. `kept_stamps`, from [`OutOfOrderRecord::compare`], gives the last one that
    /// the ledger has of each lane; lanes that it omits are ignored. `watermarks` are the ledger's positions in the
    /// log.
    pub(crate) fn partition_events(
        &self,
        store: &dyn StoredState,
        watermarks: &[LaneWatermark],
        kept_stamps: &[LedgerStamp],
    ) -> Result<OutOfOrderComparison, StoreError> {
        let kept_stamp_by_lane = self.kept_stamp_by_lane(kept_stamps);
        let ledger_lacks_stamp = |select_stamp: fn(&LaneStamps) -> i64| {
            self.lanes
                .iter()
                .zip(&kept_stamp_by_lane)
                .any(|(lane, kept_stamp)| kept_stamp.is_some_and(|kept_stamp| kept_stamp < select_stamp(lane)))
        };
        // Each lane keeps the stamps of three transactions: its newest, its newest pruned one, and its newest one with
        // unknown events.
        let mut comparison = OutOfOrderComparison {
            is_behind: ledger_lacks_stamp(|lane| lane.stamp.at),
            has_pruned_loss: ledger_lacks_stamp(|lane| lane.pruned_at),
            // The record also says nothing about a ledger without stamps, or one that a recovery has abandoned.
            has_unknown_loss: ledger_lacks_stamp(|lane| lane.unknown_at)
                || kept_stamps.iter().any(|stamp| stamp.at == LedgerStamp::UNSTAMPED)
                || self.is_superseded(watermarks, kept_stamps),
            ..OutOfOrderComparison::default()
        };

        let mut classify_transaction = |transaction: &StampedPositions| {
            let &StampedPositions(lane_index, stamp, _) = transaction;
            let Some(kept_stamp) = kept_stamp_by_lane.get(lane_index).ok_or(BAD_RECORD)? else { return Ok(()) };
            let ranges = if stamp <= *kept_stamp { &mut comparison.kept } else { &mut comparison.lost };
            for &(first_seq, last_seq) in transaction.events()?.as_slice() {
                ranges.insert_range(first_seq, last_seq);
            }
            Ok::<_, StoreError>(())
        };

        for page in self.pages.clone() {
            let older_transactions: Vec<StampedPositions> = load_json(store, &self.page_setting_name(page))?;
            older_transactions.iter().try_for_each(&mut classify_transaction)?;
        }
        self.newest.iter().try_for_each(classify_transaction)?;
        Ok(comparison)
    }

    /// Drops the transactions that a restored ledger has lost, so that it is no longer expected to have them. A lane's
    /// transactions have growing numbers, called stamps, and `kept_stamps` gives the last one that the ledger has.
    ///
    /// If any are lost, or the recovery unblocks keys, events will be applied in another order than before. A
    /// [`RecoveryFork`] then records where the two histories part, so that a backup of the old one can be recognised.
    pub(crate) fn drop_lost_transactions(
        mut self,
        store: &dyn StoredState,
        (watermarks, kept_stamps): (&[LaneWatermark], &[LedgerStamp]),
        unblocks_keys: bool,
    ) -> Result<(), StoreError> {
        // The new history begins with a stamp above all earlier ones, and no lower than the current time.
        let used_stamps = self.lanes.iter().map(|lane| lane.stamp.at).chain(self.forks.iter().map(|fork| fork.at));
        let fork_stamp = used_stamps.map(|stamp| stamp + 1).fold(crate::clock::wall().0, i64::max);

        let kept_stamp_by_lane = self.kept_stamp_by_lane(kept_stamps);
        let is_ledger_complete = kept_stamp_by_lane.iter().flatten().all(|stamp| *stamp == LedgerStamp::COMPLETE);
        if !unblocks_keys && is_ledger_complete {
            return Ok(());
        }

        let is_kept = |&StampedPositions(lane_index, stamp, _): &StampedPositions| {
            kept_stamp_by_lane.get(lane_index).copied().flatten().is_none_or(|kept_stamp| stamp <= kept_stamp)
        };
        for setting_name in self.pages.clone().map(|page| self.page_setting_name(page)) {
            let older_transactions: Vec<StampedPositions> = load_json(store, &setting_name)?;
            if !older_transactions.iter().all(is_kept) {
                let kept_transactions: Vec<_> = older_transactions.into_iter().filter(is_kept).collect();
                save_json(store, &setting_name, &kept_transactions)?;
            }
        }
        self.newest.retain(is_kept);

        for (lane, &kept_stamp) in self.lanes.iter_mut().zip(&kept_stamp_by_lane) {
            let Some(kept_stamp) = kept_stamp else { continue };
            for stamp in [&mut lane.stamp.at, &mut lane.pruned_at, &mut lane.unknown_at] {
                *stamp = kept_stamp.min(*stamp);
            }
        }

        self.forks.push(RecoveryFork {
            at: fork_stamp,
            marks: watermarks.iter().map(|&(generation, lane, seq)| (generation, lane, seq.0)).collect(),
            stamps: self.lanes.iter().map(|lane| lane.stamp).collect(),
        });
        save_json(store, &self.setting_name(), &self)
    }

    /// Records that `epoch` ends while the destination is stopped for lost data, so that an empty ledger is not
    /// mistaken for a new database.
    pub(crate) fn mark_epoch_stopped(mut self, store: &dyn StoredState, epoch: i64) -> Result<(), StoreError> {
        self.lanes.iter_mut().for_each(|lane| lane.was_stopped |= lane.stamp.epoch == epoch);
        if self.is_empty() { Ok(()) } else { save_json(store, &self.setting_name(), &self) }
    }

    /// Deletes the record and its pages of older transactions.
    pub(crate) fn delete(self, store: &dyn StoredState) -> Result<(), StoreError> {
        self.pages.clone().try_for_each(|page| store.delete_setting(&self.page_setting_name(page)))?;
        store.delete_setting(&self.setting_name())
    }

    /// Adds a transaction, whose `stamp` gives its lane and its number (`at`), to the record. Once the newest
    /// transactions fill a page, they move to a setting of their own.
    fn add_transaction(
        &mut self,
        store: &dyn StoredState,
        (stamp, events): &AppliedTransaction,
    ) -> Result<(), StoreError> {
        let lane_index = self.lanes.iter().position(|lane| lane.stamp.is_of_lane(stamp)).unwrap_or(self.lanes.len());
        if lane_index == self.lanes.len() {
            self.lanes.push(LaneStamps { stamp: *stamp, pruned_at: 0, unknown_at: 0, was_stopped: false });
        }
        self.lanes[lane_index].stamp = *stamp;

        if !events.is_empty() {
            let max_ranges = usize::MAX;
            self.newest.push(StampedPositions(lane_index, stamp.at, events.to_text(max_ranges)));
        } else if self.forks.iter().all(|recovery| recovery.at != stamp.at) {
            // Unless it marks a recovery, an empty transaction stands for earlier ones whose events are unknown.
            self.lanes[lane_index].unknown_at = stamp.at;
        }

        let unpaged_bytes: usize =
            self.newest.iter().map(|StampedPositions(_, _, positions)| ENTRY_OVERHEAD_BYTES + positions.len()).sum();
        if unpaged_bytes >= PAGE_BYTES {
            save_json(store, &self.page_setting_name(self.pages.end), &self.newest)?;
            self.pages.end += 1;
            self.newest.clear();
        }
        Ok(())
    }

    /// Drops transactions whose events all precede the log, and keeps each lane's highest dropped stamp in `pruned_at`.
    fn prune_transactions(&mut self, store: &dyn StoredState) -> Result<(), StoreError> {
        let oldest_seq = store.oldest_position()?.unwrap_or_default();
        let mut pruned_transactions: Vec<StampedPositions> =
            self.newest.extract_if(.., |transaction| transaction.is_pruned(oldest_seq)).collect();

        for page in self.pages.clone().take(MAX_PAGES_PER_PRUNE) {
            let older_transactions: Vec<StampedPositions> = load_json(store, &self.page_setting_name(page))?;
            if !older_transactions.iter().all(|transaction| transaction.is_pruned(oldest_seq)) {
                break;
            }
            store.delete_setting(&self.page_setting_name(page))?;
            self.pages.start += 1;
            pruned_transactions.extend(older_transactions);
        }

        for StampedPositions(lane_index, stamp, _) in pruned_transactions {
            let lane = self.lanes.get_mut(lane_index).ok_or(BAD_RECORD)?;
            lane.pruned_at = lane.pruned_at.max(stamp);
        }
        Ok(())
    }
}

/// Records transactions that the destination has applied out of log order, unless the lease is lost.
/// Implements [`crate::LaneWrite::record_out_of_order`].
pub fn record(store: &dyn StoredState, lease: &Lease, transactions: &[AppliedTransaction]) -> Result<(), StoreError> {
    let tx = store.begin_write("recording events that were applied out of order")?;
    let is_lease_held = store.lane_positions()?.iter().any(|lane| lane.matches_lease(lease));
    if !is_lease_held {
        return Ok(());
    }

    let mut record = OutOfOrderRecord::read(store, &lease.destination)?;
    for transaction in transactions {
        let (stamp, _events) = transaction;
        if !record.has(stamp) {
            record.add_transaction(store, transaction)?;
        }
    }
    record.prune_transactions(store)?;

    save_json(store, &record.setting_name(), &record)?;
    tx.commit()
}
