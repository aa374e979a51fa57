//! Decides whether the final drain of `litepost run -- COMMAND` has left events behind.

use litepost_relay::relay::{DrainOutcome, RunReport, SourceConfig};
use litepost_store::StoreError;
use litepost_store::lanes::holder_is_gone;
use litepost_store::status::{self, DestinationStatus};

/// Whether a destination has events that are due, and no live relay to deliver them. True if an outbox cannot be read.
pub(super) fn has_events(sources: &[SourceConfig], done: &RunReport) -> bool {
    // A file that did not get its turn has no report.
    let lanes = sources.iter().flat_map(|source| &source.destinations).map(|one| one.lanes.max(1) as usize).sum();
    if done.drained_everything() && done.lanes.len() >= lanes {
        return false;
    }
    // A sink is unregistered while another relay serves it under another name.
    let is_renamed = |name: &str| {
        done.lanes
            .iter()
            .any(|lane| lane.destination == name && matches!(lane.drained, DrainOutcome::HeldElsewhere { .. }))
    };
    sources.iter().any(|source| {
        match source.location().store().read(|state| status::read(state, litepost_store::clock::wall())) {
            Ok(file) => source.destinations.iter().any(|own| {
                let found = file.destinations.iter().find(|found| found.destination == *own.name);
                found.map_or_else(|| !is_renamed(&own.name), is_left_behind)
            }),
            Err(error) => !matches!(error, StoreError::Missing { .. } | StoreError::NotMigrated),
        }
    })
}

fn is_left_behind(status: &DestinationStatus) -> bool {
    let mut holders = status.lanes.iter().filter_map(|lane| lane.holder.as_deref());
    status.pending > status.scheduled && !(status.has_relay() && holders.any(|holder| !holder_is_gone(holder)))
}
