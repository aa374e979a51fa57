//! Waits until the configured filters and orderings are in effect. A relay answers a reload before its lanes have applied them.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use litepost_core::LaneAssignment;
use litepost_relay::config::Config;
use litepost_relay::stores::OutboxLocation;
use litepost_store::lanes::DestinationFilter;
use litepost_store::operations::postponement;
use litepost_store::routing::{ConfiguredDestination, renames};
use litepost_store::{Snapshot, StoreError};
use serde::Serialize;

use crate::clock;
use crate::commands::locate::routing;

const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// How long an obstacle must last. A lane that restarts still shows its earlier error.
const OBSTACLE_TIMEOUT: Duration = Duration::from_secs(3);

/// A destination whose change is not in effect.
#[derive(Serialize)]
pub(super) struct PendingFilterChange {
    pub(super) destination: String,
    reason: String,
}

enum FilterChangeState {
    Applied,
    Applying,
    Obstructed(String),
}

/// Returns the changes of the `served` destinations that are unfinished at `deadline_ms`, or that wait for an operator.
pub(super) fn wait(config: &Config, served: &BTreeSet<&str>, deadline_ms: i64) -> Vec<PendingFilterChange> {
    let mut pending: Vec<(OutboxLocation, DestinationFilter, LaneAssignment, Arc<[ConfiguredDestination]>)> =
        Vec::new();
    let filters: BTreeMap<_, _> =
        config.relay().sources.iter().map(|source| (source.path.clone(), source.filters())).collect();
    for file in config.files().iter().filter(|file| file.location().exists()) {
        let all = filters.get(&file.path).cloned().unwrap_or_default();
        let own =
            routing(file).into_iter().zip(&file.routes).filter(|(routing, _)| served.contains(&*routing.destination));
        pending.extend(own.map(|(routing, (_, policy))| (file.location(), routing, policy.split(), Arc::clone(&all))));
    }
    let mut progressed = clock::start();
    loop {
        let (mut reasons, mut is_applying) = (BTreeMap::new(), false);
        pending.retain(|(location, routing, assignment, all)| {
            let reason = match location.store().read(|snapshot| state(snapshot, routing, assignment, all)) {
                Ok(FilterChangeState::Applying) => {
                    is_applying = true;
                    "a relay has not applied it; reload the relays on other machines too".to_owned()
                }
                Ok(FilterChangeState::Obstructed(reason)) => reason,
                Err(error) if error.is_transient() => error.to_string(),
                // The relay waits for an outbox that it cannot use, and reports that itself.
                Ok(FilterChangeState::Applied) | Err(_) => return false,
            };
            reasons.insert(routing.destination.clone(), reason);
            true
        });
        if is_applying {
            progressed = clock::start();
        }
        if pending.is_empty() || progressed.elapsed() >= OBSTACLE_TIMEOUT || clock::wall_ms() > deadline_ms {
            return reasons
                .into_iter()
                .map(|(destination, reason)| PendingFilterChange { destination, reason })
                .collect();
        }
        std::thread::sleep(POLL_INTERVAL);
    }
}

fn state(
    snapshot: &dyn Snapshot,
    routing: &DestinationFilter,
    assignment: &LaneAssignment,
    all: &[ConfiguredDestination],
) -> Result<FilterChangeState, StoreError> {
    let name = &routing.destination;
    if let Some(rename) = renames(snapshot.stored(), all)?.into_iter().find(|rename| rename.to == *name) {
        let is_held = snapshot.cursors()?.iter().any(|lane| lane.destination == rename.from && lane.owner.is_some());
        let reason = format!("another relay serves it as {}; reload or stop that relay", rename.from);
        return Ok(if is_held { FilterChangeState::Obstructed(reason) } else { FilterChangeState::Applying });
    }
    if snapshot.filter_change(name, Some(routing))?.is_none() {
        return Ok(match postponement::interim_assignment(snapshot, name, assignment)? {
            Some(_) => FilterChangeState::Obstructed(format!("{}; {}", postponement::SUMMARY, postponement::NEXT_STEP)),
            None => FilterChangeState::Applied,
        });
    }
    if snapshot.pauses()?.iter().any(|pause| pause.destination == *name && pause.kind == "destination") {
        return Ok(FilterChangeState::Obstructed("it is paused".into()));
    }
    let mut lanes = snapshot.cursors()?.into_iter().filter(|lane| lane.destination == *name);
    Ok(lanes
        .find_map(|lane| litepost_store::breaker::message(lane.state_error.as_deref()))
        .map_or(FilterChangeState::Applying, FilterChangeState::Obstructed))
}
