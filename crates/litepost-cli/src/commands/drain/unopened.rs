//! The files of a pattern or a `db_dir` that no relay has opened for the destination, so that they have no cursor to wait for.
//!
//! Invariant: a file delays the drain only if a relay that opens it would send something at once.

use std::ops::ControlFlow;

use litepost_core::{Millis, Seq};
use litepost_relay::config::{App, StartSetting};
use litepost_relay::stores::OutboxLocation;
use litepost_store::{Snapshot, StoreError, lineage, operations};

use crate::commands::locate;
use crate::places::{OutboxSelection, SelectedOutbox};
use crate::store;

/// As many files as a relay compares to find the meaning of `start = "now"`.
const SAMPLED_FILES_MAX: usize = 16;

/// The files beside the `opened` ones that hold an event for `destination` which is due by `due_by`.
pub(super) fn find_with_due_events<'a>(
    selection: &'a OutboxSelection,
    opened: &[&SelectedOutbox],
    destination: &str,
    due_by: Millis,
) -> Vec<&'a SelectedOutbox> {
    let mut files = selection.unopened(destination, opened);
    let Some(app) = files.first().and_then(|file| selection.app_of(file)) else { return files };

    let registered_at = first_registration(app, destination).unwrap_or(due_by);
    files.retain(|file| {
        let has_due_event = |snapshot: &dyn Snapshot| has_due_event(snapshot, file, destination, registered_at, due_by);
        // A file that cannot be read now may hold one.
        file.location.store().read(has_due_event).unwrap_or(true)
    });
    files
}

/// Whether the file still exists, and has no cursor for `destination`.
pub(super) fn is_still_unopened(file: &SelectedOutbox, destination: &str) -> bool {
    let has_cursor = || {
        store::read(&file.location, operations::destinations)
            .is_ok_and(|names| names.iter().any(|name| name == destination))
    };
    file.location.exists() && !has_cursor()
}

/// When the destination was first registered in one of its files, whether or not the command has selected those.
fn first_registration(app: &App, destination: &str) -> Option<Millis> {
    let files = app.files_by_name().into_iter().map(|file| file.location).filter(OutboxLocation::exists);
    let times = files.filter_map(|file| lineage::registered_at(&*file.store(), destination).ok()?);
    times.take(SAMPLED_FILES_MAX).min()
}

fn has_due_event(
    snapshot: &dyn Snapshot,
    file: &SelectedOutbox,
    destination: &str,
    registered_at: Millis,
    due_by: Millis,
) -> Result<bool, StoreError> {
    let mut routes = file.configured.iter().flat_map(|file| locate::routing(file).into_iter().zip(&file.routes));
    let Some((filter, (_, policy))) = routes.find(|(filter, _)| filter.destination == destination) else {
        return Ok(false);
    };
    let start = match policy.start {
        StartSetting::Earliest => Millis(i64::MIN),
        // A table that the destination has only just been given starts when a relay opens it.
        StartSetting::Now if file.is_table() && !snapshot.cursors()?.is_empty() => return Ok(false),
        StartSetting::Now => registered_at,
        StartSetting::At(time) => Millis(time),
    };

    // A destination takes every event from the first one on that is not older than its start.
    let mut has_started = false;
    let mut is_found = false;
    snapshot.stored().each_stored(Seq(0), Seq(i64::MAX), &mut |envelope| {
        let event = envelope.event();
        has_started |= event.created_at >= start;
        is_found = has_started
            && event.deliver_after.is_none_or(|due_at| due_at <= due_by)
            && filter.takes(&event)
            && (event.deliver_after.is_none() || snapshot.cancelled_at(event.seq)?.is_none());
        Ok(if is_found { ControlFlow::Break(()) } else { ControlFlow::Continue(()) })
    })?;
    Ok(is_found)
}
