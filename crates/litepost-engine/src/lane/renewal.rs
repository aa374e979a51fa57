//! Renews the lease of one lane, and tells until when it is certain.

use futures_util::FutureExt as _;
use futures_util::future::BoxFuture;
use litepost_core::Millis;
use litepost_store::lanes::Lease;

use crate::writer::{WriteError, WriterHandle};

pub(super) struct Renewal {
    writer: WriterHandle,
    lease: Lease,
    request: Option<BoxFuture<'static, Result<Option<Millis>, WriteError>>>,
    due_at: Millis,
    /// No other relay can have the lease before this time, by the monotonic clock.
    certain_until: Millis,
}

impl Renewal {
    pub(super) fn new(writer: WriterHandle, lease: Lease, renewed_at: Millis) -> Self {
        let mut renewal = Self { writer, lease, request: None, due_at: renewed_at, certain_until: renewed_at };
        renewal.renewed(renewed_at);
        renewal
    }

    fn renewed(&mut self, at: Millis) {
        (self.due_at, self.certain_until) = (at.plus(self.lease.lease_ms / 3), at.plus(self.lease.lease_ms));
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

    /// When to look at the clock again.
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
