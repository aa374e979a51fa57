//! A lane's side of [tracked jobs and hooks](litepost_store::jobs), if its destination is a handler.
//!
//! Only a handler's process knows whether it runs jobs, and which of them have a hook. Invariant: before the lane's first dead
//! letter is saved, it has asked a process, or has tried to and read what an earlier one said.

mod tracked;

use std::sync::Arc;

use litepost_core::pipeline::DeadLetter;
use litepost_core::{DeadReason, HintScope, Seq};
use litepost_store::jobs::{self, JobWrite, JobWriteOutcome};
use litepost_store::lanes::Lease;
use litepost_store::routing::ConfiguredDestination;
use parking_lot::Mutex;
use tokio::sync::{OnceCell, RwLock, RwLockReadGuard, oneshot, watch};

pub(crate) use self::tracked::{Claim, TrackedJob};
use crate::reader::ReaderHandle;
use crate::sink::{HandlerKind, Sink, SinkContext, SinkFactory};
use crate::writer::WriterHandle;
use crate::{OutboxError, clock, slot};

/// The events that are read at a time, to see whether one is tracked.
const FETCH_EVENTS_MAX: usize = 100;

type PendingWrite = (JobWrite, oneshot::Sender<Result<JobWriteOutcome, OutboxError>>);

/// Lasts for one lease.
pub(crate) struct LaneJobs {
    writer: WriterHandle,
    lease: Lease,
    state_name: Arc<str>,
    configured: watch::Receiver<Arc<[ConfiguredDestination]>>,
    hint_scope: HintScope,
    /// What the process of the latest call runs.
    kind: Mutex<Option<HandlerKind>>,
    /// The stored hooks, if no process could be asked.
    stored_hooks: OnceCell<Option<Arc<[String]>>>,
    /// Keeps a process that is only asked from starting beside those for calls, whose port it may need.
    first_start: RwLock<()>,
    pending_writes: Mutex<Vec<PendingWrite>>,
}

impl LaneJobs {
    pub(crate) fn new(
        writer: WriterHandle,
        lease: Lease,
        state_name: Arc<str>,
        configured: watch::Receiver<Arc<[ConfiguredDestination]>>,
        hint_scope: HintScope,
    ) -> Self {
        Self {
            writer,
            lease,
            state_name,
            configured,
            hint_scope,
            kind: Mutex::default(),
            stored_hooks: OnceCell::new(),
            first_start: RwLock::default(),
            pending_writes: Mutex::default(),
        }
    }

    /// A call holds this from before it connects until it has called [`LaneJobs::learn_kind`].
    pub(crate) async fn guard_start(&self) -> Option<RwLockReadGuard<'_, ()>> {
        if self.kind.lock().is_some() { None } else { Some(self.first_start.read().await) }
    }

    /// Notes what the process of a prepared call runs, and stores any change. Returns whether it runs jobs.
    pub(crate) fn learn_kind(&self, sink: &mut dyn Sink) -> bool {
        let Some(kind) = sink.as_handler().and_then(|handler| handler.kind()) else { return false };
        let runs_jobs = kind.hooks().is_some();

        let mut known_kind = self.kind.lock();
        if known_kind.as_ref() != Some(&kind) {
            self.writer.save_hooks(Arc::clone(&self.state_name), kind.hooks().cloned());
            *known_kind = Some(kind);
        }
        runs_jobs
    }

    /// The value of [`litepost_core::pipeline::Settlement::job_hooks`] for these dead letters. An expired job dies without a
    /// call, so this may start a process.
    pub(crate) async fn hooks_for(
        &self,
        letters: &[DeadLetter],
        reader: &ReaderHandle,
        factory: &dyn SinkFactory,
        context: &SinkContext,
    ) -> Result<Option<Arc<[String]>>, OutboxError> {
        let known_hooks = || self.kind.lock().as_ref().map(|kind| kind.hooks().cloned());
        if let Some(hooks) = known_hooks() {
            return Ok(hooks);
        }

        if !self.stored_hooks.initialized() {
            if !may_concern_jobs(letters, reader).await? {
                return Ok(None);
            }
            let asking = tokio::time::timeout(context.deadline, self.ask_process(factory, context));
            context.abort.run_until_cancelled(asking).await;
            if let Some(hooks) = known_hooks() {
                return Ok(hooks);
            }
        }

        let state_name = Arc::clone(&self.state_name);
        let load = || self.writer.call(move |store| Ok(jobs::load_hooks(store.stored(), &state_name)?.map(Arc::from)));
        self.stored_hooks.get_or_try_init(load).await.cloned()
    }

    async fn ask_process(&self, factory: &dyn SinkFactory, context: &SinkContext) {
        let _only_start = self.first_start.write().await;
        if self.kind.lock().is_some() {
            return;
        }

        let existing_connection = None;
        if let Ok(mut sink) = slot::connect(existing_connection, factory, context, context.deadline).await {
            sink.prepare_call(1).await;
            self.learn_kind(&mut *sink);
            sink.close().await;
        }
    }

    /// Records a step. The steps that wait for the writer together share a transaction.
    async fn write(self: &Arc<Self>, write: JobWrite) -> Result<JobWriteOutcome, OutboxError> {
        let (reply, outcome) = oneshot::channel();
        self.pending_writes.lock().push((write, reply));

        let lane = Arc::clone(self);
        let writing = self.writer.call(move |store| {
            let (writes, replies): (Vec<_>, Vec<_>) = lane.pending_writes.lock().drain(..).unzip();
            if writes.is_empty() {
                return Ok(());
            }

            let outcomes = store.write_jobs(&lane.lease, &writes, clock::wall()).map_err(OutboxError::from);
            for (index, reply) in replies.into_iter().enumerate() {
                let _ = reply.send(outcomes.as_ref().map(|outcomes| outcomes[index].clone()).map_err(Clone::clone));
            }
            Ok(())
        });

        // This call or an earlier one has taken the step.
        writing.await?;
        outcome.await.map_err(|_| OutboxError::ThreadEnded("writer"))?
    }
}

/// Whether one of the dead letters may call a hook, or belongs to a tracked job.
async fn may_concern_jobs(letters: &[DeadLetter], reader: &ReaderHandle) -> Result<bool, OutboxError> {
    if letters.iter().any(|letter| !matches!(letter.reason, DeadReason::Skipped | DeadReason::Malformed)) {
        return Ok(true);
    }

    for letters in letters.chunks(FETCH_EVENTS_MAX) {
        let mut seqs: Vec<Seq> = letters.iter().map(|letter| letter.seq).collect();
        seqs.sort_unstable();

        let events = reader.fetch(seqs).await?;
        if events.len() < letters.len() || events.iter().any(|event| jobs::is_tracked(event.headers.as_deref())) {
            return Ok(true);
        }
    }
    Ok(false)
}
