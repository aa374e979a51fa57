//! Follows a change of the configuration before its destinations are registered: renames sinks, and logs older events.
//!
//! Invariants: a rename never asks another relay for its lanes; the new name is not registered while its rename waits, and
//! delays no other destination.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use litepost_core::HintScope;
use litepost_store::StoreError;
use litepost_store::lanes::{HolderInfo, LeaseClaim, holder_is_gone};
use litepost_store::operations::{AuditAttribution, Operator};
use litepost_store::routing::{ConfiguredDestination, OlderEvents, SinkRename, older_events};

use super::DispatcherSettings;
use crate::OutboxError;
use crate::destination::DestinationConfig;
use crate::lease::{AcquireOutcome, HeartbeatWatch};
use crate::outbox::OpenOutbox;
use crate::report::DrainOutcome;

/// A destination that cannot be registered yet.
pub(super) struct DeferredRegistration {
    pub(super) destination: DestinationConfig,
    pub(super) reason: DrainOutcome,
    /// Whether a drain should wait, because another relay's lease may still expire.
    pub(super) lease_may_expire: bool,
}

impl DeferredRegistration {
    pub(super) fn log_delayed_rename(&self, from: &str, scope: &HintScope) {
        let to = &self.destination.name;
        if let DrainOutcome::Failed { error } = &self.reason {
            tracing::warn!(%from, %to, error = error.render(scope), "cannot rename the destination; retrying");
        } else {
            tracing::info!(%from, %to, "standing by: another relay serves the destination under another name");
        }
    }
}

/// The heartbeats of the old names' lanes.
#[derive(Default)]
pub(super) struct RenameWatches(HashMap<(String, u32), HeartbeatWatch>);

impl RenameWatches {
    /// Renames the destination in the outbox, unless another relay holds a lane under the old name. Returns why the
    /// registration must wait, or `None` if it can go ahead.
    pub(super) async fn rename_or_defer(
        &mut self,
        (open_outbox, settings): (&OpenOutbox, &DispatcherSettings),
        destination: &DestinationConfig,
        (rename, filters): (&SinkRename, Arc<[ConfiguredDestination]>),
    ) -> Option<DeferredRegistration> {
        let defer = |reason, lease_may_expire| {
            Some(DeferredRegistration { destination: destination.clone(), reason, lease_may_expire })
        };
        let defer_failed =
            |error: OutboxError| defer(DrainOutcome::Failed { error: error.into() }, /* lease_may_expire */ false);

        match self.find_remaining_holder((open_outbox, settings), destination, &rename.from).await {
            Ok(None) => {}
            Ok(Some((holder, lease_may_expire))) => {
                return defer(DrainOutcome::HeldElsewhere { by: holder }, lease_may_expire);
            }
            Err(error) => return defer_failed(error),
        }

        let outbox = Arc::clone(&open_outbox.outbox);
        let owned_rename = rename.clone();
        let rename_task = tokio::task::spawn_blocking(move || {
            let attribution = AuditAttribution { actor: "relay".into(), reason: Some("configuration change".into()) };
            let max_wait_for_lanes = Duration::ZERO;
            Operator::open(outbox.store(), attribution)?
                .patience(max_wait_for_lanes)
                .follow_rename(&owned_rename, &filters)
        });

        let SinkRename { from, to, .. } = rename;
        match rename_task.await {
            Ok(Ok(true)) => tracing::info!(%from, %to, "renamed the destination: it has the same receiver and filter"),
            // Another relay was faster.
            Ok(Ok(false)) => {}
            Ok(Err(StoreError::LaneHeld { by: holder, .. })) => {
                let lease_may_expire = false;
                return defer(DrainOutcome::HeldElsewhere { by: holder }, lease_may_expire);
            }
            // It is registered as a new destination instead, and still skips the events settled under the old name.
            Ok(Err(error @ StoreError::Refused { .. })) => {
                tracing::warn!(%from, %to, %error, "cannot rename the destination; the new one takes its topics over");
            }
            Ok(Err(error)) => return defer_failed(error.into()),
            Err(error) => return defer_failed(error.into()),
        }

        self.0.retain(|(watched_name, _lane), _watch| watched_name != from);
        None
    }

    /// Ends the expired leases of the destination `old_name`, by acquiring and releasing them. Returns a holder that
    /// remains, and whether all remaining leases may still expire.
    async fn find_remaining_holder(
        &mut self,
        (open_outbox, settings): (&OpenOutbox, &DispatcherSettings),
        destination: &DestinationConfig,
        old_name: &str,
    ) -> Result<Option<(String, bool)>, OutboxError> {
        let writer = open_outbox.writer.handle();
        // Claim as a different owner, because a relay is granted its own lanes at once.
        let claim = LeaseClaim {
            owner: format!("{}/{}", settings.owner, destination.name),
            holder_json: HolderInfo::current().to_json(),
            lease_ms: destination.lease_ms,
        };

        let mut remaining_holder = None;
        for position in writer.call(|store| store.lane_positions()).await? {
            if position.destination != old_name || position.holder.as_deref().is_none_or(holder_is_gone) {
                continue;
            }

            let watch = self.0.entry((position.destination, position.lane)).or_default();
            let may_request_handover = async { Ok(false) };
            match watch.ask(&writer, old_name, position.lane, &claim, may_request_handover).await? {
                AcquireOutcome::Granted(lease) => drop(writer.release(lease).await?),
                AcquireOutcome::Held { by: holder, .. } => {
                    // The drain that ends `run -- COMMAND` also counts a lane as served if its holder runs on this
                    // machine, or its lease outlasts the drain.
                    let lease_may_expire = !watch.has_seen_renewal() && !watch.is_served(settings.final_drain);
                    remaining_holder = Some((holder, lease_may_expire));
                    if !lease_may_expire {
                        return Ok(remaining_holder);
                    }
                }
                // The lane is reserved for somebody else, or paused. Neither answer names a holder.
                AcquireOutcome::Wanted | AcquireOutcome::Paused => {}
            }
        }
        Ok(remaining_holder)
    }
}

/// Logs how many older events, which some lane has already passed, each of the new or changed sinks `names` will
/// receive. It may read the whole log, so it has its own connection.
pub(super) async fn log_older_events(
    open_outbox: &OpenOutbox,
    filters: Arc<[ConfiguredDestination]>,
    names: Vec<String>,
) {
    let outbox = Arc::clone(&open_outbox.outbox);
    let count_events = move || {
        let is_selected = |name: &str| names.iter().any(|selected_name| selected_name == name);
        older_events(&*outbox.store().stored_state()?, &filters, &is_selected)
    };

    let database = open_outbox.outbox.store().id();
    match tokio::task::spawn_blocking(count_events).await {
        Ok(Ok(counts)) => {
            for OlderEvents { destination, events, .. } in counts {
                let plural = if events == 1 { "" } else { "s" };
                tracing::warn!(%database, %destination, events, "{destination} will receive {events} older event{plural}");
            }
        }
        Ok(Err(error)) => tracing::warn!(%database, %error, "cannot count the older events of a changed destination"),
        Err(_join_error) => {}
    }
}
