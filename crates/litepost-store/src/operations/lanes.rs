//! Changes how a destination's events are assigned to lanes, keeping its progress.
//!
//! A change that moves many rows takes several short transactions. The destination is paused meanwhile, also after a crash,
//! until a relay runs the change again.

mod old;
mod plan;

use litepost_core::pipeline::BlockedState;
use litepost_core::{Event, LaneAssignment, Ordering, OrderingGroupKind, Seq, hint};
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
const SINGLE_TRANSACTION_GROUPS_MAX: usize = 1_000;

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
        new_assignment: impl Into<LaneAssignment>,
    ) -> Result<LaneChangeReport, StoreError> {
        let new_assignment = new_assignment.into();
        crate::lease::check_lanes(&new_assignment)?;

        let fits_one_transaction = |snapshot: &dyn Snapshot| {
            Ok(!is_lane_change_unfinished(snapshot, destination)?
                && snapshot.key_totals(&KeyFilter::of(destination))?.keys <= SINGLE_TRANSACTION_GROUPS_MAX)
        };
        if self.dry_run || self.read(fits_one_transaction)? {
            return self.with_exclusive_lanes(ACTION, destination, |tx| {
                let (report, mut writes) = plan::next_writes(&*tx, destination, &new_assignment)?;
                // A dry run has no writer, and only reports the plan.
                while let Some(tx) = tx.writer()
                    && !writes.is_empty()
                {
                    let mut count_deltas = BlockedCountDeltas::default();
                    for write in writes {
                        write.apply(tx, destination, &mut count_deltas)?;
                    }
                    count_deltas.save(tx, destination)?;
                    (_, writes) = plan::next_writes(tx, destination, &new_assignment)?;
                }
                let audit_detail = json!(report);
                Ok((report, audit_detail))
            });
        }

        let result = self.change_in_chunks(destination, &new_assignment);
        if matches!(result, Err(StoreError::Refused { .. } | StoreError::Postponed { .. })) && !(self.is_cancelled)() {
            // Changing back to the stored assignment undoes the partial work, and ends the pause.
            let stored_assignment = self.read(|snapshot| snapshot.split(destination))?;
            self.change_in_chunks(destination, &stored_assignment)?;
        }
        result
    }

    /// Pauses the destination, plans and applies writes in short transactions until none are left, and resumes it.
    fn change_in_chunks(
        &self,
        destination: &str,
        new_assignment: &LaneAssignment,
    ) -> Result<LaneChangeReport, StoreError> {
        let mut switch_report = None;
        loop {
            if (self.is_cancelled)() {
                return Err(refused("the change of lanes was interrupted", "start the relay again to finish it"));
            }

            // Planning starts only once the pause has marked the change as unfinished.
            let next_step = self.read(|snapshot| {
                let lane_tokens = read_lane_tokens(snapshot, destination)?;
                if !is_lane_change_unfinished(snapshot, destination)? {
                    return Ok(None);
                }
                Ok(Some((lane_tokens, plan::next_writes(snapshot, destination, new_assignment)?)))
            })?;
            let Some((lane_tokens, (step_report, mut writes))) = next_step else {
                self.with_exclusive_lanes(ACTION, destination, |tx| {
                    tx.write(|tx| tx.save_pause(&lane_change_pause(destination)))?;
                    let no_audit_entry = Json::Null;
                    Ok(((), no_audit_entry))
                })?;
                continue;
            };

            // One write switches to the new lanes. Later steps see only those, so their reports show no change.
            if writes.last().is_some_and(LaneChangeWrite::is_switch) {
                switch_report = Some(step_report);
            }
            let is_last_step = writes.is_empty();
            if is_last_step {
                writes.push(LaneChangeWrite::Resume);
            }

            let wrote_everything = self.write_chunks(destination, lane_tokens, writes, &step_report)?;
            if wrote_everything && is_last_step {
                return Ok(switch_report.unwrap_or(step_report));
            }
        }
    }

    /// Applies `writes` in short transactions. Stops and returns false if the operation is cancelled, or if somebody
    /// else has taken the lanes since they had `expected_tokens`.
    fn write_chunks(
        &self,
        destination: &str,
        mut expected_tokens: Vec<(i64, i64)>,
        writes: Vec<LaneChangeWrite>,
        report: &LaneChangeReport,
    ) -> Result<bool, StoreError> {
        let mut writes = writes.into_iter().peekable();
        while writes.peek().is_some() {
            // `VisibleFirst` lets the store unlock before it syncs, so that producers do not wait for the disk.
            let tx = self.admin.begin(ACTION, CommitOrder::VisibleFirst)?;
            if read_lane_tokens(&*tx, destination)? != expected_tokens || (self.is_cancelled)() {
                return Ok(false);
            }
            // Fencing ends the leases and raises the tokens, which are therefore read again below.
            tx.fence(Some(destination))?;

            let mut budget = TransactionBudget::start();
            let mut count_deltas = BlockedCountDeltas::default();
            while let Some(write) = writes.next_if(|_| !budget.is_full()) {
                // The change is audited once, with the write that switches to the new lanes.
                if write.is_switch() {
                    tx.audit(&self.attribution, ACTION, Some(destination), &json!(report))?;
                }
                let row_count = write.apply(&*tx, destination, &mut count_deltas)?;
                budget.add_rows(row_count);
            }
            count_deltas.save(&*tx, destination)?;

            expected_tokens = read_lane_tokens(&*tx, destination)?;
            commit(tx, ACTION)?;
            self.yield_write_lock(&budget);
        }
        Ok(true)
    }
}

/// The generation and fencing token of each lane. Every operation on a lane changes one of them.
fn read_lane_tokens(snapshot: &dyn Snapshot, destination: &str) -> Result<Vec<(i64, i64)>, StoreError> {
    Ok(cursors::read_lanes(snapshot, Some(destination))?.iter().map(|lane| (lane.generation, lane.token)).collect())
}

/// The pause that lasts while a destination's lanes are changed. Its `actor` tells it apart from an operator's pause.
fn lane_change_pause(destination: &str) -> PauseRecord {
    PauseRecord {
        destination: destination.into(),
        kind: OperationScope::Destination.kind().into(),
        name: PAUSE_NAME.into(),
        paused_at: clock::wall(),
        actor: UNFINISHED_COMMAND.into(),
        reason: Some("its lanes are being changed; if that was interrupted, start or restart a relay".into()),
    }
}

/// Whether the destination has the pause that lasts for a change of lanes.
pub(super) fn is_lane_change_unfinished(snapshot: &dyn Snapshot, destination: &str) -> Result<bool, StoreError> {
    let pause_key = (destination, OperationScope::Destination.kind(), PAUSE_NAME);
    Ok(snapshot.pauses()?.iter().any(|pause| (&*pause.destination, &*pause.kind, &*pause.name) == pause_key))
}

/// Fails if blocked events prevent a change of ordering: they would join groups whose later events are already
/// delivered. Scheduled events are independent of others under every ordering. So is a keyless event that is blocked by
/// itself, under `key` and `none`, unless the priority topics change or the destination keeps a ledger, whose position
/// may be past the event.
pub(super) fn require_unblocked(
    snapshot: &dyn Snapshot,
    destination: &str,
    old_assignment: &LaneAssignment,
    new_assignment: &LaneAssignment,
) -> Result<(), StoreError> {
    let allows_keyless = ![old_assignment.ordering, new_assignment.ordering].contains(&Ordering::Strict)
        && old_assignment.priority == new_assignment.priority
        && !cursors::read_lanes(snapshot, Some(destination))?.iter().any(|lane| lane.ledger);
    let is_independent = |event: Event| event.deliver_after.is_some() || (allows_keyless && event.key.is_none());
    let no_limit = u32::MAX;
    let mut blocked_groups = Vec::new();
    for state in [BlockedState::Backoff, BlockedState::Held, BlockedState::Releasing] {
        blocked_groups.extend(snapshot.keys(&KeyFilter::of(destination).in_state(state), no_limit)?);
    }

    for BlockedGroupInLane { line: group, row, .. } in blocked_groups {
        // A change of lanes deletes the row of a single event that is settled.
        let is_harmless = group.kind == OrderingGroupKind::Event
            && (row.waiting == 0 || snapshot.envelope(row.first)?.is_some_and(is_independent));
        if !is_harmless {
            let group = format!("{} {}", group.kind.as_str(), group.name);
            let message = format!(
                "cannot reassign lanes: events of {destination} are blocked by a failed or paused event ({group})"
            );
            if postponement::may_postpone(old_assignment, new_assignment) {
                return Err(StoreError::Postponed { message });
            }
            return Err(refused(
                message,
                hint!(
                    "revert `ordering` and `priority` until a relay has delivered or skipped those events (see `litepost status`)"
                ),
            ));
        }
    }
    Ok(())
}

/// Returns the destination's current lane assignment as a former one whose ledger rows no longer count as applied.
pub(super) fn read_as_ended_assignment(
    snapshot: &dyn Snapshot,
    destination: &str,
) -> Result<FormerAssignment, StoreError> {
    Ok(FormerAssignment { counts: false, ..OldLanes::read(snapshot, destination)?.to_former_assignment() })
}

/// Deletes the outbox's records about a destination's ledger. If it has one, also starts a new lane assignment, so that
/// no existing ledger row counts as applied any more.
pub(super) fn invalidate_ledger(tx: &dyn AdminTx, destination: &str) -> Result<(), StoreError> {
    super::lost::give_up_lost_events(tx, destination)?;
    crate::lineage::NameTakeover::delete(tx.stored(), destination)?;
    // `None` deletes the positions that the destination confirmed in an earlier epoch.
    tx.save_carried_over(destination, None)?;
    crate::out_of_order::OutOfOrderRecord::read(tx.stored(), destination)?.delete(tx.stored())?;

    let old_lanes = OldLanes::read(tx, destination)?;
    if !old_lanes.has_ledger() {
        return Ok(());
    }

    start_generation(tx, destination, old_lanes.generation() + 1)?;
    for former_assignment in tx.former_splits(destination)? {
        let invalidated_assignment = FormerAssignment { counts: false, ..former_assignment };
        tx.save_split(destination, &invalidated_assignment)?;
    }
    Ok(())
}

/// Ends the current lane assignment, and starts number `generation` with the same lanes. The destination has confirmed
/// nothing under it yet, so each lane's `reached` is reset.
pub(super) fn start_generation(tx: &dyn AdminTx, destination: &str, generation: i64) -> Result<(), StoreError> {
    let old_lanes = OldLanes::read(tx, destination)?;
    tx.save_split(destination, &old_lanes.to_former_assignment())?;
    old_lanes.lanes.into_iter().try_for_each(|lane| tx.save_cursor(&Cursor { generation, reached: Seq::ZERO, ..lane }))
}
