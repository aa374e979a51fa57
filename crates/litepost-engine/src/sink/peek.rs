//! A destination's view of the outbox: single events of the log, and the lane's saved progress.

use std::fmt;
use std::sync::{Arc, Mutex};

use futures_util::future::BoxFuture;
use litepost_core::{EventRef, Millis, Seq, SeqRanges};
use litepost_store::lanes::Lease;
use litepost_store::lineage::OutboxLineage;

use super::PossiblyAppliedEvents;
use crate::out_of_order::UnrecordedOutcomes;
use crate::saved::SettledEvents;
use crate::table_gate::TableGate;
use crate::writer::WriterHandle;

/// Reads single events of the log. The default value has no log, and finds nothing to compare.
#[derive(Clone, Default)]
pub struct LogPeek {
    pub(crate) read: Option<Arc<PeekFn>>,
    pub(crate) head: Option<Arc<HeadFn>>,
    pub(crate) saved: Option<Arc<SavedFn>>,
    pub(crate) context: ExtraContext,
}

/// The rest of a [`super::SinkContext`]. Programs build that struct with literals, so it cannot get another field.
#[derive(Clone, Default)]
pub(crate) struct ExtraContext {
    /// Receives what the destination reports to the outbox.
    pub(crate) writer: Option<WriterHandle>,
    pub(crate) lease: Option<Lease>,
    pub(crate) state_name: Option<Arc<str>>,
    pub(crate) tenant: Option<Arc<str>>,
    pub(crate) sharing: Option<ResourceSharing>,
    pub(crate) table_gate: Option<Arc<dyn TableGate>>,
    pub(crate) restarts: i64,
    pub(crate) lineage: Arc<OutboxLineage>,
    pub(crate) passed: PassedPositions,
    pub(crate) unrecorded: UnrecordedOutcomes,
    pub(crate) uncertain: Arc<Mutex<Option<Arc<dyn PossiblyAppliedEvents>>>>,
}

/// How a destination keeps processes and clients that outlive its connections, and serve all of its files.
#[derive(Clone, Copy, Debug, Default)]
pub struct ResourceSharing {
    /// Whether `sleep` is set, so that they should soon be closed too.
    pub sleeps: bool,
    /// The wall time of the last command for the destination. Processes that are older must be replaced.
    pub operated_at: Option<Millis>,
    /// Whether the connection only tests that a process starts. It must then not leave the start to its first call.
    pub is_trial: bool,
}

/// See [`super::SinkContext::passed`]. The lane replaces it before each delivery.
pub(crate) type PassedPositions = Arc<Mutex<Arc<SeqRanges>>>;

type HeadFn = dyn Fn() -> BoxFuture<'static, Result<Seq, String>> + Send + Sync;

type SavedFn = dyn Fn() -> BoxFuture<'static, Option<SettledEvents>> + Send + Sync;

type PeekFn = dyn Fn(Seq) -> BoxFuture<'static, Result<Option<EventRef>, String>> + Send + Sync;

impl LogPeek {
    /// Reads events with `read`.
    pub fn new(
        read: impl Fn(Seq) -> BoxFuture<'static, Result<Option<EventRef>, String>> + Send + Sync + 'static,
    ) -> Self {
        Self { read: Some(Arc::new(read)), ..Self::default() }
    }

    /// Reads the lane's progress and syncs it. `None` if the outbox cannot be read.
    #[doc(hidden)]
    pub async fn saved(&self) -> Option<SettledEvents> {
        let read_saved_progress = self.saved.as_ref()?;
        read_saved_progress().await
    }

    /// Reports to the outbox that the destination's records of `epoch` contradict it.
    #[doc(hidden)]
    pub fn record_dispute(&self, epoch: i64) {
        if let Some(writer) = &self.context.writer {
            writer.record_dispute(epoch);
        }
    }

    /// Reports to the outbox the `outbox_seq` from which the destination numbers a table.
    #[doc(hidden)]
    pub fn record_base(&self, table: &str, base: i64) {
        if let Some(writer) = &self.context.writer {
            writer.record_base(table, base);
        }
    }

    /// Whether the log is known to continue after `seq`. A missing event there was pruned, even if an older one is pending.
    #[doc(hidden)]
    pub async fn continues_after(&self, seq: Seq) -> bool {
        self.head().await.is_some_and(|result| result.is_ok_and(|head| head > seq))
    }

    /// The newest position, if there is a way to read it.
    pub(crate) async fn head(&self) -> Option<Result<Seq, String>> {
        let read_head = self.head.as_ref()?;
        Some(read_head().await)
    }

    /// Whether there is a log.
    #[must_use]
    pub fn is_available(&self) -> bool {
        self.read.is_some()
    }

    /// The event at `seq`; `Ok(None)` when the log does not hold it (or there is no log).
    pub async fn event(&self, seq: Seq) -> Result<Option<EventRef>, String> {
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
