//! Puts a lane's configured filter into effect when the lane is taken.
//!
//! The procedure is in `litepost_store::routing`. This supplies what a store cannot: the destination's ledger, and the waiting.

use std::collections::HashMap;
use std::panic::AssertUnwindSafe;
use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt as _;
use litepost_core::pipeline::OnDead;
use litepost_core::{AppliedEvents, LaneAssignment};
use litepost_store::lanes::{DestinationFilter, Lease, LeaseClaim};
use litepost_store::routing::{ConfiguredDestination, DestinationProfile, FilterChangeOutcome};

use super::{LaneTask, SessionEnd};
use crate::destination::DestinationConfig;
use crate::extra::SuccessionPolicy;
use crate::lease::{AcquireOutcome, HeartbeatWatch};
use crate::report::DrainOutcome;
use crate::writer::WriteError;
use crate::{clock, slot};

/// How often a change asks whether the other lanes have stopped.
const ASK_EVERY: Duration = Duration::from_millis(25);

/// The filters of these destinations.
#[must_use]
pub fn filters_of(destinations: &[DestinationConfig], is_table_file: bool) -> Arc<[ConfiguredDestination]> {
    let of = |DestinationConfig { name, factory, pipeline, start, .. }: &DestinationConfig| {
        let (topics, headers, statements_only) =
            (pipeline.topics.clone(), pipeline.headers.clone(), pipeline.statements_only);
        let extra = factory.extra_settings();
        ConfiguredDestination {
            routing: DestinationFilter { destination: name.to_string(), topics, headers, statements_only },
            start: *start,
            continues: extra.succession == Some(SuccessionPolicy::Continue),
            is_table_file,
            profile: DestinationProfile { receiver: extra.receiver, holds: pipeline.on_dead == OnDead::Hold },
        }
    };
    destinations.iter().map(of).collect()
}

impl LaneTask {
    /// Returns once the lane may deliver under its configured filter.
    pub(crate) async fn set_routing(&self, lease: &Lease) -> Result<(), SessionEnd> {
        let (began, mut ledger_is_read, mut watches) = (clock::instant(), false, HashMap::new());
        loop {
            let (held, all) = (lease.clone(), Arc::clone(&self.configured.borrow()));
            // A reload cancels a lane before it publishes another filter for it.
            if self.stop.is_cancelled() {
                return Err(SessionEnd::Stopped(DrainOutcome::Stopped));
            }
            let routed = self.writer.call(move |store| store.set_routing(&held, &all, ledger_is_read, clock::wall()));
            match routed.await.map_err(SessionEnd::Failed)? {
                FilterChangeOutcome::Applied(0) => return Ok(()),
                FilterChangeOutcome::Applied(events) => {
                    tracing::info!(destination = %self.destination, lane = self.lane.index, events, "queued older events for the changed filters");
                    return Ok(());
                }
                FilterChangeOutcome::NeedsLedger => {
                    if let (held, Some(applied)) = (lease.clone(), self.applied(lease).await?) {
                        self.writer
                            .call(move |store| store.record_applied(&held, &applied))
                            .await
                            .map_err(SessionEnd::Failed)?;
                    }
                    ledger_is_read = true;
                }
                FilterChangeOutcome::Waiting { reason, patience, removed } => {
                    self.beat.within(lease.lease_ms);
                    let may_expire =
                        self.end_expired_leases(removed, &mut watches).await.map_err(SessionEnd::Failed)?;
                    if !may_expire && clock::instant() >= began + patience {
                        return Err(SessionEnd::Elsewhere(reason));
                    }
                    tokio::select! {
                        () = self.handover_requested() => return Err(SessionEnd::Wanted),
                        _ = self.pause(ASK_EVERY) => {}
                    }
                }
                FilterChangeOutcome::LeaseLost => return Err(SessionEnd::LeaseLost),
            }
        }
    }

    /// Whether a relay with another configuration has renamed the destination, so that it must be registered again.
    pub(crate) async fn has_lost_name(&self) -> bool {
        let all = Arc::clone(&self.configured.borrow());
        let found = self.writer.call(move |store| store.compare(&all)).await.unwrap_or_default();
        found.renames.iter().any(|rename| *rename.to == *self.destination && rename.is_contested)
    }

    /// Whether the stored lane assignment differs from this relay's. A forgotten destination has none.
    pub(crate) async fn is_reassigned(&self) -> bool {
        let own = LaneAssignment {
            lanes: self.lane.count,
            ordering: self.config.ordering,
            priority: self.config.priority.clone(),
        };
        let lanes = self.writer.call(|store| store.lane_positions()).await.unwrap_or_default();
        lanes.iter().any(|at| *at.destination == *self.destination && at.split != own)
    }

    /// Takes and releases the lanes of a removed destination whose holder has stopped renewing them. False once a holder has
    /// shown that it is alive.
    async fn end_expired_leases(
        &self,
        removed: Option<String>,
        watches: &mut HashMap<(String, u32), HeartbeatWatch>,
    ) -> Result<bool, WriteError> {
        let Some(destination) = removed else { return Ok(false) };
        // A relay is granted its own lanes at once, and this one may still be stopping them.
        let claim = LeaseClaim {
            owner: format!("{}/{}/{}", self.claim.owner, self.destination, self.lane.index),
            ..self.claim.clone()
        };
        let positions = self.writer.call(|store| store.lane_positions()).await?;
        let mut may_expire = true;
        for at in positions.iter().filter(|at| at.destination == destination && at.holder.is_some()) {
            let watch = watches.entry((destination.clone(), at.lane)).or_default();
            match watch.ask(&self.writer, &destination, at.lane, &claim, async { Ok(false) }).await? {
                AcquireOutcome::Granted(lease) => {
                    tracing::warn!(%destination, lane = at.lane, "ended the expired lease of a removed destination");
                    let held = lease.clone();
                    self.writer.call(move |store| store.set_routing(&held, &[], false, clock::wall())).await?;
                    self.writer.release(lease).await?;
                }
                AcquireOutcome::Held { .. } => may_expire &= !watch.has_seen_renewal(),
                AcquireOutcome::Wanted | AcquireOutcome::Paused => may_expire = false,
            }
        }
        Ok(may_expire)
    }

    /// Asks the destination what it has applied. Connecting also fences the lane's earlier holders.
    async fn applied(&self, lease: &Lease) -> Result<Option<AppliedEvents>, SessionEnd> {
        let (_, identity, standing) = self.load(lease).await.map_err(SessionEnd::Failed)?;
        let context = self.context(lease, &identity, &standing, 0);
        self.beat.within(i64::try_from(self.deadline.as_millis() * 2).unwrap_or(i64::MAX));
        let slot::OpenedSink { connection, applied, .. } = tokio::select! {
            () = self.stop.cancelled() => return Err(SessionEnd::Stopped(DrainOutcome::Stopped)),
            opened = slot::open(Arc::clone(&self.factory), context, self.deadline) => opened,
        };
        if let Some(mut sink) = connection {
            let _ = tokio::time::timeout(self.deadline, AssertUnwindSafe(sink.close()).catch_unwind()).await;
        }
        applied.map_err(|why| {
            SessionEnd::Elsewhere(format!(
                "{}; the changed filter applies once the destination can be used",
                why.message
            ))
        })
    }
}
