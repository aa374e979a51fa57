//! What an outbox knows about one destination.

use std::collections::HashMap;

use litepost_core::{Event, Millis, Ordering, Seq};
use litepost_store::horizon::LaneHorizon;
use litepost_store::lanes::FormerAssignment;
use litepost_store::ledger::{EpochCarryover, LaneHistory};
use litepost_store::lineage::OutboxLineage;
use litepost_store::out_of_order::OutOfOrderRecord;

use super::hash;
use super::ledger::LaneLedgerRow;
use super::stored::LedgerEventRow;
use crate::sink::SinkContext;

/// The outbox's records about one destination, for comparison with the ledger.
#[derive(Clone, Debug)]
pub struct OutboxEvidence<'a> {
    /// Its epoch.
    pub epoch: i64,
    /// Its adoptions and failovers.
    pub lineage: &'a OutboxLineage,
    /// The lane, lane assignment and position of each watermark that the destination has confirmed in this epoch.
    pub confirmed: Vec<(u32, i64, Seq)>,
    /// The watermarks that it confirmed in an earlier epoch, if they are still to be checked.
    pub carried_over: Option<&'a EpochCarryover>,
    /// Its transactions out of log order; `None` if they were not read.
    pub out_of_order: Option<&'a OutOfOrderRecord>,
    /// How far the lane's row was allowed to forget events; `None` if it was not read, or is not stored yet.
    pub horizon: Option<LaneHorizon>,
    /// The lanes to check.
    pub scope: VerdictScope<'a>,
}

/// The lanes that a verdict is about.
#[derive(Clone, Copy, Debug)]
pub enum VerdictScope<'a> {
    /// One lane, for the relay that holds it.
    Lane(LeasedLane<'a>),
    /// All lanes, for a command.
    Destination {
        /// The present and earlier lanes.
        history: &'a LaneHistory,
        /// The lowest settled position, and its lane.
        slowest: (Seq, u32),
    },
}

/// A lane that a relay holds. The fields are those of [`SinkContext`].
#[derive(Clone, Copy, Debug)]
pub struct LeasedLane<'a> {
    pub(super) index: u32,
    pub(super) count: u32,
    pub(super) generation: i64,
    pub(super) former_assignments: &'a [FormerAssignment],
    pub(super) ordering: Ordering,
    pub(super) restarts: i64,
    pub(super) token: i64,
    pub(super) settled: i64,
    pub(super) settled_by_all: i64,
    pub(super) confirmed: i64,
}

impl<'a> LeasedLane<'a> {
    /// The earlier lane assignment with this number, unless a rewind has invalidated it.
    pub(super) fn valid_former_assignment(&self, generation: i64) -> Option<&'a FormerAssignment> {
        self.former_assignments.iter().find(|assignment| assignment.counts && assignment.generation == generation)
    }

    /// Whether `row` is this lane's, in any epoch.
    pub(super) fn owns_row(&self, row: &LaneLedgerRow) -> bool {
        (row.generation, row.lane) == (self.generation, self.index)
    }
}

impl<'a> OutboxEvidence<'a> {
    /// Collects the evidence that the relay has when a lane connects.
    #[must_use]
    pub fn of_lane(context: &'a SinkContext) -> Self {
        let lane = LeasedLane {
            index: context.lane.index,
            count: context.lane.count,
            generation: context.generation,
            former_assignments: &context.former,
            ordering: context.ordering,
            restarts: context.restarts,
            token: context.token,
            settled: context.acked,
            settled_by_all: context.settled_by_all,
            confirmed: context.confirmed,
        };
        Self::new(context.epoch, &context.lineage, lane)
    }

    /// Builds the evidence for one lane. Its confirmed watermarks are the lane's own, and those of every earlier lane
    /// assignment that no rewind has invalidated.
    pub(super) fn new(epoch: i64, lineage: &'a OutboxLineage, lane: LeasedLane<'a>) -> Self {
        let valid_assignments = lane.former_assignments.iter().filter(|assignment| assignment.counts);
        let former_watermarks = valid_assignments.flat_map(|assignment| {
            let watermarks_by_lane = (0..).zip(&assignment.reached);
            watermarks_by_lane.map(|(lane_index, watermark)| (lane_index, assignment.generation, *watermark))
        });
        let own_watermark = (lane.index, lane.generation, Seq(lane.confirmed));
        let confirmed = [own_watermark].into_iter().chain(former_watermarks).collect();

        Self {
            epoch,
            lineage,
            confirmed,
            carried_over: None,
            out_of_order: None,
            horizon: None,
            scope: VerdictScope::Lane(lane),
        }
    }

    /// Collects the evidence that a command has about all lanes of a destination. `slowest` is the lowest settled
    /// position, and its lane.
    #[must_use]
    pub fn of_destination(
        epoch: i64,
        lineage: &'a OutboxLineage,
        history: &'a LaneHistory,
        slowest: (Seq, u32),
    ) -> Self {
        let confirmed = history.confirmed();
        let carried_over = history.carried_over();

        Self {
            epoch,
            lineage,
            confirmed,
            carried_over,
            out_of_order: None,
            horizon: None,
            scope: VerdictScope::Destination { history, slowest },
        }
    }

    /// The lowest settled position, and its lane.
    pub(super) fn slowest_lane(&self) -> (i64, u32) {
        match self.scope {
            VerdictScope::Lane(lane) => (lane.settled, lane.index),
            VerdictScope::Destination { slowest: (settled, lane), .. } => (settled.0, lane),
        }
    }

    /// The position up to which no event is pending or a dead letter, if the log was longer when the epoch began. Only then do
    /// the rows of other epochs matter.
    #[must_use]
    pub fn inherits_after(&self) -> Option<i64> {
        let (settled_seq, _) = self.slowest_lane();
        let finished_seq = self.lineage.first_dead.map_or(settled_seq, |dead_seq| settled_seq.min(dead_seq.0 - 1));

        let previous_epoch_end = self.lineage.ends.last();
        previous_epoch_end.is_some_and(|end| end.head > finished_seq).then_some(finished_seq)
    }

    /// The entries that a lane must add to its ledger `row` before it applies anything: the signature of the adoption
    /// that began the epoch, and the time of the last recovery from data loss.
    #[must_use]
    pub fn missing_entries(&self, row: &LaneLedgerRow) -> Vec<LedgerEventRow> {
        let missing_signature = self.lineage.signature(self.epoch).filter(|_| row.signature.is_none());
        let last_recovery = self.lineage.recoveries.last().copied();
        let missing_recovery = last_recovery.filter(|recovered_at| !row.recovery_times.contains(recovered_at));

        missing_signature
            .map(LedgerEventRow::Signature)
            .into_iter()
            .chain(missing_recovery.map(LedgerEventRow::Recovery))
            .collect()
    }
}

/// The parts of the outbox that were read for comparison with the ledger.
#[derive(Clone, Debug, Default)]
pub struct LogEvidence {
    /// When it was read.
    pub(super) read_at: Millis,
    /// The newest position, if it is known.
    pub(super) head: Option<i64>,
    /// The lane's saved cursor, if the ledger cannot show for some positions whether they were applied.
    pub(super) cursor: Option<Seq>,
    /// Whether any unconfirmed position may have been given to another event by a failover.
    pub(super) may_be_forked: bool,
    /// `None` for an event that the log lacks.
    hashes: HashMap<i64, Option<String>>,
}

impl LogEvidence {
    pub(super) fn new(head: Option<Seq>, read_at: Millis) -> Self {
        Self { head: head.map(|head| head.0), read_at, ..Self::default() }
    }

    pub(super) fn insert(&mut self, seq: i64, event: Option<&Event>) {
        self.hashes.insert(seq, event.map(hash));
    }

    /// Whether the event at `seq` has this hash; `None` if it is pruned, or was not read.
    pub(super) fn hash_matches(&self, seq: i64, hash: &str) -> Option<bool> {
        Some(self.hashes.get(&seq)?.as_ref()? == hash)
    }

    /// Whether the event at `seq` was queried and not found.
    pub(super) fn lacks_event(&self, seq: i64) -> bool {
        self.hashes.get(&seq).is_some_and(Option::is_none)
    }
}
