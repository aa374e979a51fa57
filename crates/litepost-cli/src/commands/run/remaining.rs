//! Decides whether the final drain of `litepost run -- COMMAND` has left events behind.

use litepost_relay::relay::{DrainOutcome, RunReport, SourceConfig};
use litepost_store::StoreError;
use litepost_store::lanes::holder_is_gone;
use litepost_store::status::{self, DestinationStatus};

/// Whether a destination has events that are due, and no live relay to deliver them. True if an outbox cannot be read.
pub(super) fn has_events(sources: &[SourceConfig], report: &RunReport) -> bool {
    // A file that did not get its turn has no report.
    let lane_count = sources
        .iter()
        .flat_map(|source| &source.destinations)
        .map(|destination| destination.lanes.max(1) as usize)
        .sum();
    if report.drained_everything() && report.lanes.len() >= lane_count {
        return false;
    }

    // A destination without a status counts as having events, unless another relay holds its lanes. That relay then
    // serves it under another name.
    let is_renamed = |name: &str| {
        report
            .lanes
            .iter()
            .any(|lane| lane.destination == name && matches!(lane.drained, DrainOutcome::HeldElsewhere { .. }))
    };

    sources.iter().any(|source| {
        match source.outbox.location.store().read(|snapshot| status::read(snapshot, litepost_store::clock::wall())) {
            Ok(file_status) => source.destinations.iter().any(|destination| {
                let status = file_status.destinations.iter().find(|status| status.destination == *destination.name);
                status.map_or_else(|| !is_renamed(&destination.name), has_unserved_events)
            }),
            Err(error) => !matches!(error, StoreError::Missing { .. }) && !error.is_not_migrated(),
        }
    })
}

/// Whether the destination has events that are due, and no live relay.
fn has_unserved_events(status: &DestinationStatus) -> bool {
    let has_due_events = status.pending > status.scheduled;
    let has_live_relay = || {
        let mut holders = status.lanes.iter().filter_map(|lane| lane.holder.as_deref());
        status.has_relay() && holders.any(|holder| !holder_is_gone(holder))
    };
    has_due_events && !has_live_relay()
}
