//! The earlier names of a destination, under which a ledger that is restored from an older backup has its rows.

use super::{read, save, state_name};
use crate::StoreError;
use crate::routing::RouteState;

/// An earlier name.
#[derive(Clone, Debug)]
pub struct FormerName {
    /// The name.
    pub name: String,
    /// Whether another destination has it now.
    pub is_reused: bool,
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

/// Newest first.
pub(super) fn former(store: &dyn RouteState, destination: &str) -> Result<Vec<FormerName>, StoreError> {
    let names = recorded(store, destination)?;
    let lanes = if names.is_empty() { Vec::new() } else { store.lane_positions()? };
    let former = |name: String| FormerName { is_reused: lanes.iter().any(|at| at.destination == name), name };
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
