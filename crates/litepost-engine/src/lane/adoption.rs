//! Adopts the outbox for a lane that has stopped, where the configuration or an operator has already asked for that.
//!
//! Invariant: a lane that another copy's later adoption has stopped stays stopped.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use litepost_core::{AppliedEvents, DeliveryStop, Seq, StopReason, Unavailable};
use litepost_store::lanes::Lease;
use litepost_store::lineage::OutboxLineage;
use litepost_store::operations::{AuditAttribution, Operator};

use super::{AGAIN_AFTER, LaneTask};
use crate::extra::OnCopy;
use crate::log_scope::in_current_span;

/// The lane stops after this many adoptions in a row. A ledger without signatures reveals the epochs in use only one at a time.
const ADOPTIONS_MAX: u32 = 32;

/// An adoption raises a lane's token by one, and so does the next lease.
const TOKENS_TO_FIRST_LEASE: i64 = 2;

impl LaneTask {
    /// Whether the relay adopts the outbox automatically after a stop for `reason`. `lineage` is `None` if the lane could not be loaded.
    pub(super) fn adopts(&self, reason: StopReason, lease: &Lease, lineage: Option<&OutboxLineage>) -> bool {
        // Anything that a destination has in an epoch before the epoch's first lease came from another copy of the outbox.
        let is_first_lease = lineage.and_then(|lineage| lineage.ends.last()).is_some_and(|end| {
            let token = end.lanes.get(lease.lane as usize).map_or(Some(0), |lane| lane.token);
            token.is_some_and(|token| lease.token <= token + TOKENS_TO_FIRST_LEASE)
        });
        let is_wanted = match reason {
            StopReason::EpochInUse => true,
            StopReason::OutboxBehind => is_first_lease || self.on_copy == OnCopy::Continue,
            _ => false,
        };
        is_wanted && self.adoptions.load(Ordering::Relaxed) < ADOPTIONS_MAX
    }

    /// As `adopts`, for a connection that was fenced. The ledger has shown no later adoption by then, so its token is from a
    /// history that the outbox has lost.
    pub(super) fn adopts_when_fenced(&self, lease: &Lease, lineage: &OutboxLineage) -> bool {
        !self.factory.is_exclusive() && self.adopts(StopReason::OutboxBehind, lease, Some(lineage))
    }

    /// Releases the lane, and starts a new epoch unless another lane does so first.
    pub(super) async fn adopt(&self, lease: Lease, error: &str) {
        self.adoptions.fetch_add(1, Ordering::Relaxed);
        let cause = DeliveryStop::read(error).map_or(error, |stop| stop.cause).to_owned();
        let (outbox, destination, stop) = (Arc::clone(&self.outbox), Arc::clone(&self.destination), self.stop.clone());
        let who = AuditAttribution { actor: "relay".into(), reason: Some(format!("{destination}: {cause}")) };
        // Nobody can adopt the outbox while this lease lasts.
        let open = move || {
            let operator = Operator::open(outbox.store(), who)?.outlast_leases(&destination)?;
            Ok((operator.read(|state| state.identity())?.epoch, operator.until(move || stop.is_cancelled())))
        };
        let opened = blocking(open).await;
        let _ = self.writer.release(lease).await;
        let adopted = match opened {
            Ok((epoch, mut operator)) => {
                blocking(move || operator.adopt_if(|state| Ok(state.identity()?.epoch == epoch))).await
            }
            Err(error) => Err(error),
        };
        match adopted {
            Ok(Some(done)) => {
                tracing::warn!(destination = %self.destination, epoch = done.epoch, cause, "adopted the outbox");
            }
            Ok(None) => {}
            Err(error) => {
                tracing::warn!(destination = %self.destination, error, cause, "cannot adopt the outbox; retrying");
                self.pause(AGAIN_AFTER).await;
            }
        }
    }
}

/// Stops a destination that has applied a position which the log does not have.
pub(super) fn require_within_log(
    applied: Option<AppliedEvents>,
    head: Seq,
) -> Result<Option<AppliedEvents>, Unavailable> {
    let Some(newest) = applied.as_ref().map(AppliedEvents::newest).filter(|newest| *newest > head) else {
        return Ok(applied);
    };
    let cause = format!(
        "the destination has applied event {newest}, but the log ends at {head}: the outbox was restored from an older copy"
    );
    Err(Unavailable::stopped(StopReason::OutboxBehind, &cause, super::RESTORED_REMEDY))
}

async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, litepost_store::StoreError> + Send + 'static,
) -> Result<T, String> {
    tokio::task::spawn_blocking(in_current_span(work))
        .await
        .map_err(|error| error.to_string())?
        .map_err(|error| crate::explain(&error))
}
