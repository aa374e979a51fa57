//! The earlier names of a destination, under which a ledger that is restored from an older backup has its rows.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use super::{read, save, state_name};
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
    fn setting(store: &dyn StoredState, destination: &str) -> Result<String, StoreError> {
        Ok(meta::name_takeover(&state_name(store, destination)?))
    }

    pub(crate) fn read(store: &dyn StoredState, destination: &str) -> Result<Option<Self>, StoreError> {
        read(store, &Self::setting(store, destination)?)
    }

    pub(crate) fn save(&self, store: &dyn StoredState, destination: &str) -> Result<(), StoreError> {
        save(store, &Self::setting(store, destination)?, self)
    }

    pub(crate) fn delete(store: &dyn StoredState, destination: &str) -> Result<(), StoreError> {
        store.delete_setting(&Self::setting(store, destination)?)
    }
}

/// Oldest first. Version 0.1.1 kept only the first name.
fn recorded(store: &dyn StoredState, destination: &str) -> Result<Vec<String>, StoreError> {
    let state_name = state_name(store, destination)?;
    let names: Option<Vec<String>> = read(store, &meta::former_names(&state_name))?;
    let mut names = names.unwrap_or_else(|| state_name.split('~').take(1).map(str::to_owned).collect());
    names.retain(|name| name != destination);
    Ok(names)
}

/// The present and earlier names of the other destinations.
fn names_of_others(store: &dyn StoredState, destination: &str) -> Result<BTreeSet<String>, StoreError> {
    let mut names = BTreeSet::new();
    for other in store.lane_positions()?.into_iter().filter(|at| at.lane == 0 && at.destination != destination) {
        names.extend(recorded(store, &other.destination)?);
        names.insert(other.destination);
    }
    Ok(names)
}

/// Whether a destination other than `except` was renamed from `name`.
pub(crate) fn was_name_of_other(store: &dyn StoredState, name: &str, except: &str) -> Result<bool, StoreError> {
    let mut others = store.lane_positions()?.into_iter().filter(|at| at.lane == 0 && at.destination != except);
    others.try_fold(false, |found, at| Ok(found || recorded(store, &at.destination)?.iter().any(|old| old == name)))
}

/// Newest first.
pub(super) fn former(store: &dyn StoredState, destination: &str) -> Result<Vec<FormerName>, StoreError> {
    let names = recorded(store, destination)?;
    let others = if names.is_empty() { BTreeSet::new() } else { names_of_others(store, destination)? };
    let former = |name: String| FormerName { is_reused: others.contains(&name), name };
    Ok(names.into_iter().rev().map(former).collect())
}

/// Runs before `from` is renamed. Its name matters only if its ledger `has_rows`.
pub(crate) fn record_rename(store: &dyn StoredState, from: &str, has_rows: bool) -> Result<(), StoreError> {
    let mut names = recorded(store, from)?;
    names.extend(has_rows.then(|| from.to_owned()));
    save(store, &meta::former_names(&state_name(store, from)?), &names)
}

/// Runs when a destination is forgotten, so that a later one of its name does not inherit them.
pub(crate) fn forget_names(store: &dyn StoredState, destination: &str) -> Result<(), StoreError> {
    if recorded(store, destination)?.is_empty() {
        return Ok(());
    }
    save(store, &meta::former_names(&state_name(store, destination)?), &Vec::<String>::new())
}
