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
    new_assignment: LaneAssignment,
    positions: Vec<(Seq, SeqRanges)>,
    /// The number of blocked events of each new lane, strays included.
    blocked_counts: Vec<i64>,
    /// Moves the rows of keys and topics.
    group_moves: Vec<LaneChangeWrite>,
    settled_ranges: SettledByLanes,
    settled_up_to: Seq,
}

/// By how many blocked events each lane has grown in a transaction.
#[derive(Default)]
pub(in crate::operations) struct BlockedCountDeltas(BTreeMap<u32, i64>);

impl BlockedCountDeltas {
    /// Adds each lane's change in blocked events to its `adjusted` count. A lane's settled and blocked events must add
    /// up to the positions that it has passed, and `adjusted` makes up for events that have moved between lanes.
    pub(in crate::operations) fn save(self, tx: &dyn AdminTx, destination: &str) -> Result<(), StoreError> {
        for cursor in cursors::read_lanes(tx, Some(destination))? {
            if let Some(delta) = self.0.get(&cursor.lane) {
                tx.save_cursor(&Cursor { adjusted: cursor.adjusted + delta, ..cursor })?;
            }
        }
        Ok(())
    }
}

impl LaneChangeWrite {
    pub(super) fn is_switch(&self) -> bool {
        matches!(self, Self::Switch(_))
    }

    /// Performs the write, and notes in `count_deltas` how many blocked events each lane gains or loses. Returns the
    /// number of rows; a switch counts as one.
    pub(in crate::operations) fn apply(
        self,
        tx: &dyn AdminTx,
        destination: &str,
        count_deltas: &mut BlockedCountDeltas,
    ) -> Result<usize, StoreError> {
        let count_events =
            |rows: &[(OrderingGroup, BlockedGroup)]| rows.iter().map(|(_, row)| row.waiting).sum::<i64>();

        // The lanes' counters are corrected later, from `count_deltas`.
        let counter_change = 0;
        match self {
            Self::Insert(lane, rows) => {
                *count_deltas.0.entry(lane).or_default() += count_events(&rows);
                let groups_to_delete = &[];
                tx.stored()
                    .save_lines(destination, lane, (&rows, groups_to_delete), counter_change)
                    .map(|()| rows.len())
            }
            Self::Delete(lane, rows) => {
                *count_deltas.0.entry(lane).or_default() -= count_events(&rows);
                let groups: Vec<OrderingGroup> = rows.into_iter().map(|(group, _)| group).collect();
                let rows_to_save = &[];
                tx.stored()
                    .save_lines(destination, lane, (rows_to_save, &groups), counter_change)
                    .map(|()| groups.len())
            }
            Self::Switch(plan) => {
                let old_lanes = OldLanes::read(tx, destination)?;
                for write in plan.group_moves {
                    write.apply(tx, destination, count_deltas)?;
                }
                // The new lanes are built with balanced counters.
                count_deltas.0.clear();

                if old_lanes.has_ledger() {
                    old_lanes.save_as_former(tx, destination, plan.settled_up_to)?;
                }
                let new_lanes = old_lanes.build_new_lanes(plan.positions, &plan.blocked_counts);
                tx.replace_lanes(destination, &plan.new_assignment, &new_lanes, &plan.settled_ranges).map(|()| 1)
            }
            Self::Resume => tx.delete_pause(destination, OperationScope::Destination.kind(), PAUSE_NAME).map(|()| 1),
        }
    }
}

/// Divides blocked groups into writes that each have one lane and at most [`BATCH_ROWS`] rows.
pub(in crate::operations) fn batch_by_lane(
    mut groups: Vec<BlockedGroupInLane>,
    build_write: fn(u32, Vec<(OrderingGroup, BlockedGroup)>) -> LaneChangeWrite,
) -> Vec<LaneChangeWrite> {
    groups.sort_by_key(|group| group.lane);

    let clone_rows =
        |batch: &[BlockedGroupInLane]| batch.iter().map(|group| (group.line.clone(), group.row.clone())).collect();
    let batches = groups.chunk_by(|a, b| a.lane == b.lane).flat_map(|lane_groups| lane_groups.chunks(BATCH_ROWS));
    batches.map(|batch| build_write(batch[0].lane, clone_rows(batch))).collect()
}

/// Whether this is a leftover row of a single event: in a lane that does not own it, or empty, as version 0.1.1 leaves
/// them. The empty row of a key is no stray, because a ledger may have passed its next events.
fn is_stray(group: &BlockedGroupInLane, owning_lane: u32) -> bool {
    let is_single_event = group.line.kind == OrderingGroupKind::Event;
    is_single_event && (group.lane != owning_lane || group.row.waiting == 0)
}

/// Plans the next writes towards `new_assignment`. Returns no writes when the change is complete.
///
/// Blocked keys and topics move with the switch to the new lanes. Single blocked events may number millions, so they
/// are copied before it. Rows left in a lane that does not own them are strays; if there are any, only their deletion
/// is planned.
pub(super) fn next_writes(
    snapshot: &dyn Snapshot,
    destination: &str,
    new_assignment: &LaneAssignment,
) -> Result<(LaneChangeReport, Vec<LaneChangeWrite>), StoreError> {
    let old_lanes = OldLanes::read(snapshot, destination)?;
    let old_assignment = &old_lanes.assignment;
    let cursors_match_assignment = snapshot.split(destination)? == *old_assignment;
    if !cursors_match_assignment {
        return Err(StoreError::BadState { table: "litepost_cursor", column: "lanes" });
    }
    let is_reordered =
        old_assignment.ordering != new_assignment.ordering || old_assignment.priority != new_assignment.priority;
    let mut report =
        LaneChangeReport { from: old_assignment.lanes, to: new_assignment.lanes, reordered: is_reordered, between: 0 };

    let max_groups = u32::MAX;
    let blocked_groups = snapshot.keys(&KeyFilter::of(destination), max_groups)?;
    // Reassigning to the same assignment yields the lane that owns each group now.
    let owning_lanes = assign_groups_to_lanes(snapshot, &blocked_groups, old_assignment, old_assignment)?;
    let strays = blocked_groups.iter().zip(owning_lanes).filter(|(group, owning_lane)| is_stray(group, *owning_lane));
    let deletions = batch_by_lane(strays.map(|(group, _)| group.clone()).collect(), LaneChangeWrite::Delete);
    if !deletions.is_empty() || old_assignment == new_assignment {
        return Ok((report, deletions));
    }
    if is_reordered {
        require_unblocked(snapshot, destination, old_assignment, new_assignment)?;
    }

    let new_group_lanes = assign_groups_to_lanes(snapshot, &blocked_groups, old_assignment, new_assignment)?;
    let scanned_event_count = &mut report.between;
    let positions = old_lanes.derive_new_positions(snapshot, new_assignment, scanned_event_count)?;
    let mut switch = LaneSwitchPlan {
        new_assignment: new_assignment.clone(),
        blocked_counts: vec![0; positions.len()],
        group_moves: Vec::new(),
        settled_ranges: settled_by_lanes(snapshot, &old_lanes, &positions, (&blocked_groups, &new_group_lanes))?,
        settled_up_to: cursors::settled_up_to(snapshot, destination)?,
        positions,
    };

    let mut event_copies = Vec::new();
    let mut groups_to_delete = Vec::new();
    let mut groups_to_insert = Vec::new();
    for (group, new_lane) in blocked_groups.into_iter().zip(new_group_lanes) {
        switch.blocked_counts[new_lane as usize] += group.row.waiting;
        let changes_lane = new_lane != group.lane;
        let is_single_event = group.line.kind == OrderingGroupKind::Event;
        if changes_lane && is_single_event {
            // The original row stays in its old lane until after the switch, and counts there too.
            if let Some(old_lane_count) = switch.blocked_counts.get_mut(group.lane as usize) {
                *old_lane_count += group.row.waiting;
            }
            event_copies.push(BlockedGroupInLane { lane: new_lane, ..group });
        } else if changes_lane {
            groups_to_insert.push(BlockedGroupInLane { lane: new_lane, ..group.clone() });
            groups_to_delete.push(group);
        }
    }

    switch.group_moves = batch_by_lane(groups_to_delete, LaneChangeWrite::Delete)
        .into_iter()
        .chain(batch_by_lane(groups_to_insert, LaneChangeWrite::Insert))
        .collect();
    let mut writes = batch_by_lane(event_copies, LaneChangeWrite::Insert);
    writes.push(LaneChangeWrite::Switch(switch.into()));
    Ok((report, writes))
}

/// Returns the lane under `new_assignment` of each of `groups`, which are sorted by position. A single event's topic
/// decides whether it has priority. A key or topic keeps its priority, which cannot change while it is blocked.
fn assign_groups_to_lanes(
    snapshot: &dyn Snapshot,
    groups: &[BlockedGroupInLane],
    old_assignment: &LaneAssignment,
    new_assignment: &LaneAssignment,
) -> Result<Vec<u32>, StoreError> {
    // There may be millions of scheduled events, so one scan finds those with priority.
    let mut priority_seqs = SeqRanges::default();
    let mut single_event_seqs =
        groups.iter().filter(|group| group.line.kind == OrderingGroupKind::Event).map(|group| group.row.first);
    if let (Some(priority_lane), Some(first_seq)) = (new_assignment.priority_lane(), single_event_seqs.next()) {
        let last_seq = single_event_seqs.next_back().unwrap_or(first_seq);
        snapshot.each_envelope(first_seq.prev(), last_seq, &mut |event| {
            if new_assignment.lane_of(&event) == priority_lane {
                priority_seqs.insert(event.seq);
            }
        })?;
    }

    let assign_lane = |BlockedGroupInLane { lane: old_lane, line: group, row }: &BlockedGroupInLane| {
        // A keyless event that failed under `ordering = "keyed"` has its own row, in the lane of its topic.
        if group.kind == OrderingGroupKind::Event
            && row.state != BlockedState::Scheduled
            && let Some(event) = snapshot.envelope(row.first)?
        {
            return Ok(new_assignment.lane_of(&event));
        }

        let has_priority = match group.kind {
            OrderingGroupKind::Event => priority_seqs.contains(row.first),
            OrderingGroupKind::Key | OrderingGroupKind::Topic => old_assignment.priority_lane() == Some(*old_lane),
        };
        let priority_lane = new_assignment.priority_lane().filter(|_| has_priority);
        Ok(priority_lane.unwrap_or_else(|| new_assignment.shared_lane_of(group)))
    };
    groups.iter().map(assign_lane).collect()
}

/// Computes the positions that each old and each new lane has settled: those that it has passed, without blocked
/// events. `new_group_lanes` has the new lane of each of `groups`.
fn settled_by_lanes(
    snapshot: &dyn Snapshot,
    old_lanes: &OldLanes,
    new_positions: &[(Seq, SeqRanges)],
    (groups, new_group_lanes): (&[BlockedGroupInLane], &[u32]),
) -> Result<SettledByLanes, StoreError> {
    let mut blocked_by_old_lane = vec![Vec::new(); old_lanes.lanes.len()];
    for lane in groups.iter().map(|group| group.lane).collect::<BTreeSet<u32>>() {
        if let Some(blocked_seqs) = blocked_by_old_lane.get_mut(lane as usize) {
            *blocked_seqs = blocked_events(snapshot.stored(), &old_lanes.lanes[0].destination, lane)?;
        }
    }
    let mut all_blocked_seqs = blocked_by_old_lane.concat();
    all_blocked_seqs.sort_unstable();

    // Only the new lanes of single events are known here. The other blocked events count as blocked in every lane.
    let new_lane_by_seq: BTreeMap<Seq, u32> = groups
        .iter()
        .zip(new_group_lanes)
        .filter(|(group, _)| group.line.kind == OrderingGroupKind::Event)
        .map(|(group, lane)| (group.row.first, *lane))
        .collect();
    let owning_lanes: Vec<Option<u32>> = all_blocked_seqs.iter().map(|seq| new_lane_by_seq.get(seq).copied()).collect();

    // `settled_in_lane` also omits the other lanes' blocked events, if that takes fewer ranges.
    let settled_in_old_lane = |(cursor, blocked_seqs): (&Cursor, &Vec<Seq>)| {
        settled_in_lane(cursor.acked, &cursor.acked_above.clone().unwrap_or_default(), blocked_seqs, &all_blocked_seqs)
    };
    let settled_in_new_lane = |((acked, acked_above), lane): (&(Seq, SeqRanges), u32)| {
        let blocked_seqs: Vec<_> = all_blocked_seqs
            .iter()
            .zip(&owning_lanes)
            .filter(|(_, owner)| owner.is_none_or(|owner| owner == lane))
            .map(|(seq, _)| *seq)
            .collect();
        settled_in_lane(*acked, acked_above, &blocked_seqs, &all_blocked_seqs)
    };
    Ok(SettledByLanes {
        old: old_lanes.lanes.iter().zip(&blocked_by_old_lane).map(settled_in_old_lane).collect(),
        new: new_positions.iter().zip(0..).map(settled_in_new_lane).collect(),
    })
}
