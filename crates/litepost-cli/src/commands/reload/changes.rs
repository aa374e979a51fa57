//! Waits until the configured filters and orderings are in effect. A relay answers a reload before its lanes have applied them.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use litepost_core::{HintScope, LaneAssignment};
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

/// Polls until the filter and lane assignment of each of `served_destinations` are in effect. Returns the changes that
/// are unfinished at `deadline_ms`, or that wait for an operator.
pub(super) fn wait_until_applied(
    config: &Config,
    served_destinations: &BTreeSet<&str>,
    deadline_ms: i64,
    scope: &HintScope,
) -> Vec<PendingFilterChange> {
    let mut pending_changes: Vec<(OutboxLocation, DestinationFilter, LaneAssignment, Arc<[ConfiguredDestination]>)> =
        Vec::new();
    // The filters of all destinations of each outbox, which are needed to recognise a renamed destination.
    let configs_by_path: BTreeMap<_, _> =
        config.relay().sources.iter().map(|source| (source.outbox.location.clone(), source.filters())).collect();
    for file in config.files().iter().filter(|file| file.location.exists()) {
        let configs = configs_by_path.get(&file.location).cloned().unwrap_or_default();
        // One filter for each destination, in the order of `file.routes`.
        let filters = routing(file);
        for (filter, (_, policy)) in filters.into_iter().zip(&file.routes) {
            if served_destinations.contains(&*filter.destination) {
                let assignment = policy.split();
                pending_changes.push((file.location.clone(), filter, assignment, Arc::clone(&configs)));
            }
        }
    }

    let mut last_progress = clock::start();
    loop {
        let mut reason_by_destination = BTreeMap::new();
        let mut is_applying = false;
        pending_changes.retain(|(location, filter, assignment, configs)| {
            let reason = match location
                .store()
                .read(|snapshot| read_change_state(snapshot, filter, assignment, configs, &scope.about(location)))
            {
                Ok(FilterChangeState::Applying) => {
                    is_applying = true;
                    "a relay has not applied it; reload the relays on other machines too".to_owned()
                }
                Ok(FilterChangeState::Obstructed(reason)) => reason,
                Err(error) if error.is_transient() => error.to_string(),
                // The relay waits for an outbox that it cannot use, and reports that itself.
                Ok(FilterChangeState::Applied) | Err(_) => return false,
            };
            reason_by_destination.insert(filter.destination.clone(), reason);
            true
        });

        if is_applying {
            last_progress = clock::start();
        }
        // An obstacle must last a while, because a lane that restarts still shows its earlier error.
        if pending_changes.is_empty() || last_progress.elapsed() >= OBSTACLE_TIMEOUT || clock::wall_ms() > deadline_ms {
            return reason_by_destination
                .into_iter()
                .map(|(destination, reason)| PendingFilterChange { destination, reason })
                .collect();
        }
        std::thread::sleep(POLL_INTERVAL);
    }
}

/// Whether a destination's configured `filter` and `assignment` are in effect, and if not, what obstructs them.
/// `configs` has all destinations of the outbox.
fn read_change_state(
    snapshot: &dyn Snapshot,
    filter: &DestinationFilter,
    assignment: &LaneAssignment,
    configs: &[ConfiguredDestination],
    scope: &HintScope,
) -> Result<FilterChangeState, StoreError> {
    let name = &filter.destination;
    if let Some(rename) = renames(snapshot.stored(), configs)?.into_iter().find(|rename| rename.to == *name) {
        let is_old_name_leased =
            snapshot.cursors()?.iter().any(|lane| lane.destination == rename.from && lane.owner.is_some());
        let reason = format!("another relay serves it as {}; reload or stop that relay", rename.from);
        return Ok(if is_old_name_leased {
            FilterChangeState::Obstructed(reason)
        } else {
            FilterChangeState::Applying
        });
    }

    let is_filter_applied = snapshot.filter_change(name, Some(filter))?.is_none();
    if is_filter_applied {
        // There is an interim assignment while blocked events postpone the new one.
        return Ok(match postponement::interim_assignment(snapshot, name, assignment)? {
            Some(_) => FilterChangeState::Obstructed(format!(
                "{}; {}",
                postponement::SUMMARY,
                postponement::next_step().render(scope)
            )),
            None => FilterChangeState::Applied,
        });
    }

    if snapshot.pauses()?.iter().any(|pause| pause.destination == *name && pause.kind == "destination") {
        return Ok(FilterChangeState::Obstructed("it is paused".into()));
    }

    let mut lanes = snapshot.cursors()?.into_iter().filter(|lane| lane.destination == *name);
    let lane_error = lanes.find_map(|lane| Some(lane.error()?.render(scope)));
    Ok(lane_error.map_or(FilterChangeState::Applying, FilterChangeState::Obstructed))
}
