//! Adopts the outbox for a lane that has stopped, where the configuration or an operator has already asked for that.
//!
//! Invariant: a lane that another copy's later adoption has stopped stays stopped.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use litepost_core::{AppliedEvents, Seq, StopReason, Unavailable};
use litepost_store::LaneError;
use litepost_store::lanes::Lease;
use litepost_store::lineage::OutboxLineage;
use litepost_store::operations::{AuditAttribution, Operator};

use super::{AGAIN_AFTER, LaneTask};
use crate::OutboxError;
use crate::log_scope::in_current_span;
use crate::settings::OnCopy;

/// The lane stops after this many adoptions in a row. A ledger without signatures reveals the epochs in use only one at a time.
const ADOPTIONS_MAX: u32 = 32;

/// An adoption raises a lane's token by one, and so does the next lease.
const TOKEN_INCREMENTS_UNTIL_FIRST_LEASE: i64 = 2;

impl LaneTask {
    /// Whether the relay adopts the outbox (starts a new epoch) by itself after delivery has stopped for `reason`.
    /// `lineage` is `None` if the lane could not be loaded.
    pub(super) fn should_adopt(&self, reason: StopReason, lease: &Lease, lineage: Option<&OutboxLineage>) -> bool {
        let previous_epoch_end = lineage.and_then(|lineage| lineage.ends.last());
        let is_first_lease_of_epoch = previous_epoch_end.is_some_and(|epoch_end| {
            // A lane that did not exist then counts from 0. Releases up to 0.1.2 recorded no token.
            let token_at_epoch_end = epoch_end.lanes.get(lease.lane as usize).map_or(Some(0), |lane| lane.token);
            token_at_epoch_end.is_some_and(|token| lease.token <= token + TOKEN_INCREMENTS_UNTIL_FIRST_LEASE)
        });

        let reason_allows_adoption = match reason {
            StopReason::EpochInUse => true,
            // Anything that a destination has in an epoch before the epoch's first lease came from another copy of the
            // outbox.
            StopReason::OutboxBehind => is_first_lease_of_epoch || self.on_copy == OnCopy::Continue,
            _ => false,
        };
        reason_allows_adoption && self.adoptions.load(Ordering::Relaxed) < ADOPTIONS_MAX
    }

    /// As [`Self::should_adopt`], for a connection that was fenced. The ledger has shown no later adoption by then, so
    /// its token is from a history that the outbox has lost.
    pub(super) fn should_adopt_when_fenced(&self, lease: &Lease, lineage: &OutboxLineage) -> bool {
        // A destination that admits only one process at a time fences all others, even if the outbox is current.
        !self.factory.capabilities().is_exclusive && self.should_adopt(StopReason::OutboxBehind, lease, Some(lineage))
    }

    /// Releases the lane, and adopts the outbox (starts a new epoch) unless another lane does so first. `error` is
    /// why delivery has stopped.
    pub(super) async fn adopt(&self, lease: Lease, error: &LaneError) {
        self.adoptions.fetch_add(1, Ordering::Relaxed);
        let cause = error.cause.render(self.outbox.hint_scope());

        let outbox = Arc::clone(&self.outbox);
        let destination = Arc::clone(&self.destination);
        let stop = self.stop.clone();
        let attribution = AuditAttribution { actor: "relay".into(), reason: Some(format!("{destination}: {cause}")) };
        let open_operator = move || {
            // Adoption takes all lanes, so the operator must wait long enough for a dead holder's lease to expire.
            let operator = Operator::open(outbox.store(), attribution)?.outlast_leases(&destination)?;
            let epoch = operator.read(|state| state.identity())?.epoch;
            let cancellable_operator = operator.until(move || stop.is_cancelled());
            Ok((epoch, cancellable_operator))
        };

        // Read the epoch before the release: nobody can adopt the outbox while this lease lasts.
        let open_result = run_blocking(open_operator).await;
        let _ = self.writer.release(lease).await;

        let adoption_result = match open_result {
            Ok((epoch, mut operator)) => {
                run_blocking(move || operator.adopt_if(|state| Ok(state.identity()?.epoch == epoch))).await
            }
            Err(error) => Err(error),
        };

        match adoption_result {
            Ok(Some(adoption)) => {
                tracing::warn!(destination = %self.destination, epoch = adoption.epoch, cause, "adopted the outbox");
            }
            Ok(None) => {}
            Err(error) => {
                let error = error.render(self.outbox.hint_scope());
                tracing::warn!(destination = %self.destination, error, cause, "cannot adopt the outbox; retrying");
                self.pause(AGAIN_AFTER).await;
            }
        }
    }
}

/// Returns `applied` unchanged, or an error that stops delivery if the destination has applied an event after the
/// log's `head`.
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
    Err(Unavailable::stopped(StopReason::OutboxBehind, &cause, super::restored_remedy()))
}

async fn run_blocking<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, litepost_store::StoreError> + Send + 'static,
) -> Result<T, OutboxError> {
    tokio::task::spawn_blocking(in_current_span(work)).await?.map_err(OutboxError::from)
}
