//! Renews the lease of one lane, and tracks until when it is certainly held.

use futures_util::FutureExt as _;
use futures_util::future::BoxFuture;
use litepost_core::Millis;
use litepost_store::lanes::Lease;

use super::LaneTask;
use crate::clock;
use crate::writer::{WriteError, WriterHandle};

pub(super) struct LeaseRenewal {
    writer: WriterHandle,
    lease: Lease,
    request: Option<BoxFuture<'static, Result<Option<Millis>, WriteError>>>,
    due_at: Millis,
    /// No other relay can have the lease before this time, by the monotonic clock.
    certain_until: Millis,
    /// Whether it is renewed together with the leases of other outboxes, so that a server can do that in one transaction.
    is_aligned: bool,
}

impl LeaseRenewal {
    pub(super) fn new(task: &LaneTask, lease: Lease, renewed_at: Millis) -> Self {
        let (writer, is_aligned) = (task.writer.clone(), !task.outbox.is_local());
        let mut renewal =
            Self { writer, lease, request: None, due_at: renewed_at, certain_until: renewed_at, is_aligned };
        renewal.renewed(renewed_at);
        renewal
    }

    fn renewed(&mut self, at: Millis) {
        let every_ms = self.lease.lease_ms / 3;
        self.due_at = if self.is_aligned { clock::next_tick(at, every_ms) } else { at.plus(every_ms) };
        self.certain_until = at.plus(self.lease.lease_ms);
    }

    pub(super) fn is_in_doubt(&self, now: Millis) -> bool {
        now >= self.certain_until
    }

    pub(super) fn is_requested(&self) -> bool {
        self.request.is_some()
    }

    pub(super) fn request_if_due(&mut self, now: Millis) {
        if now >= self.due_at.min(self.certain_until) && self.request.is_none() {
            self.due_at = now.plus(self.lease.lease_ms / 3);
            let (writer, lease) = (self.writer.clone(), self.lease.clone());
            self.request = Some(async move { writer.renew(lease).await }.boxed());
        }
    }

    /// When a renewal is next due, or the lease must be checked for expiry.
    pub(super) fn next_timer(&self, now: Millis) -> Millis {
        match self.request {
            None => self.due_at.min(self.certain_until),
            Some(_) if now < self.certain_until => self.certain_until,
            Some(_) => now.plus(self.lease.lease_ms),
        }
    }

    /// Whether the lease is still held. Pending while no renewal is requested.
    pub(super) async fn answer(&mut self) -> Result<bool, WriteError> {
        let answer = super::pending(&mut self.request).await;
        self.request = None;
        Ok(answer?.inspect(|at| self.renewed(*at)).is_some())
    }
}
