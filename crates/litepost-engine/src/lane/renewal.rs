//! Renews the lease of one lane, and tracks until when it is certainly held.

use futures_util::FutureExt as _;
use futures_util::future::BoxFuture;
use litepost_core::Millis;
use litepost_store::lanes::Lease;

use super::LaneTask;
use crate::writer::WriterHandle;
use crate::{OutboxError, clock};

const RENEWALS_PER_LEASE: i64 = 3;

pub(super) struct LeaseRenewal {
    writer: WriterHandle,
    lease: Lease,
    pending_renewal: Option<BoxFuture<'static, Result<Option<Millis>, OutboxError>>>,
    due_at: Millis,
    /// No other relay can have the lease before this time, by the monotonic clock.
    valid_until: Millis,
    /// Whether it is renewed together with the leases of other outboxes, so that a server can do that in one transaction.
    renews_with_other_outboxes: bool,
}

impl LeaseRenewal {
    pub(super) fn new(task: &LaneTask, lease: Lease, renewed_at: Millis) -> Self {
        let mut renewal = Self {
            writer: task.writer.clone(),
            lease,
            pending_renewal: None,
            due_at: renewed_at,
            valid_until: renewed_at,
            // A database server can renew the leases of many outboxes in one transaction.
            renews_with_other_outboxes: !task.outbox.is_local(),
        };
        renewal.note_renewal(renewed_at);
        renewal
    }

    /// Extends the lease's validity, and schedules the next renewal. The leases on a server fall due together, so that
    /// it can renew them in one transaction.
    fn note_renewal(&mut self, renewed_at: Millis) {
        let interval_ms = self.lease.lease_ms / RENEWALS_PER_LEASE;
        self.due_at = if self.renews_with_other_outboxes {
            clock::next_tick(renewed_at, interval_ms)
        } else {
            renewed_at.plus(interval_ms)
        };
        self.valid_until = renewed_at.plus(self.lease.lease_ms);
    }

    pub(super) fn may_have_expired(&self, now: Millis) -> bool {
        now >= self.valid_until
    }

    pub(super) fn is_requested(&self) -> bool {
        self.pending_renewal.is_some()
    }

    /// Requests a renewal if one is due or the lease may have expired, unless one is pending.
    pub(super) fn request_if_due(&mut self, now: Millis) {
        let is_due = now >= self.due_at.min(self.valid_until);
        if is_due && self.pending_renewal.is_none() {
            self.due_at = now.plus(self.lease.lease_ms / RENEWALS_PER_LEASE);

            let writer = self.writer.clone();
            let lease = self.lease.clone();
            self.pending_renewal = Some(async move { writer.renew(lease).await }.boxed());
        }
    }

    /// When a renewal is next due, or the lease must be checked for expiry.
    pub(super) fn next_timer(&self, now: Millis) -> Millis {
        match self.pending_renewal {
            None => self.due_at.min(self.valid_until),
            Some(_) if now < self.valid_until => self.valid_until,
            // Only the answer matters now, and a timer in the past would make the lane spin.
            Some(_) => now.plus(self.lease.lease_ms),
        }
    }

    /// Waits for the requested renewal, and returns whether the lease is still held. Pending while none is requested.
    pub(super) async fn wait_for_answer(&mut self) -> Result<bool, OutboxError> {
        let answer = super::pending(&mut self.pending_renewal).await;
        self.pending_renewal = None;

        let Some(renewed_at) = answer? else { return Ok(false) };
        self.note_renewal(renewed_at);
        Ok(true)
    }
}
