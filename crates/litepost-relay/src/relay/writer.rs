//! Writes what the lanes of one file decide, and keeps the file in order.
//!
//! One thread per outbox file owns the process's only writing connection, the [`LaneStore`]. Settlements that are
//! waiting together are committed together. In between it deletes what nobody needs any more and moves the WAL into the
//! database, so that producers need not. Invariant: a settlement is never dropped. A locked file, a full disk, a
//! failing one: it is tried again, and said so, until it is written or the relay is told to stop.

use std::path::Path;
use std::sync::Arc;
use std::sync::mpsc::{self, Receiver, RecvTimeoutError};
use std::thread::JoinHandle;
use std::time::Duration;

use litepost::StoreError;
use litepost::lanes::{Acquire, Beat, CursorRow, LaneStore, Lease, LeaseClaim, Settled, Split, Start, Wish};
use litepost::locate::Routing;
use litepost::sqloutbox::Step;
use litepost_core::Millis;
use litepost_core::pipeline::{LaneState, Settlement};
use tokio::sync::oneshot;
use tokio_util::sync::CancellationToken;

use super::bridge::OldQueue;
use super::heartbeat::Heartbeats;
use super::housekeeping::Housekeeping;
use super::reader::explain;
use super::replaced::OpenFile;
use super::wal::Wal;
use crate::clock;

/// How soon the first look at the WAL and the first round of housekeeping come.
const LOOK_EVERY: Duration = Duration::from_millis(100);
/// How often an idle file is looked at.
const IDLE_EVERY: Duration = Duration::from_secs(1);
/// Between two attempts to write a settlement.
const RETRY_EVERY: Duration = Duration::from_millis(200);

/// Why a request failed, for people.
pub(super) type WriteError = String;

type Reply<T> = oneshot::Sender<Result<T, WriteError>>;

enum Message {
    Settle { lease: Lease, settlement: Settlement, reply: Reply<Settled> },
    Register { destination: String, split: Split, start: Start, ledger: bool, reply: Reply<()> },
    Acquire { destination: String, lane: u32, claim: LeaseClaim, observed: Option<Beat>, reply: Reply<Acquire> },
    Route { lease: Lease, routing: Routing, configured: Vec<Routing>, start: Start, reply: Reply<usize> },
    Load { destination: String, lane: u32, reply: Reply<(LaneState, CursorRow)> },
    Renew { lease: Lease, reply: Reply<Option<Millis>> },
    Release { lease: Lease, reply: Reply<bool> },
    Lapse { wish: Wish, reply: Reply<bool> },
    Share { destination: String, lane: u32, claim: LeaseClaim, reply: Reply<bool> },
    Health { lease: Lease, state: &'static str, error: Option<String> },
    Bridge { reply: Reply<Option<Step>> },
    Base { table: String, base: i64 },
    Call(Box<dyn FnOnce(&mut LaneStore) + Send>),
    Stop,
}

/// How lanes ask the writer. Cheap to clone.
#[derive(Clone)]
pub(super) struct WriterHandle {
    messages: mpsc::Sender<Message>,
}

impl WriterHandle {
    pub(super) async fn settle(&self, lease: Lease, settlement: Settlement) -> Result<Settled, WriteError> {
        self.ask(|reply| Message::Settle { lease, settlement, reply }).await
    }

    pub(super) async fn register(
        &self,
        destination: &str,
        split: Split,
        start: Start,
        ledger: bool,
    ) -> Result<(), WriteError> {
        let destination = destination.to_owned();
        self.ask(|reply| Message::Register { destination, split, start, ledger, reply }).await
    }

    pub(super) async fn acquire(
        &self,
        destination: &str,
        lane: u32,
        claim: LeaseClaim,
        observed: Option<Beat>,
    ) -> Result<Acquire, WriteError> {
        let destination = destination.to_owned();
        self.ask(|reply| Message::Acquire { destination, lane, claim, observed, reply }).await
    }

    /// Records what a lane takes; returns how many unrouted events it has queued.
    pub(super) async fn set_routing(
        &self,
        lease: Lease,
        routing: Routing,
        configured: Vec<Routing>,
        start: Start,
    ) -> Result<usize, WriteError> {
        self.ask(|reply| Message::Route { lease, routing, configured, start, reply }).await
    }

    /// Runs `call` on the writer's thread.
    pub(super) async fn call<T: Send + 'static>(
        &self,
        call: impl FnOnce(&mut LaneStore) -> Result<T, StoreError> + Send + 'static,
    ) -> Result<T, WriteError> {
        self.ask(|reply| Message::Call(Box::new(move |store| respond(reply, call(store))))).await
    }

    pub(super) async fn load(&self, destination: &str, lane: u32) -> Result<(LaneState, CursorRow), WriteError> {
        let destination = destination.to_owned();
        self.ask(|reply| Message::Load { destination, lane, reply }).await
    }

    /// The time from which the lease runs again; `None` if it is lost.
    pub(super) async fn renew(&self, lease: Lease) -> Result<Option<Millis>, WriteError> {
        self.ask(|reply| Message::Renew { lease, reply }).await
    }

    pub(super) async fn release(&self, lease: Lease) -> Result<bool, WriteError> {
        self.ask(|reply| Message::Release { lease, reply }).await
    }

    pub(super) async fn lapse(&self, wish: Wish) -> Result<bool, WriteError> {
        self.ask(|reply| Message::Lapse { wish, reply }).await
    }

    /// Asks the relay that has most lanes for this one, if it is its turn to be given away. True when it is asked for.
    pub(super) async fn ask_for_share(
        &self,
        destination: &str,
        lane: u32,
        claim: LeaseClaim,
    ) -> Result<bool, WriteError> {
        let destination = destination.to_owned();
        self.ask(|reply| Message::Share { destination, lane, claim, reply }).await
    }

    /// Shows the destination's state in the file. Nobody waits for it.
    pub(super) fn health(&self, lease: Lease, state: &'static str, error: Option<String>) {
        let _ = self.messages.send(Message::Health { lease, state, error });
    }

    /// Reports the `outbox_seq` from which a destination numbers a table. Does not wait.
    pub(super) fn record_base(&self, table: &str, base: i64) {
        let _ = self.messages.send(Message::Base { table: table.to_owned(), base });
    }

    /// Takes over the next rows that sqloutbox left in the file; `None` when there is no queue of it.
    pub(super) async fn bridge(&self) -> Result<Option<Step>, WriteError> {
        self.ask(|reply| Message::Bridge { reply }).await
    }

    async fn ask<T>(&self, message: impl FnOnce(Reply<T>) -> Message) -> Result<T, WriteError> {
        let (reply, answer) = oneshot::channel();
        let gone = || "the writer has stopped".to_owned();
        self.messages.send(message(reply)).map_err(|_| gone())?;
        answer.await.map_err(|_| gone())?
    }
}

/// The thread, and the way to end it.
pub(super) struct Writer {
    handle: WriterHandle,
    thread: Option<JoinHandle<()>>,
}

impl Writer {
    /// Starts the thread. `give_up`: settlements that cannot be written are no longer tried again.
    pub(super) fn start(
        store: LaneStore,
        path: &Path,
        house: Housekeeping,
        bridge: OldQueue,
        give_up: CancellationToken,
        file: Arc<OpenFile>,
    ) -> Result<Self, StoreError> {
        let (messages, inbox) = mpsc::channel();
        let worker = Worker {
            store,
            inbox,
            bridge,
            house,
            give_up,
            wal: Wal::of(path),
            file,
            heartbeats: Heartbeats::default(),
        };
        let thread = std::thread::Builder::new().name("litepost-write".into()).spawn(move || worker.run());
        let thread =
            thread.map_err(|error| StoreError::CannotOpen { path: path.to_owned(), reason: error.to_string() })?;
        Ok(Self { handle: WriterHandle { messages }, thread: Some(thread) })
    }

    pub(super) fn handle(&self) -> WriterHandle {
        self.handle.clone()
    }
}

impl Drop for Writer {
    fn drop(&mut self) {
        let _ = self.handle.messages.send(Message::Stop);
        if let Some(thread) = self.thread.take() {
            let _ = thread.join();
        }
    }
}

struct Pending {
    lease: Lease,
    settlement: Settlement,
    reply: Reply<Settled>,
}

struct Worker {
    store: LaneStore,
    inbox: Receiver<Message>,
    bridge: OldQueue,
    house: Housekeeping,
    give_up: CancellationToken,
    wal: Wal,
    file: Arc<OpenFile>,
    heartbeats: Heartbeats,
}

impl Worker {
    fn run(mut self) {
        let mut pause = LOOK_EVERY;
        // Not at once: the lanes are being taken.
        let mut upkeep_at = clock::mono().plus(i64::try_from(LOOK_EVERY.as_millis()).unwrap_or(100));
        loop {
            let now = clock::mono();
            if now >= upkeep_at {
                pause = if self.upkeep() { self.house.rest() } else { IDLE_EVERY };
                upkeep_at = clock::mono().plus(i64::try_from(pause.as_millis()).unwrap_or(1_000));
            }
            let wait = u64::try_from(upkeep_at.since(clock::mono())).unwrap_or(0);
            let message = self.inbox.recv_timeout(Duration::from_millis(wait));
            if self.file.is_replaced() {
                return;
            }
            match message {
                Ok(Message::Stop) | Err(RecvTimeoutError::Disconnected) => {
                    return self.end();
                }
                Ok(Message::Settle { lease, settlement, reply }) => {
                    if pause == IDLE_EVERY {
                        upkeep_at = upkeep_at.min(clock::mono().plus(100));
                    }
                    if self.settle(Pending { lease, settlement, reply }) {
                        return self.end();
                    }
                    // Whoever writes waits for both in one go.
                    if self.house.may_begin() {
                        upkeep_at = clock::mono();
                    }
                }
                Ok(other) => self.answer(other),
                Err(RecvTimeoutError::Timeout) => {}
            }
        }
    }

    /// Commits this settlement and all that are waiting behind it. True when told to stop.
    fn settle(&mut self, first: Pending) -> bool {
        let mut batch = vec![first];
        let mut next = None;
        while let Ok(message) = self.inbox.try_recv() {
            match message {
                Message::Settle { lease, settlement, reply } => batch.push(Pending { lease, settlement, reply }),
                other => {
                    next = Some(other);
                    break;
                }
            }
        }
        self.commit(batch);
        match next {
            Some(Message::Stop) => true,
            Some(message) => {
                self.answer(message);
                false
            }
            None => false,
        }
    }

    fn commit(&mut self, batch: Vec<Pending>) {
        let mut told = false;
        loop {
            let items: Vec<_> = batch.iter().map(|p| (&p.lease, &p.settlement)).collect();
            match self.store.settle(&items, clock::wall()) {
                Ok(outcomes) => {
                    for pending in &batch {
                        self.house.settled(pending.settlement.added.total(), pending.settlement.acked);
                    }
                    for (pending, outcome) in batch.into_iter().zip(outcomes) {
                        let _ = pending.reply.send(Ok(outcome));
                    }
                    return;
                }
                Err(error) if passes(&error) && !self.give_up.is_cancelled() && !self.file.is_replaced() => {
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

    fn answer(&mut self, message: Message) {
        let store = &mut self.store;
        match message {
            Message::Settle { lease, settlement, reply } => self.commit(vec![Pending { lease, settlement, reply }]),
            Message::Register { destination, split, start, ledger, reply } => {
                let registered = store.register(&destination, split, start);
                respond(reply, registered.and_then(|()| store.note_ledger(&destination, ledger)));
            }
            Message::Acquire { destination, lane, claim, observed, reply } => {
                let acquired = store.acquire(&destination, lane, &claim, observed.as_ref());
                if let Ok(Acquire::Granted(lease)) = &acquired {
                    self.heartbeats.add(lease);
                }
                respond(reply, acquired);
            }
            Message::Route { lease, routing, configured, start, reply } => {
                respond(reply, store.set_routing(&lease, &routing, &configured, start, clock::wall()));
            }
            Message::Load { destination, lane, reply } => respond(reply, store.load(&destination, lane)),
            Message::Renew { lease, reply } => respond(reply, self.heartbeats.renew(store, &lease)),
            Message::Release { lease, reply } => {
                self.heartbeats.remove(&lease);
                respond(reply, store.release(&lease));
            }
            Message::Lapse { wish, reply } => respond(reply, store.lapse(&wish)),
            Message::Share { destination, lane, claim, reply } => {
                respond(reply, store.ask_for_share(&destination, lane, &claim));
            }
            Message::Health { lease, state, error } => {
                if let Err(error) = store.set_health(&lease, state, error.as_deref(), clock::wall()) {
                    tracing::debug!(error = %explain(&error), "cannot record the destination's state");
                }
            }
            Message::Bridge { reply } => respond(reply, self.bridge.step(store)),
            Message::Base { table, base } => {
                self.bridge.bases.push((table, base));
                // The next upkeep tries again.
                let _ = self.bridge.reserve_numbers(store);
            }
            Message::Call(call) => call(store),
            Message::Stop => {}
        }
    }

    fn end(mut self) {
        if let Err(error) = self.bridge.reserve_numbers(&mut self.store) {
            tracing::warn!(error = %explain(&error), "run `litepost run --until-idle` before going back to sqloutbox");
        }
        self.house.last_rounds(&mut self.store, &self.give_up);
    }

    /// Keeps house and moves the WAL. True when there was something to do.
    fn upkeep(&mut self) -> bool {
        let more = self.house.keep_if_due(&mut self.store);
        let is_busy = self.wal.look(&mut self.store) || more;
        if !is_busy && let Err(error) = self.bridge.reserve_numbers(&mut self.store) {
            tracing::debug!(error = %explain(&error), "cannot advance sqloutbox's sequence; retrying");
        }
        is_busy
    }
}

/// Whether the error may go away by itself, or when an operator makes room.
fn passes(error: &StoreError) -> bool {
    matches!(
        error,
        StoreError::Busy { .. } | StoreError::DiskFull { .. } | StoreError::ReadOnly { .. } | StoreError::Io { .. }
    )
}

fn respond<T>(reply: Reply<T>, result: Result<T, StoreError>) {
    let _ = reply.send(result.map_err(|error| explain(&error)));
}
