//! The earlier names of a destination, under which a ledger that is restored from an older backup has its rows.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use super::{read, save, state_name};
use crate::StoreError;
use crate::routing::RouteState;

/// An earlier name.
#[derive(Clone, Debug)]
pub struct FormerName {
    /// The name.
    pub name: String,
    /// Whether another destination has it, or has had it.
    pub is_reused: bool,
}

/// A ledger row: its generation, lane, position and hash.
pub type Watermark = (i64, u32, i64, String);

/// A rename to a name that another destination has had. An older backup of the ledger has that one's rows under the name.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Takeover {
    /// The outbox's epoch at the rename.
    pub epoch: i64,
    /// Only the renamed destination writes fencing tokens from here on under the name.
    pub token: i64,
    /// Its rows of that epoch, in order.
    pub rows: Vec<Watermark>,
}

impl Takeover {
    fn setting(store: &dyn RouteState, destination: &str) -> Result<String, StoreError> {
        Ok(format!("name_takeover:{}", state_name(store, destination)?))
    }

    pub(super) fn read(store: &dyn RouteState, destination: &str) -> Result<Option<Self>, StoreError> {
        read(store, &Self::setting(store, destination)?)
    }

    /// Records the `rows` that a rename has moved, if another destination has had the name.
    pub(crate) fn record(store: &dyn RouteState, destination: &str, rows: &[Watermark]) -> Result<(), StoreError> {
        if !names_of_others(store, destination)?.contains(destination) {
            return Self::delete(store, destination);
        }
        let lanes = store.lane_positions()?.into_iter().filter(|at| at.destination == destination);
        let token = lanes.map(|at| at.token).min().unwrap_or_default();
        let record = Self { epoch: read(store, "epoch")?, token, rows: rows.to_vec() };
        save(store, &Self::setting(store, destination)?, &record)
    }

    pub(crate) fn delete(store: &dyn RouteState, destination: &str) -> Result<(), StoreError> {
        store.delete_setting(&Self::setting(store, destination)?)
    }
}

fn setting(state_name: &str) -> String {
    format!("former_names:{state_name}")
}

/// Oldest first. Version 0.1.1 kept only the first name.
fn recorded(store: &dyn RouteState, destination: &str) -> Result<Vec<String>, StoreError> {
    let state_name = state_name(store, destination)?;
    let names: Option<Vec<String>> = read(store, &setting(&state_name))?;
    let mut names = names.unwrap_or_else(|| state_name.split('~').take(1).map(str::to_owned).collect());
    names.retain(|name| name != destination);
    Ok(names)
}

/// The present and earlier names of the other destinations.
fn names_of_others(store: &dyn RouteState, destination: &str) -> Result<BTreeSet<String>, StoreError> {
    let mut names = BTreeSet::new();
    for other in store.lane_positions()?.into_iter().filter(|at| at.lane == 0 && at.destination != destination) {
        names.extend(recorded(store, &other.destination)?);
        names.insert(other.destination);
    }
    Ok(names)
}

/// Newest first.
pub(super) fn former(store: &dyn RouteState, destination: &str) -> Result<Vec<FormerName>, StoreError> {
    let names = recorded(store, destination)?;
    let others = if names.is_empty() { BTreeSet::new() } else { names_of_others(store, destination)? };
    let former = |name: String| FormerName { is_reused: others.contains(&name), name };
    Ok(names.into_iter().rev().map(former).collect())
}

/// Runs before `from` is renamed. Its name matters only if its ledger `has_rows`.
pub(crate) fn record_rename(store: &dyn RouteState, from: &str, has_rows: bool) -> Result<(), StoreError> {
    let mut names = recorded(store, from)?;
    names.extend(has_rows.then(|| from.to_owned()));
    save(store, &setting(&state_name(store, from)?), &names)
}

/// Runs when a destination is forgotten, so that a later one of its name does not inherit them.
pub(crate) fn forget_names(store: &dyn RouteState, destination: &str) -> Result<(), StoreError> {
    if recorded(store, destination)?.is_empty() {
        return Ok(());
    }
    save(store, &setting(&state_name(store, destination)?), &Vec::<String>::new())
}
