//! Writes what the lanes of one outbox decide, and prunes it in between.
//!
//! One thread per outbox owns the relay's writing connection. Settlements that arrive together are committed together.
//! Invariant: a settlement is never dropped; after a temporary error it is retried until it is written or the relay stops.

use std::any::Any;
use std::sync::Arc;
use std::sync::mpsc::{self, Receiver, RecvTimeoutError};
use std::thread::JoinHandle;
use std::time::Duration;

use litepost_core::Millis;
use litepost_core::pipeline::Settlement;
use litepost_store::breaker::BreakerState;
use litepost_store::lanes::{Lease, LeaseClaim, LeaseHeartbeat, LeaseResponse, SettlementOutcome};
use litepost_store::loss::LossReport;
use litepost_store::{LaneWrite, LoadedLane, StoreError};
use tokio::sync::oneshot;
use tokio_util::sync::CancellationToken;

use crate::heartbeat::HeldLeases;
use crate::housekeeping::{Housekeeping, HousekeepingCarryover};
use crate::log_scope::in_current_span;
use crate::out_of_order::UnrecordedOutcomes;
use crate::outbox::{LaneConnection, Outbox};
use crate::{clock, explain};

/// How soon maintenance follows a start or a settlement.
const MAINTAIN_AFTER_MS: i64 = 100;
/// How often an idle outbox is maintained.
const IDLE_EVERY: Duration = Duration::from_secs(1);
/// Between two attempts to write a settlement.
const RETRY_EVERY: Duration = Duration::from_millis(200);

/// Why a request failed, as a message.
pub(crate) type WriteError = String;

type WriterReply<T> = oneshot::Sender<Result<T, WriteError>>;

type WriterCall = Box<dyn FnOnce(&mut WriterWorker) + Send>;

enum WriterRequest {
    Settle(Box<PendingSettlement>),
    Call(WriterCall),
    Stop,
}

struct PendingSettlement {
    lease: Lease,
    /// Written before the settlement.
    unrecorded: UnrecordedOutcomes,
    settlement: Settlement,
    reply: WriterReply<SettlementOutcome>,
}

/// Sends requests to the writer. Cheap to clone.
#[derive(Clone)]
pub struct WriterHandle {
    messages: mpsc::Sender<WriterRequest>,
    /// Served ahead of `messages`, so that no lease expires behind the requests of other lanes.
    renewals: mpsc::Sender<WriterCall>,
}

impl WriterHandle {
    /// Runs `call` on the writer's thread, with its connection as the type that it was started with.
    pub async fn call_as<C: LaneConnection, T: Send + 'static>(
        &self,
        call: impl FnOnce(&mut C) -> Result<T, StoreError> + Send + 'static,
    ) -> Result<T, WriteError> {
        self.run(|worker| {
            let connection: &mut dyn Any = &mut *worker.connection;
            call(
                connection
                    .downcast_mut()
                    .ok_or(StoreError::BadSetting { setting: "the store", rule: "of one kind" })?,
            )
        })
        .await
    }

    /// Runs `call` on the writer's thread.
    pub(crate) async fn call<T: Send + 'static>(
        &self,
        call: impl FnOnce(&mut dyn LaneWrite) -> Result<T, StoreError> + Send + 'static,
    ) -> Result<T, WriteError> {
        self.run(|worker| call(worker.connection.lanes())).await
    }

    pub(crate) async fn settle(
        &self,
        lease: Lease,
        unrecorded: UnrecordedOutcomes,
        settlement: Settlement,
    ) -> Result<SettlementOutcome, WriteError> {
        self.ask(|reply| WriterRequest::Settle(Box::new(PendingSettlement { lease, unrecorded, settlement, reply })))
            .await
    }

    pub(crate) async fn acquire(
        &self,
        destination: &str,
        lane: u32,
        claim: LeaseClaim,
        observed: Option<LeaseHeartbeat>,
    ) -> Result<LeaseResponse, WriteError> {
        let destination = destination.to_owned();
        self.run(move |worker| {
            let acquired = worker.connection.lanes().acquire(&destination, lane, &claim, observed.as_ref())?;
            if let LeaseResponse::Granted(lease) = &acquired {
                worker.heartbeats.add(lease);
            }
            Ok(acquired)
        })
        .await
    }

    /// The saved state of a lane, without the scheduled events that are due after `horizon`.
    pub(crate) async fn load(&self, destination: &str, lane: u32, horizon: Millis) -> Result<LoadedLane, WriteError> {
        let destination = destination.to_owned();
        self.call(move |lanes| lanes.load_until(&destination, lane, Some(horizon))).await
    }

    /// Returns the time from which the renewed lease counts; `None` if it is lost. Waits for as long as the write lock is taken.
    pub(crate) async fn renew(&self, lease: Lease) -> Result<Option<Millis>, WriteError> {
        loop {
            let lease = lease.clone();
            let renewed = self.ask(|reply| {
                let _ = self.renewals.send(Box::new(move |worker| {
                    drop(reply.send(Ok(worker.heartbeats.renew(worker.connection.lanes(), &lease))));
                }));
                // Only wakes the writer.
                WriterRequest::Call(Box::new(|_| {}))
            });
            match renewed.await? {
                Err(StoreError::Busy { .. }) => tokio::time::sleep(RETRY_EVERY).await,
                renewed => return renewed.map_err(|error| explain(&error)),
            }
        }
    }

    pub(crate) async fn release(&self, lease: Lease) -> Result<bool, WriteError> {
        self.run(move |worker| {
            worker.heartbeats.remove(&lease);
            worker.connection.lanes().release(&lease)
        })
        .await
    }

    /// Records the destination's state. Does not wait.
    pub(crate) fn health(&self, lease: Lease, state: BreakerState, error: Option<String>) {
        self.send(move |worker| {
            if let Err(error) =
                worker.connection.lanes().set_health(&lease, state.name(), error.as_deref(), clock::wall())
            {
                tracing::debug!(error = %explain(&error), "cannot record the destination's state");
            }
        });
    }

    /// Replaces the description of a lease's holder. Does not wait.
    pub(crate) fn describe_holder(&self, lease: Lease, holder: String, on_error: impl FnOnce() + Send + 'static) {
        self.send(move |worker| {
            if let Err(error) = worker.connection.lanes().describe_holder(&lease, &holder) {
                tracing::debug!(error = %explain(&error), "cannot record whether the handler starts");
                on_error();
            }
        });
    }

    /// Records an epoch that the next adoption must pass. Does not wait; each refused connection reports it again.
    pub(crate) fn record_dispute(&self, epoch: i64) {
        self.send(move |worker| {
            if let Err(error) = worker.connection.lanes().record_dispute(epoch) {
                tracing::warn!(error = %explain(&error), "cannot record the disputed epoch");
            }
        });
    }

    /// See [`LaneWrite::report_loss`]. The request is made even if the answer is not awaited.
    pub(crate) fn report_loss(
        &self,
        lease: Lease,
        generation: i64,
        report: LossReport,
    ) -> oneshot::Receiver<Result<(), WriteError>> {
        let (reply, answer) = oneshot::channel();
        self.send(move |worker| {
            let written = worker.connection.lanes().report_loss(&lease, generation, report);
            drop(reply.send(written.map_err(|error| explain(&error))));
        });
        answer
    }

    /// Reports the `outbox_seq` from which a destination numbers a table. Does not wait.
    pub(crate) fn record_base(&self, table: &str, base: i64) {
        let table = table.to_owned();
        self.send(move |worker| worker.connection.record_base(table, base));
    }

    fn send(&self, call: impl FnOnce(&mut WriterWorker) + Send + 'static) {
        let _ = self.messages.send(WriterRequest::Call(Box::new(call)));
    }

    async fn run<T: Send + 'static>(
        &self,
        call: impl FnOnce(&mut WriterWorker) -> Result<T, StoreError> + Send + 'static,
    ) -> Result<T, WriteError> {
        self.ask(|reply| {
            WriterRequest::Call(Box::new(move |worker| drop(reply.send(call(worker).map_err(|error| explain(&error))))))
        })
        .await
    }

    async fn ask<T>(&self, message: impl FnOnce(WriterReply<T>) -> WriterRequest) -> Result<T, WriteError> {
        let (reply, answer) = oneshot::channel();
        let gone = || "the writer has stopped".to_owned();
        self.messages.send(message(reply)).map_err(|_| gone())?;
        answer.await.map_err(|_| gone())?
    }
}

/// What the thread returns, unless the outbox was replaced.
type WriterThreadResult = Option<(Box<dyn LaneConnection>, HousekeepingCarryover)>;

/// Writes the delivery state. Dropping it waits for the last rounds of pruning.
pub struct WriterThread {
    handle: WriterHandle,
    thread: Option<JoinHandle<WriterThreadResult>>,
}

impl WriterThread {
    /// Starts the thread. Once `give_up` is cancelled, settlements that cannot be written are not retried.
    pub fn start(
        connection: Box<dyn LaneConnection>,
        outbox: Arc<dyn Outbox>,
        house: Housekeeping,
        give_up: CancellationToken,
    ) -> std::io::Result<Self> {
        let (messages, inbox) = mpsc::channel();
        let (renewals, urgent) = mpsc::channel();
        let worker =
            WriterWorker { connection, inbox, urgent, house, give_up, outbox, heartbeats: HeldLeases::default() };
        let thread =
            std::thread::Builder::new().name("litepost-write".into()).spawn(in_current_span(move || worker.run()))?;
        Ok(Self { handle: WriterHandle { messages, renewals }, thread: Some(thread) })
    }

    /// A handle that sends requests to the writer.
    #[must_use]
    pub fn handle(&self) -> WriterHandle {
        self.handle.clone()
    }

    /// Ends the thread, and returns its connection as the type that it was started with. `None` if the outbox was replaced. Blocks.
    pub fn finish<C: LaneConnection>(mut self) -> Option<(Box<C>, HousekeepingCarryover)> {
        let (connection, unpruned) = self.stop()?;
        let connection: Box<dyn Any> = connection;
        Some((connection.downcast().ok()?, unpruned))
    }

    fn stop(&mut self) -> WriterThreadResult {
        let _ = self.handle.messages.send(WriterRequest::Stop);
        self.thread.take()?.join().ok()?
    }
}

impl Drop for WriterThread {
    fn drop(&mut self) {
        self.stop();
    }
}

struct WriterWorker {
    connection: Box<dyn LaneConnection>,
    inbox: Receiver<WriterRequest>,
    urgent: Receiver<WriterCall>,
    house: Housekeeping,
    give_up: CancellationToken,
    outbox: Arc<dyn Outbox>,
    heartbeats: HeldLeases,
}

impl WriterWorker {
    fn run(mut self) -> WriterThreadResult {
        self.house.start(&mut *self.connection);
        let mut maintain_at = clock::mono().plus(MAINTAIN_AFTER_MS);
        loop {
            if clock::mono() >= maintain_at {
                let busy = self.house.keep_if_due(&mut *self.connection);
                let pause = if self.connection.maintain(busy) || busy { self.house.rest() } else { IDLE_EVERY };
                maintain_at = clock::mono().plus(i64::try_from(pause.as_millis()).unwrap_or(1_000));
            }
            let wait = u64::try_from(maintain_at.since(clock::mono())).unwrap_or(0);
            let message = self.inbox.recv_timeout(Duration::from_millis(wait));
            if self.outbox.is_replaced() {
                return None;
            }
            self.renew();
            match message {
                Ok(WriterRequest::Stop) | Err(RecvTimeoutError::Disconnected) => break,
                Ok(WriterRequest::Settle(pending)) => {
                    maintain_at = maintain_at.min(clock::mono().plus(MAINTAIN_AFTER_MS));
                    if self.settle(*pending) {
                        break;
                    }
                    // Pruning directly after a settlement delays a producer once and not twice.
                    if self.house.may_begin() {
                        maintain_at = clock::mono();
                    }
                }
                Ok(WriterRequest::Call(call)) => call(&mut self),
                Err(RecvTimeoutError::Timeout) => {}
            }
        }
        self.connection.closing();
        let unpruned = self.house.last_rounds(&mut *self.connection, &self.give_up);
        Some((self.connection, unpruned))
    }

    /// Serves the renewals that are waiting now.
    fn renew(&mut self) {
        let renewals: Vec<WriterCall> = self.urgent.try_iter().collect();
        for renewal in renewals {
            renewal(self);
        }
    }

    /// Commits this settlement together with those queued directly after it. True if the writer must stop.
    fn settle(&mut self, first: PendingSettlement) -> bool {
        let mut batch = vec![first];
        let mut next = None;
        while let Ok(message) = self.inbox.try_recv() {
            match message {
                WriterRequest::Settle(pending) => batch.push(*pending),
                other => {
                    next = Some(other);
                    break;
                }
            }
        }
        self.commit(batch);
        match next {
            Some(WriterRequest::Stop) => true,
            Some(WriterRequest::Call(call)) => {
                self.renew();
                call(self);
                false
            }
            Some(WriterRequest::Settle(_)) | None => false,
        }
    }

    fn commit(&mut self, batch: Vec<PendingSettlement>) {
        let mut told = false;
        loop {
            let items: Vec<_> = batch.iter().map(|p| (&p.lease, &p.settlement)).collect();
            let lanes = self.connection.lanes();
            let recorded = batch.iter().try_for_each(|pending| pending.unrecorded.record(lanes, &pending.lease));
            match recorded.and_then(|()| lanes.settle(&items, clock::wall())) {
                Ok(outcomes) => {
                    for pending in &batch {
                        self.house.settled(pending.settlement.added.total());
                    }
                    for (pending, outcome) in batch.into_iter().zip(outcomes) {
                        let _ = pending.reply.send(Ok(outcome));
                    }
                    return;
                }
                Err(error) if passes(&error) && !self.give_up.is_cancelled() && !self.outbox.is_replaced() => {
                    if !told {
                        tracing::warn!(error = %explain(&error), "cannot save delivery progress; retrying");
                        told = true;
                    }
                    std::thread::sleep(RETRY_EVERY);
                }
                // One item cannot be written: it must not hold up the others.
                Err(_) if batch.len() > 1 => {
                    for pending in batch {
                        self.commit(vec![pending]);
                    }
                    return;
                }
                Err(error) => {
                    let why = explain(&error);
                    for pending in batch {
                        let _ = pending.reply.send(Err(why.clone()));
                    }
                    return;
                }
            }
        }
    }
}

/// Whether the error may go away by itself, or when an operator frees disk space.
fn passes(error: &StoreError) -> bool {
    error.is_transient() || matches!(error, StoreError::ReadOnly { .. })
}
