//! Follows a change of the configuration before its destinations are registered: renames sinks, and logs older events.
//!
//! Invariants: a rename never asks another relay for its lanes; the new name is not registered while its rename waits, and
//! delays no other destination.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use litepost_store::StoreError;
use litepost_store::lanes::{HolderInfo, LeaseClaim, holder_is_gone};
use litepost_store::operations::{AuditAttribution, Operator};
use litepost_store::routing::{ConfiguredDestination, OlderEvents, SinkRename, older_events};

use super::DispatcherSettings;
use crate::destination::DestinationConfig;
use crate::explain;
use crate::lease::{AcquireOutcome, HeartbeatWatch};
use crate::outbox::OpenOutbox;
use crate::report::DrainOutcome;

/// A destination that cannot be registered yet.
pub(super) struct DeferredRegistration {
    pub(super) destination: DestinationConfig,
    pub(super) reason: DrainOutcome,
    /// Whether a drain should wait, because another relay's lease may still expire.
    pub(super) may_expire: bool,
}

impl DeferredRegistration {
    pub(super) fn log(&self, from: &str) {
        let to = &self.destination.name;
        if let DrainOutcome::Failed { error } = &self.reason {
            tracing::warn!(%from, %to, %error, "cannot rename the destination; retrying");
        } else {
            tracing::info!(%from, %to, "standing by: another relay serves the destination under another name");
        }
    }
}

/// The heartbeats of the old names' lanes.
#[derive(Default)]
pub(super) struct RenameWatches(HashMap<(String, u32), HeartbeatWatch>);

impl RenameWatches {
    /// Makes the rename. `None` if the destination can be registered.
    pub(super) async fn follow(
        &mut self,
        (open, settings): (&OpenOutbox, &DispatcherSettings),
        destination: &DestinationConfig,
        (rename, wanted): (&SinkRename, Arc<[ConfiguredDestination]>),
    ) -> Option<DeferredRegistration> {
        let waiting =
            |reason, may_expire| Some(DeferredRegistration { destination: destination.clone(), reason, may_expire });
        match self.holder((open, settings), destination, &rename.from).await {
            Ok(None) => {}
            Ok(Some((by, may_expire))) => return waiting(DrainOutcome::HeldElsewhere { by }, may_expire),
            Err(error) => return waiting(DrainOutcome::Failed { error }, false),
        }
        let (outbox, asked) = (Arc::clone(&open.outbox), rename.clone());
        let renamed = tokio::task::spawn_blocking(move || {
            let who = AuditAttribution { actor: "relay".into(), reason: Some("configuration change".into()) };
            Operator::open(outbox.store(), who)?.patience(Duration::ZERO).follow_rename(&asked, &wanted)
        });
        let (from, to) = (&rename.from, &rename.to);
        match renamed.await {
            Ok(Ok(true)) => tracing::info!(%from, %to, "renamed the destination: it has the same receiver and filter"),
            // Another relay was faster.
            Ok(Ok(false)) => {}
            Ok(Err(StoreError::LaneHeld { by, .. })) => return waiting(DrainOutcome::HeldElsewhere { by }, false),
            // As a new sink, it still skips what its receiver has settled.
            Ok(Err(error @ StoreError::Refused { .. })) => {
                tracing::warn!(%from, %to, %error, "cannot rename the destination; the new one takes its topics over");
            }
            Ok(Err(error)) => return waiting(DrainOutcome::Failed { error: explain(&error) }, false),
            Err(error) => return waiting(DrainOutcome::Failed { error: error.to_string() }, false),
        }
        self.0.retain(|(name, _), _| name != from);
        None
    }

    /// Ends the expired leases of `from`. Returns a holder that remains, and whether all such leases may still expire.
    async fn holder(
        &mut self,
        (open, settings): (&OpenOutbox, &DispatcherSettings),
        destination: &DestinationConfig,
        from: &str,
    ) -> Result<Option<(String, bool)>, String> {
        let (writer, mut found) = (open.writer.handle(), None);
        // A relay is granted its own lanes at once.
        let claim = LeaseClaim {
            owner: format!("{}/{}", settings.owner, destination.name),
            holder_json: HolderInfo::current().to_json(),
            lease_ms: destination.lease_ms,
        };
        for at in writer.call(|store| store.lane_positions()).await? {
            if at.destination != from || at.holder.as_deref().is_none_or(holder_is_gone) {
                continue;
            }
            let watch = self.0.entry((at.destination, at.lane)).or_default();
            match watch.ask(&writer, from, at.lane, &claim, async { Ok(false) }).await? {
                AcquireOutcome::Granted(lease) => drop(writer.release(lease).await?),
                AcquireOutcome::Held { by, .. }
                    if watch.has_seen_renewal() || watch.is_served(settings.final_drain) =>
                {
                    return Ok(Some((by, false)));
                }
                AcquireOutcome::Held { by, .. } => found = Some((by, true)),
                AcquireOutcome::Wanted | AcquireOutcome::Paused => {}
            }
        }
        Ok(found)
    }
}

/// Logs how many older events each of the sinks `names` will receive. It may read the whole log, so it has its own connection.
pub(super) async fn log_older_events(open: &OpenOutbox, wanted: Arc<[ConfiguredDestination]>, names: Vec<String>) {
    let outbox = Arc::clone(&open.outbox);
    let count =
        move || older_events(&*outbox.store().stored_state()?, &wanted, &|name| names.iter().any(|n| n == name));
    let database = open.outbox.store().id();
    match tokio::task::spawn_blocking(count).await {
        Ok(Ok(found)) => {
            for OlderEvents { destination, events, .. } in found {
                let plural = if events == 1 { "" } else { "s" };
                tracing::warn!(%database, %destination, events, "{destination} will receive {events} older event{plural}");
            }
        }
        Ok(Err(error)) => tracing::warn!(%database, %error, "cannot count the older events of a changed destination"),
        Err(_) => {}
    }
}
