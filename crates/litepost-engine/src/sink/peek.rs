//! A destination's view of the outbox: single events of the log, and the lane's saved progress.

use std::fmt;
use std::sync::Arc;

use futures_util::future::BoxFuture;
use litepost_core::{EventRef, Seq};

use crate::OutboxError;
use crate::saved::SettledEvents;

/// Reads single events of the log. The default value has no log, and finds nothing to compare.
#[derive(Clone, Default)]
pub struct LogPeek {
    pub(crate) read: Option<Arc<PeekFn>>,
    pub(crate) head: Option<Arc<HeadFn>>,
    pub(crate) saved: Option<Arc<SavedFn>>,
}

type HeadFn = dyn Fn() -> BoxFuture<'static, Result<Seq, OutboxError>> + Send + Sync;

type SavedFn = dyn Fn() -> BoxFuture<'static, Option<SettledEvents>> + Send + Sync;

type PeekFn = dyn Fn(Seq) -> BoxFuture<'static, Result<Option<EventRef>, OutboxError>> + Send + Sync;

impl LogPeek {
    /// Reads events with `read`.
    pub fn new(
        read: impl Fn(Seq) -> BoxFuture<'static, Result<Option<EventRef>, OutboxError>> + Send + Sync + 'static,
    ) -> Self {
        Self { read: Some(Arc::new(read)), ..Self::default() }
    }

    /// Reads the lane's progress and syncs it. `None` if the outbox cannot be read.
    pub async fn saved(&self) -> Option<SettledEvents> {
        let read_saved_progress = self.saved.as_ref()?;
        read_saved_progress().await
    }

    /// Whether the log is known to continue after `seq`. A missing event there was pruned, even if an older one is pending.
    pub async fn continues_after(&self, seq: Seq) -> bool {
        self.head().await.is_some_and(|result| result.is_ok_and(|head| head > seq))
    }

    /// The newest position, if there is a way to read it.
    pub(crate) async fn head(&self) -> Option<Result<Seq, OutboxError>> {
        let read_head = self.head.as_ref()?;
        Some(read_head().await)
    }

    /// Whether there is a log.
    #[must_use]
    pub fn is_available(&self) -> bool {
        self.read.is_some()
    }

    /// The event at `seq`; `Ok(None)` when the log does not hold it (or there is no log).
    pub async fn event(&self, seq: Seq) -> Result<Option<EventRef>, OutboxError> {
        match &self.read {
            Some(read_event) => read_event(seq).await,
            None => Ok(None),
        }
    }
}

impl fmt::Debug for LogPeek {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("LogPeek").field(&self.read.is_some()).finish()
    }
}
