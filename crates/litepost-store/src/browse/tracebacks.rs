//! Finds where the handlers of one event have failed.

use litepost_core::Seq;
use litepost_core::pipeline::BlockedState;

use crate::admin::KeyFilter;
use crate::{Snapshot, StoreError, dead, operations};

/// The latest traceback of the event at `seq` at each destination where it is failing or dead, with that destination's name.
pub fn tracebacks(snapshot: &dyn Snapshot, seq: Seq) -> Result<Vec<(String, String)>, StoreError> {
    let mut tracebacks = Vec::new();
    for destination in operations::destinations(snapshot)? {
        let previous_seq = Seq(seq.0.saturating_sub(1));
        let starting_here = KeyFilter { after: Some(previous_seq), last: Some(seq), ..KeyFilter::of(&destination) };
        let failing_group = snapshot.keys(&starting_here.in_state(BlockedState::Backoff), /* limit */ 1)?.pop();

        let traceback = match (failing_group, snapshot.dead_letters_at(&destination, seq)?.pop()) {
            (Some(group), _) => group.row.error.and_then(|error| error.traceback),
            (None, Some(letter)) => dead::traceback(snapshot, letter.dead_id)?,
            (None, None) => None,
        };
        tracebacks.extend(traceback.map(|traceback| (destination, traceback)));
    }
    Ok(tracebacks)
}
