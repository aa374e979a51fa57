//! The store's operations on events that are set aside or unrouted; see [`crate::aside`].
//!
//! Called by the relay's store thread and by `litepost prune`. Invariant: no step takes the write lock unless a read has
//! shown that there is something to write.

use litepost_core::Millis;
use litepost_store::lanes::AsideCleanupReport;
use litepost_store::routing::{self, UnroutedCheckpoint};

use super::LaneStore;
use crate::aside::{SqliteState, keep};
use crate::error::{ErrorContext as _, StoreError};

/// Events that are set aside and inspected in one step.
const MAX_EVENTS_PER_STEP: u32 = 500;

impl LaneStore {
    /// Sets how long unrouted events are kept. Stored in the file.
    pub fn set_retain_unrouted(&mut self, retention: routing::UnroutedRetention) -> Result<(), StoreError> {
        routing::set_retention(&self.connection, retention)
    }

    /// Whether a destination other than a replica is registered.
    #[doc(hidden)]
    pub fn has_event_destination(&self) -> Result<bool, StoreError> {
        routing::has_event_destination(&self.connection)
    }

    /// Records new unrouted events, ends the retention of old ones, and deletes events that are set aside and no longer
    /// needed. Each of the three takes at most `max_steps` short transactions, and resumes where the last call stopped.
    pub fn tend_aside(&mut self, max_steps: u32, now_wall: Millis) -> Result<AsideCleanupReport, StoreError> {
        // This does the first two. The checkpoint says up to where events may be deleted.
        let (mut report, checkpoint) = routing::tend(&self.connection, max_steps, now_wall)?;
        for _ in 0..max_steps {
            report.deleted += self.delete_unneeded(checkpoint)?;
            let has_reached_end = self.inspected_upto == 0;
            if has_reached_end {
                break;
            }
        }

        report.more |= report.deleted > 0;
        Ok(report)
    }

    /// Inspects the next page of set-aside events, deletes those that are no longer needed, and returns their number.
    /// `checkpoint` gives the last position that may be deleted.
    fn delete_unneeded(&mut self, checkpoint: UnroutedCheckpoint) -> Result<u32, StoreError> {
        let doing = "deleting set-aside events";
        let events = keep::classify_aside_events(
            &self.connection,
            self.inspected_upto + 1,
            checkpoint.upto.0,
            MAX_EVENTS_PER_STEP,
        )?;
        // After a partial page, the next call starts from the beginning.
        let last_of_full_page = events.get(MAX_EVENTS_PER_STEP as usize - 1);
        self.inspected_upto = last_of_full_page.map_or(0, |&(seq, _)| seq);

        let mut unneeded_seqs = events.iter().filter(|(_, is_needed)| !is_needed).map(|&(seq, _)| seq);
        let Some(first) = unneeded_seqs.next() else { return Ok(0) };
        let last = unneeded_seqs.next_back().unwrap_or(first);

        // A trigger forbids deleting set-aside events, so use the connection that runs no triggers.
        let tx = crate::write_lock::begin(self.without_triggers()?).doing(doing)?;
        // The checkpoint holds only for the routes under which it was computed.
        if routing::routes_version(&SqliteState(&*tx))? != checkpoint.version {
            return Ok(0);
        }

        let deleted_count = keep::delete_unneeded(&tx, first, last)?;
        tx.commit().doing(doing)?;
        Ok(deleted_count)
    }
}
