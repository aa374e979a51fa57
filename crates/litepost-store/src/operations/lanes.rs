//! Changes how a destination's events are assigned to lanes, keeping its progress.
//!
//! A change that moves many rows takes several short transactions. The destination is paused meanwhile, also after a crash,
//! until a relay runs the change again.

mod old;
mod plan;

use litepost_core::pipeline::BlockedState;
use litepost_core::{Event, LaneAssignment, Ordering, OrderingGroupKind, Seq};
use serde::Serialize;
use serde_json::{Value as Json, json};

use self::old::OldLanes;
pub(super) use self::plan::{BlockedCountDeltas, LaneChangeWrite, batch_by_lane};
use super::chunks::TransactionBudget;
use super::operator::commit;
use super::types::UNFINISHED_COMMAND;
use super::{OperationScope, Operator, PauseRecord, cursors, postponement, refused};
use crate::admin::{AdminTx, BlockedGroupInLane, CommitOrder, KeyFilter};
use crate::lanes::FormerAssignment;
use crate::snapshot::{Cursor, Snapshot};
use crate::{StoreError, clock};

/// The most lanes that a destination can have.
pub const MAX_LANES: u32 = 1_024;

/// The name of the pause that lasts for a change of lanes. An operator's pause of a destination has none.
pub(crate) const PAUSE_NAME: &str = "lanes";

const ACTION: &str = "change lanes";

/// With at most this many blocked keys, a change is one transaction.
const FEW_KEYS: usize = 1_000;

/// What [`Operator::change_lanes`] did.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
pub struct LaneChangeReport {
    /// The old number of lanes.
    pub from: u32,
    /// The new number of lanes.
    pub to: u32,
    /// Whether the ordering or the priority topics changed.
    pub reordered: bool,
    /// Events that were examined one by one, because the old lanes were at different positions.
    pub between: i64,
}

impl Operator {
    /// Assigns a destination's events to lanes in another way, and finishes or undoes a change that was interrupted.
    pub fn change_lanes(
        &mut self,
        destination: &str,
        to: impl Into<LaneAssignment>,
    ) -> Result<LaneChangeReport, StoreError> {
        let to = to.into();
        crate::lease::check_lanes(&to)?;
        let is_small = |snapshot: &dyn Snapshot| {
            Ok(!is_lane_change_unfinished(snapshot, destination)?
                && snapshot.key_totals(&KeyFilter::of(destination))?.keys <= FEW_KEYS)
        };
        if self.dry_run || self.read(is_small)? {
            return self.with_exclusive_lanes(ACTION, destination, |tx| {
                let (answer, mut writes) = plan::next(&*tx, destination, &to)?;
                while let Some(tx) = tx.writer().filter(|_| !writes.is_empty()) {
                    let mut moved = BlockedCountDeltas::default();
                    writes.into_iter().try_for_each(|write| write.apply(tx, destination, &mut moved).map(drop))?;
                    moved.save(tx, destination)?;
                    writes = plan::next(tx, destination, &to)?.1;
                }
                Ok((answer, json!(answer)))
            });
        }
        let changed = self.change_in_chunks(destination, &to);
        if matches!(changed, Err(StoreError::Refused { .. })) && !(self.is_cancelled)() {
            self.change_in_chunks(destination, &self.read(|snapshot| snapshot.split(destination))?)?;
        }
        changed
    }

    fn change_in_chunks(&self, destination: &str, to: &LaneAssignment) -> Result<LaneChangeReport, StoreError> {
        let mut answer = None;
        loop {
            if (self.is_cancelled)() {
                return Err(refused("the change of lanes was interrupted", "start the relay again to finish it"));
            }
            let planned = self.read(|snapshot| {
                let tokens = tokens(snapshot, destination)?;
                is_lane_change_unfinished(snapshot, destination)?
                    .then(|| Ok((tokens, plan::next(snapshot, destination, to)?)))
                    .transpose()
            })?;
            let Some((tokens, (changed, mut writes))) = planned else {
                self.with_exclusive_lanes(ACTION, destination, |tx| {
                    tx.write(|tx| tx.save_pause(&pause(destination))).map(|()| ((), Json::Null))
                })?;
                continue;
            };
            let is_last = writes.is_empty();
            answer = writes.last().is_some_and(LaneChangeWrite::is_switch).then_some(changed).or(answer);
            let answer = answer.unwrap_or(changed);
            writes.extend(is_last.then_some(LaneChangeWrite::Resume));
            if self.write_chunks(destination, tokens, writes, &changed)? && is_last {
                return Ok(answer);
            }
        }
    }

    /// False if somebody else has taken the lanes since they had the tokens `planned`, or the operation is cancelled.
    fn write_chunks(
        &self,
        destination: &str,
        mut planned: Vec<(i64, i64)>,
        writes: Vec<LaneChangeWrite>,
        changed: &LaneChangeReport,
    ) -> Result<bool, StoreError> {
        let mut writes = writes.into_iter().peekable();
        while writes.peek().is_some() {
            let tx = self.admin.begin(ACTION, CommitOrder::VisibleFirst)?;
            if tokens(&*tx, destination)? != planned || (self.is_cancelled)() {
                return Ok(false);
            }
            tx.fence(Some(destination))?;
            let (mut budget, mut moved) = (TransactionBudget::start(), BlockedCountDeltas::default());
            while let Some(write) = writes.next_if(|_| !budget.is_full()) {
                if write.is_switch() {
                    tx.audit(&self.attribution, ACTION, Some(destination), &json!(changed))?;
                }
                budget.add_rows(write.apply(&*tx, destination, &mut moved)?);
            }
            moved.save(&*tx, destination)?;
            planned = tokens(&*tx, destination)?;
            commit(tx, ACTION)?;
            self.yield_write_lock(&budget);
        }
        Ok(true)
    }
}

/// The generation and fencing token of each lane. Every operation on a lane changes one of them.
fn tokens(snapshot: &dyn Snapshot, destination: &str) -> Result<Vec<(i64, i64)>, StoreError> {
    Ok(cursors::read_lanes(snapshot, Some(destination))?.iter().map(|lane| (lane.generation, lane.token)).collect())
}

fn pause(destination: &str) -> PauseRecord {
    PauseRecord {
        destination: destination.into(),
        kind: OperationScope::Destination.kind().into(),
        name: PAUSE_NAME.into(),
        paused_at: clock::wall(),
        actor: UNFINISHED_COMMAND.into(),
        reason: Some("its lanes are being changed; if that was interrupted, start or restart a relay".into()),
    }
}

pub(super) fn is_lane_change_unfinished(snapshot: &dyn Snapshot, destination: &str) -> Result<bool, StoreError> {
    let wanted = (destination, OperationScope::Destination.kind(), PAUSE_NAME);
    Ok(snapshot.pauses()?.iter().any(|pause| (&*pause.destination, &*pause.kind, &*pause.name) == wanted))
}

/// Under another ordering, a blocked event would join a group whose later events are already delivered. Scheduled events stand
/// alone under every ordering. A keyless event with its own row does so under `key` and `none`, unless a ledger has passed it.
pub(super) fn require_unblocked(
    snapshot: &dyn Snapshot,
    destination: &str,
    from: &LaneAssignment,
    to: &LaneAssignment,
) -> Result<(), StoreError> {
    let allows_keyless = ![from.ordering, to.ordering].contains(&Ordering::Strict)
        && from.priority == to.priority
        && !cursors::read_lanes(snapshot, Some(destination))?.iter().any(|lane| lane.ledger);
    let stands_alone = |event: Event| event.deliver_after.is_some() || (allows_keyless && event.key.is_none());
    let way_out = if postponement::may_postpone(from, to) {
        postponement::NEXT_STEP
    } else {
        "revert `ordering` and `priority` until a relay has delivered or skipped those events (see `litepost status`)"
    };

    let mut blocked = Vec::new();
    for unscheduled in [BlockedState::Backoff, BlockedState::Held, BlockedState::Releasing] {
        blocked.extend(snapshot.keys(&KeyFilter { state: Some(unscheduled), ..KeyFilter::of(destination) }, u32::MAX)?);
    }

    for BlockedGroupInLane { line, row, .. } in blocked {
        // A change of lanes deletes the row of a single event that is settled.
        let is_harmless = line.kind == OrderingGroupKind::Event
            && (row.waiting == 0 || snapshot.envelope(row.first)?.is_some_and(stands_alone));
        if !is_harmless {
            let line = format!("{} {}", line.kind.as_str(), line.name);
            return Err(refused(
                format!(
                    "cannot reassign lanes: events of {destination} are blocked by a failed or paused event ({line})"
                ),
                way_out,
            ));
        }
    }
    Ok(())
}

/// The destination's lane assignment, as one whose ledger rows do not count.
pub(super) fn read_as_ended_assignment(
    snapshot: &dyn Snapshot,
    destination: &str,
) -> Result<FormerAssignment, StoreError> {
    Ok(FormerAssignment { counts: false, ..OldLanes::read(snapshot, destination)?.as_former() })
}

/// Starts a new lane assignment for a destination with a ledger, so that nothing in the ledger counts any more.
pub(super) fn invalidate_ledger(tx: &dyn AdminTx, destination: &str) -> Result<(), StoreError> {
    super::lost::give_up_lost_events(tx, destination)?;
    crate::lineage::NameTakeover::delete(tx.stored(), destination)?;
    tx.save_carried_over(destination, None)?;
    crate::out_of_order::OutOfOrderRecord::read(tx.stored(), destination)?.delete(tx.stored())?;
    let old = OldLanes::read(tx, destination)?;
    if !old.has_ledger() {
        return Ok(());
    }
    start_generation(tx, destination, old.generation() + 1)?;
    let mut splits = tx.former_splits(destination)?.into_iter();
    splits.try_for_each(|former| tx.save_split(destination, &FormerAssignment { counts: false, ..former }))
}

/// Starts the lane assignment `generation` with the same lanes.
pub(super) fn start_generation(tx: &dyn AdminTx, destination: &str, generation: i64) -> Result<(), StoreError> {
    let old = OldLanes::read(tx, destination)?;
    tx.save_split(destination, &old.as_former())?;
    old.lanes.into_iter().try_for_each(|lane| tx.save_cursor(&Cursor { generation, reached: Seq::ZERO, ..lane }))
}
