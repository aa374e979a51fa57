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

/// How many of a destination's files are asked.
const SAMPLES: usize = 16;

/// Replaces `start = "now"` with the time at which the destination began, in the files that `is_running` does not name.
pub(super) fn backdate_starts(sources: &mut [SourceConfig], is_running: impl Fn(&Path) -> bool) {
    let starts_now =
        |source: &SourceConfig| source.destinations.iter().any(|destination| destination.start == StartPosition::Now);
    let mut began = HashMap::<Arc<str>, Option<Millis>>::new();
    for index in 0..sources.len() {
        let source = &sources[index];
        if sources.len() == 1 || !starts_now(source) || is_running(&source.path) || !is_present(source) {
            continue;
        }
        // A table's file that has a cursor has a history, which a destination that gains the table has not asked for.
        if source.may_be_missing
            && !source.location().store().read(|state| state.cursors()).is_ok_and(|all| all.is_empty())
        {
            continue;
        }
        for at in 0..source.destinations.len() {
            let destination = &sources[index].destinations[at];
            if destination.start == StartPosition::Now {
                let time =
                    *began.entry(Arc::clone(&destination.name)).or_insert_with_key(|name| beginning(sources, name));
                sources[index].destinations[at].start = time.map_or(StartPosition::Now, StartPosition::At);
            }
        }
    }
}

fn is_present(source: &SourceConfig) -> bool {
    source.location().file().is_some_and(Path::exists)
}

/// `None` if the destination is registered in no file that can be read.
fn beginning(sources: &[SourceConfig], name: &str) -> Option<Millis> {
    let has_it = |source: &&SourceConfig| source.destinations.iter().any(|destination| *destination.name == *name);
    let registered =
        |source: &SourceConfig| -> Result<_, StoreError> { registered_at(&*source.location().store(), name) };
    let files = sources.iter().filter(has_it).filter(|source| is_present(source));
    files.filter_map(|source| registered(source).ok().flatten()).take(SAMPLES).min()
}
