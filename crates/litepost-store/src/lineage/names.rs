//! The earlier names of a destination, under which a ledger that is restored from an older backup has its rows.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use super::{read_json_setting, save_json_setting, state_name};
use crate::StoreError;
use crate::StoredState;
use crate::meta;

/// An earlier name.
#[derive(Clone, Debug)]
pub struct FormerName {
    /// The name.
    pub name: String,
    /// Whether another destination has it, or has had it.
    pub is_reused: bool,
}

/// A ledger row: its generation, lane, position and hash.
pub type LedgerWatermark = (i64, u32, i64, String);

/// A rename to a name that was in use before. An older backup of the ledger has the earlier owner's rows under the name.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct NameTakeover {
    /// The lane assignment that began with the rename. Only the renamed destination writes rows from this one on.
    pub generation: i64,
    /// The rows of its newest epoch then, in order.
    pub rows: Vec<LedgerWatermark>,
}

impl NameTakeover {
    fn setting_name(store: &dyn StoredState, destination: &str) -> Result<String, StoreError> {
        Ok(meta::name_takeover(&state_name(store, destination)?))
    }

    pub(crate) fn read(store: &dyn StoredState, destination: &str) -> Result<Option<Self>, StoreError> {
        read_json_setting(store, &Self::setting_name(store, destination)?)
    }

    pub(crate) fn save(&self, store: &dyn StoredState, destination: &str) -> Result<(), StoreError> {
        save_json_setting(store, &Self::setting_name(store, destination)?, self)
    }

    pub(crate) fn delete(store: &dyn StoredState, destination: &str) -> Result<(), StoreError> {
        store.delete_setting(&Self::setting_name(store, destination)?)
    }
}

/// The destination's earlier names, oldest first.
fn read_earlier_names(store: &dyn StoredState, destination: &str) -> Result<Vec<String>, StoreError> {
    // A destination's records are stored under its state name, which a rename does not change.
    let state_name = state_name(store, destination)?;
    let stored_names: Option<Vec<String>> = read_json_setting(store, &meta::former_names(&state_name))?;

    // Version 0.1.1 stored no list, so only the first name is known. That is the state name without the `~` suffix that
    // makes a reused name unique.
    let mut names = stored_names.unwrap_or_else(|| state_name.split('~').take(1).map(str::to_owned).collect());
    names.retain(|name| name != destination);
    Ok(names)
}

/// The present and earlier names of the other destinations.
fn names_of_others(store: &dyn StoredState, destination: &str) -> Result<BTreeSet<String>, StoreError> {
    let mut names = BTreeSet::new();
    let one_lane_per_destination = store.lane_positions()?.into_iter().filter(|lane| lane.lane == 0);
    for lane in one_lane_per_destination.filter(|lane| lane.destination != destination) {
        names.extend(read_earlier_names(store, &lane.destination)?);
        names.insert(lane.destination);
    }
    Ok(names)
}

/// Whether a destination other than `destination` was renamed from `name`.
pub(crate) fn was_name_of_other(store: &dyn StoredState, name: &str, destination: &str) -> Result<bool, StoreError> {
    let one_lane_per_destination = store.lane_positions()?.into_iter().filter(|lane| lane.lane == 0);
    for lane in one_lane_per_destination.filter(|lane| lane.destination != destination) {
        if read_earlier_names(store, &lane.destination)?.iter().any(|earlier_name| earlier_name == name) {
            return Ok(true);
        }
    }
    Ok(false)
}

/// The destination's earlier names, newest first, and whether another destination has used each.
pub(super) fn former_names(store: &dyn StoredState, destination: &str) -> Result<Vec<FormerName>, StoreError> {
    let names = read_earlier_names(store, destination)?;
    let other_names = if names.is_empty() { BTreeSet::new() } else { names_of_others(store, destination)? };
    Ok(names.into_iter().rev().map(|name| FormerName { is_reused: other_names.contains(&name), name }).collect())
}

/// Adds `old_name` to its destination's earlier names if its ledger has rows, because a backup of the ledger has them
/// under that name. Runs before the rename, which does not change the state name under which the list is stored.
pub(crate) fn record_rename(store: &dyn StoredState, old_name: &str, has_ledger_rows: bool) -> Result<(), StoreError> {
    let mut names = read_earlier_names(store, old_name)?;
    if has_ledger_rows {
        names.push(old_name.to_owned());
    }
    save_json_setting(store, &meta::former_names(&state_name(store, old_name)?), &names)
}

/// Clears the earlier names of a destination that is forgotten, so that a later one of its name does not inherit them.
pub(crate) fn forget_names(store: &dyn StoredState, destination: &str) -> Result<(), StoreError> {
    if read_earlier_names(store, destination)?.is_empty() {
        return Ok(());
    }
    save_json_setting(store, &meta::former_names(&state_name(store, destination)?), &Vec::<String>::new())
}
