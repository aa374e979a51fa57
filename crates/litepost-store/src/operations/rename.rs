//! Gives a destination's delivery state to another name.
//!
//! `litepost rename` moves the destination's ledger between [`Operator::begin_rename`] and [`Operator::finish_rename`].
//! Invariants: all state moves in one synced transaction; until the rename is finished the outbox lists it, and relays deliver no
//! statements under either name; the log is not changed.

use std::collections::BTreeSet;

use litepost_core::hint;
use serde_json::json;

use super::lanes::{read_as_ended_assignment, start_generation};
use super::lost::clear_confirmed_positions;
use super::{Operator, cursors, refused};
use crate::StoreError;
use crate::admin::AdminTx;
use crate::dead::DeadFilter;
use crate::lanes::HolderInfo;
use crate::ledger::LaneHistory;
use crate::lineage::{LedgerWatermark, NameTakeover, record_rename, was_name_of_other};
use crate::meta;
use crate::out_of_order::OutOfOrderRecord;
use crate::routing::{self, ConfiguredDestination, SinkRename};
use crate::snapshot::Snapshot;

const FINISH_ACTION: &str = "finish-rename";

/// The audit detail with which an operation writes no audit entry.
const NO_AUDIT_ENTRY: serde_json::Value = serde_json::Value::Null;

/// A destination that a new name may have replaced.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct RenameCandidate {
    /// The destination.
    pub destination: String,
    /// The topics of which it has delivered events.
    pub topics: Vec<String>,
}

/// The destinations that keep a ledger, with the topics that they have delivered.
pub fn delivered_with_ledger(snapshot: &dyn Snapshot) -> Result<Vec<RenameCandidate>, StoreError> {
    let names: BTreeSet<String> =
        snapshot.cursors()?.into_iter().filter(|lane| lane.ledger).map(|lane| lane.destination).collect();
    names
        .into_iter()
        .map(|destination| Ok(RenameCandidate { topics: snapshot.delivered_topics(&destination)?, destination }))
        .collect()
}

impl Operator {
    /// Moves the cursor, blocked keys, dead letters, receipts and all other state of `old_name` to `new_name`, and
    /// returns the number of rows. A relay may have registered `new_name` already, as long as it has delivered nothing.
    pub fn begin_rename(&mut self, old_name: &str, new_name: &str) -> Result<usize, StoreError> {
        // The audit entry lists the relays, because they lose the lanes by which `litepost reload` would find them.
        let lanes = self.read(|snapshot| cursors::read_lanes(snapshot, Some(old_name)))?;
        let lease_holders: BTreeSet<&str> = lanes.iter().filter_map(|lane| lane.holder.as_deref()).collect();
        let relays: Vec<HolderInfo> = lease_holders.into_iter().filter_map(HolderInfo::of).collect();

        let all_destinations = None;
        self.with_exclusive_lanes_of("rename", all_destinations, |tx| {
            require_renamable(&*tx, old_name, new_name)?;
            // A dry run has no writer, and only counts the rows.
            let Some(tx) = tx.writer() else { return Ok((tx.count_state(old_name)?, json!({}))) };

            let row_count = self.move_state(tx, old_name, new_name)?;
            let is_by_relay = false;
            routing::note_rename(tx.stored(), old_name, new_name, is_by_relay)?;
            tx.stored().save_setting(&meta::renaming(old_name), new_name)?;
            Ok((row_count, json!({ "from": old_name, "to": new_name, "rows": row_count, "relays": relays })))
        })
    }

    /// Makes a rename that `configured_destinations` imply. Such a destination has no ledger, so one transaction
    /// finishes it, and only the lanes of the old name are taken. Returns false in a dry run, or if it is no longer
    /// implied.
    pub fn follow_rename(
        &mut self,
        rename: &SinkRename,
        configured_destinations: &[ConfiguredDestination],
    ) -> Result<bool, StoreError> {
        let SinkRename { from: old_name, to: new_name, .. } = rename;

        // A relay that has closed the file holds no lane, and would take the name back at once.
        let is_other_local_relay = |holder: HolderInfo| holder.runs_here() && holder != HolderInfo::current();
        for lane in self.read(|snapshot| cursors::read_lanes(snapshot, Some(old_name)))? {
            let is_leased = lane.owner.is_some();
            if let Some(last_holder) = lane.holder
                && !is_leased
                && HolderInfo::of(&last_holder).is_some_and(is_other_local_relay)
            {
                return Err(StoreError::LaneHeld { destination: lane.destination, lane: lane.lane, by: last_holder });
            }
        }

        self.with_exclusive_lanes_of("rename", Some(old_name), |tx| {
            let implied_renames = routing::renames(tx.stored(), configured_destinations)?;
            let is_implied = implied_renames.iter().any(|rename| (&rename.from, &rename.to) == (old_name, new_name));
            let Some(tx) = tx.writer().filter(|_| is_implied) else { return Ok((false, NO_AUDIT_ENTRY)) };
            require_renamable(tx, old_name, new_name)?;

            let row_count = self.move_state(tx, old_name, new_name)?;
            let is_by_relay = true;
            routing::note_rename(tx.stored(), old_name, new_name, is_by_relay)?;

            let finish_detail = json!({ "from": old_name, "to": new_name, "state_kept": true });
            tx.audit(&self.attribution, FINISH_ACTION, Some(new_name), &finish_detail)?;
            Ok((true, json!({ "from": old_name, "to": new_name, "rows": row_count })))
        })
    }

    /// Moves a destination's stored state to `new_name`, and returns the number of rows moved.
    fn move_state(&self, tx: &dyn AdminTx, old_name: &str, new_name: &str) -> Result<usize, StoreError> {
        let history = LaneHistory::read(tx, old_name)?;
        let has_confirmed_events = !history.confirmed().is_empty() || history.carried_over().is_some();
        let has_ledger_rows = has_confirmed_events || !OutOfOrderRecord::read(tx.stored(), old_name)?.is_empty();
        record_rename(tx.stored(), old_name, has_ledger_rows)?;

        let ended_assignment = read_as_ended_assignment(tx, old_name)?;
        let unused_generation = first_unused_generation(tx, old_name, new_name)?;
        let row_count = tx.move_destination(old_name, new_name)?;
        // An older backup of the ledger has rows under the old name. Their lane assignment is saved as ended, so that a
        // later destination with that name does not take them for its own.
        if has_ledger_rows {
            tx.save_split(old_name, &ended_assignment)?;
        }

        // The destination keeps the internal name of its state. A later one with the old name must not share it.
        tx.stored().save_setting(&meta::state_name(new_name), &tx.state_name(old_name)?)?;
        let random_suffix = &self.admin.random_id()[24..];
        let unique_state_name = format!("{old_name}~{random_suffix}");
        tx.stored().save_setting(&meta::state_name(old_name), &unique_state_name)?;

        // If the new name was in use before, a new generation tells this destination's ledger rows from older ones.
        NameTakeover::delete(tx.stored(), new_name)?;
        if let Some(generation) = unused_generation {
            start_generation(tx, new_name, generation)?;
            NameTakeover { generation, rows: Vec::new() }.save(tx.stored(), new_name)?;
        }
        Ok(row_count)
    }

    /// Records the ledger rows that an unfinished rename has moved to `new_name`, if that name was in use before. See
    /// [`NameTakeover`].
    pub fn record_moved_rows(&mut self, new_name: &str, rows: &[LedgerWatermark]) -> Result<(), StoreError> {
        self.with_exclusive_lanes("rename", new_name, |tx| {
            if let Some(takeover) = NameTakeover::read(tx.stored(), new_name)? {
                tx.write(|tx| NameTakeover { rows: rows.to_vec(), ..takeover }.save(tx.stored(), new_name))?;
            }
            Ok(((), NO_AUDIT_ENTRY))
        })
    }

    /// Ends a rename, so that delivery continues. Unless `state_kept`, the destination knows nothing under its new name,
    /// and is no longer expected to have what it has confirmed.
    pub fn finish_rename(&mut self, old_name: &str, new_name: &str, state_kept: bool) -> Result<(), StoreError> {
        self.with_exclusive_lanes(FINISH_ACTION, new_name, |tx| {
            tx.write(|tx| {
                tx.stored().delete_setting(&meta::renaming(old_name))?;
                if state_kept { Ok(()) } else { clear_confirmed_positions(tx, new_name) }
            })?;
            Ok(((), json!({ "from": old_name, "to": new_name, "state_kept": state_kept })))
        })
    }

    /// Whether the audit trail lists this rename.
    pub fn has_renamed(&self, old_name: &str, new_name: &str) -> Result<bool, StoreError> {
        let finished_renames =
            self.read(|snapshot| snapshot.audit_entries(Some(new_name), Some(FINISH_ACTION), u32::MAX))?;
        Ok(finished_renames.iter().any(|entry| entry.detail["from"] == old_name))
    }
}

/// Returns a lane assignment number that no ledger row of either name can have. `None` unless `old_name` has a ledger
/// and `new_name` was in use before.
fn first_unused_generation(snapshot: &dyn Snapshot, old_name: &str, new_name: &str) -> Result<Option<i64>, StoreError> {
    let former_assignments = snapshot.former_splits(new_name)?;
    let lanes = snapshot.cursors()?;
    // A rename by version 0.1.1 left no lane assignment under the old name.
    let was_name_used = !former_assignments.is_empty() || was_name_of_other(snapshot.stored(), new_name, old_name)?;
    let has_ledger = lanes.iter().any(|lane| lane.destination == old_name && lane.ledger);

    let former_generations = former_assignments.iter().map(|assignment| assignment.generation);
    let max_generation = former_generations.chain(lanes.iter().map(|lane| lane.generation)).max();
    Ok(max_generation.filter(|_| was_name_used && has_ledger).map(|generation| generation + 1))
}

/// Fails unless `old_name` exists, `new_name` is another name without delivered events or dead letters, and neither is
/// part of an unfinished rename.
fn require_renamable(snapshot: &dyn Snapshot, old_name: &str, new_name: &str) -> Result<(), StoreError> {
    if old_name == new_name || cursors::read_lanes(snapshot, Some(old_name))?.is_empty() {
        return Err(StoreError::UnknownDestination { destination: old_name.into() });
    }

    let is_involved = |name: &str| name == old_name || name == new_name;
    let conflicting_rename =
        snapshot.unfinished_renames()?.into_iter().find(|(source, target)| is_involved(source) || is_involved(target));
    if let Some((source, target)) = conflicting_rename {
        let message = format!("the rename of {source} to {target} is not finished");
        return Err(refused(message, hint!("run `litepost rename OLD NEW` again with the same names")));
    }

    let letter_filter = DeadFilter { destination: Some(new_name.into()), limit: 1, ..DeadFilter::default() };
    let has_delivered = cursors::read_lanes(snapshot, Some(new_name))?.iter().any(|lane| lane.counters.delivered > 0);
    if has_delivered || !snapshot.dead_letters(&letter_filter)?.is_empty() {
        return Err(refused(
            format!("{new_name} already has delivered events or dead letters"),
            hint!(
                "choose an unused name, or keep the new destination and remove the old one with `litepost forget OLD_NAME`"
            ),
        ));
    }
    Ok(())
}
