//! Carries out `on_copy` for an outbox that is a copy of the one that was delivered from.

use litepost::StoreError;
use litepost_engine::extra::OnCopy;
use litepost_store::operations::{AuditAttribution, Operator};

use super::{OutboxConfig, SourceConfig};

impl SourceConfig {
    /// Makes a copy with `on_copy = "new"` independent, after calling `before`. Blocks.
    #[doc(hidden)]
    pub fn detach_copy(&self, before: impl FnOnce()) -> Result<(), StoreError> {
        let outbox = self.clone().unpack().outbox;
        let is_copy = || outbox.location().store().read(|snapshot| Ok(snapshot.is_copy())).unwrap_or(false);
        if outbox.on_copy != OnCopy::New || !is_copy() {
            return Ok(());
        }
        before();
        outbox.settle_copy()
    }
}

impl OutboxConfig {
    /// Adopts a copy, or makes it independent. Blocks.
    fn settle_copy(&self) -> Result<(), StoreError> {
        let location = self.location();
        let operator = |word: &str| {
            Operator::open(
                &*location.store(),
                AuditAttribution { actor: "relay".into(), reason: Some(format!("on_copy = {word:?}")) },
            )
        };
        match self.on_copy {
            OnCopy::Continue => {
                if let Some(done) = operator("continue")?.adopt_if(|state| Ok(state.is_copy()))? {
                    tracing::warn!(database = %location, epoch = done.epoch, "adopted a restored or moved outbox");
                }
            }
            OnCopy::New => {
                if let Some(skipped) = operator("new")?.detach()? {
                    tracing::warn!(database = %location, skipped, "this copy is now an independent outbox; its pending events are skipped");
                }
            }
            _ => {}
        }
        Ok(())
    }

    /// Runs `claim`, and again once a copy is settled.
    pub(super) fn claim_resolving_copy(
        &self,
        mut claim: impl FnMut() -> Result<(), StoreError>,
    ) -> Result<(), StoreError> {
        match claim() {
            Err(StoreError::CopiedFile { .. }) if self.on_copy != OnCopy::Stop => {
                self.settle_copy().and_then(|()| claim())
            }
            claimed => claimed,
        }
    }
}
