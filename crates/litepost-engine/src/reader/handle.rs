//! The lanes' interface to the reader's thread.
//!
//! Invariant: a lane whose log has been replaced gets an error, and never rows of the new log.

use std::sync::Arc;
use std::sync::mpsc;

use litepost_core::{EventRef, LogChunk, Seq};
use litepost_store::lanes::HandoverRequest;
use litepost_store::{LogRead, StoreError};
use tokio::sync::{oneshot, watch};

use crate::OutboxError;

/// A read that sends its own answer.
type ReaderQuery = Box<dyn FnOnce(&dyn LogRead) + Send>;

/// Identifies an outbox and its epoch. An operator can start a new epoch at any time.
#[derive(Clone, Debug)]
pub(crate) struct EpochIdentity {
    pub(crate) origin: Arc<str>,
    pub(crate) epoch: i64,
    /// How often this reader has found its log replaced, by a restore or a change of server.
    pub(crate) era: u64,
}

pub(super) enum ReaderRequest {
    Read { after: Seq, fresh: bool, era: u64, reply: oneshot::Sender<Result<Arc<LogChunk>, OutboxError>> },
    Fetch { seqs: Vec<Seq>, era: u64, reply: oneshot::Sender<Result<Vec<EventRef>, OutboxError>> },
    Query(ReaderQuery),
    Head { reply: oneshot::Sender<Result<Seq, OutboxError>> },
    Sync { reply: oneshot::Sender<Result<(), OutboxError>> },
    TakeUp { remembered: bool, reply: oneshot::Sender<Result<(EpochIdentity, Seq), OutboxError>> },
    Written,
    Stop,
}

/// Sends requests to the reader. Cheap to clone.
#[derive(Clone)]
pub(crate) struct ReaderHandle {
    pub(super) messages: mpsc::Sender<ReaderRequest>,
    pub(super) wishes: watch::Receiver<Vec<HandoverRequest>>,
    pub(super) era: u64,
}

impl ReaderHandle {
    /// A handle for the log with this identity. Its `read` and `fetch` fail once that log is replaced.
    pub(crate) fn of(&self, identity: &EpochIdentity) -> Self {
        Self { era: identity.era, ..self.clone() }
    }

    /// The events after `after`, as soon as there are any. `fresh` bypasses the cache, for a lane that waits to fill a batch.
    pub(crate) async fn read(&self, after: Seq, fresh: bool) -> Result<Arc<LogChunk>, OutboxError> {
        let era = self.era;
        self.ask(|reply| ReaderRequest::Read { after, fresh, era, reply }).await
    }

    /// The rows at these ascending positions, or the first few of them when they are large.
    pub(crate) async fn fetch(&self, seqs: Vec<Seq>) -> Result<Vec<EventRef>, OutboxError> {
        let era = self.era;
        self.ask(|reply| ReaderRequest::Fetch { seqs, era, reply }).await
    }

    /// Reads on the reader's connection, which never waits for the write lock.
    pub(crate) async fn query<T: Send + 'static>(
        &self,
        read: impl FnOnce(&dyn LogRead) -> Result<T, StoreError> + Send + 'static,
    ) -> Result<T, OutboxError> {
        self.ask(|reply| ReaderRequest::Query(Box::new(|log| drop(reply.send(read(log).map_err(OutboxError::from))))))
            .await
    }

    /// The newest position.
    pub(crate) async fn head(&self) -> Result<Seq, OutboxError> {
        self.ask(|reply| ReaderRequest::Head { reply }).await
    }

    /// The lane's handover request, as last read.
    pub(crate) fn handover_request(&self, destination: &str, lane: u32) -> Option<HandoverRequest> {
        find_request(&self.wishes.borrow(), destination, lane).cloned()
    }

    /// Waits until the lane has a handover request or, without `is_requested`, until it has none.
    pub(crate) async fn wait_until_requested(&self, destination: &str, lane: u32, is_requested: bool) {
        self.wait_for_request(destination, lane, |request| request.is_some() == is_requested).await;
    }

    /// Waits until `is_awaited` accepts the lane's handover request, or its absence.
    pub(crate) async fn wait_for_request(
        &self,
        destination: &str,
        lane: u32,
        is_awaited: impl Fn(Option<&HandoverRequest>) -> bool,
    ) {
        let mut requests = self.wishes.clone();
        if requests.wait_for(|all| is_awaited(find_request(all, destination, lane))).await.is_err() {
            // The reader has stopped, so the lane is ending too.
            std::future::pending::<()>().await;
        }
    }

    /// The outbox's identity and newest position, for a lane that was just acquired. First syncs the outbox, if the destination
    /// stores the lane's state (`remembered`) or `durable_reads` is on.
    pub(crate) async fn take_up(&self, remembered: bool) -> Result<(EpochIdentity, Seq), OutboxError> {
        self.ask(|reply| ReaderRequest::TakeUp { remembered, reply }).await
    }

    /// Syncs the outbox's commits, so that they survive a power failure.
    pub(crate) async fn sync(&self) -> Result<(), OutboxError> {
        self.ask(|reply| ReaderRequest::Sync { reply }).await
    }

    async fn ask<T>(
        &self,
        message: impl FnOnce(oneshot::Sender<Result<T, OutboxError>>) -> ReaderRequest,
    ) -> Result<T, OutboxError> {
        let (reply, answer) = oneshot::channel();
        let gone = || OutboxError::ThreadEnded("reader");
        self.messages.send(message(reply)).map_err(|_| gone())?;
        answer.await.map_err(|_| gone())?
    }
}

fn find_request<'a>(requests: &'a [HandoverRequest], destination: &str, lane: u32) -> Option<&'a HandoverRequest> {
    requests.iter().find(|request| *request.destination == *destination && request.lane == lane)
}
