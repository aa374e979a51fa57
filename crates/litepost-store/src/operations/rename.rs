//! Gives a destination's delivery state to another name.
//!
//! `litepost rename` moves the destination's ledger between [`Operator::begin_rename`] and [`Operator::finish_rename`].
//! Invariants: all state moves in one synced transaction; until the rename is finished the outbox lists it, and relays deliver no
//! statements under either name; the log is not changed.

use std::collections::BTreeSet;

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

const FINISH: &str = "finish-rename";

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
    /// Moves the cursor, blocked keys, dead letters, receipts and all other state of `from` to `to`, and returns the
    /// number of rows. A relay may have registered `to` already, as long as it has delivered nothing.
    pub fn begin_rename(&mut self, from: &str, to: &str) -> Result<usize, StoreError> {
        // The relays lose their lanes, by which `litepost reload` would find them.
        let lanes = self.read(|snapshot| cursors::read_lanes(snapshot, Some(from)))?;
        let holders: BTreeSet<&str> = lanes.iter().filter_map(|lane| lane.holder.as_deref()).collect();
        let relays: Vec<HolderInfo> = holders.into_iter().filter_map(HolderInfo::of).collect();
        self.with_exclusive_lanes_of("rename", None, |tx| {
            require_free(&*tx, from, to)?;
            let Some(tx) = tx.writer() else { return Ok((tx.count_state(from)?, json!({}))) };
            let rows = self.move_state(tx, from, to)?;
            routing::note_rename(tx.stored(), from, to, false)?;
            tx.stored().save_setting(&meta::renaming(from), to)?;
            Ok((rows, json!({ "from": from, "to": to, "rows": rows, "relays": relays })))
        })
    }

    /// Makes a rename that the configuration `wanted` implies. There is no ledger, so one transaction finishes it, and only the
    /// lanes of the old name are taken. False if it is no longer implied.
    #[doc(hidden)]
    pub fn follow_rename(&mut self, rename: &SinkRename, wanted: &[ConfiguredDestination]) -> Result<bool, StoreError> {
        let SinkRename { from, to, .. } = rename;
        // A relay that has closed the file holds no lane, and would take the name back at once.
        let is_other = |holder: HolderInfo| holder.runs_here() && holder != HolderInfo::current();
        for lane in self.read(|snapshot| cursors::read_lanes(snapshot, Some(from)))? {
            if let Some(by) = lane.holder.filter(|by| lane.owner.is_none() && HolderInfo::of(by).is_some_and(is_other))
            {
                return Err(StoreError::LaneHeld { destination: lane.destination, lane: lane.lane, by });
            }
        }
        self.with_exclusive_lanes_of("rename", Some(from), |tx| {
            let is_implied =
                routing::renames(tx.stored(), wanted)?.iter().any(|now| (&now.from, &now.to) == (from, to));
            let Some(tx) = tx.writer().filter(|_| is_implied) else { return Ok((false, serde_json::Value::Null)) };
            require_free(tx, from, to)?;
            let rows = self.move_state(tx, from, to)?;
            routing::note_rename(tx.stored(), from, to, true)?;
            tx.audit(&self.attribution, FINISH, Some(to), &json!({ "from": from, "to": to, "state_kept": true }))?;
            Ok((true, json!({ "from": from, "to": to, "rows": rows })))
        })
    }

    /// Returns the number of rows.
    fn move_state(&self, tx: &dyn AdminTx, from: &str, to: &str) -> Result<usize, StoreError> {
        let history = LaneHistory::read(tx, from)?;
        let has_confirmed = !history.confirmed().is_empty() || history.carried_over().is_some();
        let has_rows = has_confirmed || !OutOfOrderRecord::read(tx.stored(), from)?.is_empty();
        record_rename(tx.stored(), from, has_rows)?;
        let last = read_as_ended_assignment(tx, from)?;
        let first_unused = first_unused_generation(tx, from, to)?;
        let rows = tx.move_destination(from, to)?;
        // An older backup of the ledger has rows under this name, which a later destination must not take for its own.
        if has_rows {
            tx.save_split(from, &last)?;
        }
        tx.stored().save_setting(&meta::state_name(to), &tx.state_name(from)?)?;
        // A later destination with the old name must not share the state.
        tx.stored().save_setting(&meta::state_name(from), &format!("{from}~{}", &self.admin.random_id()[24..]))?;
        NameTakeover::delete(tx.stored(), to)?;
        if let Some(generation) = first_unused {
            start_generation(tx, to, generation)?;
            NameTakeover { generation, rows: Vec::new() }.save(tx.stored(), to)?;
        }
        Ok(rows)
    }

    /// Records the ledger rows that an unfinished rename has moved to `to`. See [`NameTakeover`].
    #[doc(hidden)]
    pub fn record_moved_rows(&mut self, to: &str, rows: &[LedgerWatermark]) -> Result<(), StoreError> {
        self.with_exclusive_lanes("rename", to, |tx| {
            if let Some(takeover) = NameTakeover::read(tx.stored(), to)? {
                tx.write(|tx| NameTakeover { rows: rows.to_vec(), ..takeover }.save(tx.stored(), to))?;
            }
            Ok(((), serde_json::Value::Null))
        })
    }

    /// Ends a rename, so that delivery continues. Unless `state_kept`, the destination knows nothing under its new name,
    /// and is no longer expected to have what it has confirmed.
    pub fn finish_rename(&mut self, from: &str, to: &str, state_kept: bool) -> Result<(), StoreError> {
        self.with_exclusive_lanes(FINISH, to, |tx| {
            tx.write(|tx| {
                tx.stored().delete_setting(&meta::renaming(from))?;
                if state_kept { Ok(()) } else { clear_confirmed_positions(tx, to) }
            })?;
            Ok(((), json!({ "from": from, "to": to, "state_kept": state_kept })))
        })
    }

    /// Whether the audit trail lists this rename.
    pub fn has_renamed(&self, from: &str, to: &str) -> Result<bool, StoreError> {
        let renames = self.read(|snapshot| snapshot.audit_entries(Some(to), Some(FINISH), u32::MAX))?;
        Ok(renames.iter().any(|entry| entry.detail["from"] == from))
    }
}

/// If `from` has a ledger and `to` was in use before: a lane assignment that no ledger row of either name can have.
fn first_unused_generation(snapshot: &dyn Snapshot, from: &str, to: &str) -> Result<Option<i64>, StoreError> {
    let (ended, lanes) = (snapshot.former_splits(to)?, snapshot.cursors()?);
    // A rename by version 0.1.1 left no lane assignment under the old name.
    let was_used = !ended.is_empty() || was_name_of_other(snapshot.stored(), to, from)?;
    let has_ledger = lanes.iter().any(|lane| lane.destination == from && lane.ledger);
    let used = ended.iter().map(|split| split.generation).chain(lanes.iter().map(|lane| lane.generation));
    Ok(used.max().filter(|_| was_used && has_ledger).map(|last| last + 1))
}

fn require_free(snapshot: &dyn Snapshot, from: &str, to: &str) -> Result<(), StoreError> {
    if from == to || cursors::read_lanes(snapshot, Some(from))?.is_empty() {
        return Err(StoreError::UnknownDestination { destination: from.into() });
    }
    let involved = |name: &str| name == from || name == to;
    if let Some((old, new)) =
        snapshot.unfinished_renames()?.into_iter().find(|(old, new)| involved(old) || involved(new))
    {
        let message = format!("the rename of {old} to {new} is not finished");
        return Err(refused(message, "run `litepost rename OLD NEW` again with the same names"));
    }
    let letter = DeadFilter { destination: Some(to.into()), limit: 1, ..DeadFilter::default() };
    if cursors::read_lanes(snapshot, Some(to))?.iter().any(|lane| lane.counters.delivered > 0)
        || !snapshot.dead_letters(&letter)?.is_empty()
    {
        return Err(refused(
            format!("{to} already has delivered events or dead letters"),
            "choose an unused name, or keep the new destination and remove the old one with `litepost forget OLD_NAME`",
        ));
    }
    Ok(())
}
