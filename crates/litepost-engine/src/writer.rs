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
use litepost_store::{LaneError, LaneWrite, LoadedLane, StoreError, jobs};
use tokio::sync::oneshot;
use tokio_util::sync::CancellationToken;

use crate::heartbeat::HeldLeases;
use crate::housekeeping::{Housekeeping, HousekeepingCarryover};
use crate::log_scope::in_current_span;
use crate::out_of_order::UnrecordedOutcomes;
use crate::outbox::{LaneConnection, Outbox};
use crate::{OutboxError, clock};

/// How soon maintenance follows a start or a settlement.
const MAINTENANCE_DELAY_MS: i64 = 100;
/// How often an idle outbox is maintained.
const IDLE_MAINTENANCE_INTERVAL: Duration = Duration::from_secs(1);
/// The pause between two attempts to write a settlement or renew a lease.
const RETRY_INTERVAL: Duration = Duration::from_millis(200);

type WriterReply<T> = oneshot::Sender<Result<T, OutboxError>>;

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
    requests: mpsc::Sender<WriterRequest>,
    /// Served ahead of `requests`, so that no lease expires behind the requests of other lanes.
    renewals: mpsc::Sender<WriterCall>,
}

impl std::fmt::Debug for WriterHandle {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("WriterHandle").finish_non_exhaustive()
    }
}

impl WriterHandle {
    /// Runs `call` on the writer's thread, with its connection as the type that it was started with.
    pub async fn call_as<C: LaneConnection, T: Send + 'static>(
        &self,
        call: impl FnOnce(&mut C) -> Result<T, StoreError> + Send + 'static,
    ) -> Result<T, OutboxError> {
        self.call_worker(|worker| {
            let connection: &mut dyn Any = &mut *worker.connection;
            let typed_connection = connection
                .downcast_mut()
                .ok_or(StoreError::BadSetting { setting: "the store", rule: "of one kind" })?;
            call(typed_connection)
        })
        .await
    }

    /// Runs `call` on the writer's thread.
    pub(crate) async fn call<T: Send + 'static>(
        &self,
        call: impl FnOnce(&mut dyn LaneWrite) -> Result<T, StoreError> + Send + 'static,
    ) -> Result<T, OutboxError> {
        self.call_worker(|worker| call(worker.connection.lanes())).await
    }

    /// Writes the lane's `unrecorded` out-of-order transactions and filter verdicts, then its `settlement`, and waits
    /// for the commit.
    pub(crate) async fn settle(
        &self,
        lease: Lease,
        unrecorded: UnrecordedOutcomes,
        settlement: Settlement,
    ) -> Result<SettlementOutcome, OutboxError> {
        self.send_request(|reply| {
            WriterRequest::Settle(Box::new(PendingSettlement { lease, unrecorded, settlement, reply }))
        })
        .await
    }

    /// Requests the lease of a lane. A granted lease is added to those that the writer renews.
    pub(crate) async fn acquire(
        &self,
        destination: &str,
        lane: u32,
        claim: LeaseClaim,
        observed_heartbeat: Option<LeaseHeartbeat>,
    ) -> Result<LeaseResponse, OutboxError> {
        let destination = destination.to_owned();
        self.call_worker(move |worker| {
            let response =
                worker.connection.lanes().acquire(&destination, lane, &claim, observed_heartbeat.as_ref())?;
            if let LeaseResponse::Granted(lease) = &response {
                worker.held_leases.add(lease);
            }
            Ok(response)
        })
        .await
    }

    /// The saved state of a lane, without the scheduled events that are due after `horizon`.
    pub(crate) async fn load_lane(
        &self,
        destination: &str,
        lane: u32,
        horizon: Millis,
    ) -> Result<LoadedLane, OutboxError> {
        let destination = destination.to_owned();
        self.call(move |store| store.load_until(&destination, lane, Some(horizon))).await
    }

    /// Returns the time from which the renewed lease counts; `None` if it is lost. Waits for as long as the write lock is taken.
    pub(crate) async fn renew(&self, lease: Lease) -> Result<Option<Millis>, OutboxError> {
        loop {
            let lease = lease.clone();
            let renewal = self.send_request(|reply| {
                // Renewals have a queue of their own, which is served first.
                let _ = self.renewals.send(Box::new(move |worker| {
                    let result = worker.held_leases.renew(worker.connection.lanes(), &lease);
                    drop(reply.send(Ok(result)));
                }));
                // This empty request only wakes the writer.
                WriterRequest::Call(Box::new(|_| {}))
            });

            match renewal.await? {
                Err(StoreError::Busy { .. }) => tokio::time::sleep(RETRY_INTERVAL).await,
                result => return result.map_err(OutboxError::from),
            }
        }
    }

    /// Stops renewing the lease and gives its lane back. Returns false if the lease was already lost.
    pub(crate) async fn release(&self, lease: Lease) -> Result<bool, OutboxError> {
        self.call_worker(move |worker| {
            worker.held_leases.remove(&lease);
            worker.connection.lanes().release(&lease)
        })
        .await
    }

    /// Records the destination's state. Does not wait.
    pub(crate) fn record_health(&self, lease: Lease, state: BreakerState, error: Option<&LaneError>) {
        let error = error.map(LaneError::encode);
        self.queue_call(move |worker| {
            if let Err(error) =
                worker.connection.lanes().set_health(&lease, state.name(), error.as_deref(), clock::wall())
            {
                tracing::debug!(
                    error = error.explain().render(worker.outbox.hint_scope()),
                    "cannot record the destination's state"
                );
            }
        });
    }

    /// Replaces the JSON description of a lease's holder, which says whether its handler can start. Does not wait.
    pub(crate) fn describe_holder(&self, lease: Lease, holder: String, on_error: impl FnOnce() + Send + 'static) {
        self.queue_call(move |worker| {
            if let Err(error) = worker.connection.lanes().describe_holder(&lease, &holder) {
                tracing::debug!(
                    error = error.explain().render(worker.outbox.hint_scope()),
                    "cannot record whether the handler starts"
                );
                on_error();
            }
        });
    }

    /// Records that a destination's records of `epoch` contradict the outbox, so that the next adoption (as by
    /// `litepost adopt`) begins a later epoch. Does not wait; each refused connection reports it again.
    pub(crate) fn record_dispute(&self, epoch: i64) {
        self.queue_call(move |worker| {
            if let Err(error) = worker.connection.lanes().record_dispute(epoch) {
                tracing::warn!(
                    error = error.explain().render(worker.outbox.hint_scope()),
                    "cannot record the disputed epoch"
                );
            }
        });
    }

    /// Stores the jobs with a hook that a sink's process has named ([`jobs::save_hooks`]). Does not wait.
    pub(crate) fn save_hooks(&self, state_name: Arc<str>, hooks: Option<Arc<[String]>>) {
        self.queue_call(move |worker| {
            if let Err(error) = jobs::save_hooks(worker.connection.lanes().stored(), &state_name, hooks.as_deref()) {
                tracing::debug!(
                    error = error.explain().render(worker.outbox.hint_scope()),
                    "cannot record a sink's jobs"
                );
            }
        });
    }

    /// Records whether a destination has lost data ([`LaneWrite::report_loss`]). The request is made even if the answer
    /// is not awaited.
    pub(crate) fn report_loss(
        &self,
        lease: Lease,
        generation: i64,
        report: LossReport,
    ) -> oneshot::Receiver<Result<(), OutboxError>> {
        let (reply, answer) = oneshot::channel();
        self.queue_call(move |worker| {
            let result = worker.connection.lanes().report_loss(&lease, generation, report);
            drop(reply.send(result.map_err(OutboxError::from)));
        });
        answer
    }

    /// Reports the `outbox_seq` from which a destination numbers a table. Does not wait.
    pub fn record_base(&self, table: &str, base: i64) {
        let table = table.to_owned();
        self.queue_call(move |worker| worker.connection.record_base(table, base));
    }

    /// Queues `call` for the writer's thread, and does not wait. It is dropped if the writer has stopped.
    fn queue_call(&self, call: impl FnOnce(&mut WriterWorker) + Send + 'static) {
        let _ = self.requests.send(WriterRequest::Call(Box::new(call)));
    }

    /// Runs `call` on the writer's thread and waits for its result.
    async fn call_worker<T: Send + 'static>(
        &self,
        call: impl FnOnce(&mut WriterWorker) -> Result<T, StoreError> + Send + 'static,
    ) -> Result<T, OutboxError> {
        self.send_request(|reply| {
            WriterRequest::Call(Box::new(move |worker| {
                let result = call(worker).map_err(OutboxError::from);
                drop(reply.send(result));
            }))
        })
        .await
    }

    /// Sends a request with a new reply channel, and waits for the reply.
    async fn send_request<T>(
        &self,
        build_request: impl FnOnce(WriterReply<T>) -> WriterRequest,
    ) -> Result<T, OutboxError> {
        let (reply, answer) = oneshot::channel();
        let stopped_error = || OutboxError::ThreadEnded("writer");

        let request = build_request(reply);
        self.requests.send(request).map_err(|_| stopped_error())?;
        answer.await.map_err(|_| stopped_error())?
    }
}

/// The thread's connection and housekeeping state; `None` if the outbox was replaced.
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
        mut housekeeping: Housekeeping,
        give_up: CancellationToken,
    ) -> std::io::Result<Self> {
        let (request_sender, requests) = mpsc::channel();
        let (renewal_sender, renewals) = mpsc::channel();
        housekeeping.hint_scope = outbox.hint_scope().clone();
        let held_leases = HeldLeases::default();
        let worker = WriterWorker { connection, requests, renewals, housekeeping, give_up, outbox, held_leases };

        let thread =
            std::thread::Builder::new().name("litepost-write".into()).spawn(in_current_span(move || worker.run()))?;
        let handle = WriterHandle { requests: request_sender, renewals: renewal_sender };
        Ok(Self { handle, thread: Some(thread) })
    }

    /// A handle that sends requests to the writer.
    #[must_use]
    pub fn handle(&self) -> WriterHandle {
        self.handle.clone()
    }

    /// Ends the thread, and returns its connection as the type that it was started with. `None` if the outbox was replaced. Blocks.
    pub fn finish<C: LaneConnection>(mut self) -> Option<(Box<C>, HousekeepingCarryover)> {
        let (connection, carryover) = self.stop()?;
        let connection: Box<dyn Any> = connection;
        Some((connection.downcast().ok()?, carryover))
    }

    fn stop(&mut self) -> WriterThreadResult {
        let _ = self.handle.requests.send(WriterRequest::Stop);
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
    requests: Receiver<WriterRequest>,
    renewals: Receiver<WriterCall>,
    housekeeping: Housekeeping,
    give_up: CancellationToken,
    outbox: Arc<dyn Outbox>,
    held_leases: HeldLeases,
}

impl WriterWorker {
    /// Serves requests until it is stopped, and maintains the outbox between them. Returns `None` without further
    /// writes if the outbox was replaced.
    fn run(mut self) -> WriterThreadResult {
        self.housekeeping.start(&mut *self.connection);
        let mut maintain_at = clock::mono().plus(MAINTENANCE_DELAY_MS);

        loop {
            if clock::mono() >= maintain_at {
                // `keep_if_due` writes receipts and prunes. The pause after a round lets other writers use the outbox.
                let has_more_pruning = self.housekeeping.keep_if_due(&mut *self.connection);
                let has_more_maintenance = self.connection.maintain(has_more_pruning);
                let has_more_work = has_more_maintenance || has_more_pruning;
                let pause = if has_more_work { self.housekeeping.rest() } else { IDLE_MAINTENANCE_INTERVAL };
                let fallback_pause_ms = 1_000;
                maintain_at = clock::mono().plus(i64::try_from(pause.as_millis()).unwrap_or(fallback_pause_ms));
            }

            let wait_ms = u64::try_from(maintain_at.since(clock::mono())).unwrap_or(0);
            let request = self.requests.recv_timeout(Duration::from_millis(wait_ms));
            if self.outbox.is_replaced() {
                return None;
            }

            self.serve_renewals();
            match request {
                Ok(WriterRequest::Stop) | Err(RecvTimeoutError::Disconnected) => break,
                Ok(WriterRequest::Settle(pending)) => {
                    maintain_at = maintain_at.min(clock::mono().plus(MAINTENANCE_DELAY_MS));
                    let must_stop = self.commit_queued_settlements(*pending);
                    if must_stop {
                        break;
                    }

                    // Pruning directly after a settlement delays a producer once and not twice.
                    if self.housekeeping.may_begin() {
                        maintain_at = clock::mono();
                    }
                }
                Ok(WriterRequest::Call(call)) => call(&mut self),
                Err(RecvTimeoutError::Timeout) => {}
            }
        }

        self.connection.closing();
        let carryover = self.housekeeping.last_rounds(&mut *self.connection, &self.give_up);
        Some((self.connection, carryover))
    }

    /// Serves the renewals that are waiting now.
    fn serve_renewals(&mut self) {
        let renewals: Vec<WriterCall> = self.renewals.try_iter().collect();
        for renewal in renewals {
            renewal(self);
        }
    }

    /// Commits this settlement together with those queued directly after it, then serves the request that ended the
    /// batch. Returns true if the writer must stop.
    fn commit_queued_settlements(&mut self, first_settlement: PendingSettlement) -> bool {
        let mut batch = vec![first_settlement];
        let mut next_request = None;
        while let Ok(request) = self.requests.try_recv() {
            match request {
                WriterRequest::Settle(pending) => batch.push(*pending),
                other_request => {
                    next_request = Some(other_request);
                    break;
                }
            }
        }

        self.commit_batch(batch);

        match next_request {
            Some(WriterRequest::Stop) => true,
            Some(WriterRequest::Call(call)) => {
                self.serve_renewals();
                call(self);
                false
            }
            Some(WriterRequest::Settle(_)) | None => false,
        }
    }

    /// Commits the settlements together and replies to each. Temporary errors are retried until the relay gives up or
    /// the outbox is replaced.
    fn commit_batch(&mut self, batch: Vec<PendingSettlement>) {
        let mut has_warned = false;
        loop {
            let settlements: Vec<_> = batch.iter().map(|pending| (&pending.lease, &pending.settlement)).collect();
            let store = self.connection.lanes();
            // Out-of-order transactions and filter verdicts must be recorded before their events are settled.
            let record_result = batch.iter().try_for_each(|pending| pending.unrecorded.write_to(store, &pending.lease));

            match record_result.and_then(|()| store.settle(&settlements, clock::wall())) {
                Ok(outcomes) => {
                    for pending in &batch {
                        let event_count = pending.settlement.added.total();
                        self.housekeeping.settled(event_count);
                    }
                    for (pending, outcome) in batch.into_iter().zip(outcomes) {
                        let _ = pending.reply.send(Ok(outcome));
                    }
                    return;
                }
                Err(error) if is_retryable(&error) && !self.give_up.is_cancelled() && !self.outbox.is_replaced() => {
                    if !has_warned {
                        tracing::warn!(
                            error = error.explain().render(self.outbox.hint_scope()),
                            "cannot save delivery progress; retrying"
                        );
                        has_warned = true;
                    }
                    std::thread::sleep(RETRY_INTERVAL);
                }
                // One settlement cannot be written: it must not hold up the others.
                Err(_) if batch.len() > 1 => {
                    for pending in batch {
                        self.commit_batch(vec![pending]);
                    }
                    return;
                }
                Err(error) => {
                    let error = OutboxError::from(error);
                    for pending in batch {
                        let _ = pending.reply.send(Err(error.clone()));
                    }
                    return;
                }
            }
        }
    }
}

/// Whether the error may go away by itself, or when an operator frees disk space.
fn is_retryable(error: &StoreError) -> bool {
    error.is_transient() || matches!(error, StoreError::ReadOnly { .. })
}
