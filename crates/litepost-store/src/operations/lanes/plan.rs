//! The writes that give a destination other lanes.
//!
//! There can be millions of rows of single events, mostly scheduled ones. They are copied to their new lanes before the switch,
//! and the originals are deleted after it. A row in a lane that does not own its event is a stray, and is never delivered.
//! Invariants: after each write, every blocked event has a row in the lane that owns it, and the counters balance.

use std::collections::{BTreeMap, BTreeSet};

use litepost_core::pipeline::BlockedGroup;
use litepost_core::pipeline::BlockedState;
use litepost_core::{LaneAssignment, OrderingGroup, OrderingGroupKind, Seq, SeqRanges};

use super::old::OldLanes;
use super::{LaneChangeReport, PAUSE_NAME, require_unblocked};
use crate::StoreError;
use crate::admin::{AdminTx, BlockedGroupInLane, KeyFilter};
use crate::operations::{OperationScope, cursors};
use crate::routing::{SettledByLanes, blocked_events, settled_in_lane};
use crate::snapshot::{Cursor, Snapshot};

/// Rows in one write.
const BATCH_ROWS: usize = 250;

pub(in crate::operations) enum LaneChangeWrite {
    /// Rows of one lane.
    Insert(u32, Vec<(OrderingGroup, BlockedGroup)>),
    Delete(u32, Vec<(OrderingGroup, BlockedGroup)>),
    Switch(Box<LaneSwitchPlan>),
    /// Ends the pause.
    Resume,
}

/// Everything that the switch needs, read beforehand.
pub(in crate::operations) struct LaneSwitchPlan {
    to: LaneAssignment,
    positions: Vec<(Seq, SeqRanges)>,
    /// The blocked events of each new lane, strays included.
    waiting: Vec<i64>,
    /// Moves the rows of keys and topics.
    moves: Vec<LaneChangeWrite>,
    settled: SettledByLanes,
    settled_up_to: Seq,
}

/// By how many blocked events each lane has grown in a transaction.
#[derive(Default)]
pub(in crate::operations) struct BlockedCountDeltas(BTreeMap<u32, i64>);

impl BlockedCountDeltas {
    /// Balances the counters.
    pub(in crate::operations) fn save(self, tx: &dyn AdminTx, destination: &str) -> Result<(), StoreError> {
        cursors::read_lanes(tx, Some(destination))?.into_iter().try_for_each(|lane| match self.0.get(&lane.lane) {
            Some(growth) => tx.save_cursor(&Cursor { adjusted: lane.adjusted + growth, ..lane }),
            None => Ok(()),
        })
    }
}

impl LaneChangeWrite {
    pub(super) fn is_switch(&self) -> bool {
        matches!(self, Self::Switch(_))
    }

    /// Returns the number of rows.
    pub(in crate::operations) fn apply(
        self,
        tx: &dyn AdminTx,
        destination: &str,
        moved: &mut BlockedCountDeltas,
    ) -> Result<usize, StoreError> {
        let events = |rows: &[(OrderingGroup, BlockedGroup)]| rows.iter().map(|(_, row)| row.waiting).sum::<i64>();
        match self {
            Self::Insert(lane, rows) => {
                *moved.0.entry(lane).or_default() += events(&rows);
                tx.stored().save_lines(destination, lane, (&rows, &[]), 0).map(|()| rows.len())
            }
            Self::Delete(lane, rows) => {
                *moved.0.entry(lane).or_default() -= events(&rows);
                let lines: Vec<OrderingGroup> = rows.into_iter().map(|(line, _)| line).collect();
                tx.stored().save_lines(destination, lane, (&[], &lines), 0).map(|()| lines.len())
            }
            Self::Switch(switch) => {
                let LaneSwitchPlan { to, positions, waiting, moves, settled, settled_up_to } = *switch;
                let old = OldLanes::read(tx, destination)?;
                moves.into_iter().try_for_each(|write| write.apply(tx, destination, moved).map(drop))?;
                moved.0.clear();
                if old.has_ledger() {
                    old.remember(tx, destination, settled_up_to)?;
                }
                tx.replace_lanes(destination, &to, &old.successors(positions, &waiting), &settled).map(|()| 1)
            }
            Self::Resume => tx.delete_pause(destination, OperationScope::Destination.kind(), PAUSE_NAME).map(|()| 1),
        }
    }
}

/// Groups rows into writes of one lane each.
pub(in crate::operations) fn batch_by_lane(
    mut keys: Vec<BlockedGroupInLane>,
    write: fn(u32, Vec<(OrderingGroup, BlockedGroup)>) -> LaneChangeWrite,
) -> Vec<LaneChangeWrite> {
    keys.sort_by_key(|key| key.lane);
    let rows = |keys: &[BlockedGroupInLane]| keys.iter().map(|key| (key.line.clone(), key.row.clone())).collect();
    let batches = keys.chunk_by(|one, other| one.lane == other.lane).flat_map(|lane| lane.chunks(BATCH_ROWS));
    batches.map(|keys| write(keys[0].lane, rows(keys))).collect()
}

/// Version 0.1.1 also leaves empty rows of single events. An empty key is no stray: a ledger may have passed its next events.
fn is_stray(key: &BlockedGroupInLane, owner: u32) -> bool {
    key.line.kind == OrderingGroupKind::Event && (key.lane != owner || key.row.waiting == 0)
}

/// The next writes towards `to`: the deletion of the strays if there are any, otherwise the copies and the switch. None are left
/// when the change is complete.
pub(super) fn next(
    snapshot: &dyn Snapshot,
    destination: &str,
    to: &LaneAssignment,
) -> Result<(LaneChangeReport, Vec<LaneChangeWrite>), StoreError> {
    let old = OldLanes::read(snapshot, destination)?;
    if snapshot.split(destination)? != old.split {
        return Err(StoreError::BadState { table: "litepost_cursor", column: "lanes" });
    }
    let reordered = old.split.ordering != to.ordering || old.split.priority != to.priority;
    let mut answer = LaneChangeReport { from: old.split.lanes, to: to.lanes, reordered, between: 0 };
    let keys = snapshot.keys(&KeyFilter::of(destination), u32::MAX)?;
    let owners = lanes_under(snapshot, &keys, &old.split, &old.split)?;
    let strays = keys.iter().zip(owners).filter(|(key, owner)| is_stray(key, *owner));
    let deletions = batch_by_lane(strays.map(|(key, _)| key.clone()).collect(), LaneChangeWrite::Delete);
    if !deletions.is_empty() || old.split == *to {
        return Ok((answer, deletions));
    }
    if reordered {
        require_unblocked(snapshot, destination, &old.split, to)?;
    }
    let (lanes, positions) =
        (lanes_under(snapshot, &keys, &old.split, to)?, old.positions(snapshot, to, &mut answer.between)?);
    let mut switch = LaneSwitchPlan {
        to: to.clone(),
        waiting: vec![0; positions.len()],
        moves: Vec::new(),
        settled: settled_by_lanes(snapshot, &old, &positions, (&keys, &lanes))?,
        settled_up_to: cursors::settled_up_to(snapshot, destination)?,
        positions,
    };
    let (mut copies, mut leaving, mut arriving) = (Vec::new(), Vec::new(), Vec::new());
    for (key, lane) in keys.into_iter().zip(lanes) {
        switch.waiting[lane as usize] += key.row.waiting;
        if lane != key.lane && key.line.kind == OrderingGroupKind::Event {
            if let Some(with_original) = switch.waiting.get_mut(key.lane as usize) {
                *with_original += key.row.waiting;
            }
            copies.push(BlockedGroupInLane { lane, ..key });
        } else if lane != key.lane {
            arriving.push(BlockedGroupInLane { lane, ..key.clone() });
            leaving.push(key);
        }
    }
    switch.moves = batch_by_lane(leaving, LaneChangeWrite::Delete)
        .into_iter()
        .chain(batch_by_lane(arriving, LaneChangeWrite::Insert))
        .collect();
    let mut writes = batch_by_lane(copies, LaneChangeWrite::Insert);
    writes.push(LaneChangeWrite::Switch(switch.into()));
    Ok((answer, writes))
}

/// The lane under `to` of each key, which are sorted by position. A single event's topic decides whether it has priority. A key
/// or topic keeps its priority, which cannot change while it is blocked.
fn lanes_under(
    snapshot: &dyn Snapshot,
    keys: &[BlockedGroupInLane],
    from: &LaneAssignment,
    to: &LaneAssignment,
) -> Result<Vec<u32>, StoreError> {
    let mut urgent = SeqRanges::default();
    let mut events = keys.iter().filter(|key| key.line.kind == OrderingGroupKind::Event).map(|key| key.row.first);
    if let (Some(lane), Some(first)) = (to.priority_lane(), events.next()) {
        snapshot.each_envelope(first.prev(), events.next_back().unwrap_or(first), &mut |event| {
            if to.lane_of(&event) == lane {
                urgent.insert(event.seq);
            }
        })?;
    }
    let lane_of = |key: &BlockedGroupInLane| {
        // A keyless event that failed under `ordering = "keyed"` has its own row, in the lane of its topic.
        if key.line.kind == OrderingGroupKind::Event
            && key.row.state != BlockedState::Scheduled
            && let Some(event) = snapshot.envelope(key.row.first)?
        {
            return Ok(to.lane_of(&event));
        }
        let is_urgent = match key.line.kind {
            OrderingGroupKind::Event => urgent.contains(key.row.first),
            OrderingGroupKind::Key | OrderingGroupKind::Topic => from.priority_lane() == Some(key.lane),
        };
        Ok(to.priority_lane().filter(|_| is_urgent).unwrap_or_else(|| to.shared_lane_of(&key.line)))
    };
    keys.iter().map(lane_of).collect()
}

/// What each old and each new lane has settled. `lanes` has the new lane of each key.
fn settled_by_lanes(
    snapshot: &dyn Snapshot,
    old: &OldLanes,
    positions: &[(Seq, SeqRanges)],
    (keys, lanes): (&[BlockedGroupInLane], &[u32]),
) -> Result<SettledByLanes, StoreError> {
    let mut by_old_lane = vec![Vec::new(); old.lanes.len()];
    for lane in keys.iter().map(|key| key.lane).collect::<BTreeSet<u32>>() {
        if let Some(blocked) = by_old_lane.get_mut(lane as usize) {
            *blocked = blocked_events(snapshot.stored(), &old.lanes[0].destination, lane)?;
        }
    }
    let mut all = by_old_lane.concat();
    all.sort_unstable();
    let shorter = |acked: Seq, above: &SeqRanges, own: &[Seq]| settled_in_lane(acked, above, own, &all);
    let of_old =
        |(lane, own): (&Cursor, &Vec<Seq>)| shorter(lane.acked, &lane.acked_above.clone().unwrap_or_default(), own);
    let singles = keys.iter().zip(lanes).filter(|(key, _)| key.line.kind == OrderingGroupKind::Event);
    let singles: BTreeMap<Seq, u32> = singles.map(|(key, lane)| (key.row.first, *lane)).collect();
    let owners: Vec<Option<u32>> = all.iter().map(|seq| singles.get(seq).copied()).collect();
    let of_new = |((acked, above), lane): (&(Seq, SeqRanges), u32)| {
        let own = all.iter().zip(&owners).filter(|(_, owner)| owner.is_none_or(|owner| owner == lane));
        shorter(*acked, above, &own.map(|(seq, _)| *seq).collect::<Vec<_>>())
    };
    Ok(SettledByLanes {
        old: old.lanes.iter().zip(&by_old_lane).map(of_old).collect(),
        new: positions.iter().zip(0..).map(of_new).collect(),
    })
}
