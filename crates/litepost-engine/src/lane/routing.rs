//! Records a lane's filter in the outbox file when the lane is taken.
//!
//! Invariant: a filter is replaced only once the file knows what the destination applied under it. Later its position would
//! not tell those events from the ones that the new filter passes over. This does not depend on how the last relay ended,
//! which the file does not remember.

use std::panic::AssertUnwindSafe;
use std::sync::Arc;

use futures_util::FutureExt as _;
use litepost_core::{Applied, PipelineConfig};
use litepost_store::lanes::Lease;
use litepost_store::lanes::Routing;

use super::LaneTask;
use super::lease_session::End;
use crate::report::Drained;
use crate::{clock, slot};

/// The filter of a destination.
pub(crate) fn routing_of(destination: &str, config: &PipelineConfig) -> Routing {
    Routing {
        destination: destination.to_owned(),
        topics: config.topics.clone(),
        headers: config.headers.clone(),
        statements_only: config.statements_only,
    }
}

impl LaneTask {
    /// Records the lane's filter, which queues the unrouted events that it takes.
    pub(crate) async fn set_routing(&self, lease: &Lease) -> Result<(), End> {
        let routing = routing_of(&self.destination, &self.config);
        let (held, new, all) = (lease.clone(), routing.clone(), self.configured.clone());
        if self.writer.call(move |store| store.changes_filter(&held, &new, &all)).await.map_err(End::Failed)?
            && let Some(applied) = self.applied(lease).await?
        {
            let (held, new) = (lease.clone(), routing.clone());
            self.writer.call(move |store| store.record_applied(&held, &new, &applied)).await.map_err(End::Failed)?;
        }
        let (held, all, start) = (lease.clone(), self.configured.clone(), self.start);
        let queued = self.writer.call(move |store| store.set_routing(&held, &routing, &all, start, clock::wall()));
        let events = queued.await.map_err(End::Failed)?;
        if events > 0 {
            tracing::info!(destination = %self.destination, lane = self.lane.index, events, "delivering previously unrouted events");
        }
        Ok(())
    }

    /// Asks the destination what it remembers. Connecting also fences the lane's earlier holders.
    async fn applied(&self, lease: &Lease) -> Result<Option<Applied>, End> {
        let (_, identity, standing) = self.load(lease).await.map_err(End::Failed)?;
        let context = self.context(lease, &identity, &standing, 0);
        self.beat.within(i64::try_from(self.deadline.as_millis() * 2).unwrap_or(i64::MAX));
        let slot::Opened { connection, applied, .. } = tokio::select! {
            () = self.stop.cancelled() => return Err(End::Stopped(Drained::Stopped)),
            opened = slot::open(Arc::clone(&self.factory), context, self.deadline) => opened,
        };
        if let Some(mut sink) = connection {
            let _ = tokio::time::timeout(self.deadline, AssertUnwindSafe(sink.close()).catch_unwind()).await;
        }
        applied.map_err(|why| {
            End::Elsewhere(format!("{}; the changed filter applies once the destination can be used", why.message))
        })
    }
}
