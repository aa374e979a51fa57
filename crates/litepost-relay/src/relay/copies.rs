//! Carries out `on_copy` for an outbox that is a copy of the one that was delivered from.

use litepost::StoreError;
use litepost_engine::settings::OnCopy;
use litepost_store::operations::{AuditAttribution, Operator};

use super::{OutboxConfig, SourceConfig};

impl SourceConfig {
    /// Makes a copy with `on_copy = "new"` independent, after calling `before_detaching`. Blocks.
    #[doc(hidden)]
    pub fn detach_copy(&self, before_detaching: impl FnOnce()) -> Result<(), StoreError> {
        let outbox = &self.outbox;
        let is_copy = || outbox.location.store().read(|snapshot| Ok(snapshot.is_copy())).unwrap_or(false);
        if outbox.on_copy != OnCopy::New || !is_copy() {
            return Ok(());
        }

        before_detaching();
        outbox.apply_on_copy()
    }
}

impl OutboxConfig {
    /// Applies `on_copy` to a copied outbox: adopts it as the original, or makes it independent. Blocks.
    fn apply_on_copy(&self) -> Result<(), StoreError> {
        let location = &self.location;
        let open_operator = |policy: &str| {
            Operator::open(
                &*location.store(),
                AuditAttribution { actor: "relay".into(), reason: Some(format!("on_copy = {policy:?}")) },
            )
        };

        match self.on_copy {
            OnCopy::Continue => {
                if let Some(adoption) = open_operator("continue")?.adopt_if(|snapshot| Ok(snapshot.is_copy()))? {
                    tracing::warn!(database = %location, epoch = adoption.epoch, "adopted a restored or moved outbox");
                }
            }
            OnCopy::New => {
                if let Some(skipped_events) = open_operator("new")?.detach()? {
                    tracing::warn!(database = %location, skipped = skipped_events, "this copy is now an independent outbox; its pending events are skipped");
                }
            }
            _ => {}
        }
        Ok(())
    }

    /// Runs `claim`. If that finds the outbox to be a copy, and `on_copy` allows it, resolves that and claims again.
    pub(super) fn claim_resolving_copy(
        &self,
        mut claim: impl FnMut() -> Result<(), StoreError>,
    ) -> Result<(), StoreError> {
        match claim() {
            Err(StoreError::CopiedFile { .. }) if self.on_copy != OnCopy::Stop => {
                self.apply_on_copy().and_then(|()| claim())
            }
            result => result,
        }
    }
}
