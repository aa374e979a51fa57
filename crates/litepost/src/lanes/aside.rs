//! The store's operations on events that are set aside or unrouted; see [`crate::aside`].
//!
//! Called by the relay's store thread and by `litepost prune`. Invariant: no step takes the write lock unless a read has
//! shown that there is something to write.

use litepost_core::{AppliedEvents, Millis};
use litepost_store::LaneWrite;
use litepost_store::routing::{self, ConfiguredDestination, FilterChangeOutcome, UnroutedCheckpoint};

use super::{AsideCleanupReport, LaneStore, Lease, StartPosition};
use crate::aside::{self, SqliteState, keep};
use crate::error::{ErrorContext as _, StoreError};
use crate::locate::DestinationFilter;

/// Events that are set aside and inspected in one step.
const INSPECT_MAX: u32 = 500;

impl LaneStore {
    /// Records what a lane that was just acquired takes; call it before [`LaneStore::load`]. If the filter has changed,
    /// recounts the lane's blocked keys and queues the older events that it gains. Returns how many were queued. That includes
    /// the pending events of destinations that `configured` does not name, and of topics that have moved.
    ///
    /// If a topic moves to or from a lane that is held, or whose ledger has yet to be read, this fails until it has been called
    /// for that lane too. A lane without a recorded filter counts as taking every event.
    pub fn set_routing(
        &mut self,
        lease: &Lease,
        routing: &DestinationFilter,
        configured: &[DestinationFilter],
        start: StartPosition,
        now_wall: Millis,
    ) -> Result<usize, StoreError> {
        let wanted = ConfiguredDestination::list(routing, start, configured);
        match routing::set_routing(&self.connection, lease, &wanted, true, now_wall)? {
            FilterChangeOutcome::Applied(queued) => Ok(queued),
            FilterChangeOutcome::Waiting { reason, .. } => {
                Err(StoreError::Refused { message: reason, way_out: "try again later" })
            }
            FilterChangeOutcome::NeedsLedger | FilterChangeOutcome::LeaseLost => Ok(0),
        }
    }

    /// Whether a lane gets another filter or unrouted events while its destination may have applied more than the file
    /// records. If so, pass its ledger's state to [`LaneStore::record_applied`] before calling [`LaneStore::set_routing`].
    pub fn changes_filter(
        &mut self,
        lease: &Lease,
        routing: &DestinationFilter,
        configured: &[DestinationFilter],
    ) -> Result<bool, StoreError> {
        routing::needs_ledger(
            &self.connection,
            lease,
            &ConfiguredDestination::list(routing, StartPosition::Earliest, configured),
        )
    }

    /// The destinations for which [`LaneStore::set_routing`] has a change to finish, even if their filter stays the same.
    pub fn ready_to_queue(&mut self, _now_wall: Millis) -> Result<Vec<String>, StoreError> {
        routing::unfinished(&self.connection)
    }

    /// Settles the events that the destination has applied under its stored filter, and that the lane's cursor lacks.
    pub fn record_applied(
        &mut self,
        lease: &Lease,
        _routing: &DestinationFilter,
        applied: &AppliedEvents,
    ) -> Result<(), StoreError> {
        LaneWrite::record_applied(self, lease, applied)
    }

    /// See [`crate::operate::state_name`].
    pub fn state_name(&self, destination: &str) -> Result<String, StoreError> {
        crate::operate::state_name(&self.connection, destination)
    }

    /// Sets how long unrouted events are kept, in milliseconds: 0 drops them, `None` keeps them for ever. Stored in the file.
    pub fn set_retain_unrouted(&mut self, keep_ms: Option<i64>) -> Result<(), StoreError> {
        routing::set_retention(&self.connection, keep_ms)
    }

    /// Whether a destination other than a replica is registered.
    #[doc(hidden)]
    pub fn has_event_destination(&self) -> Result<bool, StoreError> {
        routing::has_event_destination(&self.connection)
    }

    /// Records new unrouted events, ends the retention of old ones, and deletes events that are set aside and no longer
    /// needed. Each of the three takes at most `steps` short transactions, and resumes where the last call stopped.
    pub fn tend_aside(&mut self, steps: u32, now_wall: Millis) -> Result<AsideCleanupReport, StoreError> {
        let (mut tended, checked) = routing::tend(&self.connection, steps, now_wall)?;
        if !aside::is_available(&self.connection)? {
            return Ok(tended);
        }
        for _ in 0..steps {
            tended.deleted += self.delete_unneeded(checked)?;
            if self.inspected_upto == 0 {
                break;
            }
        }
        tended.more |= tended.deleted > 0;
        Ok(tended)
    }

    fn delete_unneeded(&mut self, checked: UnroutedCheckpoint) -> Result<u32, StoreError> {
        let doing = "deleting set-aside events";
        let events = keep::inspect(&self.connection, self.inspected_upto + 1, checked.upto.0, INSPECT_MAX)?;
        self.inspected_upto = events.get(INSPECT_MAX as usize - 1).map_or(0, |&(seq, _)| seq);
        let mut unneeded = events.iter().filter(|(_, needed)| !needed).map(|&(seq, _)| seq);
        let Some(first) = unneeded.next() else { return Ok(0) };
        let last = unneeded.next_back().unwrap_or(first);
        let tx = crate::write_lock::begin(self.without_triggers()?).doing(doing)?;
        if routing::routes_version(&SqliteState(&*tx))? != checked.version {
            return Ok(0);
        }
        let deleted = keep::delete_unneeded(&tx, first, last)?;
        tx.commit().doing(doing)?;
        Ok(deleted)
    }
}
