//! Puts a lane's configured filter into effect when the lane is taken.
//!
//! The procedure is in `litepost_store::routing`. This supplies what a store cannot: the destination's ledger, and the waiting.

use std::collections::HashMap;
use std::panic::AssertUnwindSafe;
use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt as _;
use litepost_core::pipeline::OnDead;
use litepost_core::{AppliedEvents, LaneAssignment, Unavailable};
use litepost_store::LaneError;
use litepost_store::lanes::{DestinationFilter, Lease, LeaseClaim};
use litepost_store::routing::{ConfiguredDestination, DestinationProfile, FilterChangeOutcome};

use super::{LaneTask, SessionEnd};
use crate::destination::DestinationConfig;
use crate::lease::{AcquireOutcome, HeartbeatWatch};
use crate::report::DrainOutcome;
use crate::{OutboxError, clock, slot};

/// How often a change asks whether the other lanes have stopped.
const POLL_INTERVAL: Duration = Duration::from_millis(25);

/// Converts the destinations to the form that the store's routing takes. `is_table_file` is true for a file of a
/// `db_dir`.
///
/// Beside the filter, routing needs to know whether one destination succeeds another: `receiver` is a hash that
/// identifies where it delivers, and `continues` stands for `start = "continue"`.
#[must_use]
pub fn filters_of(destinations: &[DestinationConfig], is_table_file: bool) -> Arc<[ConfiguredDestination]> {
    let describe_destination = |DestinationConfig { name, settings, pipeline, start, .. }: &DestinationConfig| {
        let filter = DestinationFilter {
            destination: name.to_string(),
            topics: pipeline.topics.clone(),
            headers: pipeline.headers.clone(),
            statements_only: pipeline.statements_only,
        };
        ConfiguredDestination {
            routing: filter,
            start: *start,
            continues: settings.continues,
            is_table_file,
            profile: DestinationProfile {
                receiver: settings.receiver.clone(),
                holds: pipeline.on_dead == OnDead::Hold,
                holds_keyed: pipeline.on_dead == OnDead::HoldKeyed,
            },
        }
    };

    destinations.iter().map(describe_destination).collect()
}

impl LaneTask {
    /// Puts the lane's configured filter into effect, and returns once the lane may deliver. An error ends the session.
    pub(crate) async fn apply_configured_filter(&self, lease: &Lease) -> Result<(), SessionEnd> {
        let began_at = clock::instant();
        let mut ledger_is_read = false;
        let mut heartbeat_watches = HashMap::new();

        loop {
            let owned_lease = lease.clone();
            let configured_destinations = Arc::clone(&self.configured.borrow());
            // A reload cancels a lane before it publishes another filter for it.
            if self.stop.is_cancelled() {
                return Err(SessionEnd::Stopped(DrainOutcome::Stopped));
            }

            let filter_change = self.writer.call(move |store| {
                store.set_routing(&owned_lease, &configured_destinations, ledger_is_read, clock::wall())
            });
            match filter_change.await? {
                FilterChangeOutcome::Applied(0) => return Ok(()),
                FilterChangeOutcome::Applied(events) => {
                    tracing::info!(destination = %self.destination, lane = self.lane.index, events, "queued older events for the changed filters");
                    return Ok(());
                }
                // The change needs an exact cursor, and a SQL destination may have applied events past the saved one.
                FilterChangeOutcome::NeedsLedger => {
                    if let Some(applied) = self.fetch_applied_events(lease).await? {
                        let owned_lease = lease.clone();
                        self.writer.call(move |store| store.record_applied(&owned_lease, &applied)).await?;
                    }
                    ledger_is_read = true;
                }
                // The change is not safe yet, for example because the lanes of a removed destination are still leased.
                FilterChangeOutcome::Waiting { reason, patience: max_wait, removed: removed_destination } => {
                    // Tell the watchdog that the lane is not stuck.
                    self.beat.within(lease.lease_ms);

                    let leases_may_expire =
                        self.end_expired_leases(removed_destination, &mut heartbeat_watches).await?;
                    if !leases_may_expire && clock::instant() >= began_at + max_wait {
                        // Leave the lane to other relays.
                        return Err(SessionEnd::Elsewhere(LaneError::new(reason)));
                    }

                    tokio::select! {
                        () = self.handover_requested() => return Err(SessionEnd::Wanted),
                        _ = self.pause(POLL_INTERVAL) => {}
                    }
                }
                FilterChangeOutcome::LeaseLost => return Err(SessionEnd::LeaseLost),
            }
        }
    }

    /// Whether a relay with another configuration has renamed the destination, so that it must be registered again.
    pub(crate) async fn is_renamed_by_other_relay(&self) -> bool {
        let configured_destinations = Arc::clone(&self.configured.borrow());
        let differences =
            self.writer.call(move |store| store.compare(&configured_destinations)).await.unwrap_or_default();

        // A rename is contested if another relay has taken the delivery state away from the configured name.
        differences.renames.iter().any(|rename| *rename.to == *self.destination && rename.is_contested)
    }

    /// Whether the stored lane assignment differs from this relay's. False if it cannot be read, or if an operator has
    /// removed the destination from the outbox.
    pub(crate) async fn is_reassigned(&self) -> bool {
        let effective_assignment = LaneAssignment {
            lanes: self.lane.count,
            ordering: self.config.ordering,
            priority: self.config.priority.clone(),
        };
        let lanes = self.writer.call(|store| store.lane_positions()).await.unwrap_or_default();

        let mut stored_assignments =
            lanes.iter().filter(|position| *position.destination == *self.destination).map(|position| &position.split);
        stored_assignments.any(|stored_assignment| *stored_assignment != effective_assignment)
    }

    /// Takes and releases the lanes of a removed destination whose holder has stopped renewing them. Returns whether
    /// the other leases may still expire: false once a holder proves to be alive, or if a lane is reserved or paused.
    async fn end_expired_leases(
        &self,
        removed_destination: Option<String>,
        heartbeat_watches: &mut HashMap<(String, u32), HeartbeatWatch>,
    ) -> Result<bool, OutboxError> {
        let Some(destination) = removed_destination else { return Ok(false) };

        // Claim as another owner: a relay is granted its own lanes at once, and this one may still be stopping them.
        let claim = LeaseClaim {
            owner: format!("{}/{}/{}", self.claim.owner, self.destination, self.lane.index),
            ..self.claim.clone()
        };
        let positions = self.writer.call(|store| store.lane_positions()).await?;

        let mut leases_may_expire = true;
        for position in
            positions.iter().filter(|position| position.destination == destination && position.holder.is_some())
        {
            // The watch asks for the lease, which is granted once it has seen no heartbeat for the lease time.
            let watch = heartbeat_watches.entry((destination.clone(), position.lane)).or_default();
            let may_request_handover = async { Ok(false) };
            match watch.ask(&self.writer, &destination, position.lane, &claim, may_request_handover).await? {
                AcquireOutcome::Granted(lease) => {
                    tracing::warn!(%destination, lane = position.lane, "ended the expired lease of a removed destination");

                    // This keeps the filter, and notes that a SQL sink may have applied statements past its cursor.
                    let owned_lease = lease.clone();
                    let no_new_filters = &[];
                    let ledger_is_read = false;
                    self.writer
                        .call(move |store| {
                            store.set_routing(&owned_lease, no_new_filters, ledger_is_read, clock::wall())
                        })
                        .await?;
                    self.writer.release(lease).await?;
                }
                AcquireOutcome::Held { .. } => leases_may_expire &= !watch.has_seen_renewal(),
                AcquireOutcome::Wanted | AcquireOutcome::Paused => leases_may_expire = false,
            }
        }
        Ok(leases_may_expire)
    }

    /// Asks the destination what it has applied. Connecting also fences the lane's earlier holders.
    async fn fetch_applied_events(&self, lease: &Lease) -> Result<Option<AppliedEvents>, SessionEnd> {
        let (_, identity, initial_state) = self.load_initial_state(lease).await.map_err(SessionEnd::Failed)?;
        let slot_index = 0;
        let context = self.context(lease, &identity, &initial_state, slot_index);

        // The watchdog must allow one timeout for connecting and one for closing.
        self.beat.within(i64::try_from(self.deadline.as_millis() * 2).unwrap_or(i64::MAX));
        let slot::OpenedSink { connection, applied, .. } = tokio::select! {
            () = self.stop.cancelled() => return Err(SessionEnd::Stopped(DrainOutcome::Stopped)),
            opened = slot::open(Arc::clone(&self.factory), context, self.deadline) => opened,
        };
        if let Some(mut sink) = connection {
            let _ = tokio::time::timeout(self.deadline, AssertUnwindSafe(sink.close()).catch_unwind()).await;
        }

        // On failure, the lane is left to other relays.
        applied.map_err(|outage| {
            let hint = outage.hint.then("; the changed filter applies once the destination can be used");
            SessionEnd::Elsewhere(Unavailable { hint, ..outage }.into())
        })
    }
}
