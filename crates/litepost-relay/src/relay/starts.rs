//! Gives `start = "now"` one meaning for all files of a destination, so that a file which appeared while no relay ran loses no events.
//!
//! Invariant: a start only moves to a time at which the destination was already registered in another file.

use std::collections::HashMap;
use std::path::Path;
use std::sync::Arc;

use litepost_core::Millis;
use litepost_store::StoreError;
use litepost_store::lineage::registered_at;

use super::StartPosition;
use super::config::SourceConfig;
use crate::stores::OutboxLocation;

/// How many of a destination's registration times are compared.
const SAMPLED_FILES_MAX: usize = 16;

/// Replaces `start = "now"` with the time at which the destination was first registered in one of its files, so that a
/// file which appeared while no relay ran loses no events. Skips the files for which `is_running` is true.
pub(super) fn backdate_starts(sources: &mut [SourceConfig], is_running: impl Fn(&OutboxLocation) -> bool) {
    let starts_now =
        |source: &SourceConfig| source.destinations.iter().any(|destination| destination.start == StartPosition::Now);
    let has_no_cursors = |source: &SourceConfig| {
        source.outbox.location.store().read(|snapshot| snapshot.cursors()).is_ok_and(|cursors| cursors.is_empty())
    };
    let mut registration_times = HashMap::<Arc<str>, Option<Millis>>::new();

    for source_index in 0..sources.len() {
        let source = &sources[source_index];
        let has_other_files = sources.len() > 1;
        if !has_other_files || !starts_now(source) || is_running(&source.outbox.location) || !file_exists(source) {
            continue;
        }

        // A `db_dir` has one file per table. If that file has cursors, it is not new, and backdating would send its old
        // events to a destination that has only just been given the table.
        let is_table_file = source.outbox.may_be_missing;
        if is_table_file && !has_no_cursors(source) {
            continue;
        }

        for destination_index in 0..source.destinations.len() {
            let destination = &sources[source_index].destinations[destination_index];
            if destination.start == StartPosition::Now {
                let registration_time = *registration_times
                    .entry(Arc::clone(&destination.name))
                    .or_insert_with_key(|name| earliest_registration(sources, name));
                sources[source_index].destinations[destination_index].start =
                    registration_time.map_or(StartPosition::Now, StartPosition::At);
            }
        }
    }
}

fn file_exists(source: &SourceConfig) -> bool {
    source.outbox.location.file().is_some_and(Path::exists)
}

/// The earliest time at which the destination `name` was registered, in a sample of its files. `None` if it is
/// registered in no file that can be read.
fn earliest_registration(sources: &[SourceConfig], name: &str) -> Option<Millis> {
    let has_destination =
        |source: &&SourceConfig| source.destinations.iter().any(|destination| *destination.name == *name);
    let read_registration_time =
        |source: &SourceConfig| -> Result<_, StoreError> { registered_at(&*source.outbox.location.store(), name) };

    let files = sources.iter().filter(has_destination).filter(|source| file_exists(source));
    files.filter_map(|source| read_registration_time(source).ok().flatten()).take(SAMPLED_FILES_MAX).min()
}
